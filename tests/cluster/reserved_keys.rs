//! Access to Kubernetes objects through the etcd client port.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use tonic::{Code, Status};
use tripod_proto::{
    etcdserverpb as pb,
    etcdserverpb::{request_op, watch_request::RequestUnion},
};
use tripod_test_support::{
    auth::{ROOT_PASSWORD, enable, login, with_token},
    binary::tripod,
    client::{Client, open_ended},
    cluster::{Cluster, Options, START_TIMEOUT},
    port::Port,
    process,
    process::run,
    tenants::Fixture,
    tls::{Certificates, client_flags},
    wait,
};

use crate::encryption::{SECRETS, files_with, plaintext, secret};

/// A secret key that exists in every cluster, so the tests need not create one.
const CA_KEY: &str = "/registry/tripod.io/authority";
const PODS: &str = "/registry/pods/";

fn ensure_denied<T>(outcome: Result<T, Status>, operation: &str) -> Result<()> {
    let status = outcome.err().with_context(|| format!("{operation} was allowed"))?;
    ensure!(status.code() == Code::PermissionDenied, "{operation}: {status}");
    ensure!(status.message().contains("kubectl"), "{operation}: error has no advice: {status}");
    Ok(())
}

fn range(key: &str, end: &str) -> pb::RangeRequest {
    pb::RangeRequest {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        ..Default::default()
    }
}

async fn start_member(flags: Vec<String>) -> Result<(Cluster, Port)> {
    let port = Port::claim()?;
    let mut options =
        Options::candidate(1)?.flag(format!("--orchestrator-listen=127.0.0.1:{}", port.number));
    options.flags.extend(flags);
    Ok((Cluster::start(options).await?, port))
}

