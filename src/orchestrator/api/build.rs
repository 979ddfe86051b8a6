//! Makes the tables of shapes and the OpenAPI documents.
//!
//! Types, required fields and descriptions come from the `k8s-openapi` crate; what it leaves out (numbers of
//! protobuf fields, keys of lists that merge) from `facts.txt`, whose head explains its lines.

#[path = "build/documents.rs"]
mod documents;
#[path = "src/kinds.rs"]
#[allow(dead_code, unreachable_pub, reason = "the library uses the rest")]
mod kinds;

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    path::{Path, PathBuf},
};

use k8s_openapi::{api, apimachinery::pkg::apis::meta};
use schemars::{SchemaGenerator, generate::SchemaSettings};
use serde_json::{Map, Value};

/// Definitions by the name `k8s-openapi` gives them.
type Definitions = Map<String, Value>;

/// What `facts.txt` says of a type.
#[derive(Default)]
struct Facts {
    is_atomic: bool,
    /// Fields of the type itself.
    fields: BTreeMap<String, Fact>,
    /// Types whose fields stand among this type's own in JSON, with their number in protobuf.
    inlined: Vec<(String, u32)>,
}

/// What it says of a field.
#[derive(Clone, Default)]
struct Fact {
    number: u32,
    omits_zero: bool,
    merge_key: Option<String>,
    retains_keys: bool,
    replaces: bool,
    map_keys: Vec<String>,
    is_set: bool,
    is_atomic: bool,
}

fn main() {
    for file in ["build.rs", "build/documents.rs", "src/kinds.rs", "facts.txt"] {
        println!("cargo::rerun-if-changed={file}");
    }
    let out = PathBuf::from(std::env::var_os("OUT_DIR").expect("cargo sets it"));
    let mut definitions = definitions();
    let facts =
        facts(&std::fs::read_to_string("facts.txt").expect("facts.txt is beside this file"));
    free(&mut definitions, &facts);
    write(&out.join("types.rs"), &types(&definitions, &facts));
    documents::write(&out, &definitions);
}

fn write(path: &Path, text: &str) {
    std::fs::write(path, text).expect("the output folder can be written to");
}

fn definitions() -> Definitions {
    let mut all = SchemaSettings::openapi3().into_generator();
    objects(&mut all);
    requests(&mut all);
    all.take_definitions(true)
}

fn objects(all: &mut SchemaGenerator) {
    macro_rules! add { ($($path:path),+ $(,)?) => { $( all.subschema_for::<$path>(); )+ } }
    add!(
        api::core::v1::Binding,
        api::core::v1::ConfigMap,
        api::core::v1::Endpoints,
        api::core::v1::Event,
        api::core::v1::LimitRange,
        api::core::v1::Namespace,
        api::core::v1::Node,
        api::core::v1::PersistentVolume,
        api::core::v1::PersistentVolumeClaim,
        api::core::v1::Pod,
        api::core::v1::PodTemplate,
        api::core::v1::ReplicationController,
        api::core::v1::ResourceQuota,
        api::core::v1::Secret,
        api::core::v1::Service,
        api::core::v1::ServiceAccount,
        api::apps::v1::ControllerRevision,
        api::apps::v1::DaemonSet,
        api::apps::v1::Deployment,
        api::apps::v1::ReplicaSet,
        api::apps::v1::StatefulSet,
        api::autoscaling::v1::HorizontalPodAutoscaler,
        api::autoscaling::v2::HorizontalPodAutoscaler,
        api::batch::v1::CronJob,
        api::batch::v1::Job,
        api::certificates::v1::CertificateSigningRequest,
        api::coordination::v1::Lease,
        api::discovery::v1::EndpointSlice,
        api::events::v1::Event,
        api::networking::v1::Ingress,
        api::networking::v1::IngressClass,
        api::networking::v1::NetworkPolicy,
        api::policy::v1::PodDisruptionBudget,
        api::rbac::v1::ClusterRole,
        api::rbac::v1::ClusterRoleBinding,
        api::rbac::v1::Role,
        api::rbac::v1::RoleBinding,
        api::scheduling::v1::PriorityClass,
        api::storage::v1::StorageClass,
    );
}

