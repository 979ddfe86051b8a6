//! Attacks on a store with authentication enabled: logins, and each method with each kind of token.

use std::{io::Read as _, process::Command};

use anyhow::{Result, ensure};
use prost::Message as _;
use tripod_proto::etcdserverpb as pb;
use tripod_test_support::{
    auth::{self, ROOT_PASSWORD, USER_PASSWORD},
    cluster::START_TIMEOUT,
    frames::{
        DATA, END_HEADERS, END_STREAM, HEADERS, PUT, SETTINGS, WATCH, WINDOW_UPDATE, call, frame,
        header, message, on_streams,
    },
    namespaces,
    tls::Certificates,
    wait,
};

use super::{Attack, OK, Port, SWITCHING, Search, http_attacks, http2, run_all, sample, start};

const PROTOCOLS: [&str; 3] = [
    include_str!("../../../../src/proto/protos/rpc.proto"),
    include_str!("../../../../src/proto/protos/lock.proto"),
    include_str!("../../../../src/proto/protos/election.proto"),
];
const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";
const LEASE_GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
pub(super) const OBSERVE: &str = "/v3electionpb.Election/Observe";
const TXN: &str = "/etcdserverpb.KV/Txn";
const RANGE: &str = "/etcdserverpb.KV/Range";
/// The default `SETTINGS_MAX_FRAME_SIZE`.
const FRAME_BYTES: usize = 16_384;
const LARGE_BYTES: usize = 1_000_000;

/// Returns the paths of all gRPC methods.
fn methods() -> Vec<String> {
    let (mut package, mut service, mut paths) = ("", "", Vec::new());
    for line in PROTOCOLS.iter().flat_map(|text| text.lines()) {
        match line.trim().split([' ', '(', ';']).collect::<Vec<_>>()[..] {
            ["package", name, ..] => package = name,
            ["service", name, ..] => service = name,
            ["rpc", name, ..] => paths.push(format!("/{package}.{service}/{name}")),
            _ => {}
        }
    }
    assert!(paths.iter().any(|path| path == AUTHENTICATE));
    paths
}

/// Returns a connection with `streams` calls of `paths` in turn. Each sends `request` `count` times.
pub(super) fn calls(
    paths: &[&str],
    token: &str,
    streams: u32,
    request: &[u8],
    count: usize,
) -> Vec<u8> {
    let length = u32::try_from(request.len()).expect("the request is small");
    let is_compressed = request.starts_with(&[0x1f, 0x8b]);
    let body = message(is_compressed.into(), length, request).repeat(count);
    let token = if token.is_empty() { Vec::new() } else { header("token", token) };
    let encoding = if is_compressed { header("grpc-encoding", "gzip") } else { Vec::new() };
    http2(&on_streams(streams, |id| {
        let block = [&call(paths[id as usize / 2 % paths.len()])[..], &token, &encoding].concat();
        let mut frames = frame(HEADERS, END_HEADERS, id, &block);
        frames.extend(body.chunks(FRAME_BYTES).flat_map(|piece| frame(DATA, 0, id, piece)));
        // A watch would end with its requests.
        frames.extend(frame(DATA, if count == 1 { END_STREAM } else { 0 }, id, &[]));
        frames
    }))
}

pub(super) fn compress(request: &[u8]) -> Vec<u8> {
    let mut compressed = Vec::new();
    let mut encoder = flate2::read::GzEncoder::new(request, flate2::Compression::best());
    encoder.read_to_end(&mut compressed).expect("a slice can be read");
    compressed
}

/// Returns a transaction of 27,000 small reads, nested so that it is within the limit of operations.
fn nested_reads() -> Vec<u8> {
    use pb::request_op::Request::{RequestRange, RequestTxn};
    let range = RequestRange(pb::RangeRequest { key: "j".into(), ..Default::default() });
    let txn = |request| pb::TxnRequest {
        success: vec![pb::RequestOp { request: Some(request) }; 30],
        ..Default::default()
    };
    txn(RequestTxn(txn(RequestTxn(txn(range))))).encode_to_vec()
}

fn watch_request() -> Vec<u8> {
    let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    pb::WatchRequest { request_union }.encode_to_vec()
}

