//! The controller runtime and watch cache in a real member: a typed controller for a custom
//! resource, the built-in controllers on custom resources, and lists from the cache.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tripod::{
    Tripod,
    orchestrator::{
        controller::{Controller, Key, Kind, Now, Plan, Snapshot, Watches, Write},
        k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta,
    },
};
use tripod_test_support::{kube::Kube, port::Port, wait};

const TIMEOUT: Duration = Duration::from_secs(120);
const WIDGETS: &str = "/apis/example.com/v1/namespaces/team/widgets";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

/// Only the fields of a Widget that the controller uses.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Widget {
    metadata: ObjectMeta,
    #[serde(default)]
    status: WidgetStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct WidgetStatus {
    parts: usize,
}

impl Kind for Widget {
    const GROUP: &'static str = "example.com";
    const VERSION: &'static str = "v1";
    const KIND: &'static str = "Widget";
    const PLURAL: &'static str = "widgets";
}

/// Gives each top-level Widget another Widget as its part, and counts the parts in its status.
struct WidgetController;

impl Controller for WidgetController {
    fn name(&self) -> &'static str {
        "widget-controller"
    }

    fn watches(&self) -> Watches {
        Watches::of::<Widget>().owns::<Widget>()
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _: Now) -> Plan {
        let (widgets, mut plan) = (snapshot.lister::<Widget>(), Plan::default());
        let Some(widget) = widgets.get(key).filter(|widget| widget.object().owners.is_empty())
        else {
            return plan;
        };
        let parts = widgets.controlled_by(&widget.object().uid).count();
        if parts == 0 {
            let mut part = Widget::default();
            part.metadata.name = Some(format!("{}-part", key.name));
            part.metadata.owner_references = Some(vec![widget.owner_reference()]);
            plan.push(Write::create(&key.namespace, &part));
        }
        plan.push(widget.update_status(|widget| widget.status.parts = parts));
        plan
    }
}

struct Member {
    tripod: Tripod,
    kube: Kube,
    port: Port,
    _dir: tempfile::TempDir,
}

impl Member {
    async fn start() -> Result<Self> {
        let (dir, port) = (tempfile::tempdir()?, Port::claim()?);
        let builder = Tripod::builder().in_memory().data_dir(dir.path());
        let builder = builder.orchestrator(format!("127.0.0.1:{}", port.number));
        let tripod = builder.controller(|| WidgetController).start().await?;
        let member = Self { tripod, kube: Kube::from_data_dir(dir.path())?, port, _dir: dir };
        member.wait_for("/api/v1/namespaces/default", |_| true).await?;
        Ok(member)
    }

    async fn call(&self, method: &str, path: &str, body: Value) -> Result<Value> {
        self.kube.call(self.port.number, method, path, &body).await
    }

    async fn get(&self, path: &str) -> Result<Value> {
        self.call("GET", path, Value::Null).await
    }

    async fn wait_for(&self, path: &str, condition: impl Fn(&Value) -> bool) -> Result<Value> {
        wait::eventually(path, TIMEOUT, || async {
            let found = self.get(path).await?;
            ensure!(condition(&found), "{found}");
            Ok(found)
        })
        .await
    }

    async fn create_namespace(&self, name: &str) -> Result<Value> {
        self.call("POST", "/api/v1/namespaces", json!({ "metadata": { "name": name } })).await
    }

    async fn create_widget(&self, name: &str) -> Result<Value> {
        let widget = json!({
            "apiVersion": "example.com/v1", "kind": "Widget", "metadata": { "name": name },
            "spec": { "color": "blue" },
        });
        wait::eventually("Widgets are served", TIMEOUT, || {
            self.call("POST", WIDGETS, widget.clone())
        })
        .await?;
        self.wait_for(&format!("{WIDGETS}/{name}"), |widget| widget["status"]["parts"] == 1).await
    }
}

