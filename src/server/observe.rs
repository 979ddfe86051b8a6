//! The data source of `/metrics` and `/debug`, and the dedicated metrics listeners.

use std::{num::NonZeroUsize, rc::Rc, sync::Arc};

use futures::future::LocalBoxFuture;
use tokio::sync::Semaphore;
use tripod_net::{
    frontend::{self, Frontend, FrontendHandle, Handlers, ListenerConfig, Protocols},
    tls::Inventory,
    transport::{
        connection::{Http1Limits, Http2},
        service::NoServices,
    },
};

use super::{
    StartError, clients, console::ConsoleData, health::Health, security, supervisor::Recovery,
    thread_local_client,
};
use crate::{
    centers::member::history::History,
    config::{Config, MetricsLevel},
    etcd::{
        descriptors::Descriptors,
        gateway::{BrowserAccess, MetricsHandler, Observer},
    },
    metrics::{HealthCounts, MetricsSource, calls::CallMetrics},
    service::Service,
};

/// Connection limit across all metrics listeners, which serve only scrapers and probes.
const CONNECTIONS_MAX: usize = 1024;
const READS_MAX: usize = 32;

/// Creates the metrics source that a member's threads share.
pub(super) fn source(client: Service, config: &Config) -> MetricsSource {
    let connections = Arc::clone(&client.usage().connections);
    MetricsSource {
        client,
        calls: CallMetrics::new(
            Descriptors::compiled().methods().to_vec(),
            config.metrics == MetricsLevel::Extensive,
        ),
        health: Arc::new(HealthCounts::default()),
        connections,
        backups: crate::backup::Monitor::default(),
        audit_log: Default::default(),
        tiebreaker: None,
    }
}

/// Implements [`Observer`] for a member.
#[derive(Clone)]
pub(super) struct Diagnostics {
    pub(super) source: MetricsSource,
    pub(super) has_profiles: bool,
    pub(super) history: History,
    /// Set on the client port of a member that has the recovery API.
    pub(super) recovery: Option<Arc<Recovery>>,
    pub(super) reads: ReadSlots,
}

/// Renders one report at a time, and bounds those that wait. Many at once would take the CPU from the
/// threads that serve clients, and the blocking pool would keep starting threads.
#[derive(Clone)]
pub(super) struct ReadSlots {
    admitted: Arc<Semaphore>,
    running: Arc<Semaphore>,
}

impl Default for ReadSlots {
    fn default() -> Self {
        Self { admitted: Arc::new(Semaphore::new(READS_MAX)), running: Arc::new(Semaphore::new(1)) }
    }
}

impl ReadSlots {
    /// Runs `read` on the blocking pool, because reading `/proc` and formatting take a millisecond
    /// or more. Returns `None` if there are too many reads.
    async fn run<T: Send + 'static>(self, read: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let _slot = self.admitted.try_acquire().ok()?;
        // The read keeps its turn if the request is canceled.
        let turn = self.running.acquire_owned().await.ok()?;
        let (result, _turn) = tokio::task::spawn_blocking(move || (read(), turn)).await.ok()?;
        Some(result)
    }
}

impl std::fmt::Debug for Diagnostics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Diagnostics").finish_non_exhaustive()
    }
}

impl Observer for Diagnostics {
    fn metrics(&self, compressed: bool) -> LocalBoxFuture<'static, Vec<u8>> {
        let Self { source, reads, .. } = self.clone();
        let read =
            move || if compressed { source.render_gzip() } else { source.render().into_bytes() };
        Box::pin(async move { reads.run(read).await.unwrap_or_default() })
    }

    fn variables(&self) -> String {
        self.source.variables()
    }

    fn profile(&self, name: &str) -> LocalBoxFuture<'static, Option<String>> {
        let (Self { source, reads, .. }, name) = (self.clone(), name.to_owned());
        Box::pin(async move { reads.run(move || source.report(&name)).await.flatten() })
    }

    fn has_profiles(&self) -> bool {
        self.has_profiles
    }

    fn console(&self, needs_login: bool) -> LocalBoxFuture<'static, Vec<u8>> {
        let Self { source, history, recovery, .. } = self.clone();
        Box::pin(async move {
            let data = match needs_login {
                true => ConsoleData::public(recovery.as_deref(), true),
                false => ConsoleData::full(&source.client, recovery.as_deref(), &history).await,
            };
            serde_json::to_vec(&data).expect("the data has only string keys")
        })
    }
}

/// Binds the metrics URLs, if there are any, before anything is started.
pub(super) fn bind(
    config: &Config,
    inventory: &Inventory,
) -> Result<Option<frontend::BoundFrontend>, StartError> {
    let mut listen = Vec::new();
    let tls = security::metrics_tls(config, inventory)?;
    for url in config.listen_metrics_urls.iter() {
        let tls = tls.as_ref().filter(|_| url.scheme().is_secure()).cloned();
        listen.push(ListenerConfig {
            address: clients::resolve_listen_url(url)?,
            tls,
            protocols: Protocols::Http,
        });
    }
    if listen.is_empty() {
        return Ok(None);
    }
    let frontend = Frontend {
        listen,
        workers: NonZeroUsize::new(1),
        connections_max: Some(CONNECTIONS_MAX),
        // Scrapers and probes need no streams, each of which could hold a response.
        http1: Http1Limits { http2: Http2::Refused, ..Http1Limits::default() },
        limits: clients::h2_limits(config),
        ..Frontend::default()
    };
    Ok(Some(frontend.bind()?))
}

/// Serves the metrics URLs on a dedicated thread, even without a quorum.
pub(super) fn serve(
    bound: frontend::BoundFrontend,
    base: Service,
    diagnostics: Diagnostics,
    config: &Config,
) -> Result<FrontendHandle, StartError> {
    let access = BrowserAccess::new(config, &config.listen_metrics_urls);
    let factory = Arc::new(move || {
        let client = thread_local_client(&base);
        let health = Health::new(client, diagnostics.source.health.clone());
        let observer = Rc::new(diagnostics.clone());
        Handlers {
            services: Rc::new(NoServices("this port serves metrics and health only")),
            http: access.guard(Rc::new(MetricsHandler::new(Rc::new(health), observer))),
            // Not counted as client connections.
            connections: Arc::default(),
        }
    });
    Ok(bound.run(factory)?)
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, future::join_all};

    use super::*;

    #[tokio::test]
    async fn reads_take_turns_even_if_their_requests_are_canceled() {
        let (slots, (release, released)) = (ReadSlots::default(), std::sync::mpsc::channel::<()>());
        assert_eq!(slots.clone().run(move || released.recv()).now_or_never(), None);
        let mut reads = Box::pin(join_all((0..100).map(|_| slots.clone().run(|| ()))));
        let waited = tokio::time::timeout(std::time::Duration::from_millis(100), &mut reads).await;
        assert!(waited.is_err(), "the first read still runs");
        drop(release);
        assert_eq!(reads.await.into_iter().flatten().count(), READS_MAX);
    }
}
