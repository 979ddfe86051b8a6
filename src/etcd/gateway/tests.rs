//! Gateway tests against fake services.
//!
//! Expected bodies, statuses and headers were recorded from etcd 3.5.1.

mod health;
mod streams;
mod websocket;

use std::{
    cell::{Cell, RefCell},
    io,
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt as _, future::LocalBoxFuture};
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::{
    Method, Request, Response, StatusCode,
    body::{Body as _, Frame},
};
use prost::Message as _;
use tokio::{sync::mpsc, task::LocalSet};
use tripod_net::transport::service::{
    CallContext, CertificateIdentity, Code, HttpBody, HttpHandler as _, MethodKind, Services,
    Status,
};
use tripod_proto::etcdserverpb as pb;

use super::{Gateway, GatewayConfig, HealthSource};

const TEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Echo services. Put returns its lease as the revision. Watch responds to every request and stays
/// open. Keep-alive responds to every request and ends. Snapshot sends two blobs.
#[derive(Default)]
struct FakeServices {
    /// If set, every call fails with this status.
    failure: RefCell<Option<Status>>,
    /// The last context and request.
    last_call: RefCell<Option<(CallContext, Bytes)>>,
    /// Each in-flight call holds a weak reference to this.
    in_flight: Rc<()>,
    /// Calls never respond.
    hangs: Cell<bool>,
    /// Streams fail after their first message.
    fails_later: Cell<bool>,
}

impl Services for FakeServices {
    fn method(&self, path: &str) -> Option<MethodKind> {
        match path {
            "/etcdserverpb.KV/Put" => Some(MethodKind::Unary),
            "/etcdserverpb.Watch/Watch"
            | "/etcdserverpb.Lease/LeaseKeepAlive"
            | "/etcdserverpb.Maintenance/Snapshot" => Some(MethodKind::Streaming),
            _ => None,
        }
    }

    fn unary(
        &self,
        _path: &str,
        request: Bytes,
        context: CallContext,
    ) -> LocalBoxFuture<'static, Result<Bytes, Status>> {
        let in_flight = Rc::downgrade(&self.in_flight);
        *self.last_call.borrow_mut() = Some((context, request.clone()));
        let (failure, hangs) = (self.failure.borrow().clone(), self.hangs.get());
        Box::pin(async move {
            let _in_flight = in_flight;
            if hangs {
                std::future::pending::<()>().await;
            }
            if let Some(status) = failure {
                return Err(status);
            }
            let put = pb::PutRequest::decode(request)
                .map_err(|error| Status::new(Code::Internal, error.to_string()))?;
            let header = pb::ResponseHeader { revision: put.lease, ..Default::default() };
            let response = pb::PutResponse { header: Some(header), prev_kv: None };
            Ok(response.encode_to_vec().into())
        })
    }

    fn streaming(
        &self,
        path: &str,
        mut requests: mpsc::Receiver<Bytes>,
        responses: mpsc::Sender<Bytes>,
        context: CallContext,
    ) -> LocalBoxFuture<'static, Result<(), Status>> {
        let in_flight = Rc::downgrade(&self.in_flight);
        *self.last_call.borrow_mut() = Some((context, Bytes::new()));
        let failure = self.failure.borrow().clone();
        let fails_later = self.fails_later.get();
        let path = path.to_owned();
        Box::pin(async move {
            let _in_flight = in_flight;
            if let Some(status) = failure.filter(|_| !fails_later) {
                return Err(status);
            }
            if path.ends_with("Snapshot") {
                for blob in ["one", "two"] {
                    let part = pb::SnapshotResponse { blob: blob.into(), ..Default::default() };
                    let _ = responses.send(part.encode_to_vec().into()).await;
                }
                return Ok(());
            }
            let watch = path.ends_with("Watch");
            while let Some(request) = requests.recv().await {
                let encoded = if watch {
                    let length = i64::try_from(request.len()).unwrap();
                    let response = pb::WatchResponse { watch_id: length, ..Default::default() };
                    response.encode_to_vec()
                } else {
                    let id = pb::LeaseKeepAliveRequest::decode(request).unwrap().id;
                    pb::LeaseKeepAliveResponse { id, ..Default::default() }.encode_to_vec()
                };
                let _ = responses.send(encoded.into()).await;
                if fails_later {
                    return Err(Status::new(Code::Unavailable, "etcdserver: no leader"));
                }
            }
            if watch {
                responses.closed().await;
            }
            Ok(())
        })
    }
}

