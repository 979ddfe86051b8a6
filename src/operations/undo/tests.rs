use serde_json::{Value, json};
use tripod_control_plane::registry::{ROOT_CA_CONFIG_MAP, allocation_keys};

use super::{kubernetes::*, *};

fn pair(key: &str, value: &str, mod_revision: Revision, lease: LeaseId) -> KeyValue {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    KeyValue { key, value, mod_revision, lease, ..KeyValue::default() }
}

#[test]
fn step_is_ready_done_or_in_conflict() {
    let versions = Versions { key: "k".into(), then: Some(pair("k", "old", 2, 0)), now: None };
    let Some(Decision::Undo(step)) = decide(&versions, false, Options::default()) else { panic!() };
    assert_eq!(step.check(&[None]), Verdict::Ready);
    assert_eq!(step.check(&[Some(pair("k", "old", 9, 0))]), Verdict::Done);
    assert_eq!(step.check(&[Some(pair("k", "new", 9, 0))]), Verdict::Conflict("k".into()));
    assert_eq!(step.check(&[Some(pair("k", "old", 9, 7))]), Verdict::Conflict("k".into()));
}

#[test]
fn batches_are_bounded_and_never_split_a_step() {
    let step = |writes: usize, bytes: usize| {
        let effect = Effect::Put(vec![0; bytes].into(), 0);
        Step { writes: vec![Write { key: "k".into(), mod_revision: 0, effect }; writes] }
    };
    let mut batch = Batch::default();
    assert!(batch.push(step(3, 1), 4).is_none());
    assert_eq!(batch.push(step(2, 1), 4).unwrap().writes.len(), 3);
    assert_eq!(batch.push(step(1, 1 << 20), 4).unwrap().writes.len(), 2);
    assert_eq!(batch.push(step(1, 1), 4).unwrap().steps, 1);
}

/// Plans for `(key, then, now)`, where null is absent. Returns the keys, with any reason to skip.
fn plan(objects: &[(&str, Value, Value)]) -> Result<Vec<String>, PlanError> {
    let mut planner = Planner::default();
    for (key, then, now) in objects {
        let key = format!("{ROOT}{key}");
        let [then, now] = [then, now].map(|value| match value {
            Value::Null => None,
            Value::String(text) => Some(pair(&key, text, 5, 0)),
            object => Some(pair(&key, &object.to_string(), 5, 0)),
        });
        planner.observe(Versions { key: key.into(), then, now }, true)?;
    }
    let line = |(versions, decision): (Versions, Decision)| {
        let key = String::from_utf8_lossy(&versions.key[ROOT.len()..]).into_owned();
        match decision {
            Decision::Undo(_) => Some(key),
            Decision::Skip(reason) => Some(format!("{key}: {reason}")),
            Decision::Managed => None,
        }
    };
    Ok(planner.plan(Options::default(), allocation_keys)?.into_iter().filter_map(line).collect())
}

fn object(uid: &str, owner: Option<&str>) -> Value {
    let owners: Vec<_> =
        owner.iter().map(|uid| json!({ "uid": uid, "controller": true })).collect();
    json!({ "metadata": { "uid": uid, "ownerReferences": owners } })
}

#[test]
fn objects_follow_their_owners_and_what_they_read() {
    let deleted = |key, uid, owner| (key, object(uid, owner), Value::Null);
    let got = plan(&[
        deleted("configmaps/shop/owned", "c", Some("d")),
        deleted("configmaps/shop/orphan", "o", Some("gone")),
        deleted("deployments/shop/web", "d", None),
        deleted("example.com/widgets/shop/w", "w", None),
        deleted("namespaces/shop", "n", None),
        deleted("replicasets/shop/web-1", "r", Some("d")),
        deleted("secrets/shop/s", "s", None),
        deleted("serviceaccounts/shop/default", "a", None),
    ]);
    let want = [
        "serviceaccounts/shop/default",
        "namespaces/shop",
        "example.com/widgets/shop/w: its definition widgets.example.com is gone",
        "secrets/shop/s",
        "deployments/shop/web",
        "configmaps/shop/owned",
        "configmaps/shop/orphan: its owner is gone",
    ];
    assert_eq!(got.unwrap(), want);
}

#[test]
fn what_the_control_plane_would_reverse_or_misread_is_refused() {
    let namespace = ("namespaces/shop", object("n", None), object("n", None));
    let with_spec = |spec| json!({ "metadata": { "uid": "u" }, "spec": spec });
    let service = with_spec(json!({ "ports": [{ "protocol": "TCP", "nodePort": 30080 }] }));
    let cases = [
        ("services/specs/shop/a", service, Value::Null, "now belongs to other"),
        (
            "persistentvolumeclaims/shop/a",
            with_spec(json!({ "volumeName": "v" })),
            Value::Null,
            "volume v",
        ),
        (
            "secrets/shop/a",
            json!("tripod:enc:v1:000000000000000a:x"),
            Value::Null,
            "--old-encryption-keys",
        ),
        ("configmaps/shop/a", object("1", None), object("2", None), "created again"),
        ("configmaps/gone/a", object("1", None), Value::Null, "--namespace gone"),
    ];
    for (key, then, now, reason) in cases {
        let got = plan(&[
            namespace.clone(),
            ("ranges/servicenodeports/UDP-30080", Value::Null, json!("\"other\"")),
            ("tripod.io/authority", Value::Null, json!("tripod:enc:v1:000000000000000b:x")),
            (key, then, now),
        ]);
        assert!(matches!(&got.as_deref(), Ok([line]) if line.contains(reason)), "{key}: {got:?}");
    }
    let terminating = json!({ "metadata": { "uid": "n", "deletionTimestamp": "2026" } });
    let got = plan(&[("namespaces/shop", object("n", None), terminating)]);
    assert_eq!(got, Err(PlanError::Terminating("shop".to_owned())));
}

#[test]
fn root_is_that_of_the_control_plane() {
    assert_eq!(ROOT, tripod_control_plane::store::ROOT);
}

#[test]
fn published_authorities_are_never_restored() {
    let namespace = ("namespaces/kube-system", object("n", None), object("n", None));
    let with_ca = |ca: &str| json!({ "metadata": { "uid": "u" }, "data": { "ca": ca } });
    for (name, count) in
        [("other", 1), (ROOT_CA_CONFIG_MAP, 0), ("extension-apiserver-authentication", 0)]
    {
        let key = format!("configmaps/kube-system/{name}");
        let got = plan(&[namespace.clone(), (key.as_str(), with_ca("old"), with_ca("new"))]);
        assert_eq!(got.unwrap().len(), count, "{name}");
    }
}

#[test]
fn claim_follows_its_retained_volume() {
    let with_spec = |spec: Value| json!({ "metadata": { "uid": "u" }, "spec": spec });
    let volume = with_spec(json!({ "persistentVolumeReclaimPolicy": "Retain" }));
    let got = plan(&[
        ("namespaces/shop", object("n", None), object("n", None)),
        ("persistentvolumeclaims/shop/c", with_spec(json!({ "volumeName": "v" })), Value::Null),
        ("persistentvolumes/v", volume, Value::Null),
    ]);
    assert_eq!(got.unwrap(), ["persistentvolumes/v", "persistentvolumeclaims/shop/c"]);
}
