//! Computes the output of `snapshot status`.

use crate::{
    Revision,
    bbolt::{Error, Item, Reader, Source},
    etcd_wire::{self, bucket},
};

/// Hash and counts of a file, as etcdutl computes them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileStatus {
    /// CRC-32C of all bucket names, keys and values.
    pub hash: u32,
    /// Revision of the last change.
    pub revision: Revision,
    /// Number of keys in all buckets.
    pub total_keys: u64,
    /// Database size in bytes.
    pub total_bytes: u64,
    /// Storage version, or empty for files from before etcd 3.6.
    pub version: String,
}

/// Computes the status of a file by reading all of it.
///
/// # Errors
/// Returns [`Error`] if the file is corrupt or not an etcd backend.
pub fn file_status<S: Source>(reader: &Reader<S>) -> Result<FileStatus, Error> {
    let mut status = FileStatus { total_bytes: reader.size_bytes(), ..FileStatus::default() };
    let mut current = Vec::new();
    let mut has_keys = false;
    reader.walk(|item| {
        match item {
            Item::Bucket(name) => {
                has_keys |= name == bucket::KEY;
                status.hash = crc32c::crc32c_append(status.hash, name);
                current = name.to_vec();
            }
            Item::Pair(key, value) => {
                status.hash = crc32c::crc32c_append(status.hash, key);
                status.hash = crc32c::crc32c_append(status.hash, value);
                status.total_keys += 1;
                if current == bucket::KEY {
                    let rev = etcd_wire::decode_rev_key(key);
                    let rev = rev.ok_or_else(|| Error::NotEtcd("malformed revision key".into()))?;
                    status.revision = rev.0.main;
                }
                if current == bucket::META && key == b"storageVersion" {
                    status.version = String::from_utf8_lossy(value).into_owned();
                }
            }
        }
        Ok::<_, Error>(true)
    })?;
    if !has_keys {
        return Err(Error::NotEtcd("missing bucket `key`".into()));
    }
    Ok(status)
}
