//! Checks linearizability in O(n log n), using revisions as the witness order.
//!
//! Every etcd response carries the revision at which it holds, so the server itself claims a total
//! order. The checker replays the changes in that order, compares each response with the state at
//! its revision, and checks that the order respects real time: no operation may return before one
//! with a lower revision is called.
//!
//! This is stricter than a search over values: a response from a stale revision is rejected even if
//! the values happen to match. Unknown outcomes are resolved by looking up their unique values in
//! the changes. An unknown operation without a matching change is assumed not to have taken effect.
//!
//! A server that misreports revisions consistently would pass, so responses are also checked
//! against the `mod_revision`, `create_revision` and `version` of the replayed pairs.
//!
//! Unobserved revisions may have changed any key. The first read or change of a key after them
//! reveals its state, and all later ones are checked against that.

use std::{
    collections::{HashMap, HashSet},
    fmt,
};

use crate::history::{Action, Change, History, Observed, Operation, Outcome, Pair};

/// Maximum number of violations reported per history. The first is usually the cause.
const VIOLATIONS_MAX: usize = 20;

/// Behavior that a linearizable server cannot produce.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Violation {
    /// The changes skip or repeat a revision.
    Gap { after: i64, found: i64 },
    /// A change's revisions or version do not follow from the previous state.
    WrongCounters { change: Change, expected: Option<Pair> },
    /// A change that no operation explains: never requested, or applied twice.
    Phantom(Change),
    /// A write was acknowledged at a revision where the store has something else.
    Lost { operation: String, found: Option<Change> },
    /// Two acknowledged writes claim one revision.
    DuplicateRevision { revision: i64, operation: String },
    /// A response that does not match the state at its revision.
    WrongResponse { operation: String, state: Option<Pair> },
    /// A response at a revision that the store never reached.
    NeverReached { operation: String, last: i64 },
    /// `late` is ordered after `early` by revision, yet returned before `early` was called.
    RealTimeOrder { early: String, late: String },
}

impl fmt::Display for Violation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{self:?}")
    }
}

/// Statistics of a valid history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Operations that got a response.
    pub completed: usize,
    /// Operations without a response that took effect.
    pub resolved: usize,
    /// Operations without a response that had no visible effect.
    pub unresolved: usize,
    /// Number of changes in the store.
    pub changes: usize,
}

/// Checks a history of a store that was empty at `first_revision`.
///
/// `changes` must hold every change after `first_revision`, except in `unobserved` revisions.
///
/// # Errors
/// Returns the first violations if the history is not linearizable.
pub fn check(history: &History, first_revision: i64) -> Result<Summary, Vec<Violation>> {
    let mut checker = Checker::new(history, first_revision);
    checker.replay();
    checker.check_real_time();
    if checker.violations.is_empty() {
        Ok(checker.summary)
    } else {
        checker.violations.truncate(VIOLATIONS_MAX);
        Err(checker.violations)
    }
}

/// Position of an operation in the claimed order. Writes sort before reads of the same revision.
type Position = (i64, bool);

struct Checker<'a> {
    history: &'a History,
    revision: i64,
    state: HashMap<&'a str, &'a Pair>,
    /// The keys whose state is known again since the last unobserved revisions, if there were any.
    revealed: Option<HashSet<&'a str>>,
    /// Acknowledged writes by revision.
    writers: HashMap<i64, &'a Operation>,
    /// Acknowledged reads, by revision, newest first: popped while replaying.
    readers: Vec<&'a Operation>,
    /// Unknown writes by their value.
    unknown_writes: HashMap<&'a str, &'a Operation>,
    /// Unknown deletes by key, in order of call, newest first.
    unknown_deletes: HashMap<&'a str, Vec<&'a Operation>>,
    /// All positioned operations, each with an upper bound on its return time.
    ordered: Vec<(Position, u64, &'a Operation)>,
    summary: Summary,
    violations: Vec<Violation>,
}

impl<'a> Checker<'a> {
    fn new(history: &'a History, first_revision: i64) -> Self {
        let mut checker = Self {
            history,
            revision: first_revision,
            state: HashMap::new(),
            revealed: None,
            writers: HashMap::new(),
            readers: Vec::new(),
            unknown_writes: HashMap::new(),
            unknown_deletes: HashMap::new(),
            ordered: Vec::with_capacity(history.operations.len()),
            summary: Summary { changes: history.changes.len(), ..Summary::default() },
            violations: Vec::new(),
        };
        for operation in &history.operations {
            checker.classify(operation);
        }
        checker.readers.sort_by_key(|operation| std::cmp::Reverse(response_revision(operation)));
        for deletes in checker.unknown_deletes.values_mut() {
            deletes.sort_by_key(|operation| std::cmp::Reverse(operation.called_ns));
        }
        checker
    }

