//! The process of a member, as `tripod serve` runs it and systemd restarts it.

use std::{collections::BTreeMap, error::Error as _, fmt::Write as _, time::Duration};

use tokio::{
    sync::{oneshot, watch},
    task::JoinHandle,
};
use tripod::{
    Config, Durability,
    centers::deploy::rendered::PEER_PORT,
    server::{self, Dependencies, StartError, State, lifecycle},
    service::{
        Service,
        watch::{WatchError, WatchRequest, WatchUpdate},
    },
};
use tripod_storage::command::{Event, EventKind};
use tripod_test_support::history::{Change, Pair, text};

use crate::{
    os::{self, MILLISECOND, MachineId, Machines, ProcessId, SECOND, Time},
    safety,
    scenario::{Host, each},
    world::{self, note, scenario},
};

/// `RestartSec` of the rendered unit.
const RESTART_DELAY: Time = 2 * SECOND;

/// What the simulator knows about a member's machine.
#[derive(Default)]
pub(crate) struct Member {
    /// Whether the operator wants it in the cluster.
    pub(crate) is_wanted: bool,
    /// Whether its service is enabled.
    pub(crate) is_enabled: bool,
    /// The number of faults that keep its process from starting.
    pub(crate) holds: u32,
    /// Its configuration file, unless it is uninstalled.
    pub(crate) installed: Option<String>,
    /// Reloads its process.
    reload: watch::Sender<Option<Config>>,
    /// Its `initial-cluster`, if it was added to a running cluster.
    pub(crate) joins: Option<String>,
    /// The key in which its configuration differs from the manifest.
    pub(crate) outdated_setting: Option<&'static str>,
    /// Changes when it moves to another address.
    pub(crate) peer_port: u16,
    pub(crate) process: Option<ProcessId>,
    /// Sends `SIGTERM`.
    pub(crate) stop: Option<oneshot::Sender<()>>,
    /// The error that its process last ended with, until it serves again.
    pub(crate) error: Option<String>,
    /// Whether it has stopped with a diverged history, and not served since. It may have been wiped.
    pub(crate) has_diverged: bool,
    /// When its process last logged that it has lost its data, and waits for a quorum.
    pub(crate) refused_at: Option<Time>,
    /// Set from each start of its client port until it stops itself. It may have been killed since.
    pub(crate) serving: Option<Serving>,
    /// The last revision that it has applied.
    pub(crate) revision: i64,
    /// The revisions that it has shown since it started, and whether others had applied different ones.
    pub(crate) applied: BTreeMap<i64, bool>,
    pub(crate) is_leader: bool,
    /// When its process last ended with an error, or 0.
    pub(crate) failed_at: Time,
    /// When that process had started.
    pub(crate) failed_start_at: Time,
    /// The epoch for which it has acknowledged a fence during the current promotion, or 0.
    pub(crate) promised_epoch: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Serving {
    pub(crate) cluster_id: u64,
    pub(crate) member_id: u64,
    /// May stay set a little longer than the promotion lasts.
    pub(crate) is_promoted: bool,
    since: Time,
}

impl Member {
    pub(crate) fn new(host: &Host, config: String) -> Self {
        let is_wanted = !host.is_spare;
        Self {
            is_wanted,
            is_enabled: is_wanted,
            peer_port: PEER_PORT,
            installed: Some(config),
            ..Self::default()
        }
    }
}

pub(crate) fn with<T>(member: MachineId, action: impl FnOnce(&mut Member) -> T) -> T {
    world::with(|world| action(&mut world.members[member]))
}

/// Returns the members that satisfy `condition`.
pub(crate) fn select(condition: impl Fn(&Member) -> bool) -> Machines {
    let members = each(scenario().all_members()).filter(|id| with(*id, |it| condition(it)));
    members.fold(0, |set, id| set | 1 << id)
}

pub(crate) fn wanted() -> Machines {
    select(|member| member.is_wanted)
}

/// Returns the process of `member`, if it is alive.
pub(crate) fn process(member: MachineId) -> Option<ProcessId> {
    with(member, |it| it.process).filter(|process| os::with(|kernel| kernel.is_alive(*process)))
}

/// Returns whether it was running.
pub(crate) fn kill(member: MachineId) -> bool {
    process(member).map(|process| os::with(|kernel| kernel.kill(process))).is_some()
}

/// Starts every enabled member whose process has ended. Never returns.
pub(crate) async fn supervise() {
    loop {
        let is_due = |it: &Member| it.failed_at == 0 || it.failed_at + RESTART_DELAY <= os::now();
        for id in each(select(|it| it.is_enabled && it.holds == 0 && is_due(it))) {
            if process(id).is_none() && os::with(|kernel| kernel.machines[id].is_on) {
                let (stop, stopped) = oneshot::channel();
                let process = os::spawn(id, move || serve(id, stopped));
                // Dropping the old sender would wake the dead process, which is a system call.
                std::mem::forget(with(id, |member| {
                    (member.process, member.serving, member.is_leader) =
                        (Some(process), None, false);
                    member.refused_at = None;
                    (member.stop.replace(stop), std::mem::take(&mut member.reload))
                }));
            }
        }
        os::sleep(100 * MILLISECOND).await;
    }
}

fn config(id: MachineId) -> Option<Config> {
    let (text, peer_port, joins) =
        with(id, |it| (it.installed.clone(), it.peer_port, it.joins.clone()));
    Some(scenario().config(id, &text?, peer_port, joins.as_deref()))
}

/// Sends `SIGHUP`.
pub(crate) fn reload(id: MachineId) {
    if process(id).is_some() {
        with(id, |member| member.reload.clone()).send_replace(config(id));
    }
}

async fn serve(id: MachineId, stopped: oneshot::Receiver<()>) {
    let Some(mut config) = config(id) else { return };
    let dependencies =
        Dependencies { reload: with(id, |it| it.reload.clone()), ..Default::default() };
    match (with(id, |member| member.outdated_setting), config.default_durability) {
        (None, _) => {}
        (Some("election-timeout"), _) => config.election_timeout_ms *= 2,
        (_, Durability::Site) => config.default_durability = Durability::Quorum,
        _ => config.default_durability = Durability::Site,
    }
    let (mut observer, started_at) = (Observer { id, task: None }, os::now());
    let stop = async { drop(stopped.await) };
    let result = lifecycle::run(config, dependencies, &mut observer, stop).await;
    with(id, |member| member.is_leader = false);
    let Err(error) = result else { return };
    let mut message = error.to_string();
    for cause in std::iter::successors(error.source(), |cause| (*cause).source()) {
        let _ = write!(message, ": {cause}");
    }
    if with(id, |member| member.error.replace(message.clone())).as_ref() != Some(&message) {
        note(format_args!("{} exits: {message}", scenario().hosts[id].name));
    }
    with(id, |member| {
        (member.failed_at, member.failed_start_at) = (os::now(), started_at);
        member.has_diverged |= message.contains("has diverged");
        // A removed member exits with success, so systemd leaves it stopped.
        member.is_enabled &= !error.is_removed();
    });
}

/// Records every change that its member applies.
struct Observer {
    id: MachineId,
    task: Option<JoinHandle<()>>,
}

impl lifecycle::Host for Observer {
    async fn started(&mut self, member: &server::Member) -> Result<(), StartError> {
        let client = member.client().clone();
        let (identity, is_promoted) = (client.identity(), client.promoted_site().is_some());
        let (cluster_id, member_id) = (identity.cluster_id, identity.member_id);
        let forks = client.promotions().into_iter().map(|promotion| promotion.fork_revision);
        safety::observe_cluster(cluster_id, forks.collect());
        let serving = Some(Serving { cluster_id, member_id, is_promoted, since: os::now() });
        with(self.id, |member| {
            (member.serving, member.error, member.revision) = (serving, None, 1);
            (member.has_diverged, member.refused_at) = (false, None);
            member.applied.clear();
        });
        self.task = Some(tokio::spawn(observe(self.id, client)));
        Ok(())
    }

