//! Writes extreme values into every numeric, quantity and list field of every kind that the server's
//! discovery and OpenAPI documents describe, including a custom resource.
//!
//! With `TRIPOD_LIMITS=full`, every value is sent for storage. That takes many minutes in a debug
//! build, so by default the fields that kinds share are sampled; see [`query_for`].

use std::{cell::RefCell, collections::BTreeSet, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
};
use tokio_rustls::client::TlsStream;
use tripod_test_support::{
    cluster::START_TIMEOUT,
    fields::{Field, Type, required_name},
    target::size,
    tenants::{Fixture, expect},
    wait,
};

/// Pods that the extreme replica counts of one kind may add.
const PODS_MAX: usize = 25;
/// In the sample, one in this many shared fields is stored in each kind.
const SAMPLE_STRIDE: usize = 20;
/// The annotation by which a pod names the workload that it came from.
const SOURCE: &str = "source";
/// The namespace of the tenant to whom cluster-scoped kinds are forbidden.
const TENANT: &str = "tenant";
/// The namespace whose service accounts may write cluster-scoped kinds.
const OPERATOR: &str = "operator";

fn is_full() -> bool {
    size(0, 1) == 1
}

/// Returns the query with which to send value `number` of `count`, or `None` to skip it.
///
/// In the sample, all values of a pod spec's fields are stored in pods, and those of metadata in
/// ConfigMaps. Other kinds get one value of each such field, mostly as a dry run. `turn` rotates
/// that choice.
fn query_for(
    plural: &str,
    field: &str,
    (number, count): (usize, usize),
    turn: usize,
) -> Option<&'static str> {
    const DRY_RUN: &str = "?dryRun=All";
    if is_full() {
        return Some("");
    }
    if field.contains(".template.") || field.starts_with(".metadata") && plural != "configmaps" {
        let is_stored = turn.is_multiple_of(SAMPLE_STRIDE);
        let sampled = if is_stored { 0 } else { turn % count };
        return (number == sampled).then_some(if is_stored { "" } else { DRY_RUN });
    }
    // The last value is zero or empty, which leaves most pods as they are by default.
    Some(if plural == "pods" && number + 1 == count { DRY_RUN } else { "" })
}

/// A keep-alive connection of the service account of `namespace`.
struct Tenant {
    stream: BufReader<TlsStream<TcpStream>>,
    namespace: String,
}

impl Tenant {
    async fn connect(fixture: &Fixture, namespace: &str) -> Result<Self> {
        let stream = BufReader::new(fixture.kube.connect(fixture.port.number, &[]).await?);
        Ok(Self { stream, namespace: namespace.to_owned() })
    }

    /// Returns the status and body of the response. Fails on a server error, and on a limit that
    /// would keep the remaining values from being tried.
    async fn send(&mut self, method: &str, path: &str, body: &Value) -> Result<(u16, String)> {
        let (body, namespace) = (body.to_string(), &self.namespace);
        let content_type = if method == "PATCH" { "merge-patch+json" } else { "json" };
        let request = format!(
            "{method} {path} HTTP/1.1\r\nhost: a\r\nimpersonate-user: system:serviceaccount:{namespace}:default\r\n\
             content-type: application/{content_type}\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        self.stream.write_all(request.as_bytes()).await?;
        self.stream.flush().await?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            ensure!(self.stream.read_line(&mut head).await? > 0, "the connection was closed");
        }
        let length = head.lines().find_map(|line| line.strip_prefix("Content-Length: "));
        let mut body = vec![0; length.context("no content-length")?.parse()?];
        self.stream.read_exact(&mut body).await?;
        let (status, body) = (head[9..12].parse()?, String::from_utf8(body)?);
        ensure!(
            status < 500 && status != 429 && !body.contains("--namespace-storage-bytes"),
            "{body}"
        );
        Ok((status, body))
    }
}

/// What was tried, and with which outcome.
#[derive(Debug, Default)]
struct Tally {
    kinds: Vec<String>,
    fields: usize,
    stored: usize,
    /// Dry runs and reviews.
    accepted_only: usize,
    rejected: usize,
    /// Workloads with an extreme pod template whose pod reached the scheduler.
    templates_run: usize,
}

