//! Renewal and rotation of the store's certificates and keys, with the commands of the runbook.

mod deployment;
mod https;
mod standalone;

use std::{fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tripod_net::tls::{CertKeyPair, read_cert_info};
use tripod_test_support::{tls::now, wait::eventually_blocking};

use self::{
    deployment::{MEMBERS, addresses, install, peer_connections, start},
    https::{Https, Load, connector},
};

const TIMEOUT: Duration = Duration::from_secs(90);

/// Expects `result` to be an error that mentions each of `reasons`.
fn refused<T>(result: Result<T>, reasons: &[&str]) -> Result<()> {
    let error = format!("{:#}", result.err().with_context(|| format!("expected {reasons:?}"))?);
    ensure!(reasons.iter().all(|reason| error.contains(reason)), "expected {reasons:?}: {error}");
    Ok(())
}

#[test]
fn ca_rotates_under_load_despite_interruptions() -> Result<()> {
    let (deployment, book) = start(0)?;
    let path = |path: &str| deployment.root().join(path);
    let addresses = addresses(&deployment);
    let step = |name: &str| book.run(&format!("tripod rotate ca {name}"));
    book.sh("cp -r tripod-centers before")?;
    let load = Load::start(&addresses, &connector(&path("application"), "member")?);
    let old_client = connector(&path("before/application"), "member")?;
    let mut old_connection = Https::connect(addresses[0], &old_client)?;
    load.wait_for_progress()?;
    let old_peer_connections = peer_connections(&deployment)?;
    ensure!(old_peer_connections.len() >= 4, "{old_peer_connections:?}");

    refused(step("issue"), &["No rotation is in progress"])?;
    step("trust")?;
    install(&book, &["m1", "m2", "application"])?;
    refused(step("issue"), &["m3 does not trust the new CA"])?;
    refused(step("retire"), &["is at step trust"])?;
    let status = book.run("tripod center status")?;
    ensure!(status.contains("G2) is trusted by m1, m2\n"), "{status}");
    // Neither repeating the step nor rendering may lose the new CA.
    step("trust")?;
    book.run("tripod center render")?;
    book.sh("cmp tripod-centers/m1/ca.pem m1/ca.pem")?;
    install(&book, &["m3"])?;

    // The command dies between the key and the certificate of m2.
    fs::create_dir(path("tripod-centers/m2/member.pem.part"))?;
    refused(step("issue"), &["member.pem.part"])?;
    book.sh("cmp tripod-centers/m2/member.pem m2/member.pem && ! cmp tripod-centers/m1/member.pem m1/member.pem")?;
    CertKeyPair::read(
        &path("tripod-centers/m2/member.pem"),
        &path("tripod-centers/m2/member-key.pem"),
    )?;
    fs::remove_dir(path("tripod-centers/m2/member.pem.part"))?;
    ensure!(book.run("tripod rotate ca")?.contains("is at step issue"));
    step("issue")?;
    install(&book, &["m1", "application"])?;
    // m3 gets a certificate without its key, and m2 a truncated file, then that of another member.
    book.sh(
        "cp tripod-centers/m3/member.pem m3/ && cp -r tripod-centers/m2 cut && truncate -s 300 cut/member.pem",
    )?;
    refused(book.sh("tripod certs install cut m2"), &["installed nothing"])?;
    refused(book.sh("tripod certs install tripod-centers/m1 m2"), &["installed nothing", "CN=m1"])?;
    refused(step("retire"), &["m2 still uses a", "m3 cannot load its files"])?;
    let status = book.run("tripod center status")?;
    ensure!(status.contains("m3 still uses its previous certificates"), "{status}");
    install(&book, &["m2", "m3"])?;
    load.wait_for_progress()?;

    step("retire")?;
    old_connection.put("old")?;
    install(&book, &["m1", "m2", "application"])?;
    refused(step("finish"), &["m3 still trusts the old CA"])?;
    install(&book, &["m3"])?;
    step("finish")?;

    eventually_blocking("the old connections close", TIMEOUT, || {
        refused(old_connection.put("old"), &[])?;
        let open = peer_connections(&deployment)?;
        ensure!(open.is_disjoint(&old_peer_connections), "{open:?} {old_peer_connections:?}");
        Ok(())
    })?;
    book.sh("cp tripod-centers/m1/ca.pem before/m1/")?;
    let old_member = connector(&path("before/m1"), "member")?;
    for mut address in addresses {
        for port in [2379, 2380] {
            address.set_port(port);
            refused(https::handshake(address, &old_member), &["UnknownCA"])?;
        }
    }
    load.wait_for_progress()?;
    load.stop()?;
    let status = deployment.healthy_status()?;
    ensure!(status["trustedCas"].as_array().is_some_and(|cas| cas.len() == 1), "{status}");
    ensure!(status["trustedCas"][0]["members"] == json!(MEMBERS), "{status}");
    let old_key = fs::read_to_string(path("before/authority/ca-key.pem"))?;
    let old_key = old_key.lines().nth(2).context("short key")?;
    refused(book.sh(&format!("grep -rF '{old_key}' tripod-centers")), &["exit status: 1"])?;
    book.sh("rm -r tripod-centers/authority && cp -r before/authority tripod-centers/")?;
    refused(book.run("tripod center render"), &["if the CA was rotated"])
}

#[test]
fn rotation_goes_on_without_a_member_that_is_down() -> Result<()> {
    let (mut deployment, book) = start(0)?;
    deployment.kill(&["m3"])?;
    for step in ["trust", "issue", "retire", "finish"] {
        let command = book.find(&format!("tripod rotate ca {step}"))?;
        if step == "issue" {
            refused(book.sh(&command), &["add --without m3"])?;
        }
        book.sh(&format!("{command} --without m3"))?;
        install(&book, &["m1", "m2"])?;
    }
    // Its last installation is interrupted just before the old key is removed.
    book.sh("cp m3/member-key.pem old-key.pem")?;
    install(&book, &["m3"])?;
    book.sh("cat old-key.pem tripod-centers/m3/member-key.pem > m3/member-key.pem")?;
    deployment.start(&["m3"])?;
    deployment.wait_for_healthy_status()
}

#[test]
fn promoted_cluster_rotates_only_if_the_lost_site_is_powered_off() -> Result<()> {
    let (mut deployment, book) = start(1)?;
    deployment.kill(&["m1", "m2"])?;
    deployment.wait_promotable(&["m3"])?;
    book.sh("tripod center promote b --confirm west --primary-is-down")?;
    book.run("tripod rotate ca trust")?;
    install(&book, &["m3"])?;
    let issue = book.find("tripod rotate ca issue")? + " --without m1,m2";
    refused(book.sh(&issue), &["site west is promoted"])?;
    book.sh("cmp tripod-centers/m3/member.pem m3/member.pem")?;
    book.sh(&format!("{issue} --powered-off")).map(drop)
}

#[test]
fn status_warns_until_short_lived_certificates_are_renewed() -> Result<()> {
    let (deployment, book) = start(0)?;
    let path = |path: &str| deployment.root().join(path);
    let addresses = addresses(&deployment);
    let warnings = |status: &Value| status["certificateWarnings"].as_array().map_or(0, Vec::len);
    let expect_warnings = |count: usize| {
        eventually_blocking("the warnings", TIMEOUT, || {
            let status = deployment.healthy_status()?;
            ensure!(warnings(&status) == count, "{status}");
            Ok(())
        })
    };
    let render = |lifetime: &str| {
        let command = book.find("tripod center render")?;
        book.sh(&format!("{command} --lifetime {lifetime}"))?;
        install(&book, &["m1", "m2", "m3", "application"])
    };
    let client = connector(&path("application"), "member")?;
    let load = Load::start(&addresses, &client);
    // The manifest's lifetime is 31 days.
    expect_warnings(0)?;
    render("29d")?;
    expect_warnings(6)?;
    // A member reloads each of its TLS configurations separately.
    eventually_blocking("the warnings' text", TIMEOUT, || {
        let status = book.run("tripod center status")?;
        for text in [
            "Warning: Certificate operator (CN=root, ",
            "client-serving, peer-outgoing, peer-serving (CN=m1, ",
            "client-serving, peer-outgoing, peer-serving (CN=m2, ",
            "of m2 expires in 28 days",
            "\n  tripod certs renew",
        ] {
            ensure!(status.contains(text), "{text}: {status}");
        }
        Ok(())
    })?;
    let operator = connector(&path("tripod-centers/client"), "member")?;
    let mut https = Https::connect(addresses[0], &operator)?;
    let page: Value = serde_json::from_str(&https.get("/ui/data")?)?;
    ensure!(warnings(&page["assessment"]) > 0, "{page}");
    let not_after = |name: &str| anyhow::Ok(read_cert_info(&path(name))?[0].not_after);
    ensure!(https.expiry("peer-serving")? == not_after("m1/member.pem")?);
    ensure!(https.expiry("client-ca")? == not_after("m1/ca.pem")?);

    render("20s")?;
    let short_expiry = not_after("application/member.pem")?;
    eventually_blocking("the short-lived certificate", TIMEOUT, || {
        ensure!(https.expiry("peer-serving")? <= short_expiry);
        Ok(())
    })?;
    book.run("tripod center render")?;
    install(&book, &["m1", "m2", "m3", "application"])?;
    expect_warnings(0)?;

    book.sh("tripod certs renew --lifetime 5s client")?;
    eventually_blocking("the operator's certificate expires", TIMEOUT, || {
        let advice = "Next: Replace the expired certificates.\n  tripod certs renew";
        refused(book.sh("tripod center status"), &["member.pem expired at", advice])
    })?;
    book.sh(&(book.find("tripod certs renew")? + " --lifetime 31d"))?;
    expect_warnings(0)?;
    eventually_blocking("the short-lived certificates expire", TIMEOUT, || {
        ensure!(now() > short_expiry + 1);
        Ok(())
    })?;
    for address in addresses {
        Https::connect(address, &client)?.put("after")?;
    }
    load.stop()
}
