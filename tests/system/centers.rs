//! Follows docs/three-center.md on one machine: plans and deploys three centers, then fails them
//! one at a time.

use std::{
    fs,
    fs::File,
    io::{BufRead as _, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    sync::Mutex,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tripod_test_support::{binary::repository, latency, namespaces, wait::eventually_blocking};

/// Timeout for seven members to start or stop.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Duration of a center outage in seconds. Long enough for leadership to reach the planned center,
/// regardless of which member wins the first election.
const OUTAGE_S: &str = "14";

/// Inter-site round-trip time in the example manifest.
const INTER_SITE_RTT_MS: f64 = 30.0;
/// Sends a site-durable put to each URL argument and prints its latency.
const CURL_SITE_DURABLE_PUT: &str = r#"curl -sS --cacert $ETCDCTL_CACERT --cert $ETCDCTL_CERT --key $ETCDCTL_KEY \
    -H 'Tripod-Durability: site' -d '{"key":"Zm9v","value":"YmFy"}' -w '\ntook %{time_total}\n' "$@""#;

/// Only one `center up` can run per machine.
static SERIAL: Mutex<()> = Mutex::new(());

fn example() -> PathBuf {
    repository().join("examples/three-center/city.yaml")
}

/// A three-center cluster and its working directory.
struct CenterCluster {
    up: Child,
    dir: PathBuf,
    manifest: PathBuf,
    starts: usize,
}

impl CenterCluster {
    fn start(dir: &Path, manifest: PathBuf) -> Result<Self> {
        let up = Self::spawn(dir, &manifest)?;
        let mut cluster = Self { up, dir: dir.to_owned(), manifest, starts: 0 };
        cluster.wait()?;
        Ok(cluster)
    }

    fn spawn(dir: &Path, manifest: &Path) -> Result<Child> {
        let mut up = Command::new(env!("CARGO_BIN_EXE_tripod"));
        up.args(["center", "up"]).arg(manifest).current_dir(dir);
        let log = File::options().create(true).append(true).open(dir.join("up.log"))?;
        Ok(up.stdout(log.try_clone()?).stderr(log).spawn()?)
    }

    fn wait(&mut self) -> Result<()> {
        self.starts += 1;
        eventually_blocking("all members serve", TIMEOUT, || {
            let log = fs::read_to_string(self.dir.join("up.log"))?;
            ensure!(self.up.try_wait()?.is_none(), "'center up' exited: {log}");
            ensure!(log.matches("All members are ready").count() == self.starts, "{log}");
            Ok(())
        })
    }

    /// Sends SIGINT and expects a clean exit.
    fn stop(&mut self) -> Result<()> {
        let id = Pid::from_raw(i32::try_from(self.up.id())?).context("invalid pid")?;
        kill_process(id, Signal::INT)?;
        let status = eventually_blocking("'center up' exits", TIMEOUT, || {
            self.up.try_wait()?.context("still running")
        })?;
        ensure!(status.success(), "exited with {status}");
        Ok(())
    }

    fn restart(&mut self) -> Result<()> {
        self.stop()?;
        self.up = Self::spawn(&self.dir, &self.manifest)?;
        self.wait()
    }

    /// Builds `tripod ARGS` with the environment that the guide tells users to source.
    fn command(&self, args: &str) -> Command {
        let mut tripod = Command::new(env!("CARGO_BIN_EXE_tripod"));
        tripod.args(args.split(' ')).current_dir(&self.dir).envs(self.env_vars());
        tripod
    }

    fn env_vars(&self) -> Vec<(String, String)> {
        let env =
            fs::read_to_string(self.dir.join("tripod-centers/client/env")).unwrap_or_default();
        let env_vars = env.lines().filter_map(|line| line.split_once('='));
        env_vars.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    fn tripod(&self, args: &str) -> Result<Output> {
        Ok(self.command(args).output()?)
    }

    /// Runs the command from `page` that starts with `prefix`, verbatim.
    fn run_documented(&self, page: &str, prefix: &str) -> Result<String> {
        let text = fs::read_to_string(repository().join(page))?;
        let index = text.find(&format!("\n{prefix}")).context("command not found in the guide")?;
        let command = text[index..].split("\n```").next().unwrap_or_default();
        let bin_dir =
            Path::new(env!("CARGO_BIN_EXE_tripod")).parent().context("no parent directory")?;
        let path = format!("{}:{}", bin_dir.display(), std::env::var("PATH")?);
        let output = Command::new("sh")
            .args(["-c", command])
            .current_dir(&self.dir)
            .env("PATH", path)
            .envs(self.env_vars())
            .output()?;
        ensure!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Waits until the remote site has caught up and confirms a write.
    fn wait_for_site_durability(&self) -> Result<()> {
        eventually_blocking("remote site confirms a write", TIMEOUT, || {
            let response = self.run_documented("docs/three-center.md", "curl --cacert")?;
            ensure!(response.contains(r#""durability":"SITE""#), "{response}");
            Ok(())
        })
    }

    fn run_ok(&self, args: &str) -> Result<String> {
        let output = self.tripod(args)?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(output.status.success(), "tripod {args}: {stdout}{stderr}");
        Ok(stdout)
    }

    fn run_err(&self, args: &str) -> Result<String> {
        let output = self.tripod(args)?;
        ensure!(!output.status.success(), "tripod {args} unexpectedly succeeded");
        Ok(String::from_utf8_lossy(&output.stderr).into_owned())
    }
}

impl Drop for CenterCluster {
    fn drop(&mut self) {
        // Errors mean the process has already exited. Its members exit with it.
        let _ = self.up.kill();
        let _ = self.up.wait();
    }
}

/// Pauses the remote site under load. Site-durable writes must fail and raise an alarm, and the
/// cluster must recover afterwards.
fn check_remote_pause_and_recovery(cluster: &CenterCluster) -> Result<()> {
    let alarms = || cluster.run_ok("ctl alarm list");
    let mut drill = cluster.command("center drill remote --fault pause --seconds 12");
    let mut drill = drill.stdout(Stdio::null()).spawn()?;
    eventually_blocking("an unconfirmed write", TIMEOUT, || {
        let response = cluster.run_documented("docs/three-center.md", "curl --cacert")?;
        ensure!(response.contains("the write has taken effect at revision"), "{response}");
        Ok(())
    })?;
    eventually_blocking("an alarm", TIMEOUT, || {
        let raised = alarms()?;
        ensure!(raised.contains("alarm:REMOTE"), "{raised}");
        Ok(())
    })?;
    // While the alarm is active, site-durable writes are rejected before they take effect.
    let rejected = cluster.run_documented("docs/three-center.md", "curl --cacert")?;
    ensure!(rejected.contains("the remote site is not confirming writes"), "{rejected}");
    cluster.run_ok("ctl put meanwhile here")?;
    ensure!(drill.wait()?.success(), "the drill failed");
    eventually_blocking("alarm clears", TIMEOUT, || {
        let raised = alarms()?;
        ensure!(raised.is_empty(), "{raised}");
        Ok(())
    })?;
    cluster.wait_for_site_durability()?;
    eventually_blocking("all members catch up", TIMEOUT, || {
        let status = cluster.run_ok("center status")?;
        let caught_up = status.lines().filter(|line| line.trim_end().ends_with(" 0"));
        ensure!(caught_up.count() == 7, "{status}");
        Ok(())
    })
}

/// Sends back-to-back writes on one connection through each member of the primary site. Each must
/// wait for at least one inter-site round trip.
#[test]
fn site_durable_write_waits_for_remote_site() -> Result<()> {
    let _serial = SERIAL.lock();
    if !namespaces::enter()? {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let mut cluster = CenterCluster::start(dir.path(), example())?;
    wait_for_preferred_leader(&cluster)?;
    cluster.wait_for_site_durability()?;
    for address in ["10.81.1.1", "10.81.1.2", "10.81.2.1", "10.81.2.2"] {
        let url = format!("https://{address}:2379/v3/kv/put");
        let mut curl = Command::new("sh");
        curl.args(["-c", CURL_SITE_DURABLE_PUT, "sh"]).args(vec![url; 20]).envs(cluster.env_vars());
        let output = curl.output()?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        ensure!(stdout.matches(r#""durability":"SITE""#).count() == 20, "{stdout}");
        let timings = stdout.lines().filter_map(|line| line.strip_prefix("took "));
        let mut seconds: Vec<f64> = timings.map(str::parse).collect::<Result<_, _>>()?;
        seconds.sort_by(f64::total_cmp);
        let median_ms = seconds[seconds.len() / 2] * 1e3;
        eprintln!("site-durable write through {address}: {median_ms:.0} ms");
        // Use the fifth fastest: round trips are a lower bound, and the disk may be temporarily
        // slow.
        latency::report("site write", Duration::from_secs_f64(seconds[4]));
        ensure!(median_ms >= INTER_SITE_RTT_MS, "less than one round trip: {seconds:?}");
    }
    cluster.stop()
}

/// Sends `signal` to all processes in the given members' network namespaces.
fn signal(members: &[&str], signal: Signal) -> Result<()> {
    for member in members {
        let namespace = format!("tripod-city-{member}");
        let output = Command::new("ip").args(["netns", "pids", &namespace]).output()?;
        for id in String::from_utf8(output.stdout)?.lines() {
            kill_process(Pid::from_raw(id.parse()?).context("invalid pid")?, signal)?;
        }
    }
    Ok(())
}

/// Waits until `center status` fails because members are unreachable.
fn wait_for_lost_center(cluster: &CenterCluster) -> Result<()> {
    eventually_blocking("a lost center", TIMEOUT, || {
        let output = cluster.tripod("center status")?;
        let status = String::from_utf8_lossy(&output.stdout);
        ensure!(!output.status.success() && status.contains("- Unreachable"), "{status}");
        Ok(())
    })
}

/// Waits until all members respond and the leader is in the production center.
fn wait_for_preferred_leader(cluster: &CenterCluster) -> Result<()> {
    eventually_blocking("leader is in the production center", TIMEOUT, || {
        let status = cluster.run_ok("center status")?;
        let mut lines = status.lines();
        let is_preferred = lines.any(|line| line.contains("production") && line.contains("leader"));
        ensure!(is_preferred && !status.contains("unreachable"), "{status}");
        Ok(())
    })
}

/// Loses the primary site and the tiebreaker. The remote center must report its replication lag, and
/// its snapshot must bootstrap a new cluster.
fn check_restore_from_remote_center(cluster: &CenterCluster) -> Result<()> {
    cluster.run_ok("ctl put last words")?;
    // A snapshot holds only applied entries.
    eventually_blocking("the remote voter applies the write", TIMEOUT, || {
        let value =
            cluster.run_ok("ctl get last --consistency=s --endpoints https://10.81.3.1:2379")?;
        ensure!(value.contains("words"), "{value}");
        Ok(())
    })?;
    signal(&["tiebreaker", "p1", "p2", "d1", "d2"], Signal::STOP)?;
    eventually_blocking("status reports the lost site", TIMEOUT, || {
        let output = cluster.tripod("center status")?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        ensure!(!output.status.success(), "cluster still has a leader: {stdout}");
        ensure!(stdout.contains("does not return: unknown; last contact"), "{stdout}");
        Ok(())
    })?;
    cluster.run_ok("snapshot save city.db --endpoints https://10.81.3.1:2379")?;
    cluster.run_ok("snapshot restore city.db --data-dir new")?;
    let mut new = cluster.command("serve --data-dir new").stderr(Stdio::null()).spawn()?;
    let found = eventually_blocking("a new cluster", TIMEOUT, || {
        let get = Command::new(env!("CARGO_BIN_EXE_tripod"))
            .args(["ctl", "get", "last", "--print-value-only"])
            .output()?;
        let found = String::from_utf8_lossy(&get.stdout).into_owned();
        ensure!(!found.is_empty(), "{}", String::from_utf8_lossy(&get.stderr));
        Ok(found)
    });
    new.kill()?;
    new.wait()?;
    ensure!(found?.trim() == "words", "last write was lost");
    Ok(())
}

/// As in etcd, the JSON gateway rejects client certificates with a common name when auth is
/// enabled, so browsers get a certificate without one.
fn check_browser_login(cluster: &CenterCluster) -> Result<()> {
    cluster.run_documented("docs/monitoring.md", "openssl pkcs12")?;
    let view = || -> Result<Value> {
        let output = Command::new("curl")
            .args(["-sS", "https://10.81.3.2:2379/ui/data", "--cacert", "ca.pem"])
            .args(["--cert", "member.pem", "--key", "member-key.pem"])
            .current_dir(cluster.dir.join("tripod-centers/browser"))
            .output()?;
        Ok(serde_json::from_slice(&output.stdout)?)
    };
    let open = view()?;
    ensure!(open["needsLogin"] == false && open["history"][0].is_object(), "{open}");
    for command in ["user add root:secret", "user grant-role root root", "auth enable"] {
        cluster.run_ok(&format!("ctl {command}"))?;
    }
    let log_in = |dir: &str, origin: &str| {
        let files = cluster.dir.join("tripod-centers").join(dir);
        let output = Command::new("curl")
            .args(["-sS", "https://10.81.1.1:2379/v3/auth/authenticate", "-H", origin])
            .args(["-d", r#"{"name":"root","password":"secret"}"#, "--cacert", "ca.pem"])
            .args(["--cert", "member.pem", "--key", "member-key.pem"])
            .current_dir(files)
            .output()?;
        Ok::<_, anyhow::Error>(String::from_utf8_lossy(&output.stdout).into_owned())
    };
    let same_origin = "Origin: https://10.81.1.1:2379";
    let responses = [
        log_in("browser", same_origin)?,
        log_in("client", same_origin)?,
        log_in("browser", "Origin: https://elsewhere.example")?,
    ];
    // Without a login, only the assessment remains.
    eventually_blocking("the learner requires a login", TIMEOUT, || {
        let data = view()?;
        ensure!(data["needsLogin"] == true && data["history"][0].is_null(), "{data}");
        ensure!(data["assessment"]["members"][6]["name"] == "r3", "{data}");
        Ok(())
    })?;
    cluster.run_ok("ctl auth disable")?;
    let expected = ["\"token\":", "CommonName of client", "add that origin to --cors"];
    for (response, expected) in responses.iter().zip(expected) {
        ensure!(response.contains(expected), "expected {expected}, got: {response}");
    }
    Ok(())
}

/// Reads and watches through a learner in the remote center.
fn check_remote_learner_reads(cluster: &CenterCluster) -> Result<()> {
    let endpoint = "--endpoints https://10.81.3.2:2379";
    let read =
        cluster.run_ok(&format!("ctl {endpoint} get hello --consistency=s --print-value-only"))?;
    ensure!(read.trim() == "world", "{read}");
    let mut watch = cluster.command(&format!("ctl {endpoint} watch news"));
    let mut watch = watch.stdout(Stdio::piped()).spawn()?;
    let mut stdout = BufReader::new(watch.stdout.take().context("piped")?);
    let mut line = String::new();
    let mut number = 0;
    // The watch may start after the first write.
    let received = std::thread::scope(|scope| {
        let reading = scope.spawn(|| stdout.read_line(&mut line));
        while !reading.is_finished() && number < 100 {
            number += 1;
            cluster.run_ok(&format!("ctl put news {number}"))?;
            std::thread::sleep(Duration::from_millis(100));
        }
        watch.kill()?;
        Ok::<_, anyhow::Error>(reading.join())
    });
    watch.wait()?;
    ensure!(received?.is_ok_and(|read| read.is_ok()) && line.trim() == "PUT", "{line:?}");
    Ok(())
}

/// Runs a drill, checks its outcome against the plan and returns the RTO in milliseconds.
fn run_drill(cluster: &CenterCluster, drill: &str) -> Result<f64> {
    let report: Value = serde_json::from_str(cluster.run_ok(drill)?.trim())?;
    let number = |name: &str| report[name].as_f64().with_context(|| format!("{name} in {report}"));
    ensure!(number("lost")? == 0.0 && number("written")? > 0.0, "{report}");
    let rto_ms = number("rtoMs")?;
    ensure!(rto_ms < number("seconds")? * 1e3, "writes did not resume during the fault: {report}");
    let planned = report["plannedRtoMs"][1].as_f64().context("missing planned RTO")?;
    ensure!(report["leader"][1] == report["plannedLeader"], "{report}");
    ensure!(
        report["failbackMs"].is_number(),
        "leadership did not return to the preferred center: {report}"
    );
    latency::report("RTO", Duration::from_secs_f64(rto_ms / 1e3));
    latency::report("RTO above plan", Duration::from_secs_f64((rto_ms - planned).max(0.0) / 1e3));
    Ok(rto_ms)
}

/// Runs in its own network namespace, because the host may already use the manifest's addresses.
#[test]
fn survives_center_loss_and_restores_preferred_leader() -> Result<()> {
    let _serial = SERIAL.lock();
    if !namespaces::enter()? {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let mut cluster = CenterCluster::start(dir.path(), example())?;
    // The RPO is missing if leadership moves while the command runs.
    eventually_blocking("a healthy cluster", TIMEOUT, || {
        let status = cluster.run_ok("center status")?;
        ensure!(
            status.matches("follower").count() == 4 && status.matches("learner").count() == 2,
            "{status}"
        );
        ensure!(status.contains("RPO if site shanghai fails now"), "{status}");
        Ok(())
    })?;
    cluster.run_ok("ctl put hello world")?;
    cluster.wait_for_site_durability()?;
    check_browser_login(&cluster)?;
    wait_for_preferred_leader(&cluster)?;
    // Planned maintenance: writes pause briefly, and leadership returns automatically.
    let moved =
        run_drill(&cluster, "center drill production --json --fault move-leader --seconds 5")?;
    eprintln!("planned leadership transfer: no writes for {moved:.0} ms");
    check_remote_pause_and_recovery(&cluster)?;

    let rounds = std::env::var("TRIPOD_FAULT_ROUNDS").ok().and_then(|text| text.parse().ok());
    let faults =
        if rounds.is_some() { &["partition", "pause", "kill"][..] } else { &["partition"] };
    let rounds = rounds.unwrap_or(1);
    for fault in faults {
        let mut rtos_ms = Vec::new();
        for _ in 0..rounds {
            let drill =
                format!("center drill production --json --fault {fault} --seconds {OUTAGE_S}");
            rtos_ms.push(run_drill(&cluster, &drill)?);
        }
        rtos_ms.sort_by(f64::total_cmp);
        let (median, longest) = (rtos_ms[rtos_ms.len() / 2], rtos_ms[rtos_ms.len() - 1]);
        eprintln!(
            "production center, {fault}: no writes for {median:.0} ms (median of {rounds}), {longest:.0} at most"
        );
    }
    // With one center already down, a drill would break quorum.
    cluster.run_ok("center fail center/recovery")?;
    wait_for_lost_center(&cluster)?;
    let rejected = cluster.run_err("center drill production")?;
    ensure!(rejected.contains("losing center production would stop all writes"), "{rejected}");
    cluster.run_ok("center heal")?;
    wait_for_preferred_leader(&cluster)?;
    let unknown = cluster.run_err("center drill moon")?;
    ensure!(
        unknown.contains("unknown center or site moon; expected one of: production, recovery, "),
        "{unknown}"
    );

    check_restore_from_remote_center(&cluster)?;
    cluster.restart()?;
    check_remote_learner_reads(&cluster)?;
    let value = cluster.run_ok("ctl get hello --print-value-only")?;
    ensure!(value.trim() == "world", "after a restart: {value}");
    let mut drill = cluster.command("center drill recovery --fault kill --seconds 60");
    let drill = drill.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let lost = wait_for_lost_center(&cluster);
    cluster.stop()?;
    let output = drill.wait_with_output()?;
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    lost.with_context(|| format!("the drill printed: {stderr}"))?;
    ensure!(
        !output.status.success() && stderr.contains("'tripod center up' has exited"),
        "{stderr}"
    );
    Ok(())
}

#[test]
fn drill_of_either_site_loses_nothing_and_restores_the_layout() -> Result<()> {
    let _serial = SERIAL.lock();
    if !namespaces::enter()? {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let mut cluster = CenterCluster::start(dir.path(), example())?;
    for (drill, is_takeover) in
        [("beijing --fault cut-link --seconds 12", false), ("shanghai --seconds 25", true)]
    {
        wait_for_preferred_leader(&cluster)?;
        let report = cluster.run_ok(&format!("center drill {drill} --json"))?;
        let report: Value = serde_json::from_str(report.trim())?;
        let rto_ms = report["rtoMs"].as_f64().context("no RTO")?;
        ensure!(Some(rto_ms / 1e3) < report["seconds"].as_f64(), "no failover: {report}");
        ensure!(report["hasTakenOver"] == is_takeover && report["lost"] == 0, "{report}");
        ensure!(report["leader"][1] == report["plannedLeader"], "{report}");
        eprintln!("drill {drill}: no writes for {rto_ms:.0} ms");
    }
    wait_for_preferred_leader(&cluster)?;
    cluster.run_ok("center fail tiebreaker")?;
    eventually_blocking("an alarm", TIMEOUT, || {
        ensure!(cluster.run_ok("ctl alarm list")?.contains("TIEBREAKER"), "there is none");
        Ok(())
    })?;
    ensure!(cluster.run_err("center drill beijing")?.contains("would stop all writes"));
    cluster.stop()
}

#[test]
fn center_returns_when_the_drill_is_killed() -> Result<()> {
    let _serial = SERIAL.lock();
    if !namespaces::enter()? {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let mut cluster = CenterCluster::start(dir.path(), example())?;
    wait_for_preferred_leader(&cluster)?;
    let mut drill = cluster.command("center drill recovery --fault kill --seconds 15");
    let mut drill = drill.stdout(Stdio::null()).spawn()?;
    wait_for_lost_center(&cluster)?;
    drill.kill()?;
    drill.wait()?;
    wait_for_preferred_leader(&cluster)?;
    cluster.stop()
}

/// A power cut is silent, lasts until `heal`, and leaves nothing of the old network state.
#[test]
fn failed_site_stays_down_until_restored() -> Result<()> {
    let _serial = SERIAL.lock();
    if !namespaces::enter()? {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let mut cluster = CenterCluster::start(dir.path(), example())?;
    let ip = |args: &str| -> Result<String> {
        let output = Command::new("ip").args(args.split(' ')).output()?;
        ensure!(output.status.success(), "ip {args}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    };
    ip("-n tripod-city-r1 route add blackhole 192.0.2.0/24")?;
    cluster.run_ok("center fail beijing")?;
    let remote = "10.81.3.1:2379".parse()?;
    let error = std::net::TcpStream::connect_timeout(&remote, Duration::from_millis(500)).err();
    ensure!(error.is_some_and(|error| error.kind() == std::io::ErrorKind::TimedOut));
    eventually_blocking("a write", TIMEOUT, || cluster.run_ok("ctl put while down"))?;
    ensure!(ip("netns pids tripod-city-r1")?.is_empty(), "the member survived");
    cluster.run_ok("center heal")?;
    eventually_blocking("the remote site catches up", TIMEOUT, || {
        let get = "ctl get while --consistency=s --endpoints https://10.81.3.1:2379";
        ensure!(cluster.run_ok(get)?.contains("down"), "not replicated");
        Ok(())
    })?;
    ensure!(!ip("-n tripod-city-r1 route")?.contains("blackhole"), "the machine did not reboot");
    cluster.stop()
}
