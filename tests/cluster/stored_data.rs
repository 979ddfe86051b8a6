//! Opens the data that earlier builds stored in `tests/fixtures`, and expects their answers.
//!
//! Each test repeats the recorded requests on every member, writes, restarts, and repeats them on one.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::Deserialize;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tripod_net::tls::{Connector, Settings, Trust};
use tripod_storage::version::FORMAT_VERSION_MAX;
use tripod_test_support::{
    binary::{repository, tripod},
    dev::Dev,
    http::Http,
    kube::Kube,
    process::run,
    wait::{eventually, eventually_blocking},
};

const TIMEOUT: Duration = Duration::from_secs(90);
/// Lies outside the recorded ranges.
const NEW_KEY: &str = "+new";
const CONFIG_MAPS: &str = "/api/v1/namespaces/shop/configmaps";

/// A request, and the answer of the build that stored the data.
#[derive(Deserialize)]
struct Check {
    path: String,
    /// Null for a GET.
    body: Value,
    /// A user and password.
    login: Option<(String, String)>,
    /// Fields that may differ, at any depth.
    ignore: Vec<String>,
    /// The event after which the answer no longer holds.
    until: Option<Event>,
    status: u16,
    answer: Value,
}

#[derive(Clone, Copy, Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum Event {
    /// The checks have run, and turned authentication off and on.
    Checked,
    /// The cluster was restored, and has new IDs.
    Restored,
}

#[derive(Deserialize)]
struct Expected {
    revision: i64,
    checks: Vec<Check>,
}

/// How to reach a member.
struct Member {
    store: SocketAddr,
    /// The CA, certificate and key for the store.
    tls: Option<[PathBuf; 3]>,
    /// The Kubernetes API, and the data directory with its credentials.
    kubernetes: Option<(SocketAddr, PathBuf)>,
}

impl Member {
    /// Sends a GET if `body` is null, and otherwise a POST.
    async fn send(&self, path: &str, body: &Value, token: Option<&str>) -> Result<(u16, Value)> {
        let method = if body.is_null() { "GET" } else { "POST" };
        if let Some((address, data_dir)) = &self.kubernetes
            && path.starts_with("/api")
        {
            let kube = Kube::from_data_dir(data_dir)?;
            let response = kube.request(*address, method, path, &[], body).await?;
            return Ok((response.status, response.json()?));
        }
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let Some([ca, cert_file, key_file]) = self.tls.clone() else {
            let headers = Vec::from_iter(token.map(|token| ("authorization", token)));
            let mut http = Http::with_host(self.store.ip(), self.store.port()).timeout(TIMEOUT);
            let response = http.request(method, path, &headers, body.as_bytes())?;
            return Ok((response.status, response.json()?));
        };
        let settings = Settings { cert_file, key_file, protocols: &[], ..Settings::default() };
        let (host, length) = (self.store.ip().to_string(), body.len());
        let socket = TcpStream::connect(self.store).await?;
        let mut stream = Connector::new(settings, Trust::File(ca))?.connect(socket, &host).await?;
        // With HTTP/1.0, the response ends when the connection closes, even without close_notify.
        let head = format!("{method} {path} HTTP/1.0\r\nhost: {host}\r\ncontent-length: {length}");
        stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await?;
        stream.flush().await?;
        let mut response = Vec::new();
        drop(stream.read_to_end(&mut response).await);
        let response = String::from_utf8(response)?;
        let (head, body) = response.split_once("\r\n\r\n").context("no response")?;
        let status = head.split(' ').nth(1).context("no status")?.parse()?;
        Ok((status, serde_json::from_str(body).context(body.to_owned())?))
    }

