//! The format versions that a member may use, and the version file of its data directory.
//!
//! Invariants:
//! - a member accepts the versions from the cluster version up to the highest that it supports, and
//!   connects only to peers whose range overlaps;
//! - the version file is durable before this member proposes a command of that version. In the log,
//!   such a command follows the one that raised the version, so a build that finds an outdated file
//!   stops with [`Error::NewerFormat`] before it reaches an entry that it cannot decode.
//!
//! Source: `docs/design.md#format-versions`.

use std::{
    fmt, fs, io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering},
    },
};

use tripod_storage::version::{FORMAT_VERSION_MAX, FORMAT_VERSION_MIN, FormatVersion};

use crate::{Config, Error, platform::Platform};

/// The file in the data directory that holds the cluster version. Missing at version 1. Every
/// future build must keep its layout (see [`encode`]), or older ones would ignore it.
const FILE: &str = "format-version";
/// Temporary file for atomic writes.
const PART_FILE: &str = "format-version.tmp";

/// The versions that one side of a connection accepts, both inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct VersionRange {
    pub(crate) min: FormatVersion,
    pub(crate) max: FormatVersion,
}

impl VersionRange {
    /// Returns the range of a member that does not know the cluster version.
    pub(crate) fn up_to(max: FormatVersion) -> Self {
        Self { min: FORMAT_VERSION_MIN, max }
    }

    /// Returns the highest version in both ranges, if there is one.
    pub(crate) fn negotiate(self, other: Self) -> Option<FormatVersion> {
        let highest = self.max.min(other.max);
        (highest >= self.min.max(other.min)).then_some(highest)
    }
}

impl fmt::Display for VersionRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self { min, max } if min == max => write!(f, "format version {min}"),
            Self { min, max } => write!(f, "format versions {min} to {max}"),
        }
    }
}

/// This member's applied cluster version and the highest version that it supports.
#[derive(Debug)]
pub(crate) struct Versions {
    cluster: AtomicU16,
    max: FormatVersion,
    /// Where the version file is written. `None` in unit tests.
    data_dir: Option<(Arc<dyn Platform>, PathBuf)>,
}

impl Default for Versions {
    fn default() -> Self {
        Self { cluster: FORMAT_VERSION_MIN.into(), max: FORMAT_VERSION_MAX, data_dir: None }
    }
}

impl Versions {
    pub(crate) fn new(config: &Config) -> Self {
        let data_dir = Some((config.platform.clone(), config.data_dir.clone()));
        Self { max: config.format_version_max, data_dir, ..Self::default() }
    }

    pub(crate) fn cluster(&self) -> FormatVersion {
        self.cluster.load(Ordering::Acquire)
    }

    pub(crate) fn range(&self) -> VersionRange {
        VersionRange { min: self.cluster(), max: self.max }
    }

    /// Adopts the cluster version of the applied state. Syncs the version file if it is outdated.
    ///
    /// # Errors
    /// Returns [`Error::NewerFormat`] or [`Error::Io`]. Both are fatal.
    pub(crate) fn advance(&self, version: FormatVersion) -> Result<(), Error> {
        if version <= self.cluster() {
            return Ok(());
        }
        if let Some((platform, dir)) = &self.data_dir {
            check(dir, version, self.max)?;
            if read_file(dir) != Some(version) {
                let action = format!("write {}", dir.join(FILE).display());
                write_file(&**platform, dir, version)
                    .map_err(|source| Error::Io { action, source })?;
            }
        }
        self.cluster.store(version, Ordering::Release);
        tracing::info!(version, "set the cluster version");
        Ok(())
    }
}

/// Checks, without changing anything, that a build that supports versions up to `max` can open
/// `data_dir`. Call it before any other access to the directory.
///
/// # Errors
/// Returns [`Error::NewerFormat`]. A missing or corrupt version file is not an error, because
/// the version in the store is checked again when it is opened.
pub fn check_data_dir(data_dir: &Path, max: FormatVersion) -> Result<(), Error> {
    check(data_dir, read_file(data_dir).unwrap_or(FORMAT_VERSION_MIN), max)
}

fn check(dir: &Path, version: FormatVersion, max: FormatVersion) -> Result<(), Error> {
    if version <= max { Ok(()) } else { Err(Error::NewerFormat { dir: dir.into(), version, max }) }
}

/// Returns the version in decimal and its CRC-32C. One flipped bit must not look like a newer build.
fn encode(version: FormatVersion) -> String {
    format!("{version} {:08x}\n", crc32c::crc32c(&version.to_le_bytes()))
}

fn read_file(dir: &Path) -> Option<FormatVersion> {
    let text = fs::read_to_string(dir.join(FILE)).ok()?;
    let version = text.split(' ').next()?.parse().ok()?;
    (text == encode(version)).then_some(version)
}

fn write_file(platform: &dyn Platform, dir: &Path, version: FormatVersion) -> io::Result<()> {
    let disk = platform.disk(dir)?;
    match disk.remove(PART_FILE) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let file = disk.create(PART_FILE)?;
    file.write_at(encode(version).as_bytes(), 0)?;
    file.sync()?;
    disk.rename(PART_FILE, FILE)?;
    disk.sync()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn negotiates_the_highest_common_version() {
        for (a, b, want) in [
            ((1, 1), (1, 2), Some(1)),
            ((1, 2), (1, 3), Some(2)),
            ((2, 2), (1, 2), Some(2)),
            ((2, 3), (1, 1), None),
        ] {
            let [a, b] = [a, b].map(|(min, max)| VersionRange { min, max });
            assert_eq!((a.negotiate(b), b.negotiate(a)), (want, want), "{a} and {b}");
        }
    }
}
