//! Searches for inputs that cost a member or an agent much more than their sender.
//!
//! Attacks are generated from the OpenAPI schemas ([`objects`], [`history`]) and from the ports and
//! protocols ([`connections`]). [`products`] combines objects. Each attack is measured on a real member with a limit of 1 GiB and a real agent,
//! beside an innocent writer. CI runs a sample; see `tests/system/README.md` for the full run.
//!
//! The costs include those of the innocent writer, and memory that an earlier attack has left to the
//! allocator is not counted again.

mod agent;
mod connections;
mod history;
mod innocent;
mod kinds;
mod objects;
mod products;

use std::{
    cell::Cell,
    fs,
    net::Ipv4Addr,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use tripod_proto::etcdserverpb::{
    AlarmRequest, CompactionRequest, DefragmentRequest, StatusRequest, alarm_request::AlarmAction,
};
use tripod_test_support::{
    auth,
    client::Client,
    cluster::START_TIMEOUT,
    random::env_number,
    target::{mib, size},
    tenants::Fixture,
    wait,
};

use self::agent::Agent;

const LIMIT_BYTES: u64 = 1 << 30;
/// Number of attacks that the report lists for each cost.
const WORST: usize = 8;

/// What one attack cost the member and the agent together.
#[derive(Debug)]
struct Cost {
    attack: String,
    sent_bytes: u64,
    /// The peaks of their resident memory above that at the start.
    memory_bytes: u64,
    cpu_us: u64,
    disk_bytes: u64,
    /// Of the innocent writer.
    p99: Duration,
    slowest: Duration,
    /// How long a new connection to the store then waited for its first response.
    connection_delay: Duration,
    /// How long another tenant's change then waited for the controllers.
    controller_delay: Duration,
}

/// A member and an agent under attack.
struct Search {
    fixture: Fixture,
    agent: Agent,
    /// The size of the store from which its history is compacted between attacks.
    store_bytes_max: i64,
    /// The token of root, once authentication is enabled.
    token: String,
    quiet_p99: Duration,
    /// Of the member, of the agent with its `nft`, and of `nft` alone.
    peak_bytes: [u64; 3],
    costs: Vec<Cost>,
    failures: Vec<String>,
}

/// Sends Kubernetes requests as some user, and counts their bytes.
struct Attacker<'a> {
    fixture: &'a Fixture,
    user: String,
    sent_bytes: Cell<u64>,
}

impl<'a> Attacker<'a> {
    fn new(fixture: &'a Fixture, user: String) -> Self {
        Self { fixture, user, sent_bytes: Cell::new(0) }
    }

    fn tenant(fixture: &'a Fixture, namespace: &str) -> Self {
        Self::new(fixture, format!("system:serviceaccount:{namespace}:default"))
    }

    /// Returns whether the request succeeded. The member may refuse anything. `media_type` is that of
    /// the body, or without one that of the response, after `application/`.
    async fn send(&self, method: &str, path: &str, media_type: &str, body: &str) -> bool {
        self.sent_bytes.set(self.sent_bytes.get() + 200 + body.len() as u64);
        let media_type = format!("application/{media_type}");
        let header = if body.is_empty() { "accept" } else { "content-type" };
        let mut headers = vec![("impersonate-user", &*self.user), (header, &media_type)];
        let is_node = self.user.starts_with("system:node:");
        headers.extend(is_node.then_some(("impersonate-group", "system:nodes")));
        let address = (Ipv4Addr::LOCALHOST, self.fixture.port.number).into();
        let response = self.fixture.kube.request_text(address, method, path, &headers, body).await;
        response.is_ok_and(|response| response.status < 300)
    }
}

/// Removes an object as an administrator, so that attacks are measured one by one.
async fn remove(fixture: &Fixture, path: &str) {
    let (null, release) =
        (serde_json::Value::Null, serde_json::json!({ "metadata": { "finalizers": null } }));
    let _ = fixture.send(&[], "DELETE", &format!("{path}?gracePeriodSeconds=0"), &null).await;
    let _ = fixture.send(&[], "PATCH", path, &release).await;
}

