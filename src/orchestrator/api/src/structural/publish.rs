//! Converts a custom resource's schema for the OpenAPI endpoints.

use serde_json::{Map, Value, json};

use crate::meta::{child_object_mut, object_mut};

const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";

/// Returns the schema for `/openapi/v3`, with `apiVersion`, `kind` and `metadata` in each resource.
/// The document must define `ObjectMeta` under `components/schemas`.
#[must_use]
pub fn publish_v3(open_api_v3_schema: &Value) -> Value {
    let mut schema = open_api_v3_schema.clone();
    publish(object_mut(&mut schema), true, false);
    schema
}

/// Returns the schema for `/openapi/v2`, without the keywords that version lacks and without
/// whatever would make a client reject a valid object. The document must define `ObjectMeta` under
/// `definitions`.
#[must_use]
pub fn publish_v2(open_api_v3_schema: &Value) -> Value {
    if open_api_v3_schema.is_null() || open_api_v3_schema[PRESERVE] == true {
        return json!({"type": "object"});
    }
    let mut schema = open_api_v3_schema.clone();
    publish(object_mut(&mut schema), true, true);
    schema
}

fn publish(schema: &mut Map<String, Value>, is_root: bool, is_v2: bool) {
    let is_set = |schema: &Map<String, Value>, keyword: &str| {
        schema.get(keyword).is_some_and(|value| *value == true)
    };
    let preserves = is_set(schema, PRESERVE);
    if is_v2 {
        restrict_to_v2(schema, preserves);
    } else if is_set(schema, "x-kubernetes-int-or-string") && !schema.contains_key("allOf") {
        schema.entry("anyOf").or_insert_with(|| json!([{"type": "integer"}, {"type": "string"}]));
    }
    for (keyword, value) in schema.iter_mut() {
        match (keyword.as_str(), value) {
            ("items" | "additionalProperties", Value::Object(child)) => {
                publish(child, false, is_v2)
            }
            ("properties", Value::Object(children)) => {
                let children = children.values_mut().filter_map(Value::as_object_mut);
                children.for_each(|child| publish(child, false, is_v2));
            }
            _ => {}
        }
    }
    if (is_root || is_set(schema, "x-kubernetes-embedded-resource")) && !(is_v2 && preserves) {
        let mut value = Value::Object(std::mem::take(schema));
        child_object_mut(&mut value, "properties").extend(resource_fields(is_v2));
        *schema = std::mem::take(object_mut(&mut value));
    }
}

fn resource_fields(is_v2: bool) -> [(String, Value); 3] {
    let string = |description: &str| json!({"type": "string", "description": description});
    let mut metadata = match is_v2 {
        true => json!({"$ref": format!("#/definitions/{OBJECT_META}")}),
        false => json!({"allOf": [{"$ref": format!("#/components/schemas/{OBJECT_META}")}]}),
    };
    metadata["description"] = "Standard object's metadata.".into();
    [
        (
            "apiVersion".to_owned(),
            string("APIVersion defines the group and version of the schema."),
        ),
        ("kind".to_owned(), string("Kind is a string value that names the type of this object.")),
        ("metadata".to_owned(), metadata),
    ]
}

fn restrict_to_v2(schema: &mut Map<String, Value>, preserves: bool) {
    for keyword in ["allOf", "anyOf", "oneOf", "not", "default"] {
        schema.remove(keyword);
    }
    // Clients treat null and undeclared fields as errors wherever the structure is given.
    if schema.remove("nullable").is_some_and(|nullable| nullable == true) || preserves {
        for keyword in ["type", "items", "properties"] {
            schema.remove(keyword);
        }
    }
    if let Some(Value::Array(mut required)) = schema.remove("required") {
        let is_nullable = |name: &str| {
            schema.get("properties").is_some_and(|properties| properties[name]["nullable"] == true)
        };
        required.retain(|name| !name.as_str().is_some_and(is_nullable));
        if !required.is_empty() {
            schema.insert("required".to_owned(), required.into());
        }
    }
}
