//! The CustomResourceDefinition kind. Its schemas are checked by [`crate::structural`].

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::{
    custom::lifecycle::{approval, set_definition_condition},
    defaults::set_default,
    definition::{APPROVAL_ANNOTATION, CLEANUP_FINALIZER},
    json_path::JsonPath,
    kinds::builder::{Kind, cluster_scoped},
    meta::{child_object_mut, is_condition_true, is_terminating, items, text, value_at},
    names,
    status::FieldError,
    structural, table, time,
};

type Errors = Vec<FieldError>;

const COLUMN_TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
const COLUMN_FORMATS: [&str; 8] =
    ["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];
/// The number of errors from which the items of lists are no longer checked.
const ERRORS_MAX: usize = 1000;
const SELECTABLE_FIELDS_MAX: usize = 8;
const DEPRECATION_WARNING_BYTES_MAX: usize = 256;
/// Maximum number of versions. Every member builds a resource for each of them.
const VERSIONS_MAX: usize = 100;
/// Maximum depth of a scale path, which a write to the subresource creates in the object.
const SCALE_PATH_DEPTH_MAX: usize = 32;

pub(super) fn kind() -> Kind {
    cluster_scoped(
        "apiextensions.k8s.io/v1",
        "CustomResourceDefinition",
        "customresourcedefinitions",
    )
    .key_prefix("apiextensions.k8s.io/customresourcedefinitions")
    .short_names(&["crd", "crds"])
    .category("api-extensions")
    .status()
    .status_metadata(&[])
    .generation()
    .requires_resource_version()
    .defaults(defaults)
    .on_create(|object| {
        object["status"] =
            json!({ "acceptedNames": { "kind": "", "plural": "" }, "conditions": null });
        record_storage_version(object);
    })
    .on_update(|_, new| record_storage_version(new))
    .on_delete(begin_cleanup)
    .rules(crate::validate::Rules::METADATA.any_finalizer())
    .validate(validate_definition)
    .validate_update(validate_immutable)
    .validate_status(|_, new, errors| {
        validate_names(&new["status"]["acceptedNames"], "status.acceptedNames", errors);
    })
    .warnings(warnings)
    .table("Name|Created At", table::created_at)
}

fn defaults(object: &mut Value) {
    let kind = text(object, "spec.names.kind").to_owned();
    let spec = child_object_mut(object, "spec");
    set_default(spec, "conversion", json!({ "strategy": "None" }));
    let spec = &mut object["spec"];
    for (field, name) in [("singular", kind.to_lowercase()), ("listKind", format!("{kind}List"))] {
        if !kind.is_empty() && text(&spec["names"], field).is_empty() {
            spec["names"][field] = name.into();
        }
    }
    if let Some(Value::Object(service)) =
        spec.pointer_mut("/conversion/webhook/clientConfig/service")
    {
        set_default(service, "port", 443);
    }
}

fn storage_version(object: &Value) -> Option<&Value> {
    items(object, "spec.versions")
        .find(|version| version["storage"] == true)
        .map(|found| &found["name"])
}

/// Adds the storage version to `status.storedVersions`.
fn record_storage_version(object: &mut Value) {
    let mut stored: Vec<Value> = items(object, "status.storedVersions").cloned().collect();
    if let Some(name) = storage_version(object).filter(|name| !stored.contains(name)) {
        stored.push(name.clone());
        child_object_mut(object, "status").insert("storedVersions".to_owned(), stored.into());
    }
}

fn begin_cleanup(object: &mut Value, now: i64) {
    if is_terminating(object) {
        return;
    }
    let mut finalizers: Vec<Value> = items(object, "metadata.finalizers").cloned().collect();
    finalizers.retain(|name| name != CLEANUP_FINALIZER);
    finalizers.push(CLEANUP_FINALIZER.into());
    object["metadata"]["finalizers"] = finalizers.into();
    // Unlike other kinds, a definition gets no grace period and keeps its generation.
    object["metadata"]["deletionTimestamp"] = time::format(now).into();
    let message =
        "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon";
    set_definition_condition(
        object,
        "Terminating",
        true,
        ("InstanceDeletionPending", message),
        now,
    );
}

fn warnings(object: &Value) -> Vec<String> {
    let columns = items(object, "spec.versions")
        .flat_map(|version| items(version, "additionalPrinterColumns"));
    let mut paths = columns.map(|column| text(column, "jsonPath"));
    let malformed = paths.find(|path| JsonPath::parse(path).is_none());
    let warning = |path| {
        format!(
            "the printer column {path:?} is not valid JSONPath; it and later columns are not shown"
        )
    };
    malformed.map(warning).into_iter().collect()
}

fn validate_definition(object: &Value, errors: &mut Errors) {
    let (spec, name) = (&object["spec"], text(object, "metadata.name"));
    let group = text(spec, "group");
    if name != format!("{}.{group}", text(spec, "names.plural")) {
        let detail = "must be spec.names.plural+\".\"+spec.group";
        errors.push(FieldError::invalid("metadata.name", name, detail));
    }
    let problems = names::validate_subdomain(group);
    if group.is_empty() {
        errors.push(FieldError::required("spec.group", ""));
    } else if !problems.is_empty() {
        errors.push(FieldError::invalid("spec.group", group, &problems.join(",")));
    } else if !group.contains('.') {
        errors.push(FieldError::invalid(
            "spec.group",
            group,
            "should be a domain with at least one dot",
        ));
    }
    validate_enum(text(spec, "scope"), "spec.scope", &["Cluster", "Namespaced"], errors);
    let versions: Vec<&Value> = items(spec, "versions").collect();
    if versions.len() > VERSIONS_MAX {
        errors.push(FieldError::too_many("spec.versions", versions.len(), VERSIONS_MAX));
        return;
    }
    validate_versions(&versions, errors);
    for field in ["plural", "singular", "kind", "listKind"] {
        if text(&spec["names"], field).is_empty() {
            errors.push(FieldError::required(format!("spec.names.{field}"), ""));
        }
    }
    validate_names(&spec["names"], "spec.names", errors);
    validate_version_details(&versions, errors);
    validate_conversion(&spec["conversion"], errors);
    validate_stored_versions(object, errors);
    let annotation =
        object["metadata"]["annotations"][APPROVAL_ANNOTATION].as_str().unwrap_or_default();
    let field = format!("metadata.annotations[{APPROVAL_ANNOTATION}]");
    match approval(group, annotation) {
        Some(("MissingAnnotation", detail)) => errors.push(FieldError::required(field, &detail)),
        Some(("InvalidAnnotation", detail)) => {
            errors.push(FieldError::invalid(field, annotation, &detail))
        }
        _ => {}
    }
    if spec["preserveUnknownFields"] == true {
        let detail = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in \
                      spec.versions[*].schema instead";
        errors.push(FieldError::invalid("spec.preserveUnknownFields", true, detail));
    }
}

fn validate_immutable(old: &Value, new: &Value, errors: &mut Errors) {
    let paths = ["spec.scope", "spec.names.kind", "spec.group", "spec.names.plural"];
    // The scope and the kind can be corrected until objects may exist.
    let skipped = if is_condition_true(old, "Established") { 0 } else { 2 };
    for path in paths.into_iter().skip(skipped) {
        if value_at(old, path) != value_at(new, path) {
            errors.push(FieldError::invalid(path, text(new, path), "field is immutable"));
        }
    }
}

fn validate_enum(value: &str, field: &str, supported: &[&str], errors: &mut Errors) {
    if value.is_empty() {
        errors.push(FieldError::required(field, ""));
    } else if !supported.contains(&value) {
        errors.push(FieldError::unsupported(field, value, supported));
    }
}

fn validate_label(value: &str, field: String, errors: &mut Errors) {
    let problems = names::validate_service_name(value);
    if !problems.is_empty() {
        errors.push(FieldError::invalid(field, value, &problems.join(",")));
    }
}

fn validate_names(all: &Value, path: &str, errors: &mut Errors) {
    for field in ["plural", "singular"].into_iter().filter(|field| !text(all, field).is_empty()) {
        validate_label(text(all, field), format!("{path}.{field}"), errors);
    }
    for field in ["kind", "listKind"].into_iter().filter(|field| !text(all, field).is_empty()) {
        let problems = names::validate_service_name(&text(all, field).to_lowercase());
        if !problems.is_empty() {
            let detail =
                format!("may have mixed case, but should otherwise match: {}", problems.join(","));
            errors.push(FieldError::invalid(format!("{path}.{field}"), text(all, field), &detail));
        }
    }
    let kind = text(all, "kind");
    if !kind.is_empty() && kind == text(all, "listKind") {
        let detail = "kind and listKind may not be the same";
        errors.push(FieldError::invalid(format!("{path}.listKind"), kind, detail));
    }
    for field in ["shortNames", "categories"] {
        for (index, name) in items(all, field).enumerate() {
            if errors.len() >= ERRORS_MAX {
                break;
            }
            validate_label(
                name.as_str().unwrap_or_default(),
                format!("{path}.{field}[{index}]"),
                errors,
            );
        }
    }
}

fn validate_versions(versions: &[&Value], errors: &mut Errors) {
    for (index, version) in versions.iter().enumerate() {
        let path = format!("spec.versions[{index}]");
        if version["schema"]["openAPIV3Schema"].is_null() {
            errors.push(FieldError::required(format!("{path}.schema.openAPIV3Schema"), ""));
        }
        validate_label(text(version, "name"), format!("{path}.name"), errors);
        let detail = match version["deprecationWarning"].as_str() {
            Some(_) if version["deprecated"] != true => "can only be set for deprecated versions",
            Some("") => "must not be an empty string",
            Some(warning) if warning.len() > DEPRECATION_WARNING_BYTES_MAX => {
                "must be <= 256 characters long"
            }
            Some(warning) if warning.contains(char::is_control) => {
                "must only contain printable UTF-8 characters"
            }
            _ => continue,
        };
        let warning = text(version, "deprecationWarning");
        errors.push(FieldError::invalid(format!("{path}.deprecationWarning"), warning, detail));
    }
    let names: Vec<&str> = versions.iter().map(|version| text(version, "name")).collect();
    if names.iter().collect::<BTreeSet<_>>().len() != names.len() {
        errors.push(FieldError::invalid(
            "spec.versions",
            names.clone(),
            "must contain unique version names",
        ));
    }
    if versions.iter().filter(|version| version["storage"] == true).count() != 1 {
        let detail = "must have exactly one version marked as storage version";
        errors.push(FieldError::invalid("spec.versions", names, detail));
    }
}

/// Validates the schemas, subresources, columns and selectable fields.
fn validate_version_details(versions: &[&Value], errors: &mut Errors) {
    // Kubernetes checks a field that is the same in all versions once, and reports it under `spec`.
    let distinct = |field: &str, shared_name: &str| -> Vec<(String, &[&Value])> {
        if versions.windows(2).all(|pair| pair[0][field] == pair[1][field]) {
            return vec![(format!("spec.{shared_name}"), versions)];
        }
        let path = |index| format!("spec.versions[{index}].{field}");
        versions.chunks(1).enumerate().map(|(index, one)| (path(index), one)).collect()
    };
    if versions.is_empty() {
        return;
    }
    for (path, same) in distinct("schema", "validation") {
        let has_status = same.iter().any(|version| version["subresources"]["status"].is_object());
        let schema = &same[0]["schema"]["openAPIV3Schema"];
        if !schema.is_null() {
            errors.extend(structural::validate_definition(
                schema,
                &format!("{path}.openAPIV3Schema"),
                has_status,
            ));
        }
    }
    for (path, same) in distinct("subresources", "subresources") {
        validate_scale(&same[0]["subresources"]["scale"], &format!("{path}.scale"), errors);
    }
    for (path, same) in distinct("additionalPrinterColumns", "additionalPrinterColumns") {
        for (index, column) in items(same[0], "additionalPrinterColumns").enumerate() {
            if errors.len() >= ERRORS_MAX {
                break;
            }
            validate_column(column, &format!("{path}[{index}]"), errors);
        }
    }
    for (path, same) in distinct("selectableFields", "selectableFields") {
        validate_selectable_fields(same[0], &path, errors);
    }
}

const SIMPLE_PATH_ERROR: &str = "must be a simple json path starting with .";

fn validate_scale(scale: &Value, path: &str, errors: &mut Errors) {
    let fields: [(&str, &[&str], &str); 3] = [
        ("specReplicasPath", &[".spec."], "should be a json path under .spec"),
        ("statusReplicasPath", &[".status."], "should be a json path under .status"),
        (
            "labelSelectorPath",
            &[".spec.", ".status."],
            "should be a json path under either .spec or .status",
        ),
    ];
    for (name, roots, detail) in fields.into_iter().filter(|_| !scale.is_null()) {
        let (field, value) = (format!("{path}.{name}"), text(scale, name));
        if value.is_empty() {
            errors.extend((name != "labelSelectorPath").then(|| FieldError::required(field, "")));
        } else if !value.starts_with('.') {
            errors.push(FieldError::invalid(field, value, SIMPLE_PATH_ERROR));
        } else if !roots.iter().any(|root| value.starts_with(root)) {
            errors.push(FieldError::invalid(field, value, detail));
        } else if value.matches('.').count() > SCALE_PATH_DEPTH_MAX {
            errors.push(FieldError::invalid(field, value, "must not be deeper than 32 fields"));
        }
    }
}

fn validate_column(column: &Value, path: &str, errors: &mut Errors) {
    if text(column, "name").is_empty() {
        errors.push(FieldError::required(format!("{path}.name"), ""));
    }
    for (name, supported) in [("type", &COLUMN_TYPES[..]), ("format", &COLUMN_FORMATS[..])] {
        let (field, detail) =
            (format!("{path}.{name}"), format!("must be one of {}", supported.join(",")));
        match text(column, name) {
            "" => errors.extend((name == "type").then(|| FieldError::required(field, &detail))),
            value if !supported.contains(&value) => {
                errors.push(FieldError::invalid(field, value, &detail))
            }
            _ => {}
        }
    }
    let field = format!("{path}.JSONPath");
    match text(column, "jsonPath") {
        "" => errors.push(FieldError::required(field, "")),
        value if !value.starts_with('.') => {
            errors.push(FieldError::invalid(field, value, SIMPLE_PATH_ERROR))
        }
        _ => {}
    }
}

fn validate_selectable_fields(version: &Value, path: &str, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for (index, entry) in items(version, "selectableFields").enumerate() {
        if errors.len() >= ERRORS_MAX {
            break;
        }
        let (field, value) = (format!("{path}[{index}].jsonPath"), text(entry, "jsonPath"));
        let schema = value.strip_prefix('.').and_then(|relative| {
            relative.split('.').try_fold(&version["schema"]["openAPIV3Schema"], |schema, name| {
                let of_map = schema.get("additionalProperties").filter(|child| child.is_object());
                schema["properties"].get(name).or(of_map)
            })
        });
        let detail = match schema.map(|schema| text(schema, "type")) {
            _ if value.is_empty() => {
                errors.push(FieldError::required(field, ""));
                continue;
            }
            None => "is an invalid path: does not refer to a valid field",
            _ if value.starts_with(".metadata.") => "must not point to fields in metadata",
            Some("string" | "boolean" | "integer") => {
                errors.extend((!seen.insert(value)).then(|| FieldError::duplicate(field, value)));
                continue;
            }
            Some(_) => {
                "must point to a field of type string, boolean or integer. Enum string \
                        fields and strings with formats are allowed."
            }
        };
        errors.push(FieldError::invalid(field, value, detail));
    }
    if seen.len() > SELECTABLE_FIELDS_MAX {
        errors.push(FieldError::too_many(path, seen.len(), SELECTABLE_FIELDS_MAX));
    }
}

/// Errors name the fields as Kubernetes does, by their paths in `v1beta1`.
fn validate_conversion(conversion: &Value, errors: &mut Errors) {
    const CLIENT_CONFIG: &str = "spec.conversion.webhookClientConfig";
    const REVIEW_VERSIONS: &str = "spec.conversion.conversionReviewVersions";
    let strategy = text(conversion, "strategy");
    validate_enum(strategy, "spec.conversion.strategy", &["None", "Webhook"], errors);
    let config = &conversion["webhook"]["clientConfig"];
    let versions: Vec<&str> =
        items(conversion, "webhook.conversionReviewVersions").filter_map(Value::as_str).collect();
    if strategy != "Webhook" {
        let set = [(CLIENT_CONFIG, !config.is_null()), (REVIEW_VERSIONS, !versions.is_empty())];
        for (field, _) in set.into_iter().filter(|(_, is_set)| *is_set) {
            errors.push(FieldError::forbidden(
                field,
                "should not be set when strategy is not set to Webhook",
            ));
        }
        return;
    }
    if config.is_null() {
        errors
            .push(FieldError::required(CLIENT_CONFIG, "required when strategy is set to Webhook"));
    } else {
        errors.extend(crate::validate::client_config(config, CLIENT_CONFIG));
    }
    let mut seen = BTreeSet::new();
    for (index, version) in versions.iter().enumerate() {
        if errors.len() >= ERRORS_MAX {
            break;
        }
        let field = format!("{REVIEW_VERSIONS}[{index}]");
        if seen.insert(*version) {
            validate_label(version, field, errors);
        } else {
            errors.push(FieldError::invalid(field, *version, "duplicate version"));
        }
    }
    if versions.is_empty() {
        errors.push(FieldError::required(REVIEW_VERSIONS, ""));
    } else if !seen.contains("v1") && !seen.contains("v1beta1") {
        errors.push(FieldError::invalid(
            REVIEW_VERSIONS,
            versions,
            "must include at least one of v1, v1beta1",
        ));
    }
}

fn validate_stored_versions(object: &Value, errors: &mut Errors) {
    const FIELD: &str = "status.storedVersions";
    if items(object, FIELD).next().is_none() {
        errors.push(FieldError::invalid(
            FIELD,
            Value::Null,
            "must have at least one stored version",
        ));
    }
    for (index, name) in items(object, FIELD).filter_map(Value::as_str).enumerate() {
        if errors.len() >= ERRORS_MAX {
            break;
        }
        if !items(object, "spec.versions").any(|version| version["name"] == name) {
            let detail = format!(
                "missing from spec.versions; {name} was previously a storage version, and must \
                 remain in spec.versions until a storage migration ensures no data remains \
                 persisted in {name} and removes {name} from status.storedVersions"
            );
            errors.push(FieldError::invalid(format!("{FIELD}[{index}]"), name, &detail));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lists_cause_a_limited_number_of_errors() {
        let (texts, objects) = (vec![""; 5 * ERRORS_MAX], vec![json!({}); 5 * ERRORS_MAX]);
        let webhook = json!({ "conversionReviewVersions": texts });
        let object = json!({
            "spec": {
                "names": { "categories": texts, "shortNames": texts },
                "versions": [{ "additionalPrinterColumns": objects, "selectableFields": objects }],
                "conversion": { "strategy": "Webhook", "webhook": webhook },
            },
            "status": { "storedVersions": texts },
        });
        let mut errors = Vec::new();
        validate_definition(&object, &mut errors);
        assert!((ERRORS_MAX..2 * ERRORS_MAX).contains(&errors.len()), "{}", errors.len());
    }
}
