//! Renewal and rotation of the Kubernetes certificates and the token key, with real kubectl and the
//! commands of `docs/runbooks/kubernetes-certificates.md`.

use std::{
    fs,
    path::PathBuf,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::Value;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tripod_test_support::{
    binary,
    cluster::{Cluster, Options, START_TIMEOUT},
    kube::Kube,
    port::Port,
    runbook::Runbook,
    wait::eventually_blocking,
};

const TOKEN_SECRET: &str = r#"echo '{"apiVersion": "v1", "kind": "Secret",
    "type": "kubernetes.io/service-account-token", "metadata": {"name": "legacy",
    "annotations": {"kubernetes.io/service-account.name": "default"}}}' | kubectl create -f -"#;

struct Fixture {
    cluster: Cluster,
    ports: Vec<Port>,
    runbook: Runbook,
    dir: TempDir,
}

impl Fixture {
    async fn start(options: Options) -> Result<Self> {
        let (mut cluster, mut ports) = (Cluster::prepare(options)?, Vec::new());
        for member in &mut cluster.members {
            let port = Port::claim()?;
            member.serve_kubernetes(format!("127.0.0.1:{}", port.number))?;
            ports.push(port);
        }
        cluster.start_stopped().await?;
        let dir = tempfile::tempdir()?;
        let mut runbook = Runbook::open("kubernetes-certificates", binary::tripod(), dir.path())?;
        runbook.replace("/var/lib/tripod/data", cluster.members[0].data_dir.display());
        runbook.replace(" retire", " retire --grace-period=0s");
        let export = runbook.find("export KUBECONFIG=")?;
        runbook.set("KUBECONFIG", export.split_once('=').context("no value")?.1);
        let this = Self { cluster, ports, runbook, dir };
        for index in 0..this.ports.len() {
            let get = format!("kubectl --kubeconfig {} get sa default", this.kubeconfig(index));
            this.eventually(&get)?;
        }
        Ok(this)
    }

    fn file(&self, index: usize, name: &str) -> PathBuf {
        self.cluster.members[index].data_dir.join("kubernetes").join(name)
    }

    fn kubeconfig(&self, index: usize) -> String {
        self.file(index, "admin.kubeconfig").display().to_string()
    }

    fn eventually(&self, script: &str) -> Result<String> {
        eventually_blocking(script, START_TIMEOUT, || self.runbook.sh(script))
    }

    /// Checks that a script fails with `message`.
    fn refuses(&self, script: &str, message: &str) -> Result<()> {
        let output = self.runbook.shell(script).output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(!output.status.success() && stderr.contains(message), "{script}: {stderr}");
        Ok(())
    }

    /// Returns kubectl with only a bearer token.
    fn with_token(&self, token: &str) -> String {
        let (port, ca) = (self.ports[0].number, self.file(0, "ca.crt"));
        format!(
            "kubectl --kubeconfig /dev/null -s https://127.0.0.1:{port} \
             --certificate-authority {} --token {}",
            ca.display(),
            token.trim()
        )
    }

    fn secret_field(&self, name: &str) -> Result<String> {
        let secret: Value =
            serde_json::from_str(&self.runbook.sh("kubectl get secret legacy -ojson")?)?;
        let encoded = secret["data"][name].as_str().context("the Secret is not populated")?;
        Ok(String::from_utf8(STANDARD.decode(encoded)?)?)
    }

