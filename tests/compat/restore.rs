//! Runs the restore and undo runbooks against a rendered member with TLS and Kubernetes.
//!
//! There is one member, because peer certificates are checked against the source address, which on
//! loopback is always 127.0.0.1. `tests/cluster/promotion/restore.rs` restores seven.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tripod_test_support::{
    deployment::{Deployment, center},
    runbook::Runbook,
    wait::eventually_blocking,
};

const TIMEOUT: Duration = Duration::from_secs(120);

const SHOP: &str = "kubectl create namespace shop && set -- kubectl -n shop &&
    $@ create quota limits --hard=services=5,count/deployments.apps=5 &&
    $@ create secret generic db --from-literal=password=hunter2 &&
    $@ create deployment web --image=web:1 --replicas=2 &&
    $@ expose deployment web --port=80 --type=NodePort &&
    $@ rollout status deployment/web --timeout=120s";
/// What must survive a deletion and its undo.
const IDENTITY: &str = "kubectl -n shop get namespace/shop sa/default secret/db deployment/web \
    service/web -o jsonpath='{range .items[*]}{.metadata.uid} {.data.password} {.spec.clusterIP} \
    {.spec.ports[0].nodePort} {.spec.template.spec.containers[0].image};{end}'";

/// A directory `tripod-centers` from `render`, and a member that runs in `machine`, as if installed.
struct Shop {
    book: Runbook,
    deployment: Deployment,
}

impl Shop {
    fn start(runbook: &str) -> Result<Self> {
        let manifest = json!({
            "cluster": "city", "tls": true, "kubernetes": true,
            "centers": [center("a", "a", "production", &["m"])],
        });
        let mut deployment = Deployment::render(manifest)?;
        deployment.install("m", "machine")?;
        deployment.edit_config(&["m"], |config| {
            config.replace("\norchestrator:", "\norchestrator:\n  sim-nodes: 1")
        })?;
        let mut book = deployment.runbook(runbook)?;
        for (name, value) in deployment.client_env()? {
            book.set(&name, value);
        }
        book.set("KUBECONFIG", deployment.root().join("kubeconfig").display());
        book.set("ETCDCTL_COMMAND_TIMEOUT", "60s");
        deployment.start(&["m"])?;
        let shop = Self { book, deployment };
        shop.wait("cp machine/data/kubernetes/admin.kubeconfig kubeconfig")?;
        shop.wait("kubectl get serviceaccount default")?;
        shop.book.sh(SHOP)?;
        Ok(shop)
    }

    fn wait(&self, script: &str) -> Result<String> {
        eventually_blocking(script, TIMEOUT, || self.book.sh(script))
    }

    fn refuse(&self, script: &str, reason: &str) -> Result<()> {
        let error = self.book.sh(script).err().with_context(|| format!("{script} succeeded"))?;
        let output = error.to_string().replacen(script, "", 1);
        ensure!(output.contains(reason), "expected {reason:?} from {error}");
        Ok(())
    }

    /// Returns the cluster ID and the revision.
    fn header(&self) -> Result<(u64, u64)> {
        let response: Value = serde_json::from_str(&self.wait("tripod ctl get none -w json")?)?;
        let field = |name: &str| response["header"][name].as_u64().context("no header");
        Ok((field("cluster_id")?, field("revision")?))
    }

    /// Runs a preview of the runbook, and then the command that it prints.
    fn undo(&self, prefix: &str) -> Result<String> {
        let preview = self.book.run(prefix)?;
        self.book.sh(preview.lines().find(|line| line.contains("--apply")).context("no command")?)
    }
}

/// Runs the printed commands up to `install.sh`, with the directory `machine` as the remote host.
fn carry_to_machine(shop: &Shop, instructions: &str) -> Result<String> {
    let line =
        instructions.lines().find(|line| line.contains("restore.sh")).context("no script")?;
    shop.book.sh(&format!(
        r#"mkdir -p stubs home; ln -sf /bin/true stubs/systemctl
           export PATH=$PWD/stubs:$PATH TRIPOD_STATE_DIR=$PWD/machine
           ssh() {{ shift; (cd home && "$@"); }}
           scp() {{ [ "$1" != -r ] || cp -R "$2" "home/${{3#*:}}"; }}
           {}"#,
        line.trim_end_matches(" && \\")
    ))
}