/// Returns the number after `name` in a file of `/proc/PID`.
fn proc_number(pid: u32, file: &str, name: &str) -> Result<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/{file}"))?;
    let line = text.lines().find_map(|line| line.strip_prefix(name)).context("it has ended")?;
    Ok(line.split_whitespace().next().unwrap_or_default().parse()?)
}

/// Returns the CPU time in microseconds, with that of children that have ended, and the bytes written to disk.
fn totals(pid: u32) -> Result<(u64, u64)> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let times = stat.rsplit_once(')').context("no name")?.1.split_whitespace().skip(11).take(4);
    let ticks: u64 = times.map(str::parse::<u64>).sum::<Result<_, _>>()?;
    Ok((ticks * 10_000, proc_number(pid, "io", "write_bytes:")?))
}

/// Returns `count` of `items`, evenly spread, or all of them in a full run. `TRIPOD_ATTACKS`
/// overrides the count, `TRIPOD_TEST_SEED` moves the sample, and `TRIPOD_ATTACK` selects
/// the names that contain one of its parts between `|`. `TRIPOD_ATTACKS_DONE` resumes a run.
fn sample<T>(mut items: Vec<T>, count: usize, name: fn(&T) -> &str) -> Vec<T> {
    let part = std::env::var("TRIPOD_ATTACK").unwrap_or_default();
    items.retain(|item| part.split('|').any(|part| name(item).contains(part)));
    let number = |name| env_number(name).and_then(|number| usize::try_from(number).ok());
    let count = number("TRIPOD_ATTACKS").unwrap_or(size(count, usize::MAX));
    let stride = items.len().div_ceil(count).max(1);
    let first = number("TRIPOD_TEST_SEED").unwrap_or(0) % stride;
    let done = number("TRIPOD_ATTACKS_DONE").unwrap_or(0);
    items.into_iter().skip(first).step_by(stride).skip(done).collect()
}

impl Search {
    /// Call it only in the namespaces of [`tripod_test_support::namespaces::enter`].
    async fn start(flags: &[&str]) -> Result<Self> {
        let flags = [flags, &["--allow-anonymous-admin"]].concat();
        let fixture = Fixture::start_with(&flags, LIMIT_BYTES).await?;
        let agent = Agent::start(&fixture).await?;
        let (token, quiet_p99, peak_bytes, costs, failures) = Default::default();
        let store_bytes_max = 256 << 20;
        let mut search =
            Self { fixture, agent, store_bytes_max, token, quiet_p99, peak_bytes, costs, failures };
        search.fixture.assert_others_are_served("before").await?;
        let wait = async |_: &Fixture| {
            tokio::time::sleep(Duration::from_secs(2)).await;
            Ok(0)
        };
        search.measure("nothing".to_owned(), wait).await?;
        search.quiet_p99 = search.costs.pop().context("the cluster fails by itself")?.p99;
        Ok(search)
    }

    fn client(&self) -> Client {
        Client::with_timeout(&self.fixture.cluster.members[0].client_url(), START_TIMEOUT)
    }

    /// Gets a new token. A flood of logins may still fill the queue.
    async fn log_in(&mut self) -> Result<()> {
        let client = self.client();
        let login = || async { Ok(auth::login(&client, "root", auth::ROOT_PASSWORD).await?) };
        self.token = wait::eventually("a login", START_TIMEOUT * 6, login).await?;
        Ok(())
    }

    fn as_root<T>(&self, message: T) -> tonic::Request<T> {
        auth::with_token(&self.token, message)
    }

