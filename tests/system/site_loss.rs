//! Repeated site losses under load, each followed by a promotion and a failback on the same cluster. In
//! `automatic`, a tiebreaker takes the operator's place.
//!
//! `TRIPOD_SITE_LOSSES=50 cargo test --test system site_loss -- --nocapture` is the long run.

mod automatic;
mod client;
mod deployment;
mod load;
mod verify;

use std::{
    path::Path,
    process::Stdio,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use tripod::centers::protocol::{MemberReport, Phase};
use tripod_test_support::{
    consistency::sleep_between,
    namespaces,
    process::run,
    random::{Random, env_number, seed},
    recovery::{is_promotable, is_settled},
    wait::eventually,
};

use self::{
    deployment::{Deployment, FIRST_SITE, Failover, REMOTE_SITE, VOTERS},
    load::{Load, Write, Writer},
    verify::{Outcome, Timeline},
};

/// Default for `TRIPOD_SITE_LOSSES`: one round with a power cut and one with a partition.
const ROUNDS: u64 = 2;
/// Timeout for each condition that a round waits for.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Runs of `failback` that may fail, because a member on a busy machine can miss its timeout.
const ATTEMPTS_MAX: usize = 3;
/// Each member's writers. Their pauses leave CPU time for seven unoptimized members, but keep site writes
/// in flight.
const WRITERS: [Writer; 2] =
    [(Some("quorum"), Duration::from_millis(40)), (Some("site"), Duration::from_millis(5))];
const PROMOTE: &str = "promote remote --confirm beijing";

/// What happens to one remote member when the first site is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RemoteFault {
    None,
    /// It loses power and restarts before the promotion.
    Restart,
    /// It loses power and returns after the promotion, unfenced.
    MissPromotion,
    /// It restarts with an empty disk before the promotion.
    LoseDisk,
}

/// The faults of one round.
#[derive(Clone, Copy, Debug)]
struct Faults {
    /// Whether the first site loses power. Otherwise it keeps running behind the partition.
    is_power_cut: bool,
    remote: RemoteFault,
    /// Index of the remote member that has that fault.
    victim: usize,
    /// The delay after which the first `promote` is killed.
    kill_promote: Option<Duration>,
    kill_failback: Option<Duration>,
}

impl Faults {
    fn choose(round: u64, random: &mut Random) -> Self {
        use RemoteFault::{LoseDisk, MissPromotion, Restart};
        let mut kill = |from_ms, to_ms| {
            let delay = Duration::from_millis(random.between(from_ms, to_ms).unsigned_abs());
            random.chance(40).then_some(delay)
        };
        // `promote` spends its first second waiting for the lost site.
        let (kill_promote, kill_failback) = (kill(950, 1_600), kill(0, 2_500));
        Self {
            is_power_cut: round % 3 != 2,
            remote: *random.pick(&[RemoteFault::None, Restart, MissPromotion, LoseDisk]),
            victim: REMOTE_SITE.start + random.below(REMOTE_SITE.len()),
            kill_promote,
            kill_failback,
        }
    }
}

/// One site loss, promotion and failback.
struct Round<'a> {
    deployment: &'a mut Deployment,
    load: Load,
    faults: Faults,
    random: Random,
}

