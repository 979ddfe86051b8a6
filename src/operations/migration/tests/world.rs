//! Two real state machines in place of the clusters, behind a network that fails on demand.
//!
//! Tripod's state machine also stands in for etcd, whose alarms it implements. After every request
//! that takes effect, a client tries to write to both.

use std::{cell::RefCell, fs::File, future::pending, path::Path, rc::Rc, sync::Arc};

use bytes::Bytes;
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc},
    task::JoinSet,
};
use tripod_proto::{
    etcdserverpb::{AlarmMember, AlarmType, HashKvResponse, MigrateResponse, ResponseHeader},
    mvccpb::{self, Event},
};
use tripod_storage::{
    Command, KeyValue, LeaseId, Rejected, Revision,
    apply::{LastApplied, Options, StateMachine},
    command::{AlarmAction, AlarmKind, Put, Range},
    engine::MemoryEngine,
    etcd::{BackupMetadata, BackupWriter, RetainedKeys},
    migration::{PART_BYTES_MAX, Step},
    types::KeyRange,
};

use crate::operations::{
    migration::{
        error::{Error, Result, transient},
        sides::{Feed, Member, Source, State, Target},
    },
    remote::error::{self as remote, ErrorKind},
};

const ETCD_ID: u64 = 100;
const CLUSTER_ID: u64 = 200;
/// As a key, the lowest one. As the end of a range, no end.
const ZERO: Bytes = Bytes::from_static(b"\0");

/// The kinds of calls. The first four decide which side accepts writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Call {
    Fence,
    Stop,
    Open,
    Resume,
    OtherToEtcd,
    OtherToCluster,
}

/// The call of a command at which a [`Fault`] happens.
#[derive(Clone, Copy, Debug)]
pub(super) enum At {
    Number(usize),
    First(Call),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// The call gets no answer.
    Unanswered(Request, Then),
    /// The delayed requests of earlier commands take effect just before the call.
    Arrival,
}

/// What becomes of the request of an unanswered call.
#[derive(Clone, Copy, Debug)]
pub(super) enum Request {
    Lost,
    Applied,
    Delayed,
}

/// What happens to the command that has made it.
#[derive(Clone, Copy, Debug)]
pub(super) enum Then {
    Killed,
    /// It gets a signal, which kills it unless it listens.
    Interrupted,
    /// The call fails, and may be repeated.
    Fails,
    /// The call fails for good, and so do all later ones to the new cluster.
    CutOff,
}

/// One run of a command.
#[derive(Default)]
pub(super) struct Process {
    /// `None` once it has happened.
    pub(super) fault: Option<(At, Fault)>,
    pub(super) is_listening: bool,
    pub(super) kill: Rc<Notify>,
    pub(super) signal: Rc<Notify>,
    calls: usize,
    is_dead: bool,
    is_cut_off: bool,
}

type Effect = Box<dyn FnOnce(&mut World)>;
type Sender = mpsc::UnboundedSender<(Result<Vec<Event>>, OwnedSemaphorePermit)>;

pub(super) struct World {
    pub(super) etcd: StateMachine,
    pub(super) cluster: StateMachine,
    pub(super) process: Process,
    /// The keys whose writes either side has acknowledged, in ascending order.
    pub(super) acknowledged: Vec<Bytes>,
    /// Whether etcd and the new cluster have accepted the last write.
    pub(super) accepts: (bool, bool),
    pub(super) have_both_accepted: bool,
    delayed: Vec<Effect>,
    /// Each with its next revision.
    watchers: Vec<(Sender, Revision)>,
}

fn apply(machine: &mut StateMachine, command: Command) -> Result<(), Rejected> {
    let index = machine.last_applied().map_or(1, |it| it.index + 1);
    let applied = machine.apply(LastApplied { index, payload: Bytes::new() }, vec![command]);
    applied.unwrap().remove(0).outcome.map(drop)
}

fn refusal(rejected: &Rejected) -> Error {
    remote::Error::new(ErrorKind::Other, rejected.to_string()).into()
}

pub(super) fn keys(machine: &StateMachine) -> Vec<Bytes> {
    let all = Range { key: ZERO, range_end: ZERO, ..Range::default() };
    machine.range(&all).unwrap().unwrap().kvs.into_iter().map(|kv| kv.key).collect()
}

impl World {
    /// Lets the delayed requests take effect.
    pub(super) fn deliver(&mut self) {
        for effect in std::mem::take(&mut self.delayed) {
            effect(self);
            self.write();
        }
    }

    fn write(&mut self) {
        let key = Bytes::from(format!("{:06}", self.acknowledged.len()));
        let put = || Command::Put(Put { key: key.clone(), value: key.clone(), ..Put::default() });
        // A new cluster is an ordinary, empty one until its migration begins.
        let has_begun = self.cluster.migration().is_some();
        self.accepts = (
            apply(&mut self.etcd, put()).is_ok(),
            has_begun && apply(&mut self.cluster, put()).is_ok(),
        );
        self.have_both_accepted |= self.accepts == (true, true);
        self.acknowledged.extend((self.accepts != (false, false)).then_some(key));
        self.notify_watchers();
    }

