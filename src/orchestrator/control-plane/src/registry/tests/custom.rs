//! Tests custom resources in the registry and the watch cache.

use super::*;
use crate::resources::custom_resource_definitions as definitions;

const NAME: &str = "widgets.a.example";

impl Fixture {
    /// Creates and establishes a definition whose objects have an integer `size`.
    async fn define_widgets(&self) -> Resource {
        let names = json!({ "plural": "widgets", "kind": "Widget" });
        let spec = json!({ "group": "a.example", "scope": "Namespaced", "names": names, "versions": versions(9) });
        let definition = json!({ "metadata": { "name": NAME }, "spec": spec });
        let created = self.create(definitions(), definition).await.unwrap();
        let conditions = json!([{ "type": "Established", "status": "True" }]);
        let status = json!({ "status": { "acceptedNames": created["spec"]["names"], "conditions": conditions } });
        self.patch(definitions(), NAME, Subresource::Status, status).await.unwrap();
        self.store.cache.catalog().find("a.example", "v1", "widgets").unwrap().clone()
    }

    /// Creates a widget while the cache lags, and lets the cache catch up only after the attempt.
    async fn create_lagging(&self, widgets: &Resource, size: i64) -> Result<Value, Status> {
        let txns = self.store.txns.load(Relaxed);
        let catch_up = async {
            while self.store.txns.load(Relaxed) == txns {
                tokio::task::yield_now().await;
            }
            self.store.catch_up();
        };
        let widget = json!({ "metadata": { "name": "late" }, "size": size });
        tokio::join!(self.create(widgets, widget), catch_up).0
    }
}

fn versions(size_max: i64) -> Value {
    let size = json!({ "type": "integer", "maximum": size_max });
    let schema = json!({ "openAPIV3Schema": { "type": "object", "properties": { "size": size } } });
    json!([{ "name": "v1", "served": true, "storage": true, "schema": schema }])
}

#[tokio::test]
async fn write_is_judged_by_the_stored_definition_even_if_the_cache_lags() {
    let fixture = Fixture::new(Settings::default()).await;
    let widgets = fixture.define_widgets().await;
    fixture.store.lag();
    let stricter = json!({ "spec": { "versions": versions(3) } });
    fixture.patch(definitions(), NAME, Subresource::Main, stricter).await.unwrap();
    assert_eq!(fixture.create_lagging(&widgets, 5).await.unwrap_err().code, 422);

    fixture.store.lag();
    fixture.delete(definitions(), NAME).await.unwrap();
    let refusal = fixture.create_lagging(&widgets, 1).await.unwrap_err();
    assert!(refusal.message.ends_with("custom resource definition is terminating"), "{refusal}");
}

#[tokio::test]
async fn objects_return_with_their_definition() {
    let fixture = Fixture::new(Settings::default()).await;
    let (cache, widgets) = (&fixture.store.cache, fixture.define_widgets().await);
    fixture.create(&widgets, named("a")).await.unwrap();
    let relist = || {
        let state = fixture.store.state.lock();
        let kvs = state.pairs.values().cloned().collect();
        cache.apply(WatchEvent::List { revision: state.revision, kvs }, Duration::ZERO);
    };
    // The object's key sorts before that of its definition.
    relist();
    assert_eq!(cache.count(&widgets), 1);
    assert!(cache.object(&widgets, "default", "a").unwrap().resource.definition().is_none());

    let mut current = widgets;
    for is_relisted in [false, true] {
        let mut watch = cache.watch(&current, cache.revision());
        fixture.delete(definitions(), NAME).await.unwrap();
        let forced = json!({ "metadata": { "finalizers": null } });
        fixture.patch(definitions(), NAME, Subresource::Main, forced).await.unwrap();
        assert!(watch.try_next().unwrap()[0].new.is_none() && watch.try_next().is_err());
        assert!(fixture.create(&current, named("b")).await.unwrap_err().is_not_found());
        if is_relisted {
            relist();
        }
        let recreated = fixture.define_widgets().await;
        assert_eq!((cache.count(&current), cache.count(&recreated)), (0, 1));
        current = recreated;
    }
}

#[tokio::test]
async fn owners_are_unknown_while_their_definition_is_not_established() {
    let fixture = Fixture::new(Settings::default()).await;
    let (cache, widgets) = (&fixture.store.cache, fixture.define_widgets().await);
    fixture.create(&widgets, named("a")).await.unwrap();
    let (mut snapshot, subscription) = cache.subscribe();
    let conditions = json!([{ "type": "Established", "status": "False" }]);
    let status = json!({ "status": { "conditions": conditions } });
    fixture.patch(definitions(), NAME, Subresource::Status, status).await.unwrap();
    let deltas = cache.deltas(&subscription).unwrap();
    snapshot.set_catalog(deltas.catalog);
    deltas.changes.iter().for_each(|change| snapshot.apply(change));
    assert_eq!(snapshot.count(&widgets), 0);
    assert!(snapshot.known_resource("a.example", "Widget").is_none());
}

/// The garbage collector takes a missing owner of a known kind for a deleted one.
#[tokio::test]
async fn owners_are_unknown_if_they_outlive_their_definition() {
    for (deleted, is_established, is_known) in
        [(&["a", "b"][..], "True", true), (&["a"], "True", false), (&["a"], "False", false)]
    {
        let fixture = Fixture::new(Settings::default()).await;
        let (cache, widgets) = (&fixture.store.cache, fixture.define_widgets().await);
        for name in ["a", "b"] {
            fixture.create(&widgets, named(name)).await.unwrap();
        }
        let (mut snapshot, subscription) = cache.subscribe();
        for name in deleted {
            fixture.delete(&widgets, name).await.unwrap();
        }
        let conditions = json!([{ "type": "Established", "status": is_established }]);
        let status = json!({ "status": { "conditions": conditions } });
        fixture.patch(definitions(), NAME, Subresource::Status, status).await.unwrap();
        fixture.delete(definitions(), NAME).await.unwrap();
        let forced = json!({ "metadata": { "finalizers": null } });
        fixture.patch(definitions(), NAME, Subresource::Main, forced).await.unwrap();
        let deltas = cache.deltas(&subscription).unwrap();
        snapshot.set_catalog(deltas.catalog);
        deltas.changes.iter().for_each(|change| snapshot.apply(change));
        let known = snapshot.known_resource("a.example", "Widget");
        assert_eq!(known.is_some(), is_known, "{deleted:?} {is_established}");
    }
}
