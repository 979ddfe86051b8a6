//! Custom resources, webhooks, Pod Security, gang scheduling and safe mode in one cluster, across a
//! leader change and restarts.

mod webhooks;

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tripod_test_support::{
    deployment::Deployment, http::HttpResponse, kube::Kube, wait::eventually,
};

use super::{CENTERS, TIMEOUT, api_address, restart_all, start_with, wait_for_preferred_leader};

const PODS: &str = "/api/v1/namespaces/default/pods";
const GROUP_LABEL: &str = "scheduling.x-k8s.io/pod-group";
const GROUP_SIZE: usize = 3;
const SAFE_MODE: &str = "safe-mode: true\n";

fn widgets(version: &str) -> String {
    format!("/apis/example.com/{version}/namespaces/default/widgets")
}

fn group_path(group: &str) -> String {
    format!("{PODS}?labelSelector={GROUP_LABEL}%3D{group}")
}

fn pod(name: &str) -> Value {
    let spec = json!({ "containers": [{ "name": "main", "image": "image" }] });
    json!({ "metadata": { "name": name }, "spec": spec })
}

struct Cluster {
    deployment: Deployment,
    kube: Kube,
}

impl Cluster {
    /// Repeats a request only while the member is unavailable, so a wrong response is not hidden.
    async fn send(
        &self,
        member: &str,
        method: &str,
        path: &str,
        body: &Value,
    ) -> Result<HttpResponse> {
        eventually(&format!("{method} {path} on {member}"), TIMEOUT, || async {
            let api = api_address(&self.deployment, member);
            let response = self.kube.request(api, method, path, &[], body).await?;
            ensure!(response.status < 500, "{}", response.text());
            Ok(response)
        })
        .await
    }

    async fn get(&self, member: &str, path: &str) -> Result<Value> {
        let response = self.send(member, "GET", path, &Value::Null).await?;
        ensure!(response.status == 200, "{path} on {member}: {}", response.text());
        response.json()
    }

    async fn create(&self, member: &str, path: &str, object: &Value) -> Result<()> {
        let response = self.send(member, "POST", path, object).await?;
        // An attempt that timed out may have succeeded.
        let is_stored = response.status == 201 || response.json()?["reason"] == "AlreadyExists";
        ensure!(is_stored, "{path} on {member}: {}", response.text());
        Ok(())
    }

    /// Defines widgets, which are stored in `v1` and admitted in `v2`.
    async fn install_widgets(&self, client_config: &Value) -> Result<()> {
        let rule = json!({ "operations": ["CREATE", "UPDATE"], "apiGroups": ["example.com"], "apiVersions": ["v2"], "resources": ["widgets"] });
        let configuration = json!({ "metadata": { "name": "widgets" }, "webhooks": [{
            "name": "widgets.example.com", "clientConfig": client_config, "rules": [rule],
            "sideEffects": "None", "admissionReviewVersions": ["v1"],
        }] });
        let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
        self.create("recovery", path, &configuration).await?;
        let versions = [("v1", "size"), ("v2", "length")].map(|(name, field)| {
            let schema = json!({ "type": "object", "properties": { field: { "type": "integer" } } });
            json!({ "name": name, "served": true, "storage": name == "v1", "schema": { "openAPIV3Schema": schema } })
        });
        let webhook = json!({ "clientConfig": client_config, "conversionReviewVersions": ["v1"] });
        let definition = json!({ "metadata": { "name": "widgets.example.com" }, "spec": {
            "group": "example.com", "scope": "Namespaced", "versions": versions,
            "names": { "plural": "widgets", "kind": "Widget" },
            "conversion": { "strategy": "Webhook", "webhook": webhook },
        } });
        let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
        self.create("recovery", path, &definition).await?;
        // A member that serves the definition also has the older webhook configuration.
        for (member, ..) in CENTERS {
            eventually("discovery", TIMEOUT, || self.get(member, "/apis/example.com/v2")).await?;
        }
        Ok(())
    }

    /// Checks that every running member enforces the webhook and `baseline`, and that the others
    /// read its widget in the other version.
    async fn check_extensions(&self, phase: &str) -> Result<()> {
        let widget = |name: &str, version: &str, field: &str, value: i64| {
            let api_version = format!("example.com/{version}");
            json!({ "apiVersion": api_version, "kind": "Widget", "metadata": { "name": name }, field: value })
        };
        let mut privileged = pod("privileged");
        privileged["spec"]["hostPID"] = true.into();
        let too_long = widget("too-long", "v1", "size", webhooks::LENGTH_MAX + 1);
        for writer in self.deployment.started() {
            for (path, object, reason) in [
                (widgets("v1"), &too_long, "denied the request: too long"),
                (PODS.to_owned(), &privileged, "baseline:latest"),
            ] {
                let response = self.send(writer, "POST", &path, object).await?;
                let text = response.text();
                ensure!(
                    response.status == 403 && text.contains(reason),
                    "{phase} {writer}: {text}"
                );
            }
            let name = format!("{phase}-{writer}");
            self.create(writer, &widgets("v2"), &widget(&name, "v2", "length", 7)).await?;
            for reader in self.deployment.started().into_iter().filter(|reader| *reader != writer) {
                let stored = self.get(reader, &format!("{}/{name}", widgets("v1"))).await?;
                ensure!(stored["size"] == 7 && stored["length"].is_null(), "{stored}");
            }
            let list = self.get(writer, &widgets("v2")).await?;
            let all = list["items"].as_array().context("no items")?;
            ensure!(all.iter().all(|widget| widget["length"] == 7), "{list}");
            ensure!(all.iter().any(|widget| widget["metadata"]["name"] == "new-production"));
        }
        Ok(())
    }

