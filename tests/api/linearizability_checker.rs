//! Tests the linearizability checker: valid histories pass, and each injected violation is
//! detected.

use std::time::Instant;

use proptest::prelude::*;
use tripod_test_support::{
    checker::{Violation, check},
    history::{Action, Change, History, Observed, Operation, Outcome, Pair},
    latency,
    random::Random,
};

/// Revision of an empty store.
const INITIAL_REVISION: i64 = 1;

/// Simulates random clients against a correct store. Each operation takes effect at one instant
/// between its call and its return. Some lose their response, and some of those never take effect.
fn valid_history(seed: u64, operations: usize) -> History {
    let mut random = Random::new(seed);
    let mut store = Store::default();
    let mut clocks = [0_u64; 6];
    let mut calls = Vec::new();
    for number in 0..operations {
        let client = random.below(clocks.len());
        let called_ns = clocks[client] + 1 + random.bits() % 50;
        let effect_ns = called_ns + 1 + random.bits() % 100;
        let returned_ns = effect_ns + 1 + random.bits() % 100;
        clocks[client] = returned_ns;
        calls.push((effect_ns, number, client, called_ns, returned_ns));
    }
    calls.sort_unstable();
    let mut history = History::default();
    for (_, number, client, called_ns, returned_ns) in calls {
        let action = store.action(&mut random, number);
        let takes_effect = !random.chance(3);
        let completed = takes_effect && !random.chance(5);
        let (revision, observed) = if takes_effect {
            store.apply(&action, &mut random, &mut history.changes)
        } else {
            (0, Observed::Wrote)
        };
        let outcome =
            if completed { Outcome::Completed { revision, observed } } else { Outcome::Unknown };
        history.operations.push(Operation { client, called_ns, returned_ns, action, outcome });
    }
    history
}

/// A correct model store with a few keys.
#[derive(Default)]
struct Store {
    changes: i64,
    pairs: std::collections::BTreeMap<String, Pair>,
}

impl Store {
    fn action(&self, random: &mut Random, number: usize) -> Action {
        let key = format!("k{}", random.below(4));
        let value = format!("v{number}");
        match random.weighted(&[4, 2, 4, 3]) {
            0 => Action::Put { key, value },
            1 => Action::Delete { key },
            2 => Action::Read { key },
            _ => {
                let current = self.pairs.get(&key).map_or(0, |pair| pair.mod_revision);
                let expected = if random.chance(70) { current } else { 0 };
                Action::Swap { key, expected, value }
            }
        }
    }

    fn apply(
        &mut self,
        action: &Action,
        random: &mut Random,
        changes: &mut Vec<Change>,
    ) -> (i64, Observed) {
        let before = self.pairs.get(action.key()).cloned();
        let next = INITIAL_REVISION + self.changes + 1;
        let written = match action {
            Action::Read { .. } => return (next - 1, Observed::Value(before)),
            Action::Delete { .. } if before.is_none() => return (next - 1, Observed::Deleted(0)),
            Action::Swap { expected, .. }
                if *expected != before.as_ref().map_or(0, |pair| pair.mod_revision) =>
            {
                return (next - 1, Observed::Value(before));
            }
            Action::Delete { .. } => None,
            Action::Put { value, .. } | Action::Swap { value, .. } => Some(Pair {
                value: value.clone(),
                create_revision: before.as_ref().map_or(next, |pair| pair.create_revision),
                mod_revision: next,
                version: before.as_ref().map_or(1, |pair| pair.version + 1),
            }),
        };
        self.changes += 1;
        match &written {
            Some(pair) => self.pairs.insert(action.key().to_owned(), pair.clone()),
            None => self.pairs.remove(action.key()),
        };
        let key = action.key().to_owned();
        changes.push(Change { revision: next, key, pair: written });
        let observed = match action {
            Action::Delete { .. } => Observed::Deleted(1),
            Action::Put { .. } if random.chance(50) => Observed::Replaced(before),
            _ => Observed::Wrote,
        };
        (next, observed)
    }
}

