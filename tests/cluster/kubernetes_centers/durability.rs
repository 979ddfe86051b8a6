//! Every write path waits for the remote site, except for the writes that let the cluster heal.

use anyhow::{Context as _, Result, ensure};
use futures::future::{try_join, try_join_all};
use rustix::process::Signal;
use serde_json::{Value, json};
use tripod::{
    Durability, ErrorKind, Put, Retry, Tripod,
    orchestrator::resources::{config_maps, leases},
};
use tripod_test_support::{
    deployment::Deployment, http::HttpResponse, kube::Kube, port::Port, wait::eventually,
};

use super::{TIMEOUT, api_address, http_client, placement, workload};

const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const QUORUM: &[(&str, &str)] = &[("Tripod-Durability", "quorum")];
const SITE: &[(&str, &str)] = &[("Tripod-Durability", "site")];
const APIS: [Api; 3] = [Api::Kubernetes, Api::Kv, Api::V2];

#[derive(Clone, Copy, Debug)]
enum Api {
    Kubernetes,
    Kv,
    V2,
}

/// Sends requests to the member of the recovery center, which is usually a follower.
struct Writer {
    deployment: Deployment,
    kube: Kube,
}

impl Writer {
    /// Starts a cluster and waits until the remote site confirms writes.
    async fn start(durability: &str) -> Result<Self> {
        let (deployment, kube) = super::start(durability).await?;
        let writer = Self { deployment, kube };
        writer.wait_confirmed(Api::Kv, SITE).await?;
        Ok(writer)
    }

    async fn http(
        &self,
        method: &'static str,
        path: &str,
        headers: &'static [(&str, &str)],
        body: &'static str,
    ) -> Result<HttpResponse> {
        let (mut http, path) = (http_client(&self.deployment, "recovery"), path.to_owned());
        tokio::task::spawn_blocking(move || http.request(method, &path, headers, body.as_bytes()))
            .await?
    }

    async fn kube(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &Value,
    ) -> Result<HttpResponse> {
        self.kube
            .request(api_address(&self.deployment, "recovery"), method, path, headers, body)
            .await
    }

    async fn create(
        &self,
        api: Api,
        name: &str,
        headers: &'static [(&str, &str)],
    ) -> Result<HttpResponse> {
        match api {
            Api::Kubernetes => {
                let secret =
                    json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": name } });
                self.kube("POST", SECRETS, headers, &secret).await
            }
            Api::Kv => self.http("PUT", &format!("/kv/{name}"), headers, "v").await,
            Api::V2 => {
                self.http("PUT", &format!("/v2/keys/{name}?prevExist=false"), headers, "").await
            }
        }
    }

    /// Sends a GET or DELETE with the default durability.
    async fn send(&self, api: Api, method: &'static str, name: &str) -> Result<HttpResponse> {
        match api {
            Api::Kubernetes => {
                self.kube(method, &format!("{SECRETS}/{name}"), &[], &Value::Null).await
            }
            Api::Kv => self.http(method, &format!("/kv/{name}"), &[], "").await,
            Api::V2 => self.http(method, &format!("/v2/keys/{name}?quorum=true"), &[], "").await,
        }
    }

    /// Waits until a write succeeds, and checks that it was confirmed.
    async fn wait_confirmed(&self, api: Api, headers: &'static [(&str, &str)]) -> Result<()> {
        let response = eventually("a write", TIMEOUT, || async {
            let name = format!("n{}", std::time::UNIX_EPOCH.elapsed()?.as_nanos());
            succeeded(self.create(api, &name, headers).await?)
        });
        let response = response.await?;
        ensure!(response.header("tripod-durability") == Some("site"), "{api:?}: {response:?}");
        Ok(())
    }

    /// Checks that a write succeeds without claiming site durability.
    async fn check_quorum(&self, api: Api, headers: &'static [(&str, &str)]) -> Result<()> {
        let response = succeeded(self.create(api, "quorum", headers).await?)?;
        ensure!(response.header("tripod-durability").is_none(), "{api:?}: {response:?}");
        Ok(())
    }

    /// Checks that a write fails, and has taken effect exactly if its error says so.
    async fn check_unacknowledged(&self, api: Api, name: &str) -> Result<u16> {
        let response = self.create(api, name, &[]).await?;
        let (expected_text, expected_read) = match response.status {
            503 => ("nothing was changed", 404),
            504 => ("has taken effect", 200),
            status => anyhow::bail!("{api:?}: {status} {}", response.text()),
        };
        ensure!(response.text().contains(expected_text), "{api:?}: {}", response.text());
        ensure!(self.send(api, "GET", name).await?.status == expected_read, "{api:?}");
        Ok(response.status)
    }