    /// Repeats a request until the member is available, but never because of a wrong answer.
    async fn ask(
        &self,
        path: &str,
        body: &Value,
        login: Option<&(String, String)>,
    ) -> Result<(u16, Value)> {
        let attempt = || async move {
            let mut token = Value::Null;
            if let Some((name, password)) = login {
                let login = json!({ "name": name, "password": password });
                let (status, answer) = self.send("/v3/auth/authenticate", &login, None).await?;
                ensure!(status == 200, "{name} cannot log in: {answer}");
                token = answer["token"].clone();
            }
            let (status, answer) = self.send(path, body, token.as_str()).await?;
            let awaits_site = answer["error"].as_str().is_some_and(|it| it.contains("durability"));
            ensure!(status < 500 && !awaits_site, "{status}: {answer}");
            Ok((status, answer))
        };
        let what = format!("{path} at {}", self.store);
        eventually(&what, TIMEOUT, || async { timeout(TIMEOUT, attempt()).await? }).await
    }
}

/// Lists the places where `got` differs from `want`.
fn compare(at: &str, want: &Value, got: &Value, ignore: &[String], differences: &mut Vec<String>) {
    match (want, got) {
        _ if want == got => {}
        (Value::Object(old), Value::Object(new)) => {
            let added = new.keys().filter(|name| !old.contains_key(*name));
            for name in old.keys().chain(added).filter(|name| !ignore.contains(name)) {
                compare(&format!("{at}.{name}"), &want[name], &got[name], ignore, differences);
            }
        }
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
            for (index, (want, got)) in old.iter().zip(new).enumerate() {
                compare(&format!("{at}[{index}]"), want, got, ignore, differences);
            }
        }
        _ => differences.push(format!("{at}: was {want}, is {got}")),
    }
}

/// `tripod serve`, killed on drop.
struct Serve(Child);

impl Serve {
    fn start(dir: &Path) -> Result<Self> {
        let mut serve = Command::new(tripod());
        serve.args(["serve", "--config-file", "tripod.yaml"]).current_dir(dir);
        let log = fs::File::options().create(true).append(true).open(dir.join("tripod.log"))?;
        Ok(Self(serve.stdin(Stdio::null()).stderr(log).spawn()?))
    }
}

impl Drop for Serve {
    fn drop(&mut self) {
        // Errors mean that the process has already exited.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// An unpacked archive. Dropping it prints the end of its logs.
struct Fixture {
    dir: TempDir,
    expected: Expected,
    members: Vec<Member>,
    events: Vec<Event>,
}

impl Fixture {
    fn unpack(format: u8, name: &str) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let archive = repository().join(format!("tests/fixtures/format-{format}/{name}.tar.gz"));
        run(Command::new("tar").arg("-xzf").arg(archive).current_dir(&dir))?;
        let expected = serde_json::from_slice(&fs::read(dir.path().join("expected.json"))?)?;
        Ok(Self { dir, expected, members: Vec::new(), events: Vec::new() })
    }

    fn path(&self, path: &str) -> PathBuf {
        self.dir.path().join(path)
    }

    /// Runs `tripod ARGS`. `args` is split at spaces.
    fn run(&self, args: &str) -> Result<()> {
        run(Command::new(tripod()).args(args.split(' ')).current_dir(&self.dir)).map(drop)
    }

    async fn check(&self, member: &Member) -> Result<()> {
        let mut differences = Vec::new();
        for (index, check) in self.expected.checks.iter().enumerate() {
            let Check { path, body, login, ignore, until, .. } = check;
            if until.is_none_or(|event| !self.events.contains(&event)) {
                let (status, answer) = member.ask(path, body, login.as_ref()).await?;
                let at = format!("check {index} ({path}) ");
                ensure!(status == check.status, "{at}at {}: {status} {answer}", member.store);
                // The development cluster encrypts its Secrets, which writes them again.
                let version = (answer["kind"] == "Secret").then(|| "resourceVersion".to_owned());
                let ignore = Vec::from_iter(ignore.iter().cloned().chain(version));
                compare(&at, &check.answer, &answer, &ignore, &mut differences);
            }
        }
        let (count, first) = (differences.len(), &differences[..differences.len().min(20)]);
        ensure!(count == 0, "{count} differences at {}:\n{}", member.store, first.join("\n"));
        Ok(())
    }

    /// Checks the running members, writes, and checks all that again after `restart`.
    async fn check_and_write<T>(&mut self, restart: impl FnOnce(&Self) -> Result<T>) -> Result<T> {
        for member in &self.members {
            self.check(member).await.context("after the first start")?;
        }
        self.events.push(Event::Checked);
        let (first, root) = (&self.members[0], self.expected.checks[0].login.clone());
        let key = json!({ "key": STANDARD.encode(NEW_KEY) });
        let (_, put) = first.ask("/v3/kv/put", &key, root.as_ref()).await?;
        let revision = &put["header"]["revision"];
        let number: i64 = revision.as_str().with_context(|| put.to_string())?.parse()?;
        ensure!(number > self.expected.revision, "the revision went back to {number}");
        let mut object = Value::Null;
        if first.kubernetes.is_some() {
            let metadata = json!({ "generateName": "new-" });
            let new = json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata });
            (_, object) = first.ask(CONFIG_MAPS, &new, None).await?;
            ensure!(object["kind"] == "ConfigMap", "{object}");
        }

