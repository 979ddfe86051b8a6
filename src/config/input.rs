//! Settings as people type them: in either letter case, with spaces around them, and with units.
//!
//! The functions that take a deserializer are for `#[serde(deserialize_with)]`.

use std::time::Duration;

use serde::{
    Deserialize as _, Deserializer,
    de::{DeserializeOwned, Error as _},
};
use serde_json::Value;

use super::duration;

/// Returns a string, number or boolean as text.
pub(super) fn scalar<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::String(text) => Ok(text.trim().to_owned()),
        Value::Null => Err(D::Error::custom("the value is missing")),
        other => Ok(other.to_string()),
    }
}

/// Reads one of several lowercase words.
pub(crate) fn word<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    deserializer: D,
) -> Result<T, D::Error> {
    T::deserialize(Value::from(scalar(deserializer)?.to_lowercase())).map_err(D::Error::custom)
}

/// Reads a number of bytes, such as `1024`, `8e9`, `8GB` or `8 GiB`.
pub(crate) fn size<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    deserializer: D,
) -> Result<T, D::Error> {
    let text = scalar(deserializer)?;
    let invalid = |advice| D::Error::custom(format!("invalid size {text:?}: {advice}"));
    let bytes = match text.parse::<i64>() {
        Ok(bytes) => Value::from(bytes),
        Err(_) => parse_size::parse_size(&text)
            .map_err(|_| invalid("write bytes, or a number and a unit, such as 512MiB or 8GiB"))?
            .into(),
    };
    T::deserialize(bytes).map_err(|_| invalid("it is out of range"))
}

/// Reads a number of `UNIT_MS` milliseconds, or a duration.
pub(crate) fn time<'de, const UNIT_MS: u64, D: Deserializer<'de>, T: DeserializeOwned>(
    deserializer: D,
) -> Result<T, D::Error> {
    let text = scalar(deserializer)?;
    let unit = Duration::from_millis(UNIT_MS);
    let number = match text.parse::<f64>() {
        Ok(number) => number,
        Err(_) => duration::parse(&text).map_err(D::Error::custom)?.div_duration_f64(unit),
    };
    // A whole number is printed without a point, and then suits an integer too.
    serde_json::from_str(&number.to_string()).map_err(|_| {
        D::Error::custom(format!(
            "invalid time {text:?}: use a multiple of {}",
            duration::format(unit)
        ))
    })
}

/// A YAML file is invalid.
#[cfg(feature = "centers")]
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {message}")]
pub struct YamlError {
    /// The 1-based line number, or 0 if unknown.
    pub line: u64,
    /// The problem. It does not quote the line, which may have a secret.
    pub message: String,
}

/// Parses a file with one YAML document, or none. Empty documents do not count.
///
/// # Errors
/// Fails if it is not such a file, or does not describe a `T`.
#[cfg(feature = "centers")]
pub fn yaml<T: DeserializeOwned>(text: &str) -> Result<Option<T>, YamlError> {
    use serde_saphyr::{Error, MessageFormatter as _, Spanned, UserMessageFormatter};
    let mut documents: Vec<Spanned<T>> =
        serde_saphyr::from_str_multiple(text).map_err(|error| {
            let error = error.without_snippet();
            let line = error.location().map_or(0, |location| location.line());
            let message = match error {
                Error::Unexpected { expected: "mapping start", .. } => {
                    "expected settings of the form 'key: value'; check the colon and the indentation"
                        .into()
                }
                Error::Unexpected { expected: "sequence start", .. } => {
                    "expected a list; start each item with '- '".into()
                }
                Error::Unexpected { expected: "scalar" | "string scalar", .. } => {
                    "expected a single value, not a list or settings".into()
                }
                Error::SerdeMissingField { field, .. } => {
                    format!("`{field}` is missing beside this line's key; add it at the same indentation")
                }
                _ => UserMessageFormatter.format_message(error).into_owned(),
            };
            YamlError { line, message }
        })?;
    if let Some(second) = documents.get(1) {
        let message = "a second document starts here; delete the '---' above it".to_owned();
        return Err(YamlError { line: second.referenced.line(), message });
    }
    Ok(documents.pop().map(|document| document.value))
}

/// Returns the line, the key and the value of each setting in a configuration file.
///
/// # Errors
/// Fails if it is empty, or not a YAML mapping.
#[cfg(feature = "centers")]
pub fn settings(text: &str) -> Result<Vec<(u64, String, Value)>, YamlError> {
    type Settings = std::collections::BTreeMap<String, serde_saphyr::Spanned<Value>>;
    if text.trim().is_empty() {
        // A member with the defaults would start a new store in the working directory.
        return Err(YamlError { line: 1, message: "the file is empty".to_owned() });
    }
    let settings = yaml::<Settings>(text)?.into_iter().flatten();
    Ok(settings.map(|(key, it)| (it.referenced.line(), key, it.value)).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::config::Config;

    #[test]
    fn other_spellings_give_the_same_settings() {
        for (key, clean, typed) in [
            ("log-level", json!("warn"), json!("WARN ")),
            ("initial-cluster-state", json!("existing"), json!("Existing")),
            ("quota-backend-bytes", json!(8_000_000_000_u64), json!(8e9)),
            ("quota-backend-bytes", json!(8_u64 << 30), json!("8 gib")),
            ("quota-backend-bytes", json!(-1), json!("-1")),
            ("max-request-bytes", json!(1_572_864), json!("1.5MiB")),
            ("heartbeat-interval", json!(30), json!("30ms")),
            ("election-timeout", json!(1500), json!("1.5s")),
            ("auth-token-ttl", json!(300), json!("5m")),
            ("corrupt-check-time", json!(86_400_000_000_000_u64), json!("1D")),
            ("backup", json!({ "keep-for": "720h" }), json!({ "keep-for": "30d" })),
        ] {
            let [clean, typed] = [clean, typed]
                .map(|it| serde_json::from_value::<Config>(json!({ key: it })).unwrap());
            assert_eq!(clean, typed, "{key}");
        }
    }

    #[cfg(feature = "centers")]
    #[test]
    fn wrong_shapes_are_explained_without_the_terms_of_the_parser() {
        use crate::deployment::Manifest;
        for (text, want) in [
            ("cluster: a\ncenters: b\n", "line 2: expected a list"),
            ("cluster: a\ncenters:\n  - b\n", "line 3: expected settings of the form"),
            ("cluster: [a]\n", "line 1: expected a single value"),
            ("tls: false\n", "line 1: `cluster` is missing"),
        ] {
            let error = Manifest::parse(text).unwrap_err().to_string();
            assert!(error.contains(want), "{text}: {error}");
        }
        assert_eq!(super::settings(" \n").unwrap_err().message, "the file is empty");
    }

    #[test]
    fn ambiguous_values_are_explained() {
        for (key, value, want) in [
            ("corrupt-check-time", json!(3600), "write a number and a unit"),
            ("quota-backend-bytes", json!("1,5GB"), "write bytes"),
            ("max-request-bytes", json!("8GiB"), "out of range"),
            ("heartbeat-interval", json!("500us"), "a multiple of 1ms"),
        ] {
            let error = serde_json::from_value::<Config>(json!({ key: value })).unwrap_err();
            assert!(error.to_string().contains(want), "{key}: {error}");
        }
    }
}
