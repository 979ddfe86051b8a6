//! Expected objects and field sets are those of kube-apiserver 1.34.

use super::*;
use crate::{defaults::merge_string_data, meta::items};

fn manager(name: &str) -> FieldManager {
    let time = "1970-01-01T00:00:00Z".to_owned();
    FieldManager {
        name: name.to_owned(),
        api_version: "v1".to_owned(),
        time,
        ..FieldManager::default()
    }
}

fn config_map(data: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": data})
}

fn find_schema(name: &str) -> &'static Schema {
    Schema::by_name(name).unwrap()
}

#[test]
fn apply_prunes_omitted_fields() {
    let schema = find_schema("core.v1.ConfigMap");
    let first = apply(
        &Value::Null,
        &config_map(json!({"a": "1", "b": "2"})),
        schema,
        &manager("one"),
        false,
    )
    .unwrap();
    let mut patched = first.clone();
    patched["data"]["c"] = "3".into();
    track_update(&first, &mut patched, schema, &manager("other"));
    let second =
        apply(&patched, &config_map(json!({"a": "1"})), schema, &manager("one"), false).unwrap();
    assert_eq!(second["data"], json!({"a": "1", "c": "3"}));
    let owners: Vec<&str> =
        items(&second, "metadata.managedFields").map(|entry| text(entry, "manager")).collect();
    assert_eq!(owners, ["one", "other"], "Apply entries come first");
}

#[test]
fn status_is_applied_separately() {
    let schema = find_schema("core.v1.Service");
    let service = |fields: Value| {
        let mut service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "a"}});
        service.as_object_mut().unwrap().append(&mut fields.as_object().unwrap().clone());
        service
    };
    let status_manager = FieldManager { subresource: "status".to_owned(), ..manager("one") };
    let spec = service(json!({"spec": {"type": "LoadBalancer"}}));
    let first = apply(&Value::Null, &spec, schema, &manager("one"), false).unwrap();
    let with_status =
        service(json!({"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}}));
    let second = apply(&first, &with_status, schema, &status_manager, false).unwrap();
    assert_eq!(second["status"], with_status["status"]);
    assert_eq!(second["spec"], spec["spec"], "status apply uses a separate entry");
    let third =
        apply(&second, &service(json!({"status": {}})), schema, &status_manager, false).unwrap();
    assert!(third["status"]["loadBalancer"]["ingress"].is_null(), "{third}");
}

#[test]
fn apply_conflicts_unless_forced() {
    let schema = find_schema("core.v1.ConfigMap");
    let mut live = config_map(json!({"a": "1"}));
    track_update(&Value::Null, &mut live, schema, &manager("kubectl-create"));
    let other = config_map(json!({"a": "2"}));
    let error = apply(&live, &other, schema, &manager("one"), false).unwrap_err();
    assert_eq!(
        error.message,
        "Apply failed with 1 conflict: conflict with \"kubectl-create\" using v1: .data.a"
    );
    let forced = apply(&live, &other, schema, &manager("one"), true).unwrap();
    assert_eq!(forced["data"]["a"], "2");
    assert!(
        apply(&forced, &other, schema, &manager("two"), false).is_ok(),
        "the same value may have two owners"
    );
}

#[test]
fn managers_own_separate_list_items() {
    let schema = find_schema("core.v1.Pod");
    let pod =
        |name: &str, image: &str| json!({"spec": {"containers": [{"name": name, "image": image}]}});
    let first = apply(&Value::Null, &pod("a", "1"), schema, &manager("one"), false).unwrap();
    let both = apply(&first, &pod("b", "1"), schema, &manager("two"), false).unwrap();
    let both = apply(&both, &pod("a", "2"), schema, &manager("one"), false).unwrap();
    assert_eq!(
        both["spec"]["containers"],
        json!([{"name": "a", "image": "2", "resources": {}}, {"name": "b", "image": "1", "resources": {}}])
    );
    let pruned =
        apply(&both, &json!({"spec": {"hostname": "x"}}), schema, &manager("two"), false).unwrap();
    assert_eq!(pruned["spec"]["containers"], json!([{"name": "a", "image": "2", "resources": {}}]));
}

#[test]
fn kubectl_takes_over_client_side_apply() {
    let schema = find_schema("core.v1.ConfigMap");
    let mut live = config_map(json!({"a": "1"}));
    live["metadata"]["annotations"] =
        json!({LAST_APPLIED: config_map(json!({"a": "1"})).to_string()});
    track_update(&Value::Null, &mut live, schema, &manager("kubectl-client-side-apply"));
    assert!(
        apply(&live, &config_map(json!({"a": "2"})), schema, &manager("kubectl"), false).is_ok()
    );
    live["data"]["a"] = "3".into();
    assert!(
        apply(&live, &config_map(json!({"a": "2"})), schema, &manager("kubectl"), false).is_err()
    );
}

#[test]
fn string_data_does_not_conflict_with_data() {
    let schema = find_schema("core.v1.Secret");
    let secret = |text: &str| json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "a"}, "stringData": {"a": text}});
    let mut live = secret("1");
    live["metadata"]["annotations"] = json!({LAST_APPLIED: secret("1").to_string()});
    merge_string_data(&mut live);
    track_update(&Value::Null, &mut live, schema, &manager("kubectl-client-side-apply"));
    let mut new = apply(&live, &secret("2"), schema, &manager("kubectl"), false).unwrap();
    merge_string_data(&mut new);
    assert_eq!(new["data"], json!({"a": "Mg=="}));
}