        let running = restart(self)?;
        let last = &self.members[self.members.len() - 1];
        self.check(last).await.context("after a write and a restart")?;
        for member in &self.members {
            let (_, range) = member.ask("/v3/kv/range", &key, root.as_ref()).await?;
            ensure!(range["kvs"][0]["mod_revision"] == *revision, "{range}");
            if let Some(name) = object["metadata"]["name"].as_str() {
                let path = format!("{CONFIG_MAPS}/{name}");
                assert_eq!(member.ask(&path, &Value::Null, None).await?.1, object);
            }
        }
        Ok(running)
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        let logs = "tail -n 40 tripod.log */tripod.log */*/tripod.log 2>/dev/null; true";
        let logs = run(Command::new("sh").args(["-c", logs]).current_dir(&self.dir));
        eprintln!("{}", logs.unwrap_or_default());
    }
}

/// Returns a port of a loopback address that belongs to this format's fixtures.
fn address(format: u8, host: u8, port: u16) -> SocketAddr {
    (Ipv4Addr::new(127, 74, format, host), port).into()
}

async fn member(format: u8, is_restored: bool) -> Result<()> {
    let mut fixture = Fixture::unpack(format, "member")?;
    fixture.members.push(Member { store: address(format, 10, 2379), tls: None, kubernetes: None });
    if is_restored {
        fs::remove_dir_all(fixture.path("data"))?;
        let peer = format!("http://{}", address(format, 10, 2380));
        fixture.run(&format!(
            "snapshot restore snapshot.db --name m --data-dir data --initial-cluster m={peer} \
             --initial-advertise-peer-urls {peer} --bump-revision 0"
        ))?;
        fixture.events.push(Event::Restored);
    }
    let serve = Serve::start(fixture.dir.path())?;
    let restart = |fixture: &Fixture| {
        drop(serve);
        Serve::start(fixture.dir.path())
    };
    fixture.check_and_write(restart).await.map(drop)
}