/// Returns the attacks of a client with `token`, which `who` describes.
fn token_attacks(port: Port, who: &str, token: &str, is_valid: bool) -> Vec<Attack> {
    let (key, methods) = (bytes::Bytes::from("k"), methods());
    let methods: Vec<_> = methods.iter().map(String::as_str).collect();
    let put = |bytes| pb::PutRequest {
        key: key.clone(),
        value: vec![0; bytes].into(),
        ..Default::default()
    };
    let range = pb::RangeRequest { key: key.clone(), ..Default::default() }.encode_to_vec();
    let watch = watch_request();
    // A watcher must not keep the whole request. Field 15 is unknown, and has 8,192 bytes.
    let padded = [&watch[..], &[0x7a, 0x80, 0x40], &[0; 8192]].concat();
    let grant = pb::LeaseGrantRequest { ttl: 60, ..Default::default() }.encode_to_vec();
    // Every method accepts this: a name or a key, and a large unknown field.
    let mut large = if is_valid { range.clone() } else { Vec::new() };
    prost::encoding::bytes::encode(15, &vec![0; LARGE_BYTES], &mut large);
    let (large, operations) = (compress(&large), compress(&[0x12, 0].repeat(LARGE_BYTES)));
    let attack = |what, input| Attack::new(port, &format!("{what} by {who}"), input);
    let mut attacks = vec![
        attack("every method", calls(&methods, token, 200, &[], 1)),
        attack("every method with a compressed megabyte", calls(&methods, token, 60, &large, 1)),
        attack("streams with a compressed megabyte", calls(&[WATCH, OBSERVE], token, 8, &large, 2)),
        attack("a million operations", calls(&[TXN], token, 1, &operations, 1)),
        attack("nested reads", calls(&[TXN], token, 2, &compress(&nested_reads()), 1)),
        attack("small puts", calls(&[PUT], token, 1000, &put(1).encode_to_vec(), 1)),
        attack("large puts", calls(&[PUT], token, 3, &put(LARGE_BYTES).encode_to_vec(), 1)),
        attack("ranges of a large value", calls(&[RANGE], token, 1000, &range, 1)),
        attack("unread watchers", calls(&[WATCH], token, 4, &watch, 10_000)),
    ];
    if is_valid {
        attacks.extend(
            [
                attack("watchers", calls(&[WATCH], token, 4, &watch, 10_000)),
                attack("padded watchers", calls(&[WATCH], token, 1, &padded, 100)),
                attack("leases", calls(&[LEASE_GRANT], token, 1000, &grant, 1)),
            ]
            .map(reading),
        );
    }
    attacks
}

/// Opens the flow control windows after the requests of `attack`, and reads the responses.
fn reading(mut attack: Attack) -> Attack {
    attack.input.extend(frame(SETTINGS, 0, 0, &[0, 4, 0x7f, 0, 0, 0]));
    attack.input.extend(frame(WINDOW_UPDATE, 0, 0, &[0x7f, 0, 0, 0]));
    Attack { reads: true, ..attack }
}

/// Returns `count` pipelined requests to the JSON gateway.
pub(super) fn post(path: &str, token: &str, body: &str, count: usize) -> Vec<u8> {
    let head = format!("POST {path} HTTP/1.1\r\nhost: a\r\nauthorization: {token}\r\n");
    format!("{head}content-length: {}\r\n\r\n{body}", body.len()).repeat(count).into()
}

