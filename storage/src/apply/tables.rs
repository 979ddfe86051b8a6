//! Replicated metadata tables and their unflushed rows.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{MemberAttributes, Promotion};
use crate::{
    Error, LeaseId, Revision, codec,
    command::AlarmKind,
    keys::{self, corrupt},
    migration::Migration,
    mvcc::NEVER_COMPACTED,
    version::{FORMAT_VERSION_MIN, FormatVersion, VERSION_MEMBER_ID},
};

/// Engine rows to write in the next flush. `None` deletes the row.
pub(super) type Rows = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// Alarms, member attributes and the list of remote members. Also buffers lease rows and the
/// compact revision until the next flush.
#[derive(Debug, Default)]
pub(super) struct Tables {
    alarms: BTreeSet<(u64, AlarmKind)>,
    members: BTreeMap<u64, MemberAttributes>,
    remote_members: Vec<u64>,
    promotions: Vec<Promotion>,
    migration: Option<Migration>,
    /// The parts of a migration step that have arrived.
    staged: Vec<Bytes>,
    dirty: Rows,
    dirty_bytes: u64,
}

impl Tables {
    /// Queues a row for the engine.
    pub(super) fn set(&mut self, key: Vec<u8>, row: Option<Vec<u8>>) {
        self.dirty_bytes += (key.len() + row.as_ref().map_or(0, Vec::len)) as u64;
        self.dirty.insert(key, row);
    }

    /// Drains the rows changed since the last call.
    pub(super) fn take_dirty(&mut self) -> Rows {
        self.dirty_bytes = 0;
        std::mem::take(&mut self.dirty)
    }

    /// Returns the approximate size of the changed rows.
    pub(super) fn dirty_bytes(&self) -> u64 {
        self.dirty_bytes
    }

    pub(super) fn set_compact_revision(&mut self, revision: Revision) {
        self.set(keys::COMPACT_ROW.to_vec(), Some(revision.to_le_bytes().to_vec()));
    }

    pub(super) fn set_lease(&mut self, id: LeaseId, row: Option<Vec<u8>>) {
        self.set(keys::lease_key(id), row);
    }

    pub(super) fn set_member(&mut self, member_id: u64, attributes: MemberAttributes) {
        self.set(keys::member_key(member_id), Some(member_row(&attributes)));
        self.members.insert(member_id, attributes);
    }

    pub(super) fn cluster_version(&self) -> FormatVersion {
        let version = self.member(VERSION_MEMBER_ID).and_then(|row| row.name.parse().ok());
        version.unwrap_or(FORMAT_VERSION_MIN)
    }

    /// Sets the cluster version, unless it is already as high.
    pub(super) fn raise_cluster_version(&mut self, version: FormatVersion) {
        if version > self.cluster_version() {
            let row = MemberAttributes { name: version.to_string(), client_urls: Vec::new() };
            self.set_member(VERSION_MEMBER_ID, row);
        }
    }

    pub(super) fn member(&self, member_id: u64) -> Option<&MemberAttributes> {
        self.members.get(&member_id)
    }

