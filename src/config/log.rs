//! Logging settings.

use std::path::PathBuf;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Minimum log level. `panic` and `fatal` exist for zap compatibility and behave like `error`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "the variant names are self-explanatory")]
pub enum LogLevel {
    Debug,
    #[default]
    Info,
    Warn,
    Error,
    Panic,
    Fatal,
}

/// Log format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// One zap-compatible JSON object per line.
    #[default]
    Json,
    /// Human-readable columns, followed by the fields as JSON.
    Console,
}

/// A log destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogOutput {
    /// Standard error.
    Stderr,
    /// Standard output.
    Stdout,
    /// Appended to a file.
    File(PathBuf),
}

/// Log destinations. Every line is written to all of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogOutputs(pub Vec<LogOutput>);

impl Default for LogOutputs {
    fn default() -> Self {
        Self(vec![LogOutput::Stderr])
    }
}

impl LogOutputs {
    /// Parses a comma-separated list. `default` means standard error.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let mut outputs = Vec::new();
        for item in text.split(',').map(str::trim).filter(|item| !item.is_empty()) {
            let output = match item {
                // Under systemd the journal reads stderr.
                "default" | "stderr" | "/dev/stderr" | "systemd/journal" => LogOutput::Stderr,
                "stdout" | "/dev/stdout" => LogOutput::Stdout,
                path => LogOutput::File(PathBuf::from(path)),
            };
            if !outputs.contains(&output) {
                outputs.push(output);
            }
        }
        if outputs.is_empty() { Self::default() } else { Self(outputs) }
    }
}

impl Serialize for LogOutputs {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(|output| match output {
            LogOutput::Stderr => "stderr".to_owned(),
            LogOutput::Stdout => "stdout".to_owned(),
            LogOutput::File(path) => path.display().to_string(),
        }))
    }
}

impl<'de> Deserialize<'de> for LogOutputs {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Repr {
            One(String),
            Many(Vec<String>),
        }
        Ok(match Repr::deserialize(deserializer)? {
            Repr::One(text) => Self::parse(&text),
            Repr::Many(items) => Self::parse(&items.join(",")),
        })
    }
}
