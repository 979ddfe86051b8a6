//! Starting, waiting for and stopping embedded members.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use tripod_control_plane::{
    k8s_openapi::api::apps::v1::Deployment,
    objects::json,
    resources::{deployments, replica_sets},
    runtime::controller::{Controller, Key, Now, Plan, Snapshot, Watches},
};

use super::*;
use crate::{
    ErrorKind, Lost, Retry, Tls, Unavailable, Watch,
    admin::MemberRole,
    config::{AutoCompaction, Config, Urls},
};

#[tokio::test]
async fn persists_data_across_restarts() {
    let dir = tempfile::tempdir().unwrap();
    for start in 0..3 {
        let tripod = Tripod::builder().data_dir(dir.path()).start().await.unwrap();
        let stored = tripod.client().get("starts").await.unwrap();
        let expected = (start > 0).then(|| bytes::Bytes::from(start.to_string()));
        assert_eq!(stored.map(|kv| kv.value), expected);
        tripod.client().set("starts", (start + 1).to_string()).await.unwrap();
        tripod.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn drop_stops_member_and_unlocks_data_dir() {
    let dir = tempfile::tempdir().unwrap();
    let start = || Tripod::builder().data_dir(dir.path()).start();
    let tripod = start().await.unwrap();
    let client = tripod.client().clone();
    client.set("k", "v").await.unwrap();
    let mut watcher = client.watch(Watch::key("k"));
    let session = client.session(Duration::from_secs(60)).await.unwrap();
    let _lock = session.lock("lock").await.unwrap();
    let waiter = tokio::spawn(async move { session.lock("lock").await });
    while client.list("lock/").await.unwrap().count() < 2 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    drop(tripod);
    let stopped = Unavailable::Stopped;
    let error = watcher.next().await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::WatchInterrupted(stopped));
    let error = waiter.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Lost(Lost::Unavailable(stopped)));
    let restarted = start().await.unwrap();
    assert!(restarted.client().get("k").await.unwrap().is_some());
    restarted.shutdown().await.unwrap();
    assert_eq!(client.get("k").await.unwrap_err().kind(), ErrorKind::Unavailable(stopped));
}

#[tokio::test]
async fn shutdown_removes_temp_dir() {
    let tripod = Tripod::builder().in_memory().start().await.unwrap();
    let dir = tripod.client().connection().attachment().unwrap();
    let dir =
        dir.with(|member| member.node().config().data_dir.parent().unwrap().to_owned()).unwrap();
    assert!(dir.is_dir());
    tripod.shutdown().await.unwrap();
    assert!(!dir.exists());
}

#[tokio::test]
async fn start_rejects_invalid_configuration() {
    struct Idle;
    impl Controller for Idle {
        fn name(&self) -> &'static str {
            "idle"
        }
        fn watches(&self) -> Watches {
            Watches::of::<Deployment>()
        }
        fn reconcile(&mut self, _: &Key, _: &Snapshot, _: Now) -> Plan {
            Plan::default()
        }
    }
    let occupied = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let occupied = occupied.local_addr().unwrap().to_string();
    let builder = || Tripod::builder().in_memory();
    for (builder, reason) in [
        (Tripod::builder(), "no data directory"),
        (builder().controller(|| Idle), "Builder::orchestrator"),
        (builder().orchestrator(occupied), "the port may be in use"),
        (
            builder().configure(|config| {
                config.auto_compaction_retention = Some("one hour".to_owned());
            }),
            "one hour",
        ),
    ] {
        let error = builder.start().await.unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
}

/// Panics on every Deployment.
struct Panicking(Arc<AtomicU32>);

impl Controller for Panicking {
    fn name(&self) -> &'static str {
        "panicking"
    }
    fn watches(&self) -> Watches {
        Watches::of::<Deployment>()
    }
    fn reconcile(&mut self, _: &Key, _: &Snapshot, _: Now) -> Plan {
        self.0.fetch_add(1, Ordering::SeqCst);
        panic!("intentional test panic")
    }
}

#[tokio::test]
async fn controller_panic_is_isolated_and_retried() {
    let calls = Arc::<AtomicU32>::default();
    let controller_calls = Arc::clone(&calls);
    let builder = Tripod::builder().in_memory().orchestrator("127.0.0.1:0");
    let builder = builder.controller(move || Panicking(Arc::clone(&controller_calls)));
    let tripod = builder.start().await.unwrap();
    let registry = tripod.registry().unwrap();
    for count in 1..=2 {
        let deployment = json!({
            "metadata": { "name": format!("shop-{count}") },
            "spec": { "selector": { "matchLabels": { "app": "shop" } }, "template": {
                "metadata": { "labels": { "app": "shop" } },
                "spec": { "containers": [{ "name": "shop", "image": "nginx" }] },
            } },
        });
        registry.create(deployments(), "default", deployment).await.unwrap();
        let replica_set_count = || registry.list(replica_sets(), "default").unwrap().len();
        let reconciled = async {
            while replica_set_count() < count || (calls.load(Ordering::SeqCst) as usize) < count {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), reconciled).await.unwrap();
    }
    tripod.shutdown().await.unwrap();
}

