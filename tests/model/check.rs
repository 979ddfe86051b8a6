//! Runs the model checker and turns its discoveries into test failures.

use std::{fmt::Debug, hash::Hash};

use stateright::{Checker, Expectation, HasDiscoveries, Model, Path};

/// Fails a model that has outgrown its bounds, instead of letting it exhaust the machine.
const TRANSITIONS_MAX: usize = 30_000_000;

/// A model that the checker can run on its own thread.
pub(crate) trait Checkable:
    Model<State: Clone + Debug + Hash + PartialEq + Send + Sync, Action: Clone + Debug + PartialEq>
    + Send
    + Sync
    + 'static
{
}

/// Explores every reachable state. No safety property may fail, and every `sometimes` property in
/// `reachable` must hold somewhere.
pub(crate) fn assert_safe(model: impl Checkable, reachable: &[&'static str]) {
    let checker = explore(model, HasDiscoveries::AnyFailures);
    for property in checker.model().properties() {
        if property.expectation == Expectation::Always
            && let Some(path) = checker.discovery(property.name)
        {
            panic!("violated: {}\n{}", property.name, describe(path));
        }
    }
    assert!(checker.state_count() < TRANSITIONS_MAX, "the state space was not exhausted");
    for name in reachable {
        assert!(checker.discovery(name).is_some(), "vacuous check: never reached '{name}'");
    }
    eprintln!("{} states, depth {}", checker.unique_state_count(), checker.max_depth());
}

/// Searches until `property` fails, and prints the counterexample.
pub(crate) fn assert_violates(model: impl Checkable, property: &'static str) {
    let checker = explore(model, HasDiscoveries::AnyOf([property].into()));
    let states = checker.unique_state_count();
    let Some(path) = checker.discovery(property) else {
        panic!("no counterexample to '{property}' in {states} states");
    };
    eprintln!("violated as expected, after {states} states: {property}\n{}", describe(path));
}

fn explore<M: Checkable>(model: M, until: HasDiscoveries) -> impl Checker<M> {
    // Breadth-first search finds short counterexamples.
    model.checker().finish_when(until).target_state_count(TRANSITIONS_MAX).spawn_bfs().join()
}

fn describe<State, Action: Debug>(path: Path<State, Action>) -> String {
    path.into_actions().iter().map(|action| format!("  {action:?}\n")).collect()
}
