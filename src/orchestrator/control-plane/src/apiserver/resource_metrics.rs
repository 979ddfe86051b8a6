//! The resource metrics API, `metrics.k8s.io`, and the same data in the Prometheus text format.
//!
//! Both are computed for each request from the watch cache and the agents' reports. An APIService or
//! a CustomResourceDefinition for the same version takes precedence over the API.
//!
//! Source: <https://kubernetes.io/docs/tasks/debug/debug-cluster/resource-metrics-pipeline/>.

use std::{fmt::Write as _, sync::Arc};

use serde_json::{Map, Value, json};
use tripod_common::prometheus;
use tripod_kube_api::{catalog::Catalog, quantity::Quantity, status::Status, time, usage::Usage};

use super::{
    ApiServer, RequestContext,
    filters::check_selectors,
    negotiation::{Accepts, Format, Style},
    read::Filter,
    response::{Content, Reply},
    target::Target,
};
use crate::{authz::Action, object::Object, resources::nodes, usage::PodSample};

pub(super) const GROUP: &str = "metrics.k8s.io";
pub(super) const VERSION: &str = "v1beta1";
const API_VERSION: &str = "metrics.k8s.io/v1beta1";
/// The name and kind of each resource, and whether it is namespaced.
const RESOURCES: [(&str, &str, bool); 2] =
    [("nodes", "NodeMetrics", false), ("pods", "PodMetrics", true)];

/// Returns the `APIResourceList` of the API.
pub(super) fn resource_list() -> Value {
    let resources = RESOURCES.map(|(name, kind, is_namespaced)| {
        json!({
            "name": name, "singularName": "", "namespaced": is_namespaced, "kind": kind,
            "verbs": ["get", "list"],
        })
    });
    json!({
        "kind": "APIResourceList", "apiVersion": "v1", "groupVersion": API_VERSION,
        "resources": resources,
    })
}

/// Returns the `APIGroupDiscovery` of the API.
pub(super) fn group_discovery() -> Value {
    let resources = RESOURCES.map(|(name, kind, is_namespaced)| {
        json!({
            "resource": name, "singularResource": "", "verbs": ["get", "list"],
            "responseKind": { "group": GROUP, "version": VERSION, "kind": kind },
            "scope": if is_namespaced { "Namespaced" } else { "Cluster" },
        })
    });
    let version = json!({ "version": VERSION, "resources": resources, "freshness": "Current" });
    json!({ "metadata": { "name": GROUP }, "versions": [version] })
}

fn kind(target: &Target) -> &'static str {
    if target.resource.is_namespaced { "PodMetrics" } else { "NodeMetrics" }
}

fn quantities(usage: Usage) -> Value {
    let canonical = |text: String| Quantity::canonical(&text).unwrap_or(text);
    json!({
        "cpu": canonical(format!("{}n", usage.cpu_nanocores)),
        "memory": canonical(format!("{}Ki", usage.memory_bytes.div_ceil(1024))),
    })
}

/// Builds a metrics object without its usage.
fn metrics_object(object: &Object, timestamp_s: u32, window_ms: u32, now: i64) -> Value {
    let mut metadata = json!({ "name": &*object.key.name, "creationTimestamp": time::format(now) });
    if !object.key.namespace.is_empty() {
        metadata["namespace"] = (&*object.key.namespace).into();
    }
    if !object.labels.is_empty() {
        let labels = object.labels.iter().map(|(key, value)| (key.to_string(), json!(value)));
        metadata["labels"] = labels.collect::<Map<_, _>>().into();
    }
    json!({
        "metadata": metadata, "timestamp": time::format(timestamp_s.into()),
        "window": format!("{}s", f64::from(window_ms) / 1000.0),
    })
}

fn table(accepts: &Accepts, items: impl Iterator<Item = (Value, Usage)>) -> Value {
    let columns = [("Name", "name"), ("cpu", "quantity"), ("memory", "quantity"), ("Window", "duration")]
        .map(|(name, format)| {
            json!({ "name": name, "type": "string", "format": format, "description": "", "priority": 0 })
        });
    let row = |(item, total): (Value, Usage)| {
        let total = quantities(total);
        let cells =
            json!([item["metadata"]["name"], total["cpu"], total["memory"], item["window"]]);
        json!({ "cells": cells, "object": accepts.partial_metadata(&item) })
    };
    accepts.table(json!({}), json!(columns), items.map(row).collect())
}

