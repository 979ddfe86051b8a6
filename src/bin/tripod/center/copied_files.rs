//! Copies files that the manifest names, such as S3 credentials, into the output of `render`.

use std::{fs, path::Path};

use anyhow::Context as _;
use tripod_common::fs::replace_file;

/// The name and content of each copy.
pub(super) struct CopiedFiles(Vec<(&'static str, Vec<u8>)>);

impl CopiedFiles {
    /// Reads the `files` of a `section` of the manifest. Each is a path, and the name of its copy.
    pub(super) fn read(section: &str, files: Vec<(&Path, &'static str)>) -> anyhow::Result<Self> {
        let read = |(path, name): (&Path, &'static str)| {
            let context = || format!("cannot read {}, which '{section}' names", path.display());
            Ok((name, fs::read(path).with_context(context)?))
        };
        files.into_iter().map(read).collect::<anyhow::Result<_>>().map(Self)
    }

    /// Replaces the copies in `dir` atomically. Only the owner can read them.
    pub(super) fn write(&self, dir: &Path) -> anyhow::Result<()> {
        for (name, bytes) in &self.0 {
            replace_file(&dir.join(name), bytes, 0o600)?;
        }
        Ok(())
    }
}
