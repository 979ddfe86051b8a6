//! Decodes JSON, YAML and protobuf request bodies and checks them against the kind's schema.

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::{Method, header::CONTENT_TYPE};
use serde_json::Value;
use tripod_kube_api::{
    decode,
    kinds::Resource,
    meta::text,
    protobuf::{self, MEDIA_TYPE as PROTOBUF},
    schema::Schema,
    status::{FieldError, Status},
};

use super::{
    Body, RequestContext,
    target::{Target, dry_run},
};
use crate::memory::within_decoded_limit;

/// Maximum request body size, as in Kubernetes.
const BODY_BYTES_MAX: usize = 3 << 20;
const JSON: &str = "application/json";
const YAML: &str = "application/yaml";

/// How unknown and duplicate fields are handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FieldValidation {
    Strict,
    Warn,
    Ignore,
}

impl RequestContext {
    /// Reads the entire body.
    pub(super) async fn bytes(&mut self) -> Result<Bytes, Status> {
        let Some(body) = self.body.take() else { return Ok(Bytes::new()) };
        read(body).await
    }

    /// Returns the media type of the body without parameters.
    pub(super) fn content_type(&self) -> &str {
        let value = self.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
        value.and_then(|value| value.split(';').next()).map_or("", str::trim)
    }

    /// Decodes the body according to `schema`. Returns the object and any warnings.
    pub(super) async fn object(
        &mut self,
        schema: Option<&Schema>,
    ) -> Result<(Value, Vec<String>), Status> {
        let bytes = self.bytes().await?;
        let (mut object, mut violations) = parse(self.content_type(), &bytes)?;
        violations.extend(normalize_to_schema(&mut object, schema)?);
        // Kubernetes finds the unknown fields of a custom resource only after it has parsed it.
        if schema.is_some_and(|schema| !schema.is_custom()) {
            decode::sort_warnings(&bytes, &mut violations);
        }
        let warnings = self.enforce_field_validation(&object, violations)?;
        Ok((object, warnings))
    }

    /// Builds the error for an invalid query parameter.
    pub(super) fn invalid_option(&self, error: &FieldError) -> Status {
        let kind = match self.method {
            Method::POST => "CreateOptions",
            Method::PUT => "UpdateOptions",
            Method::PATCH => "PatchOptions",
            Method::DELETE => "DeleteOptions",
            _ => "ListOptions",
        };
        Status::invalid_kind("meta.k8s.io", kind, "", std::slice::from_ref(error))
    }

    /// Returns whether the request is a dry run.
    pub(super) fn is_dry_run(&self) -> Result<bool, Status> {
        self.query.dry_run().map_err(|mode| self.invalid_dry_run(mode))
    }

    /// Returns whether the query or the `DeleteOptions` in the body ask for a dry run.
    pub(super) fn is_dry_delete(&self, options: &Value) -> Result<bool, Status> {
        let modes = match &options["dryRun"] {
            Value::Null => &[][..],
            Value::Array(modes) => modes,
            _ => return Err(Status::bad_request("dryRun must be a list of strings")),
        };
        let in_body = dry_run(modes.iter().map(|mode| mode.as_str().unwrap_or_default()));
        let in_query = self.is_dry_run()?;
        let in_body = in_body.map_err(|mode| self.invalid_dry_run(mode))?;
        if in_body {
            // The audit log has only the URI, by which this request would look real.
            let (key, value) = ("tripod.io/dry-run".to_owned(), "All".to_owned());
            self.auditor.record(|request| drop(request.annotations.insert(key, value)));
        }
        Ok(in_query || in_body)
    }

    fn invalid_dry_run(&self, mode: &str) -> Status {
        self.invalid_option(&FieldError::unsupported("dryRun", mode, &["All"]))
    }

    fn validation(&self) -> Result<FieldValidation, Status> {
        match self.query.get("fieldValidation") {
            "Strict" => Ok(FieldValidation::Strict),
            "" | "Warn" => Ok(FieldValidation::Warn),
            "Ignore" => Ok(FieldValidation::Ignore),
            other => {
                let supported = ["", "Ignore", "Strict", "Warn"];
                Err(self.invalid_option(&FieldError::unsupported(
                    "fieldValidation",
                    other,
                    &supported,
                )))
            }
        }
    }

    /// Normalizes a patched object. Errors quote the patch or the resulting object.
    pub(super) fn normalize_patched(
        &self,
        mut object: Value,
        schema: Option<&Schema>,
        patch: &Bytes,
    ) -> Result<(Value, Vec<String>), Status> {
        let Some(schema_type) = schema else { return Ok((object, Vec::new())) };
        let is_strategic = self.content_type() == "application/strategic-merge-patch+json";
        let context = if is_strategic {
            serde_json::from_slice(patch)
                .map_or_else(|_| String::new(), |patch| format_as_go(&patch))
        } else {
            object.to_string()
        };
        let unknown_fields = decode::normalize(&mut object, schema_type).map_err(|error| {
            let reason = if is_strategic { error.to_patch_message() } else { error.to_string() };
            Status::invalid_patch(&context, &reason)
        })?;
        match self.validation()? {
            FieldValidation::Strict if !unknown_fields.is_empty() => {
                let reason = format!("strict decoding error: {}", unknown_fields.join(", "));
                Err(Status::invalid_patch(&context, &reason))
            }
            FieldValidation::Ignore => Ok((object, Vec::new())),
            _ => Ok((object, unknown_fields)),
        }
    }

