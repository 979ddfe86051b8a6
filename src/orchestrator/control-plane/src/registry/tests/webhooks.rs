//! Tests admission webhooks against in-memory HTTP servers.

use std::{convert::Infallible, io, net::SocketAddr};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{Request, Response, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::sync::{Semaphore, watch};

use super::*;
use crate::{
    admission::{Caller, RequestSeat, Warnings},
    outbound::{self, Connection, Network, Tls},
    resources::{
        autoscalers, mutating_webhook_configurations as mutating,
        validating_webhook_configurations as validating,
    },
};

/// Serves every webhook. The URL path selects its behavior.
#[derive(Debug)]
struct Server {
    /// The path and `AdmissionRequest` of each call.
    calls: watch::Sender<Vec<(String, Value)>>,
    connections: AtomicUsize,
    /// Each call of `/wait` takes one permit.
    gate: Semaphore,
}

impl Server {
    async fn respond(&self, request: Request<Incoming>) -> Value {
        let path = request.uri().path().trim_start_matches('/').to_owned();
        let body = request.into_body().collect().await.unwrap().to_bytes();
        let request = serde_json::from_slice::<Value>(&body).unwrap()["request"].take();
        self.calls.send_modify(|calls| calls.push((path.clone(), request.clone())));
        let add = |path: &str, value: Value| {
            let patch = json!([{ "op": "add", "path": path, "value": value }]).to_string();
            json!({ "patchType": "JSONPatch", "patch": STANDARD.encode(patch) })
        };
        let mut response = match path.split_once('/').unwrap_or((&path, "")) {
            ("deny", _) => {
                json!({ "allowed": false, "status": { "code": 403, "message": "no" }, "warnings": ["why"] })
            }
            ("data", key) => add(&format!("/data/{key}"), "set".into()),
            ("sidecar", _) => {
                add("/spec/containers/-", json!({ "name": "sidecar", "image": "image" }))
            }
            ("replicas", _) => add("/spec/replicas", 3.into()),
            ("cpu", _) => add("/spec/targetCPUUtilizationPercentage", 42.into()),
            ("escape", _) => add("/metadata/namespace", "kube-system".into()),
            ("mistyped", _) => add("/data", 5.into()),
            ("invalid", _) => add("/metadata/labels", json!({ "not a key": "" })),
            ("wrong-uid", _) => json!({ "uid": "other" }),
            ("huge", _) => json!({ "padding": "x".repeat(6 << 20) }),
            ("wait", _) => {
                self.gate.acquire().await.unwrap().forget();
                json!({})
            }
            _ => json!({}),
        };
        let fields = response.as_object_mut().unwrap();
        fields.entry("uid").or_insert(request["uid"].clone());
        fields.entry("allowed").or_insert(true.into());
        json!({ "apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response })
    }

    /// Removes and returns the calls so far.
    fn take_calls(&self) -> Vec<(String, Value)> {
        self.calls.send_replace(Vec::new())
    }

    fn take_paths(&self) -> Vec<String> {
        self.take_calls().into_iter().map(|(path, _)| path).collect()
    }

    async fn wait_for_calls(&self, count: usize) {
        self.calls.subscribe().wait_for(|calls| calls.len() >= count).await.unwrap();
    }
}

#[derive(Debug)]
struct MemoryNetwork(Arc<Server>);

impl Network for MemoryNetwork {
    fn resolve(&self, _: &str, port: u16) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        Box::pin(ready(Ok(vec![SocketAddr::from(([127, 0, 0, 1], port))])))
    }

    fn connect(&self, _: SocketAddr) -> BoxFuture<'static, io::Result<Connection>> {
        self.0.connections.fetch_add(1, Relaxed);
        let ((local, remote), server) = (tokio::io::duplex(1 << 16), Arc::clone(&self.0));
        let service = service_fn(move |request| {
            let server = Arc::clone(&server);
            async move {
                let body = Bytes::from(server.respond(request).await.to_string());
                Ok::<_, Infallible>(Response::new(Full::new(body)))
            }
        });
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(remote), service));
        Box::pin(ready(Ok(Box::new(local) as Connection)))
    }

    fn handshake(
        &self,
        connection: Connection,
        _: &Tls,
    ) -> BoxFuture<'static, io::Result<Connection>> {
        Box::pin(ready(Ok(connection)))
    }

    fn is_member_port(&self, _: u16) -> bool {
        false
    }
}

