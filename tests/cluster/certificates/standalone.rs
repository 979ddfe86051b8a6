//! Members without a manifest: `auto-tls`, a CA from `certs create`, and token keys.

use std::{fs, net::SocketAddr, sync::Arc};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use ring::hmac;
use serde_json::json;
use tokio::runtime::Runtime;
use tripod_net::tls::{Connector, Settings, Trust};
use tripod_test_support::{
    cluster::{Cluster, Options, START_TIMEOUT},
    http::Http,
    runbook::Runbook,
    tls::now,
    wait::eventually_blocking,
};

use super::{
    TIMEOUT,
    https::{self, Https, Load, connector},
    refused,
};

/// A busy machine must not cause an election, which would fail writes.
const ELECTION_TIMEOUT: &str = "--election-timeout=3000";

fn runbook(dir: &tempfile::TempDir) -> Result<Runbook> {
    Runbook::open("certificates", env!("CARGO_BIN_EXE_tripod"), dir.path())
}

fn addresses(cluster: &Cluster) -> Vec<SocketAddr> {
    cluster.members.iter().map(|member| ([127, 0, 0, 1], member.client_port()).into()).collect()
}

#[test]
fn self_signed_certificates_renew_under_load() -> Result<()> {
    let tls = Arc::new(Connector::new(Settings::default(), Trust::Insecure)?);
    let mut options = Options::candidate(3)?;
    options.tls = Some(Arc::clone(&tls));
    let flags = ["--auto-tls", "--peer-auto-tls", "--self-signed-cert-lifetime=9s"];
    options.flags = flags.into_iter().chain([ELECTION_TIMEOUT]).map(str::to_owned).collect();
    let runtime = Runtime::new()?;
    let cluster = runtime.block_on(Cluster::start(options))?;
    let load = Load::start(&addresses(&cluster), &tls);
    let started = now();
    for address in addresses(&cluster) {
        // A certificate that expires this late is at least the second renewal.
        eventually_blocking("two renewals", TIMEOUT, || {
            let mut https = Https::connect(address, &tls)?;
            let expiry = https.server.not_after.min(https.expiry("peer-serving")?);
            ensure!(expiry > started + 15 && expiry > now(), "expires at {expiry}");
            ensure!(https.get("/ui/data")?.contains(r#""certificateWarnings":[]"#));
            Ok(())
        })?;
    }
    load.stop()?;
    cluster.close()
}

#[test]
fn ca_from_certs_create_rotates_and_keeps_revocations() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut book = runbook(&dir)?;
    book.sh("tripod certs create --dir certs --member m1=127.0.0.1,localhost --client root --client eve")?;
    book.run("tripod certs revoke")?;
    book.sh("mkdir etc && cp certs/crl.pem etc/ && cp -r certs before")?;
    book.replace("/tmp/new-certs", "certs").replace("/etc/tripod", "etc");
    book.run("tripod certs install --name")?;
    let root = connector(&dir.path().join("certs"), "client-root")?;
    let mut options = Options::candidate(1)?;
    options.tls = Some(Arc::clone(&root));
    let files = [("cert", "member-m1"), ("key", "member-m1-key"), ("trusted-ca", "ca")];
    let flag =
        |flag: &str, file: &str| format!("--{flag}-file={}/etc/{file}.pem", dir.path().display());
    for (name, file) in files {
        options.flags.extend([flag(name, file), flag(&format!("peer-{name}"), file)]);
    }
    options.flags.extend([flag("client-crl", "crl"), "--client-cert-auth".to_owned()]);
    let runtime = Runtime::new()?;
    let cluster = runtime.block_on(Cluster::start(options))?;
    let address = addresses(&cluster)[0];
    let days_left = (Https::connect(address, &root)?.expiry("client-crl")? - now()) / 86_400;
    ensure!((364..=365).contains(&days_left), "{days_left}");

    let before = dir.path().join("before");
    let mut eve = Https::connect(address, &*connector(&before, "client-eve")?)?;
    eve.put("key")?;
    book.sh("tripod certs revoke --dir certs certs/client-eve.pem && cp certs/crl.pem etc/")?;
    eventually_blocking("the revoked connection closes", TIMEOUT, || {
        refused(eve.get("/version"), &[])
    })?;

    book.replace("https://10.0.0.1:2379,https://10.0.0.2:2379", format!("https://{address}"));
    let command = book.find("tripod rotate ca issue --dir certs")?;
    for step in ["trust", "issue", "retire", "finish"] {
        let command = command.replace("issue", step);
        if step != "trust" {
            refused(book.sh(&command), &["has not reached every member"])?;
            book.run("tripod certs install --name")?;
        }
        book.sh(&command)?;
    }
    Https::connect(address, &*connector(&dir.path().join("certs"), "client-root")?)?.put("key")?;
    book.sh("cmp certs/client-eve.pem before/client-eve.pem && cp certs/ca.pem before/")?;
    refused(https::handshake(address, &*connector(&before, "client-root")?), &["UnknownCA"])?;
    cluster.close()
}

#[test]
fn token_key_rotates_with_an_overlap() -> Result<()> {
    const TTL_S: i64 = 15;
    let dir = tempfile::tempdir()?;
    let book = runbook(&dir)?;
    let options = Options::candidate(2)?.flag(ELECTION_TIMEOUT).flag("--bcrypt-cost=4");
    let mut cluster = Cluster::prepare(options)?;
    for (index, member) in cluster.members.iter_mut().enumerate() {
        let etc = dir.path().join(format!("etc{index}"));
        fs::create_dir_all(etc.join("jwt.d"))?;
        fs::write(etc.join("jwt.key"), "old secret")?;
        // The tokens of member 0 outlive the overlap on member 1, as a forged one would.
        let (etc, ttl_s) = (etc.display(), if index == 0 { 3_600 } else { TTL_S });
        let keys = format!("priv-key={etc}/jwt.key,trusted-keys={etc}/jwt.d");
        member.add_flag(format!("--auth-token=jwt,sign-method=HS256,{keys},ttl={ttl_s}s"));
        member.start()?;
    }
    let runtime = Runtime::new()?;
    for member in &mut cluster.members {
        runtime.block_on(member.wait_healthy(START_TIMEOUT))?;
    }
    let http = |index: usize| Http::new(cluster.members[index].client_port());
    let ctl = format!("tripod ctl --endpoints {}", cluster.members[0].client_url());
    book.sh(&format!(
        "{ctl} user add root:pw && {ctl} user grant-role root root; {ctl} auth enable"
    ))?;
    let login = |index: usize| {
        let body = json!({ "name": "root", "password": "pw" });
        let response = http(index).post("/v3/auth/authenticate", &body)?.json()?;
        anyhow::Ok(response["token"].as_str().with_context(|| response.to_string())?.to_owned())
    };
    let put = |index: usize, token: &str| {
        let headers = [("Authorization", token)];
        let response = http(index).request("POST", "/v3/kv/put", &headers, br#"{"key":"YQ=="}"#)?;
        ensure!(response.status == 200, "member {index}: {}", response.text());
        Ok(())
    };
    let on = |index: usize, prefix: &str| {
        book.sh(&book.find(prefix)?.replace("/etc/tripod", &format!("etc{index}")))
    };
    let wait_for_metric = |index: usize, text: &str, is_present: bool| {
        eventually_blocking(text, TIMEOUT, || {
            ensure!(http(index).get("/metrics")?.text().contains(text) == is_present);
            Ok(())
        })
    };
    let wait_for_switch = |index: usize| {
        eventually_blocking("the new key signs", TIMEOUT, || {
            let token = login(index)?;
            let (signed, signature) = token.rsplit_once('.').context("not a JWT")?;
            let key = hmac::Key::new(hmac::HMAC_SHA256, &fs::read(dir.path().join("new.key"))?);
            ensure!(URL_SAFE_NO_PAD.encode(hmac::sign(&key, signed.as_bytes())) == signature);
            Ok(token)
        })
    };
    let old = login(0)?;
    book.run("(umask")?;
    let trusted = r#"tripod_auth_token_trusted_key{file="new.key"}"#;
    for index in 0..2 {
        on(index, "cp -p /etc/tripod/jwt.key")?;
        wait_for_metric(index, trusted, true)?;
    }
    // The rotation pauses with only member 0 switched, and a broken file on member 1.
    on(0, "cp -p new.key")?;
    let new = wait_for_switch(0)?;
    book.sh(": > etc1/jwt.key")?;
    wait_for_metric(1, "tripod_certificate_reload_errors 1", true)?;
    for token in [&old, &new, &login(1)?] {
        (0..2).try_for_each(|index| put(index, token))?;
    }
    let switched = now();
    on(1, "cp -p new.key")?;
    wait_for_switch(1)?;
    on(1, "rm /etc/tripod/jwt.d")?;
    wait_for_metric(1, trusted, false)?;
    eventually_blocking("the old key is rejected", TIMEOUT, || {
        refused(put(1, &old), &["invalid auth token"])
    })?;
    ensure!(now() >= switched + TTL_S, "the overlap ended early");
    put(1, &new)?;
    cluster.close()
}
