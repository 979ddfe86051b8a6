use std::time::Duration;

use serde_json::json;
use tripod_kube_api::{kinds::Resource, meta::text};
use tripod_storage::{
    KeyValue,
    command::{Event, EventKind},
};

use super::*;
use crate::{
    authn::NODES_GROUP,
    resources::{kind, pods},
    store::{WatchEvent, object_key},
};

struct Fixture {
    cache: Arc<WatchCache>,
    authorizer: Authorizer,
}

fn rbac(name: &str) -> &'static Resource {
    kind("rbac.authorization.k8s.io/v1", name)
}

fn user(name: &str) -> User {
    User::new(name.to_owned(), Vec::new(), String::new())
}

fn binding(namespace: &str, role: &str, subject: Value) -> Value {
    json!({
        "metadata": { "namespace": namespace, "name": role },
        "roleRef": { "kind": "ClusterRole", "name": role }, "subjects": [subject],
    })
}

impl Fixture {
    /// Returns a cluster with the default roles, in which `alice` administers namespace `a`.
    fn new() -> Self {
        let fixture = Self { cache: Arc::default(), authorizer: Authorizer::default() };
        fixture.cache.apply(WatchEvent::List { revision: 1, kvs: Vec::new() }, Duration::ZERO);
        for (key, rules) in roles::roles().into_iter().filter(|(key, _)| key.namespace.is_empty()) {
            let name = &*key.name;
            fixture
                .put(rbac("ClusterRole"), &json!({ "metadata": { "name": name }, "rules": rules }));
        }
        let alice = json!({ "kind": "User", "name": "alice" });
        fixture.put(rbac("RoleBinding"), &binding("a", "admin", alice));
        fixture
    }

    fn apply(&self, kind: EventKind, resource: &Resource, object: &Value) {
        let key =
            object_key(resource, text(object, "metadata.namespace"), text(object, "metadata.name"));
        let (value, mod_revision) = (object.to_string().into(), self.cache.revision() + 1);
        let kv = KeyValue { key: key.into(), value, mod_revision, ..KeyValue::default() };
        self.cache
            .apply(WatchEvent::Events(vec![Event { kind, kv, prev_kv: None }]), Duration::ZERO);
    }

    fn put(&self, resource: &Resource, object: &Value) {
        self.apply(EventKind::Put, resource, object);
    }

    fn allows(&self, user: &User, action: Action<'_>) -> bool {
        self.authorizer.check(&self.cache, user, &action).is_ok()
    }
}

fn get<'a>(resource: &'a str, namespace: &'a str, name: &'a str) -> Action<'a> {
    Action { verb: "get", resource, namespace, name, ..Action::default() }
}

#[test]
fn decisions_follow_changes_of_bindings_and_roles() {
    let fixture = Fixture::new();
    let robot = user("system:serviceaccount:b:robot");
    let decisions =
        || ["a", "b"].map(|namespace| fixture.allows(&robot, get("pods", namespace, "p")));
    assert_eq!(decisions(), [false, false]);
    let own = binding("b", "view", json!({ "kind": "ServiceAccount", "name": "robot" }));
    fixture.put(rbac("RoleBinding"), &own);
    assert_eq!(decisions(), [false, true]);
    // A user with the name of one of the robot's groups is another subject.
    let group = "system:serviceaccounts:b";
    fixture
        .put(rbac("RoleBinding"), &binding("b", "view", json!({ "kind": "User", "name": group })));
    assert_eq!(decisions(), [false, false]);
    let wide = binding("", "view", json!({ "kind": "Group", "name": group }));
    fixture.put(rbac("ClusterRoleBinding"), &wide);
    assert_eq!(decisions(), [true, true]);
    fixture.apply(
        EventKind::Delete,
        rbac("ClusterRole"),
        &json!({ "metadata": { "name": "view" } }),
    );
    assert_eq!(decisions(), [false, false]);
}

#[test]
fn reviews_do_not_multiply_groups_or_copy_every_rule() {
    let fixture = Fixture::new();
    let rule = json!({ "verbs": ["get"], "apiGroups": [""], "resources": ["pods"] });
    let role = json!({ "metadata": { "name": "long" }, "rules": vec![rule; 20_000] });
    fixture.put(rbac("ClusterRole"), &role);
    for number in 0..100 {
        let mut binding = binding("a", "long", json!({ "kind": "Group", "name": "g" }));
        binding["metadata"]["name"] = number.to_string().into();
        fixture.put(rbac("RoleBinding"), &binding);
    }
    let member = User { groups: vec!["g".to_owned(); 10_000], ..user("bob") };
    let check = || fixture.allows(&member, get("pods", "a", ""));
    assert!(check());
    assert!(tripod_allocator::measure(check).1.peak < 1 << 20);
    for (user, is_incomplete) in [(&member, true), (&user("alice"), false)] {
        assert_eq!(fixture.authorizer.rules(&fixture.cache, user, "a").1, is_incomplete);
    }
}

#[test]
fn relist_revokes_grants_that_are_gone() {
    let fixture = Fixture::new();
    assert!(fixture.allows(&user("alice"), get("secrets", "a", "s")));
    fixture.cache.apply(WatchEvent::List { revision: 1000, kvs: Vec::new() }, Duration::ZERO);
    assert!(!fixture.allows(&user("alice"), get("secrets", "a", "s")));
}

