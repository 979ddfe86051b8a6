//! Reads and changes the data directory of a stopped member. All functions block.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use tripod_raft::{NewEpoch, Peer, Platform, StoppedLog};
use tripod_storage::{
    apply::StateMachine, command::Promote, disk::sync_ancestors, engine::DiskOptions,
};

use super::{
    Recovery, Summary, repair,
    served::Served,
    state::State,
    stored::{self, Transition},
};
use crate::{
    centers::{
        member::layout::Layout,
        protocol::{Decision, Voter},
    },
    config::{Config, member_id},
    server::{MEMBER_DIR, StartError, dirs, identity, startup::raft_config, store},
    service::Identity,
};

/// Number of archives that a member keeps track of. It never deletes their directories.
const ARCHIVES_MAX: usize = 4;

/// Returns the ID of the cluster that `decision` starts. It differs for any two decisions.
pub(super) fn cluster_id(decision: &Decision) -> u64 {
    let voters: Vec<u64> = decision.voters.iter().map(|voter| voter.id).collect();
    member_id::restored_cluster_id(&voters, &tripod_storage::codec::encode(decision))
}

/// Reads the state at the start of the process. If damage has made the member forget who it is or what
/// it has promised, journals that its directory is to be set aside. Raft repairs all other damage under the same ID.
pub(super) fn load_state(config: &Config, platform: &dyn Platform) -> Result<State, StartError> {
    let (dir, mut state) = (config.data_dir.join(MEMBER_DIR), State::default());
    let wal_dir = config.separate_wal_dir().map_or_else(|| dir.join("wal"), Path::to_owned);
    // A read error proves nothing.
    let is_empty = |dir: &Path| match fs::read_dir(dir) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    };
    let load = |state: &mut State| {
        let stored = stored::read(config).map(|stored| state.stored = stored);
        identity::recover(config, &dir, Arc::new(tripod_raft::SystemPlatform))?;
        // Another member's directory is left alone, even if it is damaged.
        identity::check_owner(config, &dir)?;
        match stored {
            // Without a second site, there is nothing to promise.
            Err(error)
                if stored::is_corrupt(&error) && Layout::new(config, None).remote_members == 0 =>
            {
                tracing::warn!(error = super::api::describe(&error), "ignoring a corrupt file");
                stored::write(config, &state.stored)?;
            }
            result => result?,
        }
        let ids = identity::stored_ids(&dir)?;
        // The identity is written first, and a member serves only once its store is written.
        let has_store = dir.join(store::DIR).is_dir();
        let is_gutted =
            || Served::exists(config) && is_empty(&dir.join(store::DIR)) && is_empty(&wal_dir);
        let missing = match ids {
            None => has_store.then_some("it is missing"),
            Some(_) => is_gutted().then_some("the log and the store that belong to it are missing"),
        };
        if let Some(detail) = missing.filter(|_| state.stored.pending.is_none()) {
            let (path, detail) = (dir.join(identity::FILE), detail.to_owned());
            return Err(StartError::CorruptIdentity { path, detail });
        }
        state.ids = ids;
        Ok(())
    };
    let is_damage = |error: &StartError| match error {
        StartError::Raft(tripod_raft::Error::Storage(error)) => error.is_corruption(),
        error => matches!(error, StartError::CorruptIdentity { .. }) || stored::is_corrupt(error),
    };
    let can_rejoin = config.center_members.len() > 1 && !config.force_new_cluster;
    match load(&mut state) {
        Err(error) if can_rejoin && is_damage(&error) => {
            repair::set_aside_damaged(&mut state, &error, platform);
            stored::write(config, &state.stored)?;
        }
        result => result?,
    }
    if state.ids.is_none() && state.stored.pending.is_none() {
        // Without a member directory, the member belongs to no epoch.
        state.stored.promise.epoch = 0;
    }
    Ok(state)
}

/// The log of the member directory or of an archive.
pub(super) struct StoppedMember {
    dir: PathBuf,
    options: DiskOptions,
    pub(super) log: StoppedLog,
}

impl StoppedMember {
    /// Opens `archive`, or the member directory. Returns `None` if it has no identity.
    pub(super) fn open(config: &Config, archive: Option<&str>) -> Result<Option<Self>, StartError> {
        let dir = config.data_dir.join(archive.unwrap_or(MEMBER_DIR));
        let Some((cluster_id, member_id)) = identity::stored_ids(&dir)? else { return Ok(None) };
        let identity = Identity { cluster_id, member_id, name: config.name.clone() };
        let mut raft = raft_config(config, &identity, dir.clone());
        if let (Some(wal_dir), Some(archive)) = (&mut raft.wal_dir, archive) {
            wal_dir.push(archive);
        }
        Ok(Some(Self { dir, options: config.store_options, log: StoppedLog::open(raft)? }))
    }

    /// Loads the stored state, as a start would.
    pub(super) fn load_state(&self) -> Result<StateMachine, StartError> {
        Ok(self.log.load_state(store::open(&self.dir, self.options)?)?)
    }
}