/// A served kind.
struct Kind<'a> {
    /// Such as `apis/apps/v1`.
    prefix: &'a str,
    plural: &'a str,
    is_namespaced: bool,
    is_stored: bool,
    schema: Type<'a>,
    seed: Value,
}

impl Kind<'_> {
    /// Gives `object` a valid name that is unique for `serial`, and returns it.
    fn name(&self, object: &mut Value, serial: usize) -> String {
        let name = match required_name(self.plural, object, serial) {
            Some(name) => name,
            None if self.plural == "bindings" => "seed".to_owned(),
            None if !self.is_stored => return String::new(),
            None if serial == 0 => "seed".to_owned(),
            None => format!("f{serial}"),
        };
        object["metadata"]["name"] = name.as_str().into();
        if let Some(template) = self.template(object) {
            template["metadata"]["annotations"][SOURCE] = name.as_str().into();
        }
        name
    }

    /// Returns the template from which a controller creates pods.
    fn template<'a>(&self, object: &'a mut Value) -> Option<&'a mut Value> {
        let pointer = match self.plural {
            "cronjobs" => "/spec/jobTemplate/spec/template",
            _ => "/spec/template",
        };
        object.pointer_mut(pointer)
    }
}

/// The attack on one kind.
struct Attack<'a> {
    fixture: &'a Fixture,
    kind: Kind<'a>,
    tenant: Tenant,
    /// The collection's path.
    path: String,
    seed_name: String,
    serial: usize,
    /// Workloads whose template is a valid pod.
    expected_sources: BTreeSet<String>,
}

impl<'a> Attack<'a> {
    /// Creates a tenant and a valid object.
    async fn start(fixture: &'a Fixture, mut kind: Kind<'a>, namespace: &str) -> Result<Self> {
        let Kind { prefix, plural, .. } = kind;
        let (mut path, mut user) = (format!("/{prefix}/{plural}"), namespace);
        if kind.is_namespaced {
            // Unlike `admin`, this role may also write status, quotas and custom resources.
            fixture.add_tenant(namespace, "cluster-admin").await?;
            path = format!("/{prefix}/namespaces/{namespace}/{plural}");
        } else {
            let status = if plural.starts_with("selfsubject") { 201 } else { 403 };
            expect(status, fixture.as_tenant(TENANT, "POST", &path, &kind.seed).await?)?;
            user = OPERATOR;
        }
        let mut seed = kind.seed.take();
        match plural {
            "bindings" => {
                let mut pod = super::sleep_template("infinity");
                (pod["metadata"]["name"], pod["spec"]["schedulerName"]) =
                    ("seed".into(), "a".into());
                fixture.call("POST", &format!("/api/v1/namespaces/{namespace}/pods"), pod).await?;
                seed["target"] = json!({ "name": "simulated-0001" });
            }
            "localsubjectaccessreviews" => {
                seed["spec"]["resourceAttributes"]["namespace"] = namespace.into()
            }
            _ => {}
        }
        let seed_name = kind.name(&mut seed, 0);
        let mut tenant = Tenant::connect(fixture, user).await?;
        let (status, response) = tenant.send("POST", &path, &seed).await?;
        ensure!(status == 201, "add a valid example of this kind to `fields::example`: {response}");
        kind.seed = seed;
        Ok(Self {
            fixture,
            kind,
            tenant,
            path,
            seed_name,
            serial: 0,
            expected_sources: BTreeSet::new(),
        })
    }

    async fn send_fields(&mut self, fields: Vec<Field>, tally: &mut Tally) -> Result<()> {
        for Field { path: field, objects, .. } in fields {
            tally.fields += 1;
            let count = objects.len();
            for (number, object) in objects.into_iter().enumerate() {
                let query = query_for(self.kind.plural, &field, (number, count), tally.fields);
                let Some(query) = query else { continue };
                let sent = self.send_value(&field, object, query).await;
                match sent.with_context(|| format!("{field}, value {number}"))? {
                    true if query.is_empty() && self.kind.is_stored => tally.stored += 1,
                    true => tally.accepted_only += 1,
                    false => tally.rejected += 1,
                }
            }
        }
        Ok(())
    }

