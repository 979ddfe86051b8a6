//! Tests for the watch cache: indexes, scoped watches and the limits on history.

use futures::FutureExt as _;
use k8s_openapi::api::core::v1::ConfigMap;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::{resources::config_maps, store::object_key};

/// Feeds a cache with one change per revision.
struct Feeder {
    cache: Arc<WatchCache>,
}

impl Feeder {
    fn new() -> Self {
        Self::of(WatchCache::default())
    }

    fn of(cache: WatchCache) -> Self {
        let cache = Arc::new(cache);
        cache.apply(WatchEvent::List { revision: 1, kvs: Vec::new() }, Duration::ZERO);
        Self { cache }
    }

    /// Stores `value`, or deletes the object if that is null.
    fn put(&self, resource: &Resource, namespace: &str, name: &str, value: &Value) {
        let kind = if value.is_null() { EventKind::Delete } else { EventKind::Put };
        let kv = KeyValue {
            key: object_key(resource, namespace, name).into(),
            value: value.to_string().into(),
            mod_revision: self.cache.revision() + 1,
            ..KeyValue::default()
        };
        self.cache
            .apply(WatchEvent::Events(vec![Event { kind, kv, prev_kv: None }]), Duration::ZERO);
    }

    fn put_pod(&self, name: &str, node: &str) {
        self.put(pods(), "ns", name, &json!({ "metadata": {}, "spec": { "nodeName": node } }));
    }

    fn watch_node(&self, node: &str, after: Revision) -> Watch {
        self.cache.watch_scope(pods(), Scope::Node(node.into()), after)
    }
}

fn names(changes: &[Arc<Change>]) -> Vec<&str> {
    changes.iter().map(|change| &*change.object().key.name).collect()
}

/// Returns the positions of the watches that have been woken since the last call.
fn woken(watches: &mut [Watch]) -> Vec<usize> {
    let positions = watches.iter_mut().enumerate();
    positions
        .filter_map(|(position, watch)| watch.changed().now_or_never().map(|()| position))
        .collect()
}

#[test]
fn pod_change_wakes_only_the_matching_watchers() {
    let feeder = Feeder::new();
    let mut watches: Vec<Watch> =
        (0..5000).map(|node| feeder.watch_node(&format!("n{node}"), 1)).collect();
    for scope in [
        Scope::Name("a".into()),
        Scope::Name("b".into()),
        Scope::Namespace("ns".into()),
        Scope::Namespace("other".into()),
    ] {
        watches.push(feeder.cache.watch_scope(pods(), scope, 1));
    }
    woken(&mut watches);
    feeder.put_pod("a", "");
    assert_eq!(woken(&mut watches), [5000, 5002]);
    feeder.put_pod("a", "n7");
    assert_eq!(woken(&mut watches), [7, 5000, 5002]);
    feeder.put(pods(), "ns", "a", &Value::Null);
    assert_eq!(woken(&mut watches), [7, 5000, 5002]);
    assert_eq!(names(&watches[7].try_next().unwrap()), ["a", "a"]);
    drop(watches);
    assert!(!feeder.cache.state.read().collections[&pods().id].history.has_watchers());
}

#[test]
fn scoped_watch_expires_only_if_it_misses_a_change_of_its_own() {
    let feeder = Feeder::new();
    feeder.put_pod("early", "n1");
    let mut late = feeder.watch_node("n1", 2);
    let mut slow = feeder.watch_node("n1", 1);
    assert_eq!(names(&feeder.watch_node("n1", 1).try_next().unwrap()), ["early"]);
    (0..5000).for_each(|_| feeder.put_pod("busy", "n2"));
    feeder.put_pod("recent", "n1");
    assert_eq!(names(&late.try_next().unwrap()), ["recent"]);
    assert_eq!(slow.try_next().unwrap_err(), TooOld { requested: 1, oldest: 2 });
    assert!(feeder.watch_node("n3", 2).try_next().is_err(), "its history is unknown");
}

