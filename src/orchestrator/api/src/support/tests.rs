//! Checks the table against the schemas and the documentation.

use std::{collections::BTreeSet, fmt::Write as _};

use serde_json::json;

use super::*;
use crate::{kinds::find_by_kind, validate};

/// Adds the fields of `schema`, and those nested in the implemented ones.
fn collect(schema: &Schema, fields: &mut BTreeSet<(&'static str, &'static str)>) {
    let type_name = table_name(schema);
    for field in schema.fields {
        fields.insert((type_name, field.name));
        let mut rows = TABLE.iter().filter(|row| row.support == Support::Implemented);
        if let Some(nested) = nested_schema(field.field_type)
            && rows.any(|row| row.covers(type_name, field.name))
        {
            collect(nested, fields);
        }
    }
}

#[test]
fn every_field_is_classified_once() {
    let mut fields = BTreeSet::new();
    for root in ["core.v1.PodSpec", "core.v1.ServiceSpec"] {
        collect(Schema::by_name(root).unwrap(), &mut fields);
    }
    for row in TABLE {
        for name in row.fields.split_whitespace() {
            let field = (row.type_name, name);
            assert!(fields.remove(&field), "{field:?} is listed twice, or is not a field");
        }
    }
    assert!(fields.is_empty(), "add these fields to the table: {fields:?}");
}

#[test]
fn documentation_matches_the_table() {
    let list = |row: &Row| {
        let names: Vec<_> = row.fields.split_whitespace().map(|name| format!("`{name}`")).collect();
        let value =
            if row.value.is_empty() { String::new() } else { format!(" = `{}`", row.value) };
        format!("| {} | {}{value} |", row.type_name, names.join(", "))
    };
    let mut tables = String::new();
    for (support, title, header) in [
        (
            Support::StopsPod,
            "Fields that stop the pod",
            "| Type | Fields | Reason |\n|---|---|---|",
        ),
        (Support::Warning, "Fields with a warning", "| Type | Fields | Warning |\n|---|---|---|"),
        (Support::Implemented, "Implemented fields", "| Type | Fields |\n|---|---|"),
    ] {
        writeln!(tables, "\n## {title}\n\n{header}").unwrap();
        for row in TABLE.iter().filter(|row| row.support == support) {
            let note = if row.note.is_empty() { String::new() } else { format!(" {} |", row.note) };
            writeln!(tables, "{}{note}", list(row)).unwrap();
        }
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/kubernetes/support.md");
    let actual = std::fs::read_to_string(path).unwrap();
    let expected = actual.split("\n## ").next().unwrap().to_owned() + &tables;
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        std::fs::write(path, expected).unwrap();
    } else {
        assert!(actual == expected, "{path} is out of date; run with UPDATE_GOLDENFILES=1");
    }
}

#[test]
fn warns_with_the_path_of_the_field() {
    let warnings = |version, kind, spec| {
        validate::warnings(find_by_kind(version, kind).unwrap(), &json!({ "spec": spec }))
    };
    let containers = json!([{}, { "lifecycle": { "stopSignal": "SIGHUP" } }]);
    let pod = json!({ "containers": containers, "hostUsers": false });
    let mut found = warnings("apps/v1", "Deployment", json!({ "template": { "spec": pod } }));
    found.sort();
    assert_eq!(
        found,
        [
            "spec.template.spec.containers[1].lifecycle.stopSignal: has no effect; the image's \
             stop signal is used",
            "spec.template.spec.hostUsers: user namespaces are not supported; the pod will not start"
        ]
    );
    let families = |family: &str| warnings("v1", "Service", json!({ "ipFamilies": [family] }));
    assert_eq!(families("IPv6"), ["spec.ipFamilies: only IPv4 is supported"]);
    assert!(families("IPv4").is_empty());
}

#[test]
fn only_fields_that_stop_the_pod_fail_the_check() {
    let context = |it: Value| json!({ "ephemeralContainers": [{ "securityContext": it }] });
    for (spec, may_run) in [
        (json!({ "hostUsers": true, "resources": { "limits": { "cpu": "1" } } }), true),
        (json!({ "hostUsers": false }), false),
        (context(json!({ "seLinuxOptions": {}, "procMount": "Default" })), true),
        (context(json!({ "seLinuxOptions": { "level": "s0" } })), true),
        (context(json!({ "procMount": "Unmasked" })), false),
        (json!({ "volumes": [{ "emptyDir": { "medium": "Memory" } }] }), true),
        (json!({ "volumes": [{ "emptyDir": { "medium": "HugePages-2Mi" } }] }), false),
    ] {
        assert_eq!(check_pod(&spec).is_ok(), may_run, "{spec}");
    }
}