/// A health source with configurable state.
struct FakeHealth {
    alarms: Vec<pb::AlarmType>,
    leader: bool,
    reads: Result<(), Status>,
    learner: bool,
    auth: bool,
}

impl Default for FakeHealth {
    fn default() -> Self {
        Self { alarms: Vec::new(), leader: true, reads: Ok(()), learner: false, auth: false }
    }
}

impl HealthSource for FakeHealth {
    fn alarms(&self) -> Vec<pb::AlarmType> {
        self.alarms.clone()
    }
    fn has_leader(&self) -> bool {
        self.leader
    }
    fn linearizable_read(&self) -> LocalBoxFuture<'static, Result<(), Status>> {
        futures::future::ready(self.reads.clone()).boxed_local()
    }
    fn serializable_read(&self) -> LocalBoxFuture<'static, Result<(), Status>> {
        futures::future::ready(Ok(())).boxed_local()
    }
    fn is_learner(&self) -> bool {
        self.learner
    }
    fn auth_enabled(&self) -> bool {
        self.auth
    }
}

/// A gateway backed by [`FakeServices`].
struct Fixture {
    fake: Rc<FakeServices>,
    gateway: Gateway,
}

impl Fixture {
    fn new() -> Self {
        Self::with_health(FakeHealth::default())
    }

    fn with_health(health: FakeHealth) -> Self {
        let fake = Rc::new(FakeServices::default());
        let services: Rc<dyn Services> = fake.clone();
        let gateway = Gateway::new(services, Rc::new(health), GatewayConfig::default());
        Self { fake, gateway }
    }

    fn without_gateway() -> Self {
        Self::with_config(GatewayConfig { grpc_gateway: false, ..GatewayConfig::default() })
    }

    fn with_config(config: GatewayConfig) -> Self {
        let fake = Rc::new(FakeServices::default());
        let services: Rc<dyn Services> = fake.clone();
        let gateway = Gateway::new(services, Rc::new(FakeHealth::default()), config);
        Self { fake, gateway }
    }

    async fn send(&self, request: Request<HttpBody>) -> Response<HttpBody> {
        let response = self.gateway.handle(request, CallContext::default());
        tokio::time::timeout(TEST_TIMEOUT, response)
            .await
            .expect("timed out waiting for the response")
    }

    /// Sends a request and returns the status and body.
    async fn call(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        let response = self.send(request(method, path, full(body.to_owned()))).await;
        let status = response.status().as_u16();
        (status, text(response).await)
    }

    async fn wait_until_idle(&self) {
        let idle = async {
            while Rc::weak_count(&self.fake.in_flight) > 0 {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, idle).await.expect("timed out waiting for calls to end");
    }
}

fn request(method: &str, path: &str, body: HttpBody) -> Request<HttpBody> {
    Request::builder().method(method).uri(path).body(body).unwrap()
}

fn full(body: impl Into<Bytes>) -> HttpBody {
    Full::new(body.into()).map_err(|never| match never {}).boxed_unsync()
}

/// Returns a streaming body and the sender that feeds it.
fn open_body() -> (mpsc::UnboundedSender<Bytes>, HttpBody) {
    let (sender, mut receiver) = mpsc::unbounded_channel::<Bytes>();
    let chunks = futures::stream::poll_fn(move |cx| receiver.poll_recv(cx));
    let frames = futures::StreamExt::map(chunks, |chunk| Ok::<_, io::Error>(Frame::data(chunk)));
    (sender, StreamBody::new(frames).boxed_unsync())
}

async fn text(response: Response<HttpBody>) -> String {
    let body = tokio::time::timeout(TEST_TIMEOUT, response.into_body().collect()).await;
    let bytes = body.expect("timed out reading the body").unwrap().to_bytes();
    String::from_utf8(bytes.into()).unwrap()
}

/// Reads the next chunk of a streaming body, or returns `None` at its end.
async fn read_chunk(body: &mut HttpBody) -> Option<String> {
    let frame = tokio::time::timeout(TEST_TIMEOUT, body.frame())
        .await
        .expect("timed out reading a frame")?;
    Some(String::from_utf8(frame.unwrap().into_data().unwrap().into()).unwrap())
}

fn header<'a>(response: &'a Response<HttpBody>, name: &str) -> Option<&'a str> {
    response.headers().get(name).map(|value| value.to_str().unwrap())
}

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, test);
}

