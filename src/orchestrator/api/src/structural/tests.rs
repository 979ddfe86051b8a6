//! Expected fields and messages are those of kube-apiserver 1.34.

use serde_json::json;

use super::*;
use crate::decode::normalize;

fn with_spec(spec: &Value) -> Value {
    json!({"type": "object", "properties": {"spec": spec}})
}

fn compile(spec: &Value) -> Schema {
    assert_eq!(validate_definition(&with_spec(spec), "", false), [], "{spec}");
    Schema::custom(&with_spec(spec), false)
}

fn errors(schema: &Schema, spec: &Value, old: Option<&Value>) -> Vec<String> {
    let old = old.map(|old| json!({"spec": old}));
    schema.validate(&json!({"spec": spec}), old.as_ref()).iter().map(ToString::to_string).collect()
}

#[test]
fn prunes_and_defaults() {
    let schema = compile(&json!({"type": "object", "properties": {
        "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true,
            "properties": {"closed": {"type": "object"}}},
        "pod": {"type": "object", "x-kubernetes-embedded-resource": true,
            "properties": {"spec": {"type": "object"}}},
        "nullable": {"type": "string", "nullable": true, "default": "unused"},
        "plain": {"type": "string"},
        "count": {"type": "integer"},
        "nested": {"type": "object", "default": {},
            "properties": {"size": {"type": "integer", "default": 3}}},
    }}));
    let mut object = json!({"metadata": {"name": "a", "bad": 1}, "other": 1, "spec": {
        "free": {"any": null, "closed": {"x": 1}},
        "pod": {"apiVersion": "v1", "kind": "Pod", "metadata": {"labels": {}}, "y": 1},
        "nullable": null, "plain": null, "nested": null, "count": 2.0,
    }});
    let unknown = normalize(&mut object, &schema).unwrap();
    let paths = ["metadata.bad", "other", "spec.free.closed.x", "spec.pod.y"];
    assert_eq!(unknown, paths.map(|path| format!("unknown field {path:?}")));
    schema.apply_defaults(&mut object);
    let spec = json!({
        "free": {"any": null, "closed": {}},
        "pod": {"apiVersion": "v1", "kind": "Pod", "metadata": {}},
        "nullable": null, "nested": {"size": 3}, "count": 2,
    });
    assert_eq!(object, json!({"metadata": {"name": "a"}, "spec": spec}));
    assert!(normalize(&mut json!({"metadata": {"creationTimestamp": "x"}}), &schema).is_err());
}

#[test]
fn defaults_cannot_multiply_an_object() {
    let text = json!({"type": "string", "default": "x".repeat(100_000)});
    let schema =
        compile(&json!({"type": "array", "items": {"type": "object", "properties": {"a": text}}}));
    let mut object = json!({"spec": vec![json!({}); 50_000]});
    schema.apply_defaults(&mut object);
    assert!((3 << 20..4 << 20).contains(&object.to_string().len()));

    let deep = (0..20).fold(json!(1), |inner, _| json!({"b": inner}));
    let free =
        json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true, "default": deep});
    let schema =
        compile(&json!({"type": "array", "items": {"type": "object", "properties": {"a": free}}}));
    let mut object = json!({"spec": vec![json!({}); 50_000]});
    schema.apply_defaults(&mut object);
    assert!((1 << 16..1 << 17).contains(&object.to_string().matches('b').count()));
}

