//! Parses a member's flags. Precedence is defaults < environment < command line.
//!
//! A layer is a map with the structure of etcd's YAML file. Flags and environment variables are
//! converted to that structure, merged, and deserialized into [`Config`] once. An absent flag
//! therefore never overrides anything, and a new flag needs only one entry in `table`. clap is not
//! used because it would need a struct with 150 optional fields and does not support Go's flag
//! syntax, which etcd scripts rely on: one or two dashes, `-flag=value`, `--flag value`, `--bool`
//! and `--bool=false`.
//!
//! As in etcd, a configuration file replaces the environment and command line entirely.
//!
//! The caller passes in the arguments and environment; this module does not read them from the
//! process.

pub(crate) mod file;
mod gates;
mod help;
mod table;
mod value;

use std::{fmt, net::IpAddr};

pub use help::usage;
use serde_json::{Map, Value};
pub use table::{GROUPS, Group};

use super::{Config, ConfigError};

/// Settings, keyed as in etcd's YAML file.
type Layer = Map<String, Value>;

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Bool,
    Uint,
    Uint32,
    Int,
    /// An integer, or a number with a unit.
    Amount,
    Dur,
    Str,
    List,
    Url,
}

/// How a flag is handled.
#[derive(Clone, Copy, Debug)]
pub enum Action {
    /// Sets this configuration key. A dot separates nested keys.
    Set(&'static str),
    /// Has no effect. The reason is logged once.
    Ignored(&'static str),
    /// Fails startup unless the value is in `allowed`.
    Unsupported { allowed: &'static [&'static str], reason: &'static str },
}

/// An entry in the flag table.
#[derive(Debug)]
pub struct Flag {
    /// The current name, followed by deprecated aliases.
    pub names: &'static [&'static str],
    pub kind: Kind,
    /// The default value shown in the help text.
    pub default: &'static str,
    pub help: &'static str,
    pub action: Action,
}

/// A warning to log once logging is initialized.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice(pub String);

/// An invalid command line, environment or configuration file. The process exits with code 2.
#[derive(Debug, thiserror::Error)]
pub enum FlagError {
    #[error("flag provided but not defined: -{name}{hint}")]
    Unknown { name: String, hint: Hint },
    #[error("bad flag syntax: {0}")]
    Syntax(String),
    #[error("flag needs an argument: -{0}")]
    NeedsArgument(String),
    #[error("invalid boolean value {value:?} for -{name}: parse error")]
    Bool { name: String, value: String },
    #[error("invalid value {value:?} for {origin}: {reason}")]
    Value { value: String, origin: String, reason: String },
    #[error("'{0}' is not a valid flag")]
    Positional(String),
    #[error(
        "'{0}' is not implemented; give clients the members' URLs, use a TCP load balancer, or run \
         etcd's own '{0}' in front of the members"
    )]
    Proxy(String),
    #[error("{first} and {second} are the same setting; specify only one")]
    Conflict { first: String, second: String },
    #[error(
        "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \"discovery-endpoints\" or \"discovery-srv\""
    )]
    Bootstrap,
    #[error("{origin} is not supported: {reason}")]
    Unsupported { origin: String, reason: String },
    #[error("cannot read the configuration file {path}")]
    ReadFile {
        path: String,
        #[source]
        source: std::io::Error,
    },
    #[error("invalid configuration in {path}: {reason}")]
    File { path: String, reason: String },
    #[error("invalid configuration in {path}: line {line}: {key}: {reason}")]
    Setting { path: String, line: u64, key: String, reason: String },
    #[error("unknown setting {key:?} in {path}, line {line}{hint}")]
    UnknownKey { key: String, line: u64, path: String, hint: Hint },
    #[error(transparent)]
    Config(#[from] ConfigError),
}

/// A "did you mean" suggestion, if a similar name exists.
#[derive(Debug)]
pub struct Hint(Option<&'static str>);

impl fmt::Display for Hint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.map_or(Ok(()), |name| write!(f, " (did you mean {name}?)"))
    }
}

