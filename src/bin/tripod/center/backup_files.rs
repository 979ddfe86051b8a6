//! Copies the S3 credentials and CA that the manifest names into the output of `render`.

use std::{fs, path::Path};

use anyhow::Context as _;
use tripod::centers::deploy::{backup, manifest::Manifest};
use tripod_common::fs::replace_file;

/// The name and content of each copy.
pub(super) struct BackupFiles(Vec<(&'static str, Vec<u8>)>);

impl BackupFiles {
    pub(super) fn read(manifest: &Manifest) -> anyhow::Result<Self> {
        let read = |(path, name): (&Path, &'static str)| {
            let context = || format!("cannot read {}, which 'backup' names", path.display());
            Ok((name, fs::read(path).with_context(context)?))
        };
        backup::files(manifest).into_iter().map(read).collect::<anyhow::Result<_>>().map(Self)
    }

    /// Replaces the copies in `dir` atomically. Only the owner can read them.
    pub(super) fn write(&self, dir: &Path) -> anyhow::Result<()> {
        for (name, bytes) in &self.0 {
            replace_file(&dir.join(name), bytes, 0o600)?;
        }
        Ok(())
    }
}
