//! Backups to SeaweedFS.

use std::{
    fs::{self, File},
    net::Ipv4Addr,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::{Child, Command},
};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use tripod_test_support::{
    binary::tripod,
    cluster::{Cluster, Options},
    http::Http,
    port::Port,
    runbook::Runbook,
};

use super::{
    ALARM, FAILURES, SUCCESSES, cli, fill, metric, names,
    proxy::{Fault, Proxy},
    seaweed::{ACCESS_KEY, SECRET_KEY, Seaweed, credentials},
    wait_for_more, wait_until,
};

/// The members of the deployment. The last two are at the remote site, and r2 is a learner.
const MEMBERS: [&str; 4] = ["p1", "p2", "r1", "r2"];
/// Old, and with the same name, but of another cluster.
const FOREIGN: &str = "city-20200101T000000Z-r00000000000000000001-0000000000000001.db";

/// A rendered member, killed on drop.
struct Server(Child);

impl Server {
    fn start(dir: &Path) -> Result<Self> {
        let mut command = Command::new(tripod());
        command.args(["serve", "--config-file", "tripod.yaml"]).current_dir(dir);
        Ok(Self(command.stderr(File::create(dir.join("log"))?).spawn()?))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

fn manifest(s3: &Seaweed, endpoint: &str, address: impl Fn(usize) -> Ipv4Addr) -> String {
    let member = |index: usize| json!({ "name": MEMBERS[index], "address": address(index), "learner": index == 3 });
    let manifest = json!({
        "cluster": "city",
        "centers": [
            { "name": "p", "site": "east", "role": "production", "members": [member(0), member(1)] },
            { "name": "r", "site": "west", "role": "remote-recovery", "members": [member(2), member(3)] },
        ],
        "round-trip-ms": { "within-center": 0.2, "within-site": 1, "between-sites": 200 },
        // Peer certificates are checked against the source address, which is 127.0.0.1 here.
        "tls": false,
        "backup": {
            "target": "s3://backups/city", "interval": "1s", "keep": 3, "max-age": "8s",
            "reserve-bytes": 0, "s3-endpoint": endpoint, "s3-ca-file": s3.certificates.path("ca"),
            "s3-credentials-file": s3.credentials_file(),
        },
    });
    manifest.to_string()
}

#[test]
fn runbook_schedules_retains_verifies_and_raises_the_alarm() -> Result<()> {
    let (s3, dir, subnet) = (Seaweed::start()?, tempfile::tempdir()?, Port::claim()?);
    let [high, low] = subnet.number.to_be_bytes();
    let address = |index: usize| Ipv4Addr::new(127, high, low, [1, 2, 3, 4][index]);
    let http = |index| move || Http::with_host(address(index), 2379);
    let path = |index: usize, file: &str| {
        dir.path().join("tripod-centers").join(MEMBERS[index]).join(file)
    };
    let endpoint = format!("https://127.0.0.1:{}", s3.https_port.number);
    fs::write(dir.path().join("city.yaml"), manifest(&s3, &endpoint, address))?;
    let mut runbook = Runbook::open("backup", tripod(), dir.path())?;
    runbook.replace("https://s3.example.com", format!("http://127.0.0.1:{}", s3.http_port()));
    runbook.replace("/etc/tripod/s3-credentials", s3.credentials_file().display());
    runbook.set("ETCDCTL_ENDPOINTS", format!("http://{}:2379", address(0)));
    runbook.sh("tripod center render city.yaml")?;
    ensure!(fs::metadata(path(0, "s3-credentials"))?.permissions().mode() & 0o777 == 0o600);
    for other in [FOREIGN, "notes.txt"] {
        s3.request("PUT", &format!("/city/{other}"), "not ours")?;
    }
    let mut servers = (0..4).map(|i| Server::start(&path(i, ""))).collect::<Result<Vec<_>>>()?;

    // Once it has joined, the remote learner takes every backup.
    wait_until("r2 takes a backup", || Ok(metric(http(3)(), SUCCESSES)? > 0))?;
    let others = || (0..3).map(|index| metric(http(index)(), SUCCESSES)).sum::<Result<u64>>();
    let before = others()?;
    wait_for_more(http(3), SUCCESSES, 4)?;
    ensure!(others()? == before, "another member took a backup");
    let list = || anyhow::Ok(names(&runbook.run("tripod backup list")?));
    wait_until("three backups remain, and the foreign one", || Ok(list()?.len() == 4))?;
    ensure!(s3.objects()?.iter().any(|key| key == "notes.txt") && list()?[0] == FOREIGN);
    drop(servers.pop());
    wait_for_more(http(2), SUCCESSES, 1)?;

    // With wrong keys, every member tries and fails, and nothing is deleted.
    let set_secret = |secret| {
        (0..3).try_for_each(|index| fs::write(path(index, "s3-credentials"), credentials(secret)))
    };
    set_secret("a-wrong-secret")?;
    (0..3).try_for_each(|index| wait_for_more(http(index), FAILURES, 1))?;
    let kept = list()?;
    wait_until("the alarm", || Ok(runbook.run("tripod ctl alarm list")?.contains("alarm:BACKUP")))?;
    let status = runbook.run("tripod center status").err().context("the cluster is healthy")?;
    let status = status.to_string();
    ensure!(status.contains("backup is too old") && !status.contains("reject writes"), "{status}");
    ensure!(http(0)().get("/health")?.status == 200);
    runbook.sh("tripod ctl put key value && tripod ctl endpoint health")?;
    ensure!(kept.len() >= 4 && list()? == kept);

    ensure!(runbook.run("tripod backup create")?.contains("-r00000000000000000002-"));
    ensure!(runbook.run("tripod backup verify")?.contains("intact, at revision 2"));
    ensure!(names(&runbook.run("tripod backup list --target")?).len() == kept.len() + 1);
    let error = runbook.run("tripod backup verify --all").err().context("passed")?;
    ensure!(error.to_string().contains(&format!("{FOREIGN} is corrupt")), "{error}");
    s3.request("DELETE", &format!("/city/{FOREIGN}"), "")?;
    runbook.run("tripod backup verify --all")?;
    runbook.sh("tripod snapshot save saved.db")?;
    runbook.run("tripod backup verify --backup")?;

    set_secret(SECRET_KEY)?;
    wait_until("the alarm is cleared", || Ok(metric(http(0)(), ALARM)? == 0))?;
    ensure!(fs::read_to_string(path(2, "log"))?.contains("S3 returned 403"));
    for file in ["log", "tripod.yaml", "install.sh", "tripod.service", "../manifest.yaml"] {
        let text = fs::read_to_string(path(2, file))?;
        let secrets = [ACCESS_KEY, SECRET_KEY, "a-wrong-secret", "X-Amz-"];
        ensure!(!secrets.iter().any(|secret| text.contains(secret)), "{file} has credentials");
    }

    // A restore finds the latest backup by itself, and the new cluster leaves the old series alone.
    servers.clear();
    let old_series = list()?;
    let restored = runbook.sh("tripod backup restore --move-aside")?;
    ensure!(restored.contains(old_series.last().context("no backup")?), "{restored}");
    // This test raises alarms, which a backup records.
    let mut warnings = restored.lines().filter(|line| line.contains("warning"));
    ensure!(warnings.all(|line| line.contains("was taken during a")), "{restored}");
    servers = (0..4).map(|i| Server::start(&path(i, ""))).collect::<Result<_>>()?;
    wait_until("the restored key", || Ok(runbook.sh("tripod ctl get key")? == "key\nvalue\n"))?;
    wait_for_more(http(3), SUCCESSES, 4)?;
    ensure!(list()?.starts_with(&old_series));
    servers.clear();
    let other = FOREIGN.replace("city", "town");
    let restore = "tripod backup restore --move-aside --backup";
    let restored = runbook.sh(&format!("cp saved.db {other} && {restore} ./{other}"))?;
    ensure!(restored.contains("this is a backup of town, not of city"), "{restored}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_or_altered_upload_never_counts_and_is_cleaned_up() -> Result<()> {
    let s3 = Seaweed::start()?;
    let proxy = Proxy::start(s3.http_port()).await?;
    let mut cluster = Cluster::start(Options::candidate(1)?).await?;
    // More than one part.
    let revision = fill(&cluster.members[0].client(), 24, b'a').await?;
    let member = &mut cluster.members[0];
    member.stop()?;
    let settings = |prefix: &str, port: u16| {
        format!(
            "--{prefix}target=s3://backups/city --{prefix}s3-endpoint=http://127.0.0.1:{port} \
             --{prefix}s3-credentials-file={}",
            s3.credentials_file().display()
        )
    };
    let schedule = "--backup-interval=1s --backup-bytes-per-second=0 --backup-reserve-bytes=0";
    let flags = format!("{} {schedule}", settings("backup-", proxy.port));
    flags.split(' ').for_each(|flag| member.add_flag(flag));
    let target = settings("", s3.http_port());
    let check_none_listed = || {
        let (_, listing) = cli(&format!("backup list {target}"))?;
        ensure!(listing.contains("there are no backups"), "{listing}");
        Ok(())
    };

    proxy.set(Fault::CutUpload);
    member.start()?;
    wait_until("a failure", || Ok(metric(member.http(), FAILURES)? > 0))?;
    proxy.set(Fault::AlterUpload);
    wait_until("verification fails", || Ok(member.log().contains("the stored object differs")))?;
    check_none_listed()?;

    // Killed in the middle of a part. Only this upload is left, not those that failed.
    proxy.set(Fault::StallUpload);
    wait_until("an upload stalls", || Ok(proxy.has_stalled()))?;
    member.kill()?;
    let abandoned = s3.uploads()?;
    ensure!(abandoned.len() == 1 && s3.objects()? == [format!("{}.pending", abandoned[0])]);
    check_none_listed()?;

    // Killed while it reads the complete object back.
    proxy.set(Fault::StallDownload);
    member.start()?;
    wait_until("a download stalls", || Ok(proxy.has_stalled()))?;
    member.kill()?;
    let unverified = s3.objects()?;
    ensure!(unverified.len() == 2 && s3.uploads()?.is_empty(), "{unverified:?}");
    check_none_listed()?;

    proxy.set(Fault::None);
    member.start()?;
    wait_until("a backup", || Ok(metric(member.http(), SUCCESSES)? > 0))?;
    ensure!(s3.objects()?.iter().all(|key| !unverified.contains(key)));
    let (_, output) = cli(&format!("backup verify {target}"))?;
    ensure!(output.contains(&format!("is intact, at revision {revision}")), "{output}");
    fs::set_permissions(s3.credentials_file(), fs::Permissions::from_mode(0o644))?;
    ensure!(cli(&format!("backup list {target}"))?.1.contains("chmod 600"));
    cluster.close()
}
