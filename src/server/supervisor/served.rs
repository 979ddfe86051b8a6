//! Records when this member and its peers last served, so that an older copy of a directory shows.
//!
//! A member reports a time only once its directory has it. A peer that has seen a later one than the
//! directory has therefore proves that it went back. All those times are from the
//! same member, so the clocks need not agree.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tripod_raft::Platform;
use tripod_storage::disk::sync_ancestors;

use super::Recovery;
use crate::{
    centers::protocol::{MemberReport, Phase},
    config::Config,
    server::MEMBER_DIR,
};

/// Name of the file in the member directory.
const FILE: &str = "served";
/// The pause between its updates. A copy that is less than two of them old may go unnoticed.
const INTERVAL: Duration = Duration::from_secs(4);

/// Times in microseconds since 1970, or 0 if unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Times {
    pub(super) own_us: u64,
    /// The member ID and the time of each, by name.
    pub(super) peers: BTreeMap<String, (u64, u64)>,
}

impl Times {
    fn read(path: &Path) -> Self {
        fs::read(path).ok().and_then(|bytes| Self::decode(&bytes)).unwrap_or_default()
    }

    fn encode(&self) -> io::Result<String> {
        let json = serde_json::to_string(self)?;
        Ok(format!("{:08x} {json}\n", crc32c::crc32c(json.as_bytes())))
    }

    /// The file is overwritten in place, which works on a full disk. A torn one proves nothing.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let line = bytes.split_inclusive(|byte| *byte == b'\n').next()?;
        let times: Self = serde_json::from_slice(line.get(9..)?).ok()?;
        (times.encode().ok()?.as_bytes() == line).then_some(times)
    }
}

/// The [`Times`] of one member.
pub(super) struct Served {
    path: PathBuf,
    pub(super) times: Mutex<Times>,
    wake: mpsc::SyncSender<()>,
}

impl Served {
    /// Also returns the receiver for [`keep_current`].
    pub(super) fn load(config: &Config) -> (Self, mpsc::Receiver<()>) {
        let (path, (wake, woken)) =
            (config.data_dir.join(MEMBER_DIR).join(FILE), mpsc::sync_channel(1));
        let mut times = Times::read(&path);
        times.peers.retain(|name, _| config.center_members.iter().any(|it| it.name == *name));
        (Self { path, times: Mutex::new(times), wake }, woken)
    }

    /// Returns whether the member directory has the file, and so has served.
    pub(super) fn exists(config: &Config) -> bool {
        config.data_dir.join(MEMBER_DIR).join(FILE).is_file()
    }

    /// Takes note of a `peer` in the same cluster.
    pub(super) fn observe(&self, peer: &MemberReport) {
        if peer.phase != Phase::Serving {
            return;
        }
        let served = (peer.member_id, peer.served_us);
        let previous = self.times.lock().peers.insert(peer.name.clone(), served);
        // Files are often copied while their member is stopped.
        if peer.has_just_started && previous != Some(served) {
            self.save_soon();
        }
    }

    /// Takes over a later time from the file. The previous process may have outlived this one's start.
    pub(super) fn reload(&self) {
        let own_us = Times::read(&self.path).own_us;
        let mut times = self.times.lock();
        times.own_us = times.own_us.max(own_us);
    }

    pub(super) fn save_soon(&self) {
        let _ = self.wake.try_send(());
    }

    fn save(&self, now_us: u64) -> io::Result<()> {
        let mut times = self.times.lock().clone();
        let is_new = times.own_us == 0;
        times.own_us = now_us.max(times.own_us.saturating_add(1));
        let file = File::options().write(true).create(true).truncate(false).open(&self.path)?;
        file.write_all_at(times.encode()?.as_bytes(), 0)?;
        file.sync_data()?;
        if is_new {
            sync_ancestors(&self.path)?;
        }
        self.times.lock().own_us = times.own_us;
        Ok(())
    }
}

/// Returns the time in microseconds since 1970.
pub(in crate::server) fn now_us(platform: &dyn Platform) -> u64 {
    platform.unix_time().as_micros().try_into().unwrap_or(0)
}

/// Updates the file whenever the member serves, until `recovery` is dropped. It has a thread of its
/// own, because a runtime that shuts down would wait for a blocking task on a hung disk.
pub(super) fn keep_current(recovery: &Arc<Recovery>, woken: mpsc::Receiver<()>) -> io::Result<()> {
    let recovery = Arc::downgrade(recovery);
    let run = move || {
        while woken.recv_timeout(INTERVAL) != Err(mpsc::RecvTimeoutError::Disconnected)
            && let Some(recovery) = recovery.upgrade()
        {
            // The disk test reports the cause of a failure.
            if recovery.state().phase == Phase::Serving
                && let Err(error) = recovery.served.save(now_us(&*recovery.platform))
            {
                tracing::debug!(%error, "failed to record that the member serves");
            }
        }
    };
    thread::Builder::new().name("served".into()).spawn(run).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn torn_file_proves_nothing() {
        let times = Times { own_us: 19, peers: [("a".to_owned(), (1, 7))].into() };
        let line = times.encode().unwrap();
        assert_eq!(Times::decode(format!("{line}of a longer one\n").as_bytes()), Some(times));
        assert_eq!(Times::decode(line.replace(":19", ":10").as_bytes()), None);
    }
}
