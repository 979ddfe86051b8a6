//! Admission webhooks, API aggregation and the `proxy` subresources, on a member that has no route
//! to pods. The test acts as the node's agent.

mod backend;

use std::{net::SocketAddr, sync::Arc};

use anyhow::{Context as _, Result, ensure};
use backend::{Backend, NODE, POD_IP};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
    task::JoinSet,
};
use tripod_test_support::{
    cluster::{Cluster, Options, START_TIMEOUT},
    http::HttpResponse,
    kube::Kube,
    port::Port,
    wait::eventually,
};

const CORE: &str = "/api/v1/namespaces/default";
const WEBHOOKS: &str = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const AGGREGATED: &str = "/apis/example.com/v1";

/// An administrator's client for one member.
#[derive(Clone)]
struct Api {
    kube: Arc<Kube>,
    address: SocketAddr,
}

impl Api {
    async fn start() -> Result<(Cluster, Port, Self)> {
        let port = Port::claim()?;
        let options = Options::candidate(1)?
            .flag("--sim-nodes=1")
            .flag(format!("--orchestrator-listen=127.0.0.1:{}", port.number));
        let cluster = Cluster::start(options).await?;
        let dir = &cluster.members[0].data_dir;
        let kube = eventually("a kubeconfig", START_TIMEOUT, || async { Kube::from_data_dir(dir) })
            .await?;
        let api = Self { kube: Arc::new(kube), address: ([127, 0, 0, 1], port.number).into() };
        api.wait_for(&format!("{CORE}/serviceaccounts/default"), |_| true).await?;
        Ok((cluster, port, api))
    }

    async fn call(&self, method: &str, path: &str, body: Value) -> Result<Value> {
        self.kube.call_at(self.address, method, path, &body).await
    }

    async fn get(&self, path: &str, headers: &[(&str, &str)]) -> Result<HttpResponse> {
        self.kube.request(self.address, "GET", path, headers, &Value::Null).await
    }

    async fn wait_for(&self, path: &str, is_done: impl Fn(&Value) -> bool) -> Result<Value> {
        eventually(path, START_TIMEOUT, || async {
            let object = self.call("GET", path, Value::Null).await?;
            ensure!(is_done(&object), "{object}");
            Ok(object)
        })
        .await
    }

    /// Creates a pod on the test's node, and reports it ready at `ip`.
    async fn run_pod(&self, name: &str, ip: &str) -> Result<()> {
        let mut pod = pod(name);
        pod["spec"]["nodeName"] = NODE.into();
        self.call("POST", &format!("{CORE}/pods"), pod).await?;
        let ready = json!([{ "type": "Ready", "status": "True" }]);
        let status = json!({ "phase": "Running", "podIP": ip, "podIPs": [{ "ip": ip }], "conditions": ready });
        self.call("PATCH", &format!("{CORE}/pods/{name}/status"), json!({ "status": status }))
            .await
            .map(drop)
    }

    /// Creates the Service `backend`, whose port 443 leads to port 8443 of a pod.
    async fn expose_backend(&self) -> Result<()> {
        self.run_pod("backend", POD_IP).await?;
        let ports = json!([{ "name": "web", "port": 443, "targetPort": 8443 }]);
        let service = json!({ "metadata": { "name": "backend" }, "spec": { "selector": { "app": "backend" }, "ports": ports } });
        self.call("POST", &format!("{CORE}/services"), service).await?;
        let slices = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices\
                      ?labelSelector=kubernetes.io/service-name=backend";
        self.wait_for(slices, |list| {
            list["items"][0]["endpoints"][0]["conditions"]["ready"] == true
        })
        .await
        .map(drop)
    }
}

fn pod(name: &str) -> Value {
    let spec = json!({ "containers": [{ "name": "main", "image": "image" }] });
    json!({ "metadata": { "name": name, "labels": { "app": name } }, "spec": spec })
}

fn webhook(resource: &str, operation: &str, client_config: Value, namespace: &str) -> Value {
    json!({ "metadata": { "name": "test" }, "webhooks": [{
        "name": "test.example.com", "clientConfig": client_config, "timeoutSeconds": 30,
        "rules": [{ "operations": [operation], "apiGroups": [""], "apiVersions": ["v1"], "resources": [resource] }],
        "namespaceSelector": { "matchLabels": { "kubernetes.io/metadata.name": namespace } },
        "sideEffects": "None", "admissionReviewVersions": ["v1"],
    }] })
}