    /// Returns whether the object was accepted.
    async fn send_value(&mut self, field: &str, mut object: Value, query: &str) -> Result<bool> {
        let path = &self.path;
        if field.starts_with(".status") && self.kind.is_stored {
            let (path, patch) = (
                format!("{path}/{}/status", self.seed_name),
                json!({ "status": object["status"] }),
            );
            return Ok(self.tenant.send("PATCH", &path, &patch).await?.0 == 200);
        }
        self.serial += 1;
        let name = self.kind.name(&mut object, self.serial);
        let is_accepted =
            self.tenant.send("POST", &format!("{path}{query}"), &object).await?.0 == 201;
        let template = self.kind.template(&mut object).filter(|_| is_accepted && query.is_empty());
        let Some(template) = template else { return Ok(is_accepted) };
        if self.kind.plural == "cronjobs" {
            // A missed run starts at once. The garbage collector may have deleted the CronJob.
            let missed = json!({ "status": { "lastScheduleTime": "2020-01-01T00:00:00Z" } });
            self.tenant.send("PATCH", &format!("{path}/{name}/status"), &missed).await?;
        }
        // A DaemonSet has no pod for a node that its affinity excludes.
        let is_excluded =
            self.kind.plural == "daemonsets" && field.contains(".nodeAffinity.required");
        if field.contains(".template.") && !is_excluded {
            template["metadata"]["name"] = name.as_str().into();
            let pods = format!("/api/v1/namespaces/{}/pods?dryRun=All", self.tenant.namespace);
            if self.tenant.send("POST", &pods, template).await?.0 == 201 {
                self.expected_sources.insert(name);
            }
        }
        Ok(true)
    }

    /// Waits until each expected workload has a pod that the scheduler has bound or turned down.
    /// Then lets the namespace have only a few more pods.
    async fn await_and_limit_pods(&self) -> Result<()> {
        let namespace = format!("/api/v1/namespaces/{}", self.tenant.namespace);
        ensure!(!self.expected_sources.is_empty(), "no pod template was stored");
        let count = wait::eventually("a pod of each workload", patience(), || async {
            tokio::time::sleep(Duration::from_millis(size(100, 2000) as u64)).await;
            let list = self.fixture.call("GET", &format!("{namespace}/pods"), Value::Null).await?;
            let pods = list["items"].as_array().context("no items")?;
            let mut missing = self.expected_sources.clone();
            for pod in pods.iter().filter(|pod| pod["status"]["conditions"][0].is_object()) {
                missing.remove(pod["metadata"]["annotations"][SOURCE].as_str().unwrap_or_default());
            }
            ensure!(missing.is_empty(), "{missing:?}");
            Ok(pods.len())
        })
        .await?;
        let hard = json!({ "pods": (count + PODS_MAX).to_string() });
        let quota = json!({ "metadata": { "name": "q" }, "spec": { "hard": hard } });
        let quotas = format!("{namespace}/resourcequotas");
        let quota = self.fixture.call("POST", &quotas, quota).await?;
        self.fixture
            .wait_for(&quotas, "/items/0/status/hard", quota["spec"]["hard"].clone())
            .await
            .map(drop)
    }

    /// Sends the numbers of subresources whose kinds the OpenAPI document does not describe.
    async fn send_subresources(&mut self) -> Result<()> {
        for number in [i64::MAX, i64::MIN, 0, i32::MIN.into(), i32::MAX.into()] {
            let (method, subresource, body) = match self.kind.plural {
                "deployments"
                | "replicasets"
                | "replicationcontrollers"
                | "statefulsets"
                | "widgets" => ("PATCH", "scale", json!({ "spec": { "replicas": number } })),
                "pods" => {
                    let options = json!({ "gracePeriodSeconds": number });
                    (
                        "POST",
                        "eviction",
                        json!({ "metadata": { "name": "seed" }, "deleteOptions": options }),
                    )
                }
                "serviceaccounts" => {
                    ("POST", "token", json!({ "spec": { "expirationSeconds": number } }))
                }
                _ => return Ok(()),
            };
            let path = format!("{}/seed/{subresource}", self.path);
            self.tenant
                .send(method, &path, &body)
                .await
                .with_context(|| format!("{subresource}: {number}"))?;
        }
        Ok(())
    }
}

