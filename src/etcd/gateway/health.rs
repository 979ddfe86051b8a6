//! The `/health`, `/livez` and `/readyz` endpoints.
//!
//! Source: responses of etcd 3.5.1 for `/health`; `etcdhttp/health.go` of 3.5.11 and later for the
//! probes.

use std::{collections::HashSet, rc::Rc};

use futures::future::LocalBoxFuture;
use hyper::{Method, Response, StatusCode, Uri};
use tripod_net::transport::service::{HttpBody, Status};
use tripod_proto::etcdserverpb::AlarmType;

use super::version::SERVER_VERSION;
use crate::etcd::{
    http::{path::query_values, response},
    json::put_string,
};

/// Member state needed by the health and version endpoints. The server implements it.
pub(crate) trait HealthSource: 'static {
    /// Returns the cluster's active alarms, one per member and kind.
    fn alarms(&self) -> Vec<AlarmType>;

    /// Returns whether this member knows of a leader.
    fn has_leader(&self) -> bool;

    /// Checks that a linearizable read succeeds. The implementation applies the timeout; etcd uses
    /// 5 s plus two election timeouts.
    fn linearizable_read(&self) -> LocalBoxFuture<'static, Result<(), Status>>;

    /// Checks that a serializable read succeeds.
    fn serializable_read(&self) -> LocalBoxFuture<'static, Result<(), Status>>;

    /// Returns whether this member is a learner that rejects writes.
    fn is_learner(&self) -> bool;

    /// Returns why encryption at rest keeps the Kubernetes API from starting.
    fn encryption_error(&self) -> Option<String> {
        None
    }

    /// Records the result of a `/health` request.
    fn record_health(&self, _healthy: bool) {}

    /// Records the result of a `livez` or `readyz` check.
    fn record_check(&self, _probe: &'static str, _check: &'static str, _passed: bool) {}

    /// Returns whether authentication is enabled. If so, the gateway rejects certificates with a
    /// common name.
    fn auth_enabled(&self) -> bool {
        false
    }

    /// Returns the cluster version, or `None` until the members have agreed on one.
    fn cluster_version(&self) -> Option<Rc<str>> {
        Some(SERVER_VERSION.into())
    }
}

/// Serves `/health`.
pub(super) async fn health(
    method: &Method,
    uri: &Uri,
    member: &dyn HealthSource,
) -> Response<HttpBody> {
    if method != Method::GET {
        return response::only_get();
    }
    let reason = unhealthy_reason(uri.query(), member).await;
    member.record_health(reason.is_none());
    let mut body = Vec::from(match reason {
        None => b"{\"health\":\"true\",\"reason\":".as_slice(),
        Some(_) => b"{\"health\":\"false\",\"reason\":".as_slice(),
    });
    put_string(&mut body, reason.as_deref().unwrap_or_default().as_bytes());
    body.push(b'}');
    let body = String::from_utf8_lossy(&body).into_owned();
    match reason {
        None => response::plain(StatusCode::OK, body),
        Some(_) => response::text(StatusCode::SERVICE_UNAVAILABLE, &body),
    }
}

/// Returns the first reason why the member is unhealthy, if any.
async fn unhealthy_reason(query: Option<&str>, member: &dyn HealthSource) -> Option<String> {
    let excluded: HashSet<String> = query_values(query, "exclude").collect();
    let is_included = |alarm: &AlarmType| !excluded.contains(alarm.as_str_name());
    if let Some(alarm) = member.alarms().into_iter().find(is_included) {
        return Some(match alarm {
            AlarmType::None => "ALARM UNKNOWN".to_owned(),
            known => format!("ALARM {}", known.as_str_name()),
        });
    }
    let serializable = query_values(query, "serializable").next().as_deref() == Some("true");
    let read = if serializable {
        member.serializable_read()
    } else if member.has_leader() {
        member.linearizable_read()
    } else {
        return Some("RAFT NO LEADER".to_owned());
    };
    read.await.err().map(|status| format!("RANGE ERROR:{status}"))
}

/// A single check within a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
        }
    }

    async fn run(self, member: &dyn HealthSource) -> Result<(), String> {
        let message = |status: Status| status.message;
        match self {
            Self::DataCorruption if member.alarms().contains(&AlarmType::Corrupt) => {
                Err("alarm activated: CORRUPT".to_owned())
            }
            Self::NonLearner if member.is_learner() => Err("not supported for learner".to_owned()),
            Self::DataCorruption | Self::NonLearner => Ok(()),
            Self::SerializableRead => member.serializable_read().await.map_err(message),
            Self::LinearizableRead => member.linearizable_read().await.map_err(message),
        }
    }
}

/// A set of checks under one path.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Probe {
    name: &'static str,
    checks: &'static [Check],
    /// Whether the path selects a single check, in which case `exclude` is ignored.
    is_single: bool,
}

const LIVEZ: &[Check] = &[Check::SerializableRead];
const READYZ: &[Check] =
    &[Check::DataCorruption, Check::SerializableRead, Check::LinearizableRead, Check::NonLearner];

impl Probe {
    /// Looks up the probe for `/livez`, `/readyz` or a single check such as `/readyz/NAME`.
    pub(super) fn find(path: &str) -> Option<Self> {
        let (name, checks, rest) = if let Some(rest) = path.strip_prefix("/livez") {
            ("livez", LIVEZ, rest)
        } else {
            ("readyz", READYZ, path.strip_prefix("/readyz")?)
        };
        if rest.is_empty() {
            return Some(Self { name, checks, is_single: false });
        }
        let check_name = rest.strip_prefix('/')?;
        let index = checks.iter().position(|check| check.name() == check_name)?;
        Some(Self { name, checks: &checks[index..=index], is_single: true })
    }

    /// Runs the checks that are not excluded. Results are listed on failure or with `?verbose`.
    pub(super) async fn serve(
        self,
        method: &Method,
        uri: &Uri,
        member: &dyn HealthSource,
    ) -> Response<HttpBody> {
        if method != Method::GET {
            return response::only_get();
        }
        let excluded: HashSet<String> = match self.is_single {
            true => HashSet::new(),
            false => query_values(uri.query(), "exclude").collect(),
        };
        let mut report = String::new();
        let mut healthy = true;
        for check in self.checks.iter().filter(|check| !excluded.contains(check.name())) {
            let outcome = check.run(member).await;
            member.record_check(self.name, check.name(), outcome.is_ok());
            match outcome {
                Ok(()) => report.push_str(&format!("[+]{} ok\n", check.name())),
                Err(reason) => {
                    healthy = false;
                    report.push_str(&format!("[-]{} failed: {reason}\n", check.name()));
                }
            }
        }
        if self.name == "readyz" && !self.is_single {
            let is_refusing = member.alarms().contains(&AlarmType::Remote);
            let refusal = is_refusing.then(|| "alarm activated: REMOTE; writes are refused".into());
            // etcd has no such checks, so they are listed only when they fail.
            for (name, reason) in
                [("encryption", member.encryption_error()), ("remote_site", refusal)]
            {
                if let Some(reason) = reason.filter(|_| !excluded.contains(name)) {
                    healthy = false;
                    report.push_str(&format!("[-]{name} failed: {reason}\n"));
                }
            }
        }
        if !healthy {
            return response::text(StatusCode::SERVICE_UNAVAILABLE, &report);
        }
        if query_values(uri.query(), "verbose").next().is_none() {
            report.clear();
        }
        report.push_str("ok\n");
        response::no_sniff(response::plain(StatusCode::OK, report))
    }
}
