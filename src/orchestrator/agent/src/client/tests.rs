//! Failover tests against scripted members, connected by in-memory streams.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    io,
    sync::atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use futures::{StreamExt as _, future::BoxFuture, stream};
use http_body_util::{BodyExt as _, Full, StreamBody, combinators::BoxBody};
use hyper::{
    Response,
    body::{Frame, Incoming},
    server::conn::http2,
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use k8s_openapi::api::core::v1::Pod;
use kube::runtime::watcher::Config;
use serde_json::json;
use tokio::time::timeout;

use super::{transport::RESPONSE_BYTES_MAX, watch::Watch, *};
use crate::CertificateRequest;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Behavior {
    /// Serves one object, named after the member, at this revision. Earlier ones are compacted.
    Serving(u64),
    /// Serves two pages and two events. The first of each has an object that cannot be decoded.
    Undecodable,
    /// Refuses watches with a status code, and serves lists.
    RefusingWatches,
    /// Serves lists, and otherwise bodies that are too large.
    Oversized,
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
    /// The URI and `Authorization` header of each watch request.
    watches: tokio::sync::watch::Sender<Vec<(String, Option<String>)>>,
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
            Behavior::Undecodable => return undecodable(&uri),
            Behavior::RefusingWatches if uri.contains("watch=true") => {
                return Response::builder().status(410).body(BoxBody::default()).unwrap();
            }
            Behavior::Oversized if !uri.contains("limit=") => {
                let chunk = Bytes::from(vec![b'x'; 1 << 20]);
                let chunks = stream::repeat(chunk).take((RESPONSE_BYTES_MAX >> 20) + 1);
                let frames = chunks.map(|chunk| Ok(Frame::data(chunk))).chain(stream::pending());
                return Response::new(BoxBody::new(StreamBody::new(frames)));
            }
            Behavior::RefusingWatches | Behavior::Oversized => "1".to_owned(),
            Behavior::Serving(revision) => revision.to_string(),
        };
        if !uri.contains("watch=true") {
            self.lists.fetch_add(1, Ordering::Relaxed);
            let list = json!({ "metadata": { "resourceVersion": revision }, "items": [pod(name)] });
            return Response::new(Full::from(list.to_string()).boxed());
        }
        let expired =
            (!uri.split('&').any(|it| it == format!("resourceVersion={revision}"))).then(|| {
                Ok(Frame::data(Bytes::from("{\"type\":\"ERROR\",\"object\":{\"code\":410}}\n")))
            });
        Response::new(BoxBody::new(StreamBody::new(stream::iter(expired).chain(stream::pending()))))
    }
}

fn undecodable(uri: &str) -> Response<BoxBody<Bytes, Infallible>> {
    let (mut bad_time, mut bad_spec) = (pod("bad-time"), pod("bad-spec"));
    bad_time["metadata"]["deletionTimestamp"] = "never".into();
    bad_spec["spec"] = json!({ "containers": "none" });
    let body = if uri.contains("watch=true") {
        let event = |object| json!({ "type": "MODIFIED", "object": object });
        format!("{}\n{}\n", event(bad_spec), event(pod("changed")))
    } else if uri.contains("continue=next") {
        json!({ "metadata": { "resourceVersion": "1" }, "items": [pod("listed")] }).to_string()
    } else {
        let metadata = json!({ "resourceVersion": "1", "continue": "next" });
        json!({ "metadata": metadata, "items": [bad_time] }).to_string()
    };
    Response::new(Full::from(body).boxed())
}

impl TlsProvider for Members {
    fn inspect(&self, _: &[u8]) -> Option<crate::CertificateInfo> {
        None
    }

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
            if uri.contains("watch=true") {
                let token = request.headers().get(header::AUTHORIZATION);
                let token = token.map(|token| token.to_str().unwrap().to_owned());
                members.watches.send_modify(|watches| watches.push((uri.clone(), token)));
            }
            async move { Ok::<_, Infallible>(members.respond(&name, uri).await) }
        });
        let (near, far) = tokio::io::duplex(1 << 16);
        let server = http2::Builder::new(TokioExecutor::new());
        tokio::spawn(server.serve_connection(TokioIo::new(far), service));
        Box::pin(async { Ok(Box::new(near) as Box<dyn Stream>) })
    }

    fn generate_csr(&self, _: &str, _: &str) -> io::Result<CertificateRequest> {
        unreachable!("the client requests no certificate")
    }
}

fn pod(name: &str) -> Value {
    json!({ "metadata": { "name": name, "resourceVersion": "1" } })
}

