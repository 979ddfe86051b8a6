//! Encryption at rest: what reaches the disk, and what happens without the right key. Rotation and
//! promotion are in `kubernetes_centers/encryption.rs`.

use std::{fs, net::SocketAddr, path::Path, process::Command, time::Duration};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use tempfile::TempDir;
use tripod_test_support::{
    cluster::{Cluster, Options},
    http::Http,
    kube::Kube,
    port::Port,
    runbook::Runbook,
    wait::{eventually, eventually_blocking},
};

const TIMEOUT: Duration = Duration::from_secs(120);
const MARKER: &str = "marker-7f3a9c1e5b2d4086";
pub(super) const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const CA_KEY: &str = "/registry/tripod.io/authority";
const KEY_FILE: &str = "tripod-centers/encryption.keys";

/// Returns a Secret that holds the marker both raw and in base64.
pub(super) fn secret(name: &str) -> Value {
    let metadata = json!({ "name": name, "annotations": { "raw": MARKER } });
    json!({ "metadata": metadata, "data": { "password": STANDARD.encode(MARKER) } })
}

pub(super) async fn check_secret(kube: &Kube, api: SocketAddr, name: &str) -> Result<()> {
    let path = format!("{SECRETS}/{name}");
    let found =
        eventually(&path, TIMEOUT, || kube.call_at(api, "GET", &path, &Value::Null)).await?;
    ensure!(found["data"] == secret(name)["data"], "{found}");
    Ok(())
}

/// Returns the marker in both forms, and the start of a private key in a JSON string.
pub(super) fn plaintext() -> Vec<Vec<u8>> {
    vec![MARKER.into(), STANDARD.encode(MARKER).into(), br"BEGIN PRIVATE KEY-----\n".into()]
}