/// What is sent but not stored.
fn requests(all: &mut SchemaGenerator) {
    macro_rules! add { ($($path:path),+ $(,)?) => { $( all.subschema_for::<$path>(); )+ } }
    add!(
        api::authentication::v1::SelfSubjectReview,
        api::authentication::v1::TokenRequest,
        api::authentication::v1::TokenReview,
        api::authorization::v1::LocalSubjectAccessReview,
        api::authorization::v1::SelfSubjectAccessReview,
        api::authorization::v1::SelfSubjectRulesReview,
        api::authorization::v1::SubjectAccessReview,
        api::autoscaling::v1::Scale,
        api::policy::v1::Eviction,
        meta::v1::DeleteOptions,
        meta::v1::Status,
    );
}

fn facts(text: &str) -> BTreeMap<String, Facts> {
    let lines = text.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
    lines
        .map(|line| {
            let mut words = line.split_whitespace();
            let name = words.next().unwrap_or_default().to_owned();
            let mut of_type = Facts::default();
            for word in words {
                if word == "*atomic" {
                    of_type.is_atomic = true;
                } else if let Some((inlined, number)) =
                    word.strip_prefix('~').and_then(|word| word.split_once('='))
                {
                    let group = name.rsplit_once('.').map_or("", |(group, _)| group);
                    let number = number.parse().expect("a number behind =");
                    of_type.inlined.push((format!("{group}.{inlined}"), number));
                } else {
                    let (field, fact) = fact(word);
                    of_type.fields.insert(field, fact);
                }
            }
            (name, of_type)
        })
        .collect()
}

fn fact(word: &str) -> (String, Fact) {
    let mut parts = word.split(':');
    let (field, number) =
        parts.next().and_then(|first| first.split_once('=')).expect("every field has a number");
    let mut fact = Fact {
        omits_zero: number.ends_with('-'),
        number: number.trim_end_matches('-').parse().expect("a number behind ="),
        ..Fact::default()
    };
    for part in parts {
        let (what, keys) = part.split_once('(').unwrap_or((part, ""));
        let keys = keys.trim_end_matches(')');
        match what {
            "merge" => fact.merge_key = Some(keys.to_owned()),
            "retain" => fact.retains_keys = true,
            "replace" => fact.replaces = true,
            "map" => fact.map_keys = keys.split(',').map(str::to_owned).collect(),
            "set" => fact.is_set = true,
            "atomic" => fact.is_atomic = true,
            other => panic!("facts.txt: {other} of {field} says nothing"),
        }
    }
    (field.to_owned(), fact)
}

/// Frees fields that JSON may leave out: `k8s-openapi` requires some that are always there in Rust, such as `metadata`.
fn free(definitions: &mut Definitions, facts: &BTreeMap<String, Facts>) {
    for (name, schema) in definitions.iter_mut() {
        let Some(known) = facts.get(&short(name)) else { continue };
        let may_miss = |field: &Value| {
            let field = field.as_str().unwrap_or_default();
            let own = known.fields.get(field).cloned();
            own.or_else(|| Some(inlined(known, facts, field)?.0))
                .is_some_and(|fact| fact.omits_zero)
        };
        if let Some(Value::Array(required)) = schema.get_mut("required") {
            required.retain(|field| !may_miss(field));
        }
        if schema["required"].as_array().is_some_and(Vec::is_empty) {
            schema.as_object_mut().expect("it has a field").remove("required");
        }
    }
}

/// `io.k8s.api.core.v1.Pod` is `core.v1.Pod`, what all groups share is `meta.v1.Name`.
fn short(name: &str) -> String {
    let api = name.strip_prefix("io.k8s.api.").map(str::to_owned);
    let shared = || {
        let last = name.rsplit('.').next().unwrap_or(name);
        format!("meta.v1.{last}")
    };
    api.unwrap_or_else(shared)
}

/// Types that JSON writes as one value.
fn scalar(name: &str) -> Option<&'static str> {
    Some(match name {
        "meta.v1.Time" => "Shape::Time",
        "meta.v1.MicroTime" => "Shape::MicroTime",
        "meta.v1.Quantity" => "Shape::Quantity",
        "meta.v1.IntOrString" => "Shape::IntOrText",
        "meta.v1.RawExtension" => "Shape::Any",
        "meta.v1.FieldsV1" => "Shape::Fields",
        _ => return None,
    })
}

