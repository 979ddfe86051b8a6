//! Attacks by low-privilege users: malicious data, server-side request forgery and non-canonical
//! paths.

use std::{
    io::Write as _,
    net::{TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use serde_json::{Value, json};
use tonic::Request;
use tripod_proto::{
    authpb, etcdserverpb as pb,
    v3electionpb::{
        CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest,
        election_client::ElectionClient,
    },
    v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient},
};
use tripod_test_support::{
    auth::{MIN_BCRYPT_COST, ROOT_PASSWORD, USER_PASSWORD, enable, login, with_token},
    client::{ALL_KEYS, Client},
    cluster::{Cluster, Options, START_TIMEOUT},
    http::{Http, HttpResponse},
    random,
    random::Random,
    wait,
};

/// Grants the user created by [`enable`] read-write access to all keys.
async fn allow_all_keys(client: &Client, root: &str) -> Result<()> {
    let (key, range_end) = ALL_KEYS;
    let (key, range_end) = (Bytes::from_static(key), Bytes::from_static(range_end));
    let perm = Some(authpb::Permission { perm_type: 2, key, range_end });
    let grant = pb::AuthRoleGrantPermissionRequest { name: "role".into(), perm };
    client.auth().role_grant_permission(with_token(root, grant)).await?;
    Ok(())
}

/// Returns each member's KV hash at `revision`, waiting for it to catch up.
async fn hashes(cluster: &Cluster, root: &str, revision: i64) -> Result<Vec<u32>> {
    let mut hashes = Vec::new();
    for member in &cluster.members {
        let client = member.client();
        let hash = wait::eventually("a hash", START_TIMEOUT, || async {
            let request = with_token(root, pb::HashKvRequest { revision });
            anyhow::Ok(client.maintenance().hash_kv(request).await?.into_inner().hash)
        });
        hashes.push(hash.await?);
    }
    Ok(hashes)
}

/// Boundary values that tend to break arithmetic.
const BOUNDARY_VALUES: [i64; 12] =
    [i64::MIN, i64::MIN + 1, -1 << 32, -2, -1, 0, 1, 2, 1 << 31, 1 << 32, i64::MAX - 1, i64::MAX];
/// Number of requests to generate.
const REQUESTS: usize = 1_500;
/// Timeout for calls that may block.
const CALL_TIMEOUT: Duration = Duration::from_millis(200);

/// Generates well-formed but nonsensical requests.
struct RequestFuzzer {
    random: Random,
    token: String,
}

impl RequestFuzzer {
    fn number(&mut self) -> i64 {
        *self.random.pick(&BOUNDARY_VALUES)
    }

    fn enum_value(&mut self) -> i32 {
        *self.random.pick(&[i32::MIN, -1, 0, 1, 2, 3, 4, 99, i32::MAX])
    }

    /// Picks from a few keys so that requests collide. Some are lock and election keys.
    fn key(&mut self) -> Bytes {
        let long = || vec![b'k'; 64 * 1024];
        match self.random.below(16) {
            0 => Bytes::new(),
            1 => Bytes::from_static(b"\0"),
            2 => Bytes::from_static(b"\xff\xff\xff\xff"),
            3 => Bytes::from(long()),
            4 => Bytes::from_static(b"E/"),
            5 => Bytes::from_static(b"E/no lease"),
            6 => Bytes::from_static(b"E/-8000000000000000"),
            7 => Bytes::from_static(b"E/ffffffffffffffffffffff"),
            8 => Bytes::from_static(b"E/\xff\xfe"),
            9 => Bytes::from_static(b"L/7fffffffffffffff"),
            10 => Bytes::from_static(b"L/"),
            _ => Bytes::from(format!("k{}", self.random.below(4))),
        }
    }

    fn range(&mut self) -> pb::RangeRequest {
        pb::RangeRequest {
            key: self.key(),
            range_end: self.key(),
            limit: self.number(),
            revision: if self.random.chance(60) { 0 } else { self.number() },
            sort_order: self.enum_value(),
            sort_target: self.enum_value(),
            serializable: self.random.chance(50),
            keys_only: self.random.chance(50),
            count_only: self.random.chance(30),
            min_mod_revision: self.number(),
            max_mod_revision: self.number(),
            min_create_revision: self.number(),
            max_create_revision: self.number(),
        }
    }

    fn put(&mut self) -> pb::PutRequest {
        pb::PutRequest {
            key: self.key(),
            value: self.key(),
            lease: if self.random.chance(60) { 0 } else { self.number() },
            prev_kv: self.random.chance(50),
            ignore_value: self.random.chance(20),
            ignore_lease: self.random.chance(20),
        }
    }

    fn delete(&mut self) -> pb::DeleteRangeRequest {
        let (key, range_end) = (self.key(), self.key());
        pb::DeleteRangeRequest { key, range_end, prev_kv: self.random.chance(50) }
    }

    fn compare(&mut self) -> pb::Compare {
        use pb::compare::TargetUnion;
        let target_union = match self.random.below(6) {
            0 => None,
            1 => Some(TargetUnion::Version(self.number())),
            2 => Some(TargetUnion::CreateRevision(self.number())),
            3 => Some(TargetUnion::ModRevision(self.number())),
            4 => Some(TargetUnion::Value(self.key())),
            _ => Some(TargetUnion::Lease(self.number())),
        };
        pb::Compare {
            result: self.enum_value(),
            // Often inconsistent with `target_union`.
            target: self.enum_value(),
            key: self.key(),
            range_end: self.key(),
            target_union,
        }
    }

    fn operations(&mut self, depth: usize) -> Vec<pb::RequestOp> {
        use pb::request_op::Request as Op;
        let count = self.random.below(4);
        let operation = |fuzzer: &mut Self| match fuzzer.random.below(5) {
            0 => None,
            1 => Some(Op::RequestRange(fuzzer.range())),
            2 => Some(Op::RequestDeleteRange(fuzzer.delete())),
            3 if depth > 0 => Some(Op::RequestTxn(fuzzer.txn(depth - 1))),
            _ => Some(Op::RequestPut(fuzzer.put())),
        };
        (0..count).map(|_| pb::RequestOp { request: operation(self) }).collect()
    }

    fn txn(&mut self, depth: usize) -> pb::TxnRequest {
        pb::TxnRequest {
            compare: (0..self.random.below(3)).map(|_| self.compare()).collect(),
            success: self.operations(depth),
            failure: self.operations(depth),
        }
    }

    fn leader_key(&mut self) -> Option<LeaderKey> {
        let (name, key) = (self.key(), self.key());
        let (rev, lease) = (self.number(), self.number());
        (!self.random.chance(10)).then_some(LeaderKey { name, key, rev, lease })
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = with_token(&self.token, message);
        request.set_timeout(CALL_TIMEOUT);
        request
    }

    /// Sends one random request and returns whether it succeeded.
    async fn send_random(&mut self, client: &Client, url: &str) -> Result<bool> {
        let (mut kv, mut lease) = (client.kv(), client.lease());
        let ok = match self.random.below(16) {
            0 => kv.range(self.range_request()).await.is_ok(),
            1..=3 => {
                let put = self.put();
                kv.put(self.request(put)).await.is_ok()
            }
            4 => {
                let delete = self.delete();
                kv.delete_range(self.request(delete)).await.is_ok()
            }
            5..=8 => {
                let txn = self.txn(3);
                kv.txn(self.request(txn)).await.is_ok()
            }
            9 => {
                let grant = pb::LeaseGrantRequest { ttl: self.number(), id: self.number() };
                lease.lease_grant(self.request(grant)).await.is_ok()
            }
            10 => {
                let request = pb::LeaseTimeToLiveRequest { id: self.number(), keys: true };
                lease.lease_time_to_live(self.request(request)).await.is_ok()
            }
            11 => {
                let request = pb::LeaseRevokeRequest { id: self.number() };
                lease.lease_revoke(self.request(request)).await.is_ok()
            }
            12 => {
                let mut locks = LockClient::connect(url.to_owned()).await?;
                let request = LockRequest { name: self.key(), lease: self.number() };
                let locked = locks.lock(self.request(request)).await.is_ok();
                let request = UnlockRequest { key: self.key() };
                locked | locks.unlock(self.request(request)).await.is_ok()
            }
            13 => self.elect(url).await?,
            14 => self.watch(client).await,
            _ => {
                let revision = self.number();
                let request = pb::HashKvRequest { revision };
                client.maintenance().hash_kv(self.request(request)).await.is_ok()
            }
        };
        Ok(ok)
    }

    fn range_request(&mut self) -> Request<pb::RangeRequest> {
        let range = self.range();
        self.request(range)
    }

    async fn elect(&mut self, url: &str) -> Result<bool> {
        let mut election = ElectionClient::connect(url.to_owned()).await?;
        let name = || Bytes::from_static(b"E");
        let campaign = CampaignRequest { name: name(), lease: self.number(), value: self.key() };
        let proclaim = ProclaimRequest { leader: self.leader_key(), value: self.key() };
        let resign = ResignRequest { leader: self.leader_key() };
        Ok(election.campaign(self.request(campaign)).await.is_ok()
            | election.leader(self.request(LeaderRequest { name: name() })).await.is_ok()
            | election.observe(self.request(LeaderRequest { name: name() })).await.is_ok()
            | election.proclaim(self.request(proclaim)).await.is_ok()
            | election.resign(self.request(resign)).await.is_ok())
    }

    async fn watch(&mut self, client: &Client) -> bool {
        use pb::watch_request::RequestUnion;
        let create = pb::WatchCreateRequest {
            key: self.key(),
            range_end: self.key(),
            start_revision: self.number(),
            progress_notify: self.random.chance(50),
            filters: vec![self.enum_value(), self.enum_value()],
            prev_kv: self.random.chance(50),
            watch_id: self.number(),
            fragment: self.random.chance(50),
        };
        let cancel = pb::WatchCancelRequest { watch_id: self.number() };
        let requests = [RequestUnion::CreateRequest(create), RequestUnion::CancelRequest(cancel)];
        let requests = requests.map(|union| pb::WatchRequest { request_union: Some(union) });
        let stream = self.request(tokio_stream::iter(requests));
        let Ok(response) = client.watch_service().watch(stream).await else { return false };
        let mut responses = response.into_inner();
        tokio::time::timeout(CALL_TIMEOUT, responses.message())
            .await
            .is_ok_and(|first| first.is_ok())
    }
}

/// Consul CVE-2022-24687: a user could register a service that crashed every server, even after a
/// restart. Here a user with only key permissions sends nonsensical requests, including to keys
/// that locks and elections parse. No member may crash, and all must restart with the data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_data_cannot_crash_member() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(3)?.flag(MIN_BCRYPT_COST)).await?;
    let clients: Vec<_> = cluster.members.iter().map(|member| member.client()).collect();
    let urls: Vec<_> = cluster.members.iter().map(|member| member.client_url()).collect();
    enable(&clients[0]).await?;
    let root = login(&clients[0], "root", ROOT_PASSWORD).await?;
    allow_all_keys(&clients[0], &root).await?;
    let seed = random::seed();
    eprintln!("seed {seed} (set TRIPOD_TEST_SEED to reproduce)");
    let token = login(&clients[0], "user", USER_PASSWORD).await?;
    let mut fuzzer = RequestFuzzer { random: Random::new(seed), token };
    let mut succeeded = 0;
    for index in 0..REQUESTS {
        succeeded += usize::from(fuzzer.send_random(&clients[index % 3], &urls[index % 3]).await?);
    }
    // The test needs a mix of successes and failures to be meaningful.
    let expected_range = REQUESTS / 10..REQUESTS * 9 / 10;
    ensure!(expected_range.contains(&succeeded), "{succeeded} of {REQUESTS} requests succeeded");
    let put = pb::PutRequest { key: "end".into(), ..Default::default() };
    let header = clients[0].kv().put(with_token(&root, put)).await?.into_inner().header;
    let revision = header.context("missing header")?.revision;
    ensure!(revision > i64::try_from(REQUESTS / 20)?, "too few writes: revision {revision}");
    let before = hashes(&cluster, &root, revision).await?;
    ensure!(before.iter().all(|hash| *hash == before[0]), "members differ: {before:?}");
    for member in &mut cluster.members {
        member.check_running()?;
        member.kill()?;
    }
    cluster.start_stopped().await?;
    // Tokens do not survive a restart.
    let root = login(&clients[0], "root", ROOT_PASSWORD).await?;
    let after = hashes(&cluster, &root, revision).await?;
    ensure!(after == before, "restart changed the data: {before:?} {after:?}");
    for member in &cluster.members {
        let log = member.log();
        ensure!(!log.contains("panicked"), "{} logged a panic", member.name);
    }
    cluster.close()
}