#[tokio::test]
async fn serves_tls_and_rejects_incomplete_tls_config() {
    let urls: Urls = "https://127.0.0.1:0".parse().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let builder = Tripod::builder().in_memory().data_dir(dir.path().join("data"));
    let builder = builder.client_urls(urls);
    let generated = builder.clone().client_tls(Tls::self_signed());
    let require_certificates =
        |config: &mut Config| config.client_transport_security.client_cert_auth = true;
    for (case, builder) in [
        ("no certificate", builder),
        ("client auth without a CA", generated.clone().configure(require_certificates)),
    ] {
        let error = builder.start().await.unwrap_err();
        assert!(error.kind() == MemberErrorKind::InvalidConfig, "{case}: {error}");
    }
    let tripod = generated.start().await.unwrap();
    let address = tripod.client_addrs()[0];
    let connector = tripod_net::tls::Connector::new(
        tripod_net::tls::Settings::default(),
        tripod_net::tls::Trust::Insecure,
    );
    let socket = tokio::net::TcpStream::connect(address).await.unwrap();
    connector.unwrap().connect(socket, "127.0.0.1").await.unwrap();
    tripod.shutdown().await.unwrap();
}

/// Returns a URL whose port was free just now.
fn free_url() -> String {
    let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    format!("http://{}", socket.local_addr().unwrap())
}

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn history_is_compacted_unless_the_application_chooses() {
    let minutes = |count: u64| Some(AutoCompaction::Periodic(Duration::from_secs(60 * count)));
    let builder = || Tripod::builder().in_memory();
    let revisions = Some(AutoCompaction::Revision(5));
    for (builder, expected) in [
        (builder(), minutes(60)),
        (builder().orchestrator("127.0.0.1:0"), minutes(5)),
        (builder().auto_compaction(minutes(90)), minutes(90)),
        (builder().auto_compaction(revisions), revisions),
        (builder().auto_compaction(None), None),
    ] {
        assert_eq!(builder.into_parts().unwrap().0.effective_auto_compaction(), expected);
    }
}

#[tokio::test]
async fn member_without_a_quorum_says_so_and_can_be_restarted() {
    let (dir, a, b) = (tempfile::tempdir().unwrap(), free_url(), free_url());
    let start = async |name: &str, url: &str| {
        let builder = Tripod::builder().name(name).data_dir(dir.path().join(name));
        let members = format!("a={a},b={b}").parse().unwrap();
        builder.cluster(url.parse().unwrap(), members).start().await.unwrap()
    };
    let first = start("a", &a).await;
    assert!(matches!(first.state(), State::WaitingToJoin { reason } if reason.contains("(b: ")));
    let error = first.wait_ready(Duration::from_millis(10)).await.unwrap_err();
    assert_eq!(error.kind(), MemberErrorKind::NotReady);
    let error = first.client().get("k").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable(Unavailable::Starting));
    first.shutdown().await.unwrap();

    let (first, second) = (start("a", &a).await, start("b", &b).await);
    let client = first.client().clone();
    first.wait_ready(TIMEOUT).await.unwrap();
    client.set("k", "v").await.unwrap();
    second.shutdown().await.unwrap();
    first.shutdown().await.unwrap();

    let first = start("a", &a).await;
    assert_eq!(first.state(), State::WaitingForQuorum);
    first.shutdown().await.unwrap();
}

#[tokio::test]
async fn members_join_by_themselves_or_after_they_were_added() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b, c, endpoint] = [(); 4].map(|()| free_url());
    let builder = |name: &str| Tripod::builder().name(name).data_dir(dir.path().join(name));
    let urls = |url: &str| url.parse::<Urls>().unwrap();
    let joining = builder("b").join(urls(&b), urls(&endpoint));
    let second = joining.clone().start().await.unwrap();
    assert!(
        matches!(second.state(), State::WaitingToJoin { reason } if reason.contains(&endpoint))
    );
    let first = builder("a").cluster(urls(&a), format!("a={a}").parse().unwrap());
    let first = first.client_urls(urls(&endpoint)).start().await.unwrap();
    second.wait_ready(TIMEOUT).await.unwrap();
    second.shutdown().await.unwrap();
    let second = joining.clone().start().await.unwrap();
    second.wait_ready(TIMEOUT).await.unwrap();

    let absent = format!("c={c},x={}", free_url()).parse().unwrap();
    let error = builder("c").join_added(urls(&c), absent).start().await.unwrap_err();
    assert_eq!(error.kind(), MemberErrorKind::Join, "it must not bootstrap: {error}");
    let members = format!("a={a},b={b},c={c}").parse().unwrap();
    let third = builder("c").cluster(urls(&c), members);
    let error = third.clone().start().await.unwrap_err();
    assert_eq!(error.kind(), MemberErrorKind::Join, "it has not been added: {error}");
    let add = async {
        loop {
            match first.client().member_add(urls(&c), MemberRole::Voter).await {
                Err(error) if error.retry() == Retry::Safe => {}
                added => return added.unwrap(),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let added = tokio::time::timeout(TIMEOUT, add).await.unwrap();
    let third = third.start().await.unwrap();
    third.wait_ready(TIMEOUT).await.unwrap();
    assert_eq!(third.client().member_list().await.unwrap().len(), 3);

    let wiped = joining.data_dir(dir.path().join("empty")).start().await.unwrap_err();
    assert!(wiped.to_string().contains("already been bootstrapped"), "{wiped}");
    let remove = async {
        while first
            .client()
            .member_remove(added.id)
            .await
            .is_err_and(|it| it.retry() == Retry::Safe)
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        third.failed().await
    };
    let error = tokio::time::timeout(TIMEOUT, remove).await.unwrap();
    assert_eq!((error.kind(), third.state()), (MemberErrorKind::Removed, State::Stopped));
    assert_eq!(third.shutdown().await.unwrap_err().kind(), MemberErrorKind::Removed);
    second.shutdown().await.unwrap();
    first.shutdown().await.unwrap();
}