/// The Rust source of the tables.
fn types(definitions: &Definitions, facts: &BTreeMap<String, Facts>) -> String {
    let by_name: BTreeMap<String, &Value> =
        definitions.iter().map(|(name, schema)| (short(name), schema)).collect();
    let places: BTreeMap<&str, usize> = by_name
        .keys()
        .filter(|name| scalar(name).is_none())
        .enumerate()
        .map(|(place, name)| (name.as_str(), place))
        .collect();
    let mut text = format!("pub(crate) static TYPES: [Type; {}] = [\n", places.len());
    for name in places.keys() {
        let known = facts.get(*name).unwrap_or_else(|| panic!("facts.txt has no line for {name}"));
        let _ =
            writeln!(text, "Type {{ name: {name:?}, is_atomic: {}, fields: &[", known.is_atomic);
        let schema = by_name[*name];
        let required: Vec<&str> =
            schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        for (field, schema) in schema["properties"].as_object().into_iter().flatten() {
            let is_type_meta = field == "apiVersion" || field == "kind";
            let (fact, within) = match (known.fields.get(field), inlined(known, facts, field)) {
                (Some(fact), _) => (fact.clone(), 0),
                (None, Some((fact, within))) => (fact, within),
                (None, None) if is_type_meta => (Fact::default(), 0),
                (None, None) => panic!("facts.txt: {name} has no {field}"),
            };
            text.push_str(&row(field, &shape(schema, &places), &fact, within, &required));
        }
        text.push_str("] },\n");
    }
    text.push_str("];\n");
    text
}

fn inlined(known: &Facts, facts: &BTreeMap<String, Facts>, field: &str) -> Option<(Fact, u32)> {
    known.inlined.iter().find_map(|(name, number)| {
        let fact = facts.get(name)?.fields.get(field)?;
        Some((fact.clone(), *number))
    })
}

fn row(field: &str, shape: &str, fact: &Fact, within: u32, required: &[&str]) -> String {
    let Fact { number, omits_zero, merge_key, retains_keys, replaces, map_keys, .. } = fact;
    let list = match (&merge_key, replaces) {
        (Some(key), _) => format!("Merge::By({key:?})"),
        (None, true) => "Merge::Replace".to_owned(),
        _ => "Merge::Plain".to_owned(),
    };
    let is_required = required.contains(&field);
    let (is_set, is_atomic) = (fact.is_set, fact.is_atomic);
    format!(
        "Field {{ name: {field:?}, shape: {shape}, number: {number}, within: {within}, omits_zero: {omits_zero}, \
         is_required: {is_required}, merge: {list}, retains_keys: {retains_keys}, map_keys: &{map_keys:?}, \
         is_set: {is_set}, is_atomic: {is_atomic} }},\n"
    )
}

/// The shape of a schema, as Rust writes it.
fn shape(schema: &Value, places: &BTreeMap<&str, usize>) -> String {
    let reference = schema["$ref"].as_str().or_else(|| schema["allOf"][0]["$ref"].as_str());
    if let Some(reference) = reference {
        let name = short(reference.rsplit('/').next().unwrap_or(reference));
        return match (scalar(&name), places.get(name.as_str())) {
            (Some(scalar), _) => scalar.to_owned(),
            (None, Some(place)) => format!("Shape::Object({place})"),
            (None, None) => panic!("{name} is used and not defined"),
        };
    }
    match (schema["type"].as_str(), schema["format"].as_str()) {
        (Some("string"), Some("byte")) => "Shape::Bytes".to_owned(),
        (Some("string"), _) => "Shape::Text".to_owned(),
        (Some("integer"), Some("int32")) => "Shape::Integer { bits: 32 }".to_owned(),
        (Some("integer"), _) => "Shape::Integer { bits: 64 }".to_owned(),
        (Some("number"), _) => "Shape::Number".to_owned(),
        (Some("boolean"), _) => "Shape::Boolean".to_owned(),
        (Some("array"), _) => format!("Shape::List(&{})", shape(&schema["items"], places)),
        (Some("object"), _) if schema.get("additionalProperties").is_some() => {
            format!("Shape::Map(&{})", shape(&schema["additionalProperties"], places))
        }
        _ => "Shape::Any".to_owned(),
    }
}
