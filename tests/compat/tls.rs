//! Clusters with peer and client TLS, tested with etcdctl and curl.

use std::{path::Path, process::Command, sync::Arc};

use anyhow::{Result, ensure};
use tripod_net::tls::{Connector, Settings, Trust};
use tripod_test_support::{
    binary::tool,
    cluster::{Cluster, Options, START_TIMEOUT},
    process::run,
    tls::{Certificates, client_flags},
    wait::eventually_blocking,
};

/// Puts `foo` with curl over the given HTTP version and returns curl's output.
fn curl(url: &str, version: &str, flags: &[String]) -> Result<String> {
    let mut command = Command::new("curl");
    command.args(["--silent", "--show-error", "--max-time", "10", version]).args(flags);
    command.args(["--write-out", " %{http_code} %{http_version}"]);
    command.args(["--data", r#"{"key":"Zm9v","value":"YmFy"}"#]);
    run(command.arg(format!("{url}/v3/kv/put")))
}

fn check_clients(cluster: &Cluster, ctl_flags: &[String], curl_flags: &[String]) -> Result<()> {
    let etcdctl = tool("etcdctl")?;
    let ctl = |arguments: &[&str]| {
        let mut command = Command::new(&etcdctl);
        command.env("ETCDCTL_API", "3").arg(format!("--endpoints={}", cluster.endpoints()));
        run(command.args(ctl_flags).args(arguments))
    };
    let printed = ctl(&["put", "foo", "bar"])?;
    ensure!(printed == "OK\n", "etcdctl put prints {printed:?}");
    let printed = ctl(&["get", "foo"])?;
    ensure!(printed == "foo\nbar\n", "etcdctl get prints {printed:?}");
    for member in &cluster.members {
        for (version, number) in [("--http1.1", "1.1"), ("--http2", "2")] {
            let printed = curl(&member.client_url(), version, curl_flags)?;
            ensure!(printed.ends_with(&format!(" 200 {number}")), "curl {version}: {printed}");
        }
        let value = run(Command::new(env!("CARGO_BIN_EXE_tripod"))
            .arg("ctl")
            .arg(format!("--endpoints={}", member.client_url()))
            .args(ctl_flags)
            .args(["get", "foo", "--print-value-only"]))?;
        ensure!(value == "bar\n", "tripod ctl get prints {value:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_with_mutual_tls_serve_etcdctl_and_curl() -> Result<()> {
    let certificates = Certificates::generate()?;
    let mut options = Options::candidate(3)?;
    options.tls = Some(certificates.connector(Some("root"))?);
    options.flags = certificates.flags();
    let cluster = Cluster::start(options).await?;
    let cluster = tokio::task::spawn_blocking(move || -> Result<Cluster> {
        let flags = client_flags(&certificates, "root");
        check_clients(&cluster, &flags, &flags)?;
        let url = cluster.members[0].client_url();
        let ca_only = ["--cacert".to_owned(), certificates.path_string("ca")];
        let rejected = curl(&url, "--http1.1", &ca_only);
        ensure!(rejected.is_err(), "accepted without a client certificate: {rejected:?}");
        // The member sends its alert before it logs.
        eventually_blocking("the rejection is logged", START_TIMEOUT, || {
            let log = cluster.members[0].log();
            ensure!(log.contains("rejected connection on client endpoint"), "{log}");
            Ok(())
        })?;
        Ok(cluster)
    })
    .await??;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn auto_tls_certificates_survive_restart() -> Result<()> {
    let mut options = Options::candidate(3)?.flag("--auto-tls").flag("--peer-auto-tls");
    let settings = Settings::default();
    options.tls = Some(Arc::new(Connector::new(settings, Trust::Insecure)?));
    let mut cluster = Cluster::start(options).await?;
    let files = |data: &Path| {
        ["client/cert.pem", "client/key.pem", "peer/cert.pem", "peer/key.pem"]
            .map(|file| std::fs::read(data.join("fixtures").join(file)).unwrap_or_default())
    };
    let before = files(&cluster.members[0].data_dir);
    ensure!(before.iter().all(|bytes| !bytes.is_empty()), "certificates were not generated");
    let mut cluster = tokio::task::spawn_blocking(move || -> Result<Cluster> {
        let ctl = ["--insecure-transport=false", "--insecure-skip-tls-verify"];
        check_clients(&cluster, &ctl.map(str::to_owned), &["--insecure".to_owned()])?;
        cluster.members[0].stop()?;
        Ok(cluster)
    })
    .await??;
    cluster.start_stopped().await?;
    ensure!(files(&cluster.members[0].data_dir) == before, "restart changed the certificates");
    cluster.close()
}