/// Creates a watch and returns its first response.
async fn watch(client: &Client, key: &str, end: &str) -> Result<pb::WatchResponse> {
    let create = pb::WatchCreateRequest {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        ..Default::default()
    };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut responses = client.watch_service().watch(open_ended(vec![request])).await?.into_inner();
    responses.message().await?.context("the stream ended")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn defaults_keep_objects_from_anonymous_clients_and_secrets_from_the_disk() -> Result<()> {
    let fixture = Fixture::start(&[]).await?;
    fixture.call("POST", SECRETS, secret("first")).await?;
    let member = &fixture.cluster.members[0];
    let client = member.client();
    client.put("mine", "1").await?;
    ensure_denied(client.get("/registry/namespaces/default").await, "reading a namespace")?;
    ensure!(watch(&client, PODS, "/registry/pods0").await?.canceled, "pods can be watched");
    let key_ids = tripod::encryption::records::WRITE_KEY;
    ensure!(client.get(key_ids).await?.count == 1);
    ensure_denied(client.kv().range(range(key_ids, "\0")).await, "reading on from there")?;
    ensure!(files_with(&plaintext(), &member.data_dir.join("member"))?.is_empty());

    let dir = tempfile::tempdir()?;
    let redirect = r#"umask 022; "$0" kubeconfig --data-dir "$1" >admin; stat -c %a admin"#;
    let mut sh = std::process::Command::new("sh");
    sh.args(["-ec", redirect]).arg(tripod()).arg(&member.data_dir).current_dir(&dir);
    ensure!(process::run(&mut sh)? == "600\n", "others can read the administrator's key");
    fixture.cluster.close()
}

#[test]
fn several_members_need_one_key() -> Result<()> {
    let mut cluster =
        Cluster::prepare(Options::candidate(3)?.flag("--orchestrator-listen=127.0.0.1:0"))?;
    let member = &mut cluster.members[0];
    member.start()?;
    ensure!(!member.wait_exit(START_TIMEOUT)?.success());
    ensure!(member.log().contains("tripod encryption generate-key"), "{}", member.log());
    cluster.close()
}

async fn check_anonymous_access(client: &Client) -> Result<()> {
    wait::eventually("CA exists", START_TIMEOUT, || async {
        let count = pb::RangeRequest { count_only: true, ..range(CA_KEY, "") };
        ensure!(client.kv().range(count).await?.into_inner().count == 1);
        Ok(())
    })
    .await?;
    client.put("mine", "1").await?;
    client.kv().range(range(PODS, "/registry/pods0")).await?;
    ensure_denied(client.get(CA_KEY).await, "reading the CA")?;
    ensure_denied(client.kv().range(range("\0", "\0")).await, "reading everything")?;
    ensure_denied(client.put("/registry/pods/default/a", "{}").await, "writing a pod")?;
    ensure_denied(client.delete("/registry/namespaces/default").await, "deleting a namespace")?;
    let put = pb::PutRequest { key: "/registry/a".into(), ..Default::default() };
    let success = vec![pb::RequestOp { request: Some(request_op::Request::RequestPut(put)) }];
    ensure_denied(
        client.kv().txn(pb::TxnRequest { success, ..Default::default() }).await,
        "a transaction that writes",
    )?;
    ensure_denied(
        client.maintenance().snapshot(pb::SnapshotRequest::default()).await,
        "a snapshot",
    )?;
    let all = watch(client, "\0", "\0").await?;
    ensure!(
        all.canceled && all.cancel_reason.contains("permission denied"),
        "watching everything: {all:?}"
    );
    ensure!(!watch(client, PODS, "/registry/pods0").await?.canceled, "pod watch was denied");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_root_reads_secrets_or_writes_objects() -> Result<()> {
    let flags = ["--bcrypt-cost=4", "--allow-anonymous-admin"].map(str::to_owned);
    let (cluster, _port) = start_member(flags.into()).await?;
    let client = cluster.members[0].client();
    check_anonymous_access(&client).await?;
    let mut http = cluster.members[0].http();
    let statuses = tokio::task::spawn_blocking(move || -> Result<_> {
        // Whoever may set a quota finds it again, although it covers keys that are reserved.
        let quota = json!({ "quota": { "prefix": "Lw==", "maxKeys": 100_000 } });
        ensure!(http.post("/v3/maintenance/quota/set", &quota)?.status == 200);
        ensure!(http.post("/v3/maintenance/quota/list", &json!({}))?.text().contains("Lw=="));
        // "/registry/a" in base64.
        let json = http.post("/v3/kv/put", &json!({ "key": "L3JlZ2lzdHJ5L2E=" }))?.status;
        Ok((json, http.get(&format!("/kv/{CA_KEY}"))?.status, http.get("/kv/mine")?.status))
    });
    ensure!(statuses.await?? == (403, 403, 200), "HTTP should enforce the same rules");
    enable(&client).await?;
    let token = login(&client, "root", ROOT_PASSWORD).await?;
    let found = client.kv().range(with_token(&token, range(CA_KEY, ""))).await?.into_inner();
    ensure!(found.kvs.len() == 1, "root should see the CA");
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn anonymous_client_cannot_add_a_user_or_a_member() -> Result<()> {
    let (cluster, _port) = start_member(vec!["--bcrypt-cost=4".to_owned()]).await?;
    let mut http = cluster.members[0].http();
    let attempts = tokio::task::spawn_blocking(move || {
        for (path, body) in [
            ("/v3/auth/user/add", json!({ "name": "root", "password": "secret" })),
            ("/v3/auth/enable", json!({})),
            (
                "/v3/cluster/member/add",
                json!({ "peerURLs": ["http://127.0.0.1:1"], "isLearner": true }),
            ),
            ("/v3/cluster/member/update", json!({ "ID": 1, "peerURLs": ["http://127.0.0.1:1"] })),
            ("/v3/cluster/member/remove", json!({ "ID": 1 })),
            ("/v2/members", json!({ "peerURLs": ["http://127.0.0.1:1"] })),
        ] {
            let response = http.post(path, &body)?;
            let text = response.text();
            ensure!(
                response.status == 403 && text.contains("--allow-anonymous-admin"),
                "{path}: {text}"
            );
        }
        ensure!(http.post("/v3/cluster/member/list", &json!({}))?.status == 200);
        Ok(())
    });
    attempts.await??;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_certificate_allows_full_backup() -> Result<()> {
    let certificates = Certificates::generate()?;
    let port = Port::claim()?;
    let mut options =
        Options::candidate(1)?.flag(format!("--orchestrator-listen=127.0.0.1:{}", port.number));
    options.tls = Some(certificates.connector(Some("root"))?);
    options.flags.extend(certificates.flags());
    let cluster = Cluster::start(options).await?;
    let url = cluster.members[0].client_url();
    let backup = tokio::task::spawn_blocking(move || {
        let ctl = |arguments: &[&str]| {
            let mut command = Command::new(env!("CARGO_BIN_EXE_tripod"));
            command
                .arg("ctl")
                .arg(format!("--endpoints={url}"))
                .args(client_flags(&certificates, "eve"));
            run(command.args(arguments))
        };
        // The store serves clients before the control plane has created its CA.
        wait::eventually_blocking("the CA key is listed", START_TIMEOUT, || {
            ensure!(ctl(&["get", CA_KEY, "--keys-only"])?.contains(CA_KEY));
            Ok(())
        })?;
        let dir = tempfile::tempdir()?;
        ctl(&["snapshot", "save", &dir.path().join("copy.db").display().to_string()])
    });
    backup.await??;
    cluster.close()
}
