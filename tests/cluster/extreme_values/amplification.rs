//! Searches for inputs that cost a member much more than their sender.
//!
//! Attacks are generated from the OpenAPI schemas ([`objects`]) and from the ports and protocols
//! ([`connections`]). Each is measured on a real member with a limit of 1 GiB, beside an innocent
//! writer. CI runs a sample; see `docs/multi-tenancy.md` for the full run.
//!
//! The costs include those of the innocent writer, and memory that an earlier attack has left to the
//! allocator is not counted again.

mod connections;
mod objects;

use std::{
    fs,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use tripod::etcd::proto::etcdserverpb::AlarmRequest;
use tripod_test_support::{
    client::Client,
    cluster::START_TIMEOUT,
    random::env_number,
    target::{mib, size},
};

use super::Fixture;

const LIMIT_BYTES: u64 = 1 << 30;
/// Number of attacks that the report lists for each cost.
const WORST: usize = 8;

/// What one attack cost the member.
#[derive(Debug)]
struct Cost {
    attack: String,
    sent_bytes: u64,
    /// The peak of its resident memory above that at the start.
    memory_bytes: u64,
    cpu_us: u64,
    disk_bytes: u64,
    /// Of the innocent writer.
    p99: Duration,
}

/// A member under attack.
struct Search {
    fixture: Fixture,
    quiet_p99: Duration,
    peak_bytes: u64,
    costs: Vec<Cost>,
    failures: Vec<String>,
}

/// Returns the number after `name` in a file of `/proc/PID`.
fn proc_number(pid: u32, file: &str, name: &str) -> Result<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/{file}"))?;
    let line = text.lines().find_map(|line| line.strip_prefix(name)).context("the member ended")?;
    Ok(line.split_whitespace().next().unwrap_or_default().parse()?)
}

/// Returns the CPU time in microseconds, and the bytes written to disk.
fn totals(pid: u32) -> Result<(u64, u64)> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let times = stat.rsplit_once(')').context("no name")?.1.split_whitespace().skip(11).take(2);
    let ticks: u64 = times.map(str::parse::<u64>).sum::<Result<_, _>>()?;
    Ok((ticks * 10_000, proc_number(pid, "io", "write_bytes:")?))
}

/// Returns `count` of `items`, evenly spread, or all of them in a full run. `TRIPOD_ATTACKS`
/// overrides the count, `TRIPOD_TEST_SEED` moves the sample, and `TRIPOD_ATTACK` selects
/// the names that contain one of its parts between `|`.
fn sample<T>(mut items: Vec<T>, count: usize, name: fn(&T) -> &str) -> Vec<T> {
    let part = std::env::var("TRIPOD_ATTACK").unwrap_or_default();
    items.retain(|item| part.split('|').any(|part| name(item).contains(part)));
    let number = |name| env_number(name).and_then(|number| usize::try_from(number).ok());
    let count = number("TRIPOD_ATTACKS").unwrap_or(size(count, usize::MAX));
    let stride = items.len().div_ceil(count).max(1);
    let first = number("TRIPOD_TEST_SEED").unwrap_or(0) % stride;
    items.into_iter().skip(first).step_by(stride).collect()
}

impl Search {
    async fn start() -> Result<Self> {
        let fixture = Fixture::start_with_memory_limit(LIMIT_BYTES).await?;
        let (quiet_p99, costs, failures) = Default::default();
        let mut search = Self { fixture, quiet_p99, peak_bytes: 0, costs, failures };
        search.fixture.assert_others_are_served("before").await?;
        let wait = async |_: &Fixture| {
            tokio::time::sleep(Duration::from_secs(2)).await;
            Ok(0)
        };
        search.measure("nothing".to_owned(), wait).await?;
        search.quiet_p99 = search.costs.remove(0).p99;
        Ok(search)
    }

    /// Runs `run`, which returns the bytes that it sent. If the member exceeds its limit, raises an
    /// alarm or fails a write of the innocent client, it is restarted and [`Search::finish`] fails.
    async fn measure(
        &mut self,
        attack: String,
        run: impl AsyncFnOnce(&Fixture) -> Result<u64>,
    ) -> Result<()> {
        let cost = match self.cost(attack.clone(), run).await {
            Ok(cost) => cost,
            Err(error) => {
                eprintln!("{attack}: FAILED: {error:#}");
                self.failures.push(attack);
                return self.fixture.restart().await;
            }
        };
        let Cost { attack, sent_bytes, memory_bytes, p99, .. } = &cost;
        eprintln!("{attack}: {sent_bytes} bytes take {} MiB; p99 {p99:.1?}", mib(*memory_bytes));
        self.costs.push(cost);
        Ok(())
    }