    fn classify(&mut self, operation: &'a Operation) {
        match (&operation.outcome, &operation.action) {
            (Outcome::Unknown, Action::Read { .. }) => {}
            (Outcome::Unknown, Action::Delete { key }) => {
                self.summary.unresolved += 1;
                self.unknown_deletes.entry(key).or_default().push(operation);
            }
            (Outcome::Unknown, Action::Put { value, .. } | Action::Swap { value, .. }) => {
                self.summary.unresolved += 1;
                self.unknown_writes.insert(value, operation);
            }
            (Outcome::Completed { revision, observed }, _) => {
                self.summary.completed += 1;
                let is_read = matches!(observed, Observed::Value(_) | Observed::Deleted(0));
                self.ordered.push(((*revision, is_read), operation.returned_ns, operation));
                if is_read {
                    self.readers.push(operation);
                } else if self.writers.insert(*revision, operation).is_some() {
                    let operation = format!("{operation:?}");
                    self.violations
                        .push(Violation::DuplicateRevision { revision: *revision, operation });
                }
            }
        }
    }

    fn replay(&mut self) {
        self.check_reads_and_jump();
        let history = self.history;
        for changes in history.changes.chunk_by(|a, b| a.revision == b.revision) {
            let revision = changes[0].revision;
            if revision != self.revision + 1 {
                self.violations.push(Violation::Gap { after: self.revision, found: revision });
            }
            self.revision = revision;
            for change in changes {
                if self.is_known(&change.key) {
                    self.check_counters(change);
                }
                self.check_change(change);
            }
            for change in changes {
                self.reveal(&change.key, change.pair.as_ref());
            }
            self.check_reads_and_jump();
        }
        let last = self.revision;
        let lost = std::mem::take(&mut self.writers).into_values();
        let late = std::mem::take(&mut self.readers).into_iter();
        for operation in lost.chain(late) {
            let operation = format!("{operation:?}");
            self.violations.push(Violation::NeverReached { operation, last });
        }
    }

    fn is_known(&self, key: &str) -> bool {
        self.revealed.as_ref().is_none_or(|keys| keys.contains(key))
    }

    fn reveal(&mut self, key: &'a str, pair: Option<&'a Pair>) {
        if let Some(keys) = &mut self.revealed {
            keys.insert(key);
        }
        match pair {
            Some(pair) => self.state.insert(key, pair),
            None => self.state.remove(key),
        };
    }

    /// Takes the state of an unknown key from a read, if the unobserved revisions can explain it.
    fn learn(&mut self, read: &'a Operation) {
        let key = read.action.key();
        let pair = match &read.outcome {
            Outcome::Completed { observed: Observed::Value(pair), .. } => pair.as_ref(),
            _ => None,
        };
        let last = self.state.get(key).copied();
        let is_explained = pair.is_none_or(|pair| {
            let is_newer = last.is_none_or(|last| last.mod_revision < pair.mod_revision);
            is_newer && self.history.unobserved.iter().any(|it| it.contains(&pair.mod_revision))
        });
        self.reveal(key, if is_explained { pair } else { last });
    }

    /// Checks that a pair's revisions and version follow from the previous pair.
    fn check_counters(&mut self, change: &Change) {
        let before = self.state.get(change.key.as_str()).copied();
        let expected = change.pair.as_ref().map(|pair| Pair {
            value: pair.value.clone(),
            create_revision: before.map_or(change.revision, |before| before.create_revision),
            mod_revision: change.revision,
            version: before.map_or(1, |before| before.version + 1),
        });
        let deletes_nothing = change.pair.is_none() && before.is_none();
        if expected != change.pair || deletes_nothing {
            self.violations.push(Violation::WrongCounters { change: change.clone(), expected });
        }
    }