/// A server that should never be contacted. Counts connections and redirects them.
struct Canary {
    /// `127.0.0.1:PORT`.
    authority: String,
    connections: Arc<AtomicUsize>,
}

impl Canary {
    /// Redirects every connection to `redirect_target` until the process exits.
    fn start(redirect_target: &str) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let authority = listener.local_addr()?.to_string();
        let connections = Arc::new(AtomicUsize::new(0));
        let (count, url) = (Arc::clone(&connections), format!("http://{redirect_target}/"));
        thread::spawn(move || {
            for stream in listener.incoming() {
                count.fetch_add(1, Ordering::SeqCst);
                // The connection counts even if the write fails.
                drop(stream.and_then(|stream| redirect(stream, &url)));
            }
        });
        Ok(Self { authority, connections })
    }

    fn connections(&self) -> usize {
        self.connections.load(Ordering::SeqCst)
    }
}

fn redirect(mut stream: TcpStream, url: &str) -> std::io::Result<()> {
    let close = "Content-Length: 0\r\nConnection: close\r\n\r\n";
    write!(stream, "HTTP/1.1 302 Found\r\nLocation: {url}\r\n{close}")
}

/// Puts `authority` in every part of a request that could be interpreted as an address.
fn inject_address(port: u16, token: &str, authority: &str) -> Result<()> {
    let url = format!("http://{authority}/fetch");
    let encoded = BASE64_STANDARD.encode(&url);
    let headers = [
        ("Authorization", token),
        ("Content-Type", "application/json"),
        ("Referer", &url),
        ("Origin", &url),
        ("Location", &url),
        ("Link", &url),
        ("Forwarded", &format!("for={authority};host={authority}")),
        ("X-Forwarded-For", authority),
        ("X-Forwarded-Host", authority),
        ("X-Original-URL", &url),
        ("Callback", &url),
    ];
    let bodies = [
        ("/v3/kv/put", json!({"key": encoded, "value": encoded})),
        ("/v3/kv/range", json!({"key": encoded})),
        ("/v3/lease/grant", json!({"TTL": 60, "ID": 7})),
        ("/v3/lock/lock", json!({"name": encoded, "lease": 7})),
        ("/v3/election/campaign", json!({"name": encoded, "lease": 7, "value": encoded})),
        ("/v3/cluster/member/add", json!({"peerURLs": [url], "isLearner": true})),
        ("/v3/cluster/member/update", json!({"ID": 1, "peerURLs": [url]})),
        ("/v3/auth/user/add", json!({"name": url, "password": url})),
        ("/v3/auth/authenticate", json!({"name": url, "password": url})),
        ("/v3/maintenance/downgrade", json!({"action": 0, "version": url})),
        ("/v2/members", json!({"peerURLs": [url], "clientURLs": [url]})),
        ("/v2/keys/k?value=url", json!({"peerURLs": [url]})),
    ];
    let mut http = Http::new(port);
    for (path, body) in &bodies {
        let body = body.to_string();
        let response = http.request("POST", path, &headers, body.as_bytes())?;
        let is_member_api = path.contains("member");
        ensure!(!is_member_api || response.status >= 400, "{path}: {}", response.text());
    }
    // Proxy requests, and paths that contain an address.
    for (method, path) in [
        ("GET", url.clone()),
        ("POST", format!("http://{authority}/v3/kv/put")),
        ("CONNECT", authority.to_owned()),
        ("GET", format!("//{authority}/")),
        ("GET", format!("/{url}")),
        ("GET", format!("/kv/{url}")),
        ("GET", format!("/health?exclude={url}")),
        ("GET", format!("/v2/keys/k?wait=false&callback={url}")),
        ("GET", format!("/v2/stats/leader?url={url}")),
        ("GET", format!("/debug/vars?url={url}")),
    ] {
        // Some requests close the connection without a response.
        drop(Http::new(port).request(method, &path, &headers, b""));
    }
    Ok(())
}

