//! Peer authentication with mutual TLS.

use std::process::Command;

use anyhow::{Result, ensure};
use tripod_test_support::{
    cluster::{Cluster, Options},
    process::run,
    tls::{Certificates, client_flags},
    wait,
};

/// Consul CVE-2021-37219: any certificate signed by the CA could send Raft RPCs. Here a member
/// dials with a user certificate, which the CA signed but which matches no member's host.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_port_rejects_non_member_certificate() -> Result<()> {
    let certificates = Certificates::generate()?;
    let mut options = Options::candidate(3)?;
    options.tls = Some(certificates.connector(Some("root"))?);
    options.flags = certificates.flags();
    let mut cluster = Cluster::prepare(options)?;
    let impostor = &mut cluster.members[2];
    impostor.add_flag(format!("--peer-client-cert-file={}", certificates.path_string("eve")));
    impostor.add_flag(format!("--peer-client-key-file={}", certificates.path_string("eve-key")));
    for member in &mut cluster.members {
        member.start()?;
    }
    let timeout = tripod_test_support::cluster::START_TIMEOUT;
    for member in &mut cluster.members[..2] {
        member.wait_healthy(timeout).await?;
    }
    wait::eventually("impostor is rejected", timeout, || async {
        let rejected = cluster.members[..2]
            .iter()
            .any(|member| member.log().contains("does not match any peer URL host"));
        ensure!(rejected, "no rejection logged");
        Ok(())
    })
    .await?;
    cluster.close()
}

/// A joining member fetches the member list with its peer certificate, and is admitted only with a
/// member certificate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_over_mutual_tls_requires_member_certificate() -> Result<()> {
    let certificates = Certificates::generate()?;
    let mut options = Options::candidate(3)?;
    options.tls = Some(certificates.connector(Some("root"))?);
    options.flags = certificates.flags();
    let mut cluster = Cluster::start(options).await?;
    let index = cluster.prepare_member()?;
    let (name, url) = (cluster.members[index].name.clone(), cluster.members[index].peer_url());
    let added = run(Command::new(env!("CARGO_BIN_EXE_tripod"))
        .arg("ctl")
        .arg(format!("--endpoints={}", cluster.members[0].client_url()))
        .args(client_flags(&certificates, "root"))
        .args(["member", "add", &name, &format!("--peer-urls={url}")]))?;
    ensure!(added.contains("ETCD_INITIAL_CLUSTER_STATE=\"existing\""), "{added}");

    // A certificate from the cluster CA that matches no member's host.
    let eve = [
        format!("--peer-client-cert-file={}", certificates.path_string("eve")),
        format!("--peer-client-key-file={}", certificates.path_string("eve-key")),
    ];
    for flag in &eve {
        cluster.members[index].add_flag(flag.clone());
    }
    let timeout = tripod_test_support::cluster::START_TIMEOUT;
    cluster.members[index].start()?;
    let status = cluster.members[index].wait_exit(timeout)?;
    let log = cluster.members[index].log();
    ensure!(status.code() == Some(1), "exited with {status}");
    ensure!(log.contains("certificate does not match a host in the cluster"), "{log}");
    ensure!(
        cluster.members.iter().any(|member| {
            member.log().contains("certificate does not match any peer URL host")
        }),
        "no member logged the rejection"
    );

    // A certificate from another CA.
    for flag in &eve {
        cluster.members[index].remove_flag(flag);
    }
    let other_ca = Certificates::generate()?;
    let foreign = [
        format!("--peer-client-cert-file={}", other_ca.path_string("member")),
        format!("--peer-client-key-file={}", other_ca.path_string("member-key")),
    ];
    for flag in &foreign {
        cluster.members[index].add_flag(flag.clone());
    }
    cluster.members[index].start()?;
    let status = cluster.members[index].wait_exit(timeout)?;
    let log = cluster.members[index].log();
    ensure!(status.code() == Some(1), "exited with {status}");
    ensure!(log.contains("could not retrieve cluster information"), "{log}");
    ensure!(log.contains("remote error: tls: error decrypting message"), "{log}");
    ensure!(
        cluster
            .members
            .iter()
            .any(|member| { member.log().contains("rejected connection on peer endpoint") }),
        "no member logged the rejection"
    );

    for flag in &foreign {
        cluster.members[index].remove_flag(flag);
    }
    cluster.members[index].start()?;
    cluster.wait_healthy().await?;
    cluster.close()
}
