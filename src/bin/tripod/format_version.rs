//! `TRIPOD_TEST_FORMAT_VERSION_MAX` makes a member act as an older build, so that tests can run
//! mixed versions with one binary.

use tripod_storage::version::{FORMAT_VERSION_MAX, FORMAT_VERSION_MIN, FormatVersion};

const ENV_VAR: &str = "TRIPOD_TEST_FORMAT_VERSION_MAX";

/// Returns the highest format version that the member supports.
///
/// # Errors
/// Returns an error message if the environment sets a version that this build does not support.
pub(super) fn max() -> Result<FormatVersion, String> {
    let Ok(text) = std::env::var(ENV_VAR) else { return Ok(FORMAT_VERSION_MAX) };
    let supported = FORMAT_VERSION_MIN..=FORMAT_VERSION_MAX;
    let version = text.parse().ok().filter(|version| supported.contains(version));
    version.ok_or_else(|| format!("invalid {ENV_VAR} {text:?}: expected a number in {supported:?}"))
}