#[test]
fn transcodes_unary_call() {
    run(async {
        let fixture = Fixture::new();
        let body = r#"{"key":"aw==","lease":"7"} trailing"#;
        let response = fixture.send(request("POST", "/v3/kv/put", full(body))).await;
        assert_eq!(response.status(), StatusCode::OK);
        assert_eq!(header(&response, "content-type"), Some("application/json"));
        assert_eq!(header(&response, "grpc-metadata-content-type"), Some("application/grpc"));
        assert_eq!(text(response).await, r#"{"header":{"revision":"7"}}"#);
        let (context, wire) = fixture.fake.last_call.take().unwrap();
        assert!(context.from_gateway);
        assert_eq!(wire, &b"\x0a\x01k\x18\x07"[..]);
        let (status, body) = fixture.call("POST", "/v3beta/kv/put", r#"{"lease":1}"#).await;
        assert_eq!((status, body.as_str()), (200, r#"{"header":{"revision":"1"}}"#));
        for empty in ["", "null", "{}"] {
            assert_eq!(fixture.call("POST", "/v3/kv/put", empty).await.1, r#"{"header":{}}"#);
        }
    });
}

#[test]
fn errors_match_etcd_3_5() {
    run(async {
        let fixture = Fixture::new();
        let cases = [
            (Code::InvalidArgument, 400, "etcdserver: key is not provided"),
            (Code::NotFound, 404, "etcdserver: requested lease not found"),
            (Code::ResourceExhausted, 429, "etcdserver: mvcc: database space exceeded"),
            (Code::Unavailable, 503, "etcdserver: no leader"),
            (Code::Unauthenticated, 401, "etcdserver: invalid auth token"),
        ];
        for (code, http, message) in cases {
            *fixture.fake.failure.borrow_mut() = Some(Status::new(code, message));
            let response = fixture.send(request("POST", "/v3/kv/put", full("{}"))).await;
            assert_eq!(response.status().as_u16(), http);
            assert_eq!(header(&response, "content-type"), Some("application/json"));
            assert_eq!(header(&response, "grpc-metadata-content-type"), None);
            let number = code as u8;
            let want = format!(r#"{{"error":"{message}","code":{number},"message":"{message}"}}"#);
            assert_eq!(text(response).await, want);
        }
        let (status, body) = fixture.call("POST", "/v3/kv/put", "{").await;
        assert_eq!(status, 400);
        assert_eq!(body, r#"{"error":"unexpected EOF","code":3,"message":"unexpected EOF"}"#);
        let (status, body) = fixture.call("POST", "/v3/auth/enable", "").await;
        assert_eq!(status, 501);
        assert!(body.contains(r#""code":12,"#), "{body}");
    });
}

#[test]
fn unknown_paths_and_methods_match_etcd() {
    run(async {
        let fixture = Fixture::new();
        let cases = [
            ("POST", "/v3/kv/nope", 404, "Not Found\n"),
            ("GET", "/v3/kv/nope", 404, "Not Found\n"),
            ("POST", "/v3/kv/put/", 404, "Not Found\n"),
            ("POST", "/v3/", 404, "Not Found\n"),
            ("POST", "/nope", 404, "404 page not found\n"),
            ("POST", "/v3alpha/kv/put", 404, "404 page not found\n"),
            ("POST", "/", 404, "404 page not found\n"),
            ("GET", "/health/", 404, "404 page not found\n"),
            ("GET", "/readyz/nope", 404, "404 page not found\n"),
            ("GET", "/v3/kv/put", 405, "Method Not Allowed\n"),
            ("PUT", "/v3/kv/put", 405, "Method Not Allowed\n"),
            ("DELETE", "/v3/watch", 405, "Method Not Allowed\n"),
            ("POST", "/health", 405, "Method Not Allowed\n"),
            ("HEAD", "/version", 405, "Method Not Allowed\n"),
            ("POST", "/readyz", 405, "Method Not Allowed\n"),
            ("OPTIONS", "/v3/kv/put", 200, ""),
            ("OPTIONS", "/nope", 200, ""),
        ];
        for (method, path, status, body) in cases {
            let response = fixture.send(request(method, path, full(""))).await;
            assert_eq!(response.status().as_u16(), status, "{method} {path}");
            let error = status >= 400;
            let nosniff = header(&response, "x-content-type-options");
            assert_eq!(nosniff, error.then_some("nosniff"), "{method} {path}");
            let content_type = header(&response, "content-type");
            assert_eq!(content_type, error.then_some("text/plain; charset=utf-8"), "{path}");
            let only_get = status == 405 && !path.starts_with("/v3/");
            assert_eq!(header(&response, "allow"), only_get.then_some("GET"), "{method} {path}");
            assert_eq!(text(response).await, body, "{method} {path}");
        }
        let response = fixture.send(request("GET", "/v3//kv/range", full(""))).await;
        assert_eq!(response.status(), StatusCode::MOVED_PERMANENTLY);
        assert_eq!(header(&response, "location"), Some("/v3/kv/range"));
        let page = "<a href=\"/v3/kv/range\">Moved Permanently</a>.\n\n";
        assert_eq!(text(response).await, page);
    });
}

#[test]
fn unfinished_documents_of_all_streams_are_limited() {
    run(async {
        let (fixture, mut senders) = (Fixture::new(), Vec::new());
        let mut responses = futures::stream::FuturesUnordered::new();
        for _ in 0..6 {
            let (sender, body) = open_body();
            sender.send(vec![b'{'; 7 << 20].into()).unwrap();
            let context = CallContext {
                websocket: tripod_net::transport::service::Websocket::Open,
                ..CallContext::default()
            };
            responses.push(fixture.gateway.handle(request("POST", "/v3/watch", body), context));
            senders.push(sender);
        }
        for _ in 0..2 {
            let response =
                tokio::time::timeout(TEST_TIMEOUT, futures::StreamExt::next(&mut responses));
            assert_eq!(response.await.unwrap().unwrap().status(), 429);
        }
        assert_eq!(
            fixture.gateway.streamed_bytes.load(std::sync::atomic::Ordering::Relaxed),
            28 << 20
        );
        drop(responses);
        assert_eq!(fixture.gateway.streamed_bytes.load(std::sync::atomic::Ordering::Relaxed), 0);
    });
}

#[test]
fn rejects_oversized_requests_like_grpc() {
    run(async {
        let fixture = Fixture::new();
        let put = |bytes: usize| format!(r#"{{"value":"{}"}}"#, "AAAA".repeat(bytes / 3));
        let limit = GatewayConfig::default().wire_bytes_max();
        assert_eq!(fixture.call("POST", "/v3/kv/put", &put(limit - 8)).await.0, 200);
        let (status, body) = fixture.call("POST", "/v3/kv/put", &put(2_600_001)).await;
        assert_eq!(status, 429);
        let text = "grpc: received message larger than max (2600006 vs. 2097152)";
        assert_eq!(body, format!(r#"{{"error":"{text}","code":8,"message":"{text}"}}"#));
        // Exceed the buffer limit, with and without a declared length.
        assert_eq!(fixture.call("POST", "/v3/kv/put", &put(9_000_000)).await.0, 429);
        for path in ["/v3/kv/put", "/v3/watch"] {
            let (sender, body) = open_body();
            let chunk = Bytes::from(vec![b'{'; 1 << 20]);
            for _ in 0..20 {
                sender.send(chunk.clone()).unwrap();
            }
            drop(sender);
            let response = fixture.send(request("POST", path, body)).await;
            assert_eq!(response.status().as_u16(), 429, "{path}");
        }
    });
}

/// The future is allocated and moved for every request.
#[test]
fn call_future_is_small() {
    const CALL_BYTES_MAX: usize = 2_048;
    let call = request("POST", "/v3/kv/put", full("{}"));
    let call = Fixture::new().gateway.handle(call, CallContext::default());
    let bytes = size_of_val(&*call);
    assert!(bytes <= CALL_BYTES_MAX, "{bytes} bytes");
}

#[test]
fn cancels_call_on_deadline_or_disconnect() {
    run(async {
        let fixture = Fixture::new();
        fixture.fake.hangs.set(true);
        let mut timed = request("POST", "/v3/kv/put", full("{}"));
        timed.headers_mut().insert("grpc-timeout", "1m".parse().unwrap());
        let response = fixture.send(timed).await;
        assert_eq!(response.status(), StatusCode::GATEWAY_TIMEOUT);
        assert!(text(response).await.contains("context deadline exceeded"));
        assert_eq!(Rc::weak_count(&fixture.fake.in_flight), 0);

        let call = request("POST", "/v3/kv/put", full("{}"));
        let mut call = fixture.gateway.handle(call, CallContext::default());
        assert!(futures::poll!(&mut call).is_pending());
        assert_eq!(Rc::weak_count(&fixture.fake.in_flight), 1);
        drop(call);
        assert_eq!(Rc::weak_count(&fixture.fake.in_flight), 0);
    });
}

#[test]
fn rejects_common_name_when_auth_is_enabled() {
    run(async {
        for (auth, name, status) in [(true, "root", 400), (true, "", 200), (false, "root", 200)] {
            let fixture = Fixture::with_health(FakeHealth { auth, ..FakeHealth::default() });
            let context = CallContext {
                certificate: CertificateIdentity::with_common_name(name),
                ..CallContext::default()
            };
            let call = request("POST", "/v3/kv/put", full("{}"));
            let response = fixture.gateway.handle(call, context).await;
            assert_eq!(response.status().as_u16(), status, "{auth} {name}");
        }
    });
}

/// CVE-2018-1098 (CSRF): any page could make a browser write with its ambient credentials. Cookies
/// are ignored, certificates do not authenticate (see the previous test), and no response stores
/// credentials in the browser or allows credentialed requests.
#[test]
fn ignores_ambient_browser_credentials() {
    run(async {
        let browser = |method: &str, path: &str, kind: &str, body: &str| {
            let mut call = request(method, path, full(body.to_owned()));
            for (name, value) in [
                ("cookie", "token=stolen.1; authorization=stolen.1; grpc-metadata-token=stolen.1"),
                ("origin", "http://evil.example"),
                ("referer", "http://user:stolen.1@evil.example/?token=stolen.1"),
                ("sec-fetch-site", "cross-site"),
                ("content-type", kind),
            ] {
                call.headers_mut().insert(name, value.parse().unwrap());
            }
            call
        };
        let fixture = Fixture::with_health(FakeHealth { auth: true, ..FakeHealth::default() });
        // Content types that need no CORS preflight.
        for kind in ["text/plain", "application/x-www-form-urlencoded", "multipart/form-data"] {
            for (method, path, is_call) in [
                ("POST", "/v3/kv/put", true),
                ("POST", "/v3/kv/put?token=stolen.1", true),
                ("PUT", "/kv/k", true),
                ("POST", "/v2/keys/k", false),
                ("GET", "/health", false),
                ("OPTIONS", "/v3/kv/put", false),
            ] {
                fixture.fake.last_call.take();
                let response = fixture.send(browser(method, path, kind, "{}")).await;
                let context = format!("{method} {path} as {kind}");
                let last_call = fixture.fake.last_call.take();
                assert_eq!(last_call.is_some(), is_call, "{context}: {}", response.status());
                if let Some((caller, _)) = last_call {
                    assert_eq!(caller.token, None, "{context}");
                    assert!(caller.from_gateway, "{context}: certificates must not authenticate");
                }
                for name in ["set-cookie", "www-authenticate", "access-control-allow-credentials"] {
                    assert_eq!(header(&response, name), None, "{context}");
                }
            }
        }
    });
}

#[tokio::test]
async fn disabling_gateway_removes_only_v3_paths() {
    tokio::task::LocalSet::new()
        .run_until(async {
            let fixture = Fixture::without_gateway();
            for path in ["/v3/kv/put", "/v3/watch", "/v3/nope", "/v3/../v3/kv/put"] {
                let (status, body) = fixture.call("POST", path, "{}").await;
                assert_ne!(status, 200, "{path}");
                assert!(status != 404 || body == "404 page not found\n", "{path}: {body}");
            }
            assert_eq!(fixture.call("POST", "/v3/kv/put", "{}").await.0, 404);
            assert_eq!(fixture.call("GET", "/version", "").await.0, 200);
        })
        .await;
}