    /// Runs `work` while kubectl calls each member in turn, and fails if any call does.
    fn under_load(&self, work: impl FnOnce() -> Result<()>) -> Result<()> {
        let (is_done, runbook) = (AtomicBool::new(false), &self.runbook);
        let kubeconfigs: Vec<_> = (0..self.ports.len()).map(|it| self.kubeconfig(it)).collect();
        std::thread::scope(|scope| {
            let load = scope.spawn(|| -> Result<usize> {
                let calls =
                    kubeconfigs.iter().cycle().take_while(|_| !is_done.load(Ordering::Relaxed));
                let call =
                    |file| runbook.sh(&format!("kubectl --kubeconfig {file} get --raw /api"));
                calls.map(call).try_fold(0, |count, outcome| outcome.map(|_| count + 1))
            });
            let outcome = work();
            is_done.store(true, Ordering::Relaxed);
            let count = load.join().ok().context("the load panicked")??;
            outcome?;
            ensure!(count >= 3, "only {count} requests were made");
            Ok(())
        })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_renew_without_a_restart() -> Result<()> {
    let options = Options::candidate(1)?.flag("--kubernetes-certificate-lifetime=16s");
    let it = Fixture::start(options).await?;
    it.runbook.run("tripod kubeconfig")?;
    let copied = Instant::now();
    // Right after a renewal, so that the next one does not race with the edit.
    it.eventually("! cmp -s admin.kubeconfig $KUBECONFIG")?;
    it.runbook.sh("kubectl config set-context --current --namespace=mine")?;
    it.under_load(|| {
        std::thread::sleep(Duration::from_secs(19).saturating_sub(copied.elapsed()));
        Ok(())
    })?;
    ensure!(it.runbook.sh("kubectl --kubeconfig admin.kubeconfig get --raw /api").is_err());
    ensure!(it.runbook.sh("kubectl config view --minify")?.contains("namespace: mine"));

    let metrics = it.cluster.members[0].http().get("/metrics")?.text().to_string();
    let now = std::time::UNIX_EPOCH.elapsed()?.as_secs_f64();
    for name in ["serving", "admin", "front-proxy"] {
        let label = format!("name=\"kubernetes-{name}\"");
        let mut lines =
            metrics.lines().filter(|line| line.starts_with("tripod_certificate_expiry"));
        let line = lines.find(|line| line.contains(&label)).context(label)?;
        let expiry: f64 = line.rsplit(' ').next().unwrap_or_default().parse()?;
        ensure!((now..now + 17.0).contains(&expiry), "{line} at {now}");
    }
    it.cluster.close()
}

#[tokio::test(flavor = "multi_thread")]
async fn runbook_rotates_both_keys_without_a_failed_request() -> Result<()> {
    let it = Fixture::start(Options::candidate(3)?.flag("--sim-nodes=1")).await?;
    let runbook = &it.runbook;
    runbook.sh(TOKEN_SECRET)?;
    let legacy = eventually_blocking("a token", START_TIMEOUT, || it.secret_field("token"))?;
    let old_tokens = [legacy, runbook.sh("kubectl create token default")?];
    let call_with = |token: &str| format!("{} get --raw /api", it.with_token(token));
    let old_ca = fs::read_to_string(it.file(0, "ca.crt"))?;
    runbook.sh("cp $KUBECONFIG old.kubeconfig")?;
    let old_admin = Kube::from_data_dir(&it.cluster.members[0].data_dir)?;
    let mut old_connection = old_admin.connect(it.ports[0].number, &[]).await?;
    let front_proxy_ca = "kubectl get configmap -n kube-system extension-apiserver-authentication \
        -o jsonpath={.data.requestheader-client-ca-file}";
    let old_front_proxy_ca = it.eventually(front_proxy_ca)?;
    ensure!(runbook.run("tripod rotate status")?.contains("kubernetes-ca: stable"));

    // Not even a role with every permission may rotate.
    runbook.sh("kubectl create clusterrolebinding all --clusterrole=cluster-admin --user=eve")?;
    let post = "kubectl --as=eve create --raw /tripod.io/credentials/token-key/trust -f /dev/null";
    it.refuses(post, "Forbidden")?;
    it.refuses("tripod rotate kubernetes-ca issue", "run 'trust' first")?;

    it.under_load(|| {
        it.eventually("tripod rotate kubernetes-ca trust")?;
        runbook.run("tripod rotate kubernetes-ca abort")?;
        ensure!(fs::read_to_string(it.file(2, "ca.crt"))? == old_ca);
        runbook.run("tripod rotate kubernetes-ca trust")?;
        runbook.run("tripod rotate kubernetes-ca issue")?;
        runbook.sh("kubectl --kubeconfig old.kubeconfig get --raw /api")?;
        it.refuses("tripod rotate kubernetes-ca retire --kubeconfig old.kubeconfig", "old CA")?;
        runbook.run("tripod kubeconfig")?;
        runbook.run("tripod rotate kubernetes-ca retire")?;
        runbook.sh("kubectl --kubeconfig admin.kubeconfig get --raw /api")?;

        runbook.run("tripod rotate token-key trust")?;
        let key_count =
            || runbook.run("kubectl get --raw").map(|keys| keys.matches("\"kid\"").count());
        ensure!(key_count()? == 2);
        runbook.run("tripod rotate token-key issue")?;
        let new_tokens = [it.secret_field("token")?, runbook.sh("kubectl create token default")?];
        for token in old_tokens.iter().chain(&new_tokens) {
            runbook.sh(&call_with(token))?;
        }
        runbook.run("tripod rotate token-key retire")?;
        ensure!(key_count()? == 1);
        for (old, new) in old_tokens.iter().zip(&new_tokens) {
            it.refuses(&call_with(old), "logged in")?;
            runbook.sh(&call_with(new))?;
        }
        Ok(())
    })?;

    let ca = fs::read_to_string(it.file(1, "ca.crt"))?;
    ensure!(ca != old_ca && ca.matches("BEGIN").count() == 1, "{ca}");
    ensure!(it.secret_field("ca.crt")? == ca);
    runbook.sh("kubectl create namespace later")?;
    for namespace in ["default", "later"] {
        let get = format!(
            r"kubectl get cm -n {namespace} kube-root-ca.crt -ojsonpath='{{.data.ca\.crt}}'"
        );
        ensure!(runbook.sh(&get)? == ca, "{namespace}");
    }
    ensure!(!runbook.sh(front_proxy_ca)?.contains(&old_front_proxy_ca));
    // This client trusts the new CA, so only its own certificate can be at fault.
    for port in &it.ports {
        ensure!(old_admin.call(port.number, "GET", "/api", &Value::Null).await.is_err());
    }
    let mut response = Vec::new();
    let _ = old_connection.write_all(b"GET /api HTTP/1.0\r\nhost: a\r\n\r\n").await;
    let _ = old_connection.read_to_end(&mut response).await;
    ensure!(!String::from_utf8_lossy(&response).contains("APIVersions"), "an old connection works");
    it.cluster.close()
}

#[tokio::test(flavor = "multi_thread")]
async fn rotation_resumes_after_crashes() -> Result<()> {
    let mut it = Fixture::start(Options::candidate(3)?).await?;
    let old_ca = fs::read_to_string(it.file(0, "ca.crt"))?;

    // The leader dies before the step has reached everything, and misses the others.
    it.eventually("tripod rotate kubernetes-ca trust --force")?;
    let lost = it.cluster.leader().await?;
    it.cluster.members[lost].kill()?;
    let survivor = it.kubeconfig((lost + 1) % 3);
    it.runbook.set("KUBECONFIG", survivor);
    it.eventually("tripod rotate kubernetes-ca issue --force --timeout=1s")?;
    let waiting = format!("member {}", it.cluster.members[lost].name);
    let post = "kubectl create --raw /tripod.io/credentials/kubernetes-ca/retire -f /dev/null";
    eventually_blocking("a refusal", START_TIMEOUT, || it.refuses(post, &waiting))?;

    // All members die between the two halves of `retire`.
    it.cluster.start_stopped().await?;
    it.runbook.sh("tripod rotate kubernetes-ca issue")?;
    it.runbook.sh(post)?;
    it.cluster.members.iter_mut().try_for_each(|member| member.kill())?;
    it.cluster.start_stopped().await?;
    it.eventually("tripod rotate status | grep 'kubernetes-ca: serving'")?;
    eventually_blocking("the rotation metrics", START_TIMEOUT, || {
        let metrics = it.cluster.members[0].http().get("/metrics")?.text().to_string();
        for sample in [r#"{key="kubernetes-ca"} 1"#, r#"{key="token-key"} 0"#] {
            let line = format!("tripod_kubernetes_rotation_in_progress{sample}");
            ensure!(metrics.contains(&line), "no {line}");
        }
        Ok(())
    })?;

    // A node without an agent holds up the rest.
    let node = r#"{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "away"}}"#;
    fs::write(it.dir.path().join("node.json"), node)?;
    it.eventually("kubectl apply --validate=false -f node.json")?;
    it.eventually("tripod rotate status | grep 'node away'")?;
    it.refuses("tripod rotate kubernetes-ca retire --timeout=1s", "node away")?;
    let forced = it.runbook.find("tripod rotate kubernetes-ca retire --force")?;
    let output = it.eventually(&format!("{} --timeout=5s 2>&1", forced.trim()))?;
    let (before, after) = output.split_once("going on").context("--force did not wait")?;
    ensure!(before.contains("node away") && after.contains("kubernetes-ca: stable"), "{output}");
    it.runbook.sh("kubectl delete node away")?;
    it.runbook.run("tripod rotate kubernetes-ca retire")?;
    for index in 0..3 {
        ensure!(!fs::read_to_string(it.file(index, "ca.crt"))?.contains(&old_ca));
        it.eventually(&format!("kubectl --kubeconfig {} get nodes", it.kubeconfig(index)))?;
    }
    it.cluster.close()
}
