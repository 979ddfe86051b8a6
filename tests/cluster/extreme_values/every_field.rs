//! Writes extreme values into every numeric, quantity and list field of every namespaced kind that
//! the server's discovery and OpenAPI documents describe, including a custom resource.

use std::{cell::RefCell, collections::BTreeSet, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
};
use tokio_rustls::client::TlsStream;
use tripod_test_support::{cluster::START_TIMEOUT, wait};

use super::{
    Fixture,
    fields::{Field, Type},
};

/// Pods that the workloads of one kind may have. It keeps the test short.
const PODS_MAX: &str = "25";
/// One in this many fields of a pod template is stored in each kind of workload.
const TEMPLATE_STRIDE: usize = 40;

/// Returns the query with which to send value `number` of `count`, or `None` to skip it.
///
/// Every field of every kind is sent. Storing all values of the fields that kinds share would take
/// minutes in a debug build, so those of pod specs are stored in pods, those of metadata in
/// ConfigMaps, and other kinds dry-run one value. `turn` rotates that choice.
fn query_for(
    plural: &str,
    field: &str,
    (number, count): (usize, usize),
    turn: usize,
) -> Option<&'static str> {
    const DRY_RUN: &str = "?dryRun=All";
    let is_template = field.contains(".template.");
    if is_template || field.starts_with(".metadata") && plural != "configmaps" {
        let is_stored = is_template && turn.is_multiple_of(TEMPLATE_STRIDE);
        let sampled = if is_stored { 0 } else { turn % count };
        return (number == sampled).then_some(if is_stored { "" } else { DRY_RUN });
    }
    // The last value is zero or empty, which leaves most pods as they are by default.
    Some(if plural == "pods" && number + 1 == count { DRY_RUN } else { "" })
}

/// A keep-alive connection of a user bound to `cluster-admin` in one namespace.
struct Tenant {
    stream: BufReader<TlsStream<TcpStream>>,
    namespace: String,
}

impl Tenant {
    /// Returns the status and body of the response. Fails on a server error.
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
        ensure!(status < 500, "{body}");
        Ok((status, body))
    }
}

/// How many fields were tried, and how many values were accepted and rejected.
#[derive(Debug, Default)]
struct Tally {
    kinds: Vec<String>,
    fields: usize,
    accepted: usize,
    rejected: usize,
}

/// A served kind.
struct Kind<'a> {
    /// Such as `apis/apps/v1`.
    prefix: &'a str,
    plural: &'a str,
    schema: Type<'a>,
    seed: Value,
}

async fn attack_kind(fixture: &Fixture, kind: Kind<'_>, tally: &mut Tally) -> Result<()> {
    let Kind { prefix, plural, schema, mut seed } = kind;
    let namespace = format!("{plural}-{}", tally.kinds.len());
    fixture.add_tenant(&namespace, "cluster-admin").await?;
    if !["pods", "resourcequotas"].contains(&plural) {
        let quota =
            json!({ "metadata": { "name": "q" }, "spec": { "hard": { "pods": PODS_MAX } } });
        let quotas = format!("/api/v1/namespaces/{namespace}/resourcequotas");
        fixture.call("POST", &quotas, quota).await?;
        fixture.wait_for(&quotas, "/items/0/status/used/pods", json!("0")).await?;
    }
    let path = format!("/{prefix}/namespaces/{namespace}/{plural}");
    if plural == "events" {
        seed = json!({ "involvedObject": { "namespace": namespace }, "regarding": { "namespace": namespace },
            "eventTime": "2020-01-01T00:00:00.000000Z", "type": "Normal", "reason": "A", "action": "A",
            "reportingComponent": "a", "reportingController": "a", "reportingInstance": "a" });
    }
    let stream = BufReader::new(fixture.kube.connect(fixture.port.number, &[]).await?);
    let mut tenant = Tenant { stream, namespace };
    seed["metadata"]["name"] = "seed".into();
    let (status, response) = tenant.send("POST", &path, &seed).await?;
    ensure!(status == 201, "add a valid example of this kind to `fields::example`: {response}");
    let mut fields = schema.fields(&seed, "");
    // Counts come late, since they use up the quota of pods.
    let is_count = |path: &str| ["replicas", "parallelism"].iter().any(|end| path.ends_with(end));
    fields.sort_by_key(|field| is_count(&field.path));
    for (index, Field { path: field, objects }) in fields.into_iter().enumerate() {
        tally.fields += 1;
        let (count, turn) = (objects.len(), index + tally.kinds.len());
        for (number, mut object) in objects.into_iter().enumerate() {
            let Some(query) = query_for(plural, &field, (number, count), turn) else { continue };
            object["metadata"]["name"] = format!("f{index}-{number}").into();
            let sent = if field.starts_with(".status") {
                let patch = json!({ "status": object["status"] });
                tenant.send("PATCH", &format!("{path}/seed/status"), &patch).await
            } else {
                tenant.send("POST", &format!("{path}{query}"), &object).await
            };
            match sent.with_context(|| format!("{field}, value {number}"))? {
                (200 | 201, _) => tally.accepted += 1,
                _ => tally.rejected += 1,
            }
        }
    }
    // Tables compute with the stored values too.
    let table = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let response = fixture.send(&table, "GET", &path, &Value::Null).await?;
    ensure!(response.status == 200, "{}", response.text());
    tally.kinds.push(plural.to_owned());
    Ok(())
}

async fn attack_group(fixture: &Fixture, prefix: &str, tally: &mut Tally) -> Result<()> {
    let discovery = fixture.call("GET", &format!("/{prefix}"), Value::Null).await?;
    let mut resources = discovery["resources"].as_array().context("no resources")?.clone();
    resources.retain(|resource| {
        let verbs = resource["verbs"].as_array();
        resource["namespaced"] == true && verbs.is_some_and(|verbs| verbs.contains(&"list".into()))
    });
    if resources.is_empty() {
        return Ok(());
    }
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
        let kind = Kind { prefix, plural, schema, seed };
        attack_kind(fixture, kind, tally).await.with_context(|| format!("{prefix}/{plural}"))?;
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
    wait::eventually("drained work queues", START_TIMEOUT * 8, || async {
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
    // Enough nodes that the pods within the quotas leave room for other tenants.
    let mut fixture = Fixture::start(&["--sim-nodes=6"]).await?;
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
    for expected in ["pods", "statefulsets", "cronjobs", "resourcequotas", "widgets"] {
        ensure!(tally.kinds.iter().any(|kind| kind == expected), "{expected} was not tried");
    }
    // Values that validation rejects never reach a controller, so enough must get past it.
    ensure!(tally.fields > 2000 && tally.accepted > tally.rejected / 4, "{tally:?}");
    assert_unharmed(&mut fixture, "before-restart").await?;
    fixture.restart().await?;
    assert_unharmed(&mut fixture, "after-restart").await?;
    fixture.cluster.close()
}