#[test]
fn typed_forms_and_history_are_dropped_at_half_of_the_memory_limit() {
    let (memory, set_mib) = crate::memory::tests::limited();
    let feeder = Feeder::of(WatchCache::new(memory));
    let (cache, value) =
        (&feeder.cache, json!({ "metadata": {}, "data": { "a": "a".repeat(100_000) } }));
    for name in (0..100).map(|i| i.to_string()) {
        feeder.put(config_maps(), "ns", &name, &value);
        cache.object(config_maps(), "ns", &name).unwrap().typed::<ConfigMap>().unwrap();
    }
    // Each resource stays within its own limit on history.
    let (revision, resources) = (cache.revision(), [config_maps(), pods()]);
    for resource in resources.repeat(60) {
        feeder.put(resource, "ns", "busy", &value);
    }
    for (mib, is_kept) in [(490, true), (510, false)] {
        set_mib(mib);
        cache.apply(WatchEvent::Progress(0), Duration::ZERO);
        assert_eq!(cache.typed_forms.is_used(), is_kept);
        let mut watch = cache.watch_scope(pods(), Scope::Namespace("ns".into()), revision);
        assert_eq!(watch.try_next().is_ok(), is_kept);
        assert_eq!(cache.count(config_maps()), 101);
    }
}

#[test]
fn namespace_is_charged_for_what_the_cache_indexes() {
    let feeder = Feeder::new();
    // The first object also pays for tables that are built once.
    feeder.put(config_maps(), "ns", "a", &json!({ "metadata": {} }));
    let map: Value = (0..1000).map(|i| (i.to_string(), "a".repeat(50))).collect();
    let [labels, annotations] = ["labels", "annotations"].map(|field| {
        feeder.put(config_maps(), field, "a", &json!({ "metadata": { field: map } }));
        feeder.cache.usage(&usage::Account::Namespace(field.into())).objects
    });
    assert!(labels > annotations + 3 * 50_000, "{labels} and {annotations}");
}

#[test]
fn history_expires_after_five_minutes_without_ending_current_watches() {
    let feeder = Feeder::new();
    let tick = |seconds| feeder.cache.apply(WatchEvent::Progress(0), Duration::from_secs(seconds));
    feeder.put_pod("a", "n1");
    let first = Arc::downgrade(&feeder.cache.object(pods(), "ns", "a").unwrap());
    feeder.put_pod("a", "n1");
    let mut current = feeder.watch_node("n1", 3);
    tick(30);
    feeder.put_pod("b", "n1");
    tick(329);
    assert_eq!(names(&feeder.watch_node("n1", 1).try_next().unwrap()), ["a", "a", "b"]);
    tick(330);
    assert!(first.upgrade().is_none(), "the replaced version is freed");
    assert!(feeder.watch_node("n1", 1).try_next().is_err());
    assert_eq!(names(&current.try_next().unwrap()), ["b"]);
}

#[test]
fn history_is_bounded_in_bytes_and_read_in_batches() {
    let feeder = Feeder::new();
    let large = json!({ "metadata": {}, "data": { "a": "a".repeat(1 << 20) } });
    feeder.put(config_maps(), "ns", "a", &large);
    let first = Arc::downgrade(&feeder.cache.object(config_maps(), "ns", "a").unwrap());
    (0..12).for_each(|_| feeder.put(config_maps(), "ns", "a", &large));
    assert!(first.upgrade().is_none(), "the evicted version is freed");
    assert!(feeder.cache.watch(config_maps(), 1).try_next().is_err());
    let mut watch = feeder.cache.watch(config_maps(), feeder.cache.revision() - 3);
    assert_eq!(watch.read().map(|(changes, more)| (changes.len(), more)), Ok((1, true)));
    assert_eq!(watch.try_next().unwrap().len(), 2);
}

#[test]
fn relist_expires_watches_and_subscriptions() {
    let feeder = Feeder::new();
    feeder.put_pod("a", "n1");
    let (snapshot, subscription) = feeder.cache.subscribe();
    let mut watch = feeder.watch_node("n1", 2);
    feeder.put_pod("b", "n1");
    assert_eq!(snapshot.pods_on("n1").count(), 1);
    assert_eq!(names(&feeder.cache.deltas(&subscription).unwrap().changes), ["b"]);
    feeder.cache.apply(WatchEvent::List { revision: 9, kvs: Vec::new() }, Duration::ZERO);
    assert!(watch.try_next().is_err() && feeder.cache.deltas(&subscription).is_none());
    assert!(feeder.cache.pods_on_node("n1").is_empty());
}

