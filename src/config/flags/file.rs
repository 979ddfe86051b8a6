//! Reads etcd's YAML configuration file, for `serve`, the builder and the settings of a manifest.

use serde_json::Value;

use super::{
    Action, FlagError, Kind, Layer, Notice, all_flags, check, check_alias_conflicts, decode, find,
    gates, hint, insert,
};
use crate::config::{Config, input};

/// File-only keys that are accepted but ignored.
const REMOVED_KEYS: [&str; 3] = ["log-package-levels", "debug", "grpc-additional-server-options"];
/// The file key and flag name of a setting that etcd spells inconsistently.
const CATCH_UP_ALIASES: [&str; 2] =
    ["experimental-snapshot-catch-up-entries", "experimental-snapshot-catchup-entries"];
/// Sections that map directly to nested configuration structs.
const SECTIONS: &[&str] = &[
    "client-transport-security",
    "peer-transport-security",
    "socket-options",
    "backup",
    "tiebreaker",
    "audit-log",
    "orchestrator",
    "oidc",
    "authentication",
];

/// Parses the contents of the file at `path`. The result is neither completed nor validated.
pub(crate) fn parse(
    text: &str,
    path: &str,
    notices: &mut Vec<Notice>,
) -> Result<Config, FlagError> {
    let invalid = |reason: String| FlagError::File { path: path.to_owned(), reason };
    read(input::settings(text).map_err(|error| invalid(error.to_string()))?, path, notices)
}

/// Like [`parse`], from the line, the key and the value of each setting.
pub(crate) fn read(
    settings: Vec<(u64, String, Value)>,
    path: &str,
    notices: &mut Vec<Notice>,
) -> Result<Config, FlagError> {
    decode(build_layer(settings, path, notices)?)
}

/// Returns the key of [`Config`] that `key` sets, or sets a part of. `None` if it has no effect.
pub(crate) fn target(key: &str) -> Option<&'static str> {
    let Action::Set(target) = action_for_key(key)? else { return None };
    target.split('.').next()
}

fn build_layer(
    settings: Vec<(u64, String, Value)>,
    path: &str,
    notices: &mut Vec<Notice>,
) -> Result<Layer, FlagError> {
    let entries: Vec<_> = settings
        .into_iter()
        .filter_map(|(line, key, value)| Some((line, key, without_unset(value)?)))
        .collect();
    let values: Vec<_> =
        entries.iter().map(|(_, key, value)| (key.as_str(), to_flag_value(value))).collect();
    check_alias_conflicts(values.iter().map(|(key, value)| (*key, value.as_str())))?;
    let mut layer = Layer::new();
    for (line, key, value) in entries {
        let invalid =
            |reason| FlagError::Setting { path: path.to_owned(), line, key: key.clone(), reason };
        match action_for_key(&key) {
            Some(Action::Set("feature-gates")) => {
                gates::parse(&to_flag_value(&value), &mut layer, notices).map_err(invalid)?;
            }
            // Deprecated aliases work in files as they do for flags.
            Some(Action::Set(target)) => {
                let value = coerce(&key, value);
                let mut single = Layer::new();
                insert(&mut single, target, value.clone());
                check(single).map_err(invalid)?;
                merge(&mut layer, target, value).map_err(invalid)?;
            }
            Some(Action::Ignored(reason)) => {
                notices.push(Notice(format!("{key} in {path} has no effect: {reason}")));
            }
            Some(Action::Unsupported { allowed, reason }) => {
                if !allowed.contains(&to_flag_value(&value).as_str()) {
                    let origin = format!("{key} in {path}");
                    return Err(FlagError::Unsupported { origin, reason: reason.to_owned() });
                }
            }
            None => {
                let hint = hint(&key);
                return Err(FlagError::UnknownKey { key, line, path: path.to_owned(), hint });
            }
        }
    }
    Ok(layer)
}

/// Sets `target` without discarding other settings of its section.
///
/// A nested setting may be given in its section or under its flag name. Different values in both
/// places are an error.
fn merge(layer: &mut Layer, target: &str, value: Value) -> Result<(), String> {
    match value {
        Value::Object(section) if SECTIONS.contains(&target) => section
            .into_iter()
            .try_for_each(|(key, value)| merge(layer, &format!("{target}.{key}"), value)),
        value => {
            let existing =
                target.split_once('.').and_then(|(section, key)| layer.get(section)?.get(key));
            if existing.is_some_and(|existing| *existing != value) {
                return Err(format!("{target} is set twice with different values"));
            }
            insert(layer, target, value);
            Ok(())
        }
    }
}

