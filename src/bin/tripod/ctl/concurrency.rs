//! `lock` and `elect`: hold a lock or leadership while the process runs.
//!
//! A lease with the given TTL is kept alive in the background. It is revoked on exit, so that the
//! next waiter does not have to wait for it to expire.

use std::{cell::Cell, ffi::OsString, process::Stdio};

use bytes::Bytes;
use prost::bytes::Buf as _;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::{
    process::{Child, Command},
    signal::unix::{SignalKind, signal},
};
use tripod_proto::{
    etcdserverpb::{RangeRequest, RangeResponse},
    unary,
    v3electionpb::{
        CampaignRequest, LeaderKey, LeaderRequest, ResignRequest, election_client::ElectionClient,
    },
    v3lockpb::{LockRequest, UnlockRequest},
};

use super::{
    Session,
    args::{ElectArgs, LockArgs},
    exit::{Exit, FAILED},
    kv::arg_bytes,
    lease,
    print::Output,
};
use crate::{remote::client::Retry, signals::StopSignals};

/// Environment variables that pass the lock's key and revision to the command.
const KEY_VARIABLE: &str = "ETCD_LOCK_KEY";
const REVISION_VARIABLE: &str = "ETCD_LOCK_REV";

/// The outcome of [`while_held`].
enum Outcome<T> {
    Done(T),
    /// A stop signal arrived.
    Signaled,
}

/// The state of a lock or election, which determines how signals are handled.
#[derive(Clone, Copy, Default)]
enum Stage {
    /// Waiting to acquire it.
    #[default]
    Waiting,
    /// A command is running in this process group, which gets the stop signals.
    Running(Pid),
    /// Held until a signal arrives.
    Held,
}

/// Runs `work` until it completes, the lease is lost, or a signal stops it.
async fn while_held<T>(
    session: &Session,
    (lease, ttl): (i64, i64),
    lost_message: &str,
    stage: &Cell<Stage>,
    work: impl Future<Output = Result<T, Exit>>,
) -> Result<Outcome<T>, Exit> {
    let mut signals = StopSignals::new().map_err(|error| Exit::new(FAILED, error.to_string()))?;
    let keep_alive = lease::keep_alive_until_lost(session, lease, ttl);
    tokio::pin!(work, keep_alive);
    loop {
        tokio::select! {
            biased;
            result = &mut work => return result.map(Outcome::Done),
            name = signals.wait() => match stage.get() {
                Stage::Waiting => return Err(Exit::new(FAILED, "context canceled")),
                Stage::Running(group) => {
                    let signal = if name == "interrupt" { Signal::INT } else { Signal::TERM };
                    let _ = kill_process_group(group, signal);
                }
                Stage::Held => return Ok(Outcome::Signaled),
            },
            () = &mut keep_alive => return Err(Exit::new(FAILED, lost_message)),
        }
    }
}

/// Prints the key-value pair that represents ownership.
async fn print_owner_key(session: &Session, key: &Bytes, lost_message: &str) -> Result<(), Exit> {
    let request = RangeRequest { key: key.clone(), ..RangeRequest::default() };
    let response = session.client.call(Retry::Allowed, &request).await?;
    if response.kvs.is_empty() {
        return Err(Exit::new(FAILED, lost_message));
    }
    session.print(&Output::Range(&response))
}

/// `lock NAME [COMMAND ...]`.
pub(super) async fn lock(session: &Session, args: LockArgs) -> Result<(), Exit> {
    let name = args.name.map(arg_bytes).ok_or_else(|| {
        Exit::bad_args("lock takes a lock name argument and an optional command to execute")
    })?;
    let command = args.command;
    let lease = lease::grant_new(session, args.ttl).await?;
    let stage = Cell::<Stage>::default();
    let work = async {
        let connection = session.client.dial().await?;
        let request = LockRequest { name, lease };
        let response = unary::send(connection, &request).await?;
        if command.is_empty() {
            stage.set(Stage::Held);
            print_owner_key(session, &response.key, "lock lost on init").await?;
            std::future::pending::<()>().await;
        }
        let revision = response.header.map_or(0, |header| header.revision);
        let code = run_command(&command, &response.key, revision, &stage).await?;
        let request = UnlockRequest { key: response.key };
        let unlocked = session.client.call(Retry::Never, &request).await;
        if code == 0 {
            unlocked.map(drop).map_err(Exit::from)
        } else {
            Err(Exit::new(code, format!("exit status {code}")))
        }
    };
    let result = while_held(session, (lease, args.ttl), "session expired", &stage, work).await;
    lease::try_revoke(session, lease).await;
    result.map(drop)
}

