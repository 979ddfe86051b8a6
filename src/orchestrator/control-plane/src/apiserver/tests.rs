//! Tests the request filters on an in-memory store.

mod resource_metrics;

use std::{io, net::SocketAddr, pin::pin, time::Duration};

use futures::{FutureExt as _, future::BoxFuture, stream};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use serde_json::{Value, json};
use tokio::{task::yield_now, time::timeout};
use tripod_kube_api::kinds::find_by_kind;

use super::{flow_control::BUFFER_BYTES_MAX, response::full_body, *};
use crate::{
    outbound::{self, Connection, Network, Tls},
    registry::tests::{MemoryStore, member},
    resources::{config_maps, namespaces, pods},
    settings::Settings,
    store::WatchEvent,
    strategy::Subresource,
    tunnels::tests::connect,
};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const POD: &str = "/api/v1/namespaces/default/pods/p";
/// Time for what must not wait at all, on a busy machine.
const DEADLINE: Duration = Duration::from_secs(30);

/// Pods are reached through tunnels, which need no network.
#[derive(Debug)]
struct NoNetwork;

impl Network for NoNetwork {
    fn resolve(&self, _: &str, _: u16) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        unreachable!()
    }

    fn connect(&self, _: SocketAddr) -> BoxFuture<'static, io::Result<Connection>> {
        unreachable!()
    }

    fn handshake(&self, _: Connection, _: &Tls) -> BoxFuture<'static, io::Result<Connection>> {
        unreachable!()
    }

    fn is_member_port(&self, _: u16) -> bool {
        false
    }
}

/// An API server on which every authenticated user may do anything, subject to flow control.
struct Fixture {
    api: Rc<ApiServer>,
    store: Arc<MemoryStore>,
}

impl Fixture {
    async fn new(flow_control: FlowControl) -> Self {
        let store = Arc::<MemoryStore>::default();
        store.cache.apply(WatchEvent::List { revision: 0, kvs: Vec::new() }, Duration::ZERO);
        let (mut registry, tunnels) = (member(&store, Settings::default()), Arc::default());
        let (cache, env) = (Arc::clone(&store.cache), Arc::clone(&registry.env));
        let key = ca::ClusterCa::generate(0).unwrap().token_key().unwrap();
        let authenticator = Authenticator::new(key, Arc::clone(&env), Arc::clone(&cache));
        let transports = Some((Arc::new(NoNetwork) as Arc<dyn Network>, Arc::clone(&tunnels)));
        registry.outbound = Arc::new(outbound::Client::new(cache, env, transports));
        registry.create(namespaces(), "", named("default"), false).await.unwrap();
        let rules = json!([
            { "apiGroups": ["*"], "resources": ["*"], "verbs": ["*"] },
            { "nonResourceURLs": ["/apis"], "verbs": ["get"] },
        ]);
        let role = json!({ "metadata": { "name": "all" }, "rules": rules });
        let binding = json!({
            "metadata": { "name": "all" }, "roleRef": { "kind": "ClusterRole", "name": "all" },
            "subjects": [{ "kind": "Group", "name": "system:authenticated" }],
        });
        for (kind, object) in [("ClusterRole", role), ("ClusterRoleBinding", binding)] {
            let resource = find_by_kind("rbac.authorization.k8s.io/v1", kind).unwrap();
            registry.create(resource, "", object, false).await.unwrap();
        }
        let shared = Shared {
            flow_control: Arc::new(flow_control),
            tunnels,
            ..Shared::new(authenticator, Arc::default())
        };
        Self { api: ApiServer::new(registry, Arc::new(shared)), store }
    }

