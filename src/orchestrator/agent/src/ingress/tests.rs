//! Tests of the routing table, and of the proxy with raw clients and backends on loopback.

use std::net::SocketAddr;

use hyper::{HeaderMap, header::HeaderValue};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream},
    time::timeout,
};
use tripod_kube_api::ingress::Protocol;

use super::*;
use crate::informer::Store;

const DEADLINE: Duration = Duration::from_secs(50);

/// Returns an Ingress whose rules are `(host, path type, path)`. Later names are newer.
fn ingress(
    namespace: &str,
    name: u8,
    rules: &[(&str, &str, &str)],
    options: &[(&str, &str)],
) -> Value {
    let rule = |&(host, path_type, path): &(&str, &str, &str)| {
        let path = json!({ "pathType": path_type, "path": path, "backend": backend("web") });
        json!({ "host": host, "http": { "paths": [path] } })
    };
    let option = |(name, value): &(&str, &str)| (format!("ingress.tripod.io/{name}"), json!(value));
    let metadata = json!({
        "namespace": namespace, "name": name.to_string(),
        "creationTimestamp": format!("2026-01-01T00:00:{name:02}Z"),
        "annotations": options.iter().map(option).collect::<serde_json::Map<_, _>>(),
    });
    json!({ "metadata": metadata, "spec": { "rules": rules.iter().map(rule).collect::<Value>() } })
}

fn backend(service: &str) -> Value {
    json!({ "service": { "name": service, "port": { "number": 80 } } })
}

fn table(ingresses: impl IntoIterator<Item = Value>) -> Routes {
    let store = Store::<Ingress>::from_json(ingresses);
    Routes::new(&store.iter().cloned().collect::<Vec<_>>(), &Routes::default())
}

#[test]
fn most_specific_route_of_the_owning_namespace_wins() {
    // Each Ingress has its name as its timeout, which identifies its routes.
    let marked = |namespace, name: u8, rule, headers: Option<&str>| {
        let mark = name.to_string();
        let mut options = vec![("timeout-seconds", mark.as_str())];
        options.extend(headers.map(|headers| ("match-headers", headers)));
        ingress(namespace, name, &[rule], &options)
    };
    let mut with_default = marked("a", 7, ("b.test", "Exact", "/only"), None);
    with_default["spec"]["defaultBackend"] = backend("fallback");
    let routes = table([
        marked("a", 1, ("a.test", "Prefix", "/api/"), None),
        marked("a", 2, ("a.test", "Exact", "/api"), None),
        marked("a", 3, ("a.test", "ImplementationSpecific", "/api/v1"), None),
        marked("a", 4, ("a.test", "Prefix", "/api"), Some("X-Canary=yes")),
        marked("b", 5, ("*.test", "Prefix", "/"), None),
        marked("c", 6, ("a.test", "Exact", "/api/stolen"), None),
        marked("c", 8, ("", "Prefix", "/"), None),
        marked("a", 9, ("a.test", "Prefix", "/api"), None),
        marked("a", 10, ("broken.example", "Prefix", "/"), Some("no pair")),
    ]);
    let find = |routes: &Routes, host, path, canary| {
        let mut headers = HeaderMap::new();
        headers.insert("x-canary", HeaderValue::from_static(canary));
        routes.find(host, path, &headers).map(|route| route.options.timeout_s)
    };
    for (host, path, canary, expected) in [
        ("a.test", "/api", "no", Some(2)),
        ("a.test", "/api/", "no", Some(1)),
        ("a.test", "/api/v1/x", "yes", Some(3)),
        ("a.test", "/api/v10", "no", Some(1)),
        ("a.test", "/api/v10", "yes", Some(4)),
        ("a.test", "/api/stolen", "no", Some(1)),
        ("a.test", "/apiary", "no", None),
        ("a.test", "/api/%761", "no", None),
        ("a.test", "/api//v1/x", "no", None),
        ("a.test", "/api/v1%2Fx", "no", None),
        ("a.test", "/api/v1\\x", "no", None),
        ("a.test", "/api/v1;a/x", "no", None),
        ("a.test", "//api/x", "no", None),
        ("a.test", "/api/v1//a%2Fb;c", "no", Some(3)),
        ("a.test", "/api/a%20b", "no", Some(1)),
        ("x.test", "/", "no", Some(5)),
        ("x.y.test", "/", "no", Some(8)),
        ("broken.example", "/", "no", None),
    ] {
        assert_eq!(find(&routes, host, path, canary), expected, "{host}{path}, canary {canary}");
    }
    let routes = table([with_default]);
    assert_eq!(find(&routes, "b.test", "/other", "no"), Some(7));
    assert_eq!(find(&routes, "c.test", "/other", "no"), None);
}

