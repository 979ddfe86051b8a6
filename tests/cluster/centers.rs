//! Three centers on one machine, as docs/three-center.md walks through them: planned, deployed, lost one by one.

use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    sync::Mutex,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::support::{lab, program::repository, wait::eventually_blocking};

/// For seven members to serve, and to stop.
const LIMIT: Duration = Duration::from_secs(60);
/// Seconds for which a center is lost: long enough for the leader to be where the plan has it, whoever was elected first.
const AWAY_S: &str = "14";
/// Nobody waits longer for a write, whichever center is lost and however.
const PAUSE_MS_MAX: f64 = 3_000.0;
/// What the plan may be off: the members of this test are slow, and share two processors.
const PLAN_OFF_MS: f64 = 1_500.0;

/// As the example has it.
const BETWEEN_CITIES_MS: f64 = 30.0;
/// Puts at each URL that it is given, and says how long each took.
const CURL_FOR_SITE: &str = r#"curl -sS --cacert $ETCDCTL_CACERT --cert $ETCDCTL_CERT --key $ETCDCTL_KEY \
    -H 'Tripod-Durability: site' -d '{"key":"Zm9v","value":"YmFy"}' -w '\ntook %{time_total}\n' "$@""#;

/// `up` runs once on a machine.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

fn example() -> PathBuf {
    repository().join("examples/three-center/city.yaml")
}

/// A cluster over three centers, and the folder it is in.
struct City {
    up: Child,
    dir: PathBuf,
    manifest: PathBuf,
    starts: usize,
}

impl City {
    fn start(dir: &Path, manifest: PathBuf) -> Result<Self> {
        let up = Self::spawn(dir, &manifest)?;
        let mut city = Self { up, dir: dir.to_owned(), manifest, starts: 0 };
        city.wait()?;
        Ok(city)
    }

    fn spawn(dir: &Path, manifest: &Path) -> Result<Child> {
        let mut up = Command::new(env!("CARGO_BIN_EXE_tripod"));
        up.args(["center", "up"]).arg(manifest).current_dir(dir);
        let said = File::options().create(true).append(true).open(dir.join("said"))?;
        Ok(up.stdout(said.try_clone()?).stderr(said).spawn()?)
    }

    fn wait(&mut self) -> Result<()> {
        self.starts += 1;
        eventually_blocking("all members serve", LIMIT, || {
            let said = fs::read_to_string(self.dir.join("said"))?;
            ensure!(self.up.try_wait()?.is_none(), "it has ended: {said}");
            ensure!(said.matches("All members serve").count() == self.starts, "{said}");
            Ok(())
        })
    }

    /// Ctrl-C, and a clean end.
    fn stop(&mut self) -> Result<()> {
        let id = Pid::from_raw(i32::try_from(self.up.id())?).context("a process id")?;
        kill_process(id, Signal::INT)?;
        let status = eventually_blocking("the end of 'up'", LIMIT, || {
            self.up.try_wait()?.context("it still runs")
        })?;
        ensure!(status.success(), "ended with {status}");
        Ok(())
    }

    fn restart(&mut self) -> Result<()> {
        self.stop()?;
        self.up = Self::spawn(&self.dir, &self.manifest)?;
        self.wait()
    }

    /// `tripod ARGS`, with the variables that the document has people read in.
    fn command(&self, args: &str) -> Command {
        let mut tripod = Command::new(env!("CARGO_BIN_EXE_tripod"));
        tripod.args(args.split(' ')).current_dir(&self.dir).envs(self.variables());
        tripod
    }

