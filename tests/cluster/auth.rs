//! Authentication tests on real processes: secrets on disk and in logs, restarts, snapshots,
//! replication and login floods.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tonic::{Code, Status};
use tripod_proto::etcdserverpb as pb;
use tripod_test_support::{
    auth::{
        MIN_BCRYPT_COST, ROOT_PASSWORD, USER_PASSWORD, add_user, enable, grant_role, login, put,
        with_token,
    },
    client::Client,
    cluster::{Cluster, Options, START_TIMEOUT},
    purged_log, wait,
};

/// Short enough to trigger the weak-password warning.
const SHORT_PASSWORD: &str = "x7%Qz!w";

async fn get(client: &Client, token: &str, key: &'static str) -> Result<(), Status> {
    let request = pb::RangeRequest { key: key.into(), ..Default::default() };
    client.kv().range(with_token(token, request)).await.map(drop)
}

fn ensure_rejected<T: std::fmt::Debug>(
    result: Result<T, Status>,
    code: Code,
    text: &str,
) -> Result<()> {
    let status = result.err().context("expected an error")?;
    ensure!(status.code() == code && status.message() == text, "{status:?}");
    Ok(())
}

const DENIED: &str = "etcdserver: permission denied";
const STALE_AUTH_REVISION: &str = "etcdserver: revision of auth store is old";