/// The action requested by a command line.
#[derive(Debug)]
pub enum Parsed {
    /// Log the notices, then run with this completed and validated configuration.
    Run(Box<Config>, Vec<Notice>),
    /// Print the help text.
    Help,
    /// Print the version.
    Version,
}

/// Maximum edit distance for a suggestion.
const HINT_DISTANCE_MAX: usize = 3;

/// Builds a configuration from the arguments (excluding the binary name) and environment. `host`
/// supplies the address to advertise if the member listens on all interfaces.
///
/// # Errors
/// Fails if a setting is unknown, invalid, unsupported or conflicts with another.
pub fn parse_with_host(
    args: &[String],
    env: impl IntoIterator<Item = (String, String)>,
    host: impl FnOnce() -> Option<IpAddr>,
) -> Result<Parsed, FlagError> {
    let mut notices = Vec::new();
    let (cli_settings, file) = match scan(args)? {
        Scanned::Help => return Ok(Parsed::Help),
        Scanned::Version => return Ok(Parsed::Version),
        Scanned::Settings { settings, config_file } => (settings, config_file),
    };
    let env: Vec<(String, String)> = env
        .into_iter()
        .filter(|(name, value)| name.starts_with(ENV_PREFIX) && !value.is_empty())
        .collect();
    let env_file =
        env.iter().find(|(name, _)| name == "ETCD_CONFIG_FILE").map(|(_, path)| path.clone());
    let mut config = if let Some(path) = file.or(env_file) {
        if !cli_settings.is_empty() {
            notices.push(Notice(format!(
                "using configuration file {path}; command line flags and environment \
                 variables are ignored"
            )));
        }
        let text = tripod_common::text::read(&path)
            .map_err(|source| FlagError::ReadFile { path: path.clone(), source })?;
        file::parse(&text, &path, &mut notices)?
    } else {
        let settings = with_environment(cli_settings, env, &mut notices)?;
        let mut layer = build_layer(&settings, &mut notices)?;
        // As in etcd, explicit listen URLs require explicit advertise URLs.
        let has = |key| settings.iter().any(|s| s.flag.key() == Some(key));
        if has("listen-client-urls") && !has("advertise-client-urls") {
            layer.insert("advertise-client-urls".to_owned(), Value::String(String::new()));
        }
        decode(layer)?
    };
    config.advertise_host(host);
    config.complete();
    config.validate()?;
    Ok(Parsed::Run(Box::new(config), notices))
}

const ENV_PREFIX: &str = "ETCD_";

/// A value from a flag or environment variable.
#[derive(Debug)]
struct Setting {
    flag: &'static Flag,
    /// The name or alias that was used.
    name: &'static str,
    value: String,
    /// `flag -name` or the variable, for messages.
    origin: String,
}

impl Flag {
    /// Returns the configuration key that the flag sets.
    fn key(&self) -> Option<&'static str> {
        match self.action {
            Action::Set(key) => Some(key),
            _ => None,
        }
    }
}

fn all_flags() -> impl Iterator<Item = &'static Flag> {
    table::GROUPS.iter().flat_map(|group| group.flags)
}

/// Returns the table entry for `name` and the matching alias.
fn find(name: &str) -> Option<(&'static Flag, &'static str)> {
    all_flags().find_map(|flag| {
        let alias = flag.names.iter().find(|candidate| **candidate == name)?;
        Some((flag, *alias))
    })
}

fn hint(name: &str) -> Hint {
    let closest = all_flags()
        .flat_map(|flag| flag.names)
        .map(|candidate| (edit_distance(name, candidate), *candidate))
        .filter(|(distance, _)| *distance <= HINT_DISTANCE_MAX.min(name.len() / 2))
        .min();
    Hint(closest.map(|(_, candidate)| candidate))
}

/// Returns the Levenshtein distance between two short names.
fn edit_distance(a: &str, b: &str) -> usize {
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.bytes().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, y) in b.bytes().enumerate() {
            let replaced = diagonal + usize::from(x != y);
            diagonal = row[j + 1];
            row[j + 1] = replaced.min(row[j] + 1).min(diagonal + 1);
        }
    }
    row[b.len()]
}