async fn dev(format: u8) -> Result<()> {
    let mut fixture = Fixture::unpack(format, "dev")?;
    let (port, data) = (2_740 + 2 * u16::from(format), fixture.path("tripod-data"));
    let local = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    for (n, offset, api) in [(1, 0, 6_443), (2, 20_000, 16_443), (3, 30_000, 21_443)] {
        fixture.members.push(Member {
            store: local(port + offset),
            tls: Some(["ca.crt", "root.crt", "root.key"].map(|it| data.join("dev-certs").join(it))),
            kubernetes: Some((local(port - 2_379 + api), data.join(format!("tripod{n}")))),
        });
    }
    // The one intended change: the peers of the development cluster move to TLS.
    for check in &mut fixture.expected.checks {
        let members = check.answer.get_mut("members").and_then(Value::as_array_mut);
        for url in members.into_iter().flatten().map(|member| &mut member["peerURLs"][0]) {
            *url = url.as_str().context("no peer URL")?.replace("http:", "https:").into();
        }
    }
    let start = |fixture: &Fixture| -> Result<Dev> {
        let banner = fixture.path("stdout");
        let dev = Dev::start(fixture.dir.path(), &banner, port)?;
        eventually_blocking("the banner", TIMEOUT, || {
            fs::read_to_string(&banner)?.find("ready").context("not printed")
        })?;
        Ok(dev)
    };
    let dev = start(&fixture)?;
    fixture.check_and_write(|fixture| dev.stop().and_then(|()| start(fixture))).await?.stop()
}

/// Starts from the old rendered files, and restarts from those that this build renders.
async fn deployment(format: u8, is_restored: bool) -> Result<()> {
    let mut fixture = Fixture::unpack(format, "deployment")?;
    let out = fixture.path("tripod-centers");
    let has_kubernetes =
        fs::read_to_string(fixture.path("city.yaml"))?.contains("kubernetes: true");
    let dirs = ["m1", "m2", "m3"].map(|name| out.join(name));
    for (host, dir) in (1..).zip(&dirs) {
        let tls = ["ca.pem", "member.pem", "member-key.pem"].map(|it| out.join("client").join(it));
        let kubernetes = has_kubernetes.then(|| (address(format, host, 6443), dir.join("data")));
        let store = address(format, host, 2379);
        fixture.members.push(Member { store, tls: Some(tls), kubernetes });
    }
    if is_restored {
        fixture.run("backup restore --target backups --move-aside --bump-revision 0")?;
        fixture.events.push(Event::Restored);
    }
    let start = || dirs.iter().map(|dir| Serve::start(dir)).collect::<Result<Vec<_>>>();
    let members = start()?;
    let restart = |fixture: &Fixture| {
        drop(members);
        fixture.run("center render city.yaml --out tripod-centers")?;
        start()
    };
    let _members = fixture.check_and_write(restart).await?;
    if format >= ALONE_FORMAT && !is_restored {
        eventually_blocking("the stored ALONE alarm ends", TIMEOUT, || {
            let mut logs = dirs.iter().flat_map(|dir| fs::read_to_string(dir.join("tripod.log")));
            ensure!(logs.any(|log| log.contains("no longer going on alone")), "not logged");
            Ok(())
        })?;
    }
    Ok(())
}

/// Declares the tests of each format. A restore shares a test with its source, whose address it has.
macro_rules! formats {
    ($($name:ident = $format:literal),*) => {
        const FORMATS: &[u16] = &[$($format),*];
        $(mod $name {
            use super::*;

            #[tokio::test]
            async fn killed_member_and_its_snapshot_open() -> Result<()> {
                member($format, false).await?;
                member($format, true).await.context("from the snapshot")
            }

            #[tokio::test]
            async fn development_cluster_opens() -> Result<()> {
                dev($format).await
            }

            #[tokio::test]
            async fn deployment_and_its_backup_open() -> Result<()> {
                deployment($format, false).await?;
                if $format >= BACKUP_FORMAT {
                    deployment($format, true).await.context("from the backup")?;
                }
                Ok(())
            }
        })*
    };
}

/// The first format whose build has `tripod backup`.
const BACKUP_FORMAT: u8 = 3;
/// The first format whose deployment was stopped while it went on without its remote site.
const ALONE_FORMAT: u8 = 7;

formats!(format_1 = 1, format_3 = 3, format_6 = 6, format_7 = 7);

#[test]
fn current_format_has_fixtures() {
    assert!(
        FORMATS.contains(&FORMAT_VERSION_MAX),
        "format {FORMAT_VERSION_MAX} has no fixtures: see tests/fixtures/README.md"
    );
}
