//! Tests the README's quick start: three members in one process, stopped and restarted.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path, process::Command};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::json;
use tokio::{io::AsyncReadExt as _, net::TcpStream, time::timeout};
use tripod_net::tls::{Connector, Settings, Trust};
use tripod_proto::etcdserverpb::{PutRequest, RangeRequest};
use tripod_test_support::{
    client::Client,
    cluster::{Cluster, Options},
    dev::{Dev, TIMEOUT},
    http::Http,
    process::run,
    wait::{eventually, eventually_blocking},
};

/// Client port of the first member. The others add 20,000 and 30,000; each peer port is the client
/// port plus one.
const BASE_PORT: u16 = 2_690;
const CA_KEY: &str = "/registry/tripod.io/authority";
/// One of the flags that a refusal names.
const KEY_FLAG: &str = "--key=tripod-data/dev-certs/root.key";

fn client(port_offset: u16) -> Client {
    Client::new(&format!("http://127.0.0.1:{}", BASE_PORT + port_offset))
}

async fn read(port_offset: u16) -> Result<Vec<u8>> {
    let range = RangeRequest { key: "dev".into(), ..Default::default() };
    let pairs = client(port_offset).kv().range(range).await?.into_inner().kvs;
    Ok(pairs.first().context("the key is missing")?.value.to_vec())
}

/// Requires `cargo build --examples`.
fn run_client_example() -> Result<()> {
    let binary = std::path::PathBuf::from(env!("CARGO_BIN_EXE_tripod"));
    let path = binary.parent().context("no target directory")?.join("examples/client");
    let output = Command::new(&path)
        .arg(format!("http://127.0.0.1:{BASE_PORT}"))
        .output()
        .with_context(|| format!("cannot run {}: cargo build --examples", path.display()))?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    anyhow::ensure!(output.status.success(), "client example exited with {}", output.status);
    anyhow::ensure!(stdout.contains("hello = world"), "the client example printed {stdout}");
    Ok(())
}

fn all_keys() -> serde_json::Value {
    json!({ "key": "AA==", "range_end": "AA==" })
}

/// Runs `tripod` in `dir`, against the first member.
fn tripod(dir: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tripod"));
    command.env("ETCDCTL_ENDPOINTS", format!("http://127.0.0.1:{BASE_PORT}"));
    command.current_dir(dir).args(args);
    command
}

/// Runs the commands of the banner in a shell.
fn check_banner(output: &Path) -> Result<()> {
    let banner = eventually_blocking("the banner", TIMEOUT, || {
        let text = fs::read_to_string(output)?;
        ensure!(text.contains("Ctrl-C"), "{text}");
        Ok(text)
    })?;
    let ctl = banner.lines().find(|line| line.contains(" ctl ")).context("no ctl")?;
    ensure!(Http::new(BASE_PORT).request("PUT", "/kv/hello", &[], b"world")?.status < 300);
    ensure!(run(Command::new("sh").args(["-c", ctl]).current_dir("/"))?.contains("world"));
    ensure!(banner.contains(&format!("http://127.0.0.1:{BASE_PORT}/ui")), "{banner}");
    let endpoints = format!("--endpoints=http://127.0.0.1:{BASE_PORT}");
    let bench =
        tripod(Path::new("/"), &["bench", "--total=1", "--clients=1", "--warmup=0", &endpoints])
            .output()?;
    for text in [banner, String::from_utf8(bench.stderr)?] {
        let has_notice = text.contains("unoptimized") && text.contains("cargo run --release");
        ensure!(has_notice == (env!("TRIPOD_OPT_LEVEL") == "0"), "{text}");
    }
    Ok(())
}