/// A tokenized command line.
enum Scanned {
    Settings { settings: Vec<Setting>, config_file: Option<String> },
    Help,
    Version,
}

/// Tokenizes a command line following the rules of Go's `flag` package.
fn scan(args: &[String]) -> Result<Scanned, FlagError> {
    let mut settings = Vec::new();
    let mut config_file = None;
    let mut version = false;
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        let Some(body) = arg.strip_prefix('-').filter(|body| !body.is_empty()) else {
            let is_proxy = matches!(arg.as_str(), "grpc-proxy" | "gateway");
            return Err(if is_proxy { FlagError::Proxy } else { FlagError::Positional }(
                arg.clone(),
            ));
        };
        let body = body.strip_prefix('-').unwrap_or(body);
        if body.is_empty() {
            // `--` ends the flags, and nothing may follow them.
            match args.next() {
                Some(extra) => return Err(FlagError::Positional(extra.clone())),
                None => break,
            }
        }
        let (name, value) = match body.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (body, None),
        };
        if name.is_empty() || name.starts_with('-') {
            return Err(FlagError::Syntax(arg.clone()));
        }
        match name {
            "h" | "help" => return Ok(Scanned::Help),
            "version" => {
                version = value.is_none_or(|value| value::parse_bool(&value) == Some(true));
                continue;
            }
            "config-file" => {
                config_file = Some(take_value(name, value, &mut args)?);
                continue;
            }
            _ => {}
        }
        let Some((flag, name)) = find(name) else {
            return Err(FlagError::Unknown { name: name.to_owned(), hint: hint(name) });
        };
        let value = match (flag.kind, value) {
            (Kind::Bool, None) => "true".to_owned(),
            (_, value) => take_value(name, value, &mut args)?,
        };
        settings.push(Setting { flag, name, value, origin: format!("flag -{name}") });
    }
    if version { Ok(Scanned::Version) } else { Ok(Scanned::Settings { settings, config_file }) }
}

fn take_value<'a>(
    name: &str,
    value: Option<String>,
    args: &mut impl Iterator<Item = &'a String>,
) -> Result<String, FlagError> {
    value.or_else(|| args.next().cloned()).ok_or_else(|| FlagError::NeedsArgument(name.to_owned()))
}

/// Merges environment variables with command-line settings, which take precedence.
fn with_environment(
    cli_settings: Vec<Setting>,
    env: Vec<(String, String)>,
    notices: &mut Vec<Notice>,
) -> Result<Vec<Setting>, FlagError> {
    let mut settings = Vec::new();
    for (variable, value) in env {
        let name = variable[ENV_PREFIX.len()..].to_ascii_lowercase().replace('_', "-");
        if matches!(name.as_str(), "config-file" | "unsupported-arch") {
            continue;
        }
        let Some((flag, name)) = find(&name) else {
            notices.push(Notice(format!("unrecognized environment variable {variable}")));
            continue;
        };
        if cli_settings.iter().any(|setting| std::ptr::eq(setting.flag, flag)) {
            notices.push(Notice(format!(
                "environment variable {variable} is shadowed by the command line flag --{name}"
            )));
            continue;
        }
        settings.push(Setting { flag, name, value, origin: variable });
    }
    settings.extend(cli_settings);
    Ok(settings)
}