impl Round<'_> {
    /// Waits until every member knows the complete ack set and every voter accepts site writes.
    /// Returns the cluster ID.
    async fn wait_until_healthy(&self) -> Result<u64> {
        let (started, mut cluster_id) = (Instant::now(), 0);
        for machine in &self.deployment.machines {
            eventually("a complete ack set", TIMEOUT, || async {
                let report = machine.report().await?;
                let confirmers = report.raft.as_ref().map_or(0, |raft| raft.ack_set.len());
                ensure!(report.has_data && confirmers == REMOTE_SITE.len(), "{report:?}");
                Ok(())
            })
            .await?;
        }
        for (index, machine) in self.deployment.machines[VOTERS].iter().enumerate() {
            let is_new =
                |write: &Write| write.member == index && write.is_site && write.sent > started;
            let description = format!("a site write through {}", machine.name);
            cluster_id = self.load.wait_for(&description, is_new).await?.cluster_id;
        }
        Ok(cluster_id)
    }

    /// Cuts the WAN to one remote member after another, so that their logs end at different
    /// entries. The first site then acknowledges writes that none of them has.
    async fn lose_first_site(&mut self) -> Result<()> {
        let first = self.random.below(REMOTE_SITE.len());
        for index in REMOTE_SITE.cycle().skip(first).take(REMOTE_SITE.len()) {
            sleep_between(0, 150, &mut self.random).await;
            self.deployment.machines[index].cut_wan()?;
        }
        let cut = Instant::now();
        let is_doomed = |write: &Write| FIRST_SITE.contains(&write.member) && write.sent > cut;
        self.load.wait_for("a quorum write behind the partition", is_doomed).await?;
        if self.faults.is_power_cut {
            self.deployment.cut_power(FIRST_SITE)?;
        }
        let Faults { remote, victim, .. } = self.faults;
        if remote != RemoteFault::None {
            self.deployment.cut_power(victim..victim + 1)?;
        }
        let machine = &mut self.deployment.machines[victim];
        if remote == RemoteFault::LoseDisk {
            machine.replace_disk()?;
        }
        if remote != RemoteFault::MissPromotion {
            machine.start()?;
        }
        Ok(())
    }

    /// Waits until every remote member that is up with its data satisfies `condition`.
    async fn wait_for_remote_site(&self, condition: fn(&MemberReport) -> bool) -> Result<()> {
        let Faults { remote, victim, .. } = self.faults;
        let is_up = |index: &usize| {
            *index != victim || matches!(remote, RemoteFault::None | RemoteFault::Restart)
        };
        for index in REMOTE_SITE.filter(is_up) {
            eventually("a remote member that is ready for a promotion", TIMEOUT, || async {
                let report = self.deployment.machines[index].report().await?;
                ensure!(condition(&report), "{report:?}");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Starts `tripod center ARGS` and kills it after `delay`.
    async fn interrupt_command(&self, args: &str, delay: Duration) -> Result<()> {
        let mut command = self.deployment.center(args);
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
        tokio::time::sleep(delay).await;
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    /// Runs `tripod center ARGS` to completion.
    async fn run_command(&self, args: &str) -> Result<()> {
        let mut command = self.deployment.center(args);
        self.deployment.record(&tokio::task::spawn_blocking(move || run(&mut command)).await??)
    }

    async fn promote(&self) -> Result<()> {
        if let Some(delay) = self.faults.kill_promote {
            self.interrupt_command(PROMOTE, delay).await?;
            self.wait_for_remote_site(is_settled).await?;
        }
        self.run_command(PROMOTE).await
    }

    async fn fail_back(&self) -> Result<()> {
        if let Some(delay) = self.faults.kill_failback {
            self.interrupt_command("failback", delay).await?;
        }
        for _ in 1..ATTEMPTS_MAX {
            match self.run_command("failback").await {
                Ok(()) => return Ok(()),
                Err(error) => eprintln!("retrying after: {error:#}"),
            }
        }
        self.run_command("failback").await
    }

    /// Brings every member back, and waits until the first site has fenced itself.
    async fn restore_first_site(&mut self) -> Result<()> {
        if self.faults.remote == RemoteFault::LoseDisk {
            // It may have exited because its data is missing. systemd would start it again.
            self.deployment.machines[self.faults.victim].kill()?;
        }
        // A cold start before the WAN is back must wait at the gate.
        let starts_first = self.random.chance(50);
        if starts_first {
            self.deployment.machines[FIRST_SITE]
                .iter_mut()
                .try_for_each(|machine| machine.start())?;
            self.wait_for_first_site(|_| true).await?;
            sleep_between(0, 1_500, &mut self.random).await;
        }
        // The victim's link heals first. If it missed the promotion, the old epoch may reach it.
        let others = REMOTE_SITE.filter(|index| *index != self.faults.victim);
        for index in [self.faults.victim].into_iter().chain(others) {
            self.deployment.machines[index].heal_wan()?;
            self.deployment.machines[index].start()?;
            sleep_between(0, 200, &mut self.random).await;
        }
        self.deployment.machines.iter_mut().try_for_each(|machine| machine.start())?;
        self.wait_for_first_site(|phase| phase == Phase::Fenced).await
    }

    async fn wait_for_first_site(&self, is_expected: impl Fn(Phase) -> bool) -> Result<()> {
        for machine in &self.deployment.machines[FIRST_SITE] {
            eventually("the return of the first site", TIMEOUT, || async {
                let report = machine.report().await?;
                ensure!(is_expected(report.phase), "{report:?}");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    async fn run(mut self) -> Result<(Vec<Write>, Timeline)> {
        let old_cluster_id = self.wait_until_healthy().await?;
        sleep_between(200, 800, &mut self.random).await;
        self.lose_first_site().await?;
        let lost = Instant::now();
        self.wait_for_remote_site(is_promotable).await?;

        let promoting = Instant::now();
        self.promote().await?;
        let is_promoted = |write: &Write| write.cluster_id != old_cluster_id;
        let first_write = self.load.wait_for("a write in the new epoch", is_promoted).await?;
        self.restore_first_site().await?;

        let failing_back = Instant::now();
        self.fail_back().await?;
        let failback = failing_back..Instant::now();
        self.wait_until_healthy().await?;
        let timeline = Timeline {
            old_cluster_id,
            power_cut: self.faults.is_power_cut.then_some(lost),
            promotion: promoting..first_write.acknowledged,
            is_promotion_killed: self.faults.kill_promote.is_some(),
            failback,
        };
        Ok((self.load.finish().await, timeline))
    }
}

async fn run_rounds(deployment: &mut Deployment, rounds: u64, seed: u64) -> Result<()> {
    let (mut random, mut outcomes) = (Random::new(seed), Vec::<Outcome>::new());
    for number in 1..=rounds {
        let (started, faults) = (Instant::now(), Faults::choose(number, &mut random));
        eprintln!("site loss {number}: {faults:?}");
        let prefix = format!("round/{number:04}/");
        let load = Load::start(deployment, &prefix, &WRITERS);
        let round = Round { deployment, load, faults, random: random.fork() };
        let context = || format!("seed {seed}, round {number}");
        let (writes, timeline) = round.run().await.with_context(context)?;
        let outcome = verify::round(deployment, &prefix, &writes, &timeline).await;
        let outcome = outcome.with_context(context)?;
        eprintln!("site loss {number}: {outcome}; took {:.1?}", started.elapsed());
        outcomes.push(outcome);
        deployment.delete_old_data()?;
    }
    verify::earlier_rounds(deployment, &outcomes).await?;
    eprintln!("{}", verify::summary(&outcomes));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn site_writes_survive_repeated_site_losses() -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    let (seed, rounds) = (seed(), env_number("TRIPOD_SITE_LOSSES").unwrap_or(ROUNDS));
    eprintln!("site loss: TRIPOD_TEST_SEED={seed} TRIPOD_SITE_LOSSES={rounds}");
    let mut deployment = Deployment::start(Failover::ByOperator)?;
    let result = run_rounds(&mut deployment, rounds, seed).await;
    if result.is_err() {
        deployment.save_logs(&Path::new(env!("CARGO_TARGET_TMPDIR")).join("site-loss"))?;
    }
    result
}