    fn notify_watchers(&mut self) {
        self.watchers.retain(|(sender, _)| !sender.is_closed());
        for (sender, next) in &mut self.watchers {
            while *next <= self.etcd.revision() {
                let all = KeyRange { key: ZERO, end: ZERO };
                let page = self.etcd.history(&all, *next, 100, false).unwrap().unwrap();
                let events = page.events.into_iter().map(|event| {
                    let KeyValue { key, value, create_revision, mod_revision, version, lease } =
                        event.kv;
                    let kv = mvccpb::KeyValue {
                        key,
                        value,
                        create_revision,
                        mod_revision,
                        version,
                        lease,
                    };
                    Event { kv: Some(kv), ..Event::default() }
                });
                let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
                sender.send((Ok(events.collect()), permit)).unwrap();
                *next = page.next;
            }
        }
    }

    fn state(&self) -> MigrateResponse {
        let (cluster, migration) = (&self.cluster, self.cluster.migration().unwrap_or_default());
        MigrateResponse {
            header: Some(header(CLUSTER_ID, cluster)),
            source_id: migration.source_id,
            fence: migration.fence,
            opened_at: migration.opened_at.unwrap_or(0),
            compact_revision: cluster.compact_revision(),
            auth_enabled: cluster.is_auth_enabled(),
            auth_revision: cluster.auth_revision(),
            ..MigrateResponse::default()
        }
    }

    /// Makes a call. Returns `None` if the command never hears of it again.
    fn call<R>(
        &mut self,
        call: Call,
        effect: impl FnOnce(&mut Self) -> Result<R> + 'static,
    ) -> Option<Result<R>> {
        let process = &mut self.process;
        if process.is_dead {
            return None;
        }
        if process.is_cut_off && matches!(call, Call::Fence | Call::Open | Call::OtherToCluster) {
            return Some(Err(refusal(&Rejected::PermissionDenied)));
        }
        let number = process.calls;
        process.calls += 1;
        let fault = process.fault.take_if(|(at, _)| match *at {
            At::Number(at) => at == number,
            At::First(at) => at == call,
        });
        let Some((_, Fault::Unanswered(request, then))) = fault else {
            if fault.is_some() {
                self.deliver();
            }
            let result = effect(self);
            self.write();
            return Some(result);
        };
        match request {
            Request::Lost => {}
            Request::Applied => drop(effect(self)),
            Request::Delayed => self.delayed.push(Box::new(|world| drop(effect(world)))),
        }
        self.write();
        let process = &mut self.process;
        match then {
            Then::Interrupted if process.is_listening => process.signal.notify_one(),
            Then::Interrupted | Then::Killed => {
                process.is_dead = true;
                process.kill.notify_one();
            }
            Then::Fails => return Some(Err(transient("the connection has failed"))),
            Then::CutOff => {
                process.is_cut_off = true;
                return Some(Err(refusal(&Rejected::PermissionDenied)));
            }
        }
        None
    }
}

fn header(cluster_id: u64, machine: &StateMachine) -> ResponseHeader {
    ResponseHeader { cluster_id, revision: machine.revision(), ..ResponseHeader::default() }
}

/// A command's way to both sides.
#[derive(Clone)]
pub(super) struct Network(pub(super) Rc<RefCell<World>>);

impl Network {
    /// Returns an etcd with a key and a lease, and a new cluster.
    pub(super) fn new() -> Self {
        let machine = || StateMachine::open(Arc::new(MemoryEngine::new()), Options::default());
        let mut world = World {
            etcd: machine().unwrap(),
            cluster: machine().unwrap(),
            process: Process::default(),
            acknowledged: Vec::new(),
            accepts: (false, false),
            have_both_accepted: false,
            delayed: Vec::new(),
            watchers: Vec::new(),
        };
        apply(&mut world.etcd, Command::LeaseGrant { id: 7, ttl_s: 60 }).unwrap();
        world.write();
        Self(Rc::new(RefCell::new(world)))
    }

    async fn call<R>(
        &self,
        call: Call,
        effect: impl FnOnce(&mut World) -> Result<R> + 'static,
    ) -> Result<R> {
        let answer = self.0.borrow_mut().call(call, effect);
        match answer {
            Some(result) => result,
            None => pending().await,
        }
    }

    async fn ask_etcd<R>(&self, read: impl FnOnce(&mut StateMachine) -> R + 'static) -> Result<R> {
        self.call(Call::OtherToEtcd, |world| Ok(read(&mut world.etcd))).await
    }
}

impl Source for Network {
    type Member = Self;

    async fn connect(&self) -> Result<Self> {
        Ok(self.clone())
    }

    fn fail_over(&self, _: String) {}

    fn has_user(&self) -> bool {
        false
    }

    async fn cluster_ids(&self) -> Vec<u64> {
        vec![ETCD_ID]
    }