    /// Rejects, warns about or ignores `violations`, depending on `fieldValidation`.
    pub(super) fn enforce_field_validation(
        &self,
        object: &Value,
        violations: Vec<String>,
    ) -> Result<Vec<String>, Status> {
        match self.validation()? {
            _ if violations.is_empty() => Ok(violations),
            FieldValidation::Warn => Ok(violations),
            FieldValidation::Ignore => Ok(Vec::new()),
            FieldValidation::Strict => {
                let reason = format!("strict decoding error: {}", violations.join(", "));
                let kind = object["kind"].as_str().unwrap_or("object");
                Err(Status::bad_request(decode_error_message(object, kind, &reason)))
            }
        }
    }
}

/// Normalizes an object in place. Returns the unknown fields that were dropped.
fn normalize_to_schema(object: &mut Value, schema: Option<&Schema>) -> Result<Vec<String>, Status> {
    let Some(schema_type) = schema else { return Ok(Vec::new()) };
    let unknown_fields = decode::normalize(object, schema_type);
    unknown_fields.map_err(|error| {
        if error == decode::DecodeError::TooLarge {
            return Status::entity_too_large(&error.to_string());
        }
        let kind =
            if schema_type.is_custom() { text(object, "kind") } else { schema_type.go_name() };
        Status::bad_request(decode_error_message(object, kind, &error.to_string()))
    })
}

/// Formats a value like Go's `%v`: `map[data:map[a:1]]`.
fn format_as_go(value: &Value) -> String {
    match value {
        Value::Null => "<nil>".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(format_as_go).collect();
            format!("[{}]", items.join(" "))
        }
        Value::Object(fields) => {
            let mut fields: Vec<String> = fields
                .iter()
                .map(|(name, value)| format!("{name}:{}", format_as_go(value)))
                .collect();
            fields.sort_unstable();
            format!("map[{}]", fields.join(" "))
        }
        other => other.to_string(),
    }
}

fn decode_error_message(object: &Value, kind: &str, reason: &str) -> String {
    let version = object["apiVersion"].as_str().unwrap_or("v1");
    let version = version.rsplit('/').next().unwrap_or(version);
    format!("{kind} in version {version:?} cannot be handled as a {kind}: {reason}")
}

/// Copies each chunk, so that the body is measured with its request, and frees the transport's buffers.
pub(super) async fn read(mut body: Body) -> Result<Bytes, Status> {
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let failed = |error| Status::bad_request(format!("failed to read request body: {error}"));
        let Ok(chunk) = frame.map_err(failed)?.into_data() else { continue };
        if bytes.len() + chunk.len() > BODY_BYTES_MAX {
            return Err(Status::too_large(BODY_BYTES_MAX));
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes.into())
}

/// Parses a body in any supported format. Also returns duplicate fields.
pub(super) fn parse(content_type: &str, bytes: &[u8]) -> Result<(Value, Vec<String>), Status> {
    within_decoded_limit(|| parse_unmeasured(content_type, bytes))?
}

fn parse_unmeasured(content_type: &str, bytes: &[u8]) -> Result<(Value, Vec<String>), Status> {
    let parse_error = |error: String| {
        Status::bad_request(format!("couldn't get version/kind; json parse error: {error}"))
    };
    match content_type {
        _ if bytes.starts_with(protobuf::MAGIC) => {
            let object =
                protobuf::decode(bytes).map_err(|error| Status::bad_request(error.to_string()))?;
            Ok((object, Vec::new()))
        }
        "" | JSON => decode::json(bytes).map_err(|error| parse_error(error.to_string())),
        YAML => {
            let text =
                std::str::from_utf8(bytes).map_err(|error| parse_error(error.to_string()))?;
            parse_yaml(text).map_err(|error| parse_error(error.to_string()))
        }
        PROTOBUF => Err(Status::bad_request(protobuf::DecodeError::BadMagic.to_string())),
        _ => Err(Status::unsupported_media(&format!("{JSON}, {YAML}, {PROTOBUF}"))),
    }
}

/// Parses YAML 1.1, in which `0644` is octal. The limits count an alias as the text it stands for.
fn parse_yaml(text: &str) -> Result<(Value, Vec<String>), serde_saphyr::Error> {
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! { max_total_scalar_bytes: BODY_BYTES_MAX },
        legacy_octal_numbers: true,
        with_snippet: false,
    };
    serde_saphyr::with_deserializer_from_str_with_options(text, options, |reader| {
        decode::deserialize(reader)
    })
}