/// A process group that ends when this is dropped, or when this process is killed.
struct Group {
    id: Pid,
    /// Kills the group when its input closes. Until it is reaped, the ID cannot be reused.
    _leader: Child,
}

impl Group {
    fn new() -> std::io::Result<Self> {
        let mut leader = Command::new("/bin/sh");
        // The kernel would stop the group, with the lock held, if it asked at the terminal.
        let script = "trap '' HUP INT TERM
            trap 'echo Error: the command of a lock cannot ask at the terminal >&2; kill -s KILL 0' TTIN TTOU
            read -r line; kill -s KILL 0";
        leader.args(["-c", script]);
        let leader = leader.stdin(Stdio::piped()).process_group(0).spawn()?;
        let id = leader.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        Ok(Self { id: id.expect("it has not been reaped"), _leader: leader })
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        let _ = kill_process_group(self.id, Signal::KILL);
    }
}

/// Runs a command to completion and returns its exit code. Nothing in its process group outlives the call.
async fn run_command(
    command: &[OsString],
    key: &Bytes,
    revision: i64,
    stage: &Cell<Stage>,
) -> Result<u8, Exit> {
    let [program, arguments @ ..] = command else { return Ok(0) };
    let key = String::from_utf8_lossy(key.chunk()).into_owned();
    let group =
        Group::new().map_err(|error| Exit::new(FAILED, format!("cannot run /bin/sh: {error}")))?;
    // Ctrl-Z would stop the renewals, but not the command.
    let _ignored = signal(SignalKind::from_raw(Signal::TSTP.as_raw()));
    stage.set(Stage::Running(group.id));
    let status = Command::new(program)
        .process_group(group.id.as_raw_nonzero().get())
        .args(arguments)
        .env(KEY_VARIABLE, key)
        .env(REVISION_VARIABLE, revision.to_string())
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .status()
        .await
        .map_err(|error| Exit::new(FAILED, format!("cannot run {}: {error}", program.display())))?;
    stage.set(Stage::Waiting);
    Ok(status.code().map_or(FAILED, |code| u8::try_from(code).unwrap_or(FAILED)))
}

/// `elect NAME VALUE` and `elect --listen NAME`.
pub(super) async fn elect(session: &Session, args: ElectArgs) -> Result<(), Exit> {
    let operands: Vec<Bytes> = args.args.into_iter().map(arg_bytes).collect();
    match (operands.as_slice(), args.listen) {
        ([name], true) => observe(session, name.clone()).await,
        ([_], false) => Err(Exit::bad_args("no proposal argument but -l not set")),
        ([_, _], true) => Err(Exit::bad_args("proposal given but -l is set")),
        ([name, value], false) => campaign(session, name.clone(), value.clone(), args.ttl).await,
        _ => Err(Exit::bad_args(
            "elect takes one election name argument and an optional proposal argument",
        )),
    }
}

async fn campaign(session: &Session, name: Bytes, value: Bytes, ttl: i64) -> Result<(), Exit> {
    let lease = lease::grant_new(session, ttl).await?;
    let mut leader: Option<LeaderKey> = None;
    let stage = Cell::<Stage>::default();
    let work = async {
        let connection = session.client.dial().await?;
        let request = CampaignRequest { name, lease, value };
        let response = unary::send(connection, &request).await?;
        let key = response.leader.as_ref().map(|leader| leader.key.clone()).unwrap_or_default();
        leader = response.leader;
        stage.set(Stage::Held);
        print_owner_key(session, &key, "leadership lost on init").await?;
        std::future::pending::<Result<(), Exit>>().await
    };
    let result = while_held(session, (lease, ttl), "elect: session expired", &stage, work).await;
    if leader.is_some() && matches!(result, Ok(Outcome::Signaled)) {
        let request = ResignRequest { leader };
        session.client.call(Retry::Never, &request).await?;
    }
    lease::try_revoke(session, lease).await;
    result.map(drop)
}

async fn observe(session: &Session, name: Bytes) -> Result<(), Exit> {
    let mut signals = StopSignals::new().map_err(|error| Exit::new(FAILED, error.to_string()))?;
    let connection = session.client.dial().await?;
    let print_leaders = async {
        let request = LeaderRequest { name };
        let mut leaders = ElectionClient::new(connection).observe(request).await?.into_inner();
        while let Some(leader) = leaders.message().await? {
            let kvs = leader.kv.into_iter().collect();
            let response = RangeResponse { header: leader.header, kvs, ..RangeResponse::default() };
            session.print(&Output::Range(&response))?;
        }
        Err(Exit::new(FAILED, "elect: observer lost"))
    };
    tokio::select! {
        result = print_leaders => result,
        _ = signals.wait() => Ok(()),
    }
}