    fn variables(&self) -> Vec<(String, String)> {
        let env =
            fs::read_to_string(self.dir.join("tripod-centers/client/env")).unwrap_or_default();
        let variables = env.lines().filter_map(|line| line.split_once('='));
        variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    fn tripod(&self, args: &str) -> Result<Output> {
        Ok(self.command(args).output()?)
    }

    /// Runs the command of the document that begins so, as it stands there.
    fn runs_as_documented(&self, beginning: &str) -> Result<String> {
        let text = fs::read_to_string(repository().join("docs/three-center.md"))?;
        let at =
            text.find(&format!("\n{beginning}")).context("the document has no such command")?;
        let command = text[at..].split("\n```").next().unwrap_or_default();
        let program =
            Path::new(env!("CARGO_BIN_EXE_tripod")).parent().context("it is in a folder")?;
        let path = format!("{}:{}", program.display(), std::env::var("PATH")?);
        let output = Command::new("sh")
            .args(["-c", command])
            .current_dir(&self.dir)
            .env("PATH", path)
            .envs(self.variables())
            .output()?;
        ensure!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// A write is answered once the other city has it, as soon as its members have caught up.
    fn confirms_writes_elsewhere(&self) -> Result<()> {
        eventually_blocking("a write that the other city has", LIMIT, || {
            let answer = self.runs_as_documented("curl --cacert")?;
            ensure!(answer.contains(r#""durability":"SITE""#), "{answer}");
            Ok(())
        })
    }

    fn says(&self, args: &str) -> Result<String> {
        let output = self.tripod(args)?;
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(output.status.success(), "tripod {args}: {said}{errors}");
        Ok(said)
    }

    fn refuses(&self, args: &str) -> Result<String> {
        let output = self.tripod(args)?;
        ensure!(!output.status.success(), "tripod {args} was not refused");
        Ok(String::from_utf8_lossy(&output.stderr).into_owned())
    }
}

impl Drop for City {
    fn drop(&mut self) {
        // One that has ended needs neither; its members end with it.
        let _ = self.up.kill();
        let _ = self.up.wait();
    }
}

/// The other city freezes under load: writes for it are refused, an alarm says why, and afterwards all is as before.
fn a_remote_center_that_stands_still_is_noticed_and_recovers(city: &City) -> Result<()> {
    let alarms = || city.says("ctl alarm list");
    let mut drill = city.command("center drill remote --how freeze --seconds 12");
    let mut drill = drill.stdout(Stdio::null()).spawn()?;
    eventually_blocking("a write that is not confirmed", LIMIT, || {
        let late = city.runs_as_documented("curl --cacert")?;
        ensure!(late.contains("the write has taken effect at revision"), "{late}");
        Ok(())
    })?;
    eventually_blocking("an alarm", LIMIT, || {
        let raised = alarms()?;
        ensure!(raised.contains("alarm:REMOTE"), "{raised}");
        Ok(())
    })?;
    // From now on nothing is changed that would fail in the end.
    let refused = city.runs_as_documented("curl --cacert")?;
    ensure!(refused.contains("the other site does not confirm writes"), "{refused}");
    city.says("ctl put meanwhile here")?;
    ensure!(drill.wait()?.success(), "the drill failed");
    eventually_blocking("the end of the alarm", LIMIT, || {
        let raised = alarms()?;
        ensure!(raised.is_empty(), "{raised}");
        Ok(())
    })?;
    city.confirms_writes_elsewhere()?;
    eventually_blocking("all have everything", LIMIT, || {
        let status = city.says("center status")?;
        let whole = status.lines().filter(|line| line.trim_end().ends_with(" 0"));
        ensure!(whole.count() == 7, "{status}");
        Ok(())
    })
}

/// Back to back, on one connection, through every member of the first city: a round trip to the other one and a sync each,
/// not two round trips.
#[test]
fn a_write_for_the_other_city_takes_one_round_trip() -> Result<()> {
    let _alone = ONE_AT_A_TIME.lock();
    if !lab::enter()? {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let mut city = City::start(dir.path(), example())?;
    leads_from_home(&city)?;
    city.confirms_writes_elsewhere()?;
    for address in ["10.81.1.1", "10.81.1.2", "10.81.2.1", "10.81.2.2"] {
        let url = format!("https://{address}:2379/v3/kv/put");
        let mut curl = Command::new("sh");
        curl.args(["-c", CURL_FOR_SITE, "sh"]).args(vec![url; 20]).envs(city.variables());
        let output = curl.output()?;
        let said = String::from_utf8_lossy(&output.stdout);
        ensure!(said.matches(r#""durability":"SITE""#).count() == 20, "{said}");
        let took = said.lines().filter_map(|line| line.strip_prefix("took "));
        let mut seconds: Vec<f64> = took.map(str::parse).collect::<Result<_, _>>()?;
        seconds.sort_by(f64::total_cmp);
        let median_ms = seconds[seconds.len() / 2] * 1e3;
        eprintln!("a write for the other city through {address}: {median_ms:.0} ms");
        // The fifth fastest: no write takes less than its round trips, and a disk may be slow for a while.
        ensure!(
            seconds[4] * 1e3 < 2.0 * BETWEEN_CITIES_MS,
            "more than one round trip: {seconds:?}"
        );
    }
    city.stop()
}

/// To the processes of some machines.
fn signal(members: &[&str], signal: Signal) -> Result<()> {
    for member in members {
        let namespace = format!("tripod-city-{member}");
        let output = Command::new("ip").args(["netns", "pids", &namespace]).output()?;
        for id in String::from_utf8(output.stdout)?.lines() {
            kill_process(Pid::from_raw(id.parse()?).context("a process id")?, signal)?;
        }
    }
    Ok(())
}

/// Waits until all members answer and the leader is in the production center.
fn leads_from_home(city: &City) -> Result<()> {
    eventually_blocking("the leader at home", LIMIT, || {
        let status = city.says("center status")?;
        let mut lines = status.lines();
        let is_home = lines.any(|line| line.contains("production") && line.contains("leads"));
        ensure!(is_home && !status.contains("does not answer"), "{status}");
        Ok(())
    })
}

/// What is left of a city that is lost for good: the remote center says what it lacks, and a new cluster begins with its
/// snapshot.
fn the_remote_center_has_what_a_new_cluster_needs(city: &City) -> Result<()> {
    city.says("ctl put last words")?;
    signal(&["p1", "p2", "d1", "d2"], Signal::STOP)?;
    eventually_blocking("what is missing", LIMIT, || {
        let output = city.tripod("center status")?;
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        ensure!(!output.status.success(), "it has a leader: {said}");
        ensure!(said.contains("site shanghai was last heard of"), "{said}");
        Ok(())
    })?;
    city.runs_as_documented("tripod snapshot save")?;
    let mut new = city.command("serve --data-dir new").stderr(Stdio::null()).spawn()?;
    let found = eventually_blocking("a new cluster", LIMIT, || {
        let get = Command::new(env!("CARGO_BIN_EXE_tripod"))
            .args(["ctl", "get", "last", "--print-value-only"])
            .output()?;
        let found = String::from_utf8_lossy(&get.stdout).into_owned();
        ensure!(!found.is_empty(), "{}", String::from_utf8_lossy(&get.stderr));
        Ok(found)
    });
    new.kill()?;
    new.wait()?;
    ensure!(found?.trim() == "words", "the last write is gone");
    Ok(())
}

/// With authentication on a certificate's name is refused by the JSON gateway, as in etcd; so browsers have one without.
fn a_browser_may_log_in(city: &City) -> Result<()> {
    city.runs_as_documented("openssl pkcs12")?;
    for command in ["user add root:secret", "user grant-role root root", "auth enable"] {
        city.says(&format!("ctl {command}"))?;
    }
    let log_in = |folder: &str, origin: &str| {
        let files = city.dir.join("tripod-centers").join(folder);
        let output = Command::new("curl")
            .args(["-sS", "https://10.81.1.1:2379/v3/auth/authenticate", "-H", origin])
            .args(["-d", r#"{"name":"root","password":"secret"}"#, "--cacert", "ca.pem"])
            .args(["--cert", "member.pem", "--key", "member-key.pem"])
            .current_dir(files)
            .output()?;
        Ok::<_, anyhow::Error>(String::from_utf8_lossy(&output.stdout).into_owned())
    };
    let own = "Origin: https://10.81.1.1:2379";
    let answers = [
        log_in("browser", own)?,
        log_in("client", own)?,
        log_in("browser", "Origin: https://elsewhere.example")?,
    ];
    city.says("ctl auth disable")?;
    let wanted = ["\"token\":", "CommonName of client", "pages of this origin may not"];
    for (answer, wanted) in answers.iter().zip(wanted) {
        ensure!(answer.contains(wanted), "not {wanted}: {answer}");
    }
    Ok(())
}

/// Reads and watches at a learner of the remote center.
fn a_learner_elsewhere_is_there_to_be_read(city: &City) -> Result<()> {
    let at = "--endpoints https://10.81.3.2:2379";
    let read = city.says(&format!("ctl {at} get hello --consistency=s --print-value-only"))?;
    ensure!(read.trim() == "world", "{read}");
    let mut watch = city.command(&format!("ctl {at} watch news"));
    let mut watch = watch.stdout(Stdio::piped()).spawn()?;
    let mut said = BufReader::new(watch.stdout.take().context("piped")?);
    let mut line = String::new();
    let mut number = 0;
    // The watch may begin after the first write.
    let heard = std::thread::scope(|scope| {
        let reading = scope.spawn(|| said.read_line(&mut line));
        while !reading.is_finished() && number < 100 {
            number += 1;
            city.says(&format!("ctl put news {number}"))?;
            std::thread::sleep(Duration::from_millis(100));
        }
        watch.kill()?;
        Ok::<_, anyhow::Error>(reading.join())
    });
    watch.wait()?;
    ensure!(heard?.is_ok_and(|read| read.is_ok()) && line.trim() == "PUT", "{line:?}");
    Ok(())
}

/// What a drill measured, compared with what it must not exceed and with the plan. A machine that stands still for a moment
/// makes one pause longer, not the next one, too.
fn drilled(city: &City, drill: &str) -> Result<f64> {
    let first = check_drill(&city.says(drill)?)?;
    if first.1 {
        return Ok(first.0);
    }
    let (pause, is_short) = check_drill(&city.says(drill)?)?;
    ensure!(is_short, "no writes for {} ms, and then for {pause}", first.0);
    Ok(pause)
}

/// Milliseconds without a write, and whether that is as planned.
fn check_drill(report: &str) -> Result<(f64, bool)> {
    let report: Value = serde_json::from_str(report.trim())?;
    let number = |name: &str| report[name].as_f64().with_context(|| format!("{name} in {report}"));
    ensure!(number("lost")? == 0.0 && number("written")? > 100.0, "{report}");
    let pause = number("pauseMs")?;
    let planned = report["plannedPauseMs"][1].as_f64().context("a planned time")?;
    ensure!(report["leader"][1] == report["plannedLeader"], "{report}");
    ensure!(report["homeMs"].is_number(), "the leader did not come home: {report}");
    Ok((pause, pause < PAUSE_MS_MAX && pause < planned + PLAN_OFF_MS))
}

/// In a network of its own, as whoever starts it has addresses of the manifest elsewhere.
#[test]
fn any_center_may_be_lost_and_the_leader_comes_home() -> Result<()> {
    let _alone = ONE_AT_A_TIME.lock();
    if !lab::enter()? {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let mut city = City::start(dir.path(), example())?;
    let status = city.says("center status")?;
    ensure!(
        status.matches("follows").count() == 4 && status.matches("learner").count() == 2,
        "{status}"
    );
    ensure!(status.contains("if site shanghai died now"), "{status}");
    city.says("ctl put hello world")?;
    city.confirms_writes_elsewhere()?;
    a_browser_may_log_in(&city)?;
    leads_from_home(&city)?;
    // As before maintenance: no writes for a moment, and the leader comes home by itself.
    let moved = drilled(&city, "center drill production --json --how move --seconds 5")?;
    eprintln!("a planned move of the leader: no writes for {moved:.0} ms");
    a_remote_center_that_stands_still_is_noticed_and_recovers(&city)?;

    let rounds = std::env::var("TRIPOD_FAULT_ROUNDS").ok().and_then(|text| text.parse().ok());
    let faults = if rounds.is_some() { &["cut", "freeze", "kill"][..] } else { &["cut"] };
    let rounds = rounds.unwrap_or(1);
    for how in faults {
        let mut pauses = Vec::new();
        for _ in 0..rounds {
            let drill = format!("center drill production --json --how {how} --seconds {AWAY_S}");
            pauses.push(drilled(&city, &drill)?);
        }
        pauses.sort_by(f64::total_cmp);
        let (median, longest) = (pauses[pauses.len() / 2], pauses[pauses.len() - 1]);
        eprintln!(
            "production center, {how}: no writes for {median:.0} ms (median of {rounds}), {longest:.0} at most"
        );
    }
    // Another center is away already: without both nobody could write.
    let mut first = city.command("center drill recovery --how kill --seconds 6");
    let mut first = first.stdout(Stdio::null()).spawn()?;
    eventually_blocking("a lost center", LIMIT, || {
        let status = city.says("center status")?;
        ensure!(status.contains("does not answer"), "{status}");
        Ok(())
    })?;
    let refused = city.refuses("center drill production")?;
    ensure!(refused.contains("without center production nobody could write"), "{refused}");
    ensure!(first.wait()?.success(), "the first drill went on");
    let unknown = city.refuses("center drill moon")?;
    ensure!(
        unknown.contains("there is no center moon, only production, recovery, remote"),
        "{unknown}"
    );

    the_remote_center_has_what_a_new_cluster_needs(&city)?;
    city.restart()?;
    a_learner_elsewhere_is_there_to_be_read(&city)?;
    let kept = city.says("ctl get hello --print-value-only")?;
    ensure!(kept.trim() == "world", "after a restart: {kept}");
    let mut drill = city.command("center drill recovery --how kill --seconds 60");
    let drill = drill.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    eventually_blocking("a lost center", LIMIT, || {
        let status = city.says("center status")?;
        ensure!(status.contains("does not answer"), "{status}");
        Ok(())
    })?;
    city.stop()?;
    let output = drill.wait_with_output()?;
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(
        !output.status.success() && errors.contains("'tripod center up' has ended"),
        "{errors}"
    );
    Ok(())
}

/// One more member may fail then. A center that others still reach is not lost, whatever the leader sees.
#[test]
fn a_lost_center_has_no_votes_until_it_is_back() -> Result<()> {
    const PATIENCE: Duration = Duration::from_secs(5);
    let _alone = ONE_AT_A_TIME.lock();
    if !lab::enter()? {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let manifest = dir.path().join("hasty.yaml");
    let text =
        fs::read_to_string(example())? + &format!("lost-center-seconds: {}\n", PATIENCE.as_secs());
    fs::write(&manifest, text)?;
    let mut city = City::start(dir.path(), manifest)?;
    let writes = |through: &str| {
        eventually_blocking("a write", LIMIT, || {
            city.says(&format!("ctl put more words --endpoints https://{through}:2379"))
        })
    };
    leads_from_home(&city)?;
    // Only the line between the two centers of the city. Then production is lost: the others have three votes of five.
    let line = |verb: &str| -> Result<()> {
        for from in ["p1", "p2"] {
            for to in ["10.81.2.1", "10.81.2.2"] {
                let namespace = format!("tripod-city-{from}");
                let route = ["-n", &namespace, "route", verb, "blackhole", to];
                ensure!(Command::new("ip").args(route).status()?.success(), "ip {route:?}");
            }
        }
        Ok(())
    };
    line("add")?;
    std::thread::sleep(3 * PATIENCE);
    signal(&["p1", "p2"], Signal::STOP)?;
    writes("10.81.2.1")?;
    signal(&["p1", "p2"], Signal::CONT)?;
    line("delete")?;
    leads_from_home(&city)?;
    // A center that is lost for long, and then one more member: two votes of three.
    let mut drill = city.command("center drill recovery --how kill --seconds 25");
    let mut drill = drill.stdout(Stdio::null()).spawn()?;
    std::thread::sleep(3 * PATIENCE);
    signal(&["r1"], Signal::STOP)?;
    let written = city.says("ctl put two members");
    signal(&["r1"], Signal::CONT)?;
    written.context("with recovery and one more member lost")?;
    ensure!(drill.wait()?.success(), "the drill failed");
    leads_from_home(&city)?;
    // The command that has taken a center away is killed: it comes back all the same.
    let mut drill = city.command("center drill recovery --how kill --seconds 8");
    let mut drill = drill.stdout(Stdio::null()).spawn()?;
    eventually_blocking("a lost center", LIMIT, || {
        let status = city.says("center status")?;
        ensure!(status.contains("does not answer"), "{status}");
        Ok(())
    })?;
    drill.kill()?;
    drill.wait()?;
    leads_from_home(&city)?;
    city.stop()
}

/// Its folder is all that a new voter needs; and centers may have names that YAML takes for something else.
#[test]
fn a_rendered_voter_joins_a_running_cluster() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let tripod = |args: &str| -> Result<String> {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tripod"));
        command.args(args.split(' ')).current_dir(dir.path());
        let output = command.env("ETCDCTL_ENDPOINTS", "http://127.0.9.1:2379").output()?;
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(output.status.success(), "tripod {args}: {errors}");
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    };
    let member = |name: &str, more: &str| {
        let address = name.replace(['p', 'r'], "127.0.9.");
        format!("      - {{ name: {name}, address: {address}{more} }}\n")
    };
    let center = |name: &str, site: &str, role: &str| {
        format!("  - name: \"{name}\"\n    site: {site}\n    role: {role}\n    members:\n")
    };
    let manifest = |voters: &[&str]| {
        let voters: String = voters.iter().map(|name| member(name, "")).collect();
        let (home, away) = (center("no", "a", "production"), center("2", "b", "remote-recovery"));
        let learner = member("r4", ", learner: true");
        let trips = "round-trip-ms: { within-center: 0.2, within-site: 1, between-sites: 30 }\n";
        let text =
            format!("cluster: \"1\"\ntls: false\ncenters:\n{home}{voters}{away}{learner}{trips}");
        fs::write(dir.path().join("small.yaml"), text)
    };
    let mut running = Running::default();
    let mut start = |name: &str| -> Result<()> {
        let mut serve = Command::new(env!("CARGO_BIN_EXE_tripod"));
        serve.args(["serve", "--config-file", "tripod.yaml"]).stderr(Stdio::null());
        running.0.push(serve.current_dir(dir.path().join("deploy").join(name)).spawn()?);
        Ok(())
    };
    let serve = |wanted: usize| {
        eventually_blocking("all members", LIMIT, || {
            let list = tripod("ctl member list")?;
            ensure!(list.matches(", started,").count() == wanted, "{list}");
            Ok(())
        })
    };
    manifest(&["p1", "p2"])?;
    tripod("center render small.yaml --out deploy")?;
    ["p1", "p2", "r4"].into_iter().try_for_each(&mut start)?;
    serve(3)?;
    tripod("ctl member add p3 --peer-urls=http://127.0.9.3:2380")?;
    manifest(&["p1", "p2", "p3"])?;
    tripod("center render small.yaml --out deploy --joining p3")?;
    start("p3")?;
    serve(4)
}

/// Members that end with the test.
#[derive(Default)]
struct Running(Vec<Child>);

impl Drop for Running {
    fn drop(&mut self) {
        for member in &mut self.0 {
            let _ = member.kill();
            let _ = member.wait();
        }
    }
}
