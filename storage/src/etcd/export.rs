//! Exports a live state machine as an etcd backend.

use std::io::{Seek, Write};

use super::{AuthTables, Origin, extension};
use crate::{
    Error, Revision,
    apply::{LastApplied, Pin, StateMachine},
    bbolt::{self, Writer},
    command::AlarmKind,
    etcd_wire::{self, bucket, put_change, put_rev_key},
    history::{Block, next_rev},
    lease::LeaseInfo,
    quota::Quotas,
    types::Rev,
    v2::{ExportedNode, Tree},
    version::FormatVersion,
};

/// A page of changes is closed once it has this many bytes.
const PAGE_BYTES_TARGET: usize = 1 << 20;
/// A page scans at most one change per this many bytes. Bounds how long a reader holds the lock.
const PAGE_BYTES_PER_CHANGE: usize = 50;

/// The etcd schema version that the file conforms to. etcd 3.7 has the same schema, but 3.6 would
/// refuse its number.
pub const STORAGE_VERSION: &str = "3.6.0";

/// Cluster metadata stored in a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupMetadata {
    /// Cluster ID.
    pub cluster_id: u64,
    /// Raft term.
    pub term: u64,
    /// For example `3.5.0`.
    pub cluster_version: String,
    /// The members.
    pub members: Vec<BackupMember>,
}

/// One member in the file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupMember {
    /// Member ID.
    pub id: u64,
    /// Advertised peer URLs.
    pub peer_urls: Vec<String>,
    /// Whether the member is a learner.
    pub is_learner: bool,
}

/// A page of changes, encoded as bbolt keys and values.
#[derive(Debug, Default)]
pub struct Page {
    pairs: Vec<(Vec<u8>, Vec<u8>)>,
}

/// A point-in-time view of a state machine. It blocks pruning of later compactions, so finish or
/// drop it promptly.
#[derive(Debug)]
pub struct Backup {
    revision: Revision,
    compact_revision: Revision,
    index: u64,
    leases: Vec<LeaseInfo>,
    alarms: Vec<(u64, AlarmKind)>,
    member_attributes: Vec<(u64, String, Vec<String>)>,
    auth: AuthTables,
    cluster_version: FormatVersion,
    quota_rows: Vec<(Vec<u8>, Vec<u8>)>,
    v2_index: u64,
    v2_nodes: Vec<ExportedNode>,
    from: Rev,
    pin: Pin,
}

impl StateMachine {
    /// Starts exporting the current state as an etcd backend. See [`Backup`].
    pub fn backup(&mut self) -> Backup {
        let pin = self.seal_for_backup();
        let (auth, v2, quotas) = self.backup_tables();
        Backup::new(self, auth, v2, quotas, pin)
    }
}

impl Backup {
    pub(crate) fn new(
        machine: &StateMachine,
        auth: AuthTables,
        v2: &Tree,
        quotas: &Quotas,
        pin: Pin,
    ) -> Self {
        Self {
            revision: machine.revision(),
            compact_revision: machine.compact_revision(),
            index: machine.last_applied().map_or(0, |applied: &LastApplied| applied.index),
            leases: machine.leases(),
            alarms: machine.alarms(),
            member_attributes: machine.all_member_attributes(),
            auth,
            cluster_version: machine.cluster_version(),
            quota_rows: quotas.rows(),
            v2_index: v2.index(),
            v2_nodes: v2.export(),
            from: Rev::default(),
            pin,
        }
    }

    /// Returns true if the backup was started on `machine`. Installing a snapshot makes this false.
    #[must_use]
    pub fn belongs_to(&self, machine: &StateMachine) -> bool {
        machine.is_pinned_by(&self.pin)
    }

    /// Returns the revision of the backup.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the next page of about 1 MiB, or `None` at the end. `machine` must be the one that
    /// started the backup, and may change between calls.
    ///
    /// # Errors
    /// Any [`Error`] is fatal.
    pub fn next_page(&mut self, machine: &StateMachine) -> Result<Option<Page>, Error> {
        self.next_page_of(machine, PAGE_BYTES_TARGET)
    }