    async fn serves_v2(&self) -> Result<bool> {
        Ok(false)
    }

    async fn with_all_members(&self) -> Result<Self> {
        Ok(self.clone())
    }

    async fn is_refused_by_all(&self) -> bool {
        false
    }
}

impl Member for Network {
    async fn header(&self) -> Result<ResponseHeader> {
        self.ask_etcd(|etcd| header(ETCD_ID, etcd)).await
    }

    async fn check_root(&self) -> Result<()> {
        self.ask_etcd(|_| ()).await
    }

    async fn compacted_past(&self, _: Revision) -> Result<Option<Revision>> {
        self.ask_etcd(|_| None).await
    }

    async fn watch(&self, from: Revision) -> Result<Feed> {
        let watch = move |world: &mut World| {
            let (sender, responses) = mpsc::unbounded_channel();
            world.watchers.push((sender, if from == 0 { world.etcd.revision() + 1 } else { from }));
            Ok(Feed { responses, _reader: JoinSet::new() })
        };
        self.call(Call::OtherToEtcd, watch).await
    }

    async fn snapshot(&self, _: &Path, _: impl Fn(u64, u64)) -> Result<File> {
        self.ask_etcd(|etcd| {
            let (mut backup, file) = (etcd.backup(), tempfile::tempfile().unwrap());
            let metadata = BackupMetadata {
                cluster_id: ETCD_ID,
                cluster_version: "3.5.0".into(),
                ..BackupMetadata::default()
            };
            let mut writer = BackupWriter::begin(file, &backup, &metadata).unwrap();
            while let Some(page) = backup.next_page(etcd).unwrap() {
                writer.write_page(&page).unwrap();
            }
            writer.finish(&backup, &metadata).unwrap().0
        })
        .await
    }

    async fn auth_status(&self) -> Result<Option<(bool, u64)>> {
        self.ask_etcd(|etcd| Some((etcd.is_auth_enabled(), etcd.auth_revision()))).await
    }

    async fn has_users_or_roles(&self) -> Result<bool> {
        self.ask_etcd(|_| false).await
    }

    async fn leases(&self) -> Result<Vec<(LeaseId, i64)>> {
        self.ask_etcd(|etcd| etcd.leases().iter().map(|it| (it.id, it.ttl_s)).collect()).await
    }

    async fn hash(&self) -> Result<HashKvResponse> {
        let (hash, _, compact_revision) =
            self.ask_etcd(|etcd| etcd.hash_kv(0).unwrap().unwrap()).await?;
        Ok(HashKvResponse { hash, compact_revision, ..HashKvResponse::default() })
    }

    async fn alarms(&self) -> Result<Vec<AlarmMember>> {
        let corrupt = |(member_id, _)| AlarmMember { member_id, alarm: AlarmType::Corrupt.into() };
        Ok(self.ask_etcd(|etcd| etcd.alarms()).await?.into_iter().map(corrupt).collect())
    }

    async fn is_stopped(&self) -> Result<bool> {
        self.ask_etcd(|etcd| apply(etcd, Command::LeaseRevoke { id: 0 }) == Err(Rejected::Corrupt))
            .await
    }

    async fn set_stopped(&self, member_id: u64, is_stopped: bool) -> Result<()> {
        let (call, action) = match is_stopped {
            true => (Call::Stop, AlarmAction::Activate),
            false => (Call::Resume, AlarmAction::Deactivate),
        };
        let alarm = Command::Alarm { action, member_id, alarm: AlarmKind::Corrupt };
        self.call(call, |world| apply(&mut world.etcd, alarm).map_err(|it| refusal(&it))).await
    }
}

impl Target for Network {
    async fn state(&self) -> Result<State> {
        self.call(Call::OtherToCluster, |world| Ok(State(world.state()))).await
    }

    async fn apply(&self, step: &Step) -> Result<State> {
        let call = match step {
            Step::Fence => Call::Fence,
            Step::Open { .. } => Call::Open,
            _ => Call::OtherToCluster,
        };
        let parts = step.to_parts(PART_BYTES_MAX);
        self.call(call, |world| {
            for part in parts {
                apply(&mut world.cluster, Command::Migrate(Box::new(part)))
                    .map_err(|it| refusal(&it))?;
            }
            Ok(State(world.state()))
        })
        .await
    }

    async fn stale_keys(&self, _: &RetainedKeys) -> Result<Vec<Bytes>> {
        unreachable!("this etcd is never compacted")
    }

    async fn hash(&self, revision: Revision, _: Revision) -> Result<State> {
        self.call(Call::OtherToCluster, move |world| {
            let (hash, _, compact_revision) =
                world.cluster.hash_kv(revision).unwrap().map_err(|it| refusal(&it))?;
            Ok(State(MigrateResponse { hash, compact_revision, ..world.state() }))
        })
        .await
    }

    async fn quota_bytes(&self) -> Result<u64> {
        self.call(Call::OtherToCluster, |_| Ok(u64::MAX)).await
    }
}