fn is_json_object(bytes: &[u8]) -> bool {
    bytes.iter().find(|byte| !byte.is_ascii_whitespace()) == Some(&b'{')
}

/// Parses an apply configuration, which is YAML or JSON.
pub(super) fn parse_applied(bytes: &[u8]) -> Result<(Value, Vec<String>), Status> {
    let (applied, duplicates) = parse(if is_json_object(bytes) { JSON } else { YAML }, bytes)?;
    let parsed = applied.is_object().then_some((applied, duplicates));
    parsed.ok_or_else(|| Status::bad_request("error decoding YAML: the body is not an object"))
}

/// Checks that the object's name and namespace match the URL.
pub(super) fn check_name_and_namespace(target: &Target, object: &Value) -> Result<(), Status> {
    let (name, namespace) = (text(object, "metadata.name"), text(object, "metadata.namespace"));
    let namespace_differs = !namespace.is_empty() && namespace != target.namespace;
    // A namespace on a cluster-scoped object is ignored.
    if namespace_differs && !target.namespace.is_empty() {
        return Err(Status::bad_request(
            "the namespace of the provided object does not match the namespace sent on the request",
        ));
    }
    if name.is_empty() {
        return Err(Status::bad_request(format!(
            "the name of the object ({} based on URL) was undeterminable: name must be provided",
            target.name
        )));
    }
    if name != target.name {
        return Err(Status::bad_request(format!(
            "the name of the object ({name}) does not match the name on the URL ({})",
            target.name
        )));
    }
    Ok(())
}

/// Checks that the object's kind matches the URL.
pub(super) fn check_kind(resource: &Resource, object: &Value) -> Result<(), Status> {
    if resource.is_custom() {
        return check_custom_kind(resource, object);
    }
    let (version, kind) = (object["apiVersion"].as_str(), object["kind"].as_str());
    let matches = version.is_none_or(|version| version == resource.api_version())
        && kind.is_none_or(|kind| kind == resource.kind.as_str());
    if matches {
        return Ok(());
    }
    let group = |version: &str| {
        version.rsplit_once('/').map_or(String::new(), |(group, _)| group.to_owned())
    };
    let (version, kind) = (version.unwrap_or_default(), kind.unwrap_or_default());
    Err(Status::bad_request(format!(
        "{kind} in version {:?} cannot be handled as a {}: converting ({}.{kind}) to ({}.{}): unknown conversion",
        version.rsplit('/').next().unwrap_or(version),
        resource.kind,
        group(version),
        resource.group,
        resource.kind,
    )))
}

/// A custom object must state its type.
fn check_custom_kind(resource: &Resource, object: &Value) -> Result<(), Status> {
    let (version, kind) = (text(object, "apiVersion"), text(object, "kind"));
    let (expected_version, expected_kind) = (resource.api_version(), &resource.kind);
    if kind.is_empty() {
        return Err(Status::bad_request(format!(
            "the object provided is unrecognized (must be of type {expected_kind}): Object 'Kind' is missing"
        )));
    }
    if version != expected_version {
        return Err(Status::bad_request(format!(
            "the API version in the data ({version}) does not match the expected API version ({expected_version})"
        )));
    }
    if kind != expected_kind {
        let error = FieldError::invalid("kind", kind, &format!("must be {expected_kind}"));
        return Err(Status::invalid_kind(
            &resource.group,
            kind,
            text(object, "metadata.name"),
            &[error],
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn type_error_names_kind_and_version() {
        let mut map = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"y": 5}});
        assert_eq!(
            normalize_to_schema(&mut map, Schema::by_name("core.v1.ConfigMap"))
                .unwrap_err()
                .message,
            "ConfigMap in version \"v1\" cannot be handled as a ConfigMap: json: cannot unmarshal number into Go struct \
             field ConfigMap.data of type string"
        );
    }

    #[test]
    fn formats_patch_like_go() {
        let patch = json!({"spec": {"replicas": "three", "a": [1, null]}});
        assert_eq!(format_as_go(&patch), "map[spec:map[a:[1 <nil>] replicas:three]]");
    }

    #[test]
    fn parses_octal_numbers_and_aliases() {
        let (object, _) = parse(YAML, b"mode: 0644\n1: &a [x]\nb: *a\n").unwrap();
        assert_eq!(object, json!({"mode": 420, "1": ["x"], "b": ["x"]}));
        assert!(parse(YAML, b"a: 1\na: 2\n").is_err(), "a duplicate key is not ignored");
    }

    #[test]
    fn rejects_yaml_bombs() {
        let levels =
            (1..10).map(|n| format!("a{n}: &a{n} [{}]\n", format!("*a{}, ", n - 1).repeat(9)));
        for bomb in [
            format!("a0: &a0 x\n{}", levels.collect::<String>()),
            format!("a: &a {}\nb: [{}]", "x".repeat(100_000), "*a, ".repeat(50)),
            format!("{}x", "- ".repeat(10_000)),
        ] {
            assert_eq!(parse(YAML, bomb.as_bytes()).unwrap_err().code, 400, "{bomb:.20}");
        }
    }
}