    /// Like [`Backup::next_page`], for a page of about `page_bytes`, which must not be zero.
    ///
    /// # Errors
    /// Any [`Error`] is fatal.
    pub fn next_page_of(
        &mut self,
        machine: &StateMachine,
        page_bytes: usize,
    ) -> Result<Option<Page>, Error> {
        let mut page = Page::default();
        let (mut bytes, mut scanned) = (0, 0);
        while bytes < page_bytes && scanned < page_bytes.div_ceil(PAGE_BYTES_PER_CHANGE) {
            let block = machine.history_block(self.from)?;
            let block = block.filter(|block| block.last() >= self.from);
            let Some(block) = block.filter(|block| block.first().main <= self.revision) else {
                let is_end = page.pairs.is_empty();
                return Ok(if is_end { None } else { Some(page) });
            };
            bytes += self.add_block(machine, &block, &mut page)?;
            scanned += block.len();
            self.from = next_rev(block.last());
        }
        Ok(Some(page))
    }

    /// Adds the changes of `block` that belong in the backup to `page`. Returns the bytes added.
    fn add_block(
        &self,
        machine: &StateMachine,
        block: &Block,
        page: &mut Page,
    ) -> Result<usize, Error> {
        let mut bytes = 0;
        for i in block.position(self.from)..block.len() {
            let change = block.change_at(i)?;
            if change.rev.main > self.revision
                || machine.is_dead(change.rev)
                || !machine.is_retained(&change, self.compact_revision)
            {
                continue;
            }
            let (mut key, mut value) = (Vec::with_capacity(18), Vec::new());
            put_rev_key(&mut key, change.rev, change.tombstone);
            value.reserve_exact(change.key.len() + change.value.len() + 48);
            put_change(&mut value, &change);
            bytes += key.len() + value.len();
            page.pairs.push((key, value));
        }
        Ok(bytes)
    }
}

/// Writes a [`Backup`] to a file. Call [`BackupWriter::begin`], write each page, then call
/// [`BackupWriter::finish`].
#[derive(Debug)]
pub struct BackupWriter<W> {
    writer: Writer<W>,
}

impl<W: Write + Seek> BackupWriter<W> {
    /// Writes the buckets that precede the `key` bucket.
    ///
    /// # Errors
    /// Returns [`bbolt::Error`] if the file cannot be written.
    pub fn begin(out: W, backup: &Backup, metadata: &BackupMetadata) -> Result<Self, bbolt::Error> {
        let mut writer = Writer::new(out)?;
        writer.bucket(bucket::ALARM)?;
        let mut alarms: Vec<_> = backup
            .alarms
            .iter()
            .filter(|(_, alarm)| {
                !alarm.is_state() && !matches!(alarm, AlarmKind::Backup | AlarmKind::Tiebreaker)
            })
            .map(|&(member_id, alarm)| etcd_wire::encode_alarm(member_id, alarm.number()))
            .collect();
        alarms.sort_unstable();
        for alarm in alarms {
            writer.put(&alarm, &[])?;
        }
        let auth = &backup.auth;
        writer.bucket(bucket::AUTH)?;
        if !auth.is_empty() || auth.revision > 0 {
            writer.put(b"authEnabled", &[u8::from(auth.enabled)])?;
            writer.put(b"authRevision", &auth.revision.to_be_bytes())?;
        }
        writer.bucket(bucket::AUTH_ROLES)?;
        for role in &auth.roles {
            writer.put(&role.name, &role.encode())?;
        }
        writer.bucket(bucket::AUTH_USERS)?;
        for user in &auth.users {
            writer.put(&user.name, &user.encode())?;
        }
        writer.bucket(bucket::CLUSTER)?;
        writer.put(b"clusterVersion", metadata.cluster_version.as_bytes())?;
        writer.bucket(bucket::KEY)?;
        Ok(Self { writer })
    }

    /// Writes a page of changes.
    ///
    /// # Errors
    /// Same as [`BackupWriter::begin`].
    pub fn write_page(&mut self, page: &Page) -> Result<(), bbolt::Error> {
        page.pairs.iter().try_for_each(|(key, value)| self.writer.put(key, value))
    }

