//! The data source of the health endpoints.

use std::{sync::Arc, time::Duration};

use futures::future::LocalBoxFuture;
use tripod_net::transport::service::{Code, Status};
use tripod_proto::etcdserverpb::AlarmType;
use tripod_storage::command::AlarmKind;

use crate::{etcd::gateway::HealthSource, metrics::HealthCounts, service::Service};

/// Timeout for a health check read. Matches etcd's default request timeout.
const READ_TIMEOUT: Duration = Duration::from_secs(7);

/// Implements [`HealthSource`] for a member.
#[derive(Debug)]
pub(super) struct Health {
    client: Service,
    counts: Arc<HealthCounts>,
}

impl Health {
    pub(super) fn new(client: Service, counts: Arc<HealthCounts>) -> Self {
        Self { client, counts }
    }

    fn read(&self, serializable: bool) -> LocalBoxFuture<'static, Result<(), Status>> {
        let client = self.client.clone();
        Box::pin(async move {
            let read = client.check_read(serializable);
            match tokio::time::timeout(READ_TIMEOUT, read).await {
                Ok(response) => response.map_err(Status::from),
                Err(_) => Err(Status::new(Code::DeadlineExceeded, "context deadline exceeded")),
            }
        })
    }
}

impl HealthSource for Health {
    fn alarms(&self) -> Vec<AlarmType> {
        let kind = |(_, alarm)| match alarm {
            AlarmKind::NoSpace => Some(AlarmType::Nospace),
            AlarmKind::Corrupt => Some(AlarmType::Corrupt),
            AlarmKind::Remote => self.client.refuses_writes().then_some(AlarmType::Remote),
            // Writes still succeed.
            AlarmKind::Promoted | AlarmKind::Backup | AlarmKind::Alone | AlarmKind::Tiebreaker => {
                None
            }
            // The migration must be able to reach it, also through a load balancer.
            AlarmKind::Migrating => None,
        };
        let alarms = self.client.alarms(None);
        alarms.map_or_else(
            |_| Vec::new(),
            |(_, alarms)| alarms.into_iter().filter_map(kind).collect(),
        )
    }

    fn has_leader(&self) -> bool {
        self.client.node().live_leader().is_some()
    }

    fn linearizable_read(&self) -> LocalBoxFuture<'static, Result<(), Status>> {
        self.read(false)
    }

    fn serializable_read(&self) -> LocalBoxFuture<'static, Result<(), Status>> {
        self.read(true)
    }

    fn auth_enabled(&self) -> bool {
        self.client.auth_enabled()
    }

    fn record_health(&self, healthy: bool) {
        self.counts.record_health(healthy);
    }

    fn record_check(&self, probe: &'static str, check: &'static str, passed: bool) {
        self.counts.record_check(probe, check, passed);
    }

    fn encryption_error(&self) -> Option<String> {
        self.client.encryption().startup_error.lock().clone()
    }

    fn is_learner(&self) -> bool {
        self.client.rejects_as_learner()
    }
}
