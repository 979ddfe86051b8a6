//! Tests of custom resources through the catalog. `tests/compat/clients/kubectl_checks` has those
//! that were also run against kube-apiserver.

use std::sync::Arc;

use serde_json::{Value, json};

use super::{conversion, lifecycle};
use crate::{catalog::Catalog, defaults, kinds, openapi, validate};

fn definition(group: &str, kind: &str) -> Value {
    let plural = format!("{}s", kind.to_lowercase());
    let names = json!({ "plural": plural, "singular": kind.to_lowercase(), "kind": kind, "listKind": format!("{kind}List") });
    let version = |name: &str| {
        let spec = json!({ "type": "object", "properties": { "size": { "type": "integer" } } });
        let schema =
            json!({ "openAPIV3Schema": { "type": "object", "properties": { "spec": spec } } });
        json!({ "name": name, "served": true, "storage": name == "v1", "schema": schema })
    };
    json!({
        "metadata": { "name": format!("{plural}.{group}"), "uid": "u", "generation": 1 },
        "spec": { "group": group, "scope": "Namespaced", "names": names, "versions": [version("v1"), version("v2")] },
        "status": { "acceptedNames": names, "conditions": [{ "type": "Established", "status": "True" }] },
    })
}

fn insert(catalog: &mut Catalog, definition: &Value, revision: i64) {
    let name = definition["metadata"]["name"].as_str().unwrap();
    catalog.insert_definition(name, definition.to_string().into(), revision).unwrap();
}

#[test]
fn custom_kind_gets_nothing_of_the_builtin_kind_with_its_name() {
    let mut catalog = Catalog::default();
    for kind in ["Service", "Pod", "Namespace", "Job", "Role"] {
        insert(&mut catalog, &definition("rbac.example.com", kind), 1);
        let resource = catalog.find_by_kind("rbac.example.com/v1", kind).unwrap();
        let original = json!({ "metadata": { "name": "1.a", "namespace": "n" }, "spec": {} });
        let mut object = original.clone();
        defaults::apply_defaults(resource, &mut object);
        resource.strategy().prepare_for_create(&mut object);
        resource.strategy().prepare_for_delete(&mut object, 0);
        assert_eq!(object, original, "{kind}");
        assert_eq!(validate::object(resource, &object), [], "{kind}");
    }
}

#[test]
fn definition_cannot_replace_a_builtin_resource() {
    let mut catalog = Catalog::default();
    for (group, kind) in
        [("apiextensions.k8s.io", "CustomResourceDefinition"), ("services", "Spec")]
    {
        let before = catalog.stored().count();
        insert(&mut catalog, &definition(group, kind), 1);
        assert_eq!(catalog.stored().count(), before, "{kind}");
    }
    catalog.remove_definition("customresourcedefinitions.apiextensions.k8s.io");
    let (resource, _, _) =
        catalog.parse_key("apiextensions.k8s.io/customresourcedefinitions/a").unwrap();
    assert!(!resource.is_custom());
}

#[test]
fn schema_is_compiled_once_per_generation() {
    let (mut catalog, mut widget) = (Catalog::default(), definition("a.b", "Widget"));
    let mut resources = Vec::new();
    for (revision, generation) in [(1, 1), (2, 1), (3, 2)] {
        widget["metadata"]["generation"] = generation.into();
        insert(&mut catalog, &widget, revision);
        resources.push(catalog.find("a.b", "v1", "widgets").unwrap().clone());
    }
    let schema = |index: usize| std::ptr::from_ref(resources[index].schema().unwrap());
    assert!(schema(0) == schema(1) && schema(1) != schema(2));
    let hash = |index: usize| openapi::hash([&resources[index]]);
    assert!(hash(0) == hash(1) && hash(1) != hash(2));
    assert!(resources[0].is(&resources[2]));
    widget["metadata"]["uid"] = "recreated".into();
    insert(&mut catalog, &widget, 4);
    assert!(catalog.get(resources[0].id).is_none());
}

#[test]
fn removed_definition_is_freed_although_objects_refer_to_its_resource() {
    let mut catalog = Catalog::default();
    insert(&mut catalog, &definition("a.b", "Widget"), 1);
    let resource = catalog.find("a.b", "v2", "widgets").unwrap();
    assert!(resource.schema().is_some());
    let held_by_objects = resource.detached().clone();
    let removed = Arc::downgrade(&catalog.remove_definition("widgets.a.b").unwrap());
    assert_eq!((removed.strong_count(), &*held_by_objects.version), (0, "v1"));
    assert_eq!(catalog.groups().count(), kinds::GROUPS.len());
    assert!(catalog.parse_key("a.b/widgets/n/a").is_none());
}

#[test]
fn concurrent_definitions_do_not_get_the_same_name() {
    let mut catalog = Catalog::default();
    for (kind, revision) in [("Early", 5), ("Late", 6), ("Another", 7)] {
        let mut pending = definition("a.b", kind);
        pending["spec"]["names"]["shortNames"] = json!(["x"]);
        pending["status"] =
            json!({ "acceptedNames": { "kind": "", "plural": "" }, "conditions": null });
        insert(&mut catalog, &pending, revision);
    }
    let group: Vec<_> = catalog.definitions("a.b").collect();
    let reasons = group.iter().map(|definition| {
        let status = lifecycle::status(definition, &group, false, 0);
        format!("{} {}", definition.name, status["conditions"][0]["reason"].as_str().unwrap())
    });
    assert_eq!(
        reasons.collect::<Vec<_>>(),
        [
            "anothers.a.b ShortNamesConflict",
            "earlys.a.b NoConflicts",
            "lates.a.b ShortNamesConflict"
        ]
    );
    assert!(catalog.versions("a.b").is_empty(), "nothing is served before it is established");
}

#[test]
fn webhook_reply_must_match_the_request() {
    let mut catalog = Catalog::default();
    insert(&mut catalog, &definition("a.b", "Widget"), 1);
    let target = catalog.find("a.b", "v2", "widgets").unwrap();
    let object = |version: &str| json!({ "apiVersion": version, "kind": "Widget", "metadata": { "name": "a", "labels": {} } });
    for (pointer, value, want) in [
        ("/response/convertedObjects/0/metadata/labels", json!({ "a": "b" }), ""),
        ("/kind", json!("Other"), "expected webhook response"),
        ("/response", json!(7), "expected response.uid"),
        ("/response/result", json!({ "status": "Failure", "message": "no" }), "no"),
        ("/response/convertedObjects", json!([]), "returned 0 objects, expected 1"),
        ("/response/convertedObjects/0", json!([]), "invalid groupVersion"),
        ("/response/convertedObjects/0/metadata/name", json!("b"), "same metadata.name"),
        (
            "/response/convertedObjects/0/metadata/labels",
            json!({ "a": "b c" }),
            "invalid metadata.labels",
        ),
    ] {
        let mut reply = json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "ConversionReview",
            "response": { "uid": "u", "result": { "status": "Success" }, "convertedObjects": [object("a.b/v2")] },
        });
        *reply.pointer_mut(pointer).unwrap() = value;
        let mut original = object("a.b/v1");
        match conversion::apply_reply(target, "u", reply, &mut [&mut original]) {
            Ok(()) => {
                assert_eq!((want, &original["metadata"]["labels"]), ("", &json!({ "a": "b" })))
            }
            Err(error) => assert!(!want.is_empty() && error.contains(want), "{pointer}: {error}"),
        }
    }
}