async fn setup() -> (Fixture, Arc<Server>) {
    let mut fixture = Fixture::new(Settings::default()).await;
    let server = Arc::new(Server {
        calls: watch::Sender::default(),
        connections: 0.into(),
        gate: Semaphore::new(0),
    });
    let network: Arc<dyn Network> = Arc::new(MemoryNetwork(Arc::clone(&server)));
    let (cache, env) = (Arc::clone(&fixture.registry.cache), Arc::clone(&fixture.registry.env));
    fixture.registry.outbound =
        Arc::new(outbound::Client::new(cache, env, Some((network, Arc::default()))));
    (fixture, server)
}

/// Returns a webhook for all operations on `resource`, with `fields` merged in.
fn webhook(path: &str, resource: &str, fields: Value) -> Value {
    let mut webhook = json!({
        "name": format!("{}.example.com", path.replace('/', "-")),
        "clientConfig": { "url": format!("https://webhooks/{path}") },
        "rules": [{ "operations": ["*"], "apiGroups": ["*"], "apiVersions": ["v1"], "resources": [resource] }],
        "sideEffects": "None", "admissionReviewVersions": ["v1"], "timeoutSeconds": 30,
    });
    tripod_kube_api::patch::merge(&mut webhook, &fields);
    webhook
}

impl Fixture {
    /// Replaces the only configuration of a kind.
    async fn configure(&self, kind: &Resource, webhooks: &[Value]) {
        let _ = self.delete(kind, "test").await;
        let configuration = json!({ "metadata": { "name": "test" }, "webhooks": webhooks });
        self.create(kind, configuration).await.unwrap();
    }
}

fn config_map(name: &str) -> Value {
    json!({ "metadata": { "name": name, "labels": { "name": name } }, "data": { "start": "" } })
}

#[tokio::test]
async fn reviews_describe_each_operation_over_one_connection() {
    let (mut fixture, server) = setup().await;
    fixture.configure(validating(), &[webhook("allow", "pods/*", json!({}))]).await;
    fixture.registry = fixture.registry.as_controller("job-controller");
    let created = fixture.create(pods(), pod("p")).await.unwrap();
    fixture
        .patch(pods(), "p", Subresource::Status, json!({ "status": { "message": "m" } }))
        .await
        .unwrap();
    fixture.registry.bind("default", "p", "", "node").await.unwrap();
    fixture.delete(pods(), "p").await.unwrap();
    fixture.create(config_maps(), named("unmatched")).await.unwrap();
    let calls: Vec<Value> = server.take_calls().into_iter().map(|(_, request)| request).collect();
    let fields =
        ["operation", "subResource", "kind.kind", "object.kind", "oldObject.kind", "options.kind"];
    let summaries: Vec<String> =
        calls.iter().map(|call| fields.map(|field| text(call, field)).join(",")).collect();
    let want = [
        "CREATE,,Pod,Pod,,CreateOptions",
        "UPDATE,status,Pod,Pod,Pod,UpdateOptions",
        "CREATE,binding,Binding,Binding,,CreateOptions",
        "DELETE,,Pod,,Pod,DeleteOptions",
    ];
    assert_eq!(summaries, want);
    assert_eq!(
        calls[0]["userInfo"]["username"],
        "system:serviceaccount:kube-system:job-controller"
    );
    assert_eq!(calls[0]["object"]["metadata"]["uid"], created["metadata"]["uid"]);
    assert_eq!(calls[1]["oldObject"], created);
    assert_eq!(server.connections.load(Relaxed), 1);
}

#[tokio::test]
async fn denial_returns_its_status_and_warnings_and_spares_configurations() {
    let (mut fixture, server) = setup().await;
    fixture.configure(validating(), &[webhook("deny", "*/*", json!({}))]).await;
    let warnings = Warnings::default();
    fixture.registry = fixture
        .registry
        .as_caller(Caller { warnings: Some(warnings.clone()), ..Caller::default() });
    let denial =
        fixture.registry.create(config_maps(), "default", named("c"), true).await.unwrap_err();
    assert_eq!(
        (denial.code, &*denial.message),
        (403, "admission webhook \"deny.example.com\" denied the request: no")
    );
    assert_eq!(warnings.take(), ["why"]);
    assert_eq!(server.take_calls()[0].1["dryRun"], true);
    fixture.delete(validating(), "test").await.unwrap();
    fixture.create(config_maps(), named("c")).await.unwrap();
}