proptest! {
    #[test]
    fn accepts_valid_histories(seed: u64, operations in 0_usize..400) {
        let history = valid_history(seed, operations);
        prop_assert_eq!(check(&history, INITIAL_REVISION).err(), None);
    }

    #[test]
    fn accepts_valid_histories_with_unobserved_revisions(seed: u64, from in 2_i64..80, count in 1_i64..9) {
        let mut history = valid_history(seed, 300);
        let gap = from..=from + count - 1;
        history.changes.retain(|change| !gap.contains(&change.revision));
        for Operation { outcome, .. } in &mut history.operations {
            if matches!(outcome, Outcome::Completed { revision, .. } if gap.contains(revision)) {
                *outcome = Outcome::Unknown;
            }
        }
        history.unobserved.push(gap);
        prop_assert_eq!(check(&history, INITIAL_REVISION).err(), None);
    }

    #[test]
    fn detects_stale_reads(seed: u64) {
        let mut history = valid_history(seed, 300);
        // Pick a read that started after a change to its key was acknowledged and was served at
        // that change's revision. Make it return the previous state.
        let Some((read, old)) = stale_candidate(&history) else { return Ok(()) };
        let Outcome::Completed { revision, observed } = &mut history.operations[read].outcome else {
            unreachable!("only completed reads are candidates")
        };
        *revision -= 1;
        *observed = Observed::Value(old);
        let violations = check(&history, INITIAL_REVISION).expect_err("a stale read");
        prop_assert!(violations.iter().any(|violation| matches!(violation, Violation::RealTimeOrder { .. })), "{violations:?}");
    }
}

/// Returns the index of a completed read and its key's state one revision earlier.
fn stale_candidate(history: &History) -> Option<(usize, Option<Pair>)> {
    let returned_at = |revision: i64| {
        history.operations.iter().find_map(|operation| match &operation.outcome {
            Outcome::Completed { revision: completed_revision, observed }
                if *completed_revision == revision
                    && !matches!(observed, Observed::Value(_) | Observed::Deleted(0)) =>
            {
                Some(operation.returned_ns)
            }
            _ => None,
        })
    };
    history.operations.iter().enumerate().find_map(|(index, operation)| {
        let Outcome::Completed { revision, .. } = operation.outcome else { return None };
        let Action::Read { key } = &operation.action else { return None };
        let change = history.changes.iter().find(|change| change.revision == revision)?;
        if change.key != *key || returned_at(revision)? >= operation.called_ns {
            return None;
        }
        let before = |change: &&Change| change.revision < revision && change.key == *key;
        let old = history.changes.iter().rev().find(before).and_then(|change| change.pair.clone());
        Some((index, old))
    })
}

/// Returns a put of `value` to key `k`, acknowledged at `revision`.
fn put(value: &str, revision: i64, called_ns: u64, returned_ns: u64) -> Operation {
    let action = Action::Put { key: "k".to_owned(), value: value.to_owned() };
    let outcome = Outcome::Completed { revision, observed: Observed::Wrote };
    Operation { client: 0, called_ns, returned_ns, action, outcome }
}

fn pair(value: &str, create_revision: i64, mod_revision: i64, version: i64) -> Pair {
    Pair { value: value.to_owned(), create_revision, mod_revision, version }
}

fn change(revision: i64, pair: Option<Pair>) -> Change {
    Change { revision, key: "k".to_owned(), pair }
}

/// Returns two sequential puts and a read that observes the second.
fn small_history() -> History {
    let read = Operation {
        client: 1,
        called_ns: 50,
        returned_ns: 60,
        action: Action::Read { key: "k".to_owned() },
        outcome: Outcome::Completed {
            revision: 3,
            observed: Observed::Value(Some(pair("b", 2, 3, 2))),
        },
    };
    History {
        operations: vec![put("a", 2, 10, 20), put("b", 3, 30, 40), read],
        changes: vec![change(2, Some(pair("a", 2, 2, 1))), change(3, Some(pair("b", 2, 3, 2)))],
        ..History::default()
    }
}