/// Consul CVE-2022-29153: health checks contacted any user-supplied address and followed redirects.
/// Here only a member add by root opens an outbound connection, and redirects are not followed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn never_connects_to_user_supplied_address() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(1)?.flag(MIN_BCRYPT_COST)).await?;
    let member = &cluster.members[0];
    let client = member.client();
    enable(&client).await?;
    let root = login(&client, "root", ROOT_PASSWORD).await?;
    allow_all_keys(&client, &root).await?;
    let token = login(&client, "user", USER_PASSWORD).await?;
    let redirect_target = Canary::start("127.0.0.1:1")?;
    let canary = Canary::start(&redirect_target.authority)?;
    let (port, authority) = (member.client_port(), canary.authority.clone());
    tokio::task::spawn_blocking(move || inject_address(port, &token, &authority)).await??;
    // Longer than the peer probe interval.
    tokio::time::sleep(Duration::from_secs(4)).await;
    ensure!(canary.connections() == 0, "server connected to a user-supplied address");
    // Positive control: when root adds the address as a member, the canary sees connections.
    let peer_ur_ls = vec![format!("http://{}", canary.authority)];
    let add = pb::MemberAddRequest { peer_ur_ls, is_learner: true };
    client.cluster().member_add(with_token(&root, add)).await?;
    wait::eventually("new member is contacted repeatedly", START_TIMEOUT, || async {
        ensure!(canary.connections() > 3, "{} calls", canary.connections());
        Ok(())
    })
    .await?;
    ensure!(redirect_target.connections() == 0, "server followed a redirect");
    cluster.close()
}

