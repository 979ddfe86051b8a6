//! A member's cluster and member IDs, which are determined at the first start and then persisted.

use std::{
    fs,
    io::Read as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use tripod_raft::{Config as RaftConfig, Platform, log_owner};
use tripod_storage::disk::{DirDisk, Disk, FileCursor};

use super::{StartError, dirs, join::Joined};
use crate::{
    config::{Config, Urls, member_id},
    service::Identity,
};

/// Name of the identity file in the member directory.
pub(super) const FILE: &str = "identity.json";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct IdentityFile {
    cluster_id: u64,
    member_id: u64,
    /// Whether the member joined an existing cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    joined: bool,
    /// The log directory, if it is not inside the member directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    wal_dir: Option<PathBuf>,
    /// Who last used the directory. Earlier builds do not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    owner: Option<Owner>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Owner {
    name: String,
    peer_urls: String,
}

impl Owner {
    fn of(config: &Config) -> Option<Self> {
        let peer_urls = config.initial_advertise_peer_urls.to_string();
        Some(Self { name: config.name.clone(), peer_urls })
    }
}

/// A member's identity and its origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LoadedIdentity {
    pub(super) identity: Identity,
    /// Whether the member joined an existing cluster, and so receives the membership from the
    /// leader.
    pub(super) joined: bool,
}

/// Returns the ID of the initial member with these peer URLs.
pub(super) fn derive_member_id(config: &Config, urls: &Urls) -> u64 {
    let urls: Vec<&str> = urls.iter_strs().collect();
    member_id::initial_member_id(&urls, &config.initial_cluster_token)
}

/// Returns whether the identity file exists, which means that the member has started before.
pub(super) fn exists(member_dir: &Path) -> bool {
    // Treat an inaccessible file as present, so that reading it reports the error.
    member_dir.join(FILE).try_exists().unwrap_or(true)
}

/// Rebuilds a missing or corrupt identity file from the log. Blocks.
pub(super) fn recover(
    config: &Config,
    member_dir: &Path,
    platform: Arc<dyn Platform>,
) -> Result<(), StartError> {
    if !dirs::has_tripod_log(config, member_dir) {
        return Ok(());
    }
    let io = |source| StartError::Io {
        action: format!("recover {FILE} in {}", member_dir.display()),
        source,
    };
    dirs::create_private(member_dir).map_err(io)?;
    let disk = platform.disk(member_dir).map_err(io)?;
    let text = read(&*disk);
    let is_valid =
        text.as_ref().is_ok_and(|text| serde_json::from_slice::<IdentityFile>(text).is_ok());
    let is_present = !matches!(&text, Err(error) if error.kind() == std::io::ErrorKind::NotFound);
    if is_valid || (is_present && text.is_err()) {
        return Ok(());
    }
    let mut raft = RaftConfig::new(1, 1, member_dir);
    raft.platform = platform;
    let wal_dir = config.separate_wal_dir().map(Path::to_owned);
    raft.wal_dir.clone_from(&wal_dir);
    let Some((cluster_id, member_id)) = log_owner(&raft)? else { return Ok(()) };
    tracing::warn!(
        cluster_id = format!("{cluster_id:x}"),
        member_id = format!("{member_id:x}"),
        "{FILE} was missing or corrupt; rebuilt it from the log"
    );
    let rebuilt = IdentityFile { cluster_id, member_id, joined: true, wal_dir, owner: None };
    write(&*disk, &rebuilt).map_err(io)
}

/// Rejects a copy of another member's data directory, which would start a second member with that
/// member's ID and votes. A member may be renamed or moved, but not both at once.
pub(super) fn check_owner(config: &Config, member_dir: &Path) -> Result<(), StartError> {
    match (load(member_dir)?.and_then(|file| file.owner), Owner::of(config)) {
        (Some(Owner { name, peer_urls }), Some(own))
            if name != own.name && peer_urls != own.peer_urls && !config.force_new_cluster =>
        {
            Err(StartError::OtherMember { dir: config.data_dir.clone(), name, peer_urls })
        }
        _ => Ok(()),
    }
}

