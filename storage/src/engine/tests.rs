//! A test suite shared by all engines.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

/// An engine that can be closed and reopened.
trait Fixture {
    fn engine(&self) -> &dyn Engine;
    /// Syncs, closes and opens.
    fn reopen(&mut self);
}

struct InMemory(MemoryEngine);
impl Fixture for InMemory {
    fn engine(&self) -> &dyn Engine {
        &self.0
    }
    fn reopen(&mut self) {
        self.0.sync().unwrap();
        self.0.crash();
    }
}

struct OnDisk {
    dir: tempfile::TempDir,
    engine: Option<DiskEngine>,
}
impl OnDisk {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let engine = Some(Self::open(dir.path()));
        Self { dir, engine }
    }
    fn open(dir: &std::path::Path) -> DiskEngine {
        DiskEngine::open(&dir.join("store")).unwrap()
    }
}
impl Fixture for OnDisk {
    fn engine(&self) -> &dyn Engine {
        self.engine.as_ref().unwrap()
    }
    fn reopen(&mut self) {
        self.engine.take().unwrap().sync().unwrap();
        self.engine = Some(Self::open(self.dir.path()));
    }
}

fn fixtures() -> [(&'static str, Box<dyn Fixture>); 2] {
    [("memory", Box::new(InMemory(MemoryEngine::new()))), ("disk", Box::new(OnDisk::new()))]
}

fn batch(writes: &[(&str, Option<&str>)]) -> WriteBatch {
    let write = |(key, value): &(&str, Option<&str>)| {
        (key.as_bytes().to_vec(), value.map(|value| Bytes::copy_from_slice(value.as_bytes())))
    };
    WriteBatch { writes: writes.iter().map(write).collect() }
}

fn format_pairs(pairs: Vec<(Bytes, Bytes)>) -> Vec<String> {
    let format_pair = |(key, value): (Bytes, Bytes)| {
        format!("{}={}", String::from_utf8_lossy(&key), String::from_utf8_lossy(&value))
    };
    pairs.into_iter().map(format_pair).collect()
}

#[test]
fn applies_batch_in_order() {
    for (name, fixture) in fixtures() {
        let engine = fixture.engine();
        engine.write(batch(&[("a", Some("1")), ("b", Some("2")), ("a", Some("3"))])).unwrap();
        engine.write(batch(&[("b", None), ("c", Some("")), ("missing", None)])).unwrap();
        assert_eq!(engine.get(b"a").unwrap().unwrap(), "3", "{name}");
        assert_eq!(engine.get(b"b").unwrap(), None, "{name}");
        assert_eq!(engine.get(b"c").unwrap().unwrap(), "", "{name}");
        engine.write(WriteBatch::default()).unwrap();
    }
}

#[test]
fn scan_respects_bounds_order_and_limit() {
    use Bound::{Excluded, Included, Unbounded};
    type Range = (Bound<&'static [u8]>, Bound<&'static [u8]>);
    let cases: [(Range, usize, &[&str]); 12] = [
        ((Unbounded, Unbounded), 9, &["a=1", "b=2", "ba=3", "c=4"]),
        ((Unbounded, Unbounded), 2, &["a=1", "b=2"]),
        ((Unbounded, Unbounded), 0, &[]),
        ((Included(b"b"), Excluded(b"c")), 9, &["b=2", "ba=3"]),
        ((Excluded(b"b"), Included(b"c")), 9, &["ba=3", "c=4"]),
        ((Included(b"b"), Included(b"b")), 9, &["b=2"]),
        ((Included(b"b"), Excluded(b"b")), 9, &[]),
        ((Excluded(b"b"), Excluded(b"b")), 9, &[]),
        ((Excluded(b"b"), Included(b"b")), 9, &[]),
        ((Included(b"c"), Included(b"a")), 9, &[]),
        ((Unbounded, Excluded(b"")), 9, &[]),
        ((Excluded(b"c"), Unbounded), 9, &[]),
    ];
    for (name, fixture) in fixtures() {
        let engine = fixture.engine();
        let writes = [("c", Some("4")), ("ba", Some("3")), ("a", Some("1")), ("b", Some("2"))];
        engine.write(batch(&writes)).unwrap();
        for (range, limit, want) in cases {
            let got = format_pairs(engine.scan(range, limit).unwrap());
            assert_eq!(got, want, "{name} {range:?} limit {limit}");
        }
    }
}

#[test]
fn finds_last_pair_at_or_below_key() {
    let cases = [("a", None), ("b", Some("b=1")), ("c", Some("b=1")), ("da", Some("d=2"))];
    for (name, fixture) in fixtures() {
        let engine = fixture.engine();
        assert!(engine.last_at_or_below(b"z").unwrap().is_none(), "{name}: empty");
        engine.write(batch(&[("b", Some("1")), ("d", Some("2"))])).unwrap();
        for (key, want) in cases {
            let got = format_pairs(
                engine.last_at_or_below(key.as_bytes()).unwrap().into_iter().collect(),
            );
            assert_eq!(got.first().map(String::as_str), want, "{name} {key}");
        }
    }
}

#[test]
fn clear_is_durable_and_allows_new_writes() {
    for (name, mut fixture) in fixtures() {
        let value = Bytes::from(vec![7; 200]);
        let writes = (0..2000).map(|n: u32| (n.to_be_bytes().to_vec(), Some(value.clone())));
        fixture.engine().write(WriteBatch { writes: writes.collect() }).unwrap();
        fixture.engine().clear().unwrap();
        let everything = (Bound::Unbounded, Bound::Unbounded);
        assert!(fixture.engine().scan(everything, 9).unwrap().is_empty(), "{name}");
        fixture.reopen();
        assert!(fixture.engine().scan(everything, 9).unwrap().is_empty(), "{name}: reopened");
        fixture.engine().write(batch(&[("new", Some("1"))])).unwrap();
        fixture.reopen();
        assert_eq!(
            format_pairs(fixture.engine().scan(everything, 9).unwrap()),
            ["new=1"],
            "{name}"
        );
    }
}

/// Snapshot installation relies on readers seeing the old state until the new one is complete.
#[test]
fn replacement_is_invisible_until_committed() {
    let all = |engine: &dyn Engine| {
        format_pairs(engine.scan((Bound::Unbounded, Bound::Unbounded), 99).unwrap())
    };
    for (name, mut fixture) in fixtures() {
        fixture.engine().write(batch(&[("a", Some("1"))])).unwrap();
        let aborted = fixture.engine().stage_replacement().unwrap();
        aborted.engine().write(batch(&[("b", Some("2"))])).unwrap();
        drop(aborted);
        assert_eq!(all(fixture.engine()), ["a=1"], "{name}: aborted");
        let mut replacement = fixture.engine().stage_replacement().unwrap();
        assert_eq!(all(&*replacement.engine()), [""; 0], "{name}: starts empty");
        replacement.engine().write(batch(&[("c", Some("3"))])).unwrap();
        assert_eq!(all(fixture.engine()), ["a=1"], "{name}: before commit");
        replacement.commit().unwrap();
        assert_eq!(all(fixture.engine()), ["c=3"], "{name}: after commit");
        drop(replacement);
        fixture.engine().write(batch(&[("d", Some("4"))])).unwrap();
        fixture.reopen();
        assert_eq!(all(fixture.engine()), ["c=3", "d=4"], "{name}: reopened");
    }
}

#[test]
fn synced_pairs_survive_restart() {
    for (name, mut fixture) in fixtures() {
        fixture.engine().write(batch(&[("a", Some("1")), ("b", Some("2"))])).unwrap();
        fixture.reopen();
        fixture.engine().write(batch(&[("a", None)])).unwrap();
        fixture.reopen();
        let pairs = fixture.engine().scan((Bound::Unbounded, Bound::Unbounded), 9).unwrap();
        assert_eq!(format_pairs(pairs), ["b=2"], "{name}");
        assert!(fixture.engine().size_bytes().unwrap() > 0, "{name}");
    }
}

#[test]
fn memory_engine_crash_keeps_only_synced_writes() {
    let engine = MemoryEngine::new();
    engine.write(batch(&[("a", Some("1")), ("b", Some("2"))])).unwrap();
    engine.sync().unwrap();
    engine.write(batch(&[("a", Some("other")), ("b", None), ("c", Some("3"))])).unwrap();
    engine.write(batch(&[("c", None), ("d", Some("4"))])).unwrap();
    engine.crash();
    let pairs = engine.scan((Bound::Unbounded, Bound::Unbounded), 9).unwrap();
    assert_eq!(format_pairs(pairs), ["a=1", "b=2"]);
    assert_eq!(engine.size_bytes().unwrap(), 4);
}

#[test]
fn rejects_second_open_of_directory() {
    let dir = tempfile::tempdir().unwrap();
    let first = DiskEngine::open(dir.path()).unwrap();
    let second = DiskEngine::open(dir.path());
    assert!(matches!(second, Err(Error::Io { .. })), "{second:?}");
    drop(first);
}

#[derive(Clone, Debug)]
enum Step {
    Write(Vec<(u8, Option<u8>)>),
    Clear,
    Reopen,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let write = proptest::collection::vec((0..40_u8, any::<Option<u8>>()), 0..12);
    let step = prop_oneof![
        12 => write.prop_map(Step::Write),
        1 => Just(Step::Clear),
        2 => Just(Step::Reopen),
    ];
    proptest::collection::vec(step, 1..25)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn engines_agree_with_an_ordered_map(steps in steps()) {
        for (name, mut fixture) in fixtures() {
            let mut model = BTreeMap::<Vec<u8>, Bytes>::new();
            for step in &steps {
                match step {
                    Step::Write(writes) => {
                        let mut batch = WriteBatch::default();
                        for &(key, value) in writes {
                            let value = value.map(|value| Bytes::from(vec![value; 50]));
                            let key = vec![key];
                            batch.writes.push((key.clone(), value.clone()));
                            match value {
                                Some(value) => model.insert(key, value),
                                None => model.remove(&key),
                            };
                        }
                        fixture.engine().write(batch).unwrap();
                    }
                    Step::Clear => {
                        fixture.engine().clear().unwrap();
                        model.clear();
                    }
                    Step::Reopen => fixture.reopen(),
                }
                let all = fixture.engine().scan((Bound::Unbounded, Bound::Unbounded), 100).unwrap();
                let all: Vec<_> = all.into_iter().map(|(k, v)| (k.to_vec(), v)).collect();
                let want: Vec<_> = model.iter().map(|(k, v)| (k.clone(), v.clone())).collect();
                prop_assert_eq!(all, want, "{}", name);
                for key in 0..41_u8 {
                    let got = fixture.engine().last_at_or_below(&[key]).unwrap();
                    let want = model.range(..=vec![key]).next_back();
                    prop_assert_eq!(
                        got.map(|(k, v)| (k.to_vec(), v)),
                        want.map(|(k, v)| (k.clone(), v.clone())),
                        "{} at {}", name, key
                    );
                }
            }
        }
    }
}
