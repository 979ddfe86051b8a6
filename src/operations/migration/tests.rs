//! At most one side accepts writes, and no write is lost, whichever call of a command fails.

mod world;

use std::{rc::Rc, time::Duration};

use tripod_storage::migration::Step;

use self::world::{At, Call, Fault, Network, Process, Request, Then, keys};
use super::{
    Error, Migration, Outcome,
    error::Result,
    follower::Follower,
    sides::{Member as _, Target as _},
};

const BOTH_ACCEPTED: &str = "both sides have accepted a write";
const THENS: [Then; 4] = [Then::Killed, Then::Interrupted, Then::Fails, Then::CutOff];
/// Leaves etcd stopped, and the request that opens the new cluster on its way.
const KILLED_WHILE_OPENING: Run =
    (Command::CutOver, At::First(Call::Open), Fault::Unanswered(Request::Delayed, Then::Killed));

#[derive(Clone, Copy, Debug)]
enum Command {
    CutOver,
    Cancel,
    /// A cutover in the wrong order.
    OpenThenStop,
    /// A cancel in the wrong order.
    ResumeThenFence,
}

type Run = (Command, At, Fault);

async fn open_then_stop(migration: &Migration<Network, Network>) -> Result<Outcome> {
    let mut follower = Follower::connect(migration).await?;
    follower.catch_up().await?;
    let state = migration.fence().await?;
    let (revision, auth) = (state.revision(), (state.auth_revision, state.auth_enabled));
    let open = Step::Open { fence: state.fence, revision, auth, term: 0, leases: Vec::new() };
    migration.target.apply(&open).await?;
    follower.source.set_stopped(state.alarm_id(), true).await?;
    Ok(Outcome::CutOver { revision, pause: Duration::ZERO })
}

async fn resume_then_fence(migration: &Migration<Network, Network>) -> Result<Outcome> {
    let state = migration.target.state().await?;
    if let Some(revision) = state.opened_at() {
        return Err(Error::AlreadyOpen(revision));
    }
    migration.resume(&state).await?;
    migration.fence().await.map(|_| Outcome::Canceled)
}

/// Runs `command` as a new process. Returns `None` if that is killed.
async fn run(
    network: &Network,
    command: Command,
    fault: Option<(At, Fault)>,
) -> Option<Result<Outcome>> {
    let mut process = Process::default();
    process.fault = fault;
    let (kill, signal) = (Rc::clone(&process.kill), Rc::clone(&process.signal));
    network.0.borrow_mut().process = process;
    let migration = Migration {
        source: network.clone(),
        target: network.clone(),
        temp_dir: std::env::temp_dir(),
        without_v2: false,
        retry_backoff: Duration::ZERO,
        on_progress: Box::new(drop),
    };
    let listen = || {
        network.0.borrow_mut().process.is_listening = true;
        Ok(async move {
            signal.notified().await;
            "interrupt"
        })
    };
    let command = Box::pin(async {
        match command {
            Command::CutOver => Box::pin(migration.cut_over(Duration::from_secs(60), listen)).await,
            Command::Cancel => Box::pin(migration.cancel()).await,
            Command::OpenThenStop => Box::pin(open_then_stop(&migration)).await,
            Command::ResumeThenFence => Box::pin(resume_then_fence(&migration)).await,
        }
    });
    tokio::select! {
        result = command => Some(result),
        () = kill.notified() => None,
    }
}