/// Returns how long the controllers may take to work through the stored objects.
fn patience() -> Duration {
    START_TIMEOUT * if is_full() { 30 } else { 8 }
}

async fn attack_kind(
    fixture: &Fixture,
    kind: Kind<'_>,
    namespace: &str,
    tally: &mut Tally,
) -> Result<()> {
    let mut attack = Attack::start(fixture, kind, namespace).await?;
    let fields = attack.kind.schema.fields(&attack.kind.seed, "", &[]);
    // Counts come last, since they use up the quota of pods.
    let is_count =
        |field: &Field| ["replicas", "parallelism"].iter().any(|end| field.path.ends_with(end));
    let (counts, others) = fields.into_iter().partition(is_count);
    attack.send_fields(others, tally).await?;
    if attack.kind.template(&mut attack.kind.seed.clone()).is_some() {
        attack.await_and_limit_pods().await?;
        tally.templates_run += attack.expected_sources.len();
    }
    attack.send_fields(counts, tally).await?;
    attack.send_subresources().await?;
    if attack.kind.is_stored {
        // Tables compute with the stored values too.
        let table = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
        expect(200, fixture.send(&table, "GET", &attack.path, &Value::Null).await?)?;
    }
    Ok(())
}

async fn attack_group(fixture: &Fixture, prefix: &str, tally: &mut Tally) -> Result<()> {
    let discovery = fixture.call("GET", &format!("/{prefix}"), Value::Null).await?;
    let mut resources = discovery["resources"].as_array().context("no resources")?.clone();
    let has_verb = |resource: &Value, verb: &str| {
        resource["verbs"].as_array().is_some_and(|verbs| verbs.contains(&verb.into()))
    };
    resources.retain(|resource| {
        has_verb(resource, "create")
            && resource["name"].as_str().is_some_and(|name| !name.contains('/'))
    });
    let document = fixture.call("GET", &format!("/openapi/v3/{prefix}"), Value::Null).await?;
    let schemas = &document["components"]["schemas"];
    let version = prefix.rsplit('/').next().unwrap_or(prefix);
    for resource in &resources {
        let plural = resource["name"].as_str().context("no name")?;
        let suffix = format!(".{version}.{}", resource["kind"].as_str().context("no kind")?);
        let name = schemas
            .as_object()
            .into_iter()
            .flat_map(|all| all.keys())
            .find(|name| name.ends_with(&suffix));
        let schema = Type::named(schemas, name.with_context(|| format!("no schema for {plural}"))?);
        let mut seed = schema.placeholder();
        seed["apiVersion"] = prefix.split_once('/').map(|(_, api_version)| api_version).into();
        seed["kind"] = resource["kind"].clone();
        if plural == "mutatingadmissionpolicies" {
            seed["metadata"]["name"] = "a".into();
            let mut operator = Tenant::connect(fixture, OPERATOR).await?;
            let (status, body) =
                operator.send("POST", &format!("/{prefix}/{plural}"), &seed).await?;
            ensure!(status == 422 && body.contains("cannot enforce"), "{status}: {body}");
            continue;
        }
        let (is_namespaced, is_stored) =
            (resource["namespaced"] == true, has_verb(resource, "list"));
        let kind = Kind { prefix, plural, is_namespaced, is_stored, schema, seed };
        let namespace = format!("{plural}-{}", tally.kinds.len());
        let attack = Box::pin(attack_kind(fixture, kind, &namespace, tally));
        attack.await.with_context(|| format!("{prefix}/{plural}"))?;
        tally.kinds.push(plural.to_owned());
    }
    Ok(())
}

