//! Generates the schema tables and the OpenAPI documents.
//!
//! Types, required fields and descriptions come from `schemas.json`, which
//! `scripts/kubernetes-schemas` generates from the `k8s-openapi` crate. Protobuf field
//! numbers and list merge keys come from `field_metadata.txt`, whose header documents its format.

#[path = "build/documents.rs"]
mod documents;

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    path::{Path, PathBuf},
};

use serde_json::{Map, Value};

/// Schema definitions by their `k8s-openapi` name.
type Definitions = Map<String, Value>;

/// A type's entry in `field_metadata.txt`.
#[derive(Default)]
struct TypeMetadata {
    is_atomic: bool,
    /// The type's own fields.
    fields: BTreeMap<String, FieldMetadata>,
    /// Embedded types whose fields are inlined in JSON, with their protobuf field numbers.
    inlined: Vec<(String, u32)>,
}

/// A field's entry in `field_metadata.txt`.
#[derive(Clone, Default)]
struct FieldMetadata {
    number: u32,
    omit_empty: bool,
    /// `!` or `?` if the field is not `omitempty`.
    always: Option<char>,
    merge_key: Option<String>,
    retains_keys: bool,
    replaces: bool,
    map_keys: Vec<String>,
    is_set: bool,
    is_atomic: bool,
}

fn main() {
    for file in ["build.rs", "build/documents.rs", "schemas.json", "field_metadata.txt"] {
        println!("cargo::rerun-if-changed={file}");
    }
    let out = PathBuf::from(std::env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    let schemas = std::fs::read("schemas.json").expect("failed to read schemas.json");
    let [mut definitions, mut described]: [Definitions; 2] =
        serde_json::from_slice(&schemas).expect("schemas.json has two maps of schemas");
    let metadata = parse_metadata(
        &std::fs::read_to_string("field_metadata.txt").expect("failed to read field_metadata.txt"),
    );
    relax_required(&mut definitions, &metadata);
    write(&out.join("types.rs"), &render_types(&definitions, &metadata));
    described.extend(definitions);
    documents::write(&out, &described);
}

fn write(path: &Path, text: &str) {
    std::fs::write(path, text).expect("failed to write to OUT_DIR");
}

fn parse_metadata(text: &str) -> BTreeMap<String, TypeMetadata> {
    let lines = text.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
    lines
        .map(|line| {
            let mut words = line.split_whitespace();
            let name = words.next().unwrap_or_default().to_owned();
            let mut type_metadata = TypeMetadata::default();
            for word in words {
                if word == "*atomic" {
                    type_metadata.is_atomic = true;
                } else if let Some((inlined, number)) =
                    word.strip_prefix('~').and_then(|word| word.split_once('='))
                {
                    let group = name.rsplit_once('.').map_or("", |(group, _)| group);
                    let number = number.parse().expect("expected a number after =");
                    type_metadata.inlined.push((format!("{group}.{inlined}"), number));
                } else {
                    let (field, field_metadata) = parse_field(word);
                    type_metadata.fields.insert(field, field_metadata);
                }
            }
            (name, type_metadata)
        })
        .collect()
}

fn parse_field(word: &str) -> (String, FieldMetadata) {
    let mut parts = word.split(':');
    let (field, number) =
        parts.next().and_then(|first| first.split_once('=')).expect("every field has a number");
    let mut field_metadata = FieldMetadata {
        omit_empty: number.ends_with('-'),
        always: number.chars().last().filter(|marker| ['!', '?'].contains(marker)),
        number: number
            .trim_end_matches(['-', '!', '?'])
            .parse()
            .expect("expected a number after ="),
        ..FieldMetadata::default()
    };
    for part in parts {
        let (marker, keys) = part.split_once('(').unwrap_or((part, ""));
        let keys = keys.trim_end_matches(')');
        match marker {
            "merge" => field_metadata.merge_key = Some(keys.to_owned()),
            "retain" => field_metadata.retains_keys = true,
            "replace" => field_metadata.replaces = true,
            "map" => field_metadata.map_keys = keys.split(',').map(str::to_owned).collect(),
            "set" => field_metadata.is_set = true,
            "atomic" => field_metadata.is_atomic = true,
            other => panic!("field_metadata.txt: unknown marker {other} on field {field}"),
        }
    }
    (field.to_owned(), field_metadata)
}

/// Removes `omitempty` fields from `required`. `k8s-openapi` lists some that are only non-optional
/// in Rust, such as `metadata`.
fn relax_required(definitions: &mut Definitions, metadata: &BTreeMap<String, TypeMetadata>) {
    for (name, schema) in definitions.iter_mut() {
        let Some(type_metadata) = metadata.get(&short_name(name)) else { continue };
        let is_optional = |field: &Value| {
            let field = field.as_str().unwrap_or_default();
            let direct = type_metadata.fields.get(field).cloned();
            direct
                .or_else(|| Some(find_inlined(type_metadata, metadata, field)?.0))
                .is_some_and(|field_metadata| field_metadata.omit_empty)
        };
        if let Some(Value::Array(required)) = schema.get_mut("required") {
            required.retain(|field| !is_optional(field));
        }
        if schema["required"].as_array().is_some_and(Vec::is_empty) {
            schema.as_object_mut().expect("schema is an object").remove("required");
        }
    }
}

/// Shortens `io.k8s.api.core.v1.Pod` to `core.v1.Pod`. Types shared by all groups become
/// `meta.v1.<Name>`.
fn short_name(name: &str) -> String {
    // The only package that is not named after the first label of its API group.
    let name = name.replace(".apiserverinternal.", ".internal.");
    let prefixes = [
        "io.k8s.api.",
        "io.k8s.apiextensions-apiserver.pkg.apis.",
        "io.k8s.kube-aggregator.pkg.apis.",
    ];
    let api = prefixes.iter().find_map(|prefix| name.strip_prefix(prefix)).map(str::to_owned);
    let shared = || {
        let last = name.rsplit('.').next().unwrap_or(&name);
        format!("meta.v1.{last}")
    };
    api.unwrap_or_else(shared)
}

/// Returns the field type of a definition that is a single value in JSON.
fn scalar(name: &str) -> Option<&'static str> {
    Some(match name {
        "meta.v1.Time" => "FieldType::Time",
        "meta.v1.MicroTime" => "FieldType::MicroTime",
        "meta.v1.Quantity" => "FieldType::Quantity",
        "meta.v1.IntOrString" => "FieldType::IntOrString",
        "meta.v1.Patch" | "meta.v1.RawExtension" => "FieldType::Any",
        "meta.v1.FieldsV1" => "FieldType::FieldsV1",
        // The other `JSON` types are unions or raw values.
        "apiextensions.v1.JSONSchemaProps" => return None,
        _ if name.starts_with("apiextensions.v1.JSON") => "FieldType::Any",
        _ => return None,
    })
}

