//! The buckets for what etcd's backend has no place for. etcd and earlier releases ignore them.

use std::io::{Seek, Write};

use crate::{
    bbolt::{Error, Reader, Source, Writer},
    etcd_wire::bucket,
    v2::{ExportedNode, FIRST_INDEX},
    version::{FORMAT_VERSION_MAX, FormatVersion},
};

/// What a file records about the cluster that wrote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The cluster ID.
    pub cluster_id: u64,
    /// The cluster version, which the stored values may depend on.
    pub cluster_version: FormatVersion,
    /// The index of the v2 tree.
    pub v2_index: u64,
}

/// Writes the buckets that follow `meta`.
pub(super) fn write<W: Write + Seek>(
    writer: &mut Writer<W>,
    origin: Origin,
    quota_rows: &[(Vec<u8>, Vec<u8>)],
    nodes: &[ExportedNode],
) -> Result<(), Error> {
    writer.bucket(bucket::TRIPOD)?;
    writer.put(b"clusterId", &origin.cluster_id.to_be_bytes())?;
    writer.put(b"clusterVersion", &u64::from(origin.cluster_version).to_be_bytes())?;
    writer.put(b"v2Index", &origin.v2_index.to_be_bytes())?;
    if !quota_rows.is_empty() {
        writer.bucket(bucket::TRIPOD_QUOTAS)?;
        quota_rows.iter().try_for_each(|(key, row)| writer.put(key, row))?;
    }
    writer.bucket(bucket::TRIPOD_V2)?;
    // Numbered, because a path may be longer than a bbolt key.
    (0_u64..).zip(nodes).try_for_each(|(i, node)| writer.put(&i.to_be_bytes(), &node.encode()))
}

/// Returns the origin of a file, or `None` if etcd or an earlier release wrote it.
///
/// # Errors
/// Returns [`Error`] if the file is corrupt, or has a cluster version that this build lacks.
pub fn read_origin<S: Source>(reader: &Reader<S>) -> Result<Option<Origin>, Error> {
    let (mut cluster_id, mut version, mut v2_index) = (0, 1, FIRST_INDEX);
    let is_present = reader.pairs(bucket::TRIPOD, |key, value| {
        let field = match key {
            b"clusterId" => &mut cluster_id,
            b"clusterVersion" => &mut version,
            b"v2Index" => &mut v2_index,
            _ => return Ok(true),
        };
        let number = value.try_into().map(u64::from_be_bytes);
        *field = number.map_err(|_| Error::NotEtcd("bucket `tripod` is malformed".into()))?;
        Ok::<_, Error>(true)
    })?;
    let supported = FormatVersion::try_from(version).ok().filter(|v| *v <= FORMAT_VERSION_MAX);
    let cluster_version = supported.ok_or(Error::Unsupported { version })?;
    Ok(is_present.then_some(Origin { cluster_id, cluster_version, v2_index }))
}