    /// Removes the store's history.
    async fn make_room(&self) -> Result<()> {
        let client = self.client();
        let status = client.maintenance().status(self.as_root(StatusRequest::default())).await?;
        let revision = status.into_inner().header.context("no header")?.revision;
        // The member may have compacted it itself.
        let _ =
            client.kv().compact(self.as_root(CompactionRequest { revision, physical: true })).await;
        client.maintenance().defragment(self.as_root(DefragmentRequest::default())).await?;
        Ok(())
    }

    /// Returns the peaks of the member's and the agent's resident memory since `clear_refs`, unless one
    /// exceeds the limit. That of `nft` is added to the agent's, even if they did not coincide.
    fn check_peaks(&mut self, pids: [u32; 2]) -> Result<[u64; 2]> {
        let [member, agent] = pids.map(|pid| proc_number(pid, "status", "VmHWM:"));
        let nft = self.agent.take_nft_peak();
        let peaks =
            [member.context("the member")? << 10, (agent.context("the agent")? << 10) + nft, nft];
        for (index, name) in ["the member", "the agent", "nft"].into_iter().enumerate() {
            let peak = peaks[index];
            ensure!(peak < LIMIT_BYTES, "{name} took {} MiB; nft took {}", mib(peak), mib(nft));
            self.peak_bytes[index] = self.peak_bytes[index].max(peak);
        }
        Ok([peaks[0], peaks[1]])
    }

    /// Lets the next attack find room. It would otherwise only be refused.
    async fn recover(&self) -> Result<()> {
        let client = self.client();
        let status = client.maintenance().status(self.as_root(StatusRequest::default())).await?;
        if status.into_inner().db_size > self.store_bytes_max {
            self.make_room().await?;
        }
        let alarms = client.maintenance().alarm(self.as_root(AlarmRequest::default())).await?;
        for alarm in alarms.into_inner().alarms {
            let (action, member_id) = (AlarmAction::Deactivate.into(), alarm.member_id);
            let request = AlarmRequest { action, member_id, alarm: alarm.alarm };
            client.maintenance().alarm(self.as_root(request)).await?;
        }
        // What the attacks store on purpose can keep it short.
        let _ = wait::eventually("free memory", Duration::from_secs(5), || async {
            ensure!(self.fixture.resident_bytes()? < LIMIT_BYTES / 2);
            Ok(())
        })
        .await;
        Ok(())
    }

    /// Waits until the controllers act on a change of another tenant. They share one thread, which the last
    /// attack may still keep busy. If it does for long, the member is restarted and [`Search::finish`] fails.
    async fn check_controllers(&mut self) -> Result<()> {
        let (fixture, started) = (&self.fixture, Instant::now());
        let path = "/apis/apps/v1/namespaces/before/deployments/a";
        let change = serde_json::json!({ "spec": { "revisionHistoryLimit": self.costs.len() } });
        let is_observed = wait::eventually("the controllers", START_TIMEOUT * 3, || async {
            let found = fixture.kube.call(fixture.port.number, "PATCH", path, &change).await?;
            ensure!(found["status"]["observedGeneration"] == found["metadata"]["generation"]);
            Ok(())
        })
        .await;
        let Some(cost) = self.costs.last_mut() else { return is_observed };
        cost.controller_delay = started.elapsed();
        if let Err(error) = is_observed {
            eprintln!("{}: FAILED: {error:#}", cost.attack);
            self.failures.push(cost.attack.clone());
            self.fixture.restart().await?;
        }
        Ok(())
    }

    /// Runs `run`, which returns the bytes that it sent. If the member or the agent exceeds the limit,
    /// or if an alarm is raised or a write of the innocent client fails, both are restarted and
    /// [`Search::finish`] fails.
    async fn measure(
        &mut self,
        attack: String,
        run: impl AsyncFnOnce(&Fixture) -> Result<u64>,
    ) -> Result<()> {
        self.recover().await?;
        self.check_controllers().await?;
        let cost = match self.cost(attack.clone(), run).await {
            Ok(cost) => cost,
            Err(error) => {
                eprintln!("{attack}: FAILED: {error:#}");
                self.failures.push(attack);
                // With an alarm, the member would not become healthy again. It may also have ended.
                let _ = self.recover().await;
                self.fixture.restart().await?;
                return self.agent.restart();
            }
        };
        let Cost { attack, sent_bytes, memory_bytes, p99, slowest, connection_delay, .. } = &cost;
        eprintln!(
            "{attack}: {sent_bytes} bytes take {} MiB; p99 {p99:.1?}; slowest {slowest:.1?}; new connection {connection_delay:.1?}",
            mib(*memory_bytes)
        );
        self.costs.push(cost);
        Ok(())
    }

