//! Settings of scheduled backups.

use std::{path::PathBuf, time::Duration};

use serde::{Deserialize, Serialize};

use super::duration::{self, serde_go as go_duration};

/// Names have a resolution of one second.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// A backup keeps compacted history on disk while it runs, so it must not take arbitrarily long.
const BYTES_PER_SECOND_MIN: u64 = 64 << 10;
/// Maximum length of [`Backup::name`].
const NAME_BYTES_MAX: usize = 63;

/// Settings of scheduled backups, which are disabled unless `target` is set. Give every member the
/// same ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "centers", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Backup {
    /// A directory, or `s3://BUCKET/PREFIX`.
    pub target: String,
    /// The first part of each file name. Defaults to the cluster's name or token.
    pub name: String,
    /// Time between backups, such as `1h`.
    #[serde(with = "go_duration")]
    #[cfg_attr(feature = "centers", schemars(with = "String"))]
    pub interval: Duration,
    /// Number of backups to keep. Zero means no limit.
    pub keep: u32,
    /// Age at which a backup is deleted. Zero means no limit.
    #[serde(with = "go_duration")]
    #[cfg_attr(feature = "centers", schemars(with = "String"))]
    pub keep_for: Duration,
    /// Age of the newest backup that raises the BACKUP alarm. Zero selects two intervals plus a
    /// minute.
    #[serde(with = "go_duration")]
    #[cfg_attr(feature = "centers", schemars(with = "String"))]
    pub max_age: Duration,
    /// Limit on the rate at which a backup reads and writes. Zero means no limit.
    #[serde(deserialize_with = "super::input::size")]
    pub bytes_per_second: u64,
    /// Free space that a backup leaves on any disk that it writes to.
    #[serde(deserialize_with = "super::input::size")]
    pub reserve_bytes: u64,
    /// URL of the S3 service, such as `https://s3.eu-west-1.amazonaws.com`.
    pub s3_endpoint: String,
    /// Region for which S3 requests are signed.
    pub s3_region: String,
    /// File with the S3 keys, as profile `default` in the format of `~/.aws/credentials`.
    pub s3_credentials_file: PathBuf,
    /// CA certificates for `s3-endpoint`. Defaults to the system's.
    pub s3_ca_file: PathBuf,
}

impl Default for Backup {
    fn default() -> Self {
        Self {
            target: String::new(),
            name: String::new(),
            interval: Duration::from_secs(3600),
            keep: 24,
            keep_for: Duration::ZERO,
            max_age: Duration::ZERO,
            bytes_per_second: 16 << 20,
            reserve_bytes: 1 << 30,
            s3_endpoint: String::new(),
            s3_region: "us-east-1".to_owned(),
            s3_credentials_file: PathBuf::new(),
            s3_ca_file: PathBuf::new(),
        }
    }
}