/// Loads the identity from `member_dir`. On the first start, creates it from `joined` or from the
/// configuration.
pub(super) fn load_or_create(
    config: &Config,
    member_dir: &dyn Disk,
    joined: Option<Joined>,
) -> Result<LoadedIdentity, StartError> {
    let path = Path::new(&member_dir.path()).join(FILE);
    let io = |action: &str| {
        let action = format!("{action} {}", path.display());
        move |source| StartError::Io { action, source }
    };
    let (wal_dir, owner) = (config.separate_wal_dir().map(Path::to_owned), Owner::of(config));
    let stored = match read(member_dir) {
        Ok(bytes) => {
            let stored: IdentityFile = serde_json::from_slice(&bytes).map_err(|error| {
                StartError::CorruptIdentity { path: path.clone(), detail: error.to_string() }
            })?;
            if stored.wal_dir != wal_dir {
                check_moved(&path, stored.wal_dir.as_deref(), wal_dir.as_deref())?;
            }
            let current = IdentityFile { wal_dir, owner, ..stored };
            if current != stored {
                write(member_dir, &current).map_err(io("write"))?;
            }
            current
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            let (cluster_id, member_id) = match joined {
                Some(Joined { cluster_id, member_id }) => (cluster_id, member_id),
                None => initial_ids(config),
            };
            let stored =
                IdentityFile { cluster_id, member_id, joined: joined.is_some(), wal_dir, owner };
            write(member_dir, &stored).map_err(io("write"))?;
            stored
        }
        Err(error) => return Err(io("read")(error)),
    };
    let IdentityFile { cluster_id, member_id, joined, .. } = stored;
    let identity = Identity { cluster_id, member_id, name: config.name.clone() };
    Ok(LoadedIdentity { identity, joined })
}

/// Checks that the log moved along with `--wal-dir`. Starting with an empty log would lose the
/// member's vote.
fn check_moved(file: &Path, old: Option<&Path>, new: Option<&Path>) -> Result<(), StartError> {
    let default_dir = file.with_file_name("wal");
    let (old, new) = (old.unwrap_or(&default_dir), new.unwrap_or(&default_dir));
    let is_empty =
        |dir: &Path| fs::read_dir(dir).map_or(true, |mut entries| entries.next().is_none());
    if is_empty(new) && !is_empty(old) {
        return Err(StartError::LogMoved { old: old.to_owned(), new: new.to_owned() });
    }
    Ok(())
}

/// Returns the stored cluster and member IDs, or `None` before the first start.
pub(super) fn stored_ids(member_dir: &Path) -> Result<Option<(u64, u64)>, StartError> {
    Ok(load(member_dir)?.map(|stored| (stored.cluster_id, stored.member_id)))
}

fn load(member_dir: &Path) -> Result<Option<IdentityFile>, StartError> {
    let path = member_dir.join(FILE);
    match fs::read(&path) {
        Ok(bytes) => serde_json::from_slice(&bytes)
            .map(Some)
            .map_err(|error| StartError::CorruptIdentity { path, detail: error.to_string() }),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(StartError::Io { action: format!("read {}", path.display()), source }),
    }
}

/// Writes the identity of a member that receives its membership from the log or the leader.
pub(super) fn write_joined(
    config: &Config,
    member_dir: &Path,
    (cluster_id, member_id): (u64, u64),
) -> Result<(), StartError> {
    let wal_dir = config.separate_wal_dir().map(Path::to_owned);
    let stored =
        IdentityFile { cluster_id, member_id, joined: true, wal_dir, owner: Owner::of(config) };
    let action = format!("write {}", member_dir.join(FILE).display());
    dirs::create_private(member_dir)
        .and_then(|()| write(&DirDisk::open(member_dir)?, &stored))
        .map_err(|source| StartError::Io { action, source })
}