#[test]
fn nested_defaults_stop_where_the_object_is_refused() {
    let nest = |inner, _| json!({"type": "object", "default": {}, "properties": {"a": inner}});
    let item = (0..4).fold(json!({"type": "integer", "default": 1}), nest);
    let schema = compile(&json!({"type": "array", "items": item}));
    let mut object = json!({"spec": vec![json!({}); 50_000]});
    // A request is defaulted more than once.
    (0..2).for_each(|_| schema.apply_defaults(&mut object));
    assert_eq!(object.to_string().matches(r#"{"a""#).count(), crate::schema::OBJECTS_MAX);
    assert!(normalize(&mut object, &schema).is_err());
}

#[test]
fn validates_keywords() {
    let integers = json!({"type": "integer"});
    let keyed =
        json!({"type": "object", "required": ["k"], "properties": {"k": integers, "v": integers}});
    let pair = json!({"a": integers, "b": integers});
    let cases = json!([
        [{"type": "integer"}, 1, 1.5, "spec: Invalid value: \"number\": spec in body must be of type integer: \"number\""],
        [{"x-kubernetes-int-or-string": true}, "1%", true, "must be of type integer,string"],
        [{"type": "string", "enum": ["a"]}, "a", "b", "spec: Unsupported value: \"b\": supported values: \"a\""],
        [{"type": "string", "nullable": true, "enum": ["a"]}, "a", null, "Unsupported value: null"],
        [{"type": "string", "nullable": true, "minLength": 1}, null, "", "at least 1 chars"],
        [{"type": "integer", "format": "int32"}, 1, 1_i64 << 40, "with format int32"],
        [{"type": "string", "maxLength": 1}, "é", "ab", "spec: Too long: may not be more than 1 byte"],
        [{"type": "string", "minLength": 1}, "a", "", "should be at least 1 chars long"],
        [{"type": "string", "pattern": "^a"}, "ab", "b", "spec in body should match '^a'"],
        [{"type": "number", "minimum": 1, "exclusiveMinimum": true}, 1.5, 1, "should be greater than 1"],
        [{"type": "integer", "maximum": 9}, 9, 10, "should be less than or equal to 9"],
        [{"type": "number", "multipleOf": 0.1}, 0.3, 0.35, "should be a multiple of 0.1"],
        [{"type": "array", "items": integers, "maxItems": 1}, [1], [1, 2], "spec: Too many: 2"],
        [{"type": "array", "items": integers}, [], [null], "spec[0] in body must be of type integer"],
        [{"type": "array", "items": integers, "x-kubernetes-list-type": "set"}, [1, 2], [1, 1], "spec[1]: Duplicate value: 1"],
        [{"type": "array", "items": keyed, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"]},
            [{"k": 1}, {"k": 2}], [{"k": 1}, {"k": 1, "v": 1}], "spec[1]: Duplicate value: {\"k\":1}"],
        [keyed, {"k": 0}, {}, "spec.k: Required value"],
        [{"type": "object", "minProperties": 1, "additionalProperties": integers}, {"a": 1}, {}, "at least 1 properties"],
        [{"type": "object", "properties": pair, "oneOf": [{"required": ["a"]}, {"required": ["b"]}]},
            {"a": 1}, {"a": 1, "b": 1}, "Found 2 valid alternatives"],
        [{"type": "integer", "anyOf": [{"maximum": 1}, {"minimum": 5}]}, 5, 3, "at least one schema (anyOf)"],
        [{"type": "integer", "allOf": [{"maximum": 1}]}, 1, 3, "all the schemas (allOf)"],
        [{"type": "integer", "not": {"enum": [1]}}, 2, 1, "must not validate the schema (not)"],
        [{"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true},
            {"apiVersion": "v1", "kind": "Pod"}, {"apiVersion": "v1"}, "spec.kind: Required value"],
    ]);
    for case in cases.as_array().unwrap() {
        let schema = compile(&case[0]);
        assert_eq!(errors(&schema, &case[1], None), [""; 0], "{case}");
        let found = errors(&schema, &case[2], None);
        assert!(
            found.first().is_some_and(|error| error.contains(case[3].as_str().unwrap())),
            "{case}: {found:?}"
        );
        assert_eq!(errors(&schema, &case[2], Some(&case[2])), [""; 0], "unchanged: {case}");
    }
}

#[test]
fn validates_formats() {
    for (format, valid, invalid) in [
        ("byte", "YQ==", "a"),
        ("cidr", "10.0.0.0/8", "10.0.0.0"),
        ("creditcard", "4111 1111 1111 1111", "4111 1111 1111 1112"),
        ("date", "2026-02-28", "2026-02-30"),
        ("date-time", "2026-02-28T01:02:03.5+01:00", "2026-02-28"),
        ("duration", "3 days", "3"),
        ("email", "A <a@example.test>", "a"),
        ("hostname", "a.example.test", "-a"),
        ("ipv4", "192.0.2.1", "::1"),
        ("ipv6", "::1", "192.0.2.1"),
        ("isbn", "978-0321751041", "0321751044"),
        ("mac", "00:00:5e:00:53:01", "00:00:5e"),
        ("uri", "https://example.test/a?b", "example.test"),
        ("uuid4", "6ba7b810-9dad-41d1-80b4-00c04fd430c8", "6ba7b810-9dad-11d1-80b4-00c04fd430c8"),
    ] {
        assert!(
            formats::is_valid(format, valid) && !formats::is_valid(format, invalid),
            "{format}"
        );
    }
}

#[test]
fn evaluates_rules_with_old_values() {
    let item = json!({"type": "object", "required": ["name"], "properties": {
        "name": {"type": "string"},
        "size": {"type": "integer", "x-kubernetes-validations": [{"rule": "self >= oldSelf"}]},
    }});
    let schema = compile(&json!({
        "type": "object",
        "properties": {
            "max-age": {"type": "string", "format": "duration"},
            "owner": {"type": "string", "x-kubernetes-validations": [{
                "rule": "oldSelf.hasValue() || self != 'root'", "optionalOldSelf": true,
                "reason": "FieldValueForbidden", "message": "reserved"}]},
            "disks": {"type": "array", "items": item,
                "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"]},
        },
        "x-kubernetes-validations": [{
            "rule": "!has(self.max__dash__age) || self.max__dash__age < duration('1h')",
            "messageExpression": "'too old: ' + string(self.max__dash__age)", "fieldPath": "['max-age']"}],
    }));
    let invalid = json!({"max-age": "2h", "owner": "root"});
    assert_eq!(
        errors(&schema, &invalid, None),
        [
            "spec.max-age: Invalid value: \"object\": too old: 7200s",
            "spec.owner: Forbidden: reserved"
        ]
    );
    assert_eq!(errors(&schema, &invalid, Some(&invalid)), [""; 0]);
    let old = json!({"disks": [{"name": "a", "size": 5}, {"name": "b", "size": 1}]});
    let new = json!({"disks": [{"name": "b", "size": 2}, {"name": "a", "size": 4}, {"name": "c", "size": 0}]});
    assert_eq!(
        errors(&schema, &new, Some(&old)),
        ["spec.disks[1].size: Invalid value: \"integer\": failed rule: self >= oldSelf"]
    );
    let blocked = errors(&schema, &json!({"disks": [{}]}), None);
    assert!(blocked[1].contains("some validation rules were not checked"), "{blocked:?}");
}

#[test]
fn rules_share_one_budget() {
    let rules = json!([{"rule": "!self.contains('b')"}]);
    let text = json!({"type": "string", "x-kubernetes-validations": vec![&rules[0]; 200]});
    let found = errors(&compile(&text), &"a".repeat(1_000_000).into(), None);
    assert!(
        matches!(&found[..], [only] if only.contains("no further validation rules")),
        "{found:?}"
    );
}

#[test]
fn rejects_invalid_definitions() {
    let ruled = |rule: Value| json!({"type": "object", "properties": {"a": {"type": "integer"}}, "x-kubernetes-validations": [rule]});
    let rule = ".x-kubernetes-validations[0]";
    let cases = [
        (json!({}), ".type: Required value".to_owned()),
        (json!({"type": "text"}), ".type: Unsupported value".to_owned()),
        (json!({"type": "array"}), ".items: Required value".to_owned()),
        (json!({"type": "string", "$ref": "#/a"}), ".$ref: Forbidden".to_owned()),
        (json!({"type": "string", "pattern": "("}), ".pattern: Invalid value".to_owned()),
        (
            json!({"type": "string", "anyOf": [{"type": "string"}]}),
            ".anyOf[0].type: Forbidden".to_owned(),
        ),
        (
            json!({"type": "integer", "minimum": 1, "default": 0}),
            ".default: Invalid value".to_owned(),
        ),
        (json!({"type": "object", "default": {"a": 1}}), ".default: Invalid value".to_owned()),
        (
            json!({"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"],
                "items": {"type": "object", "properties": {"k": {"type": "string"}}}}),
            ".items.properties[k].default: Required value".to_owned(),
        ),
        (
            json!({"type": "array", "items": ruled(json!({"rule": "self == oldSelf"}))}),
            format!(".items{rule}.rule: Invalid"),
        ),
        (ruled(json!({"rule": "self.b > 1"})), format!("{rule}.rule: Invalid")),
        (ruled(json!({"rule": "self.a == 'x'"})), format!("{rule}.rule: Invalid")),
        (ruled(json!({"rule": "self.a.hasValue()"})), format!("{rule}.rule: Invalid")),
        (ruled(json!({"rule": "self.a"})), format!("{rule}.rule: Invalid")),
        (
            ruled(json!({"rule": "true", "messageExpression": "self.a"})),
            format!("{rule}.messageExpression: Invalid"),
        ),
        (ruled(json!({"rule": "true", "fieldPath": ".b"})), format!("{rule}.fieldPath: Invalid")),
        (
            ruled(json!({"rule": "true", "optionalOldSelf": true})),
            format!("{rule}.optionalOldSelf: Invalid"),
        ),
    ];
    for (spec, expected) in cases {
        let found = validate_definition(&with_spec(&spec), "schema", true);
        let expected = format!("schema.properties[spec]{expected}");
        assert!(
            matches!(&found[..], [only] if only.to_string().starts_with(&expected)),
            "{spec}: {found:?}"
        );
    }
}

#[test]
fn publishes_for_both_openapi_versions() {
    let schema = with_spec(&json!({"type": "object", "required": ["a"], "oneOf": [{}],
        "properties": {"a": {"type": "string", "nullable": true}}}));
    let (v2, v3) = (publish_v2(&schema), publish_v3(&schema));
    assert_eq!(v2["properties"]["spec"], json!({"type": "object", "properties": {"a": {}}}));
    assert_eq!(v3["properties"]["spec"], schema["properties"]["spec"]);
    assert!(v2["properties"]["metadata"]["$ref"].is_string());
    assert_eq!(v3["properties"]["kind"]["type"], "string");
}
