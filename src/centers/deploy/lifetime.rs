//! The lifetime of a certificate, as written in a manifest or a flag.

use std::str::FromStr;

use serde::Deserialize;

use crate::config::duration;

const DAY_S: i64 = 24 * 3600;
const LIFETIME_S_MIN: i64 = 5;
const LIFETIME_S_MAX: i64 = 36_500 * DAY_S;

/// A duration such as `730d`, `12h` or `90s`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Lifetime {
    /// The lifetime in seconds.
    pub seconds: i64,
}

impl Default for Lifetime {
    fn default() -> Self {
        Self { seconds: 730 * DAY_S }
    }
}

impl FromStr for Lifetime {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let seconds = duration::parse(text).ok().and_then(|time| time.as_secs().try_into().ok());
        let seconds = seconds.filter(|seconds| (LIFETIME_S_MIN..=LIFETIME_S_MAX).contains(seconds));
        seconds.map(|seconds| Self { seconds }).ok_or_else(|| {
            format!("invalid lifetime {text:?}: use 5s to 36500d, such as 730d, 12h or 90s")
        })
    }
}

impl TryFrom<String> for Lifetime {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}
