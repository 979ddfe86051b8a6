//! Writes a configuration file.
//!
//! The order and the quoting of each value are the caller's choice, because `center apply` compares
//! the bytes of a file with those that an earlier release has installed.

use std::fmt;

use serde::Serialize;
use serde_json::{Map, Value};

use super::{
    Config,
    flags::{FlagError, file},
};

/// The settings of a file or of a section, in the order in which they are written.
#[derive(Debug, Default)]
pub(crate) struct Document(Vec<(String, Entry)>);

/// A value and its notation.
#[derive(Debug)]
enum Entry {
    Bare(String),
    /// JSON is valid YAML.
    Json(Value),
    Inline(Vec<Value>),
    Lines(Vec<Value>),
    /// The settings that were merged into a section, and its own.
    Section(Map<String, Value>, Document),
}

/// Why a member would not accept a [`Document`].
#[derive(Debug)]
pub(crate) enum Invalid {
    /// It has a key twice.
    Duplicate,
    Setting(FlagError),
}

fn to_json(value: impl Serialize) -> Value {
    serde_json::to_value(value).expect("the paths are UTF-8")
}

fn strings(items: impl IntoIterator<Item = impl ToString>) -> Vec<Value> {
    items.into_iter().map(|item| item.to_string().into()).collect()
}

impl Document {
    /// Returns the fields of `settings` that are not empty.
    pub(crate) fn of(settings: impl Serialize) -> Self {
        let settings = to_json(settings);
        let set = settings.as_object().into_iter().flatten().filter(|(_, value)| *value != "");
        Self(set.map(|(key, value)| (key.clone(), Entry::Json(value.clone()))).collect())
    }

    fn push(&mut self, key: &str, entry: Entry) -> &mut Self {
        self.0.push((key.to_owned(), entry));
        self
    }

    /// Adds a number, a boolean or a quoted string, unless `value` is `None`.
    pub(crate) fn set(&mut self, key: &str, value: impl Serialize) -> &mut Self {
        match to_json(value) {
            Value::Null => self,
            value => self.push(key, Entry::Json(value)),
        }
    }

    /// Like [`Document::set`], without quotes. YAML must not take `text` for anything but a string.
    pub(crate) fn bare(&mut self, key: &str, text: impl Serialize) -> &mut Self {
        match to_json(text) {
            Value::String(text) => self.push(key, Entry::Bare(text)),
            other => self.set(key, other),
        }
    }

    /// Adds a list on one line.
    pub(crate) fn list(
        &mut self,
        key: &str,
        items: impl IntoIterator<Item = impl ToString>,
    ) -> &mut Self {
        self.push(key, Entry::Inline(strings(items)))
    }

    /// Adds a list with a line for each item.
    pub(crate) fn lines(
        &mut self,
        key: &str,
        items: impl IntoIterator<Item = impl ToString>,
    ) -> &mut Self {
        self.push(key, Entry::Lines(strings(items)))
    }

    /// Adds a section, if there is one.
    pub(crate) fn section(&mut self, key: &str, section: Option<Self>) -> &mut Self {
        self.0.extend(section.map(|it| (key.to_owned(), Entry::Section(Map::new(), it))));
        self
    }

    /// Adds the settings in `value` to the section `key`, or else adds `key`.
    pub(crate) fn merge(&mut self, key: &str, value: Value) {
        match (self.0.iter_mut().find(|(it, _)| it == key), value) {
            (Some((_, Entry::Section(merged, _))), Value::Object(more)) => merged.extend(more),
            (_, value) => self.0.push((key.to_owned(), Entry::Json(value))),
        }
    }

    /// Returns what a member would read from the file. It is neither completed nor validated.
    pub(crate) fn config(&self) -> Result<Config, Invalid> {
        let settings = self.add_to(Map::new())?.into_iter().map(|(key, value)| (0, key, value));
        file::read(settings.collect(), "tripod.yaml", &mut Vec::new()).map_err(Invalid::Setting)
    }

    fn add_to(&self, mut settings: Map<String, Value>) -> Result<Map<String, Value>, Invalid> {
        for (key, entry) in &self.0 {
            let value = match entry {
                Entry::Bare(text) => text.as_str().into(),
                Entry::Json(value) => value.clone(),
                Entry::Inline(items) | Entry::Lines(items) => Value::Array(items.clone()),
                Entry::Section(merged, own) => own.add_to(merged.clone())?.into(),
            };
            if settings.insert(key.clone(), value).is_some() {
                return Err(Invalid::Duplicate);
            }
        }
        Ok(settings)
    }

    fn write(&self, f: &mut fmt::Formatter<'_>, indent: &str) -> fmt::Result {
        for (key, entry) in &self.0 {
            write!(f, "{indent}{key}:")?;
            match entry {
                Entry::Bare(text) => writeln!(f, " {text}")?,
                Entry::Json(value) => writeln!(f, " {value}")?,
                Entry::Inline(items) => {
                    let items: Vec<String> = items.iter().map(Value::to_string).collect();
                    writeln!(f, " [{}]", items.join(", "))?;
                }
                Entry::Lines(items) => {
                    writeln!(f)?;
                    items.iter().try_for_each(|item| writeln!(f, "{indent}  - {item}"))?;
                }
                Entry::Section(merged, own) => {
                    let indent = format!("{indent}  ");
                    writeln!(f)?;
                    merged.iter().try_for_each(|(key, it)| writeln!(f, "{indent}{key:?}: {it}"))?;
                    own.write(f, &indent)?;
                }
            }
        }
        Ok(())
    }
}

impl fmt::Display for Document {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write(f, "")
    }
}
