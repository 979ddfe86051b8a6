//! Validation of ConfigMaps and Secrets.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::de::IgnoredAny;
use serde_json::Value;

use super::{Rules, field::Field};
use crate::names::validate_config_key;

pub(crate) const CONFIG_MAP: Rules = Rules::new(config_map).update(update);
pub(crate) const SECRET: Rules = Rules::new(secret).update(update);

/// Maximum data size of a ConfigMap or Secret.
const BYTES_MAX: usize = 1 << 20;
const SERVICE_ACCOUNT_ANNOTATION: &str = "kubernetes.io/service-account.name";

/// Validates the keys of a data map, and returns the total size of its decoded values.
fn entries(data: &Field, is_base64: bool) -> usize {
    let size = |(key, value): (&str, Field)| {
        value.check_text(key, validate_config_key);
        if is_base64 { value.str().trim_end_matches('=').len() * 3 / 4 } else { value.len() }
    };
    data.entries().map(size).sum()
}

fn config_map(map: &Field) {
    let (data, binary) = (map.get("data"), map.get("binaryData"));
    if entries(&data, false) + entries(&binary, true) > BYTES_MAX {
        map.key("").too_long(BYTES_MAX);
    }
    for (key, value) in data.entries().filter(|(key, _)| !binary.value[*key].is_null()) {
        value.invalid_text(key, "duplicate of key present in binaryData");
    }
}

fn secret(secret: &Field) {
    let data = secret.get("data");
    if entries(&data, true) > BYTES_MAX {
        data.too_long(BYTES_MAX);
    }
    let required: &[&str] = match secret.text("type") {
        "kubernetes.io/tls" => &["tls.crt", "tls.key"],
        "kubernetes.io/dockerconfigjson" => &[".dockerconfigjson"],
        "kubernetes.io/dockercfg" => &[".dockercfg"],
        "kubernetes.io/ssh-auth" => {
            data.key("ssh-privatekey").require();
            return;
        }
        // Either key is sufficient.
        "kubernetes.io/basic-auth" if !data.has("username") && !data.has("password") => {
            &["username", "password"]
        }
        "kubernetes.io/service-account-token" => {
            secret.get("metadata.annotations").key(SERVICE_ACCOUNT_ANNOTATION).require();
            return;
        }
        _ => return,
    };
    for key in required {
        let value = data.key(key);
        if !value.is_set() {
            value.required("");
        } else if key.starts_with(".docker")
            && let Some(detail) = json_error(value.value)
        {
            value.invalid_text("<secret contents redacted>", &detail);
        }
    }
}

/// Validates an update of a ConfigMap or Secret.
fn update(old: &Value, new: &Field) {
    new.immutable(old, &["type"]);
    if old["immutable"] == true {
        for field in new.changed(old, &["immutable", "data", "binaryData"]) {
            field.forbidden("field is immutable when `immutable` is set");
        }
    }
}

/// Returns Go's error message if the decoded value is not a JSON object.
fn json_error(encoded: &Value) -> Option<String> {
    let bytes = STANDARD.decode(encoded.as_str()?).ok()?;
    let error =
        serde_json::from_slice::<std::collections::BTreeMap<String, IgnoredAny>>(&bytes).err()?;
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
