//! What each certificate from `tripod center render` may do, on every protocol.

use std::{fs, net::Ipv4Addr, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures::{SinkExt as _, StreamExt as _};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tokio_tungstenite::{client_async, tungstenite::Message};
use tripod::{
    centers::deploy::rendered::{CA_FILE, CERT_FILE, CLIENT_PORT, KEY_FILE, PEER_PORT},
    server::peer_transport::{PeerTimeouts, PeerTls, TcpTransport},
};
use tripod_net::tls::{CertificateAuthority, Connector, Settings, Subject};
use tripod_raft::ClusterInfo;
use tripod_test_support::{
    cluster::START_TIMEOUT,
    deployment::{Deployment, center},
    process::run,
    tls::now,
    wait::{eventually, eventually_blocking},
    websocket::base64,
};

const TIMEOUT: Duration = Duration::from_secs(30);
const CA_KEY: &str = "/registry/tripod.io/authority";

/// Certificate directories. `legacy` has a certificate from the same CA without a role.
const LEGACY: &str = "legacy";
const MEMBER: &str = "m1";
const VIEWER: &str = "browser";
const APPLICATION: &str = "application";
const OPERATOR: &str = "client";
/// In ascending order of privilege.
const HOLDERS: [&str; 5] = [LEGACY, MEMBER, VIEWER, APPLICATION, OPERATOR];

/// One member with the Kubernetes API, started from rendered files.
struct Server {
    deployment: Deployment,
    address: Ipv4Addr,
}

impl Server {
    fn start() -> Result<Self> {
        let centers = [center("a", "a", "production", &[MEMBER])];
        let manifest = json!({ "cluster": "roles", "kubernetes": true, "centers": centers });
        let mut deployment = Deployment::render(manifest)?;
        // Without the check of peer host names, only the role keeps clients off the peer port.
        let section = "peer-transport-security:\n";
        let skip = format!("{section}  skip-client-san-verification: true\n");
        deployment.edit_config(&[MEMBER], |config| {
            config.replace(section, &skip) + "enable-pprof: true\nbcrypt-cost: 4\n"
        })?;
        deployment.start(&[MEMBER])?;
        let this = Self { address: deployment.address(MEMBER), deployment };
        this.issue_without_role(LEGACY, false)?;
        eventually_blocking("the Kubernetes CA", START_TIMEOUT, || {
            ensure!(this.ctl(OPERATOR, &format!("get --keys-only {CA_KEY}"))?.contains(CA_KEY));
            Ok(())
        })?;
        Ok(this)
    }

    fn issue_without_role(&self, holder: &str, server_auth: bool) -> Result<()> {
        let (authority, dir) = (self.deployment.path("authority"), self.deployment.path(holder));
        let ca =
            CertificateAuthority::read(&authority.join(CA_FILE), &authority.join("ca-key.pem"))?;
        let (not_before, not_after) = (now() - 3600, now() + 3600);
        let subject =
            Subject { server_auth, client_auth: true, not_before, not_after, ..Subject::default() };
        fs::create_dir(&dir)?;
        fs::copy(authority.join(CA_FILE), dir.join(CA_FILE))?;
        Ok(ca.issue(&subject)?.write(&dir.join(CERT_FILE), &dir.join(KEY_FILE))?)
    }

    /// Runs `tripod ctl`, which uses gRPC.
    fn ctl(&self, holder: &str, args: &str) -> Result<String> {
        let endpoint = format!("https://{}:{CLIENT_PORT}", self.address);
        let flags = format!("--cacert {CA_FILE} --cert {CERT_FILE} --key {KEY_FILE}");
        let args = format!("ctl --endpoints {endpoint} --command-timeout 30s {flags} {args}");
        run(self.deployment.command(&args).current_dir(self.deployment.path(holder)))
    }

    fn settings(&self, holder: &str) -> Settings {
        let dir = self.deployment.path(holder);
        Settings {
            cert_file: dir.join(CERT_FILE),
            key_file: dir.join(KEY_FILE),
            trusted_ca_file: dir.join(CA_FILE),
            ..Settings::default()
        }
    }

    async fn connect(&self, holder: &str) -> Result<impl tripod_raft::PeerStream> {
        let connector = Connector::for_peers(self.settings(holder))?;
        let socket = TcpStream::connect((self.address, CLIENT_PORT)).await?;
        Ok(connector.connect(socket, &self.address.to_string()).await?)
    }

    /// Sends `request`, such as `GET /path`, and returns the start of the response, which includes
    /// the first message of a stream.
    async fn http(&self, holder: &str, request: &str, body: &str) -> Result<String> {
        let mut stream = self.connect(holder).await?;
        let head = "host: a\r\nconnection: close\r\ncontent-type: application/json";
        let text =
            format!("{request} HTTP/1.1\r\n{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        stream.write_all(text.as_bytes()).await?;
        stream.flush().await?;
        let (mut response, mut chunk) = (String::new(), [0; 4096]);
        let is_complete = |text: &str| text.contains("}\n") || text.contains("text/event-stream");
        while !is_complete(&response) {
            // Tolerate a close without close_notify.
            let count = timeout(TIMEOUT, stream.read(&mut chunk)).await?.unwrap_or(0);
            if count == 0 {
                break;
            }
            response += &String::from_utf8_lossy(&chunk[..count]);
        }
        ensure!(response.starts_with("HTTP/1.1 "), "{holder}: {request}: no response");
        Ok(response)
    }

    /// Returns the first response to `message` on a WebSocket.
    async fn websocket(&self, holder: &str, path: &str, message: &Value) -> Result<String> {
        let (url, stream) = (format!("ws://{}{path}", self.address), self.connect(holder).await?);
        let (mut socket, _) = timeout(TIMEOUT, client_async(url, stream)).await??;
        socket.send(Message::text(message.to_string())).await?;
        Ok(timeout(TIMEOUT, socket.next()).await?.context("no response")??.to_string())
    }
}

/// Checks that `holder` was denied if and only if it ranks below `lowest`.
fn check(holder: &str, lowest: &str, request: &str, response: &str) -> Result<()> {
    let rank = |name| HOLDERS.iter().position(|holder| *holder == name);
    let is_denied = response.contains("permission denied") && response.contains(" certificate");
    ensure!(is_denied == (rank(holder) < rank(lowest)), "{holder}: {request}: {response}");
    Ok(())
}

/// Returns gateway paths under `/v3/`, their requests, and the lowest holder that may send them.
fn gateway_calls() -> Vec<(&'static str, Value, &'static str)> {
    let key = |key: &str| json!({ "key": base64(key) });
    let all = json!({ "key": base64("\0"), "range_end": base64("\0") });
    let txn =
        |operation: Value| json!({ "failure": [{ "request_txn": { "success": [operation] } }] });
    let name = |name: &str| json!({ "name": base64(name) });
    vec![
        ("maintenance/status", json!({}), MEMBER),
        ("maintenance/overview", json!({}), MEMBER),
        ("maintenance/alarm", json!({ "action": "GET" }), MEMBER),
        ("cluster/member/list", json!({}), MEMBER),
        ("auth/authenticate", json!({ "name": "a" }), MEMBER),
        ("kv/range", key("a"), VIEWER),
        ("kv/txn", json!({ "success": [{ "request_range": key("a") }] }), VIEWER),
        ("watch", json!({ "create_request": key("a") }), VIEWER),
        ("lease/leases", json!({}), VIEWER),
        ("election/leader", name("election"), VIEWER),
        ("kv/put", key("a"), APPLICATION),
        ("kv/deleterange", key("a"), APPLICATION),
        ("kv/txn", txn(json!({ "request_put": key("a") })), APPLICATION),
        ("lease/grant", json!({ "TTL": 600 }), APPLICATION),
        ("lease/keepalive", json!({ "ID": 1 }), APPLICATION),
        ("lease/revoke", json!({ "ID": 1 }), APPLICATION),
        ("lock/unlock", key("lock/1"), APPLICATION),
        ("kv/range", key(CA_KEY), OPERATOR),
        ("kv/range", all.clone(), OPERATOR),
        ("kv/txn", json!({ "compare": [key(CA_KEY)] }), OPERATOR),
        ("kv/txn", txn(json!({ "request_range": key(CA_KEY) })), OPERATOR),
        ("kv/txn", txn(json!({ "request_delete_range": all })), OPERATOR),
        ("kv/put", key("/registry/a"), OPERATOR),
        ("watch", json!({ "create_request": all }), OPERATOR),
        // Lease 7 has a key under /registry/.
        ("lease/timetolive", json!({ "ID": 7, "keys": true }), OPERATOR),
        ("lease/keepalive", json!({ "ID": 7 }), OPERATOR),
        ("lease/revoke", json!({ "ID": 7 }), OPERATOR),
        ("lock/lock", name("/registry/lock"), OPERATOR),
        ("lock/unlock", key("/registry/a"), OPERATOR),
        ("election/leader", name("/registry/tripod.io"), OPERATOR),
        ("election/observe", name("/registry/tripod.io"), OPERATOR),
        ("kv/compaction", json!({ "revision": 1 }), OPERATOR),
        ("maintenance/snapshot", json!({}), OPERATOR),
        ("maintenance/hash", json!({}), OPERATOR),
        ("maintenance/hashkv", json!({}), OPERATOR),
        ("maintenance/defragment", json!({}), OPERATOR),
        ("maintenance/transfer-leadership", json!({ "targetID": 1 }), OPERATOR),
        ("maintenance/alarm", json!({ "action": "DEACTIVATE", "alarm": "NOSPACE" }), OPERATOR),
        ("maintenance/downgrade", json!({ "action": "CANCEL" }), OPERATOR),
        ("cluster/member/remove", json!({ "ID": 1 }), OPERATOR),
        ("cluster/member/update", json!({ "ID": 1 }), OPERATOR),
        ("cluster/member/promote", json!({ "ID": 1 }), OPERATOR),
        ("auth/enable", json!({}), OPERATOR),
        ("auth/user/list", json!({}), OPERATOR),
        ("auth/user/get", json!({ "name": "a" }), OPERATOR),
        ("auth/role/add", json!({ "name": "a" }), OPERATOR),
    ]
}

/// Requests outside the gateway, and the lowest holder that may send them.
const HTTP_REQUESTS: [(&str, &str); 21] = [
    ("GET /health", LEGACY),
    ("GET /metrics", LEGACY),
    ("GET /ui", LEGACY),
    ("GET /ui/data", MEMBER),
    ("GET /tripod/member", MEMBER),
    ("GET /tripod/cluster", MEMBER),
    ("GET /v2/members", MEMBER),
    ("GET /v2/keys/a", VIEWER),
    ("GET /kv/a", VIEWER),
    ("GET /kv/a?watch", VIEWER),
    ("PUT /v2/keys/a?value=1", APPLICATION),
    ("DELETE /v2/keys/a", APPLICATION),
    ("PUT /kv/a", APPLICATION),
    ("GET /kv//registry/tripod.io/authority", OPERATOR),
    ("GET /kv/?prefix&keys_only", OPERATOR),
    ("GET /kv/?prefix&watch", OPERATOR),
    ("DELETE /v2/members/1", OPERATOR),
    ("POST /tripod/action", OPERATOR),
    ("POST /tripod/divergence", OPERATOR),
    ("GET /debug/vars", OPERATOR),
    ("GET /debug/pprof/", OPERATOR),
];

#[tokio::test]
async fn roles_limit_every_http_protocol() -> Result<()> {
    let deployment = Server::start()?;
    deployment.http(OPERATOR, "POST /v3/lease/grant", r#"{"ID":7,"TTL":600}"#).await?;
    deployment.ctl(OPERATOR, "put --lease 7 /registry/leased 1")?;
    let watch = |key: &str| json!({ "create_request": { "key": base64(key) } });
    let websockets = [
        ("/v3/watch", watch("a"), VIEWER),
        ("/v3/kv/put", json!({ "key": base64("a") }), APPLICATION),
        ("/v3/watch", watch(CA_KEY), OPERATOR),
    ];
    for holder in HOLDERS {
        for (path, body, lowest) in gateway_calls() {
            let (request, body) = (format!("POST /v3/{path}"), body.to_string());
            let response = deployment.http(holder, &request, &body).await?;
            check(holder, lowest, &format!("{request} {body}"), &response)?;
        }
        for (request, lowest) in HTTP_REQUESTS {
            check(holder, lowest, request, &deployment.http(holder, request, "").await?)?;
        }
        for (path, message, lowest) in &websockets {
            check(holder, lowest, path, &deployment.websocket(holder, path, message).await?)?;
        }
    }
    Ok(())
}

#[test]
fn roles_limit_grpc_with_and_without_authentication() -> Result<()> {
    let deployment = Server::start()?;
    let commands = [
        ("member list".to_owned(), MEMBER),
        ("get a".to_owned(), VIEWER),
        ("put a 1".to_owned(), APPLICATION),
        (format!("get --keys-only {CA_KEY}"), OPERATOR),
        ("snapshot save copy.db".to_owned(), OPERATOR),
        ("user list".to_owned(), OPERATOR),
    ];
    // The password of root does not raise the role of a certificate.
    for login in ["", " --user root:secret"] {
        if !login.is_empty() {
            for command in ["user add root:secret", "user grant-role root root", "auth enable"] {
                deployment.ctl(OPERATOR, command)?;
            }
        }
        for holder in HOLDERS {
            for (command, lowest) in &commands {
                let result = deployment.ctl(holder, &format!("{command}{login}"));
                let error = result.err().map(|error| error.to_string()).unwrap_or_default();
                check(holder, lowest, command, &error)?;
                ensure!(error.is_empty() || error.contains(" role"), "{holder}: {error}");
            }
        }
    }
    let add = deployment
        .ctl(APPLICATION, "member add m2 --peer-urls https://127.0.0.1:1 --user root:secret");
    check(APPLICATION, OPERATOR, "member add", &format!("{add:?}"))
}

#[tokio::test]
async fn peer_port_accepts_only_member_certificates() -> Result<()> {
    let deployment = Server::start()?;
    let urls = [format!("https://{}:{PEER_PORT}", deployment.address)];
    let connect = async |holder| -> Result<ClusterInfo> {
        let tls = Arc::new(PeerTls::new(deployment.settings(holder), false)?);
        let transport = TcpTransport::new(Some(tls), PeerTimeouts::default());
        Ok(ClusterInfo::fetch(&transport, &urls).await?)
    };
    // During a rolling installation, some members still have a certificate without a role.
    deployment.issue_without_role("legacy-member", true)?;
    for holder in [MEMBER, "legacy-member"] {
        eventually(holder, TIMEOUT, || connect(holder)).await?;
    }
    for holder in HOLDERS.into_iter().filter(|holder| *holder != MEMBER) {
        ensure!(connect(holder).await.is_err(), "the peer port accepted {holder}");
    }
    Ok(())
}