#[tokio::test]
async fn reinvokes_plugins_and_the_webhooks_that_ask_for_it() {
    let (fixture, server) = setup().await;
    let again = json!({ "reinvocationPolicy": "IfNeeded" });
    let webhooks = [
        webhook("data/a", "configmaps", again.clone()),
        webhook("data/b", "configmaps", json!({})),
        webhook("data/c", "configmaps", again),
        webhook("sidecar", "pods", json!({})),
    ];
    fixture.configure(mutating(), &webhooks).await;
    let created = fixture.create(config_maps(), config_map("c")).await.unwrap();
    assert_eq!(created["data"], json!({ "start": "", "a": "set", "b": "set", "c": "set" }));
    assert_eq!(server.take_paths(), ["data/a", "data/b", "data/c", "data/a"]);
    // The injected container is defaulted and shares the token volume.
    let spec = fixture.create(pods(), pod("p")).await.unwrap()["spec"].take();
    assert_eq!(spec["containers"][1]["imagePullPolicy"], "Always");
    assert_eq!(spec["containers"][1]["volumeMounts"], spec["containers"][0]["volumeMounts"]);
    assert_eq!(spec["volumes"].as_array().unwrap().len(), 1);
}

#[tokio::test]
async fn failure_policy_covers_only_failed_calls() {
    let (fixture, _) = setup().await;
    for (path, policy, want) in [
        ("wrong-uid", "Fail", Some((500, "expected response.uid"))),
        ("wrong-uid", "Ignore", None),
        ("huge", "Fail", Some((500, "length limit exceeded"))),
        ("wait", "Fail", Some((500, "context deadline exceeded"))),
        ("deny", "Ignore", Some((403, "denied the request"))),
        ("mistyped", "Ignore", Some((500, "failed to apply the patch"))),
        ("invalid", "Ignore", Some((422, "metadata.labels"))),
        ("escape", "Fail", None),
    ] {
        let fields = json!({ "failurePolicy": policy, "timeoutSeconds": if path == "wait" { 1 } else { 30 } });
        fixture.configure(mutating(), &[webhook(path, "configmaps", fields)]).await;
        match (fixture.create(config_maps(), config_map(path)).await, want) {
            (Ok(created), None) => assert_eq!(created["metadata"]["namespace"], "default"),
            (Err(error), Some((code, part))) => {
                assert!(error.code == code && error.message.contains(part), "{path}: {error}");
            }
            (outcome, _) => panic!("{path} {policy}: {outcome:?}"),
        }
    }
}

#[tokio::test]
async fn selectors_and_conditions_exclude_requests() {
    let (fixture, server) = setup().await;
    let labels = |key: &str, value: &str| json!({ "matchLabels": { key: value } });
    let conditions = |expression: &str| json!({ "matchConditions": [{ "name": "c", "expression": expression }] });
    let webhooks = [
        webhook("namespace", "configmaps", json!({ "namespaceSelector": labels("tier", "gold") })),
        webhook("object", "configmaps", json!({ "objectSelector": labels("name", "a") })),
        webhook("condition", "configmaps", conditions("request.name == 'b' && oldObject == null")),
    ];
    fixture.configure(mutating(), &webhooks).await;
    fixture.create(config_maps(), config_map("a")).await.unwrap();
    assert_eq!(server.take_paths(), ["object"]);
    let unlabel = json!({ "metadata": { "labels": null } });
    fixture.patch(config_maps(), "a", Subresource::Main, unlabel).await.unwrap();
    assert_eq!(server.take_paths(), ["object"], "the old object matches");
    fixture.create(config_maps(), config_map("b")).await.unwrap();
    assert_eq!(server.take_paths(), ["condition"]);
    // A create is admitted with the namespace's current labels, even if the cache lags.
    fixture.store.lag();
    let label = json!({ "metadata": { "labels": { "tier": "gold" } } });
    fixture.patch(namespaces(), "default", Subresource::Main, label).await.unwrap();
    let create = fixture.create(config_maps(), config_map("c"));
    tokio::join!(biased; create, async { fixture.store.catch_up() }).0.unwrap();
    assert_eq!(server.take_paths(), ["namespace"]);
    fixture
        .configure(
            mutating(),
            &[webhook("allow", "configmaps", conditions("object.data.absent == 'x'"))],
        )
        .await;
    assert_eq!(fixture.create(config_maps(), config_map("d")).await.unwrap_err().code, 403);
}

