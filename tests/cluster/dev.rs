//! Tests the README's quick start: three members in one process, stopped and restarted.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path, process::Command};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::json;
use tokio::{io::AsyncReadExt as _, net::TcpStream, time::timeout};
use tripod::{
    etcd::proto::etcdserverpb::{PutRequest, RangeRequest},
    net::tls::{Connector, Settings, Trust},
};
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

/// Tries each route to the CA key that another local user has.
async fn check_secrets_need_a_certificate(data_dir: &Path) -> Result<()> {
    const CA_KEY: &str = "/registry/tripod.io/authority";
    let (key, mut http) = (STANDARD.encode(CA_KEY), Http::new(BASE_PORT));
    let peer = json!({ "peerURLs": ["http://127.0.0.1:1"], "isLearner": true });
    for (path, body) in [
        ("/v3/kv/range", json!({ "key": key })),
        ("/v3/kv/txn", json!({ "success": [{ "request_range": { "key": key } }] })),
        ("/v3/kv/deleterange", json!({ "key": key, "prev_kv": true })),
        ("/v3/maintenance/snapshot", json!({})),
        ("/v3/auth/user/add", json!({ "name": "root", "password": "secret" })),
        ("/v3/auth/enable", json!({})),
        ("/v3/cluster/member/add", peer.clone()),
        ("/v3/cluster/member/update", peer.clone()),
        ("/v2/members", peer),
    ] {
        let text = http.post(path, &body)?.text();
        ensure!(text.contains("permission denied"), "{path}: {text}");
    }
    for query in ["", "?watch"] {
        let response = http.get(&format!("/kv/{CA_KEY}{query}"))?;
        ensure!([401, 403].contains(&response.status), "{query}: {}", response.text());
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