/// Renders the schema table as Rust source.
fn render_types(definitions: &Definitions, metadata: &BTreeMap<String, TypeMetadata>) -> String {
    let by_name: BTreeMap<String, &Value> =
        definitions.iter().map(|(name, schema)| (short_name(name), schema)).collect();
    let indexes: BTreeMap<&str, usize> = by_name
        .keys()
        .filter(|name| scalar(name).is_none())
        .enumerate()
        .map(|(index, name)| (name.as_str(), index))
        .collect();
    let mut text = format!("pub(crate) static TYPES: [Schema; {}] = [\n", indexes.len());
    for name in indexes.keys() {
        let type_metadata = metadata
            .get(*name)
            .unwrap_or_else(|| panic!("field_metadata.txt has no line for {name}"));
        let _ = writeln!(
            text,
            "Schema {{ name: {name:?}, is_atomic: {}, custom: None, fields: &[",
            type_metadata.is_atomic
        );
        let schema = by_name[*name];
        let required: Vec<&str> =
            schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        for (field, schema) in schema["properties"].as_object().into_iter().flatten() {
            let is_type_meta = field == "apiVersion" || field == "kind";
            let (field_metadata, inline_number) = match (
                type_metadata.fields.get(field),
                find_inlined(type_metadata, metadata, field),
            ) {
                (Some(field_metadata), _) => (field_metadata.clone(), 0),
                (None, Some((field_metadata, inline_number))) => (field_metadata, inline_number),
                (None, None) if is_type_meta => (FieldMetadata::default(), 0),
                (None, None) => panic!("field_metadata.txt: {name} has no {field}"),
            };
            text.push_str(&render_field(
                field,
                &render_field_type(schema, &indexes),
                &field_metadata,
                inline_number,
                &required,
            ));
        }
        text.push_str("] },\n");
    }
    text.push_str("];\n");
    text
}