/// Lists all keys without a certificate, once the CA key exists.
async fn check_listings_omit_only_secrets(dir: &Path) -> Result<()> {
    let mut http = Http::new(BASE_PORT);
    for listing in [
        run(&mut tripod(dir, &["ctl", "get", "--prefix", ""]))?,
        run(&mut tripod(dir, &["ctl", "get", "--prefix", "", "--keys-only"]))?,
        run(&mut tripod(dir, &["ctl", "get", "--prefix", "", "--stream"]))?,
        http.get("/kv/?prefix")?.text(),
    ] {
        ensure!(listing.contains("\ndev\n") && listing.contains("/registry/"), "{listing}");
        ensure!(!listing.contains(CA_KEY) && !listing.contains("PRIVATE KEY"), "{listing}");
    }
    let watch = http.get("/kv/?prefix&watch")?;
    ensure!(watch.status == 403, "{watch:?}");

    let mut kv = client(0).kv();
    let mut range = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let all = kv.range(range.clone()).await?.into_inner();
    range.revision = all.header.context("no header")?.revision;
    let count = kv.range(RangeRequest { count_only: true, ..range.clone() }).await?.into_inner();
    ensure!(count.count == all.count && usize::try_from(all.count)? == all.kvs.len());
    for (index, pair) in (1..).zip(&all.kvs) {
        let page = kv.range(RangeRequest { limit: 1, ..range.clone() }).await?.into_inner();
        ensure!(page.kvs == std::slice::from_ref(pair), "page {index}");
        ensure!((page.count, page.more) == (all.count - index + 1, index < all.count), "{page:?}");
        range.key = [&pair.key[..], b"\0"].concat().into();
    }
    Ok(())
}

/// The owner saves a snapshot without flags, and a client without the certificate gets its path.
fn check_snapshots(dir: &Path) -> Result<()> {
    for command in [&["snapshot", "save", "a.db"][..], &["ctl", "snapshot", "save", "a.db"]] {
        run(&mut tripod(dir, command))?;
        let snapshot = fs::read(dir.join("a.db"))?;
        ensure!(String::from_utf8_lossy(&snapshot).contains(CA_KEY), "the snapshot is partial");
        fs::remove_file(dir.join("a.db"))?;
    }
    let elsewhere = tempfile::tempdir()?;
    let refused = tripod(elsewhere.path(), &["snapshot", "save", "a.db"]).output()?;
    let stderr = String::from_utf8(refused.stderr)?;
    ensure!(!refused.status.success() && stderr.contains(KEY_FLAG), "{stderr}");
    Ok(())
}

/// Tries each route to the CA key that another local user has.
async fn check_secrets_need_a_certificate(data_dir: &Path) -> Result<()> {
    let (key, mut http) = (STANDARD.encode(CA_KEY), Http::new(BASE_PORT));
    let peer = json!({ "peerURLs": ["http://127.0.0.1:1"], "isLearner": true });
    for (path, body) in [
        ("/v3/kv/range", json!({ "key": key })),
        ("/v3/kv/txn", json!({ "success": [{ "request_range": { "key": key } }] })),
        ("/v3/kv/txn", json!({ "success": [{ "request_range": all_keys() }] })),
        ("/v3/kv/deleterange", json!({ "key": key, "prev_kv": true })),
        ("/v3/maintenance/snapshot", json!({})),
        ("/v3/auth/user/add", json!({ "name": "root", "password": "secret" })),
        ("/v3/auth/enable", json!({})),
        ("/v3/cluster/member/add", peer.clone()),
        ("/v3/cluster/member/update", peer.clone()),
        ("/v2/members", peer),
    ] {
        let text = http.post(path, &body)?.text();
        ensure!(text.contains("permission denied") && text.contains(KEY_FLAG), "{path}: {text}");
    }
    for query in ["", "?watch"] {
        let response = http.get(&format!("/kv/{CA_KEY}{query}"))?;
        let text = response.text();
        ensure!(response.status == 403 && text.contains(KEY_FLAG), "{query}: {text}");
    }
    let rebound = [("host", "evil.test:2379"), ("user-agent", "x")];
    ensure!(http.request("GET", "/kv/dev", &rebound, b"")?.status == 421, "Host is not checked");

    let certs = data_dir.join("dev-certs");
    let connector = Connector::new(Settings::default(), Trust::File(certs.join("ca.crt")))?;
    let socket = TcpStream::connect(("127.0.0.1", BASE_PORT + 1)).await?;
    let mut peer = connector.connect(socket, "127.0.0.1").await?;
    let refusal = timeout(TIMEOUT, peer.read_u8()).await?.err().context("the peer port answers")?;
    ensure!(refusal.to_string().contains("CertificateRequired"), "{refusal}");
    for entry in fs::read_dir(data_dir)? {
        let path = entry?.path();
        let is_private = fs::metadata(&path)?.permissions().mode() & 0o077 == 0;
        let has_no_secret = path.ends_with("base-port") || path.ends_with("tripod.log");
        ensure!(is_private || has_no_secret, "others can read {}", path.display());
    }

    let mut ctl = Command::new(env!("CARGO_BIN_EXE_tripod"));
    ctl.current_dir(certs).args(["ctl", &format!("--endpoints=https://127.0.0.1:{BASE_PORT}")]);
    ctl.args(["--cacert=ca.crt", "--cert=root.crt", "--key=root.key"]);
    ctl.args(["get", CA_KEY, "--keys-only"]);
    // The store serves clients before the control plane has created its CA.
    eventually_blocking("the owner reads the CA key", TIMEOUT, || {
        ensure!(run(&mut ctl)?.contains(CA_KEY));
        Ok(())
    })
}