#[test]
fn only_the_owner_of_a_host_supplies_its_certificate() {
    let with_tls = |namespace, name, host, tls| {
        let mut ingress = ingress(namespace, name, &[(host, "Prefix", "/")], &[]);
        ingress["spec"]["tls"] = tls;
        ingress
    };
    let entry = |secret: &str, hosts: &[&str]| json!({ "secretName": secret, "hosts": hosts });
    let own = [entry("any", &[]), entry("wild", &["*.test"]), entry("exact", &["a.test"])];
    let routes = table([
        with_tls("a", 1, "a.test", json!(own)),
        with_tls("b", 2, "b.test", json!([entry("b", &["a.test", "*.test"])])),
        with_tls("c", 3, "a.test", json!([entry("c", &["a.test"])])),
    ]);
    let names = |host| routes.secrets_for(host).map(|key| key.1).collect::<Vec<_>>();
    assert_eq!(names("a.test"), ["exact", "wild", "any"]);
    assert_eq!(names("b.test"), ["b"]);
    assert!(names("c.test").is_empty() && names("").is_empty());
}

#[test]
fn terminating_endpoints_serve_only_while_none_is_ready() {
    let routes = table([ingress("a", 1, &[("", "Prefix", "/")], &[])]);
    let ports = json!([{ "name": "admin", "port": 81 }, { "name": "http", "port": 80 }]);
    let labels = json!({ "kubernetes.io/service-name": "web" });
    let metadata = json!({ "namespace": "a", "name": "web", "labels": labels });
    let services = Store::from_json([json!({ "metadata": metadata, "spec": { "ports": ports } })]);
    let endpoint = |ip: &str, ready: bool, serving: bool| json!({ "addresses": [ip], "conditions": { "ready": ready, "serving": serving } });
    for (is_ready, expected) in [(true, "10.0.0.1:8080"), (false, "10.0.0.2:8080")] {
        let endpoints = [
            endpoint("10.0.0.1", is_ready, is_ready),
            endpoint("10.0.0.2", false, true),
            endpoint("127.0.0.1", true, true),
        ];
        let slice = json!({
            "metadata": metadata, "addressType": "IPv4", "endpoints": endpoints,
            "ports": [{ "name": "admin", "port": 9090 }, { "name": "http", "port": 8080 }],
        });
        routes.update_endpoints(&services, &Store::from_json([slice]));
        let route = routes.find("", "/", &HeaderMap::new()).unwrap();
        assert_eq!(route.backend.addresses().0, [expected.parse().unwrap()]);
    }
}

#[test]
fn newest_backends_get_no_endpoints_beyond_the_limit() {
    // Each timeout makes a backend of its own.
    let timed = |name: u8| {
        let (host, timeout) = (format!("{name}.test"), (99 - name).to_string());
        ingress("a", name, &[(&host, "Prefix", "/")], &[("timeout-seconds", &timeout)])
    };
    let routes = table((1..=30).map(timed));
    let (labels, ports) = (json!({ "kubernetes.io/service-name": "web" }), json!([{ "port": 80 }]));
    let metadata = json!({ "namespace": "a", "name": "web", "labels": labels });
    let services = Store::from_json([json!({ "metadata": metadata, "spec": { "ports": ports } })]);
    let endpoints = vec![json!({ "addresses": ["10.0.0.1"] }); 3999];
    let slice = json!({ "metadata": metadata, "addressType": "IPv4", "endpoints": endpoints, "ports": ports });
    let short = routes.update_endpoints(&services, &Store::from_json([slice]));
    assert_eq!(short["a"].metadata.name.as_deref(), Some("26"));
    let count =
        |host| routes.find(host, "/", &HeaderMap::new()).unwrap().backend.addresses().0.len();
    assert_eq!(["1.test", "25.test", "26.test"].map(count), [1, 1, 0]);
}