fn name(pod: &Decoded<Pod>) -> Result<String, String> {
    let name = |metadata: &kube::api::ObjectMeta| metadata.name.clone().unwrap();
    pod.as_ref().map(|pod| name(&pod.metadata)).map_err(|metadata| name(metadata))
}

async fn next(watch: &mut Watch<Pod>) -> Update<Pod> {
    timeout(Duration::from_secs(60), watch.next()).await.unwrap()
}

/// Returns the member that served the watch's next list.
async fn next_list(watch: &mut Watch<Pod>) -> String {
    match next(watch).await {
        Update::Listed(objects) => name(&objects[0]).unwrap(),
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
    assert_eq!(list["items"][0], pod("d"));
}

#[tokio::test]
async fn leaves_a_member_that_returns_errors() {
    let members = [("a", Behavior::Failing), ("b", Behavior::Serving(1))];
    let client = Members::default().client(&members);
    let (first, second) = tokio::join!(client.get("/pods"), client.get("/pods"));
    assert_eq!((first.unwrap_err().code, second.unwrap_err().code), (503, 503));
    assert_eq!(
        client.get("/pods").await.unwrap()["items"][0],
        pod("b"),
        "two errors, one failover"
    );
}

#[tokio::test]
async fn idle_watch_leaves_a_leaderless_member_and_relists_after_a_promotion() {
    let members = Members::default();
    let client = members.client(&[("a", Behavior::Serving(7)), ("b", Behavior::Serving(7))]);
    let mut watch = client.watch_objects(Config::default());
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
    let mut watch = members
        .client(&[("a", promoted), ("old", old), ("c", promoted)])
        .watch_objects(Config::default());
    assert_eq!(next_list(&mut watch).await, "a");
    members.set("a", Behavior::Leaderless);
    assert_eq!(next_list(&mut watch).await, "c");
    // As after a restore from a snapshot.
    members.set("c", Behavior::Leaderless);
    assert_eq!(next_list(&mut watch).await, "old");
}

#[tokio::test]
async fn undecodable_objects_do_not_block_a_paginated_list_or_a_watch() {
    let client = Members::default().client(&[("a", Behavior::Undecodable)]);
    let mut watch = client.watch_objects(Config::default());
    let mut names = Vec::new();
    for _ in 0..3 {
        match next(&mut watch).await {
            Update::Listed(pods) => names.push(pods.iter().map(name).collect()),
            Update::Changed(pod) => names.push(vec![name(&pod)]),
            Update::Deleted(_) => panic!("nothing was deleted"),
        }
    }
    let (ok, err) = (|name: &str| Ok(name.to_owned()), |name: &str| Err(name.to_owned()));
    let expected =
        [vec![err("bad-time"), ok("listed")], vec![err("bad-spec")], vec![ok("changed")]];
    assert_eq!(names, expected);
}

#[tokio::test]
async fn watch_lists_again_after_a_refusal_or_an_oversized_event() {
    for behavior in [Behavior::RefusingWatches, Behavior::Oversized] {
        let mut watch =
            Members::default().client(&[("a", behavior)]).watch_objects(Config::default());
        assert_eq!(next_list(&mut watch).await, "a");
        assert_eq!(next_list(&mut watch).await, "a");
    }
}

#[tokio::test]
async fn oversized_response_is_a_transient_error() {
    let client = Members::default().client(&[("a", Behavior::Oversized)]);
    let error = ApiError::from(client.namespaced::<Pod>("n").get("p").await.unwrap_err());
    assert!(error.is_transient() && error.message.contains("length limit"), "{error}");
}

#[tokio::test]
async fn watch_resumes_with_new_credentials_without_a_list() {
    let members = Members::default();
    let client = members.client(&[("a", Behavior::Serving(7))]);
    let mut watches = members.watches.subscribe();
    let _watch = client.with_watch_query("view=network").watch_objects::<Pod>(pods_of_node("n"));
    let wait = Duration::from_secs(60);
    timeout(wait, watches.wait_for(|all| all.len() == 1)).await.unwrap().unwrap();
    client.set_config(ClientConfig { token: Some("new".to_owned()), ..client.config() });
    let all = timeout(wait, watches.wait_for(|all| all.len() == 2)).await.unwrap().unwrap().clone();
    assert_eq!((all[0].1.as_deref(), all[1].1.as_deref()), (None, Some("Bearer new")));
    let uri = &all[1].0;
    assert!(uri.contains("fieldSelector=spec.nodeName%3Dn"), "{uri}");
    assert!(uri.ends_with("&resourceVersion=7&view=network"), "{uri}");
    assert_eq!(members.lists.load(Ordering::Relaxed), 1);
}