    /// Writes the remaining buckets. Returns the output and the file size.
    ///
    /// # Errors
    /// Same as [`BackupWriter::begin`].
    pub fn finish(
        mut self,
        backup: &Backup,
        metadata: &BackupMetadata,
    ) -> Result<(W, u64), bbolt::Error> {
        let writer = &mut self.writer;
        writer.bucket(bucket::LEASE)?;
        // Sort in byte order, which puts negative IDs last.
        let mut leases: Vec<&LeaseInfo> = backup.leases.iter().collect();
        leases.sort_unstable_by_key(|lease| lease.id.cast_unsigned());
        for lease in leases {
            let remaining_s = if lease.remaining_s < lease.ttl_s { lease.remaining_s } else { 0 };
            writer.put(
                &lease.id.to_be_bytes(),
                &etcd_wire::encode_lease(lease.id, lease.ttl_s, remaining_s),
            )?;
        }
        writer.bucket(bucket::MEMBERS)?;
        let mut members: Vec<&BackupMember> = metadata.members.iter().collect();
        members.sort_unstable_by_key(|member| member.id);
        for member in &members {
            let attributes = backup.member_attributes.iter().find(|(id, ..)| *id == member.id);
            writer
                .put(format!("{:016x}", member.id).as_bytes(), &member_json(member, attributes))?;
        }
        writer.bucket(bucket::MEMBERS_REMOVED)?;
        writer.bucket(bucket::META)?;
        writer.put(b"confState", &conf_state(&members))?;
        writer.put(b"consistent_index", &backup.index.to_be_bytes())?;
        if backup.compact_revision > 0 {
            let mut revision = Vec::new();
            put_rev_key(&mut revision, Rev { main: backup.compact_revision, sub: 0 }, false);
            writer.put(b"finishedCompactRev", &revision)?;
            writer.put(b"scheduledCompactRev", &revision)?;
        }
        // Added in etcd 3.6. Earlier releases ignore it.
        writer.put(b"storageVersion", STORAGE_VERSION.as_bytes())?;
        writer.put(b"term", &metadata.term.to_be_bytes())?;
        let Backup { cluster_version, v2_index, .. } = *backup;
        let origin = Origin { cluster_id: metadata.cluster_id, cluster_version, v2_index };
        extension::write(writer, origin, &backup.quota_rows, &backup.v2_nodes)?;
        self.writer.finish()
    }
}

fn member_json(member: &BackupMember, attributes: Option<&(u64, String, Vec<String>)>) -> Vec<u8> {
    let mut parts = vec![
        format!("\"id\":{}", member.id),
        format!("\"peerURLs\":{}", json_list(&member.peer_urls)),
    ];
    if member.is_learner {
        parts.push("\"isLearner\":true".to_owned());
    }
    if let Some((_, name, client_urls)) = attributes {
        if !name.is_empty() {
            parts.push(format!("\"name\":{}", json_string(name)));
        }
        if !client_urls.is_empty() {
            parts.push(format!("\"clientURLs\":{}", json_list(client_urls)));
        }
    }
    format!("{{{}}}", parts.join(",")).into_bytes()
}

fn conf_state(members: &[&BackupMember]) -> Vec<u8> {
    let ids = |learner: bool| {
        let ids = members.iter().filter(|member| member.is_learner == learner);
        ids.map(|member| member.id.to_string()).collect::<Vec<_>>().join(",")
    };
    let learners = ids(true);
    let learners =
        if learners.is_empty() { learners } else { format!("\"learners\":[{learners}],") };
    format!("{{\"voters\":[{}],{learners}\"auto_leave\":false}}", ids(false)).into_bytes()
}

fn json_list(texts: &[String]) -> String {
    format!("[{}]", texts.iter().map(|text| json_string(text)).collect::<Vec<_>>().join(","))
}

fn json_string(text: &str) -> String {
    let mut json = String::from("\"");
    for c in text.chars() {
        match c {
            '"' | '\\' => json.extend(['\\', c]),
            c if c < ' ' => json.push_str(&format!("\\u{:04x}", u32::from(c))),
            c => json.push(c),
        }
    }
    json.push('"');
    json
}
