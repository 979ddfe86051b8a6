//! Serves `healthCheckNodePort`, from which a router or an external load balancer learns whether this
//! node has an endpoint of a Service with `externalTrafficPolicy: Local`.
//!
//! Source: <https://kubernetes.io/docs/tutorials/services/source-ip/>. The response is kube-proxy's.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    net::Ipv4Addr,
    sync::Arc,
    time::Duration,
};

use http_body_util::Full;
use hyper::{
    Response, StatusCode,
    body::Bytes,
    header::{CONTENT_TYPE, HeaderValue, X_CONTENT_TYPE_OPTIONS},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Service;
use serde_json::json;
use tokio::{
    net::TcpListener,
    sync::watch,
    task::{AbortHandle, JoinSet},
    time::{sleep, timeout},
};

use super::plan::{is_local, ready_endpoints};
use crate::{
    informer::key_of,
    network::{
        DEBOUNCE, Network,
        objects::{Catalog, Problem, Reporter, port_number},
        resync_timer,
        slots::Slots,
    },
};

/// Limits on open ports and on the connections to all of them, which take the agent's file
/// descriptors.
const PORTS_MAX: usize = 256;
static CONNECTIONS: Slots = Slots::new(512);
/// How long a connection may take for its one request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(2);
/// The smallest buffer that hyper allows.
const BUFFER_BYTES_MAX: usize = 8 << 10;
/// Delay after a failed accept, which would fail again at once.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// For each port, its Service and the number of ready endpoints on this node.
type Checks = BTreeMap<u16, (Arc<Service>, usize)>;

fn checks(node_name: &str, catalog: Catalog<'_>) -> Checks {
    let check = |service: &Arc<Service>| {
        let port = service.spec.as_ref()?.health_check_node_port.filter(|_| is_local(service));
        let port = port_number(port?)?;
        let local = ready_endpoints(service, catalog)
            .filter(|endpoint| endpoint.node_name.as_deref() == Some(node_name));
        // A pod can be in several slices.
        let pods: BTreeSet<&String> = local.filter_map(|it| it.addresses.first()).collect();
        Some((port, (Arc::clone(service), pods.len())))
    };
    catalog.services.iter().filter_map(check).collect()
}

fn response(checks: &Checks, port: u16) -> Response<Full<Bytes>> {
    let ((namespace, name), count) =
        checks.get(&port).map_or((("", ""), 0), |(service, count)| (key_of(&**service), *count));
    let service = json!({ "namespace": namespace, "name": name });
    let body = json!({ "service": service, "localEndpoints": count, "serviceProxyHealthy": true });
    let mut response = Response::new(Full::from(body.to_string()));
    if count == 0 {
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    }
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert("x-load-balancing-endpoint-weight", count.into());
    response
}

async fn serve(listener: TcpListener, port: u16, checks: watch::Receiver<Checks>) {
    loop {
        let Ok((stream, client)) = listener.accept().await else {
            sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        let Some(slot) = CONNECTIONS.try_acquire(client.ip()) else { continue };
        let checks = checks.clone();
        let service = service_fn(move |_| {
            std::future::ready(Ok::<_, Infallible>(response(&checks.borrow(), port)))
        });
        let connection = http1::Builder::new()
            .keep_alive(false)
            .max_buf_size(BUFFER_BYTES_MAX)
            .serve_connection(TokioIo::new(stream), service);
        tokio::spawn(async move {
            let _ = timeout(CONNECTION_TIMEOUT, connection).await;
            drop(slot);
        });
    }
}

/// Keeps the ports open, unless Services are left to another program.
pub(in crate::network) async fn run(network: &Network) {
    let agent = &network.agent;
    if !agent.options.proxies_services {
        return;
    }
    let (mut services, mut slices) = (network.services.clone(), network.slices.clone());
    let current = watch::Sender::<Checks>::default();
    let (mut tasks, mut open) = (JoinSet::new(), BTreeMap::<u16, AbortHandle>::new());
    let (mut resync, mut reporter) = (resync_timer(), Reporter::default());
    loop {
        tokio::select! {
            () = services.changed() => {}
            () = slices.changed() => {}
            _ = resync.tick() => {}
        }
        sleep(DEBOUNCE).await;
        if !slices.is_synced() {
            continue;
        }
        let wanted = {
            let (services, slices) = (services.store(), slices.store());
            checks(&agent.options.name, Catalog { services: &services, slices: &slices })
        };
        current.send_replace(wanted.clone());
        for (_, task) in open.iter().filter(|(port, _)| !wanted.contains_key(port)) {
            task.abort();
        }
        open.retain(|port, _| wanted.contains_key(port));
        while tasks.try_join_next().is_some() {}
        let mut problems = BTreeSet::new();
        for (&port, (service, _)) in &wanted {
            if open.contains_key(&port) {
                continue;
            }
            let listener = if open.len() < PORTS_MAX {
                TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await.map_err(|it| it.to_string())
            } else {
                Err(format!("a node serves at most {PORTS_MAX} of them"))
            };
            match listener {
                Ok(listener) => {
                    let server = serve(listener, port, current.subscribe());
                    open.insert(port, tasks.spawn(server));
                }
                Err(cause) => {
                    let message =
                        format!("Failed to listen on healthCheckNodePort {port}: {cause}");
                    problems.insert(Problem::new(&**service, "FailedHealthCheckPort", &message));
                }
            }
        }
        reporter.report(agent, &problems);
    }
}