/// Returns the files at or under `path` that contain any of `needles`, one per line.
pub(super) fn files_with(needles: &[Vec<u8>], path: &Path) -> Result<String> {
    let patterns = tempfile::NamedTempFile::new()?;
    fs::write(&patterns, needles.join(&b'\n'))?;
    let mut grep = Command::new("grep");
    let output = grep.env("LC_ALL", "C").arg("-rlaFf").args([patterns.path(), path]).output()?;
    ensure!(matches!(output.status.code(), Some(0 | 1)), "{output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

pub(super) fn metric(mut http: Http, name: &str) -> Result<u64> {
    let text = http.get("/metrics")?.text();
    let prefix = format!("tripod_encryption_{name} ");
    let value = text.lines().find_map(|line| line.strip_prefix(&prefix));
    Ok(value.with_context(|| format!("no metric {name}"))?.parse()?)
}

/// Members with the Kubernetes API, and a shell for the runbook.
struct Lab {
    cluster: Cluster,
    ports: Vec<Port>,
    book: Runbook,
    dir: TempDir,
}

impl Lab {
    /// Generates a key file, and starts no member.
    fn new(size: usize) -> Result<Self> {
        let options = Options::candidate(size)?.flag("--allow-anonymous-admin");
        let (mut cluster, dir) =
            (Cluster::prepare(options.flag("--bcrypt-cost=4"))?, TempDir::new()?);
        let ports = (0..size).map(|_| Port::claim()).collect::<Result<Vec<_>>>()?;
        for (member, port) in cluster.members.iter_mut().zip(&ports) {
            member.add_flag(format!("--orchestrator-listen=127.0.0.1:{}", port.number));
        }
        let mut book = Runbook::open("encryption", env!("CARGO_BIN_EXE_tripod"), dir.path())?;
        book.set("ETCDCTL_ENDPOINTS", cluster.members[0].client_url());
        book.set("ETCDCTL_COMMAND_TIMEOUT", "60s").set("ETCDCTL_DIAL_TIMEOUT", "60s");
        book.replace("/etc/tripod/", "tripod-centers/");
        fs::create_dir(dir.path().join("tripod-centers"))?;
        book.run("tripod encryption generate-key")?;
        Ok(Self { cluster, ports, book, dir })
    }

    fn add_key_flag(&mut self) {
        let flag = format!("--encryption-key-file={}", self.dir.path().join(KEY_FILE).display());
        self.cluster.members.iter_mut().for_each(|member| member.add_flag(&flag));
    }

    fn api(&self, index: usize) -> SocketAddr {
        ([127, 0, 0, 1], self.ports[index].number).into()
    }

    /// Waits for the first member's API, and creates the Secret `first`.
    async fn create_first_secret(&self) -> Result<Kube> {
        let data_dir = &self.cluster.members[0].data_dir;
        let kube = eventually("a kubeconfig", TIMEOUT, || async { Kube::from_data_dir(data_dir) });
        let (kube, path) = (kube.await?, "/api/v1/namespaces/default");
        eventually(path, TIMEOUT, || kube.call_at(self.api(0), "GET", path, &Value::Null)).await?;
        kube.call_at(self.api(0), "POST", SECRETS, &secret("first")).await?;
        Ok(kube)
    }

    /// Lets the shell save snapshots and access reserved keys.
    fn log_in(&mut self) -> Result<()> {
        self.book.sh("tripod ctl user add root:pw && tripod ctl auth enable")?;
        self.book.set("ETCDCTL_USER", "root:pw");
        Ok(())
    }

    async fn restart(&mut self) -> Result<()> {
        self.cluster.members[0].stop()?;
        self.cluster.start_stopped().await
    }

    /// Replaces the data of a single member with a snapshot.
    async fn restore(&mut self, file: &str) -> Result<()> {
        let member = &mut self.cluster.members[0];
        member.kill()?;
        member.wipe()?;
        let (name, url, dir) = (&member.name, member.peer_url(), member.data_dir.display());
        self.book.sh(&format!(
            "tripod snapshot restore {file} --name {name} --data-dir {dir} --initial-cluster \
             {name}={url} --initial-advertise-peer-urls {url} --initial-cluster-token {file} \
             --bump-revision 1000 --mark-compacted"
        ))?;
        self.cluster.start_stopped().await
    }

    fn wait_for_metric(&self, name: &str, want: u64) -> Result<()> {
        eventually_blocking(name, TIMEOUT, || {
            let found = metric(self.cluster.members[0].http(), name)?;
            ensure!(found == want, "it is {found}, not {want}");
            Ok(())
        })
    }

    fn write_key(&self) -> Result<String> {
        let key = tripod::encryption::records::WRITE_KEY;
        Ok(self.book.sh(&format!("tripod ctl get {key} --print-value-only"))?.trim().to_owned())
    }

    /// Expects a request to fail with status 500 and `reason`.
    async fn refuse(&self, kube: &Kube, method: &str, path: &str, reason: &str) -> Result<()> {
        let body = if method == "PATCH" { json!({ "data": { "a": "YQ==" } }) } else { Value::Null };
        let response = kube.request(self.api(0), method, path, &[], &body).await?;
        let text = response.text();
        ensure!(response.status == 500 && text.contains(reason), "{method} {path}: {text}");
        Ok(())
    }
}

#[tokio::test]
async fn new_cluster_stores_no_plaintext_and_does_not_wait_for_an_absent_member() -> Result<()> {
    let mut lab = Lab::new(3)?;
    lab.add_key_flag();
    for member in &mut lab.cluster.members[..2] {
        member.add_flag("--allow-partial-bootstrap");
        member.start()?;
    }
    let kube = lab.create_first_secret().await?;
    lab.cluster.start_stopped().await?;
    check_secret(&kube, lab.api(2), "first").await?;
    lab.book.run("tripod encryption status --wait")?;
    lab.log_in()?;
    lab.book.run("tripod snapshot save")?;
    assert_eq!(files_with(&plaintext(), lab.dir.path())?, "");
    for member in &mut lab.cluster.members {
        member.stop()?;
        assert_eq!(files_with(&plaintext(), &member.data_dir)?, "");
        assert_ne!(files_with(&[b"secrets/default/first".into()], &member.data_dir)?, "");
    }
    Ok(())
}

/// Returns a line of the CA's private key in PEM, and a part of it in DER that grep can search for.
fn ca_key_forms(lab: &Lab) -> Result<[Vec<u8>; 2]> {
    let stored = lab.book.sh(&format!("tripod ctl get {CA_KEY} --print-value-only"))?;
    let ca: Value = serde_json::from_str(&stored)?;
    let lines: Vec<&str> = ca["key"].as_str().context("no CA key")?.lines().collect();
    let der = STANDARD.decode(lines[1..lines.len() - 1].concat())?;
    // The private scalar of a P-256 key in PKCS #8.
    let parts = der[36..68].split(|byte| matches!(byte, 0 | b'\n'));
    Ok([lines[2].into(), parts.max_by_key(|part| part.len()).context("no part")?.into()])
}

#[tokio::test]
async fn existing_cluster_is_encrypted_and_its_plaintext_can_be_removed() -> Result<()> {
    let mut lab = Lab::new(1)?;
    lab.cluster.members[0].add_flag("--encryption=false");
    lab.cluster.start_stopped().await?;
    lab.cluster.members[0].remove_flag("--encryption=false");
    let kube = lab.create_first_secret().await?;
    lab.log_in()?;
    let (data_dir, snapshot) =
        (lab.cluster.members[0].data_dir.clone(), lab.dir.path().join("clean.db"));
    let [pem, der] = ca_key_forms(&lab)?;
    let mut needles = [plaintext(), vec![pem]].concat();

    // The control: without encryption, the search finds each of them.
    lab.book.run("tripod snapshot save")?;
    for needle in needles.chunks(1) {
        assert!(files_with(needle, &data_dir)?.contains(".wal"));
        assert_ne!(files_with(needle, &snapshot)?, "");
    }
    needles.push(der);

    kube.call_at(lab.api(0), "POST", SECRETS, &secret("second")).await?;
    lab.add_key_flag();
    lab.restart().await?;
    check_secret(&kube, lab.api(0), "first").await?;
    lab.book.run("tripod encryption status --wait")?;
    lab.wait_for_metric("values{state=\"current\"}", 4)?;
    assert_ne!(files_with(&needles, &data_dir)?, "", "the runbook says that plaintext remains");

    lab.book.run("tripod ctl compaction")?;
    lab.book.run("tripod snapshot save")?;
    assert_eq!(files_with(&needles, &snapshot)?, "");
    lab.restore("clean.db").await?;
    check_secret(&kube, lab.api(0), "second").await?;
    kube.call_at(lab.api(0), "POST", SECRETS, &secret("third")).await?;
    lab.cluster.members[0].stop()?;
    assert_eq!(files_with(&needles, &data_dir)?, "");
    Ok(())
}

#[tokio::test]
async fn missing_or_wrong_key_is_reported_and_destroys_nothing() -> Result<()> {
    let mut lab = Lab::new(1)?;
    lab.add_key_flag();
    let wait_until_not_ready = |lab: &Lab, reason: &str| {
        eventually_blocking(reason, TIMEOUT, || {
            let member = &lab.cluster.members[0];
            let response = member.http().get("/readyz")?;
            let text = response.text();
            ensure!(response.status == 503 && text.contains("[-]encryption failed"), "{text}");
            ensure!(text.trim_end().ends_with(reason) && member.log().contains(reason), "{text}");
            Ok(())
        })?;
        lab.wait_for_metric("key_error", 1)?;
        lab.book.sh("tripod ctl put store serves && ! tripod encryption status").map(drop)
    };
    let (hide, fix) = (format!("mv {KEY_FILE} good"), format!("cp good {KEY_FILE}"));

    // A new cluster waits, instead of creating its CA in plaintext.
    lab.book.sh(&hide)?;
    lab.cluster.start_stopped().await?;
    wait_until_not_ready(&lab, "No such file or directory (os error 2)")?;
    lab.book.sh(&fix)?;
    let kube = lab.create_first_secret().await?;
    let missing = format!(
        "encryption key {} is missing; add it to this member's --encryption-key-file",
        lab.write_key()?
    );

    // A running member keeps the key.
    lab.book.sh(&hide)?;
    lab.book.run("tripod encryption generate-key")?;
    lab.wait_for_metric("key_error", 1)?;
    kube.call_at(lab.api(0), "POST", SECRETS, &secret("second")).await?;

    lab.restart().await?;
    wait_until_not_ready(&lab, &missing)?;
    lab.book.sh(&format!("rm {KEY_FILE}"))?;
    wait_until_not_ready(&lab, "(os error 2))")?;

    // The client still trusts only the first CA.
    lab.book.sh(&format!("{fix} && chmod 644 {KEY_FILE}"))?;
    for name in ["first", "second"] {
        check_secret(&kube, lab.api(0), name).await?;
    }
    lab.wait_for_metric("key_error", 0)?;
    let member = &mut lab.cluster.members[0];
    assert_eq!(member.http().get("/readyz")?.status, 200);
    member.stop()?;
    assert_eq!(files_with(&plaintext(), &member.data_dir)?, "");

    let logged = member.log().len();
    member.start()?;
    let warning = || member.log()[logged..].find("chmod 600").context("none");
    eventually_blocking("a warning at startup", TIMEOUT, warning)?;
    member.stop()?;
    member.add_flag(format!("--encryption-key-file={}/keys", member.data_dir.display()));
    member.start()?;
    assert_eq!(member.wait_exit(TIMEOUT)?.code(), Some(2));
    assert!(member.log().contains("a copy of the data would include its key"));
    Ok(())
}

#[tokio::test]
async fn unreadable_secret_fails_alone_and_is_never_taken_for_deleted() -> Result<()> {
    let mut lab = Lab::new(1)?;
    lab.add_key_flag();
    lab.cluster.start_stopped().await?;
    let (kube, api) = (lab.create_first_secret().await?, lab.api(0));
    let (path, key) = (format!("{SECRETS}/broken"), "/registry/secrets/default/broken");
    let broken = kube.call_at(api, "POST", SECRETS, &secret("broken")).await?;
    let owned = |name: &str, owner: &str, uid: &Value| {
        let owner = json!({ "apiVersion": "v1", "kind": "Secret", "name": owner, "uid": uid });
        json!({ "metadata": { "name": name, "ownerReferences": [owner] } })
    };
    let dependent = owned("dependent", "broken", &broken["metadata"]["uid"]);
    kube.call_at(api, "POST", CONFIG_MAPS, &dependent).await?;
    lab.log_in()?;
    lab.book.sh(&format!("tripod ctl get {key} --print-value-only | head -c -1 > old-value"))?;
    lab.book.run("tripod snapshot save")?;

    let old_key = lab.write_key()?;
    lab.book.set("OLD_KEY", &old_key).run("tripod rotate encryption-key trust")?;
    lab.book.run("tripod encryption status --key-file")?;
    lab.book.run("tripod rotate encryption-key retire")?;

    // A value from before the rotation comes back, as it would from an old backup.
    lab.restart().await?;
    lab.book.sh(&format!("tripod ctl put {key} < old-value"))?;
    lab.restart().await?;
    check_secret(&kube, api, "first").await?;
    lab.wait_for_metric("values{state=\"unreadable\"}", 1)?;
    let reason = format!("cannot decrypt {key}: encryption key {old_key} is missing");
    for method in ["GET", "PATCH", "DELETE"] {
        lab.refuse(&kube, method, &path, &reason).await?;
    }
    for query in ["", "?limit=500", "?labelSelector=a%3Db", "?watch=true"] {
        lab.refuse(&kube, "GET", &format!("{SECRETS}{query}"), &reason).await?;
    }
    let by_name = format!("{SECRETS}?fieldSelector=metadata.name%3Dfirst");
    for readable in [&by_name, "/api/v1/namespaces/kube-system/secrets", "/readyz?verbose"] {
        assert_eq!(kube.request(api, "GET", readable, &[], &Value::Null).await?.status, 200);
    }
    // Once the collector has deleted this one, it has also considered the other.
    kube.call_at(api, "POST", CONFIG_MAPS, &owned("orphan", "gone", &json!("gone"))).await?;
    eventually("garbage collection", TIMEOUT, || async {
        let path = format!("{CONFIG_MAPS}/orphan");
        ensure!(kube.request(api, "GET", &path, &[], &Value::Null).await?.status == 404);
        Ok(())
    })
    .await?;
    kube.call_at(api, "GET", &format!("{CONFIG_MAPS}/dependent"), &Value::Null).await?;

    lab.book.run("(umask")?;
    lab.book.sh(&format!("mv all.keys {KEY_FILE}"))?;
    eventually("a list", TIMEOUT, || kube.call_at(api, "GET", SECRETS, &Value::Null)).await?;
    check_secret(&kube, api, "broken").await?;
    lab.book.run("tripod encryption status --wait")?;

    // The same file restores the old snapshot, and the cluster rotates to the last key again.
    lab.restore("clean.db").await?;
    lab.book.run("tripod encryption status --key-file")?;
    check_secret(&kube, api, "broken").await?;

    // A value that is moved to another key fails authentication, which also ends watches.
    let list = kube.call_at(api, "GET", SECRETS, &Value::Null).await?;
    let other = "tripod ctl get /registry/secrets/default/first --print-value-only | head -c -1";
    lab.book.sh(&format!("{other} | tripod ctl put {key}"))?;
    lab.refuse(&kube, "GET", &path, "the stored value is corrupt").await?;
    let version = list["metadata"]["resourceVersion"].as_str().context("no resourceVersion")?;
    let watch = format!("{SECRETS}?watch=true&resourceVersion={version}");
    let event = kube.call_at(api, "GET", &watch, &Value::Null).await?;
    assert_eq!((&event["type"], &event["object"]["code"]), (&json!("ERROR"), &json!(410)));
    lab.book.run("tripod ctl del")?;
    kube.call_at(api, "GET", SECRETS, &Value::Null).await?;
    lab.wait_for_metric("values{state=\"unreadable\"}", 0)
}