/// Opens a watch on a WebSocket, and sends `body` as one text frame with a mask of zeros.
pub(super) fn websocket(token: &str, body: &str) -> Vec<u8> {
    let head = format!(
        "GET /v3/watch HTTP/1.1\r\nhost: a\r\nauthorization: {token}\r\nconnection: upgrade\r\n\
         upgrade: websocket\r\nsec-websocket-version: 13\r\n\
         sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    );
    let length = match u16::try_from(body.len()) {
        Ok(length) => [&[0xfe][..], &length.to_be_bytes()].concat(),
        Err(_) => [&[0xff][..], &(body.len() as u64).to_be_bytes()].concat(),
    };
    [head.as_bytes(), &[0x81], &length, &[0; 4], body.as_bytes()].concat()
}

/// Returns streams of JSON documents that are unfinished, or that the service does not take in time.
fn json_streams(token: &str) -> Vec<Attack> {
    let head = format!("POST /v3/watch HTTP/1.1\r\nhost: a\r\nauthorization: {token}\r\n");
    let create = |key: &str| format!(r#"{{"create_request":{{"key":"{key}"}}}}"#);
    let mut attacks = Vec::new();
    for (what, body) in [
        ("an unfinished document", create("aw==") + &"{".repeat(LARGE_BYTES)),
        ("many documents", create(&"a".repeat(60_000)).repeat(20)),
    ] {
        let input = format!("{head}content-length: 9000000\r\n\r\n{body}");
        attacks.push(Attack::new(Port::Store, &format!("{what} in a body"), input.into()));
        let input = websocket(token, &body);
        let attack = Attack::new(Port::Store, &format!("{what} on a WebSocket"), input);
        attacks.push(attack.expecting(SWITCHING));
    }
    attacks
}

fn logins() -> Vec<Attack> {
    let mut attacks = Vec::new();
    for (what, name, password, streams) in [
        ("logins", "user", USER_PASSWORD, 1000),
        ("logins with a wrong password", "user", "a", 1000),
        ("logins of an unknown user", "a", "a", 1000),
        ("logins with a long password", "user", &"a".repeat(LARGE_BYTES), 3),
    ] {
        let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
        let input = calls(&[AUTHENTICATE], "", streams, &request.encode_to_vec(), 1);
        attacks.push(Attack::new(Port::Store, what, input));
        let body = serde_json::json!({ "name": name, "password": password }).to_string();
        let input = post("/v3/auth/authenticate", "", &body, streams as usize);
        attacks.push(Attack::new(Port::Store, &format!("{what} in JSON"), input));
    }
    attacks
}

/// Returns the attacks with `token`, which is valid, and with `forged`, which is costly to reject.
fn generate(kind: &str, token: &str, forged: &str) -> Vec<Attack> {
    let mut attacks = Vec::new();
    let large = serde_json::json!({ "key": "aw==", "value": "a".repeat(LARGE_BYTES) }).to_string();
    for (who, token, status) in [("valid", token, OK), ("forged", forged, b"HTTP/1.1 401")] {
        let who = format!("a {who} {kind}");
        attacks.extend(token_attacks(Port::Store, &who, token, status == OK));
        let input = post("/v3/kv/range", token, r#"{"key":"aw=="}"#, 50);
        let what = format!("ranges in JSON by {who}");
        attacks.push(Attack::new(Port::Store, &what, input).expecting(status));
        let what = format!("large puts in JSON by {who}");
        attacks.push(Attack::new(Port::Store, &what, post("/v3/kv/put", token, &large, 1)));
        attacks.extend(json_streams(token).into_iter().map(|it| it.renamed(&format!("by {who}"))));
        let streams = http_attacks(Port::Store, "GET", "/kv/k", Some(("authorization", token)));
        attacks.extend(streams.into_iter().map(|it| it.renamed(&format!("by {who}"))));
    }
    // These come last: a failure restarts the member, which invalidates simple tokens.
    for (protocol, input) in [
        ("gRPC", calls(&[WATCH], token, 1, &watch_request(), 2)),
        ("JSON", post("/v3/watch", token, &r#"{"create_request":{"key":"aw=="}}"#.repeat(2), 1)),
    ] {
        let what = format!("a large event for unread {protocol} watches by a valid {kind}");
        let writes = vec![post("/v3/kv/put", token, &large, 1)];
        attacks.push(Attack { writes, ..Attack::new(Port::Store, &what, input) });
    }
    attacks
}

/// Runs `attacks`. The innocent client logs in before each, since logins share one queue.
async fn run(search: &mut Search, certificates: &Certificates, attacks: Vec<Attack>) -> Result<()> {
    for attack in sample(attacks, 1, |it| &it.name) {
        search.log_in().await?;
        let value = vec![0; LARGE_BYTES].into();
        let put = pb::PutRequest { key: "k".into(), value, ..Default::default() };
        // Queued puts of the last attack can fill the quota again after a compaction.
        let store = || async {
            search.make_room().await?;
            Ok(search.client().kv().put(search.as_root(put.clone())).await?)
        };
        wait::eventually("room for a large request", START_TIMEOUT, store).await?;
        run_all(search, certificates, [attack]).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_user_of_the_store_takes_a_member_over_the_limit() -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    let (mut search, certificates) = start().await?;
    // The valid token is not used during the attacks with a forged one, and must not expire.
    search.fixture.cluster.members[0].add_flag("--auth-token-ttl=86400");
    search.fixture.restart().await?;
    let client = search.client();
    // Without a quota, a user may fill the store.
    let quota = pb::Quota { prefix: "k".into(), max_bytes: 64 << 20, ..Default::default() };
    client.maintenance().quota_set(pb::QuotaSetRequest { quota: Some(quota) }).await?;
    // The certificate of the attacks names this user.
    auth::add_user(&client, "", "eve", USER_PASSWORD).await?;
    auth::enable(&client).await?;
    let root = auth::login(&client, "root", ROOT_PASSWORD).await?;
    auth::grant_role(&client, &root, "eve", "role").await?;

    // A member waits for the login that a token names.
    let token = auth::login(&client, "user", USER_PASSWORD).await?;
    let mut attacks = generate("token", &token, "a.99999999999");
    attacks.extend(token_attacks(Port::Store, "nobody", "", false));
    attacks.extend(token_attacks(Port::SecureStore, "a certificate", "", true));
    attacks.extend(logins());
    run(&mut search, &certificates, attacks).await?;

    // This is the slowest algorithm.
    let key = certificates.path_string("jwt");
    let arguments = ["genpkey", "-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-521", "-out"];
    ensure!(Command::new("openssl").args(arguments).arg(&key).status()?.success());
    let flag = format!("--auth-token=jwt,sign-method=ES512,priv-key={key},ttl=1h");
    search.fixture.cluster.members[0].add_flag(flag);
    search.fixture.restart().await?;
    let token = auth::login(&search.client(), "user", USER_PASSWORD).await?;
    let forged = token.replacen(".e", ".f", 1);
    run(&mut search, &certificates, generate("JWT", &token, &forged)).await?;
    // Without authentication, the calls that are still queued would succeed.
    search.fixture.restart().await?;
    search.log_in().await?;
    search.client().auth().auth_disable(search.as_root(pb::AuthDisableRequest {})).await?;
    search.token.clear();
    search.finish().await
}
