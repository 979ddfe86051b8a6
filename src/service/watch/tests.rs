//! Tests that a delayed dispatcher loses no events.

use super::*;
use crate::Tripod;

fn watch(key: &'static str, start_revision: Revision) -> WatchRequest {
    WatchRequest { key: key.into(), start_revision, ..WatchRequest::default() }
}

#[tokio::test]
async fn registered_watcher_survives_compaction_before_dispatch() {
    let store = Tripod::builder().in_memory().start().await.unwrap();
    let running = store.client().member_client();
    // A forked client's dispatcher does not run until it is spawned below.
    let client = running.fork();
    let (mut live, mut earlier) = (client.watch(watch("k", 0)), client.watch(watch("k", 2)));
    let mut last = 0;
    for value in ["1", "2", "3"] {
        last = running.set("k", value).await.unwrap();
    }
    running.compact(last, true).await.unwrap();
    let mut late = client.watch(watch("k", last - 1));
    let dispatcher = tokio::spawn(Arc::clone(&client.dispatcher).run());
    for (name, watcher) in [("from now on", &mut live), ("from a later revision", &mut earlier)] {
        let mut seen = Vec::new();
        while seen.len() < 3 {
            match watcher.next().await {
                Ok(WatchUpdate::Events(events)) => {
                    seen.extend(events.into_iter().map(|e| e.kv.value))
                }
                other => panic!("{name}: {other:?} after {seen:?}"),
            }
        }
        assert_eq!(seen, ["1", "2", "3"], "{name}");
    }
    let result = late.next().await;
    assert_eq!(
        result,
        Err(WatchError::Compacted { compact_revision: last }),
        "created after the compaction"
    );
    dispatcher.abort();
    drop((live, earlier, late, client));
    store.shutdown().await.unwrap();
}