/// Encodes a list one item at a time, because parsed items are many times larger.
fn list(kind: &str, items: impl Iterator<Item = Value>) -> Reply {
    let mut body =
        format!(r#"{{"kind":"{kind}List","apiVersion":"{API_VERSION}","metadata":{{}},"items":["#);
    for (index, item) in items.enumerate() {
        let _ = write!(body, "{}{item}", if index == 0 { "" } else { "," });
    }
    body.push_str("]}");
    let bytes = body.into();
    Reply::new(Content::Bytes { content_type: "application/json", bytes, is_gzipped: false })
}

impl ApiServer {
    /// Returns whether the built-in API is enabled and no custom resource claims its group.
    pub(super) fn serves_metrics_api(&self, catalog: &Catalog) -> bool {
        self.registry.settings.enable_metrics_api && catalog.in_group(GROUP).next().is_none()
    }

    /// Returns the nodes or pods whose metrics a path requests, if it requests any.
    pub(super) fn metrics_target(&self, catalog: &Catalog, path: &str) -> Option<Target> {
        let rest = path.strip_prefix("/apis/")?.strip_prefix(API_VERSION)?;
        if !rest.starts_with('/') || !self.serves_metrics_api(catalog) {
            return None;
        }
        let target = Target::parse(catalog, &format!("/api/v1{rest}"))?.ok()?;
        let has_metrics = matches!(target.resource.builtin_kind(), "Node" | "Pod");
        (has_metrics && target.subresource.is_empty()).then_some(target)
    }

    /// Authorizes and serves a request to the metrics API. Objects without a report are absent.
    pub(super) fn resource_metrics(
        &self,
        target: &Target,
        ctx: &RequestContext,
    ) -> Result<Reply, Status> {
        let action = Action { group: GROUP, ..target.action(&ctx.method, &ctx.query) };
        self.authorize_uncataloged(&ctx.user, &action)?;
        if !["get", "list"].contains(&action.verb) {
            return Err(Status::method_not_allowed());
        }
        let now = self.registry.env.now();
        let objects = self.select(target, ctx)?;
        let mut items = objects.iter().filter_map(|object| self.metrics_of(object, now)).peekable();
        if !target.name.is_empty() && items.peek().is_none() {
            let (plural, name) = (&target.resource.plural, &target.name);
            let message = format!("{}.{GROUP} {name:?} not found", kind(target).to_lowercase());
            let details = json!({ "name": name, "group": GROUP, "kind": plural });
            return Err(Status { code: 404, reason: "NotFound", message, details });
        }
        match ctx.accepts.format {
            Format::Table => Ok(table(&ctx.accepts, items).into()),
            Format::Unsupported => Err(Status::not_acceptable()),
            _ if ctx.accepts.style == Style::Protobuf => Err(Status::not_acceptable()),
            _ if target.name.is_empty() => Ok(list(kind(target), items.map(|(item, _)| item))),
            _ => {
                let (mut item, _) = items.next().unwrap_or_default();
                item["kind"] = kind(target).into();
                item["apiVersion"] = API_VERSION.into();
                Ok(item.into())
            }
        }
    }

    fn select(&self, target: &Target, ctx: &RequestContext) -> Result<Vec<Arc<Object>>, Status> {
        check_selectors(&ctx.query)?;
        let filter = Filter::from_request(target, &ctx.query)?;
        // Access to metrics must not reveal the other fields of a pod.
        let fields = &filter.fields.0;
        if let Some((field, _, _)) = fields.iter().find(|term| !term.0.starts_with("metadata.")) {
            return Err(Status::bad_request(format!("field label not supported: {field}")));
        }
        let (resource, scope) = (&target.resource, filter.scope(&target.resource));
        let (_, mut objects) =
            self.registry.cache.candidates(resource, &target.namespace, &scope, &filter.labels);
        objects.retain(|object| filter.matches(object));
        Ok(objects)
    }

    /// Returns the metrics object of a node or a pod, and its total usage.
    fn metrics_of(&self, object: &Object, now: i64) -> Option<(Value, Usage)> {
        if object.resource.is(nodes()) {
            let report = self.registry.usage.node(&object.key.name, now)?;
            let mut item = metrics_object(object, report.timestamp_s, report.window_ms, now);
            item["usage"] = quantities(report.node);
            return Some((item, report.node));
        }
        let PodSample { timestamp_s, window_ms, containers } =
            self.registry.usage.pod(object, now)?;
        let mut item = metrics_object(object, timestamp_s, window_ms, now);
        item["containers"] = containers
            .iter()
            .map(|(name, usage)| json!({ "name": name, "usage": quantities(*usage) }))
            .collect();
        Some((item, containers.into_values().sum()))
    }

    /// Serves the series of the kubelet's `/metrics/resource` for one node. Without a node, serves
    /// those of all nodes with an additional `node` label.
    pub(super) fn resource_series(&self, only: Option<&str>) -> Reply {
        let (cache, store, now) =
            (&self.registry.cache, &self.registry.usage, self.registry.env.now());
        let mut levels = ["container", "node", "pod"].map(Series::new);
        let [container_series, node_series, pod_series] = &mut levels;
        let all = match only {
            Some(name) => cache.object(nodes(), "", name).into_iter().collect(),
            None => cache.objects(nodes(), ""),
        };
        for node in all.iter().map(|node| &*node.key.name) {
            let Some(report) = store.node(node, now) else { continue };
            let node_label = only.is_none().then_some(("node", node));
            node_series.add(node_label, report.node, report.timestamp_s);
            for pod in cache.pods_on_node(node) {
                let Some(sample) = store.pod(&pod, now) else { continue };
                let own = [("namespace", &*pod.key.namespace), ("pod", &*pod.key.name)];
                let labels = || own.into_iter().chain(node_label);
                for (name, usage) in &sample.containers {
                    let labels = [("container", name.as_str())].into_iter().chain(labels());
                    container_series.add(labels, *usage, sample.timestamp_s);
                }
                pod_series.add(
                    labels(),
                    sample.containers.values().copied().sum(),
                    sample.timestamp_s,
                );
            }
        }
        let text: String =
            levels.into_iter().flat_map(|series| [series.cpu, series.memory]).collect();
        Reply::new(Content::Bytes {
            content_type: prometheus::CONTENT_TYPE,
            bytes: text.into(),
            is_gzipped: false,
        })
    }
}

/// The text of the two metric families for nodes, pods or containers.
struct Series {
    level: &'static str,
    cpu: String,
    memory: String,
}

const CPU_SUFFIX: &str = "cpu_usage_seconds_total";
const MEMORY_SUFFIX: &str = "memory_working_set_bytes";

impl Series {
    fn new(level: &'static str) -> Self {
        let header = |suffix: &str, help: &str, kind: &str| {
            let (mut text, help) = (String::new(), format!("{help} of the {level}."));
            prometheus::family(&mut text, &format!("{level}_{suffix}"), kind, &help);
            text
        };
        let cpu = header(CPU_SUFFIX, "CPU time in seconds", "counter");
        Self { level, cpu, memory: header(MEMORY_SUFFIX, "Working set in bytes", "gauge") }
    }

    /// Samples carry the time of their measurement, or else rates would be uneven.
    fn add<'a>(
        &mut self,
        labels: impl IntoIterator<Item = (&'a str, &'a str)>,
        usage: Usage,
        timestamp_s: u32,
    ) {
        let labels = prometheus::labels(labels);
        let (level, at_ms) = (self.level, u64::from(timestamp_s) * 1000);
        let (seconds, nanos) =
            (usage.cpu_total_ns / 1_000_000_000, usage.cpu_total_ns % 1_000_000_000);
        let cpu = format!("{seconds}.{nanos:09} {at_ms}");
        prometheus::sample(&mut self.cpu, format_args!("{level}_{CPU_SUFFIX}"), &labels, cpu);
        let memory = format!("{} {at_ms}", usage.memory_bytes);
        prometheus::sample(
            &mut self.memory,
            format_args!("{level}_{MEMORY_SUFFIX}"),
            &labels,
            memory,
        );
    }
}