fn find_inlined(
    type_metadata: &TypeMetadata,
    metadata: &BTreeMap<String, TypeMetadata>,
    field: &str,
) -> Option<(FieldMetadata, u32)> {
    type_metadata.inlined.iter().find_map(|(name, number)| {
        let inlined = metadata.get(name)?;
        if let Some(field_metadata) = inlined.fields.get(field) {
            return Some((field_metadata.clone(), *number));
        }
        let (field_metadata, inner_number) = find_inlined(inlined, metadata, field)?;
        Some((field_metadata, (number << 8) + inner_number))
    })
}

fn render_field(
    field: &str,
    field_type: &str,
    field_metadata: &FieldMetadata,
    inline_number: u32,
    required: &[&str],
) -> String {
    let FieldMetadata { number, omit_empty, merge_key, retains_keys, replaces, map_keys, .. } =
        field_metadata;
    let merge = match (&merge_key, replaces) {
        (Some(key), _) => format!("Merge::ByKey({key:?})"),
        (None, true) => "Merge::Replace".to_owned(),
        _ => "Merge::Plain".to_owned(),
    };
    let is_required = required.contains(&field);
    let unset = render_unset(field_type, field_metadata);
    let (is_set, is_atomic) = (field_metadata.is_set, field_metadata.is_atomic);
    format!(
        "Field {{ name: {field:?}, field_type: {field_type}, number: {number}, \
         inline_number: {inline_number}, omit_empty: {omit_empty}, unset: {unset}, is_required: \
         {is_required}, merge: {merge}, retains_keys: {retains_keys}, map_keys: \
         &{map_keys:?}, is_set: {is_set}, is_atomic: {is_atomic} }},\n"
    )
}

/// Renders the `Unset` expression of a field. `omitempty` has no effect on a Go struct, and
/// timestamps, quantities and raw JSON are structs.
fn render_unset(field_type: &str, field_metadata: &FieldMetadata) -> &'static str {
    let variant = field_type.trim_start_matches("FieldType::").split(['(', ' ']).next();
    match (field_metadata.always, field_metadata.omit_empty, variant.unwrap_or_default()) {
        (Some('?'), ..)
        | (Some(_), _, "List" | "Map" | "Bytes")
        | (Some(_), _, "Time" | "MicroTime" | "Any")
        | (_, true, "Time" | "MicroTime" | "Any") => "Unset::Null",
        (Some(_), ..) | (_, true, "Object" | "Quantity") => "Unset::Zero",
        _ => "Unset::Omitted",
    }
}

/// Renders the `FieldType` expression for a property schema.
fn render_field_type(schema: &Value, indexes: &BTreeMap<&str, usize>) -> String {
    let reference = schema["$ref"].as_str().or_else(|| schema["allOf"][0]["$ref"].as_str());
    if let Some(reference) = reference {
        let name = short_name(reference.rsplit('/').next().unwrap_or(reference));
        return match (scalar(&name), indexes.get(name.as_str())) {
            (Some(scalar), _) => scalar.to_owned(),
            (None, Some(index)) => format!("FieldType::Object({index})"),
            (None, None) => panic!("{name} is referenced but not defined"),
        };
    }
    match (schema["type"].as_str(), schema["format"].as_str()) {
        (Some("string"), Some("byte")) => "FieldType::Bytes".to_owned(),
        (Some("string"), _) => "FieldType::String".to_owned(),
        (Some("integer"), Some("int32")) => "FieldType::Integer { bits: 32 }".to_owned(),
        (Some("integer"), _) => "FieldType::Integer { bits: 64 }".to_owned(),
        (Some("number"), _) => "FieldType::Number".to_owned(),
        (Some("boolean"), _) => "FieldType::Boolean".to_owned(),
        (Some("array"), _) => {
            format!("FieldType::List(&{})", render_field_type(&schema["items"], indexes))
        }
        (Some("object"), _) if schema.get("additionalProperties").is_some() => {
            format!(
                "FieldType::Map(&{})",
                render_field_type(&schema["additionalProperties"], indexes)
            )
        }
        _ => "FieldType::Any".to_owned(),
    }
}
