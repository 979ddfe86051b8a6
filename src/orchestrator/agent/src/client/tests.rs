//! Failover tests against scripted members, connected by in-memory streams.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    io,
    sync::atomic::{AtomicU64, Ordering},
};

use futures::{StreamExt as _, future::BoxFuture, stream};
use http_body_util::{StreamBody, combinators::BoxBody};
use hyper::{body::Frame, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};

use super::*;
use crate::CertificateRequest;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Behavior {
    /// Serves one object, named after the member, at this revision. Earlier ones are compacted.
    Serving(u64),
    /// Is ready, but fails all other requests.
    Failing,
    /// Keeps its watches open, but answers nothing else.
    Leaderless,
    /// Never completes a connection.
    PoweredOff,
}

#[derive(Clone, Debug, Default)]
struct Members {
    behaviors: Arc<std::sync::Mutex<BTreeMap<String, Behavior>>>,
    lists: Arc<AtomicU64>,
}

impl Members {
    fn client(&self, members: &[(&str, Behavior)]) -> Client {
        members.iter().for_each(|(name, behavior)| self.set(name, *behavior));
        let servers = members.iter().map(|(name, _)| (*name).to_owned()).collect();
        Client::new(Arc::new(self.clone()), ClientConfig { servers, ..ClientConfig::default() })
    }

    fn set(&self, name: &str, behavior: Behavior) {
        self.behaviors.lock().unwrap().insert(name.to_owned(), behavior);
    }

    fn behavior(&self, name: &str) -> Behavior {
        self.behaviors.lock().unwrap()[name]
    }

    async fn respond(&self, name: &str, uri: String) -> Response<BoxBody<Bytes, Infallible>> {
        let revision = match self.behavior(name) {
            Behavior::Leaderless | Behavior::PoweredOff => std::future::pending().await,
            _ if uri.ends_with("/readyz") => return Response::default(),
            Behavior::Failing => {
                return Response::builder().status(503).body(BoxBody::default()).unwrap();
            }
            Behavior::Serving(revision) => revision.to_string(),
        };
        if !uri.contains("watch=1") {
            self.lists.fetch_add(1, Ordering::Relaxed);
            let list = json!({ "metadata": { "resourceVersion": revision }, "items": [name] });
            return Response::new(Full::from(list.to_string()).boxed());
        }
        let expired = (!uri.ends_with(&format!("resourceVersion={revision}"))).then(|| {
            Ok(Frame::data(Bytes::from("{\"type\":\"ERROR\",\"object\":{\"code\":410}}\n")))
        });
        Response::new(BoxBody::new(StreamBody::new(stream::iter(expired).chain(stream::pending()))))
    }
}

impl TlsProvider for Members {
    fn dial(
        &self,
        server: &str,
        _: &ClientConfig,
        _: bool,
    ) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> {
        if self.behavior(server) == Behavior::PoweredOff {
            return Box::pin(std::future::pending());
        }
        let (members, name) = (self.clone(), server.to_owned());
        let service = service_fn(move |request: Request<Incoming>| {
            let (members, name, uri) = (members.clone(), name.clone(), request.uri().to_string());
            async move { Ok::<_, Infallible>(members.respond(&name, uri).await) }
        });
        let (near, far) = tokio::io::duplex(1 << 16);
        let server = http2::Builder::new(TokioExecutor::new());
        tokio::spawn(server.serve_connection(TokioIo::new(far), service));
        Box::pin(async { Ok(Box::new(near) as Box<dyn Stream>) })
    }

    fn dial_insecure(&self, _: &str) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> {
        unreachable!("only probes dial without verification")
    }

    fn generate_csr(&self, _: &str, _: &str) -> io::Result<CertificateRequest> {
        unreachable!("the client requests no certificate")
    }
}

/// Returns the member that served the watch's next list.
async fn next_list(watch: &mut Watch) -> Value {
    match timeout(Duration::from_secs(60), watch.next()).await.unwrap() {
        WatchEvent::Listed(objects) => objects[0].clone(),
        other => panic!("expected a list, got {other:?}"),
    }
}

#[tokio::test]
async fn lost_and_leaderless_members_do_not_delay_each_other() {
    let (off, serving) = (Behavior::PoweredOff, Behavior::Serving(1));
    let members = [("a", off), ("b", off), ("c", Behavior::Leaderless), ("d", serving)];
    let client = Members::default().client(&members);
    // Shorter than the three connect timeouts that trying them in turn would take.
    let list = timeout(Duration::from_secs(14), client.get("/pods")).await.unwrap().unwrap();
    assert_eq!(list["items"][0], "d");
}

#[tokio::test]
async fn leaves_a_member_that_returns_errors() {
    let members = [("a", Behavior::Failing), ("b", Behavior::Serving(1))];
    let client = Members::default().client(&members);
    let (first, second) = tokio::join!(client.get("/pods"), client.get("/pods"));
    assert_eq!((first.unwrap_err().code, second.unwrap_err().code), (503, 503));
    assert_eq!(client.get("/pods").await.unwrap()["items"][0], "b", "two errors, one failover");
}

#[tokio::test]
async fn idle_watch_leaves_a_leaderless_member_and_relists_after_a_promotion() {
    let members = Members::default();
    let client = members.client(&[("a", Behavior::Serving(7)), ("b", Behavior::Serving(7))]);
    let mut watch = client.watch("/pods");
    assert_eq!(next_list(&mut watch).await, "a");
    members.set("a", Behavior::Leaderless);
    members.set("b", Behavior::Serving(1_000_000_007));
    assert_eq!(next_list(&mut watch).await, "b");
    assert_eq!(members.lists.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn older_list_is_accepted_only_if_no_member_has_a_newer_one() {
    let members = Members::default();
    let (promoted, old) = (Behavior::Serving(1_000_000_007), Behavior::Serving(9));
    let mut watch =
        members.client(&[("a", promoted), ("old", old), ("c", promoted)]).watch("/pods");
    assert_eq!(next_list(&mut watch).await, "a");
    members.set("a", Behavior::Leaderless);
    assert_eq!(next_list(&mut watch).await, "c");
    // As after a restore from a snapshot.
    members.set("c", Behavior::Leaderless);
    assert_eq!(next_list(&mut watch).await, "old");
}
