//! Runs third-party clients against a three-member cluster with TLS and authentication.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use tripod_test_support::{
    binary::{repository, tool, tool_path},
    cluster::{Cluster, Options},
    process::run,
    tls::{Certificates, NO_COMMON_NAME, client_flags},
};

const PASSWORD: &str = "correct horse";

/// Runs the real etcdctl with the given certificate flags.
fn etcdctl(cluster: &Cluster, flags: &[String], arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(tool("etcdctl")?);
    command.env("ETCDCTL_API", "3").arg(format!("--endpoints={}", cluster.endpoints()));
    run(command.args(flags).args(arguments))
}

/// Enables auth with two users: root, with a password, and eve, with only a certificate and read
/// access to `p/`.
fn enable_auth(cluster: &Cluster, root: &[String]) -> Result<()> {
    let add_root = format!("root:{PASSWORD}");
    for arguments in [
        &["user", "add", &add_root][..],
        &["user", "grant-role", "root", "root"],
        &["user", "add", "eve", "--no-password"],
        &["role", "add", "read-only"],
        &["role", "grant-permission", "read-only", "read", "p/", "--prefix"],
        &["user", "grant-role", "eve", "read-only"],
        &["auth", "enable"],
    ] {
        etcdctl(cluster, root, arguments)?;
    }
    Ok(())
}

fn ensure_denied(outcome: Result<String>, text: &str) -> Result<()> {
    let error = outcome.err().with_context(|| format!("succeeded, expected {text:?}"))?;
    ensure!(error.to_string().contains(text), "got {error}, expected {text:?}");
    Ok(())
}

/// A certificate's common name authenticates the user over gRPC, but never through the gateway.
fn check_certificate_auth(cluster: &Cluster, root: &[String], eve: &[String]) -> Result<()> {
    let denied = "permission denied";
    ensure!(etcdctl(cluster, root, &["put", "p/1", "one"])? == "OK\n");
    ensure!(etcdctl(cluster, root, &["put", "q", "two"])? == "OK\n");
    ensure!(etcdctl(cluster, eve, &["get", "p/1"])? == "p/1\none\n");
    ensure_denied(etcdctl(cluster, eve, &["put", "p/1", "x"]), denied)?;
    ensure_denied(etcdctl(cluster, eve, &["get", "q"]), denied)?;
    ensure_denied(etcdctl(cluster, eve, &["user", "list"]), denied)?;
    let (endpoint, dir) = (cluster.members[0].client_url(), tempfile::tempdir()?);
    let file = dir.path().join("snapshot.db").display().to_string();
    let save = run(Command::new(tool("etcdctl")?)
        .env("ETCDCTL_API", "3")
        .args(["--endpoints", &endpoint])
        .args(eve)
        .args(["snapshot", "save", &file]));
    ensure_denied(save, denied)?;
    // A token takes precedence over the certificate.
    let user = format!("--user=root:{PASSWORD}");
    ensure!(etcdctl(cluster, eve, &[&user, "put", "p/1", "uno"])? == "OK\n");
    ensure_denied(
        etcdctl(cluster, root, &["--user=root:wrong", "get", "q"]),
        "authentication failed",
    )?;
    let url = format!("{}/v3/kv/range", cluster.members[0].client_url());
    let response = run(Command::new("curl")
        .args(["--silent", "--show-error", "--max-time", "10", "--write-out", " %{http_code}"])
        .args(root)
        .args(["--data", r#"{"key":"cQ=="}"#, &url]))?;
    ensure!(
        response.contains("CommonName of client sending a request against gateway will be ignored")
            && response.ends_with(" 400"),
        "{response}"
    );
    Ok(())
}

fn check_libraries(cluster: &Cluster, certificates: &Certificates) -> Result<()> {
    let run_with = |certificate: &str, command: &mut Command| {
        // These variables would override the CA that the script configures.
        run(command
            .env_remove("REQUESTS_CA_BUNDLE")
            .env_remove("CURL_CA_BUNDLE")
            .env("SMOKE_CA", certificates.path_string("ca"))
            .env("SMOKE_CERT", certificates.path_string(certificate))
            .env("SMOKE_KEY", certificates.path_string(&format!("{certificate}-key")))
            .env("SMOKE_USER", "root")
            .env("SMOKE_PASSWORD", PASSWORD))
    };
    let scripts = repository().join("tests/compat/clients");
    let rust = tool_path("rust-client/debug/etcd-client-smoke")?;
    run_with("root", Command::new(rust).arg(cluster.endpoints()))?;
    let python = tool_path("python/bin/python")?;
    // As in etcd, the gateway rejects a certificate with a common name when auth is enabled.
    for (script, certificate) in [("etcd3gw_smoke.py", NO_COMMON_NAME), ("etcd3_smoke.py", "root")]
    {
        let port = cluster.members[1].client_port().to_string();
        let mut command = Command::new(&python);
        run_with(certificate, command.arg(scripts.join(script)).args(["127.0.0.1", &port]))?;
    }
    run_with(
        "root",
        Command::new("node")
            .env("NODE_PATH", tool_path("node/node_modules")?)
            .arg(scripts.join("etcd3_smoke.js"))
            .arg(cluster.endpoints()),
    )?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_work_with_tls_and_auth() -> Result<()> {
    let certificates = Certificates::generate()?;
    let mut options = Options::candidate(3)?.flag("--bcrypt-cost=4");
    options.tls = Some(certificates.connector(Some("root"))?);
    options.flags.extend(certificates.flags());
    let cluster = Cluster::start(options).await?;
    let cluster = tokio::task::spawn_blocking(move || -> Result<Cluster> {
        let (root, eve) = (client_flags(&certificates, "root"), client_flags(&certificates, "eve"));
        enable_auth(&cluster, &root)?;
        check_certificate_auth(&cluster, &root, &eve)?;
        check_libraries(&cluster, &certificates)?;
        Ok(cluster)
    })
    .await??;
    cluster.close()
}