/// Plays `script`, delivers what it has delayed, and runs `last` without a fault. That must leave one
/// side with all writes. Returns whether each fault has happened.
async fn play(script: &[Run], last: Command) -> Result<bool, String> {
    let (network, mut has_happened) = (Network::new(), true);
    for &(command, at, fault) in script {
        assert!(has_happened, "{script:?} misses a fault before its last one");
        run(&network, command, Some((at, fault))).await;
        has_happened = network.0.borrow().process.fault.is_none();
    }
    network.0.borrow_mut().deliver();
    let result = run(&network, last, None).await.expect("nothing kills it");
    let world = network.0.borrow();
    let fail = |reason: &str| Err(format!("{reason}: {script:?}, then {last:?}: {result:?}"));
    let (survivor, accepts) = match &result {
        _ if world.have_both_accepted => return fail(BOTH_ACCEPTED),
        Ok(Outcome::CutOver { .. } | Outcome::AlreadyCutOver { .. })
        | Err(Error::AlreadyOpen(_)) => (&world.cluster, (false, true)),
        Ok(Outcome::Canceled) | Err(Error::NotBegun) => (&world.etcd, (true, false)),
        _ => return fail("the last command has not finished"),
    };
    if world.accepts != accepts {
        return fail("the side that the command names does not accept writes");
    }
    if keys(survivor) != world.acknowledged || survivor.lease(7).is_none() {
        return fail("a write is lost");
    }
    Ok(has_happened)
}

/// Plays `before`, and then `command` with `fault` at each of its calls in turn. Returns their number.
async fn sweep(
    before: &[Run],
    command: Command,
    fault: Fault,
    last: Command,
) -> Result<usize, String> {
    let mut calls = 0;
    while play(&[before, &[(command, At::Number(calls), fault)]].concat(), last).await? {
        calls += 1;
    }
    Ok(calls)
}

async fn sweep_cutover(last: Command) {
    for request in [Request::Lost, Request::Applied] {
        for then in THENS {
            let calls = sweep(&[], Command::CutOver, Fault::Unanswered(request, then), last).await;
            assert!(calls.unwrap() > 20);
        }
    }
}

#[tokio::test]
async fn cutover_that_fails_at_any_call_can_be_repeated() {
    sweep_cutover(Command::CutOver).await;
}

#[tokio::test]
async fn cutover_that_fails_at_any_call_can_be_canceled() {
    sweep_cutover(Command::Cancel).await;
}

#[tokio::test]
async fn recovery_can_be_killed_at_any_call_too() {
    let commands = [Command::CutOver, Command::Cancel];
    for (command, last) in commands.into_iter().flat_map(|it| commands.map(|last| (it, last))) {
        for request in [Request::Lost, Request::Applied] {
            let fault = Fault::Unanswered(request, Then::Killed);
            assert!(sweep(&[KILLED_WHILE_OPENING], command, fault, last).await.unwrap() > 5);
        }
    }
}

#[tokio::test]
async fn delayed_request_of_a_cutover_may_arrive_at_any_time() {
    for call in [Call::Fence, Call::Stop, Call::Open] {
        for then in THENS {
            let cutover =
                (Command::CutOver, At::First(call), Fault::Unanswered(Request::Delayed, then));
            for command in [Command::CutOver, Command::Cancel] {
                assert!(sweep(&[cutover], command, Fault::Arrival, command).await.unwrap() > 0);
            }
        }
    }
}

#[tokio::test]
async fn delayed_cancel_does_not_resume_etcd_during_a_later_cutover() {
    let cancel = (
        Command::Cancel,
        At::First(Call::Resume),
        Fault::Unanswered(Request::Delayed, Then::Killed),
    );
    let before = [KILLED_WHILE_OPENING, cancel];
    assert!(sweep(&before, Command::CutOver, Fault::Arrival, Command::CutOver).await.unwrap() > 0);
}

/// Tests the checks themselves.
#[tokio::test]
async fn wrong_orders_are_caught() {
    let killed = Fault::Unanswered(Request::Applied, Then::Killed);
    let error = sweep(&[], Command::OpenThenStop, killed, Command::Cancel).await.unwrap_err();
    assert!(error.starts_with(BOTH_ACCEPTED), "{error}");

    // This one does harm only if the delayed request arrives between its two steps.
    let (before, wrong) = (KILLED_WHILE_OPENING, Command::ResumeThenFence);
    let arrival_at_the_end = (wrong, At::Number(usize::MAX), Fault::Arrival);
    play(&[before, arrival_at_the_end], Command::Cancel).await.unwrap();
    let error = sweep(&[before], wrong, Fault::Arrival, Command::Cancel).await.unwrap_err();
    assert!(error.starts_with(BOTH_ACCEPTED), "{error}");
}