    async fn add_to_group(&self, member: &str, group: &str, indexes: &[usize]) -> Result<()> {
        for index in indexes {
            let mut pod = pod(&format!("{group}-{index}"));
            let size = GROUP_SIZE.to_string();
            pod["metadata"]["labels"] = json!({ GROUP_LABEL: group, "pod-group.scheduling.sigs.k8s.io/min-available": size });
            self.create(member, PODS, &pod).await?;
        }
        Ok(())
    }

    /// Checks that no pod of a group is bound. Returns the revision of that list.
    async fn check_unbound(&self, member: &str, group: &str) -> Result<String> {
        let list = self.get(member, &group_path(group)).await?;
        let all = list["items"].as_array().context("no items")?;
        ensure!(
            !all.is_empty() && all.iter().all(|pod| pod["spec"]["nodeName"].is_null()),
            "{list}"
        );
        Ok(list["metadata"]["resourceVersion"].as_str().context("no revision")?.to_owned())
    }

    async fn wait_until_running(&self, member: &str, group: &str) -> Result<()> {
        let path = format!("{}&fieldSelector=status.phase%3DRunning", group_path(group));
        eventually(&format!("group {group} runs"), TIMEOUT, || async {
            let list = self.get(member, &path).await?;
            ensure!(list["items"].as_array().map(Vec::len) == Some(GROUP_SIZE), "{list}");
            Ok(())
        })
        .await
    }

    /// Waits until a group runs, and checks that it was bound at one revision after `since`.
    async fn check_bound_together(&self, member: &str, group: &str, since: &str) -> Result<()> {
        self.wait_until_running(member, group).await?;
        let watch = format!(
            "{}&watch=1&resourceVersion={since}&fieldSelector=spec.nodeName!%3D&timeoutSeconds=1",
            group_path(group)
        );
        let revisions = eventually("the watch reports the bindings", TIMEOUT, || async {
            let text = self.send(member, "GET", &watch, &Value::Null).await?.text();
            let events: Vec<Value> =
                text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
            let bound = events.iter().filter(|event| event["type"] == "ADDED");
            let revisions: Vec<String> =
                bound.map(|it| it["object"]["metadata"]["resourceVersion"].to_string()).collect();
            ensure!(revisions.len() == GROUP_SIZE, "{text}");
            Ok(revisions)
        })
        .await?;
        ensure!(revisions.iter().collect::<BTreeSet<_>>().len() == 1, "{group}: {revisions:?}");
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn features_work_together_across_leader_change_restart_and_safe_mode() -> Result<()> {
    let (_webhooks, client_config) = webhooks::start().await?;
    let (deployment, kube) = start_with("quorum", "sim-nodes: 3\n").await?;
    let mut cluster = Cluster { deployment, kube };
    cluster.install_widgets(&client_config).await?;
    cluster.check_extensions("new").await?;

    // One group becomes complete just before the leader dies, and the other afterwards.
    for group in ["before", "after"] {
        cluster.add_to_group("production", group, &[0, 1]).await?;
    }
    wait_for_preferred_leader(&cluster.deployment).await?;
    cluster.check_unbound("remote", "before").await?;
    let since = cluster.check_unbound("remote", "after").await?;
    cluster.add_to_group("production", "before", &[2]).await?;
    cluster.deployment.kill(&["production"])?;
    cluster.add_to_group("recovery", "after", &[2]).await?;
    for group in ["before", "after"] {
        cluster.check_bound_together("remote", group, &since).await?;
    }
    cluster.check_extensions("failover").await?;

    restart_all(&mut cluster.deployment, |config| config + SAFE_MODE)?;
    cluster.add_to_group("remote", "held", &[0, 1, 2]).await?;
    cluster.check_extensions("safe").await?;
    for (member, ..) in CENTERS {
        let checks = cluster.send(member, "GET", "/readyz?verbose", &Value::Null).await?.text();
        ensure!(checks.contains("controllers disabled by --safe-mode"), "{member}: {checks}");
    }
    cluster.check_unbound("remote", "held").await?;

    restart_all(&mut cluster.deployment, |config| config.replace(SAFE_MODE, ""))?;
    cluster.check_extensions("restarted").await?;
    cluster.add_to_group("production", "last", &[0, 1]).await?;
    let since = cluster.check_unbound("recovery", "last").await?;
    cluster.add_to_group("remote", "last", &[2]).await?;
    cluster.check_bound_together("recovery", "last", &since).await?;
    for group in ["before", "after", "held"] {
        cluster.wait_until_running("production", group).await?;
    }
    Ok(())
}