/// Builds a layer from settings. If a flag is repeated, the last value wins, but kube-apiserver's
/// lists add up.
fn build_layer(settings: &[Setting], notices: &mut Vec<Notice>) -> Result<Layer, FlagError> {
    check_alias_conflicts(settings.iter().map(|setting| (setting.name, setting.value.as_str())))?;
    let bootstrap = ["initial-cluster", "discovery", "discovery-endpoints", "discovery-srv"];
    let is_set = |name: &&str| settings.iter().any(|s| s.name == *name && !s.value.is_empty());
    if bootstrap.iter().filter(|name| is_set(name)).count() > 1 {
        return Err(FlagError::Bootstrap);
    }
    let mut layer = Layer::new();
    for Setting { flag, name, value, origin } in settings {
        let parsed = value::parse(flag.kind, value).map_err(|reason| match flag.kind {
            Kind::Bool => FlagError::Bool { name: (*name).to_owned(), value: value.clone() },
            _ => FlagError::Value { value: value.clone(), origin: origin.clone(), reason },
        })?;
        let invalid =
            |reason| FlagError::Value { value: value.clone(), origin: origin.clone(), reason };
        match flag.action {
            Action::Ignored(reason) => {
                notices.push(Notice(format!("--{name} has no effect: {reason}")))
            }
            Action::Unsupported { allowed, reason } => {
                if !allowed.contains(&value.as_str()) {
                    let origin = format!("--{name}");
                    return Err(FlagError::Unsupported { origin, reason: reason.to_owned() });
                }
            }
            Action::Set("feature-gates") => {
                gates::parse(value, &mut layer, notices).map_err(invalid)?;
            }
            // An empty string unsets a flag that has no default.
            Action::Set(key) if flag.default.is_empty() && value.is_empty() => {
                remove(&mut layer, key);
            }
            Action::Set(key) => {
                let mut single = Layer::new();
                insert(&mut single, key, parsed.clone());
                check(single).map_err(invalid)?;
                let mut parsed = parsed;
                // As in kube-apiserver. Otherwise a required claim would be dropped in silence.
                if let Some((section @ ("oidc" | "authentication"), field)) = key.split_once('.')
                    && let Some(Value::Array(earlier)) =
                        layer.get(section).and_then(|it| it.get(field))
                    && let Value::Array(list) = &mut parsed
                {
                    list.splice(..0, earlier.iter().cloned());
                }
                insert(&mut layer, key, parsed);
            }
        }
    }
    Ok(layer)
}

/// Rejects a setting given under two names if the values differ, or if etcd 3.6 forbids the
/// combination.
fn check_alias_conflicts<'a>(
    settings: impl Iterator<Item = (&'a str, &'a str)> + Clone,
) -> Result<(), FlagError> {
    for (index, (first, value)) in settings.clone().enumerate() {
        for (second, other_value) in settings.clone().skip(index + 1) {
            let is_gate = |gates: &str, gates_value, flag| {
                gates == "feature-gates" && gates::supersedes(gates_value, flag)
            };
            let is_exclusive = [first, second].contains(&"warning-unary-request-duration");
            let same_flag = || match (find(first), find(second)) {
                (Some((a, _)), Some((b, _))) => a.key().is_some() && std::ptr::eq(a, b),
                _ => false,
            };
            if is_gate(first, value, second)
                || is_gate(second, other_value, first)
                || (first != second && (value != other_value || is_exclusive) && same_flag())
            {
                let (first, second) = (format!("--{first}"), format!("--{second}"));
                return Err(FlagError::Conflict { first, second });
            }
        }
    }
    Ok(())
}

fn decode(layer: Layer) -> Result<Config, FlagError> {
    serde_json::from_value(Value::Object(layer)).map_err(|error| FlagError::File {
        path: "the merged settings".to_owned(),
        reason: error.to_string(),
    })
}

/// Checks that a layer deserializes into a [`Config`].
fn check(layer: Layer) -> Result<(), String> {
    serde_json::from_value::<Config>(Value::Object(layer)).map(drop).map_err(|e| e.to_string())
}

/// Sets `key` or `outer.inner`.
fn insert(layer: &mut Layer, key: &str, value: Value) {
    match key.split_once('.') {
        None => {
            layer.insert(key.to_owned(), value);
        }
        Some((outer, inner)) => {
            let nested = layer.entry(outer).or_insert_with(|| Value::Object(Map::new()));
            if let Value::Object(nested) = nested {
                nested.insert(inner.to_owned(), value);
            }
        }
    }
}

/// Removes `key` or `outer.inner`.
fn remove(layer: &mut Layer, key: &str) {
    match key.split_once('.') {
        None => {
            layer.remove(key);
        }
        Some((outer, inner)) => {
            if let Some(Value::Object(nested)) = layer.get_mut(outer) {
                nested.remove(inner);
            }
        }
    }
}

#[cfg(test)]
mod tests;