#[tokio::test]
async fn default_command_runs_three_members_and_persists_data() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let output = dir.path().join("stdout");
    let dev = Dev::start(dir.path(), &output, BASE_PORT)?;
    let put = PutRequest { key: "dev".into(), value: "kept".into(), ..Default::default() };
    eventually("a first write", TIMEOUT, || {
        let put = put.clone();
        async { Ok(client(0).kv().put(put).await?) }
    })
    .await?;
    for port_offset in [0, 20_000, 30_000] {
        assert_eq!(read(port_offset).await?, b"kept", "member at {port_offset}");
    }
    run_client_example()?;
    check_secrets_need_a_certificate(&dir.path().join("tripod-data")).await?;
    check_listings_omit_only_secrets(dir.path()).await?;
    check_snapshots(dir.path())?;
    check_banner(&output)?;
    dev.stop()?;
    assert!(
        dir.path().join("tripod-data/tripod1").is_dir(),
        "data directory differs from the README"
    );
    let other_port = Command::new(env!("CARGO_BIN_EXE_tripod"))
        .args(["--base-port", &(BASE_PORT + 10).to_string()])
        .current_dir(dir.path())
        .output()?;
    let stderr = String::from_utf8_lossy(&other_port.stderr);
    assert!(stderr.contains(&format!("created with --base-port {BASE_PORT}")), "{stderr}");
    let dev = Dev::start(dir.path(), &output, BASE_PORT)?;
    let value = eventually("the data after a restart", TIMEOUT, || read(20_000)).await?;
    assert_eq!(value, b"kept");
    dev.stop()
}

#[test]
fn start_that_cannot_finish_says_what_each_member_waits_for() -> Result<()> {
    const BASE_PORT: u16 = 2_720;
    let dir = tempfile::tempdir()?;
    let mut locks = Vec::new();
    for name in ["tripod2", "tripod3"] {
        let member_dir = dir.path().join("tripod-data").join(name).join("member");
        fs::create_dir_all(&member_dir)?;
        let lock = fs::File::create(member_dir.join("lock"))?;
        lock.lock()?;
        locks.push(lock);
    }
    let errors = dir.path().join("stderr");
    let mut command = tripod(dir.path(), &["--base-port", &BASE_PORT.to_string()]);
    let mut child = command.stderr(fs::File::create(&errors)?).spawn()?;
    let reported = eventually_blocking("the report", TIMEOUT, || {
        let text = fs::read_to_string(&errors)?;
        for part in
            ["tripod1 is waiting", "Connection refused", "is waiting for its data directory"]
        {
            ensure!(text.contains(part), "{text}");
        }
        Ok(())
    });
    child.kill()?;
    child.wait()?;
    reported
}

/// Unlike the development cluster, `serve` keeps etcd's default.
#[tokio::test]
async fn serve_warns_unless_compaction_is_configured() -> Result<()> {
    for (flag, warns) in [("--log-level=info", true), ("--auto-compaction-retention=0", false)] {
        let cluster = Cluster::start(Options::candidate(1)?.flag(flag)).await?;
        ensure!(cluster.members[0].log().contains("history is never compacted") == warns, "{flag}");
        cluster.close()?;
    }
    Ok(())
}