/// Repeats a call until it fails with an error that contains `part`.
async fn wait_for_error<F: Future<Output = Result<Value>>>(
    part: &str,
    call: impl Fn() -> F,
) -> Result<()> {
    eventually(part, START_TIMEOUT, || async {
        let error = call().await.err().context("the request succeeded")?.to_string();
        ensure!(error.contains(part), "{error}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn dead_webhook_delays_only_the_requests_that_it_matches() -> Result<()> {
    const STUCK_REQUESTS: usize = 20;
    const STUCK_DEPLOYMENTS: usize = 10;
    let (_cluster, _port, api) = Api::start().await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = json!({ "url": format!("https://{}", listener.local_addr()?), "caBundle": Backend::new()?.ca_bundle() });
    api.call("POST", WEBHOOKS, webhook("pods", "CREATE", url, "stuck")).await?;
    api.call("POST", "/api/v1/namespaces", json!({ "metadata": { "name": "stuck" } })).await?;
    let deploy = async |namespace: &str, name: &str, replicas: u32| {
        let spec = json!({ "replicas": replicas, "selector": { "matchLabels": { "app": name } }, "template": pod(name) });
        let path = format!("/apis/apps/v1/namespaces/{namespace}/deployments");
        api.call("POST", &path, json!({ "metadata": { "name": name }, "spec": spec })).await
    };
    for index in 0..STUCK_DEPLOYMENTS {
        deploy("stuck", &format!("d{index}"), 2).await?;
    }
    let mut stuck = JoinSet::new();
    for index in 0..STUCK_REQUESTS {
        let (api, pod) = (api.clone(), pod(&format!("p{index}")));
        stuck.spawn(async move { api.call("POST", "/api/v1/namespaces/stuck/pods", pod).await });
    }
    // At least one of these calls is the ReplicaSet controller's. None gets a response.
    let mut connections = Vec::new();
    while connections.len() <= STUCK_REQUESTS {
        connections.push(tokio::time::timeout(START_TIMEOUT, listener.accept()).await??);
    }
    let config_map = json!({ "metadata": { "name": "c" } });
    api.call("POST", "/api/v1/namespaces/stuck/configmaps", config_map).await?;
    api.call("POST", &format!("{CORE}/pods"), pod("free")).await?;
    deploy("default", "web", 2).await?;
    let is_ready = |deployment: &Value| deployment["status"]["readyReplicas"] == 2;
    api.wait_for("/apis/apps/v1/namespaces/default/deployments/web", is_ready).await?;
    // The dead webhook can be removed, and the calls that waited for it all along then fail.
    api.call("DELETE", &format!("{WEBHOOKS}/test"), Value::Null).await?;
    ensure!(stuck.try_join_next().is_none(), "a matching request did not wait");
    drop((listener, connections));
    for outcome in stuck.join_all().await {
        let error = outcome.err().context("a pod was admitted")?.to_string();
        ensure!(error.contains(": 500: ") && error.contains("failed calling webhook"), "{error}");
    }
    api.wait_for("/apis/apps/v1/namespaces/stuck/deployments/d0", is_ready).await.map(drop)
}

/// Unlike the administrator, this user is subject to flow control.
#[tokio::test]
async fn dead_webhook_takes_no_seat_from_requests_that_its_selector_excludes() -> Result<()> {
    const SEATS: usize = 32;
    let (_cluster, _port, api) = Api::start().await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = json!({ "url": format!("https://{}", listener.local_addr()?), "caBundle": Backend::new()?.ca_bundle() });
    let mut configuration = webhook("configmaps", "CREATE", url, "default");
    configuration["webhooks"][0]["objectSelector"] = json!({ "matchLabels": { "app": "stuck" } });
    api.call("POST", WEBHOOKS, configuration).await?;
    let binding = json!({
        "metadata": { "name": "alice" }, "roleRef": { "kind": "ClusterRole", "name": "cluster-admin" },
        "subjects": [{ "kind": "User", "name": "alice" }],
    });
    api.call("POST", "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding).await?;
    let create = |app: &str| {
        let (api, metadata) =
            (api.clone(), json!({ "generateName": "c", "labels": { "app": app } }));
        async move {
            let (path, body) = (format!("{CORE}/configmaps"), json!({ "metadata": metadata }));
            let alice = [("impersonate-user", "alice")];
            let response = api.kube.request(api.address, "POST", &path, &alice, &body).await?;
            ensure!(response.status == 201, "{}", response.text());
            Ok(())
        }
    };
    eventually("the binding applies", START_TIMEOUT, || create("free")).await?;
    let (mut stuck, mut connections) = (JoinSet::new(), Vec::new());
    for _ in 0..SEATS {
        stuck.spawn(create("stuck"));
    }
    while connections.len() < SEATS {
        connections.push(tokio::time::timeout(START_TIMEOUT, listener.accept()).await??);
    }
    create("free").await?;
    ensure!(stuck.try_join_next().is_none(), "a matching request did not wait");
    Ok(())
}

#[tokio::test]
async fn webhook_service_is_reached_through_its_nodes_tunnel() -> Result<()> {
    let (_cluster, _port, api) = Api::start().await?;
    let backend = Backend::new()?;
    let _agent = backend.run_agent(&api).await?;
    let service = json!({ "namespace": "default", "name": "backend", "path": "/deny" });
    let config = json!({ "service": service, "caBundle": backend.ca_bundle() });
    api.call("POST", WEBHOOKS, webhook("pods/exec", "CONNECT", config, "default")).await?;
    let exec =
        || api.call("GET", "/api/v1/namespaces/default/pods/backend/exec?command=sh", Value::Null);
    wait_for_error("service \\\"backend\\\" not found", exec).await?;
    api.expose_backend().await?;
    wait_for_error("denied the request: CONNECT PodExecOptions [\\\"sh\\\"]", exec).await?;
    let response = api.get(&format!("{CORE}/pods/backend/attach"), &[]).await?;
    ensure!(!response.text().contains("denied"), "{}", response.text());
    let response = api.get(&format!("{CORE}/pods/backend/exec"), &[]).await?;
    ensure!(
        response.headers.iter().any(|(name, value)| name == "warning" && value.contains("careful"))
    );
    ensure!(backend.dialed().iter().all(|address| *address == format!("{POD_IP}:8443")));
    // Another CA's bundle must not be served by the pooled connection.
    let config = json!({ "service": service, "caBundle": Backend::new()?.ca_bundle() });
    api.call(
        "PATCH",
        &format!("{WEBHOOKS}/test"),
        webhook("pods/exec", "CONNECT", config, "default"),
    )
    .await?;
    wait_for_error("tls: invalid peer certificate", exec).await
}

#[tokio::test]
async fn aggregated_api_is_probed_discovered_and_told_the_user() -> Result<()> {
    let (_cluster, _port, api) = Api::start().await?;
    let authentication =
        "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
    let published = api.wait_for(authentication, |_| true).await?;
    let front_proxy_ca =
        published["data"]["requestheader-client-ca-file"].as_str().context("no CA")?;
    ensure!(published["data"]["client-ca-file"] != front_proxy_ca);
    let backend = Backend::new()?.requiring_client(front_proxy_ca)?;
    let _agent = backend.run_agent(&api).await?;
    let spec = json!({
        "group": "example.com", "version": "v1", "groupPriorityMinimum": 100, "versionPriority": 10,
        "service": { "namespace": "default", "name": "backend" }, "caBundle": backend.ca_bundle(),
    });
    api.call(
        "POST",
        API_SERVICES,
        json!({ "metadata": { "name": "v1.example.com" }, "spec": spec }),
    )
    .await?;
    let api_service = format!("{API_SERVICES}/v1.example.com");
    let reason = |want: &'static str| {
        move |object: &Value| object["status"]["conditions"][0]["reason"] == want
    };
    api.wait_for(&api_service, reason("ServiceNotFound")).await?;
    ensure!(api.get(AGGREGATED, &[]).await?.status == 503);
    api.expose_backend().await?;
    api.wait_for(&api_service, reason("Passed")).await?;
    api.wait_for(AGGREGATED, |list| list["kind"] == "APIResourceList").await?;
    let group = api.call("GET", "/apis/example.com", Value::Null).await?;
    ensure!(group["preferredVersion"]["version"] == "v1", "{group}");
    eventually("aggregated discovery", START_TIMEOUT, || async {
        let accept = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
        let groups = api.get("/apis", &[("accept", accept)]).await?.json()?;
        let last =
            groups["items"].as_array().and_then(|groups| groups.last()).context("no groups")?;
        let widgets = &last["versions"][0]["resources"][0];
        ensure!(widgets["subresources"][0]["subresource"] == "status", "{last}");
        Ok(())
    })
    .await?;
    ensure!(api.get(&format!("{AGGREGATED}/widgets?redirect=1"), &[]).await?.status == 502);
    check_identity(&api).await?;
    check_streaming(&api, &format!("{AGGREGATED}/widgets")).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn front_proxy_certificate_follows_a_rotation() -> Result<()> {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    let (_cluster, _port, api) = Api::start().await?;
    for step in ["trust", "issue"] {
        let path = format!("/tripod.io/credentials/kubernetes-ca/{step}");
        eventually(step, START_TIMEOUT, || api.call("POST", &path, Value::Null)).await?;
    }
    let path = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
    let published = api.call("GET", path, Value::Null).await?;
    let bundle = published["data"]["requestheader-client-ca-file"].as_str().context("no CA")?;
    let new_ca = bundle.split(BEGIN).nth(2).context("no second CA")?;
    let backend = Backend::new()?.requiring_client(&format!("{BEGIN}{new_ca}"))?;
    let _agent = backend.run_agent(&api).await?;
    api.expose_backend().await?;
    let spec = json!({
        "group": "example.com", "version": "v1", "groupPriorityMinimum": 100, "versionPriority": 10,
        "service": { "namespace": "default", "name": "backend" }, "caBundle": backend.ca_bundle(),
    });
    let api_service = json!({ "metadata": { "name": "v1.example.com" }, "spec": spec });
    api.call("POST", API_SERVICES, api_service).await?;
    api.wait_for(AGGREGATED, |list| list["kind"] == "APIResourceList").await.map(drop)
}

/// RBAC applies before a request is forwarded, and a client cannot choose the forwarded identity.
async fn check_identity(api: &Api) -> Result<()> {
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let rule = json!({ "apiGroups": ["example.com"], "resources": ["widgets"], "verbs": ["get"] });
    api.call(
        "POST",
        &format!("{rbac}/roles"),
        json!({ "metadata": { "name": "r" }, "rules": [rule] }),
    )
    .await?;
    let binding = json!({
        "metadata": { "name": "r" }, "roleRef": { "kind": "Role", "name": "r", "apiGroup": "rbac.authorization.k8s.io" },
        "subjects": [{ "kind": "User", "name": "alice", "apiGroup": "rbac.authorization.k8s.io" }],
    });
    api.call("POST", &format!("{rbac}/rolebindings"), binding).await?;
    let alice = [
        ("impersonate-user", "alice"),
        ("x-remote-user", "admin"),
        ("x-remote-group", "system:masters"),
    ];
    let seen = eventually("the role applies", START_TIMEOUT, || async {
        let response =
            api.get(&format!("{AGGREGATED}/namespaces/default/widgets/w?a=b%20c"), &alice).await?;
        ensure!(response.status == 200, "{}", response.text());
        response.json()
    })
    .await?;
    ensure!(seen["uri"] == format!("{AGGREGATED}/namespaces/default/widgets/w?a=b%20c"), "{seen}");
    ensure!(
        seen["identity"] == json!(["x-remote-group: system:authenticated", "x-remote-user: alice"]),
        "{seen}"
    );
    for (path, want) in [
        ("namespaces/default/widgets", 403),
        ("namespaces/other/widgets/w", 403),
        ("namespaces/default/widgets/w%2Fstatus", 403),
        ("namespaces/default/widgets/%2E%2E", 404),
    ] {
        let response = api.get(&format!("{AGGREGATED}/{path}"), &alice).await?;
        ensure!(response.status == want, "{path}: {}", response.text());
    }
    Ok(())
}

/// An endless response arrives as it is sent, and an upgraded connection carries both directions.
async fn check_streaming(api: &Api, path: &str) -> Result<()> {
    let exchanges = async {
        let mut watch = api.kube.connect(api.address.port(), &[]).await?;
        watch
            .write_all(format!("GET {path}?watch=1 HTTP/1.1\r\nhost: a\r\n\r\n").as_bytes())
            .await?;
        watch.flush().await?;
        let mut received = Vec::new();
        while !received.ends_with(b"first event") {
            received.push(watch.read_u8().await?);
        }
        let mut echo = backend::upgrade(api, path, "").await?;
        echo.write_all(b"!").await?;
        echo.flush().await?;
        ensure!(echo.read_u8().await? == b'!');
        Ok(())
    };
    tokio::time::timeout(START_TIMEOUT, exchanges).await?
}

#[tokio::test]
async fn proxy_reaches_pods_but_not_members() -> Result<()> {
    let (_cluster, port, api) = Api::start().await?;
    let backend = Backend::new()?;
    let _agent = backend.run_agent(&api).await?;
    api.expose_backend().await?;
    for target in [
        "pods/backend:8443",
        "pods/https:backend:8443",
        "services/backend:web",
        "services/https:backend:443",
    ] {
        let seen =
            api.call("PUT", &format!("{CORE}/{target}/proxy/a%20b/?c=d"), json!("payload")).await?;
        ensure!(
            seen == json!({ "method": "PUT", "uri": "/a%20b/?c=d", "identity": [], "body": "\"payload\"" }),
            "{seen}"
        );
    }
    let proxy = format!("{CORE}/pods/backend:8443/proxy");
    let with_token =
        api.get(&format!("{proxy}/"), &[("authorization", "Bearer secret")]).await?.json()?;
    ensure!(with_token["identity"] == json!([]), "{with_token}");
    ensure!(api.get(&proxy, &[]).await?.status == 301);
    let page = api.get(&format!("{proxy}/page"), &[]).await?.text();
    ensure!(page == format!("<a href=\"{proxy}/next\">"), "{page}");
    check_streaming(&api, &format!("{proxy}/")).await?;
    ensure!(backend.dialed().iter().all(|address| *address == format!("{POD_IP}:8443")));

    // Pods with the addresses of a member, and a Service whose endpoint is not its pod's address.
    api.run_pod("loopback", "127.0.0.1").await?;
    api.run_pod("host", "192.0.2.7").await?;
    let service =
        json!({ "metadata": { "name": "forged" }, "spec": { "ports": [{ "port": 80 }] } });
    api.call("POST", &format!("{CORE}/services"), service).await?;
    let endpoint = json!({ "addresses": ["192.0.2.7"], "nodeName": NODE, "targetRef": { "kind": "Pod", "name": "backend" } });
    let slice = json!({
        "metadata": { "name": "forged", "labels": { "kubernetes.io/service-name": "forged" } },
        "addressType": "IPv4", "ports": [{ "port": 80 }], "endpoints": [endpoint],
    });
    api.call("POST", "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices", slice).await?;
    let addresses =
        json!({ "status": { "addresses": [{ "type": "InternalIP", "address": "192.0.2.7" }] } });
    api.call("PATCH", &format!("/api/v1/nodes/{NODE}/status"), addresses).await?;
    let dialed = backend.dialed().len();
    for (target, want) in [
        (format!("{CORE}/pods/loopback:8080"), 400),
        (format!("{CORE}/pods/host:2379"), 400),
        (format!("{CORE}/pods/host:{}", port.number), 400),
        (format!("{CORE}/services/forged"), 503),
        (format!("/api/v1/nodes/{NODE}:2380"), 400),
    ] {
        let response = api.get(&format!("{target}/proxy/"), &[]).await?;
        ensure!(response.status == want, "{target}: {}", response.text());
    }
    ensure!(backend.dialed().len() == dialed, "{:?}", backend.dialed());
    api.call("GET", &format!("/api/v1/nodes/{NODE}:9100/proxy/metrics"), Value::Null).await?;
    ensure!(backend.dialed().last().is_some_and(|address| address == "192.0.2.7:9100"));
    Ok(())
}