fn apply_container(live: &Value, container: Value, name: &str) -> Value {
    let pod = json!({"metadata": {"name": "a"}, "spec": {"containers": [container]}});
    apply(live, &pod, find_schema("core.v1.Pod"), &manager(name), false).unwrap()
}

fn with_env(names: &str) -> Value {
    let env: Vec<Value> = names.split(' ').map(|name| json!({"name": name})).collect();
    json!({"name": "a", "env": env})
}

#[test]
fn applied_list_order_wins() {
    let pod = apply_container(&Value::Null, with_env("a b c"), "one");
    let pod = apply_container(&pod, with_env("a x b"), "two");
    assert_eq!(pod["spec"]["containers"][0]["env"], with_env("a x b c")["env"]);
    let pod = apply_container(&pod, with_env("c new a"), "one");
    assert_eq!(pod["spec"]["containers"][0]["env"], with_env("x b c new a")["env"]);
}

#[test]
fn removed_object_takes_its_defaults_along() {
    let probe = json!({"name": "a", "livenessProbe": {"httpGet": {"port": 80}}});
    let mut pod = apply_container(&Value::Null, probe, "one");
    pod["spec"]["containers"][0]["livenessProbe"]["periodSeconds"] = 10.into();
    let pod = apply_container(&pod, json!({"name": "a"}), "one");
    assert_eq!(pod["spec"]["containers"], json!([{"name": "a", "resources": {}}]));
}

#[test]
fn zero_values_are_applied_and_owned() {
    let pod = apply_container(&Value::Null, json!({"name": "a", "tty": false}), "one");
    let item = json!({".": {}, "f:name": {}, "f:tty": {}});
    let fields = json!({"f:spec": {"f:containers": {"k:{\"name\":\"a\"}": item}}});
    assert_eq!(pod["metadata"]["managedFields"][0]["fieldsV1"], fields);
    let other = json!({"spec": {"containers": [{"name": "a", "tty": true}]}});
    let result = apply(&pod, &other, find_schema("core.v1.Pod"), &manager("two"), false);
    assert!(result.unwrap_err().is_conflict());
}

#[test]
fn rejects_configurations_that_do_not_match_the_schema() {
    for (container, message) in [
        (json!({"name": "a", "imag": "x"}), ".imag: field not declared in schema"),
        (json!({"name": "a", "tty": "x"}), ".tty: expected boolean, got \"x\""),
        (with_env("a a"), ".env: duplicate entries for key [name=\"a\"]"),
    ] {
        let pod = json!({"spec": {"containers": [container]}});
        let result = apply(&Value::Null, &pod, find_schema("core.v1.Pod"), &manager("one"), false);
        let error = result.unwrap_err();
        assert!(error.message.ends_with(message), "{error}");
    }
}

#[test]
fn custom_resources_merge_by_their_list_types() {
    let strings = json!({"type": "string"});
    let spec = json!({"type": "object", "properties": {
        "tags": {"type": "array", "items": strings, "x-kubernetes-list-type": "set"},
        "args": {"type": "array", "items": strings},
    }});
    let schema = Schema::custom(&json!({"type": "object", "properties": {"spec": spec}}), true);
    let object = |item: &str| json!({"spec": {"tags": [item], "args": [item]}});
    let mut live = object("a");
    track_update(&Value::Null, &mut live, &schema, &manager("editor"));
    let fields = json!({"f:spec": {".": {}, "f:args": {}, "f:tags": {".": {}, "v:\"a\"": {}}}});
    assert_eq!(live["metadata"]["managedFields"][0]["fieldsV1"], fields);
    let error = apply(&live, &object("b"), &schema, &manager("one"), false).unwrap_err();
    assert!(error.message.ends_with("1 conflict: conflict with \"editor\" using v1: .spec.args"));
    let forced = apply(&live, &object("b"), &schema, &manager("one"), true).unwrap();
    assert_eq!(forced["spec"], json!({"tags": ["a", "b"], "args": ["b"]}));
}