/// Retries while the member reports a stale auth revision, as clients do.
async fn retry_stale(call: impl AsyncFn() -> Result<(), Status>) -> Result<(), Status> {
    for _ in 0..100 {
        match call().await {
            Err(status) if status.message() == STALE_AUTH_REVISION => {}
            other => return other,
        }
    }
    Err(Status::internal("auth revision is still stale"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_and_auth_changes_apply_to_all_members() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(3)?.flag(MIN_BCRYPT_COST)).await?;
    let members: Vec<_> = cluster.members.iter().map(|member| member.client()).collect();
    enable(&members[0]).await?;
    // Enabling auth is replicated, so a member that has not applied it yet still serves requests in
    // order.
    let root = login(&members[0], "root", ROOT_PASSWORD).await?;
    let user = login(&members[1], "user", USER_PASSWORD).await?;
    for member in &members {
        retry_stale(async || put(member, &user, "k").await).await?;
        retry_stale(async || get(member, &user, "k").await).await?;
        ensure_rejected(
            retry_stale(async || get(member, &user, "other").await).await,
            Code::PermissionDenied,
            DENIED,
        )?;
        ensure_rejected(
            retry_stale(async || put(member, &user, "other").await).await,
            Code::PermissionDenied,
            DENIED,
        )?;
        retry_stale(async || put(member, &root, "other").await).await?;
    }
    let revoke = pb::AuthUserRevokeRoleRequest { name: "user".into(), role: "role".into() };
    members[2].auth().user_revoke_role(with_token(&root, revoke)).await?;
    for member in &members {
        let call = retry_stale(async || get(member, &user, "k").await);
        ensure_rejected(call.await, Code::PermissionDenied, DENIED)?;
        let call = retry_stale(async || put(member, &user, "k").await);
        ensure_rejected(call.await, Code::PermissionDenied, DENIED)?;
    }
    grant_role(&members[1], &root, "user", "role").await?;
    for member in &members {
        retry_stale(async || get(member, &user, "k").await).await?;
    }
    // A password change invalidates the token on all members.
    let change = pb::AuthUserChangePasswordRequest {
        name: "user".into(),
        password: "new".into(),
        ..Default::default()
    };
    members[0].auth().user_change_password(with_token(&root, change)).await?;
    for member in &members {
        wait::eventually("token is invalidated", START_TIMEOUT, || async {
            ensure_rejected(
                retry_stale(async || get(member, &user, "k").await).await,
                Code::Unauthenticated,
                "etcdserver: invalid auth token",
            )
        })
        .await?;
    }
    login(&members[1], "user", "new").await?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jwt_is_valid_on_all_members_until_auth_changes() -> Result<()> {
    let key = tempfile::NamedTempFile::new()?;
    std::fs::write(key.path(), "a shared secret of the members")?;
    let flag =
        format!("--auth-token=jwt,priv-key={},sign-method=HS256,ttl=1m", key.path().display());
    let cluster = Cluster::start(Options::candidate(3)?.flag(MIN_BCRYPT_COST).flag(flag)).await?;
    let members: Vec<_> = cluster.members.iter().map(|member| member.client()).collect();
    enable(&members[0]).await?;
    let user = login(&members[0], "user", USER_PASSWORD).await?;
    ensure!(user.split('.').count() == 3, "not a JWT: {user}");
    for member in &members {
        get(member, &user, "k").await?;
    }
    let root = login(&members[1], "root", ROOT_PASSWORD).await?;
    add_user(&members[2], &root, "another", "pw").await?;
    for member in &members {
        ensure_rejected(get(member, &user, "k").await, Code::InvalidArgument, STALE_AUTH_REVISION)?;
        ensure_rejected(put(member, &user, "k").await, Code::InvalidArgument, STALE_AUTH_REVISION)?;
    }
    let user = login(&members[1], "user", USER_PASSWORD).await?;
    put(&members[2], &user, "k").await?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_survive_snapshot_transfer_and_full_restart() -> Result<()> {
    let options = Options::candidate(3)?
        .flag(MIN_BCRYPT_COST)
        .flag("--snapshot-count=100")
        .flag("--snapshot-catchup-entries=50");
    let mut cluster = Cluster::start(options).await?;
    let lagging = (cluster.leader().await? + 1) % 3;
    cluster.members[lagging].kill()?;
    let stopped_index = purged_log::raft_index(&cluster).await?;
    let client = cluster.members[(lagging + 1) % 3].client();
    enable(&client).await?;
    let root = login(&client, "root", ROOT_PASSWORD).await?;
    // Write sequentially so that each put is its own entry and the log gets purged.
    for number in 0..600 {
        let key = format!("fill/{number}");
        let request = pb::PutRequest { key: key.into(), ..Default::default() };
        client.kv().put(with_token(&root, request)).await?;
    }
    purged_log::wait_purged(&cluster, stopped_index).await?;
    cluster.start_stopped().await?;
    check_users(&cluster.members[lagging].client()).await?;
    let log = cluster.members[lagging].log();
    ensure!(log.contains("applied snapshot"), "the member caught up without a snapshot");
    for member in &mut cluster.members {
        member.kill()?;
    }
    cluster.start_stopped().await?;
    for member in &cluster.members {
        check_users(&member.client()).await?;
    }
    cluster.close()
}

async fn check_users(client: &Client) -> Result<()> {
    let user = wait::eventually("a login", START_TIMEOUT, || async {
        anyhow::Ok(login(client, "user", USER_PASSWORD).await?)
    })
    .await?;
    ensure_rejected(
        get(client, "", "k").await,
        Code::InvalidArgument,
        "etcdserver: user name is empty",
    )?;
    ensure_rejected(get(client, &user, "fill/1").await, Code::PermissionDenied, DENIED)?;
    Ok(put(client, &user, "k").await?)
}

/// CVE-2021-28235, GHSA-528j: passwords leaked through a debug endpoint, logs and the WAL. No file
/// may contain a password or token, and the server log must not contain values.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secrets_do_not_leak_to_disk_or_logs() -> Result<()> {
    let options = Options::candidate(1)?.flag(MIN_BCRYPT_COST).flag("--log-level=debug");
    let mut cluster = Cluster::start(options).await?;
    let client = cluster.members[0].client();
    enable(&client).await?;
    let root = login(&client, "root", ROOT_PASSWORD).await?;
    let user = login(&client, "user", USER_PASSWORD).await?;
    put(&client, &user, "k").await?;
    let wrong = "wrong-but-close-to-it";
    ensure!(login(&client, "user", wrong).await.is_err());
    let changed = "a-changed-password-of-user";
    let change = pb::AuthUserChangePasswordRequest {
        name: "user".into(),
        password: changed.into(),
        ..Default::default()
    };
    client.auth().user_change_password(with_token(&root, change)).await?;
    add_user(&client, &root, "careless", SHORT_PASSWORD).await?;
    let value = "a-value-that-is-nobodys-business";
    let secret = pb::PutRequest { key: "k".into(), value: value.into(), ..Default::default() };
    let request = Some(pb::request_op::Request::RequestPut(secret.clone()));
    let txn = pb::TxnRequest { success: vec![pb::RequestOp { request }], ..Default::default() };
    client.kv().put(with_token(&root, secret)).await?;
    client.kv().txn(with_token(&root, txn.clone())).await?;
    // A rejected request may log its error, but not its payload.
    ensure!(client.kv().txn(with_token("made-up-token.1", txn)).await.is_err());
    ensure_rejected(
        get(&client, "made-up-token.1", "k").await,
        Code::Unauthenticated,
        "etcdserver: invalid auth token",
    )?;
    let token_prefix = |token: &str| token.split('.').next().unwrap_or_default().to_owned();
    let secrets = [
        ROOT_PASSWORD.to_owned(),
        USER_PASSWORD.to_owned(),
        wrong.to_owned(),
        changed.to_owned(),
        token_prefix(&root),
        token_prefix(&user),
        "made-up-token".to_owned(),
        SHORT_PASSWORD.to_owned(),
    ];
    let member = &mut cluster.members[0];
    member.stop()?;
    let mut hashes = 0;
    let mut stack = vec![member.data_dir.clone()];
    let log = member.log();
    ensure!(!log.contains(value), "server log contains a value");
    // CVE-2020-15115: as in etcd, passwords of any length are accepted, but a weak one logs a
    // warning.
    let warnings = log.lines().filter(|line| line.contains("weak password"));
    let warnings: Vec<_> = warnings.collect();
    ensure!(warnings.len() == 1 && warnings[0].contains("careless"), "{warnings:?}");
    let mut files = vec![("server log".to_owned(), log.into_bytes())];
    while let Some(path) = stack.pop() {
        if path.is_dir() {
            for entry in std::fs::read_dir(&path)? {
                stack.push(entry?.path());
            }
        } else {
            files.push((path.display().to_string(), std::fs::read(&path)?));
        }
    }
    for (path, bytes) in &files {
        for secret in &secrets {
            ensure!(!contains(bytes, secret.as_bytes()), "{path} contains {secret}");
        }
        hashes += usize::from(contains(bytes, b"$2b$04$"));
    }
    ensure!(hashes > 0, "found no password hash, so the scan is not effective");
    cluster.suppress_logs();
    Ok(())
}

fn contains(bytes: &[u8], needle: &[u8]) -> bool {
    // Skip the preallocated zeros that make up most of a WAL segment.
    const ZERO_PAGE: [u8; 4096] = [0; 4096];
    let zero_pages = bytes.rchunks(ZERO_PAGE.len()).take_while(|page| *page == ZERO_PAGE).count();
    bytes[..bytes.len() - zero_pages * ZERO_PAGE.len()]
        .windows(needle.len())
        .any(|window| window == needle)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unused_token_expires() -> Result<()> {
    let options = Options::candidate(1)?.flag(MIN_BCRYPT_COST).flag("--auth-token-ttl=1");
    let cluster = Cluster::start(options).await?;
    let client = cluster.members[0].client();
    enable(&client).await?;
    let user = login(&client, "user", USER_PASSWORD).await?;
    get(&client, &user, "k").await?;
    // Polling would renew the token, so sleep instead.
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    let text = "etcdserver: invalid auth token";
    ensure_rejected(get(&client, &user, "k").await, Code::Unauthenticated, text)?;
    cluster.close()
}