/// Summarizes the member's log on top of `state`, which is loaded first if it is `None`.
pub(super) fn summarize(recovery: &Recovery, state: &mut Option<StateMachine>) -> Summary {
    let mut summarize = || {
        let Some(member) = StoppedMember::open(&recovery.config, None)? else { return Ok(None) };
        let loaded = state.take().map_or_else(|| member.load_state(), Ok)?;
        let summary = member.log.summarize(&loaded)?;
        *state = Some(loaded);
        Ok(Some(summary))
    };
    match summarize() {
        Ok(None) if recovery.state().ids.is_some() => {
            Err("the member directory is gone; put it back, or restart the member".to_owned())
        }
        summary => summary.map_err(|error: StartError| super::api::describe(&error)),
    }
}

pub(super) fn load_summary(recovery: &Recovery) -> Result<(), StartError> {
    let mut files = recovery.files.lock();
    recovery.set_summary(summarize(recovery, &mut files));
    Ok(())
}

/// Fails if the member has diverged. Any other fault of its log is left to the start, which may
/// repair it.
pub(super) fn check_history(recovery: &Recovery) -> Result<(), StartError> {
    let _files = recovery.files.lock();
    let Ok(Some(member)) = StoppedMember::open(&recovery.config, None) else { return Ok(()) };
    Ok(member.log.check_history()?)
}

/// Completes the journaled transition. Every step can be repeated after a crash.
pub(super) fn complete_pending(recovery: &Recovery) -> Result<(), StartError> {
    let (config, mut files) = (&recovery.config, recovery.files.lock());
    let pending = recovery.state().stored.pending;
    if !matches!(pending, Some(Transition::Activate(_))) {
        *files = None;
    }
    let member_dir = config.data_dir.join(MEMBER_DIR);
    let move_aside = |dir: &str| {
        let action = format!("move {} aside", member_dir.display());
        set_aside(config, dir).map_err(|source| StartError::Io { action, source })
    };
    let current = identity::stored_ids(&member_dir);
    let (ids, archive) = match pending {
        None => return Ok(()),
        Some(Transition::SetAside { dir }) => {
            if identity::exists(&member_dir) || member_dir.is_dir() {
                move_aside(&dir)?;
            }
            *recovery.served.times.lock() = Default::default();
            let cause = format!("its unusable data is in {}", config.data_dir.join(dir).display());
            return recovery.update(|State { stored, ids, .. }| {
                (*ids, stored.pending, stored.lost_data) = (None, None, Some(cause));
                stored.promise.epoch = 0;
                Ok(())
            });
        }
        Some(Transition::Activate(decision)) => {
            let missing = || StartError::fault("the data of this promoted member is gone");
            let member = StoppedMember::open(config, None)?.ok_or_else(missing)?;
            member.log.start_epoch(new_epoch(&decision))?;
            tracing::warn!(decision.epoch, decision.site, "starting in the promoted cluster");
            ((cluster_id(&decision), current?.ok_or_else(missing)?.1), None)
        }
        Some(Transition::Rejoin { cluster_id, member_id, archive }) => {
            let ids = (cluster_id, member_id);
            if current?.is_some_and(|old| old != ids) {
                // A first start may have created the directory since the request found none.
                let unused = || format!("unused-{member_id:x}");
                let dir = archive.as_ref().map_or_else(unused, |archive| archive.dir.clone());
                move_aside(&dir)?;
                tracing::warn!(dir, "moved the old data aside; rejoining the cluster");
            }
            *recovery.served.times.lock() = Default::default();
            (ids, archive)
        }
    };
    identity::write_joined(config, &member_dir, ids)?;
    recovery.update(|state| {
        (state.ids, state.stored.pending, state.stored.lost_data) = (Some(ids), None, None);
        let archives = &mut state.stored.archives;
        archives.extend(archive);
        archives.drain(..archives.len().saturating_sub(ARCHIVES_MAX));
        Ok(())
    })
}

fn new_epoch(decision: &Decision) -> NewEpoch {
    let Decision { epoch, site, seed, fork, committed_revision, term, voters } = decision.clone();
    let peer = |Voter { id, peer_urls, center, site, .. }| {
        (id, Peer { peer_urls, center, site, promote: false })
    };
    NewEpoch {
        cluster_id: cluster_id(decision),
        seed,
        fork,
        term,
        voters: voters.into_iter().map(peer).collect(),
        promote: Promote { epoch, site, fork_term: fork.term, committed_revision },
    }
}

/// Renames the member directory to `archive`. A separate log directory may be a mount point, so its
/// files move into a subdirectory of that name.
fn set_aside(config: &Config, archive: &str) -> io::Result<()> {
    let sync = |dir: &Path| fs::File::open(dir)?.sync_all().and_then(|()| sync_ancestors(dir));
    if let Some(wal_dir) = config.separate_wal_dir() {
        let target = wal_dir.join(archive);
        dirs::create_private(&target)?;
        for entry in fs::read_dir(wal_dir)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                fs::rename(entry.path(), target.join(entry.file_name()))?;
            }
        }
        sync(&target)?;
    }
    fs::rename(config.data_dir.join(MEMBER_DIR), config.data_dir.join(archive))?;
    sync(&config.data_dir)
}