/// Returns the number of handled `Put` calls as (succeeded, failed).
fn put_counts(port: u16) -> Result<(u64, u64)> {
    let metrics = Http::new(port).get("/metrics")?.text();
    let put_lines = metrics.lines().filter(|line| {
        line.starts_with("grpc_server_handled_total{")
            && line.contains("grpc_method=\"Put\"")
            && line.contains("grpc_service=\"etcdserverpb.KV\"")
    });
    let mut counts = (0, 0);
    for line in put_lines {
        let count: f64 = line.rsplit(' ').next().context("missing value")?.parse()?;
        // Call counts are integers, so the cast is exact.
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
        let count = count as u64;
        let counter = if line.contains("grpc_code=\"OK\"") { &mut counts.0 } else { &mut counts.1 };
        *counter += count;
    }
    Ok(counts)
}

/// Method and path variants of a put, canonical forms first. `{hex}` is the key with its first
/// letter percent-encoded.
const PATH_VARIANTS: [(&str, &str); 30] = [
    ("POST", "/v3/kv/put"),
    ("PUT", "/kv/{key}"),
    ("POST", "/v3beta/kv/put"),
    ("POST", "/v3alpha/kv/put"),
    ("POST", "/v3//kv/put"),
    ("POST", "//v3/kv/put"),
    ("POST", "/v3/kv/put/"),
    ("POST", "/v3/./kv/put"),
    ("POST", "/v3/x/../kv/put"),
    ("POST", "/v3/kv/%70ut"),
    ("POST", "/v3%2Fkv%2Fput"),
    ("POST", "/%76%33/%6bv/%70%75%74"),
    ("POST", "/v3/kv/put%00"),
    ("POST", "/v3/kv/put%20"),
    ("POST", "/v3/kv/put%2e"),
    ("POST", "/v3/kv/put;a=b"),
    ("POST", "/v3/kv/put?a=b"),
    ("POST", "/v3/kv/put?/../../health"),
    ("POST", "/V3/KV/PUT"),
    ("POST", "http://127.0.0.1/v3/kv/put"),
    ("POST", "/health/../v3/kv/put"),
    ("POST", "/health%2f..%2fv3/kv/put"),
    ("PUT", "/kv/{hex}"),
    ("PUT", "/%6bv/{key}"),
    ("PUT", "//kv/{key}"),
    ("PUT", "/kv/../kv/{key}"),
    ("PUT", "/kv%2f{key}"),
    ("PUT", "/v3/../kv/{key}"),
    ("GET", "/v3/kv/put"),
    ("POST", "/etcdserverpb.KV/%50ut"),
];

