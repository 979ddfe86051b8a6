//! Delivery of past and live events to v2 watchers.

use std::task::{Context, Poll, Waker};

use super::*;

/// Drains the events queued for a watcher.
fn drain(watch: &Watch) -> Vec<String> {
    let context = &mut Context::from_waker(Waker::noop());
    let mut events = Vec::new();
    loop {
        match watch.poll_next(context) {
            Poll::Ready(Some(event)) => events.push(format_event(&event)),
            Poll::Ready(None) => {
                events.push("end".to_owned());
                return events;
            }
            Poll::Pending => return events,
        }
    }
}

/// ((path, recursive, stream), writes, expected events)
type Case<'a> = ((&'a str, bool, bool), Vec<Write>, &'a [&'a str]);

#[test]
fn watch_events_match_etcd() {
    let cases: Vec<Case<'_>> = vec![
        (
            ("/w", false, false),
            vec![set("/v", "1"), set("/w", "2"), set("/w", "3")],
            &["set /w=2@6/6", "end"],
        ),
        (
            ("/w", false, true),
            vec![set("/w", "2"), set("/w", "3")],
            &["set /w=2@5/5", "set /w=3@6/6 was /w=2@5/5"],
        ),
        (("/w", false, true), vec![set("/w/x", "1")], &[]),
        (("/w", true, true), vec![set("/w/x", "1"), set("/wx", "1")], &["set /w/x=1@5/5"]),
        (("/w", true, true), vec![set("/w/_x/y", "1"), set("/w/_z", "1")], &[]),
        (("/w/_x", true, true), vec![set("/w/_x/y", "1")], &["set /w/_x/y=1@5/5"]),
        (("/", true, true), vec![set("/a", "1"), set("/_b", "1")], &["set /a=1@5/5"]),
        (("/", false, true), vec![set("/a", "1")], &[]),
        // Deleting a directory notifies watchers of its descendants once, and streaming watchers of
        // the directory itself twice.
        (
            ("/seed/x", false, false),
            vec![delete("/seed", true, true)],
            &["delete /seed/@5/4 was /seed/@4/4", "end"],
        ),
        (("/seed/none", false, false), vec![delete("/seed", true, true)], &[]),
        (
            ("/seed", false, true),
            vec![delete("/seed", true, true)],
            &["delete /seed/@5/4 was /seed/@4/4", "delete /seed/@5/4 was /seed/@4/4"],
        ),
        (
            ("/w", false, true),
            vec![
                with_ttl(set("/w", "1"), 5),
                Write { refresh: true, ..with_ttl(set("/w", ""), 9) },
                update("/w", "2"),
            ],
            &["set /w=1@5/5 ttl 5", "update /w=2@7/6 was /w=1@6/6 ttl 9"],
        ),
    ];
    for ((path, recursive, stream), writes, want) in cases {
        let mut tree = Tree::default();
        tree.write(&set("/seed/x", "0")).unwrap();
        let watch = tree.watch(path.as_bytes(), recursive, stream, 0).unwrap();
        assert_eq!(watch.start_index(), 4);
        for write in &writes {
            tree.write(write).unwrap();
        }
        assert_eq!(drain(&watch), want, "{path} recursive {recursive} stream {stream}");
    }
}

#[test]
fn replays_history_from_wait_index() {
    let mut tree = Tree::default();
    for write in [
        set("/a", "1"),
        set("/d/x", "1"),
        Write { refresh: true, ..with_ttl(set("/a", ""), 5) },
        delete("/d", true, true),
        set("/a", "2"),
    ] {
        tree.write(&write).unwrap();
    }
    let first = |path: &str, recursive, index| {
        let watch = tree.watch(path.as_bytes(), recursive, false, index).unwrap();
        drain(&watch).first().cloned().unwrap_or_default()
    };
    for (path, recursive, index, want) in [
        ("/a", false, 1, "set /a=1@4/4"),
        ("/a", false, 5, "set /a=2@8/8 was /a=1@6/6 ttl 5"),
        ("/", true, 5, "set /d/x=1@5/5"),
        ("/", false, 1, ""),
        ("/d/x", false, 6, "delete /d/@7/5 was /d/@5/5"),
        ("/d/none", false, 6, "delete /d/@7/5 was /d/@5/5"),
        ("/dx", false, 6, "delete /d/@7/5 was /d/@5/5"),
        ("/a", false, 9, ""),
    ] {
        assert_eq!(first(path, recursive, index), want, "{path} {recursive} {index}");
    }
    let stream = tree.watch(b"/a", false, true, 4).unwrap();
    tree.write(&set("/a", "3")).unwrap();
    assert_eq!(
        drain(&stream),
        ["set /a=1@4/4"],
        "as in etcd, a stream from a past index gets only one event"
    );
}

#[test]
fn watch_waits_for_future_index() {
    let mut tree = Tree::default();
    let watch = tree.watch(b"/a", false, false, 6).unwrap();
    tree.write(&set("/a", "1")).unwrap();
    tree.write(&set("/a", "2")).unwrap();
    assert!(drain(&watch).is_empty());
    tree.write(&set("/a", "3")).unwrap();
    assert_eq!(drain(&watch), ["set /a=3@6/6 was /a=2@5/5", "end"]);
}

#[test]
fn history_is_bounded() {
    let mut tree = Tree::default();
    for _ in 0..HISTORY_EVENTS_MAX {
        tree.write(&set("/a", "1")).unwrap();
    }
    assert_eq!(tree.history.events.len(), HISTORY_EVENTS_MAX);
    let error = tree.watch(b"/a", false, false, 3).unwrap_err();
    assert_eq!(
        format_result(&Err(error)),
        "401 the requested history has been cleared [4/3] @1003"
    );
    assert!(tree.watch(b"/a", false, false, 4).is_ok());
    let large = "x".repeat(HISTORY_BYTES_MAX / 4);
    for _ in 0..4 {
        tree.write(&set("/a", &large)).unwrap();
    }
    assert!(tree.history.events.len() < 4, "bounded by bytes too");
    assert_eq!(tree.history.events.keys().next(), Some(&tree.history.start));
}

#[test]
fn closes_slow_and_orphaned_watchers_and_limits_count() {
    let mut tree = Tree::default();
    let slow = tree.watch(b"/a", false, true, 0).unwrap();
    for _ in 0..101 {
        tree.write(&set("/a", "1")).unwrap();
    }
    let got = drain(&slow);
    assert_eq!((got.len(), got.last().map(String::as_str)), (101, Some("end")));
    drop(slow);

    let watches: Vec<_> =
        (0..WATCHERS_MAX).map(|_| tree.watch(b"/a", false, false, 0).unwrap()).collect();
    let error = tree.watch(b"/a", false, false, 0).unwrap_err();
    assert_eq!(error.code, ErrorCode::RaftInternal);
    assert_eq!(tree.stats().watchers, WATCHERS_MAX);
    drop(watches);
    assert_eq!(tree.stats().watchers, 0);
    assert!(!tree.watchers.has_watchers(), "dropped watchers are unregistered");

    let orphan = tree.watch(b"/a", false, false, 0).unwrap();
    drop(tree);
    assert_eq!(drain(&orphan), ["end"]);
}