#[test]
fn waiting_for_a_revision_without_events_requests_progress() {
    let cache = Feeder::new().cache;
    let mut wait = Box::pin(cache.wait_for_revision(5));
    assert!((&mut wait).now_or_never().is_none());
    assert!(cache.progress_requested().now_or_never().is_some());
    cache.apply(WatchEvent::Progress(5), Duration::ZERO);
    assert!(wait.now_or_never().is_some());
}

#[test]
fn list_visits_only_the_most_selective_index() {
    let feeder = Feeder::new();
    for number in 0..100 {
        let labels = json!({ "app": "shop", "shard": (number % 50).to_string() });
        let spec = json!({ "nodeName": format!("n{}", number % 20) });
        let pod = json!({ "metadata": { "labels": labels }, "spec": spec });
        feeder.put(pods(), &format!("ns{}", number % 10), &format!("p{number}"), &pod);
    }
    for (namespace, scope, selector, expected) in [
        ("", Scope::Node("n3".into()), "", 5),
        ("ns3", Scope::Name("p3".into()), "", 1),
        ("ns3", Scope::All, "", 10),
        ("", Scope::All, "app=shop,shard in (1,2)", 4),
    ] {
        let selector = Selector::parse(selector).unwrap();
        let (_, visited) = feeder.cache.candidates(pods(), namespace, &scope, &selector);
        assert_eq!(visited.len(), expected, "{scope:?} {selector:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(30))]
    #[test]
    fn indexes_agree_with_a_scan(steps in prop::collection::vec(prop::array::uniform6(0..3_u8), 0..60)) {
        let feeder = Feeder::new();
        let (mut snapshot, subscription) = feeder.cache.subscribe();
        for [namespace, name, label, node, owner, action] in steps {
            let owners = json!([{ "uid": owner.to_string(), "controller": owner > 0 }]);
            let metadata = json!({
                "uid": format!("{namespace}/{name}"), "labels": { "a": label.to_string() }, "ownerReferences": owners,
            });
            let pod = json!({ "metadata": metadata, "spec": { "nodeName": node.to_string() } });
            let pod = if action == 0 { Value::Null } else { pod };
            feeder.put(pods(), &namespace.to_string(), &name.to_string(), &pod);
        }
        feeder.cache.deltas(&subscription).unwrap().changes.iter().for_each(|change| snapshot.apply(change));
        let scan = |keep: &dyn Fn(&Object) -> bool| -> Vec<Key> {
            feeder.cache.objects(pods(), "").iter().filter(|pod| keep(pod)).map(|pod| pod.key.clone()).collect()
        };
        let keys = |pods: &mut dyn Iterator<Item = &Arc<Object>>| -> Vec<Key> { pods.map(|pod| pod.key.clone()).collect() };
        let selector = Selector::parse("a in (0,2)").unwrap();
        for snapshot in [snapshot, feeder.cache.subscribe().0] {
            prop_assert_eq!(keys(&mut snapshot.pods_on("1")), scan(&|pod| &*pod.pod().node == "1"));
            prop_assert_eq!(keys(&mut snapshot.matching(pods(), "", &selector)), scan(&|pod| pod.label("a") != Some("1")));
            prop_assert_eq!(keys(&mut snapshot.controlled_by(pods(), "1")), scan(&|pod| &*pod.owners[0].uid == "1"));
            prop_assert_eq!(
                keys(&mut snapshot.orphans(pods(), "1")),
                scan(&|pod| &*pod.key.namespace == "1" && pod.controller().is_none())
            );
            prop_assert_eq!(
                keys(&mut snapshot.get_by_uid("1/2").into_iter()),
                scan(&|pod| pod.key == Key::new("1", "2"))
            );
        }
    }
}