    /// Adds the pod `p`, whose agent starts each stream with `handshake`.
    async fn add_pod(&self, handshake: &'static str) {
        let mut pod = named("p");
        pod["spec"] = json!({ "nodeName": "n", "containers": [{ "name": "c", "image": "i" }] });
        let registry = &self.api.registry;
        registry.create(pods(), "default", pod, false).await.unwrap();
        let assign_ip = |pod: &Value| {
            let mut pod = pod.clone();
            pod["status"]["podIP"] = "192.0.2.1".into();
            Ok(pod)
        };
        registry
            .update(pods(), "default", "p", Subresource::Status, false, assign_ip)
            .await
            .unwrap();
        connect(&self.api.shared.tunnels, "n", handshake);
    }

    fn flow(&self, user: &str) -> Arc<Flow> {
        self.api.shared.flow_control.flow(format!("user {user}"))
    }

    async fn serve(&self, request: ApiRequest) -> Response<Body> {
        Box::pin(Rc::clone(&self.api).serve(request)).await.response
    }

    async fn get(&self, user: &str, path: &str) -> Response<Body> {
        self.serve(request(user, Method::GET, path, Body::default())).await
    }
}

/// An empty `user` is anonymous.
fn request(user: &str, method: Method, path: &str, body: Body) -> ApiRequest {
    let certificate = Some(Certificate { name: user.to_owned(), ..Certificate::default() });
    let request = Request::builder().method(method).uri(path).body(body).unwrap();
    ApiRequest { request, certificate, upgrade: None }
}

fn named(name: &str) -> Value {
    json!({ "metadata": { "name": name } })
}

fn stalled_body() -> Body {
    StreamBody::new(stream::pending::<io::Result<Frame<Bytes>>>()).boxed_unsync()
}

#[tokio::test]
async fn unauthorized_request_does_not_wait_for_its_body() {
    let fixture = Fixture::new(FlowControl::default()).await;
    let response = fixture.serve(request("", Method::POST, CONFIG_MAPS, stalled_body()));
    assert_eq!(timeout(DEADLINE, response).await.unwrap().status(), 403);
}