/// Returns how a top-level key is handled, or `None` if it is unknown.
fn action_for_key(key: &str) -> Option<Action> {
    if let Some(section) = SECTIONS.iter().find(|section| **section == key) {
        return Some(Action::Set(section));
    }
    if REMOVED_KEYS.contains(&key) {
        return Some(Action::Ignored("this setting was removed in etcd 3.5"));
    }
    // Every file that a build of format 1 rendered has this key.
    if key == "lost-center-timeout" {
        return Some(Action::Ignored("the votes of a lost center are never suspended"));
    }
    if key == "discovery-config" {
        let reason = "discovery services are not supported; list all members in initial-cluster";
        return Some(Action::Ignored(reason));
    }
    let key = if key == CATCH_UP_ALIASES[0] { CATCH_UP_ALIASES[1] } else { key };
    // A field of `Config` is a key too, even if its flag has another name.
    let field = || all_flags().find(|flag| matches!(flag.action, Action::Set(it) if it == key));
    let flag = all_flags().find(|flag| flag.names.contains(&key)).or_else(field)?;
    Some(flag.action)
}

/// Drops nulls and empty strings, which both select the default in etcd.
fn without_unset(value: Value) -> Option<Value> {
    match value {
        Value::Null => None,
        Value::String(text) if text.is_empty() => None,
        Value::Object(map) => Some(Value::Object(
            map.into_iter().filter_map(|(key, value)| Some((key, without_unset(value)?))).collect(),
        )),
        other => Some(other),
    }
}

/// Converts comma-separated strings to lists, and numbers to strings, for keys that expect them.
fn coerce(key: &str, value: Value) -> Value {
    const LIST_KEYS: [&str; 2] = ["allowed-cn", "allowed-hostname"];
    let kind = find(key).map(|(flag, _)| flag.kind);
    match value {
        Value::String(text) if kind == Some(Kind::List) || LIST_KEYS.contains(&key) => {
            text.split(',').map(str::trim).filter(|s| !s.is_empty()).map(Value::from).collect()
        }
        Value::Number(number) if kind == Some(Kind::Str) => Value::String(number.to_string()),
        Value::Object(map) => Value::Object(
            map.into_iter().map(|(key, value)| (key.clone(), coerce(&key, value))).collect(),
        ),
        other => other,
    }
}

/// Formats a scalar as a flag value.
fn to_flag_value(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{
        super::{Flag, Setting, build_layer as flag_layer, value},
        *,
    };

    fn file_layer(file: &Value) -> Layer {
        build_layer(input::settings(&file.to_string()).unwrap(), "test.yaml", &mut Vec::new())
            .unwrap()
    }

    /// Returns a valid command-line value for `flag`.
    fn sample(flag: &Flag) -> &'static str {
        if let Action::Unsupported { allowed, .. } = flag.action {
            return allowed.first().copied().unwrap_or_default();
        }
        match (flag.names[0], flag.kind) {
            ("initial-cluster" | "initial-learners", _) => "a=http://127.0.0.1:2380",
            ("center-members", _) => "a=east/production@http://127.0.0.1:2379",
            ("feature-gates", _) => "LeaseCheckpoint=true",
            ("client-cert-default-role", _) => "viewer",
            ("tls-max-version", _) => "TLS1.3",
            _ if !flag.default.is_empty() => flag.default,
            (_, Kind::Bool) => "true",
            (_, Kind::Dur) => "7s",
            (_, Kind::List) => "a,b",
            (_, Kind::Url) => "http://127.0.0.1:2379",
            (_, Kind::Str | Kind::Amount | Kind::Int | Kind::Uint | Kind::Uint32) => "7",
        }
    }

    #[test]
    fn every_flag_has_the_same_effect_in_the_config_file() {
        for flag in all_flags().filter(|flag| !sample(flag).is_empty()) {
            let text = sample(flag);
            let value = value::parse(flag.kind, text).unwrap();
            for &name in flag.names {
                let setting = Setting { flag, name, value: text.into(), origin: name.into() };
                let expected = flag_layer(&[setting], &mut Vec::new()).unwrap();
                assert_eq!(file_layer(&json!({ name: value })), expected, "{name}");
                if flag.kind == Kind::List {
                    assert_eq!(file_layer(&json!({ name: text })), expected, "{name}");
                }
                if let Some((section, key)) = flag.key().and_then(|key| key.split_once('.')) {
                    assert_eq!(file_layer(&json!({ section: { key: value } })), expected, "{name}");
                }
            }
        }
    }

    #[test]
    fn flag_names_and_sections_are_merged() {
        let section = "client-transport-security";
        let file = json!({ "cert-file": "c", section: { "crl-file": "r" }, "key-file": "k" });
        let expected = json!({ "cert-file": "c", "crl-file": "r", "key-file": "k" });
        assert_eq!(file_layer(&file)[section], expected);
    }
}
