//! Key rotation and promotion of a rendered deployment, which is encrypted by default.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::Value;
use tripod::encryption::KeyFile;
use tripod_test_support::{deployment::MANIFEST_FILE, wait::eventually_blocking};

use super::{
    MEMBERS, TIMEOUT, api_address, http_client, restart_all, start, wait_for_preferred_leader,
};
use crate::encryption::{SECRETS, check_secret, files_with, metric, plaintext, secret};

/// Enough Secrets for a rotation to take many batches.
const SECRET_COUNT: usize = 300;

#[tokio::test]
async fn interrupted_key_rotation_resumes_and_the_remote_site_can_be_promoted() -> Result<()> {
    let (mut deployment, kube) = start("site").await?;
    // A write that is in flight during the leadership transfer may time out.
    wait_for_preferred_leader(&deployment).await?;
    let api = api_address(&deployment, "production");
    let create =
        async |index| kube.call_at(api, "POST", SECRETS, &secret(&format!("s{index}"))).await;
    stream::iter(0..SECRET_COUNT).map(create).buffer_unordered(8).try_collect::<Vec<_>>().await?;
    let dir = deployment.root().to_owned();
    let mut book = deployment.runbook("encryption")?;
    let old_key = KeyFile::read(&dir.join("tripod-centers/encryption.keys"))?.keys()[0].id();
    book.set("OLD_KEY", old_key).run("tripod encryption status --key-file")?;
    let refuse = |command: &str, reason: &str| {
        eventually_blocking(reason, TIMEOUT, || {
            let error = book.sh(command).err().context("the command succeeded")?;
            ensure!(error.to_string().contains(reason), "{error}");
            Ok(())
        })
    };

    // The switch waits for a member that is down, even though the others have the key.
    deployment.kill(&["recovery"])?;
    book.run("tripod rotate encryption-key trust")?;
    assert!(book.sh("tripod center render city.yaml")?.contains("Keep a copy of"));
    for name in ["production", "remote"] {
        eventually_blocking("the new key is loaded", TIMEOUT, || {
            ensure!(metric(http_client(&deployment, name), "key_pending")? == 1);
            Ok(())
        })?;
    }
    refuse("tripod encryption status --dir tripod-centers --wait 2", "member recovery does not")?;
    refuse(&book.find("tripod rotate encryption-key retire")?, "it is the write key")?;

    deployment.start(&["recovery"])?;
    eventually_blocking("a partial rotation", TIMEOUT, || {
        let count = |state| {
            metric(http_client(&deployment, "production"), &format!("values{{state={state:?}}}"))
        };
        ensure!(count("old_key")? > 0 && count("current")? > 0);
        Ok(())
    })?;
    let left = metric(http_client(&deployment, "production"), "values{state=\"old_key\"}")?;
    restart_all(&mut deployment, |config| config)?;
    eprintln!("killed all members with {left} values left");
    ensure!(left > 0, "the rotation was not interrupted");
    assert!(book.run("tripod encryption status --key-file")?.contains("safe to retire"));
    assert!(book.run("tripod rotate encryption-key retire")?.contains("Older backups still need"));
    book.sh("tripod center render city.yaml")?;
    let remote_keys = KeyFile::read(&deployment.path("remote").join("encryption.keys"))?;
    assert!(remote_keys.get(old_key).is_none());

    // The promoted site restarts with only the new key.
    wait_for_preferred_leader(&deployment).await?;
    check_secret(&kube, api, "s0").await?;
    kube.call_at(api, "POST", SECRETS, &secret("last")).await?;
    deployment.kill(&MEMBERS)?;
    deployment.edit_config(&["remote"], |config| config + "allow-anonymous-admin: true\n")?;
    deployment.start(&["remote"])?;
    deployment.wait_promotable(&["remote"])?;
    deployment.stdout("center promote remote --confirm west --primary-is-down")?;
    let api = api_address(&deployment, "remote");
    check_secret(&kube, api, "last").await?;
    kube.call_at(api, "POST", SECRETS, &secret("promoted")).await?;
    let list = kube.call_at(api, "GET", SECRETS, &Value::Null).await?;
    let items = list["items"].as_array().context("no items")?;
    let intact = items.iter().filter(|item| item["data"] == secret("")["data"]);
    assert_eq!(intact.count(), SECRET_COUNT + 2);

    // A restore of the whole deployment needs only the rendered key files.
    let export = format!(
        "export ETCDCTL_ENDPOINTS=http://{}:2379 ETCDCTL_COMMAND_TIMEOUT=60s ETCDCTL_DIAL_TIMEOUT=60s",
        deployment.address("remote")
    );
    book.sh(&format!("{export}; tripod ctl user add root:pw && tripod ctl auth enable"))?;
    book.sh(&format!("{export}; tripod snapshot save backup.db --user root:pw"))?;
    deployment.kill(&["remote"])?;
    assert_eq!(files_with(&plaintext(), &dir)?, "");
    deployment.stdout("backup restore --dir tripod-centers --backup backup.db --move-aside")?;
    restart_all(&mut deployment, |config| config)?;
    check_secret(&kube, api_address(&deployment, "recovery"), "promoted").await?;

    // `status` names the member that starts without its key.
    deployment.kill(&["recovery"])?;
    book.sh("mv tripod-centers/recovery/encryption.keys moved")?;
    deployment.start(&["recovery"])?;
    refuse("tripod center status", "- recovery: cannot start the Kubernetes API: encryption key")?;
    book.sh("mv moved tripod-centers/recovery/encryption.keys")?;
    eventually_blocking("a healthy cluster", TIMEOUT, || book.sh("tripod center status"))?;
    deployment.kill(&MEMBERS)?;
    assert_eq!(files_with(&plaintext(), &dir)?, "");

    // Rendering neither replaces a lost key nor turns encryption off.
    let render = "tripod center render city.yaml";
    book.sh("mv tripod-centers/encryption.keys lost")?;
    refuse(render, "is missing, but this deployment is encrypted")?;
    book.sh("tripod encryption generate-key tripod-centers/encryption.keys")?;
    refuse(render, "restore its newest copy")?;
    let manifest = fs::read_to_string(dir.join(MANIFEST_FILE))?;
    fs::write(dir.join(MANIFEST_FILE), manifest.replacen('{', "{\"encryption\":false,", 1))?;
    refuse(render, "cannot turn 'encryption' off")?;
    assert_eq!(KeyFile::read(&dir.join("tripod-centers/remote/encryption.keys"))?, remote_keys);
    Ok(())
}