#[tokio::test]
async fn ambiguous_dry_run_deletes_nothing() {
    let fixture = Fixture::new(FlowControl::default()).await;
    fixture.api.registry.create(config_maps(), "default", named("a"), false).await.unwrap();
    for (query, body, status) in [
        ("dryRun=&dryRun=All", "", 422),
        ("dryRun=All&dryRun=x", "", 422),
        ("dryRun=All&dryRun=All", "", 200),
        ("", r#"{"dryRun": ["all"]}"#, 422),
        ("", r#"{"dryRun": "All"}"#, 400),
        ("", r#"{"dryRun": ["All"]}"#, 200),
    ] {
        let path = format!("{CONFIG_MAPS}/a?{query}");
        let mut delete = request("a", Method::DELETE, &path, full_body(body.into()));
        let audit = audit::AuditContext::default();
        delete.request.extensions_mut().insert(audit.clone());
        assert_eq!(fixture.serve(delete).await.status(), status, "{query} {body}");
        let is_annotated = audit.take().annotations.contains_key("tripod.io/dry-run");
        assert_eq!(is_annotated, status == 200 && query.is_empty(), "{query} {body}");
        assert_eq!(fixture.get("a", &path).await.status(), 200, "{query} {body}");
    }
}

#[tokio::test]
async fn stalled_request_times_out() {
    let mut flow_control = FlowControl::default();
    assert_eq!(flow_control.request_timeout, Duration::from_secs(60));
    flow_control.request_timeout = Duration::from_millis(10);
    let fixture = Fixture::new(flow_control).await;
    let response = fixture.serve(request("a", Method::POST, CONFIG_MAPS, stalled_body()));
    assert_eq!(timeout(DEADLINE, response).await.unwrap().status(), 504);
}

#[tokio::test]
async fn flow_may_open_a_thousand_watches() {
    let fixture = Fixture::new(FlowControl::default()).await;
    let (path, mut watches) = (format!("{CONFIG_MAPS}?watch=1"), Vec::new());
    for _ in 0..1000 {
        watches.push(fixture.get("a", &path).await);
    }
    assert!(watches.iter().all(|watch| watch.status() == 200));
    assert_eq!(fixture.get("a", &path).await.status(), 429);
    assert_eq!(fixture.get("a", CONFIG_MAPS).await.status(), 200);
    assert_eq!(fixture.get("b", &path).await.status(), 200);
    watches.pop();
    assert_eq!(fixture.get("a", &path).await.status(), 200);
}

#[tokio::test]
async fn sessions_are_limited_by_the_buffers_of_their_flow() {
    let fixture = Fixture::new(FlowControl::default()).await;
    fixture.add_pod("{}\n").await;
    let sessions = Rc::new(parking_lot::Mutex::new(Vec::new()));
    let open = async |user: &str, subresource: &str| {
        let path = format!("{POD}/{subresource}?stdin=1&command=a&ports=80");
        let (mut request, sessions) =
            (request(user, Method::GET, &path, Body::default()), Rc::clone(&sessions));
        for (name, value) in [("upgrade", "websocket"), ("sec-websocket-key", "a")] {
            request.request.headers_mut().insert(name, value.parse().unwrap());
        }
        request.upgrade = Some(Box::new(move |handler: UpgradeHandler| {
            sessions.lock().push(handler(Box::new(tokio::io::empty())));
        }));
        fixture.serve(request).await.status()
    };
    for (subresource, limit) in [("exec", 256), ("attach", 256), ("portforward", 128)] {
        for _ in 0..limit {
            assert_eq!(open("a", subresource).await, 101, "{subresource}");
        }
        assert_eq!(open("a", subresource).await, 429, "{subresource}");
        assert_eq!(open("a", "log").await, 429);
        assert_eq!(open("b", subresource).await, 101, "{subresource}");
        assert_eq!(fixture.get("a", &format!("{CONFIG_MAPS}?watch=1")).await.status(), 200);
        sessions.lock().clear();
    }
}

#[tokio::test]
async fn proxied_response_with_a_length_counts_as_a_stream() {
    let fixture = Fixture::new(FlowControl::default()).await;
    fixture.add_pod("{}\nHTTP/1.1 200 OK\r\ncontent-length: 9999\r\n\r\n").await;
    let response = fixture.get("a", &format!("{POD}/proxy/")).await;
    assert_eq!(response.headers()["content-length"], "9999");
    let flow = fixture.flow("a");
    assert!(flow.open_long_running(1).is_err() && flow.reserve_buffers(BUFFER_BYTES_MAX).is_err());
    drop(response);
    assert!(flow.open_long_running(1).is_ok() && flow.reserve_buffers(BUFFER_BYTES_MAX).is_ok());
}

#[tokio::test]
async fn limits_apply_to_a_resource_that_is_defined_during_the_request() {
    let fixture = Fixture::new(FlowControl::default()).await;
    let (registry, name) = (&fixture.api.registry, "widgets.a.example");
    let schema = json!({ "openAPIV3Schema": { "type": "object" } });
    let definition = json!({ "metadata": { "name": name }, "spec": {
        "group": "a.example", "scope": "Cluster", "names": { "plural": "widgets", "kind": "Widget" },
        "versions": [{ "name": "v1", "served": true, "storage": true, "schema": schema }],
    } });
    let definitions = custom_resource_definitions();
    registry.create(definitions, "", definition, false).await.unwrap();
    let establish = |old: &Value| {
        let mut new = old.clone();
        new["status"]["acceptedNames"] = old["spec"]["names"].clone();
        new["status"]["conditions"] = json!([{ "type": "Established", "status": "True" }]);
        Ok(new)
    };
    fixture.store.lag();
    registry.update(definitions, "", name, Subresource::Status, false, establish).await.unwrap();
    let body = full_body(format!("{{\"a\":[{}{{}}]}}", r#"{"a":0},"#.repeat(100_000)).into());
    let mut response =
        pin!(fixture.serve(request("a", Method::POST, "/apis/a.example/v1/widgets", body)));
    assert!((&mut response).now_or_never().is_none(), "the request waits for the cache");
    fixture.store.catch_up();
    assert_eq!(response.await.status(), 413);
}

#[tokio::test]
async fn paused_flow_holds_no_lock_and_takes_no_new_one() {
    let fixture = Fixture::new(FlowControl::default()).await;
    let (registry, flow) = (&fixture.api.registry, fixture.flow("a"));
    registry.create(config_maps(), "default", named("shared"), false).await.unwrap();
    let write = |key: &'static str| {
        registry.update(config_maps(), "default", "shared", Subresource::Main, false, move |old| {
            let mut new = old.clone();
            new["data"][key] = "".into();
            Ok(new)
        })
    };
    let mut holding = Box::pin(flow.pace(false, async {
        write("holding").await.unwrap();
        write("next").await.unwrap();
    }));
    let mut queued = Box::pin(flow.pace(false, write("queued")));
    assert!((&mut holding).now_or_never().is_none() && (&mut queued).now_or_never().is_none());
    flow.exhaust_cpu_share();
    let written = tokio::select! {
        written = timeout(DEADLINE, Box::pin(write("other"))) => written.unwrap().unwrap(),
        () = holding => panic!("the flow was not paused"),
        _ = queued => panic!("the queued request was not paused"),
    };
    assert_eq!(written["data"], json!({ "holding": "", "other": "" }));
}

#[tokio::test]
async fn readyz_fails_until_a_failed_controller_has_restarted() {
    let fixture = Fixture::new(FlowControl::default()).await;
    assert_eq!(fixture.get("", "/readyz").await.status(), 200);
    let (health, mut starts) = (&fixture.api.shared.controller_health, 0);
    let controller = health.supervise("job", || {
        starts += 1;
        assert!(starts > 1, "out of range");
        std::future::pending::<()>()
    });
    let probes = async {
        yield_now().await;
        let response = fixture.get("", "/readyz").await;
        assert_eq!(response.status(), 500);
        let report = response.into_body().collect().await.unwrap().to_bytes();
        let report = String::from_utf8_lossy(&report);
        assert!(report.contains("[-]controllers failed: job panicked: out of range"), "{report}");
        assert_eq!(fixture.get("", "/livez").await.status(), 200);
        while fixture.get("", "/readyz").await.status() != 200 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        () = controller => unreachable!(),
        recovered = timeout(DEADLINE, probes) => recovered.unwrap(),
    }
}

#[tokio::test]
async fn health_checks_are_limited_in_a_flow_of_their_own() {
    let fixture = Fixture::new(FlowControl::default()).await;
    fixture.flow("alice").exhaust_cpu_share();
    assert_eq!(timeout(DEADLINE, fixture.get("alice", "/readyz")).await.unwrap().status(), 200);
    assert!(fixture.get("alice", "/livez").now_or_never().is_some());
    fixture.api.shared.flow_control.flow("health user alice".to_owned()).exhaust_cpu_share();
    for path in ["/readyz", "/livez", "/healthz/ping", "/version"] {
        assert!(fixture.get("alice", path).now_or_never().is_none(), "{path}");
    }
    assert_eq!(timeout(DEADLINE, fixture.get("bob", "/readyz")).await.unwrap().status(), 200);
}

#[tokio::test]
async fn missing_log_is_explained_whatever_the_agent_says() {
    let fixture = Fixture::new(FlowControl::default()).await;
    fixture.add_pod("{\"error\":\"reworded\"}\n").await;
    for (query, expected) in [
        ("", r#"container "c" in pod "p" is waiting to start: ContainerCreating"#),
        ("?previous=true", r#"previous terminated container "c" in pod "p" not found"#),
    ] {
        let response = fixture.get("a", &format!("{POD}/log{query}")).await;
        let body = response.into_body().collect().await.unwrap().to_bytes();
        assert_eq!(serde_json::from_slice::<Value>(&body).unwrap()["message"], expected);
    }
}
