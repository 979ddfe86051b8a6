//! The value of `--apply`, which binds a run to its preview.

use std::{fmt, fs::File, io, os::unix::fs::FileExt as _, path::Path, str::FromStr};

use sha2::{Digest as _, Sha256};
use tripod_storage::Revision;

use super::{Options, comparison::Comparison, error::Error};

/// Written as `REVISION-DIGEST`. It guards against mistakes, and is not a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Token {
    /// The revision of the preview.
    pub revision: Revision,
    /// Covers everything that the plan is computed from.
    digest: u32,
}

impl Token {
    /// Returns the token of the preview at `revision`. Fails if the backup cannot be read.
    pub fn new(
        comparison: &Comparison,
        revision: Revision,
        options: Options,
    ) -> Result<Self, Error> {
        let Comparison { cluster_id, prefix, namespace, backup, then, .. } = comparison;
        let Options { keep_added, detach_leases, old_encryption_keys } = options;
        let flags = [keep_added, detach_leases, old_encryption_keys].map(u8::from);
        let checksum = backup.as_ref().map(|backup| read_checksum(&backup.path)).transpose();
        let checksum = checksum.map_err(Error::ReadChecksum)?;
        let (revision_bytes, then_bytes) = (revision.to_be_bytes(), then.to_be_bytes());
        let fields: [&[u8]; 7] = [
            cluster_id.as_bytes(),
            &prefix[..],
            namespace.as_deref().unwrap_or_default().as_bytes(),
            checksum.as_deref().unwrap_or_default(),
            &revision_bytes,
            &then_bytes,
            &flags,
        ];
        let mut hasher = Sha256::new();
        for field in fields {
            // Hashed separately, so that bytes cannot move from one field to the next.
            hasher.update(Sha256::digest(field));
        }
        let hash = hasher.finalize();
        Ok(Self { revision, digest: u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]) })
    }
}

/// Returns the SHA-256 that a snapshot file ends with.
fn read_checksum(path: &Path) -> io::Result<Vec<u8>> {
    let (file, mut checksum) = (File::open(path)?, vec![0; 32]);
    file.read_exact_at(&mut checksum, file.metadata()?.len().saturating_sub(32))?;
    Ok(checksum)
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:08x}", self.revision, self.digest)
    }
}

impl FromStr for Token {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let token = text.split_once('-').and_then(|(revision, digest)| {
            let revision = revision.parse::<Revision>().ok()?;
            Some(Self { revision, digest: u32::from_str_radix(digest, 16).ok()? })
        });
        token.ok_or("expected the REVISION-DIGEST that a preview prints; run without --apply first")
    }
}