/// A proxy with one route, and the listener of that route's only working endpoint.
struct Fixture {
    _server: Server,
    routes: Arc<Routes>,
    address: SocketAddr,
    endpoint: tokio::net::TcpListener,
}

impl Fixture {
    async fn new(options: &[(&str, &str)]) -> Self {
        let routes = Arc::new(table([ingress("a", 1, &[("a.test", "Prefix", "/")], options)]));
        let server = Server::start(watch::channel(Arc::clone(&routes)).1, Arc::default(), 8443);
        let (server, listener) = (server.unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
        let address = listener.local_addr().unwrap();
        server.serve(listener, Scheme::Http).unwrap();
        let endpoint = tokio::net::TcpListener::bind("127.0.0.2:0").await.unwrap();
        let fixture = Self { _server: server, routes, address, endpoint };
        fixture.set_addresses(vec![fixture.endpoint.local_addr().unwrap()]);
        fixture
    }

    fn set_addresses(&self, addresses: Vec<SocketAddr>) {
        self.routes
            .find("a.test", "/", &HeaderMap::new())
            .unwrap()
            .backend
            .set_addresses(addresses, Protocol::default());
    }

    async fn send(&self, request: &str) -> TcpStream {
        let mut client = TcpStream::connect(self.address).await.unwrap();
        write(&mut client, request).await;
        client
    }

    async fn accept(&self) -> TcpStream {
        timeout(DEADLINE, self.endpoint.accept()).await.unwrap().unwrap().0
    }
}

async fn write(stream: &mut TcpStream, text: &str) {
    stream.write_all(text.replace('\n', "\r\n").as_bytes()).await.unwrap();
}

/// Reads up to and including `end`, and returns the text without carriage returns.
async fn read(stream: &mut TcpStream, end: &str) -> String {
    let mut text = String::new();
    while !text.ends_with(end) {
        let byte = timeout(DEADLINE, stream.read_u8()).await.unwrap();
        let byte = byte.unwrap_or_else(|error| panic!("{error} after {text:?}"));
        text.extend((byte != b'\r').then_some(char::from(byte)));
    }
    text
}

async fn status(stream: &mut TcpStream) -> String {
    read(stream, "\n\n").await[9..12].to_owned()
}

const GET: &str = "GET / HTTP/1.1\nHost: a.test\n\n";
const POST: &str = "POST / HTTP/1.1\nHost: a.test\nContent-Length: 4\n\nbody";
const OK: &str = "HTTP/1.1 200 OK\nContent-Length: 0\n\n";

#[tokio::test]
async fn hop_by_hop_and_forged_headers_are_replaced() {
    let fixture = Fixture::new(&[]).await;
    let request = "GET /a?b=../c HTTP/1.1\nHost: A.test:80\nConnection: upgrade, secret, host\n\
        Upgrade: h2c\nSecret: 1\nX-Forwarded-For: 1.1.1.1\nX_Forwarded_For: 1.1.1.1\n\
        Forwarded: for=1.1.1.1\nCookie: a=1\nCookie: b=2\n\n";
    let mut client = fixture.send(request).await;
    let mut backend = fixture.accept().await;
    let head = read(&mut backend, "\n\n").await;
    let mut lines: Vec<_> = head.trim().lines().collect();
    lines.sort_unstable();
    let expected = [
        "GET /a?b=../c HTTP/1.1",
        "cookie: a=1; b=2",
        "host: A.test:80",
        "x-forwarded-for: 127.0.0.1",
        "x-forwarded-host: A.test:80",
        "x-forwarded-proto: http",
        "x-real-ip: 127.0.0.1",
    ];
    assert_eq!(lines, expected);
    write(&mut backend, "HTTP/1.1 101 Switching Protocols\nUpgrade: h2c\n\n").await;
    assert_eq!(status(&mut client).await, "502");
}

#[tokio::test]
async fn unacceptable_requests_are_answered_by_the_proxy() {
    let fixture = Fixture::new(&[("max-body-bytes", "3")]).await;
    let chunked = "POST / HTTP/1.1\nHost: a.test\nTransfer-Encoding: chunked\n\n4\nbody\n0\n\n";
    for (request, expected) in [
        ("GET / HTTP/1.1\nHost: b.test\n\n", "404"),
        ("GET / HTTP/1.1\n\n", "400"),
        ("GET / HTTP/1.1\nHost: a.test\nHost: b.test\n\n", "400"),
        ("GET /a/%2e%2E%2fb HTTP/1.1\nHost: a.test\n\n", "400"),
        ("CONNECT a.test:80 HTTP/1.1\nHost: a.test\n\n", "405"),
        (POST, "413"),
        (chunked, "413"),
    ] {
        assert_eq!(status(&mut fixture.send(request).await).await, expected, "{request}");
    }
    fixture.set_addresses(Vec::new());
    assert_eq!(status(&mut fixture.send(GET).await).await, "503");

    let fixture = Fixture::new(&[("ssl-redirect", "true")]).await;
    let response = read(&mut fixture.send(GET).await, "\n\n").await;
    assert!(response.contains(" 308 ") && response.contains("location: https://a.test:8443/\n"));
}

#[tokio::test]
async fn silent_backend_times_out() {
    let fixture = Fixture::new(&[("timeout-seconds", "1")]).await;
    assert_eq!(status(&mut fixture.send(GET).await).await, "504");
}

#[tokio::test]
async fn refused_connection_is_retried_on_another_endpoint() {
    let fixture = Fixture::new(&[]).await;
    // It is bound but does not listen, and its address sorts first.
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let closed_address = closed.local_addr().unwrap();
    fixture.set_addresses(vec![closed_address, fixture.endpoint.local_addr().unwrap()]);
    let mut client = fixture.send(POST).await;
    let mut backend = fixture.accept().await;
    read(&mut backend, "\n\nbody").await;
    write(&mut backend, OK).await;
    assert_eq!(status(&mut client).await, "200");
    fixture.set_addresses(vec![closed_address]);
    assert_eq!(status(&mut fixture.send(GET).await).await, "502");
}

#[tokio::test]
async fn only_a_safe_request_is_repeated_when_a_pooled_connection_breaks() {
    for (request, end, expected) in [(GET, "\n\n", "200"), (POST, "body", "502")] {
        let fixture = Fixture::new(&[]).await;
        let mut client = fixture.send(GET).await;
        let mut backend = fixture.accept().await;
        read(&mut backend, "\n\n").await;
        write(&mut backend, OK).await;
        assert_eq!(status(&mut client).await, "200");
        let route = fixture.routes.find("a.test", "/", &HeaderMap::new()).unwrap();
        let pooled = async {
            while route.backend.idle_connections() == 0 {
                sleep(DEBOUNCE).await;
            }
        };
        timeout(DEADLINE, pooled).await.unwrap();
        write(&mut client, request).await;
        read(&mut backend, end).await;
        drop(backend);
        if request == GET {
            let mut backend = fixture.accept().await;
            read(&mut backend, end).await;
            write(&mut backend, OK).await;
        }
        assert_eq!(status(&mut client).await, expected);
    }
}

#[tokio::test]
async fn websocket_is_relayed_in_both_directions() {
    for protocol in ["http", "grpc"] {
        relay_websocket(Protocol::parse(protocol).unwrap()).await;
    }
}

async fn relay_websocket(protocol: Protocol) {
    let fixture = Fixture::new(&[]).await;
    let route = fixture.routes.find("a.test", "/", &HeaderMap::new()).unwrap();
    route.backend.set_addresses(route.backend.addresses().0, protocol);
    let upgrade = "Connection: Upgrade\nUpgrade: websocket\n\n";
    let mut client = fixture.send(&format!("GET / HTTP/1.1\nHost: a.test\n{upgrade}")).await;
    let mut backend = fixture.accept().await;
    assert!(read(&mut backend, "\n\n").await.contains("upgrade: websocket\n"));
    write(&mut backend, &format!("HTTP/1.1 101 Switching Protocols\n{upgrade}hello")).await;
    assert!(read(&mut client, "\n\nhello").await.starts_with("HTTP/1.1 101"));
    write(&mut client, "ping").await;
    assert_eq!(read(&mut backend, "ping").await, "ping");
}