#[tokio::test]
async fn webhooks_see_their_own_version_and_scale_objects() {
    let (fixture, server) = setup().await;
    let webhooks = [
        webhook("cpu", "horizontalpodautoscalers", json!({})),
        webhook("deny", "horizontalpodautoscalers", json!({ "matchPolicy": "Exact" })),
        webhook("replicas", "deployments/scale", json!({})),
    ];
    fixture.configure(mutating(), &webhooks).await;
    let target = json!({ "apiVersion": "apps/v1", "kind": "Deployment", "name": "d" });
    let autoscaler = with_spec("h", json!({ "scaleTargetRef": target, "maxReplicas": 2 }));
    let created = fixture.create(autoscalers(), autoscaler).await.unwrap();
    assert_eq!(created["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 42);
    let (_, request) = server.take_calls().remove(0);
    assert_eq!(
        ["object.apiVersion", "requestKind.version"].map(|field| text(&request, field)),
        ["autoscaling/v1", "v2"]
    );
    fixture.create(deployments(), deployment("d")).await.unwrap();
    let scaled = fixture
        .patch(deployments(), "d", Subresource::Scale, json!({ "spec": { "replicas": 9 } }))
        .await;
    assert_eq!(scaled.unwrap()["spec"]["replicas"], 3);
    assert_eq!(server.take_calls()[0].1["object"]["kind"], "Scale");
}

#[tokio::test]
async fn waiting_webhook_holds_no_lock_and_sees_the_update_again_after_a_conflict() {
    let (fixture, server) = setup().await;
    fixture.create(pods(), pod("p")).await.unwrap();
    fixture.configure(validating(), &[webhook("wait", "pods", json!({}))]).await;
    let label = fixture.patch(
        pods(),
        "p",
        Subresource::Main,
        json!({ "metadata": { "labels": { "a": "b" } } }),
    );
    let interfere = async {
        server.wait_for_calls(1).await;
        // The same key, so any lock would be the same too.
        fixture
            .patch(pods(), "p", Subresource::Status, json!({ "status": { "message": "m" } }))
            .await
            .unwrap();
        server.gate.add_permits(2);
    };
    let updated = tokio::join!(label, interfere).0.unwrap();
    assert_eq!((text(&updated, "metadata.labels.a"), text(&updated, "status.message")), ("b", "m"));
    let seen: Vec<Value> = server
        .take_calls()
        .iter()
        .map(|(_, call)| call["oldObject"]["status"]["message"].clone())
        .collect();
    assert_eq!(seen, [Value::Null, json!("m")]);
}

/// Records the lanes that a request moves to.
#[derive(Default)]
struct Lanes(Mutex<Vec<String>>);

impl RequestSeat for Lanes {
    fn move_to(&self, lane: String) -> BoxFuture<'_, Result<(), Status>> {
        self.0.lock().push(lane);
        Box::pin(ready(Ok(())))
    }
}

#[tokio::test]
async fn request_shares_seats_only_with_those_that_call_the_same_webhooks() {
    let (mut fixture, _) = setup().await;
    let only = |path: &str, names: &[&str]| {
        let term = json!({ "key": "name", "operator": "In", "values": names });
        webhook(path, "configmaps", json!({ "objectSelector": { "matchExpressions": [term] } }))
    };
    fixture.configure(mutating(), &[only("m", &["a"])]).await;
    fixture.configure(validating(), &[only("v", &["a", "b"]), only("w", &["b"])]).await;
    let lanes = Arc::new(Lanes::default());
    let seat: Arc<dyn RequestSeat> = lanes.clone();
    let caller = Caller { seat: Some(Arc::downgrade(&seat)), ..Caller::default() };
    fixture.registry = fixture.registry.as_caller(caller);
    for (name, want) in [
        ("a", &["admit m.example.com", "validating v.example.com"][..]),
        ("b", &["validating v.example.com w.example.com"]),
        ("c", &[]),
    ] {
        fixture.create(config_maps(), config_map(name)).await.unwrap();
        assert_eq!(std::mem::take(&mut *lanes.0.lock()), want, "{name}");
    }
}
