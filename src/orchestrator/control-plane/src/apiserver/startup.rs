//! Holds requests back until the watch cache has its first list.
//!
//! An empty cache has no webhooks, roles or service accounts. An administrator's write would bypass
//! admission, and other users would get status 401 or 403.

use std::time::Duration;

use tripod_kube_api::status::Status;

use super::ApiServer;

/// How long a request waits for the first list.
const FIRST_LIST_TIMEOUT: Duration = Duration::from_secs(5);

impl ApiServer {
    /// Fails with status 503 if the cache stays empty. Liveness checks do not wait.
    pub(super) async fn wait_for_first_list(&self, path: &str) -> Result<(), Status> {
        let cache = &self.registry.cache;
        if cache.revision() > 0 || matches!(path.split('/').nth(1), Some("healthz" | "livez")) {
            return Ok(());
        }
        if cache.is_overfull() {
            return Err(Status::unavailable(crate::cache::OVERFULL));
        }
        let listed = tokio::time::timeout(FIRST_LIST_TIMEOUT, cache.wait_for_revision(1)).await;
        listed.map_err(|_| Status::unavailable("the watch cache is loading; retry the request"))
    }
}

#[cfg(test)]
mod tests {
    use std::{rc::Rc, sync::Arc};

    use futures::FutureExt as _;

    use super::*;
    use crate::{
        apiserver::{ApiRequest, Body, Shared},
        authn::Authenticator,
        ca::ClusterCa,
        registry::{Registry, tests::MemoryStore},
        settings::tests::FakeEnvironment,
        store::WatchEvent,
    };

    #[tokio::test]
    async fn only_liveness_checks_are_served_before_the_first_list() {
        let (store, env) = (Arc::<MemoryStore>::default(), Arc::new(FakeEnvironment::default()));
        let cache = Arc::clone(&store.cache);
        let key = ClusterCa::generate(1_000_000_000).unwrap().token_key().unwrap();
        let shared =
            Shared::new(Authenticator::new(key, env.clone(), Arc::clone(&cache)), Arc::default());
        let registry = Registry::new(Arc::clone(&cache), store, env, Arc::default(), "ca".into());
        let server = ApiServer::new(registry, Arc::new(shared));
        let get = |path: &str| {
            let request = hyper::Request::get(path).body(Body::default()).unwrap();
            let request = ApiRequest { request, certificate: None, upgrade: None };
            Rc::clone(&server).serve(request)
        };
        assert!(get("/livez").now_or_never().is_some());
        let mut waiting = [get("/readyz"), get("/api/v1/pods")];
        assert!(waiting.iter_mut().all(|response| response.now_or_never().is_none()));
        cache.apply(WatchEvent::List { revision: 1, kvs: Vec::new() }, Duration::ZERO);
        for response in waiting {
            assert!(!response.await.response.status().is_server_error());
        }
    }
}
