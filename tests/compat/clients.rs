//! Runs unmodified third-party etcd clients against a three-member cluster.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use tripod_test_support::{
    binary::{repository, tool, tool_path},
    cluster::{Cluster, Options, START_TIMEOUT},
    process::run,
    wait::eventually_blocking,
};

async fn with_cluster(check: impl FnOnce(&Cluster) -> Result<()> + Send + 'static) -> Result<()> {
    let cluster = Cluster::start(Options::candidate(3)?).await?;
    let (cluster, result) = tokio::task::spawn_blocking(move || {
        let result = check(&cluster);
        (cluster, result)
    })
    .await?;
    result?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcdctl_works() -> Result<()> {
    with_cluster(|cluster| {
        let etcdctl = tool("etcdctl")?;
        let endpoints = cluster.endpoints();
        let ctl = |arguments: &[&str]| {
            let mut command = Command::new(&etcdctl);
            command.env("ETCDCTL_API", "3").arg(format!("--endpoints={endpoints}"));
            run(command.args(arguments))
        };
        // Arguments and the exact expected output.
        let cases: [(&[&str], &str); 16] = [
            (&["put", "foo", "bar"], "OK\n"),
            (&["put", "foo", "baz", "--prev-kv"], "OK\nfoo\nbar\n"),
            (&["get", "foo"], "foo\nbaz\n"),
            (&["get", "foo", "--print-value-only"], "baz\n"),
            (&["get", "missing"], ""),
            (&["put", "k/1", "one"], "OK\n"),
            (&["put", "k/2", "two"], "OK\n"),
            (&["put", "k/3", "three"], "OK\n"),
            (&["get", "--prefix", "k/", "--keys-only"], "k/1\n\nk/2\n\nk/3\n\n"),
            (&["get", "--prefix", "k/", "--order=DESCEND", "--limit=1"], "k/3\nthree\n"),
            (&["get", "--from-key", "k/2", "--print-value-only"], "two\nthree\n"),
            (&["get", "foo", "--rev=2"], "foo\nbar\n"),
            (&["get", "foo", "--consistency=s"], "foo\nbaz\n"),
            (&["del", "k/1"], "1\n"),
            (&["del", "--prefix", "k/", "--prev-kv"], "2\nk/2\ntwo\nk/3\nthree\n"),
            (&["del", "k/1"], "0\n"),
        ];
        for (arguments, want) in cases {
            let stdout = ctl(arguments)?;
            ensure!(stdout == want, "etcdctl {arguments:?} printed {stdout:?}, expected {want:?}");
        }
        // Arguments and a substring of the expected output.
        let lease = ctl(&["lease", "grant", "60"])?;
        let lease = lease.split(' ').nth(1).context("lease ID granted with TTL(60s)")?.to_owned();
        let parts: [(&[&str], &str); 10] = [
            (&["put", "leased", "x", "--lease", &lease], "OK"),
            (&["lease", "timetolive", &lease, "--keys"], "attached keys([leased])"),
            (&["lease", "keep-alive", "--once", &lease], "keepalived with TTL(60)"),
            (&["lease", "list"], &lease),
            (&["lease", "revoke", &lease], "revoked"),
            (&["member", "list"], "started, m1"),
            (&["endpoint", "status"], "127.0.0.1"),
            (&["endpoint", "hashkv"], "127.0.0.1"),
            (&["alarm", "list"], ""),
            (&["compaction", "5"], "compacted revision 5"),
        ];
        for (arguments, want) in parts {
            let stdout = ctl(arguments)?;
            ensure!(
                stdout.contains(want),
                "etcdctl {arguments:?} printed {stdout:?}, missing {want:?}"
            );
        }
        ensure!(ctl(&["get", "leased"])?.is_empty(), "key outlived its revoked lease");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcdctl_transactions_and_watches_work() -> Result<()> {
    with_cluster(|cluster| {
        let etcdctl = tool("etcdctl")?;
        let script = r#"
            set -euo pipefail
            "$CTL" put foo 1 >/dev/null
            printf 'value("foo") = "1"\n\nput foo 2\nget foo\n\nget foo\n\n' | "$CTL" txn
            printf 'value("foo") = "1"\n\nput foo 3\n\nget foo\n\n' | "$CTL" txn
            "$CTL" watch --rev=2 foo > "$OUT" & watcher=$!
            trap 'kill $watcher 2>/dev/null || true' EXIT
            for _ in $(seq 200); do [ "$(wc -l < "$OUT")" -ge 6 ] && break; sleep 0.05; done
            cat "$OUT"
        "#;
        let out = tempfile::NamedTempFile::new()?;
        let stdout = run(Command::new("bash")
            .args(["-c", script])
            .env("CTL", &etcdctl)
            .env("OUT", out.path())
            .env("ETCDCTL_API", "3")
            .env("ETCDCTL_ENDPOINTS", cluster.endpoints()))?;
        let want = "SUCCESS\n\nOK\n\nfoo\n2\nFAILURE\n\nfoo\n2\nPUT\nfoo\n1\nPUT\nfoo\n2\n";
        ensure!(stdout == want, "printed {stdout:?}, not {want:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_client_crate_works() -> Result<()> {
    with_cluster(|cluster| {
        let binary = tool_path("rust-client/debug/etcd-client-smoke")?;
        run(Command::new(binary).arg(cluster.endpoints())).map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn python_clients_work() -> Result<()> {
    with_cluster(|cluster| {
        let python = tool_path("python/bin/python")?;
        for script in ["etcd3gw_smoke.py", "etcd3_smoke.py"] {
            let port = cluster.members[1].client_port().to_string();
            let script = repository().join("tests/compat/clients").join(script);
            run(Command::new(&python).arg(script).args(["127.0.0.1", &port]))?;
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodejs_client_works() -> Result<()> {
    with_cluster(|cluster| {
        let modules = tool_path("node/node_modules")?;
        run(Command::new("node")
            .env("NODE_PATH", modules)
            .arg(repository().join("tests/compat/clients/etcd3_smoke.js"))
            .arg(cluster.endpoints()))
        .map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcdctl_ignores_member_placement() -> Result<()> {
    let options = Options::candidate(3)?.flag("--center=north").flag("--site=bergen");
    let cluster = Cluster::start(options).await?;
    let etcdctl = tool("etcdctl")?;
    eventually_blocking("all members are listed", START_TIMEOUT, || {
        let table = run(Command::new(&etcdctl).args([
            "--endpoints",
            &cluster.endpoints(),
            "member",
            "list",
            "-w",
            "table",
        ]))?;
        ensure!(table.contains("| IS LEARNER |\n") && table.contains(" m2 |"), "{table}");
        Ok(())
    })?;
    cluster.close()
}