#[test]
fn restore_runbook() -> Result<()> {
    const V2: &str = "curl -sf --cacert $ETCDCTL_CACERT --cert $ETCDCTL_CERT --key $ETCDCTL_KEY \
                      $ETCDCTL_ENDPOINTS/v2/keys/dir/old";
    let mut shop = Shop::start("restore")?;
    let book = &shop.book;
    let v2: Value = serde_json::from_str(&book.sh(&format!("{V2} -XPUT -d value=1 -d ttl=3600"))?)?;
    let identity = book.sh(IDENTITY)?;
    book.sh("tripod ctl put kept yes && tripod snapshot save backup.db")?;
    book.sh("tripod ctl put lost yes && kubectl -n shop delete secret db")?;
    let (old_id, old_revision) = shop.header()?;

    book.sh("cp backup.db bad.db && printf corrupt | dd of=bad.db bs=1 seek=9000 conv=notrunc")?;
    let files = book.sh("find tripod-centers | sort")?;
    shop.refuse("tripod backup restore --backup bad.db", "bad.db")?;
    ensure!(
        book.sh("find tripod-centers | sort")? == files,
        "a corrupt backup changed the directory"
    );
    book.sh("tripod encryption generate-key other.keys && mv tripod-centers/m/encryption.keys right.keys")?;
    book.sh("mv other.keys tripod-centers/m/encryption.keys")?;
    shop.refuse("tripod backup restore --backup backup.db", "keys.retired")?;
    book.sh("mv right.keys tripod-centers/m/encryption.keys")?;
    ensure!(book.sh("find tripod-centers | sort")? == files, "a missing key changed the directory");

    let instructions = book.run("tripod backup restore")?;
    shop.refuse("tripod backup restore --backup backup.db", "--move-aside")?;
    shop.deployment.kill(&["m"])?;
    let error = carry_to_machine(&shop, &instructions.replace(" --move-aside", ""));
    ensure!(error.is_err_and(|error| error.to_string().contains("data exists")));
    ensure!(carry_to_machine(&shop, &instructions)?.contains("before-restore"));
    shop.deployment.start(&["m"])?;
    let book = &shop.book;
    let (id, revision) = shop.header()?;
    ensure!(id != old_id && revision > old_revision + 1_000_000_000);
    ensure!(book.sh("tripod ctl get kept; tripod ctl get lost")? == "kept\nyes\n");
    let restored: Value = serde_json::from_str(&book.sh(V2)?)?;
    for field in ["value", "createdIndex", "modifiedIndex", "expiration"] {
        ensure!(restored["node"][field] == v2["node"][field], "{restored} is not {v2}");
    }
    shop.refuse(&format!("timeout 60 tripod ctl watch kept --rev {old_revision}"), "compacted")?;
    // The kubeconfig from before the restore still works, and its informers must list again.
    ensure!(shop.wait(IDENTITY)? == identity);
    let watch = format!("/api/v1/pods?watch=1&timeoutSeconds=30&resourceVersion={old_revision}");
    let expired = book.sh(&format!("kubectl get --raw '{watch}' 2>&1 || true"))?;
    ensure!(expired.contains("Expired"), "{expired}");
    eventually_blocking("status", TIMEOUT, || book.run("tripod center status"))?;
    ensure!(carry_to_machine(&shop, &instructions)?.contains("already from this restore"));

    let unchanged = "--move-aside --keep-cluster-id --bump-revision 0";
    let instructions = book.sh(&format!("tripod backup restore --backup backup.db {unchanged}"))?;
    shop.deployment.kill(&["m"])?;
    carry_to_machine(&shop, &instructions)?;
    shop.deployment.start(&["m"])?;
    let (id, revision) = shop.header()?;
    ensure!(id == old_id && revision < 1_000_000);
    Ok(())
}

#[test]
fn undo_runbook() -> Result<()> {
    let mut shop = Shop::start("undo")?;
    shop.book.sh("tripod ctl put config/a 1 && tripod snapshot save backup.db")?;
    let (_, revision) = shop.header()?;
    shop.book.replace("1234", revision);
    let book = &shop.book;
    let identity = book.sh(IDENTITY)?;

    book.sh("tripod ctl del config/a && tripod ctl put config/b 2")?;
    ensure!(book.run("tripod diff config/")?.contains("deleted  config/a\n  then:  1\n"));
    shop.undo("tripod undo config/ --revision")?;
    ensure!(book.sh("tripod ctl get --prefix config/")? == "config/a\n1\n");

    book.sh("kubectl delete namespace shop --wait=false")?;
    book.run("kubectl wait")?;
    let diff = book.sh(&format!("tripod diff --namespace shop --revision {revision} --values"))?;
    ensure!(diff.contains("/registry/secrets/shop/db\n  then:  (hidden)"), "{diff}");
    let preview = book.run("tripod undo --namespace")?;
    let apply = preview.lines().find(|line| line.contains("--apply")).context("no command")?;
    shop.refuse(&format!("{apply} --skip-conflicts"), "cannot be used for Kubernetes")?;
    // Small transactions let the controllers run in between.
    book.sh(&format!("{apply} --max-txn-ops 1"))?;
    book.run("kubectl --namespace shop rollout")?;
    shop.wait("kubectl -n shop get pods | grep -c Running | grep -x 2")?;
    ensure!(book.sh(&format!("{apply} --json"))?.contains(r#""written":0"#));
    ensure!(book.sh(IDENTITY)? == identity);
    shop.wait("kubectl -n shop get endpoints web | grep :80,")?;
    shop.wait("kubectl -n shop get quota limits | grep 'services: 1/5'")?;
    let ip = "$(kubectl -n shop get service web -o jsonpath='{.spec.clusterIP}')";
    let steal = format!("kubectl create service clusterip thief --tcp=80 --clusterip={ip}");
    shop.refuse(&steal, "already allocated")?;

    for mistake in ["set image deployment/web web=web:2", "delete deployment web"] {
        book.sh(&format!("kubectl -n shop {mistake}"))?;
        // A status update between the preview and its command is a conflict.
        eventually_blocking(mistake, TIMEOUT, || shop.undo("tripod undo /registry/"))?;
        book.run("kubectl --namespace shop rollout")?;
        let images = "kubectl -n shop get pods -o jsonpath='{.items[*].spec.containers[0].image}'";
        shop.wait(&format!("{images} | grep -x 'web:1 web:1'"))?;
        ensure!(book.sh(IDENTITY)? == identity);
    }

    book.sh("tripod ctl del config/a && tripod ctl put config/b 2")?;
    book.sh(&format!("tripod ctl compact {}", shop.header()?.1))?;
    shop.refuse(&book.find("tripod undo config/ --revision")?, "use --backup")?;
    shop.undo("tripod undo config/ --backup")?;
    ensure!(book.sh("tripod ctl get --prefix config/")? == "config/a\n1\nconfig/b\n2\n");
    Ok(())
}
