//! Rules for ConfigMaps and Secrets.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Map, Value};

use super::{Errors, faults, names};
use crate::{meta::text, status::FieldError};

/// Bytes that the data of a ConfigMap or Secret may have.
const BYTES_MAX: usize = 1 << 20;
const ACCOUNT: &str = "kubernetes.io/service-account.name";

/// The data of a ConfigMap or Secret.
pub(super) fn data(kind: &str, object: &Value, errors: &mut Errors) {
    let mut bytes = 0;
    for field in ["data", "binaryData"] {
        for (key, value) in object[field].as_object().into_iter().flatten() {
            let at = format!("{field}[{key}]");
            faults(&at, key, names::of_config_key(key), errors);
            if field == "data" && !object["binaryData"][key].is_null() {
                let why = "duplicate of key present in binaryData";
                errors.push(FieldError::invalid(at, key.as_str(), why));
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

/// What secrets of a type must have.
fn secret(object: &Value, errors: &mut Errors) {
    let is_there = |key: &str| !object["data"][key].is_null();
    let wanted: &[&str] = match text(object, "type") {
        "kubernetes.io/tls" => &["tls.crt", "tls.key"],
        "kubernetes.io/dockerconfigjson" => &[".dockerconfigjson"],
        "kubernetes.io/dockercfg" => &[".dockercfg"],
        "kubernetes.io/ssh-auth" => &["ssh-privatekey"],
        // One of them is enough.
        "kubernetes.io/basic-auth" if !is_there("username") && !is_there("password") => {
            &["username", "password"]
        }
        "kubernetes.io/service-account-token" => {
            if object["metadata"]["annotations"][ACCOUNT].as_str().is_none_or(str::is_empty) {
                let at = format!("metadata.annotations[{ACCOUNT}]");
                errors.push(FieldError::required(at, ""));
            }
            return;
        }
        _ => return,
    };
    for key in wanted {
        let at = format!("data[{key}]");
        if !is_there(key) {
            errors.push(FieldError::required(at, ""));
        } else if key.starts_with(".docker")
            && let Some(why) = not_json(&object["data"][key])
        {
            errors.push(FieldError::invalid(at, "<secret contents redacted>", &why));
        }
    }
}

/// Why bytes are no JSON object, in Go's words.
fn not_json(encoded: &Value) -> Option<String> {
    let bytes = STANDARD.decode(encoded.as_str()?).ok()?;
    let error = serde_json::from_slice::<Map<String, Value>>(&bytes).err()?;
    let first = bytes.iter().find(|one| !one.is_ascii_whitespace());
    Some(match first {
        _ if error.is_eof() => "unexpected end of JSON input".to_owned(),
        Some(b'{') => {
            let line = bytes.split(|one| *one == b'\n').nth(error.line().saturating_sub(1));
            let wrong = line.and_then(|line| line.get(error.column().saturating_sub(1)));
            format!("invalid character {:?} in JSON", char::from(*wrong.unwrap_or(&b'?')))
        }
        Some(b'[') => {
            "json: cannot unmarshal array into Go value of type map[string]interface {}".to_owned()
        }
        other => {
            let wrong = char::from(*other.unwrap_or(&b'?'));
            format!("invalid character {wrong:?} looking for beginning of value")
        }
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::validate::tests::complaints;

    #[test]
    fn secrets_have_what_their_type_needs() {
        for (of_type, data, want) in [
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
            let of_type = format!("kubernetes.io/{of_type}");
            let secret = json!({"metadata": {"name": "s"}, "type": of_type, "data": data});
            assert_eq!(complaints("v1", "Secret", secret), want, "{of_type}");
        }
    }

    #[test]
    fn a_key_stands_in_one_place() {
        let map =
            json!({"metadata": {"name": "m"}, "data": {"a": "b"}, "binaryData": {"a": "Yg=="}});
        assert_eq!(
            complaints("v1", "ConfigMap", map),
            ["data[a]: Invalid value: \"a\": duplicate of key present in binaryData"]
        );
    }
}