    /// Checks that requests that find their work done do not acknowledge unconfirmed state.
    async fn check_retries_unacknowledged(&self) -> Result<()> {
        let (path, empty) = (format!("{SECRETS}/quorum"), json!({}));
        let add_role = |headers| self.http("POST", "/v3/auth/role/add", headers, r#"{"name":"a"}"#);
        succeeded(add_role(QUORUM).await?)?;
        let responses = tokio::try_join!(
            add_role(&[]),
            self.kube("PATCH", &path, &[], &empty),
            self.create(Api::Kubernetes, "quorum", &[]),
            self.create(Api::V2, "quorum", &[]),
            self.send(Api::Kubernetes, "DELETE", "missing"),
            self.send(Api::Kv, "DELETE", "missing"),
            self.send(Api::V2, "DELETE", "missing"),
        )?;
        for response in <[HttpResponse; 7]>::from(responses) {
            if response.status < 500 {
                refused(&response)?;
            }
        }
        Ok(())
    }

    /// Checks the writes that must work without the remote site.
    async fn check_cluster_heals(&self) -> Result<()> {
        let api = api_address(&self.deployment, "recovery");
        self.kube.register_node(api, "recovery", "east").await?;
        let event = json!({
            "apiVersion": "v1", "kind": "Event", "metadata": { "name": "e" },
            "involvedObject": { "kind": "Pod", "namespace": "default", "name": "p" },
        });
        succeeded(self.kube("POST", "/api/v1/namespaces/default/events", &[], &event).await?)?;
        let as_group = |user, group| {
            let masters = ("Impersonate-Group", "system:masters");
            [("Impersonate-User", user), masters, ("Impersonate-Group", group)]
        };
        let (kubectl, shop) =
            (as_group("admin", "tripod:quorum-writers"), workload("Deployment", "shop", 1));
        succeeded(self.kube("POST", &format!("{DEPLOYMENTS}?dryRun=All"), &[], &shop).await?)?;
        succeeded(self.kube("POST", DEPLOYMENTS, &kubectl, &shop).await?)?;
        eventually("the controllers and the scheduler work", TIMEOUT, || async {
            ensure!(placement(&self.kube, api, "shop").await? == ["recovery"]);
            Ok(())
        })
        .await?;
        let pods = self.kube.call_at(api, "GET", "/api/v1/pods", &Value::Null).await?;
        let name = pods["items"][0]["metadata"]["name"].as_str().context("no pod")?;
        let pod = format!("/api/v1/namespaces/default/pods/{name}");
        let running = json!({ "status": { "phase": "Running" } });
        succeeded(self.kube("PATCH", &format!("{pod}/status"), &[], &running).await?)?;
        ensure!(self.kube("DELETE", &pod, &[], &Value::Null).await?.status == 503);
        let agent = as_group("system:node:recovery", "system:nodes");
        succeeded(self.kube("DELETE", &pod, &agent, &Value::Null).await?)?;

        let lock = r#"{"name":"bA==","lease":7}"#;
        succeeded(self.http("POST", "/v3/lease/grant", &[], r#"{"ID":7,"TTL":600}"#).await?)?;
        refused(&self.http("POST", "/v3/lock/lock", &[], lock).await?)?;
        succeeded(self.http("POST", "/v3/lock/lock", QUORUM, lock).await?)?;
        succeeded(self.http("POST", "/v3/lease/revoke", &[], r#"{"ID":7}"#).await?)?;
        refused(&self.http("POST", "/v3/auth/role/add", &[], r#"{"name":"r"}"#).await?)?;
        succeeded(self.http("POST", "/v3/auth/role/add", QUORUM, r#"{"name":"r"}"#).await?)?;
        Ok(())
    }
}

fn succeeded(response: HttpResponse) -> Result<HttpResponse> {
    ensure!(response.status < 300, "{} {}", response.status, response.text());
    Ok(response)
}

fn refused(response: &HttpResponse) -> Result<()> {
    ensure!(response.text().contains("alarm REMOTE"), "{} {}", response.status, response.text());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn header_selects_site_durability() -> Result<()> {
    let writer = Writer::start("quorum").await?;
    for api in APIS {
        writer.wait_confirmed(api, SITE).await?;
        writer.check_quorum(api, &[]).await?;
        let response = writer.create(api, "typo", &[("Tripod-Durability", "sight")]).await?;
        ensure!(response.status == 400, "{api:?}: {}", response.text());
        ensure!(writer.send(api, "GET", "typo").await?.status == 404, "{api:?}");
    }
    let lock = succeeded(writer.http("POST", "/v3/lock/lock", SITE, r#"{"name":"bA=="}"#).await?)?;
    ensure!(lock.json()?["header"]["durability"] == "SITE", "{}", lock.text());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_site_durability_exempts_healing_writes() -> Result<()> {
    let writer = Writer::start("site").await?;
    for api in APIS {
        writer.wait_confirmed(api, &[]).await?;
    }
    eventually("the primary site has the leader", TIMEOUT, || async {
        let status =
            http_client(&writer.deployment, "remote").post("/v3/maintenance/status", &json!({}))?;
        let status = status.json()?;
        ensure!(status["leader"] != status["header"]["member_id"]);
        Ok(())
    })
    .await?;
    writer.deployment.member("remote").signal(Signal::STOP)?;
    try_join_all(APIS.map(|api| writer.check_quorum(api, QUORUM))).await?;
    // These normally arrive before the alarm is raised, and are applied but not confirmed.
    let unconfirmed = try_join_all(APIS.map(|api| writer.check_unacknowledged(api, "early")));
    let (statuses, ()) =
        try_join(unconfirmed, Box::pin(writer.check_retries_unacknowledged())).await?;
    eprintln!("first writes after the outage: {statuses:?}");
    eventually("an alarm", TIMEOUT, || async { refused(&writer.create(Api::Kv, "k", &[]).await?) })
        .await?;
    for api in APIS {
        ensure!(writer.check_unacknowledged(api, "late").await? == 503, "{api:?}");
    }
    writer.check_cluster_heals().await?;
    writer.deployment.member("remote").signal(Signal::CONT)?;
    for api in APIS {
        writer.wait_confirmed(api, &[]).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn embedded_client_and_registry_follow_the_default() -> Result<()> {
    let ports = [Port::claim()?, Port::claim()?, Port::claim()?];
    let url = |index: usize| format!("http://127.0.0.1:{}", ports[index].number);
    let members = format!("m0={},m1={},m2={}", url(0), url(1), url(2));
    let start = async |(index, site): (usize, &str)| {
        let builder = Tripod::builder().in_memory().name(format!("m{index}"));
        let builder = builder.cluster(url(index).parse()?, members.parse()?).configure(|config| {
            (config.center, config.site) = (site.to_owned(), site.to_owned());
            config.leader_preference = vec!["home".to_owned()];
            config.default_durability = Durability::Site;
        });
        let tripod = builder.orchestrator("127.0.0.1:0").start().await?;
        tripod.wait_ready(TIMEOUT).await?;
        anyhow::Ok(tripod)
    };
    let mut tripods =
        try_join_all(["home", "home", "away"].into_iter().enumerate().map(start)).await?;
    let remote = tripods.pop().context("no member")?;
    let (client, registry) = (tripods[0].client(), tripods[0].registry().context("no registry")?);
    let object = |name: &str| json!({ "metadata": { "name": name } });
    let put = || async { anyhow::Ok(*client.put(Put::new("k", "v")).await?.header()) };
    ensure!(eventually("a write", TIMEOUT, put).await?.durability == Durability::Site);
    registry.create(config_maps(), "default", object("before")).await?;

    remote.shutdown().await?;
    eventually("writes are refused", TIMEOUT, || async {
        let error = client.set("k", "v").await.err().context("the write succeeded")?;
        ensure!((error.kind(), error.retry()) == (ErrorKind::RemoteSiteUnavailable, Retry::Safe));
        ensure!(error.to_string().contains("alarm REMOTE"), "{error}");
        Ok(())
    })
    .await?;
    client.with_durability(Durability::Quorum).set("k", "v").await?;
    let refusal = registry.create(config_maps(), "default", object("a")).await.err();
    ensure!(refusal.is_some_and(|status| status.code == 503));
    let [quorum, site] =
        [Durability::Quorum, Durability::Site].map(|level| registry.with_durability(level));
    quorum.create(config_maps(), "default", object("a")).await?;
    ensure!(site.create(leases(), "default", object("a")).await.is_err());
    registry.create(leases(), "default", object("a")).await?;
    for tripod in tripods {
        tripod.shutdown().await?;
    }
    Ok(())
}
