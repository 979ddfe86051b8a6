//! The log and the state that changes with it, behind the store's writer lock.

use std::{collections::BTreeMap, io, sync::Arc};

use super::{
    KeySpace,
    batch::{self, Change, Part},
    index::Location,
    locate,
    usage::LogUsage,
};
use crate::{Error, disk::DiskFile, log::Wal};

#[derive(Debug)]
pub(super) struct Writer {
    pub(super) log: Wal,
    pub(super) usage: LogUsage,
    /// The active and staged keyspaces, by generation.
    pub(super) keyspaces: BTreeMap<u64, Arc<KeySpace>>,
    pub(super) next_generation: u64,
    /// The first segment that has not been old enough for a digest yet.
    pub(super) next_digest: u64,
}

impl Writer {
    /// Appends one log entry and returns the location of each new value.
    pub(super) fn append(
        &mut self,
        part: Part,
        generation: u64,
        changes: &[Change],
    ) -> Result<Vec<Option<Location>>, Error> {
        let index = self.usage.next_index();
        let (header, extents) =
            batch::encode(part, generation, changes).ok_or_else(|| Error::Io {
                action: "write a row of 4 GiB or more".to_owned(),
                source: io::ErrorKind::InvalidInput.into(),
            })?;
        let values = changes.iter().filter_map(|(_, value)| value.as_deref());
        let slices: Vec<&[u8]> = std::iter::once(&header[..]).chain(values).collect();
        let position = self.log.append(index, &slices)?;
        self.log.write()?;
        self.usage.push(generation, slices.iter().map(|slice| slice.len() as u64).sum());
        let locations = extents.into_iter().map(|extent| Some(locate(index, position, extent?)));
        Ok(locations.collect())
    }

    pub(super) fn files(&self) -> BTreeMap<u64, Arc<dyn DiskFile>> {
        self.log.segments().map(|(sequence, file)| (sequence, Arc::clone(file))).collect()
    }

    pub(super) fn sync(&mut self) -> Result<(), Error> {
        self.log.sync()?;
        self.log.write_sync_marker()
    }
}