#[test]
fn custom_resources_reject_nulls_that_the_schema_does_not_allow() {
    let object = |properties: Value| json!({"type": "object", "properties": properties});
    let spec = object(json!({
        "plain": {"type": "string"},
        "nullable": {"type": "string", "nullable": true},
        "defaulted": {"type": "string", "default": "a"},
        "labels": {"type": "object", "additionalProperties": {"type": "string"}},
    }));
    let schema = Schema::custom(&object(json!({"spec": spec, "status": spec})), true);
    let first = json!({"spec": {"plain": "a", "labels": {"a": "b"}}});
    let live = apply(&Value::Null, &first, &schema, &manager("one"), false).unwrap();
    for (applied, want) in [
        (json!({"spec": {"nullable": null, "defaulted": null}, "status": null}), None),
        (json!({"spec": {"plain": null}}), Some("spec.plain")),
        (json!({"spec": {"plain": "a", "labels": {}}}), Some("spec.labels")),
    ] {
        let error = apply(&live, &applied, &schema, &manager("one"), false).err();
        let field = error.as_ref().map(|error| text(&error.details["causes"][0], "field"));
        assert_eq!(field, want, "{applied}");
    }
}

#[test]
fn no_op_write_keeps_timestamps() {
    let schema = find_schema("core.v1.ConfigMap");
    let live = apply(&Value::Null, &config_map(json!({"a": "1"})), schema, &manager("one"), false)
        .unwrap();
    let mut later = live.clone();
    later["metadata"]["managedFields"][0]["time"] = "2026-01-01T00:00:00Z".into();
    let mut changed = later.clone();
    changed["data"]["a"] = "2".into();
    keep_timestamps_if_unchanged(&live, &mut later);
    keep_timestamps_if_unchanged(&live, &mut changed);
    assert_eq!(later, live);
    assert_ne!(changed["metadata"], live["metadata"]);
}

#[test]
fn oldest_updaters_are_merged() {
    let (mut live, schema) = (Value::Null, find_schema("core.v1.ConfigMap"));
    for name in ('a'..='l').map(String::from) {
        let mut new = config_map(live["data"].clone());
        new["data"][&name] = "1".into();
        track_update(&live, &mut new, schema, &manager(&name));
        live = new;
    }
    let entries: Vec<&Value> = items(&live, "metadata.managedFields").collect();
    assert_eq!((entries.len(), text(entries[0], "manager")), (10, "ancient-changes"));
    assert_eq!(
        entries[0]["fieldsV1"],
        json!({"f:data": {".": {}, "f:a": {}, "f:b": {}, "f:c": {}}})
    );
}

/// A quadratic merge of this list takes minutes.
#[test]
fn applies_long_lists() {
    let names: Vec<String> = (0..10_000).map(|name| name.to_string()).collect();
    let pod = apply_container(&Value::Null, with_env(&names.join(" ")), "one");
    let reversed = with_env(&names.into_iter().skip(1).rev().collect::<Vec<_>>().join(" "));
    let pod = apply_container(&pod, reversed.clone(), "one");
    assert_eq!(pod["spec"]["containers"][0]["env"], reversed["env"]);
}

#[test]
fn claim_reference_is_granular_and_signing_request_is_unowned() {
    let owned = |name: &str, spec: Value| {
        let object = json!({"spec": spec});
        let applied = apply(&Value::Null, &object, find_schema(name), &manager("one"), false);
        applied.unwrap()["metadata"]["managedFields"][0]["fieldsV1"].clone()
    };
    let volume = owned("core.v1.PersistentVolume", json!({"claimRef": {"name": "a"}}));
    assert_eq!(volume, json!({"f:spec": {"f:claimRef": {"f:name": {}}}}));
    let request = owned("certificates.v1.CertificateSigningRequest", json!({"signerName": "a/b"}));
    assert_eq!(request, Value::Null);
}