impl Backup {
    /// Returns whether backups are scheduled.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        !self.target.is_empty()
    }

    /// Returns the bucket and key prefix of an S3 target. The prefix has no `/` at either end.
    #[must_use]
    pub fn s3_location(&self) -> Option<(&str, &str)> {
        let path = self.target.strip_prefix("s3://")?;
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        Some((bucket, prefix.trim_matches('/')))
    }

    /// Returns `name`, or else `cluster` with `_` for each character that a name cannot have.
    #[must_use]
    pub fn name_or(&self, cluster: &str) -> String {
        let name = [&self.name, cluster, "cluster"].into_iter().find(|name| !name.is_empty());
        let chars = name.unwrap_or_default().chars().take(NAME_BYTES_MAX);
        chars.map(|c| if is_name_char(c) { c } else { '_' }).collect()
    }

    /// Returns the age of the newest backup that raises the alarm.
    #[must_use]
    pub fn effective_max_age(&self) -> Duration {
        if self.max_age.is_zero() {
            self.interval.saturating_mul(2).saturating_add(Duration::from_secs(60))
        } else {
            self.max_age
        }
    }

    /// Checks the settings without accessing the target.
    ///
    /// # Errors
    /// Returns a description of the first problem.
    pub fn validate(&self) -> Result<(), String> {
        if !self.is_enabled() {
            let is_default = *self == Self::default();
            return require(is_default, "the settings have no effect without a target");
        }
        let interval = duration::format(self.interval);
        require(self.interval >= INTERVAL_MIN, format!("interval {interval} must be at least 1s"))?;
        for (key, age) in [("keep-for", self.keep_for), ("max-age", self.max_age)] {
            require(
                age.is_zero() || age > self.interval,
                format!("{key} {} must exceed the interval {interval}", duration::format(age)),
            )?;
        }
        require(
            self.bytes_per_second == 0 || self.bytes_per_second >= BYTES_PER_SECOND_MIN,
            format!("bytes-per-second must be 0 or at least {BYTES_PER_SECOND_MIN}"),
        )?;
        require(
            self.name.len() <= NAME_BYTES_MAX && self.name.chars().all(is_name_char),
            format!("name must be at most {NAME_BYTES_MAX} letters, digits, '-' and '_'"),
        )?;
        self.validate_target()
    }

    /// Messages do not repeat URLs, in which someone may have put a password.
    fn validate_target(&self) -> Result<(), String> {
        let has_credentials = !self.s3_credentials_file.as_os_str().is_empty();
        let has_ca = !self.s3_ca_file.as_os_str().is_empty();
        let Some((bucket, prefix)) = self.s3_location() else {
            let is_url = self.target.contains("://");
            require(!is_url, "target must be a directory or s3://BUCKET/PREFIX")?;
            let has_s3_setting = has_credentials || has_ca || !self.s3_endpoint.is_empty();
            return require(!has_s3_setting, "the s3 settings require an s3:// target");
        };
        let is_segment = |text: &str| {
            !matches!(text, "" | "." | "..") && text.chars().all(|c| is_name_char(c) || c == '.')
        };
        require(
            is_segment(bucket) && (prefix.is_empty() || prefix.split('/').all(is_segment)),
            "target must be s3://BUCKET/PREFIX, of letters, digits, '-', '_' and '.'",
        )?;
        let is_secure = self.s3_endpoint.starts_with("https://");
        require(
            (is_secure || self.s3_endpoint.starts_with("http://"))
                && !self.s3_endpoint.contains(['@', '?']),
            "an s3:// target requires s3-endpoint, as https://HOST[:PORT]",
        )?;
        require(is_secure || !has_ca, "s3-ca-file requires an https:// s3-endpoint")?;
        require(has_credentials, "an s3:// target requires s3-credentials-file")
    }
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '-' || c == '_'
}

fn require(condition: bool, message: impl Into<String>) -> Result<(), String> {
    if condition { Ok(()) } else { Err(message.into()) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rejects_settings_that_cannot_work() {
        let s3 = |target: &str, endpoint: &str| json!({ "target": target, "s3-endpoint": endpoint, "s3-credentials-file": "keys" });
        for (settings, want) in [
            (json!({}), ""),
            (json!({ "target": "/b", "keep-for": "48h" }), ""),
            (s3("s3://b/a/c/", "https://s3"), ""),
            (json!({ "keep": 3 }), "without a target"),
            (json!({ "target": "/b", "interval": "10ms" }), "at least 1s"),
            (json!({ "target": "/b", "keep-for": "30s" }), "must exceed the interval"),
            (json!({ "target": "/b", "name": "../a" }), "name must be"),
            (json!({ "target": "gs://b" }), "a directory or s3://"),
            (s3("/b", "https://s3"), "require an s3:// target"),
            (s3("s3://id:hunter2@b", "https://s3"), "target must be"),
            (s3("s3://b", "https://id:hunter2@s3"), "requires s3-endpoint"),
        ] {
            let backup: Backup = serde_json::from_value(settings.clone()).unwrap();
            let error = backup.validate().err().unwrap_or_default();
            assert!(
                error.contains(want) && error.is_empty() == want.is_empty(),
                "{settings}: {error}"
            );
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}