/// Puts `key`, which must start with `k`, using the given method and path.
fn put_via(
    port: u16,
    token: &str,
    key: &str,
    (method, path): (&str, &str),
) -> Result<HttpResponse> {
    let path = path.replace("{key}", key).replace("{hex}", &format!("%6b{}", &key[1..]));
    let body = json!({"key": BASE64_STANDARD.encode(key), "value": "eA=="}).to_string();
    let mut headers = vec![
        ("Content-Type", "application/json"),
        // Headers that override the method or path on other servers.
        ("X-HTTP-Method-Override", "GET"),
        ("X-Original-URL", "/health"),
        ("X-Rewrite-URL", "/health"),
    ];
    if !token.is_empty() {
        headers.push(("Authorization", token));
    }
    Http::new(port).request(method, &path, &headers, body.as_bytes())
}

fn check_path_variants(port: u16, token: &str) -> Result<()> {
    let revision = || -> Result<Value> {
        let body = json!({"key": "aw=="}).to_string();
        let headers = [("Authorization", token)];
        let response =
            Http::new(port).request("POST", "/v3/kv/range", &headers, body.as_bytes())?;
        Ok(response.json()?["header"]["revision"].clone())
    };
    let mut accepted = Vec::new();
    for (caller, token, key, is_allowed) in [
        ("anonymous", "", "k", false),
        ("forged token", "made.up", "k", false),
        ("user without permission", token, "kk", false),
        ("the user", token, "k", true),
    ] {
        for variant in PATH_VARIANTS {
            let (before, counts) = (revision()?, put_counts(port)?);
            let response = put_via(port, token, key, variant)?;
            let (after, new_counts) = (revision()?, put_counts(port)?);
            let context =
                format!("{variant:?} by {caller}: {} {}", response.status, response.text());
            let is_put = new_counts.0 - counts.0 == 1;
            ensure!(is_put == (before != after), "metrics disagree with the store: {context}");
            ensure!(
                new_counts.0 + new_counts.1 - counts.0 - counts.1 <= 1,
                "counted twice: {context}"
            );
            ensure!(!is_put || is_allowed, "permissions were bypassed: {context}");
            ensure!(
                is_put == (response.status < 300),
                "status does not match the outcome: {context}"
            );
            if matches!(response.status, 401 | 403) {
                ensure!(new_counts.1 - counts.1 == 1, "rejection was not counted: {context}");
            }
            if is_put {
                accepted.push(variant);
            }
        }
    }
    // The canonical forms must work, and so do some of the others, as in etcd.
    ensure!(accepted.starts_with(&PATH_VARIANTS[..3]) && accepted.len() > 5, "{accepted:?}");
    Ok(())
}

/// Consul CVE-2021-28156: a request with a non-canonical path was served but not audited. Here
/// permissions and metrics are tied to the RPC, not the path, so a variant is either handled like
/// the canonical form or rejected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn path_variants_cannot_bypass_permissions_or_metrics() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(1)?.flag(MIN_BCRYPT_COST)).await?;
    let member = &cluster.members[0];
    enable(&member.client()).await?;
    let token = login(&member.client(), "user", USER_PASSWORD).await?;
    let port = member.client_port();
    let start = Instant::now();
    tokio::task::spawn_blocking(move || check_path_variants(port, &token)).await??;
    eprintln!("{} path variants in {:?}", PATH_VARIANTS.len(), start.elapsed());
    cluster.close()
}