#[test]
fn detects_injected_violations() {
    type Inject = fn(&mut History);
    type Want = fn(&Violation) -> bool;
    let cases: [(&str, Inject, Want); 14] = [
        (
            "an acknowledged write is not in the store",
            |h| drop(h.changes.pop()),
            |v| matches!(v, Violation::NeverReached { .. }),
        ),
        (
            "the acknowledged revision has a different value",
            |h| h.changes[1].pair = Some(pair("x", 2, 3, 2)),
            |v| matches!(v, Violation::Lost { .. }),
        ),
        (
            "a put that was never requested",
            |h| h.changes.push(change(4, Some(pair("z", 2, 4, 3)))),
            |v| matches!(v, Violation::Phantom(_)),
        ),
        (
            "one put applied twice",
            |h| h.changes.push(change(4, Some(pair("b", 2, 4, 3)))),
            |v| matches!(v, Violation::Phantom(_)),
        ),
        (
            "a delete that was never requested",
            |h| h.changes.push(change(4, None)),
            |v| matches!(v, Violation::Phantom(_)),
        ),
        (
            "a revision is missing",
            |h| h.changes[1].revision = 4,
            |v| matches!(v, Violation::Gap { after: 2, found: 4 }),
        ),
        (
            "a version is not incremented",
            |h| h.changes[1].pair = Some(pair("b", 2, 3, 1)),
            |v| matches!(v, Violation::WrongCounters { .. }),
        ),
        (
            "a create revision changes",
            |h| h.changes[1].pair = Some(pair("b", 3, 3, 2)),
            |v| matches!(v, Violation::WrongCounters { .. }),
        ),
        (
            "two writes were acknowledged at one revision",
            |h| h.operations.push(put("c", 3, 30, 40)),
            |v| matches!(v, Violation::DuplicateRevision { revision: 3, .. }),
        ),
        (
            "a read misses the newest value of its own revision",
            |h| h.operations[2].outcome = completed(3, Observed::Value(Some(pair("a", 2, 2, 1)))),
            |v| matches!(v, Violation::WrongResponse { .. }),
        ),
        (
            "a read is served from an old revision",
            |h| h.operations[2].outcome = completed(2, Observed::Value(Some(pair("a", 2, 2, 1)))),
            |v| matches!(v, Violation::RealTimeOrder { .. }),
        ),
        (
            "a put is visible before it was issued",
            |h| h.operations[1].called_ns = 70,
            |v| matches!(v, Violation::RealTimeOrder { .. }),
        ),
        (
            "a swap succeeds although its condition is false",
            |h| {
                let key = "k".to_owned();
                h.operations[1].action = Action::Swap { key, expected: 0, value: "b".to_owned() };
            },
            |v| matches!(v, Violation::WrongResponse { .. }),
        ),
        (
            "a put returns the wrong previous value",
            |h| h.operations[1].outcome = completed(3, Observed::Replaced(None)),
            |v| matches!(v, Violation::WrongResponse { .. }),
        ),
    ];
    assert_eq!(
        check(&small_history(), INITIAL_REVISION).err(),
        None,
        "the unmodified history is valid"
    );
    for (name, inject, want) in cases {
        let mut history = small_history();
        inject(&mut history);
        let violations = check(&history, INITIAL_REVISION).expect_err(name);
        assert!(violations.iter().any(want), "{name}: found only {violations:?}");
    }
}

fn completed(revision: i64, observed: Observed) -> Outcome {
    Outcome::Completed { revision, observed }
}

#[test]
fn unobserved_revisions_explain_only_what_they_can_have_written() {
    let is_valid = |values: &[Option<Pair>]| {
        let mut history = History { unobserved: vec![4..=5], ..small_history() };
        for value in values {
            let outcome = completed(5, Observed::Value(value.clone()));
            history.operations.push(Operation { outcome, ..history.operations[2].clone() });
        }
        check(&history, INITIAL_REVISION).is_ok()
    };
    let [stale, last, unseen] =
        [pair("a", 2, 2, 1), pair("b", 2, 3, 2), pair("c", 2, 5, 3)].map(Some);
    for value in [&None, &last, &unseen] {
        assert!(is_valid(&[value.clone(), value.clone()]), "{value:?}");
    }
    assert!(!is_valid(&[stale]), "it was overwritten before those revisions");
    assert!(!is_valid(&[Some(pair("c", 2, 6, 3))]), "it was written after them");
    assert!(!is_valid(&[last, unseen]), "the first read has revealed the state");
}

#[test]
fn unknown_write_may_or_may_not_take_effect() {
    let mut history = small_history();
    history.operations[1].outcome = Outcome::Unknown;
    let applied = check(&history, INITIAL_REVISION).expect("the write took effect");
    assert_eq!((applied.resolved, applied.unresolved), (1, 0));

    history.operations.truncate(2);
    history.changes.truncate(1);
    let not_applied = check(&history, INITIAL_REVISION).expect("the write did not take effect");
    assert_eq!((not_applied.resolved, not_applied.unresolved), (0, 1));
}

#[test]
fn unknown_write_cannot_precede_its_call() {
    let mut history = small_history();
    history.operations[1].outcome = Outcome::Unknown;
    history.operations[1].called_ns = 70;
    let violations = check(&history, INITIAL_REVISION).expect_err("the read saw it too early");
    assert!(matches!(violations[0], Violation::RealTimeOrder { .. }), "{violations:?}");
}

#[test]
fn checks_100k_operations() {
    let history = valid_history(7, 100_000);
    let start = Instant::now();
    let summary = check(&history, INITIAL_REVISION).expect("clean");
    assert!(summary.completed > 80_000, "{summary:?}");
    latency::report("check", start.elapsed());
}