    /// Finds the operation that caused a change and checks its response.
    fn check_change(&mut self, change: &'a Change) {
        if let Some(operation) = self.writers.remove(&change.revision) {
            if !caused(operation, change) {
                let found = Some(change.clone());
                self.violations
                    .push(Violation::Lost { operation: format!("{operation:?}"), found });
            } else if !self.write_is_consistent(operation) {
                self.report_wrong_response(operation);
            }
            return;
        }
        let unknown = match &change.pair {
            Some(pair) => self.unknown_writes.remove(pair.value.as_str()),
            None => self.unknown_deletes.get_mut(change.key.as_str()).and_then(Vec::pop),
        };
        match unknown {
            Some(operation) if caused(operation, change) => {
                self.summary.resolved += 1;
                self.summary.unresolved -= 1;
                self.ordered.push(((change.revision, false), u64::MAX, operation));
                if !self.write_is_consistent(operation) {
                    self.report_wrong_response(operation);
                }
            }
            _ => self.violations.push(Violation::Phantom(change.clone())),
        }
    }

    /// Returns whether a write's condition and response match the preceding state.
    fn write_is_consistent(&self, operation: &Operation) -> bool {
        let before = self.state.get(operation.action.key()).copied();
        let condition = match &operation.action {
            Action::Swap { expected, .. } => {
                *expected == before.map_or(0, |pair| pair.mod_revision)
            }
            _ => true,
        };
        let response_matches = match &operation.outcome {
            Outcome::Completed { observed: Observed::Replaced(previous), .. } => {
                previous.as_ref() == before
            }
            Outcome::Completed { observed: Observed::Deleted(count), .. } => *count == 1,
            _ => true,
        };
        !self.is_known(operation.action.key()) || condition && response_matches
    }

    fn check_reads_and_jump(&mut self) {
        self.check_reads();
        let History { jumps, unobserved, .. } = self.history;
        loop {
            if let Some((_, to)) = jumps.iter().find(|(from, _)| *from == self.revision) {
                self.revision = *to;
            } else if let Some(gap) = unobserved.iter().find(|it| *it.start() == self.revision + 1)
            {
                (self.revision, self.revealed) = (*gap.end(), Some(HashSet::new()));
            } else {
                return;
            }
            self.check_reads();
        }
    }

    /// Checks all reads up to the current revision.
    fn check_reads(&mut self) {
        while let Some(operation) =
            self.readers.pop_if(|next| response_revision(next) <= self.revision)
        {
            if !self.is_known(operation.action.key()) {
                self.learn(operation);
            }
            let state = self.state.get(operation.action.key()).copied();
            let matches = match (&operation.action, &operation.outcome) {
                _ if response_revision(operation) < self.revision => false,
                (_, Outcome::Completed { observed: Observed::Deleted(_), .. }) => state.is_none(),
                (
                    Action::Swap { expected, .. },
                    Outcome::Completed { observed: Observed::Value(value), .. },
                ) => {
                    value.as_ref() == state
                        && *expected != state.map_or(0, |pair| pair.mod_revision)
                }
                (_, Outcome::Completed { observed: Observed::Value(value), .. }) => {
                    value.as_ref() == state
                }
                _ => false,
            };
            if !matches {
                self.report_wrong_response(operation);
            }
        }
    }

    fn report_wrong_response(&mut self, operation: &Operation) {
        let state = self.state.get(operation.action.key()).map(|pair| (*pair).clone());
        self.violations
            .push(Violation::WrongResponse { operation: format!("{operation:?}"), state });
    }

    /// Checks, from newest to oldest, that no later-ordered operation returned before an earlier
    /// one was called.
    fn check_real_time(&mut self) {
        self.ordered.sort_by_key(|(position, ..)| *position);
        let mut later: Option<(u64, &Operation)> = None;
        for group in self.ordered.chunk_by(|a, b| a.0 == b.0).rev() {
            for (_, _, early) in group {
                if let Some((returned_ns, late)) = later
                    && returned_ns < early.called_ns
                {
                    let (early, late) = (format!("{early:?}"), format!("{late:?}"));
                    self.violations.push(Violation::RealTimeOrder { early, late });
                }
            }
            for (_, returned_ns, operation) in group {
                if later.is_none_or(|(earliest, _)| *returned_ns < earliest) {
                    later = Some((*returned_ns, operation));
                }
            }
        }
    }
}

fn response_revision(operation: &Operation) -> i64 {
    match operation.outcome {
        Outcome::Completed { revision, .. } => revision,
        Outcome::Unknown => i64::MAX,
    }
}

/// Returns whether `change` is the change that `operation` requested.
fn caused(operation: &Operation, change: &Change) -> bool {
    match (&operation.action, &change.pair) {
        (Action::Put { key, value } | Action::Swap { key, value, .. }, Some(pair)) => {
            *key == change.key && *value == pair.value
        }
        (Action::Delete { key }, None) => *key == change.key,
        _ => false,
    }
}
