//! Health checks, ComponentStatus and `/metrics`.

use std::fmt::Write as _;

use hyper::StatusCode;
use serde_json::{Value, json};
use tripod_kube_api::{meta::text, status::Status, table};

use super::{
    ApiServer, RequestContext,
    negotiation::Format,
    response::{Content, Reply},
    target::Target,
};
use crate::metrics::{Family, Metrics};

const MEMORY_LIMIT: Family<0> =
    Family::new("tripod_memory_limit_bytes", "Memory that the process may use.", []);
const MEMORY_PRESSURE: Family<0> = Family::new(
    "tripod_memory_pressure",
    "1 above half of the memory limit, and 2 above two thirds.",
    [],
);
const OBJECT_MEMORY: Family<0> =
    Family::new("tripod_object_memory_bytes", "Memory that the stored objects count as.", []);
const STORAGE_OBJECTS: Family<1> =
    Family::new("apiserver_storage_objects", "Number of stored objects.", ["resource"]);
const SAFE_MODE: &str = "disabled by --safe-mode";

impl ApiServer {
    /// Returns the state of this member's controllers, or the reason for their failure.
    fn controller_health(&self) -> Result<&'static str, String> {
        if self.registry.settings.safe_mode {
            return Ok(SAFE_MODE);
        }
        if let Some(stoppage) = self.registry.cache.memory.stoppage() {
            return Err(stoppage.to_owned());
        }
        self.shared.controller_health.check().map(|()| "ok")
    }

    /// Serves `/healthz`, `/livez` or `/readyz`, limited to one check unless `only` is empty.
    pub(super) async fn health(
        &self,
        endpoint: &str,
        only: &str,
        ctx: &RequestContext,
    ) -> Result<Reply, Status> {
        let checks = match endpoint {
            "readyz" => &["ping", "etcd", "controllers"][..],
            _ => &["ping", "etcd"],
        };
        if !only.is_empty() && !checks.contains(&only) {
            return Err(Status::no_such_path());
        }
        let (mut report, mut is_healthy) = (String::new(), true);
        for check in checks.iter().copied().filter(|check| only.is_empty() || *check == only) {
            let outcome = match check {
                _ if ctx.query.all("exclude").any(|name| name == check) => Ok("excluded: ok"),
                // Agents and load balancers must leave a member that has no leader.
                "etcd" if endpoint == "readyz" => Ok(self.read_revision().await.map(|_| "ok")?),
                "controllers" => self.controller_health(),
                _ => Ok("ok"),
            };
            is_healthy &= outcome.is_ok();
            let _ = match outcome {
                Ok(state) => writeln!(report, "[+]{check} {state}"),
                Err(reason) => writeln!(report, "[-]{check} failed: {reason}"),
            };
        }
        Ok(if !is_healthy {
            let reply = Reply::text(&format!("{report}{endpoint} check failed\n"));
            Reply { status: StatusCode::INTERNAL_SERVER_ERROR, ..reply }
        } else if ctx.query.all("verbose").next().is_some() {
            Reply::text(&format!("{report}{endpoint} check passed\n"))
        } else {
            Reply::text("ok")
        })
    }

    pub(super) fn metrics(&self) -> Reply {
        // Rebuilt on every scrape, so that a deleted CustomResourceDefinition leaves no series.
        let (cache, current) = (&self.registry.cache, Metrics::default());
        for resource in cache.catalog().stored() {
            let count = i64::try_from(cache.count(resource)).unwrap_or(i64::MAX);
            current.gauge(&STORAGE_OBJECTS, [&resource.qualified_name()]).set(count);
        }
        let objects = cache.object_memory(&crate::cache::usage::Account::Namespace("".into())).0;
        for (family, value) in [
            (&MEMORY_LIMIT, cache.memory.limit_bytes()),
            (&MEMORY_PRESSURE, cache.memory.pressure() as u64),
            (&OBJECT_MEMORY, objects),
        ] {
            current.gauge(family, []).set(i64::try_from(value).unwrap_or(i64::MAX));
        }
        Reply::new(Content::Bytes {
            content_type: "text/plain; version=0.0.4; charset=utf-8",
            bytes: (self.registry.metrics.render() + &current.render()).into(),
            is_gzipped: false,
        })
    }

    /// Serves the deprecated ComponentStatus resource from this member's health checks.
    pub(super) async fn component_statuses(
        &self,
        target: &Target,
        ctx: &RequestContext,
    ) -> Result<Reply, Status> {
        if !["get", "list"].contains(&target.verb(&ctx.method, &ctx.query)) {
            return Err(Status::method_not_allowed());
        }
        let controllers = self
            .controller_health()
            .and_then(|state| if state == SAFE_MODE { Err(state.to_owned()) } else { Ok(()) });
        let store = self.read_revision().await.map(drop).map_err(|status| status.message);
        let status = |(name, outcome): (&str, &Result<(), String>)| {
            let (status, message) =
                outcome.as_ref().map_or_else(|reason| ("False", &**reason), |()| ("True", "ok"));
            json!({
                "kind": "ComponentStatus", "apiVersion": "v1", "metadata": { "name": name },
                "conditions": [{ "type": "Healthy", "status": status, "message": message }],
            })
        };
        let all =
            [("controller-manager", &controllers), ("etcd-0", &store), ("scheduler", &controllers)]
                .map(status);
        let resource = &target.resource;
        let body: Value = if !target.name.is_empty() {
            let found = all.into_iter().find(|item| text(item, "metadata.name") == target.name);
            self.render(
                resource,
                found.ok_or_else(|| Status::not_found(resource, &target.name))?,
                ctx,
            )
        } else if ctx.accepts.format == Format::Table {
            let rows = all.iter().map(|item| ctx.accepts.row(resource, item, 0)).collect();
            ctx.accepts.table(json!({}), table::columns(resource), rows)
        } else {
            json!({ "kind": "ComponentStatusList", "apiVersion": "v1", "metadata": {}, "items": all })
        };
        Ok(Reply::from(body)
            .with_warnings(vec!["v1 ComponentStatus is deprecated in v1.19+".to_owned()]))
    }
}