fn names(list: &Value) -> Vec<String> {
    let items = list["items"].as_array().into_iter().flatten();
    let name = |item: &Value| {
        let [namespace, name] = ["namespace", "name"].map(|field| item["metadata"][field].as_str());
        format!("{}/{}", namespace.unwrap_or_default(), name.unwrap_or_default())
    };
    items.map(name).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn controllers_handle_a_custom_resource_installed_later() -> Result<()> {
    const QUOTAS: &str = "/api/v1/namespaces/team/resourcequotas";
    const CONFIG_MAPS: &str = "/api/v1/namespaces/team/configmaps";
    let member = Member::start().await?;
    member.create_namespace("team").await?;
    let hard = json!({ "count/widgets.example.com": "9" });
    let quota = json!({ "metadata": { "name": "q" }, "spec": { "hard": hard } });
    member.call("POST", QUOTAS, quota).await?;
    let schema = json!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true });
    let definition = json!({ "metadata": { "name": "widgets.example.com" }, "spec": {
        "group": "example.com", "scope": "Namespaced", "names": { "kind": "Widget", "plural": "widgets" },
        "versions": [{
            "name": "v1", "served": true, "storage": true,
            "schema": { "openAPIV3Schema": schema }, "subresources": { "status": {} },
        }],
    } });
    member.call("POST", DEFINITIONS, definition.clone()).await?;

    let widget = member.create_widget("a").await?;
    ensure!(widget["spec"]["color"] == "blue", "{widget}");
    member.call("DELETE", &format!("{WIDGETS}/a"), Value::Null).await?;
    member.wait_for(WIDGETS, |list| names(list).is_empty()).await?;
    let is_released = |quota: &Value| quota["status"]["used"]["count/widgets.example.com"] == "0";
    member.wait_for(&format!("{QUOTAS}/q"), is_released).await?;

    // A dependent is collected even if its owner disappears together with its definition.
    let uid = member.create_widget("b").await?["metadata"]["uid"].take();
    let owners =
        json!([{ "apiVersion": "example.com/v1", "kind": "Widget", "name": "b", "uid": uid }]);
    let dependent = json!({ "metadata": { "name": "dependent", "ownerReferences": owners } });
    member.call("POST", CONFIG_MAPS, dependent).await?;
    member.call("DELETE", &format!("{DEFINITIONS}/widgets.example.com"), Value::Null).await?;
    member.wait_for(CONFIG_MAPS, |list| names(list) == ["team/kube-root-ca.crt"]).await?;
    member.wait_for(DEFINITIONS, |list| names(list).is_empty()).await?;

    member.call("POST", DEFINITIONS, definition).await?;
    member.create_widget("c").await?;
    member.call("DELETE", "/api/v1/namespaces/team", Value::Null).await?;
    member.wait_for("/api/v1/namespaces", |list| !names(list).contains(&"/team".into())).await?;
    ensure!(names(&member.get("/apis/example.com/v1/widgets").await?).is_empty());
    Ok(member.tripod.shutdown().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_from_the_cache_is_current_and_continues_in_the_store() -> Result<()> {
    const LIST: &str = "/api/v1/configmaps?labelSelector=app%3Dshop";
    let member = Member::start().await?;
    let mut expected = Vec::new();
    // The store sorts `a-b/` before `a/`.
    for namespace in ["a-b", "a", "b"] {
        member.create_namespace(namespace).await?;
        for name in ["x", "y"] {
            let object = json!({ "metadata": { "name": name, "labels": { "app": "shop" } } });
            member
                .call("POST", &format!("/api/v1/namespaces/{namespace}/configmaps"), object)
                .await?;
            expected.push(format!("{namespace}/{name}"));
            ensure!(names(&member.get(LIST).await?) == expected, "a list includes earlier writes");
        }
    }

    // This write produces no event for the cache, which must catch up all the same.
    let revision = member.tripod.client().set("application/key", "value").await?;
    // A list at that version waits for the cache.
    member
        .get(&format!("{LIST}&resourceVersion={revision}&resourceVersionMatch=NotOlderThan"))
        .await?;

    let mut page = member.get(&format!("{LIST}&limit=3")).await?;
    member.call("DELETE", "/api/v1/namespaces/b/configmaps/y", Value::Null).await?;
    let mut listed = names(&page);
    while let Some(token) = page["metadata"]["continue"].as_str() {
        page = member.get(&format!("{LIST}&limit=3&continue={token}")).await?;
        listed.extend(names(&page));
    }
    ensure!(listed == expected, "all pages show one revision: {listed:?}");

    // After a compaction, the error has a token for the rest in its current state.
    let next = |page: &Value| {
        format!("{LIST}&continue={}", page["metadata"]["continue"].as_str().unwrap_or_default())
    };
    let first = member.get(&format!("{LIST}&limit=3")).await?;
    member.call("DELETE", "/api/v1/namespaces/b/configmaps/x", Value::Null).await?;
    let client = member.tripod.client();
    client.compact(client.set("application/key", "value").await?).await?;
    let address = ([127, 0, 0, 1], member.port.number).into();
    let gone = member.kube.request(address, "GET", &next(&first), &[], &Value::Null).await?;
    ensure!(gone.status == 410, "{}", gone.text());
    let rest = member.get(&next(&serde_json::from_str(&gone.text())?)).await?;
    ensure!(names(&rest) == ["a/y"], "{rest}");
    Ok(member.tripod.shutdown().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_members_are_published_with_a_loopback_address() -> Result<()> {
    const ENDPOINTS: &str = "/api/v1/namespaces/default/endpoints";
    const SLICE: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes";
    let member = Member::start().await?;
    member.wait_for(SLICE, |slice| slice["endpoints"][0]["addresses"][0] == "127.0.0.1").await?;
    let mut endpoints = member.wait_for(&format!("{ENDPOINTS}/kubernetes"), |_| true).await?;
    endpoints["metadata"] = json!({ "name": "copy" });
    let rejection = member.call("POST", ENDPOINTS, endpoints).await.err().context("accepted")?;
    ensure!(rejection.to_string().contains("loopback range"), "{rejection}");
    Ok(member.tripod.shutdown().await?)
}