    async fn cost(
        &mut self,
        attack: String,
        run: impl AsyncFnOnce(&Fixture) -> Result<u64>,
    ) -> Result<Cost> {
        let (pids, client) =
            ([self.fixture.cluster.members[0].pid()?, self.agent.pid()], self.client());
        let mut before = Vec::new();
        // An attack can have its effect after its last request, so the peak since then counts too.
        self.check_peaks(pids)?;
        for pid in pids {
            fs::write(format!("/proc/{pid}/clear_refs"), "5")?;
            before.push((totals(pid)?, proc_number(pid, "status", "VmRSS:")? << 10));
        }
        let port = self.fixture.cluster.members[0].client_port();
        let sent = innocent::beside(port, self.token.clone(), run(&self.fixture)).await;
        let (mut memory_bytes, mut cpu_us, mut disk_bytes) = (0, 0, 0);
        let peaks = self.check_peaks(pids)?;
        for (index, (started, resident)) in before.into_iter().enumerate() {
            let ended = totals(pids[index])?;
            memory_bytes += peaks[index].saturating_sub(resident);
            (cpu_us, disk_bytes) = (cpu_us + ended.0 - started.0, disk_bytes + ended.1 - started.1);
        }
        let (sent_bytes, latencies) = sent?;
        // This is a new connection, which may wait until the member has drained those of a flood.
        let list = || async {
            Ok(client.maintenance().alarm(self.as_root(AlarmRequest::default())).await?)
        };
        let connecting = Instant::now();
        let alarms =
            wait::eventually("the alarms", START_TIMEOUT * 6, list).await?.into_inner().alarms;
        ensure!(alarms.is_empty(), "{alarms:?}");
        let p99 = latencies.get(latencies.len() * 99 / 100).copied().unwrap_or_default();
        Ok(Cost {
            attack,
            sent_bytes,
            memory_bytes,
            cpu_us,
            disk_bytes,
            p99,
            slowest: latencies.last().copied().unwrap_or_default(),
            connection_delay: connecting.elapsed(),
            controller_delay: Duration::ZERO,
        })
    }

    /// Checks that the member serves tenants again, and prints the worst attacks.
    async fn finish(mut self) -> Result<()> {
        self.recover().await?;
        wait::eventually("free memory", START_TIMEOUT * 3, || async {
            ensure!(!self.fixture.text("/metrics").await?.contains("tripod_memory_pressure 2"));
            Ok(())
        })
        .await?;
        self.check_controllers().await?;
        self.fixture.assert_others_are_served("after").await?;
        self.agent.assert_runs_pods(&self.fixture).await?;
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
        list("Seconds for the slowest innocent write", &|it| it.slowest.as_secs_f64());
        list("Seconds until the store served a new connection", &|it| {
            it.connection_delay.as_secs_f64()
        });
        list("Seconds until the controllers served another tenant", &|it| {
            it.controller_delay.as_secs_f64()
        });
        let (count, [member, agent, nft]) = (self.costs.len(), self.peak_bytes.map(mib));
        eprintln!(
            "\n{count} attacks; at most {member} MiB in the member and {agent} MiB in the agent; nft took {nft} MiB"
        );
        ensure!(self.failures.is_empty(), "these attacks succeeded: {:#?}", self.failures);
        self.fixture.cluster.close()
    }
}