    async fn stopping(&mut self, next: &State) {
        // A member that shuts down still answers, so it is observed until its process ends.
        if let Some(task) = self.task.take().filter(|_| *next != State::Stopped) {
            task.abort();
            let _ = task.await;
        }
        with(self.id, |member| member.is_leader = false);
    }
}

/// Also reads the history that is not compacted yet, which checks what a restart has recovered.
async fn observe(id: MachineId, client: Service) {
    let (cluster_id, mut next) = (client.identity().cluster_id, 1);
    let mut leadership = client.leadership();
    loop {
        let (key, range_end) = ("\0".into(), "\0".into());
        let request = WatchRequest { key, range_end, start_revision: next, ..Default::default() };
        let mut watcher = client.watch(request);
        loop {
            tokio::select! {
                update = watcher.next() => match update {
                    Ok(WatchUpdate::Events(events)) => {
                        for events in events.chunk_by(|a, b| a.kv.mod_revision == b.kv.mod_revision) {
                            next = events[0].kv.mod_revision + 1;
                            safety::observe(id, cluster_id, events.iter().map(change).collect());
                        }
                    }
                    Ok(WatchUpdate::Progress(_)) => {}
                    Err(WatchError::Compacted { compact_revision }) => {
                        with(id, |member| member.revision = compact_revision);
                        break next = compact_revision;
                    }
                    Err(_) => return,
                },
                Some(state) = leadership.next() => {
                    let is_leader = matches!(state, tripod::service::LeaderState::Leader { .. });
                    with(id, |member| member.is_leader = is_leader);
                }
                () = tokio::time::sleep(Duration::from_secs(1)) => {}
            }
            let is_promoted = client.promoted_site().is_some();
            with(id, |member| {
                member.revision = member.revision.max(next - 1);
                member.serving.iter_mut().for_each(|serving| serving.is_promoted = is_promoted);
            });
        }
    }
}

fn change(Event { kind, kv, .. }: &Event) -> Change {
    let pair = (*kind == EventKind::Put).then(|| Pair {
        value: safety::digest(&kv.value),
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
    });
    Change { revision: kv.mod_revision, key: text(&kv.key), pair }
}
