//! Validation of ConfigMaps and Secrets.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Map, Value};

use super::{Errors, add_invalid, names};
use crate::{meta::text, status::FieldError};

/// Maximum data size of a ConfigMap or Secret.
const BYTES_MAX: usize = 1 << 20;
const SERVICE_ACCOUNT_ANNOTATION: &str = "kubernetes.io/service-account.name";

/// Validates the data of a ConfigMap or Secret.
pub(super) fn data(kind: &str, object: &Value, errors: &mut Errors) {
    let mut bytes = 0;
    for field in ["data", "binaryData"] {
        for (key, value) in object[field].as_object().into_iter().flatten() {
            let path = format!("{field}[{key}]");
            add_invalid(&path, key, names::validate_config_key(key), errors);
            if field == "data" && !object["binaryData"][key].is_null() {
                let detail = "duplicate of key present in binaryData";
                errors.push(FieldError::invalid(path, key.as_str(), detail));
            }
            let value = value.as_str().unwrap_or_default();
            let is_text = kind == "ConfigMap" && field == "data";
            bytes += if is_text { value.len() } else { value.len() / 4 * 3 };
        }
    }
    if bytes > BYTES_MAX {
        errors.push(FieldError::too_long(if kind == "Secret" { "data" } else { "[]" }, BYTES_MAX));
    }
    if kind == "Secret" {
        secret(object, errors);
    }
}

/// Checks the keys that the Secret's type requires.
fn secret(object: &Value, errors: &mut Errors) {
    let has_key = |key: &str| !object["data"][key].is_null();
    let required: &[&str] = match text(object, "type") {
        "kubernetes.io/tls" => &["tls.crt", "tls.key"],
        "kubernetes.io/dockerconfigjson" => &[".dockerconfigjson"],
        "kubernetes.io/dockercfg" => &[".dockercfg"],
        "kubernetes.io/ssh-auth" => &["ssh-privatekey"],
        // Either key is sufficient.
        "kubernetes.io/basic-auth" if !has_key("username") && !has_key("password") => {
            &["username", "password"]
        }
        "kubernetes.io/service-account-token" => {
            if object["metadata"]["annotations"][SERVICE_ACCOUNT_ANNOTATION]
                .as_str()
                .is_none_or(str::is_empty)
            {
                let path = format!("metadata.annotations[{SERVICE_ACCOUNT_ANNOTATION}]");
                errors.push(FieldError::required(path, ""));
            }
            return;
        }
        _ => return,
    };
    for key in required {
        let path = format!("data[{key}]");
        if !has_key(key) {
            errors.push(FieldError::required(path, ""));
        } else if key.starts_with(".docker")
            && let Some(detail) = json_error(&object["data"][key])
        {
            errors.push(FieldError::invalid(path, "<secret contents redacted>", &detail));
        }
    }
}

/// Returns Go's error message if the decoded value is not a JSON object.
fn json_error(encoded: &Value) -> Option<String> {
    let bytes = STANDARD.decode(encoded.as_str()?).ok()?;
    let error = serde_json::from_slice::<Map<String, Value>>(&bytes).err()?;
    let first = bytes.iter().find(|byte| !byte.is_ascii_whitespace());
    Some(match first {
        _ if error.is_eof() => "unexpected end of JSON input".to_owned(),
        Some(b'{') => {
            let line = bytes.split(|byte| *byte == b'\n').nth(error.line().saturating_sub(1));
            let invalid = line.and_then(|line| line.get(error.column().saturating_sub(1)));
            format!("invalid character {:?} in JSON", char::from(*invalid.unwrap_or(&b'?')))
        }
        Some(b'[') => {
            "json: cannot unmarshal array into Go value of type map[string]interface {}".to_owned()
        }
        other => {
            let invalid = char::from(*other.unwrap_or(&b'?'));
            format!("invalid character {invalid:?} looking for beginning of value")
        }
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::validate::tests::validation_errors;

    #[test]
    fn secret_type_requires_keys() {
        for (secret_type, data, want) in [
            ("tls", json!({"tls.crt": ""}), vec!["data[tls.key]: Required value"]),
            ("basic-auth", json!({"password": ""}), vec![]),
            (
                "basic-auth",
                json!({}),
                vec!["data[username]: Required value", "data[password]: Required value"],
            ),
            ("dockerconfigjson", json!({".dockerconfigjson": STANDARD.encode("{}")}), vec![]),
            (
                "dockerconfigjson",
                json!({".dockerconfigjson": STANDARD.encode("hello")}),
                vec![
                    "data[.dockerconfigjson]: Invalid value: \"<secret contents redacted>\": invalid character 'h' \
                     looking for beginning of value",
                ],
            ),
            (
                "service-account-token",
                json!({}),
                vec!["metadata.annotations[kubernetes.io/service-account.name]: Required value"],
            ),
        ] {
            let secret_type = format!("kubernetes.io/{secret_type}");
            let secret = json!({"metadata": {"name": "s"}, "type": secret_type, "data": data});
            assert_eq!(validation_errors("v1", "Secret", secret), want, "{secret_type}");
        }
    }

    #[test]
    fn rejects_key_in_data_and_binary_data() {
        let map =
            json!({"metadata": {"name": "m"}, "data": {"a": "b"}, "binaryData": {"a": "Yg=="}});
        assert_eq!(
            validation_errors("v1", "ConfigMap", map),
            ["data[a]: Invalid value: \"a\": duplicate of key present in binaryData"]
        );
    }
}