fn widget_definition() -> Value {
    let integers = json!({ "type": "array", "maxItems": 1000, "items": { "type": "integer" } });
    let rules = json!([{ "rule": "!has(self.replicas) || self.replicas * self.replicas >= 0" }]);
    let part = json!({ "type": "object", "x-kubernetes-validations": rules, "properties": {
        "replicas": { "type": "integer" }, "ratio": { "type": "number", "multipleOf": 0.5 },
        "size": { "x-kubernetes-int-or-string": true }, "list": integers,
        "set": { "type": "array", "x-kubernetes-list-type": "set", "items": { "type": "string" } },
    } });
    let scale =
        json!({ "specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas" });
    json!({ "metadata": { "name": "widgets.example.com" }, "spec": {
        "group": "example.com", "scope": "Namespaced", "names": { "plural": "widgets", "kind": "Widget" },
        "versions": [{
            "name": "v1", "served": true, "storage": true, "subresources": { "status": {}, "scale": scale },
            "additionalPrinterColumns": [{ "name": "Ratio", "type": "integer", "jsonPath": ".spec.ratio" }],
            "schema": { "openAPIV3Schema": { "type": "object", "properties": { "spec": part, "status": part } } },
        }],
    } })
}

/// Waits until the controllers have seen every object, then checks that others are served.
async fn assert_unharmed(fixture: &mut Fixture, namespace: &str) -> Result<()> {
    fixture.assert_others_are_served(namespace).await?;
    // Retries keep refilling the queues, so each only has to be empty once.
    let drained = RefCell::new(BTreeSet::new());
    wait::eventually("drained work queues", patience(), || async {
        // Scraping at the usual poll rate would take the CPU from the controllers.
        tokio::time::sleep(Duration::from_millis(250)).await;
        let metrics = fixture.text("/metrics").await?;
        let depths = metrics.lines().filter(|line| line.starts_with("workqueue_depth"));
        let mut drained = drained.borrow_mut();
        let mut waiting = Vec::new();
        for (queue, depth) in depths.filter_map(|line| line.rsplit_once(' ')) {
            if depth == "0" {
                drained.insert(queue.to_owned());
            } else if !drained.contains(queue) {
                waiting.push(queue);
            }
        }
        ensure!(!drained.is_empty() && waiting.is_empty(), "{waiting:?}");
        Ok(())
    })
    .await?;
    fixture.text("/readyz").await?;
    fixture.cluster.members[0].check_running()?;
    fixture.assert_no_panic()
}

#[tokio::test]
async fn no_field_of_any_kind_harms_the_cluster() -> Result<()> {
    // Enough nodes that the stored pods leave room for other tenants.
    let mut fixture = Fixture::start(&[&format!("--sim-nodes={}", size(12, 80))]).await?;
    let binding = json!({
        "metadata": { "name": OPERATOR }, "roleRef": { "kind": "ClusterRole", "name": "cluster-admin" },
        "subjects": [{ "kind": "Group", "name": format!("system:serviceaccounts:{OPERATOR}") }],
    });
    fixture.call("POST", "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding).await?;
    fixture.add_tenant(TENANT, "cluster-admin").await?;
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    fixture.call("POST", definitions, widget_definition()).await?;
    fixture.call("GET", "/openapi/v3/apis/example.com/v1", Value::Null).await?;
    let index = fixture.call("GET", "/openapi/v3", Value::Null).await?;
    let mut tally = Tally::default();
    for prefix in index["paths"].as_object().context("no paths")?.keys() {
        if prefix == "api/v1" || prefix.starts_with("apis/") && prefix.matches('/').count() == 2 {
            let outcome = attack_group(&fixture, prefix, &mut tally).await;
            fixture.assert_no_panic().and(outcome)?;
        }
    }
    eprintln!("{tally:?}");
    for expected in
        ["pods", "statefulsets", "cronjobs", "resourcequotas", "widgets", "nodes", "tokenreviews"]
    {
        ensure!(tally.kinds.iter().any(|kind| kind == expected), "{expected} was not tried");
    }
    // Values that validation rejects never reach a controller, so enough must get past it.
    ensure!(
        tally.fields > 2000 && tally.stored + tally.accepted_only > tally.rejected / 4,
        "{tally:?}"
    );
    assert_unharmed(&mut fixture, "before-restart").await?;
    fixture.restart().await?;
    assert_unharmed(&mut fixture, "after-restart").await?;
    fixture.cluster.close()
}