/// Writes the identity of a member of a restored cluster.
pub(super) fn write_restored(
    config: &Config,
    member_dir: &dyn Disk,
    cluster_id: u64,
) -> std::io::Result<Identity> {
    let (_, member_id) = initial_ids(config);
    let wal_dir = config.separate_wal_dir().map(Path::to_owned);
    write(
        member_dir,
        &IdentityFile { cluster_id, member_id, joined: false, wal_dir, owner: None },
    )?;
    Ok(Identity { cluster_id, member_id, name: config.name.clone() })
}

/// Returns the cluster and member IDs of an initial member.
pub(super) fn initial_ids(config: &Config) -> (u64, u64) {
    let ids: Vec<u64> =
        config.initial_cluster.members().map(|(_, urls)| derive_member_id(config, urls)).collect();
    let urls = config.initial_cluster.peer_urls(&config.name);
    let local_id = derive_member_id(config, urls.unwrap_or(&config.initial_advertise_peer_urls));
    (member_id::cluster_id(&ids), local_id)
}

fn read(disk: &dyn Disk) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    FileCursor::new(disk.open(FILE)?).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Writes the file atomically and durably. This must precede all other data of the member.
fn write(disk: &dyn Disk, stored: &IdentityFile) -> std::io::Result<()> {
    dirs::write_atomic(disk, FILE, &serde_json::to_vec(stored)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(dir: &Path) -> DirDisk {
        DirDisk::open(dir).unwrap()
    }

    fn config() -> Config {
        let mut config = Config::default();
        config.complete();
        config
    }

    #[test]
    fn joined_member_keeps_assigned_ids() {
        let dir = tempfile::tempdir().unwrap();
        let joined = Joined { cluster_id: 5, member_id: 6 };
        let created = load_or_create(&config(), &disk(dir.path()), Some(joined)).unwrap();
        assert_eq!((created.identity.cluster_id, created.identity.member_id), (5, 6));
        assert!(created.joined && exists(dir.path()));
        assert_eq!(load_or_create(&config(), &disk(dir.path()), None).unwrap(), created);
    }

    #[test]
    fn read_error_does_not_skip_the_owner_check() {
        let dir = tempfile::tempdir().unwrap();
        check_owner(&config(), dir.path()).unwrap();
        fs::create_dir(dir.path().join(FILE)).unwrap();
        assert!(matches!(check_owner(&config(), dir.path()), Err(StartError::Io { .. })));
    }

    #[test]
    fn identity_survives_flag_changes() {
        let dir = tempfile::tempdir().unwrap();
        let created = load_or_create(&config(), &disk(dir.path()), None).unwrap();
        let mut other = config();
        other.initial_cluster_token = "another".to_owned();
        assert_eq!(load_or_create(&other, &disk(dir.path()), None).unwrap(), created);
    }

    #[test]
    fn reads_identity_without_optional_fields() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), r#"{"cluster_id":1,"member_id":2}"#).unwrap();
        let loaded = load_or_create(&config(), &disk(dir.path()), None).unwrap();
        assert_eq!((loaded.identity.member_id, loaded.joined), (2, false));
    }

    #[test]
    fn rejects_wal_dir_change_without_moving_log() {
        let dir = tempfile::tempdir().unwrap();
        let member_dir = dir.path().join("member");
        let (old, new) = (dir.path().join("old"), dir.path().join("new"));
        fs::create_dir_all(&member_dir).unwrap();
        fs::create_dir_all(&old).unwrap();
        fs::write(old.join("segment"), "x").unwrap();
        let with_wal_dir = |wal: &Path| Config { wal_dir: wal.to_owned(), ..config() };
        let first = load_or_create(&with_wal_dir(&old), &disk(&member_dir), None).unwrap();
        for wrong in [with_wal_dir(&new), config()] {
            let result = load_or_create(&wrong, &disk(&member_dir), None);
            assert!(matches!(result, Err(StartError::LogMoved { .. })), "{result:?}");
        }
        fs::rename(&old, &new).unwrap();
        assert_eq!(
            load_or_create(&with_wal_dir(&new), &disk(&member_dir), None).unwrap(),
            first,
            "log was moved"
        );
        assert_eq!(load_or_create(&with_wal_dir(&new), &disk(&member_dir), None).unwrap(), first);
    }
}