    pub(super) fn members(&self) -> impl Iterator<Item = (u64, &MemberAttributes)> + '_ {
        self.members.iter().map(|(&id, attributes)| (id, attributes))
    }

    pub(super) fn set_remote_members(&mut self, ids: Vec<u64>) {
        self.set(keys::REMOTE_MEMBERS_ROW.to_vec(), Some(codec::encode(&ids)));
        self.remote_members = ids;
    }

    pub(super) fn remote_members(&self) -> &[u64] {
        &self.remote_members
    }

    pub(super) fn load_remote_members(&mut self, row: &[u8]) -> Result<(), Error> {
        let ids = codec::decode(row);
        self.remote_members = ids.map_err(|error| corrupt("remote members", error.to_string()))?;
        Ok(())
    }

    pub(super) fn set_promotions(&mut self, promotions: Vec<Promotion>) {
        self.set(keys::PROMOTIONS_ROW.to_vec(), Some(codec::encode(&promotions)));
        self.promotions = promotions;
    }

    pub(super) fn promotions(&self) -> &[Promotion] {
        &self.promotions
    }

    pub(super) fn load_promotions(&mut self, row: &[u8]) -> Result<(), Error> {
        let promotions = codec::decode(row);
        self.promotions = promotions.map_err(|error| corrupt("promotions", error.to_string()))?;
        Ok(())
    }

    pub(super) fn set_migration(&mut self, migration: Migration) {
        self.set(keys::MIGRATION_ROW.to_vec(), Some(codec::encode(&migration)));
        self.migration = Some(migration);
    }

    pub(super) fn migration(&self) -> Option<Migration> {
        self.migration
    }

    /// Loads the migration's row or, in their order, those of its parts.
    pub(super) fn load_migration(&mut self, key: &[u8], row: &[u8]) -> Result<(), Error> {
        if key == keys::MIGRATION_ROW {
            let migration = codec::decode(row);
            self.migration = Some(migration.map_err(|it| corrupt("migration", it.to_string()))?);
        } else {
            self.staged.push(Bytes::copy_from_slice(row));
        }
        Ok(())
    }

    pub(super) fn staged(&self) -> &[Bytes] {
        &self.staged
    }

    pub(super) fn stage(&mut self, part: Bytes) {
        self.set(staged_key(self.staged.len()), Some(part.to_vec()));
        self.staged.push(part);
    }

    pub(super) fn take_staged(&mut self) -> Vec<Bytes> {
        (0..self.staged.len()).for_each(|index| self.set(staged_key(index), None));
        std::mem::take(&mut self.staged)
    }

    pub(super) fn raise_alarm(&mut self, member_id: u64, alarm: AlarmKind) {
        if self.alarms.insert((member_id, alarm)) {
            self.set(keys::alarm_key(member_id, alarm.number()), Some(Vec::new()));
        }
    }

    /// Clears an alarm. Returns false if it was not raised.
    pub(super) fn clear_alarm(&mut self, member_id: u64, alarm: AlarmKind) -> bool {
        let was_raised = self.alarms.remove(&(member_id, alarm));
        if was_raised {
            self.set(keys::alarm_key(member_id, alarm.number()), None);
        }
        was_raised
    }

    pub(super) fn has_alarm(&self, alarm: AlarmKind) -> bool {
        self.alarms.iter().any(|&(_, raised)| raised == alarm)
    }

    pub(super) fn alarms(&self) -> impl Iterator<Item = (u64, AlarmKind)> + '_ {
        self.alarms.iter().copied()
    }

    /// Returns all rows, for a snapshot.
    pub(super) fn rows(&self, compact_revision: Revision) -> Vec<(Vec<u8>, Vec<u8>)> {
        let alarm = |&(member_id, alarm): &(u64, AlarmKind)| {
            (keys::alarm_key(member_id, alarm.number()), Vec::new())
        };
        let mut rows: Vec<_> = self.alarms.iter().map(alarm).collect();
        rows.extend(
            self.members.iter().map(|(&id, member)| (keys::member_key(id), member_row(member))),
        );
        if !self.remote_members.is_empty() {
            rows.push((keys::REMOTE_MEMBERS_ROW.to_vec(), codec::encode(&self.remote_members)));
        }
        if !self.promotions.is_empty() {
            rows.push((keys::PROMOTIONS_ROW.to_vec(), codec::encode(&self.promotions)));
        }
        rows.extend(self.migration.map(|it| (keys::MIGRATION_ROW.to_vec(), codec::encode(&it))));
        rows.extend(self.staged.iter().enumerate().map(|(i, part)| (staged_key(i), part.to_vec())));
        if compact_revision > NEVER_COMPACTED {
            rows.push((keys::COMPACT_ROW.to_vec(), compact_revision.to_le_bytes().to_vec()));
        }
        rows
    }

    /// Loads a stored alarm or member row.
    pub(super) fn load(&mut self, key: &[u8], row: &[u8]) -> Result<(), Error> {
        let member_id = keys::decode_u64_key(key)?;
        match key.first() {
            Some(&keys::ALARM) => {
                let alarm = key.get(9).copied().and_then(AlarmKind::from_number);
                let alarm = alarm.ok_or_else(|| corrupt("alarm row", "unknown alarm"))?;
                self.alarms.insert((member_id, alarm));
            }
            _ => {
                let (name, client_urls) = codec::decode(row).map_err(|error| {
                    corrupt(format!("attributes of member {member_id:x}"), error.to_string())
                })?;
                self.members.insert(member_id, MemberAttributes { name, client_urls });
            }
        }
        Ok(())
    }
}

fn member_row(attributes: &MemberAttributes) -> Vec<u8> {
    codec::encode(&(&attributes.name, &attributes.client_urls))
}

fn staged_key(index: usize) -> Vec<u8> {
    [&[keys::STAGED][..], &(index as u64).to_be_bytes()].concat()
}