    async fn cost(
        &mut self,
        attack: String,
        run: impl AsyncFnOnce(&Fixture) -> Result<u64>,
    ) -> Result<Cost> {
        let member = &self.fixture.cluster.members[0];
        let (pid, client) =
            (member.pid()?, Client::with_timeout(&member.client_url(), START_TIMEOUT));
        client.put("innocent", "").await?;
        // Resets the kernel's record of the peak.
        fs::write(format!("/proc/{pid}/clear_refs"), "5")?;
        let (before, resident) = (totals(pid)?, proc_number(pid, "status", "VmRSS:")? << 10);
        let latencies = Arc::new(Mutex::new(Vec::new()));
        let (writer, recorded) = (client.clone(), Arc::clone(&latencies));
        let mut innocent = tokio::spawn(async move {
            loop {
                let started = Instant::now();
                if let Err(status) = writer.put("innocent", vec![0; 256]).await {
                    return status;
                }
                recorded.lock().expect("no holder panics").push(started.elapsed());
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
        let sent = tokio::select! {
            failed = &mut innocent => Err(anyhow::Error::from(failed?).context("the innocent write failed")),
            sent = run(&self.fixture) => sent,
        };
        innocent.abort();
        let peak = proc_number(pid, "status", "VmHWM:").context("the member ended")? << 10;
        ensure!(peak < LIMIT_BYTES, "the member took {} MiB", mib(peak));
        let sent_bytes = sent?;
        let alarms = client.maintenance().alarm(AlarmRequest::default()).await?.into_inner().alarms;
        ensure!(alarms.is_empty(), "{alarms:?}");
        self.peak_bytes = self.peak_bytes.max(peak);
        let (after, mut latencies) = (totals(pid)?, latencies.lock().expect("no holder panics"));
        latencies.sort();
        Ok(Cost {
            attack,
            sent_bytes,
            memory_bytes: peak.saturating_sub(resident),
            cpu_us: after.0 - before.0,
            disk_bytes: after.1 - before.1,
            p99: latencies.get(latencies.len() * 99 / 100).copied().unwrap_or_default(),
        })
    }

    /// Checks that the member serves tenants again, and prints the worst attacks.
    async fn finish(mut self) -> Result<()> {
        self.fixture.assert_recovers("after").await?;
        self.fixture.assert_no_panic()?;
        let quiet = self.quiet_p99;
        let mut list = |title: &str, figure: &dyn Fn(&Cost) -> f64| {
            self.costs.sort_by(|a, b| figure(b).total_cmp(&figure(a)));
            eprintln!("\n{title}");
            for cost in self.costs.iter().take(WORST) {
                eprintln!("{:10.1}  {}", figure(cost), cost.attack);
            }
        };
        let per_byte = |amount: u64, cost: &Cost| amount as f64 / cost.sent_bytes.max(1) as f64;
        list("Memory per byte sent", &|it| per_byte(it.memory_bytes, it));
        list("CPU microseconds per byte sent", &|it| per_byte(it.cpu_us, it));
        list("Disk writes per byte sent", &|it| per_byte(it.disk_bytes, it));
        list(&format!("The innocent p99, relative to {quiet:.1?}"), &|it| {
            it.p99.div_duration_f64(quiet)
        });
        eprintln!("\n{} attacks, at most {} MiB resident", self.costs.len(), mib(self.peak_bytes));
        ensure!(self.failures.is_empty(), "these attacks succeeded: {:#?}", self.failures);
        self.fixture.cluster.close()
    }
}

impl Fixture {
    /// Waits until memory is no longer short, and checks that a new tenant is served.
    async fn assert_recovers(&self, namespace: &str) -> Result<()> {
        tripod_test_support::wait::eventually("free memory", START_TIMEOUT * 3, || async {
            ensure!(!self.text("/metrics").await?.contains("tripod_memory_pressure 2"));
            Ok(())
        })
        .await?;
        self.assert_others_are_served(namespace).await
    }
}