#[test]
fn namespace_admin_grants_only_held_permissions() {
    let fixture = Fixture::new();
    let check = |kind: &str, object: Value| {
        let Fixture { cache, authorizer } = &fixture;
        let result = authorizer.check_escalation(cache, &user("alice"), rbac(kind), "a", &object);
        result.map_err(|status| status.code)
    };
    let role = |groups: Value, resources: Value, verbs: Value| json!({ "rules": [{ "apiGroups": groups, "resources": resources, "verbs": verbs }] });
    assert_eq!(
        check("Role", role(json!([""]), json!(["pods", "secrets"]), json!(["get"]))),
        Ok(())
    );
    assert_eq!(
        check("Role", role(json!([""]), json!(["pods", "nodes"]), json!(["get"]))),
        Err(403)
    );
    assert_eq!(check("Role", role(json!([""]), json!(["pods"]), json!(["*"]))), Err(403));
    let wide: Value = (0..3000).map(|number| number.to_string()).collect();
    assert_eq!(check("Role", role(wide.clone(), wide.clone(), wide)), Err(403));
    for (role, expected) in [("edit", Ok(())), ("cluster-admin", Err(403)), ("missing", Err(404))] {
        assert_eq!(check("RoleBinding", binding("a", role, Value::Null)), expected, "{role}");
    }
}

#[test]
fn node_reads_only_what_its_own_pods_reference() {
    let fixture = Fixture::new();
    let debugger = json!([{ "envFrom": [{ "secretRef": { "name": "s" } }] }]);
    let spec = json!({ "nodeName": "n1", "ephemeralContainers": debugger });
    fixture.put(pods(), &json!({ "metadata": { "namespace": "a", "name": "p" }, "spec": spec }));
    let node =
        |name| User::new(format!("system:node:{name}"), vec![NODES_GROUP.into()], String::new());
    let secret = get("secrets", "a", "s");
    assert!(fixture.allows(&node("n1"), secret));
    assert!(!fixture.allows(&node("n2"), secret));
    for denied in [
        get("secrets", "b", "s"),
        get("secrets", "a", "p"),
        get("configmaps", "a", "s"),
        Action { verb: "list", name: "", ..secret },
        // Custom resources may have the names of built-in ones.
        Action { group: "example.com", ..secret },
        Action { group: "example.com", ..get("nodes", "", "n1") },
    ] {
        assert!(!fixture.allows(&node("n1"), denied), "{denied:?}");
    }
}

#[test]
fn node_reads_only_the_tls_secrets_of_built_in_ingresses() {
    use tripod_kube_api::ingress::{CONTROLLER, NODE_EXCLUSION_LABEL, TLS_SECRET_TYPE};

    use crate::resources::{ingress_classes, ingresses, nodes, secrets};

    let fixture = Fixture::new();
    let named = |name: &str| json!({ "namespace": "a", "name": name });
    for name in ["used", "unused", "foreign", "opaque"] {
        let type_ = if name == "opaque" { "Opaque" } else { TLS_SECRET_TYPE };
        fixture.put(secrets(), &json!({ "metadata": named(name), "type": type_ }));
    }
    for (class, controller, names) in
        [("ours", CONTROLLER, ["used", "opaque"]), ("theirs", "a.test/b", ["foreign"; 2])]
    {
        let spec = json!({ "controller": controller });
        fixture.put(ingress_classes(), &json!({ "metadata": { "name": class }, "spec": spec }));
        let tls = names.map(|name| json!({ "secretName": name }));
        let spec = json!({ "ingressClassName": class, "tls": tls });
        fixture.put(ingresses(), &json!({ "metadata": named(class), "spec": spec }));
    }
    fixture.put(nodes(), &json!({ "metadata": { "name": "edge" } }));
    let labels = json!({ NODE_EXCLUSION_LABEL: "" });
    fixture.put(nodes(), &json!({ "metadata": { "name": "excluded", "labels": labels } }));
    let node =
        |name| User::new(format!("system:node:{name}"), vec![NODES_GROUP.into()], String::new());
    let used = get("secrets", "a", "used");
    assert!(fixture.allows(&node("edge"), used));
    assert!(!fixture.allows(&node("excluded"), used) && !fixture.allows(&node("deleted"), used));
    let others = ["unused", "foreign", "opaque"].map(|name| get("secrets", "a", name));
    for denied in others.into_iter().chain([Action { verb: "watch", ..used }]) {
        assert!(!fixture.allows(&node("edge"), denied), "{denied:?}");
    }
}

#[test]
fn node_reaches_only_its_own_volumes_and_those_of_its_pods() {
    let fixture = Fixture::new();
    let spec =
        json!({ "nodeName": "n1", "volumes": [{ "persistentVolumeClaim": { "claimName": "c" } }] });
    fixture.put(pods(), &json!({ "metadata": { "namespace": "a", "name": "p" }, "spec": spec }));
    for (name, namespace, node) in [("used", "a", "n2"), ("own", "b", "n1"), ("other", "b", "n2")] {
        let metadata = json!({ "name": name, "labels": { "tripod.io/volume-node": node } });
        let spec = json!({ "claimRef": { "namespace": namespace, "name": "c" } });
        fixture.put(kind("v1", "PersistentVolume"), &json!({ "metadata": metadata, "spec": spec }));
    }
    let node = User::new("system:node:n1".into(), vec![NODES_GROUP.into()], String::new());
    let volume = |verb, name| Action { verb, ..get("persistentvolumes", "", name) };
    let watch = |label_selector| Action { label_selector, ..volume("watch", "") };
    for (action, is_allowed) in [
        (get("persistentvolumeclaims", "a", "c"), true),
        (get("persistentvolumeclaims", "b", "c"), false),
        (volume("get", "used"), true),
        (volume("get", "other"), false),
        (volume("patch", "own"), true),
        (volume("patch", "used"), false),
        (volume("delete", "own"), false),
        (watch("tripod.io/volume-node=n1"), true),
        (watch("tripod.io/volume-node=n2"), false),
        (watch(""), false),
    ] {
        assert_eq!(fixture.allows(&node, action), is_allowed, "{action:?}");
    }
}
