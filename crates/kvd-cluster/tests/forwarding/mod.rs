//! Models of how a follower passes its clients' requests to the leader, explored in every order of events.

mod returns;
mod reuse;
mod terms;

use std::collections::{BTreeSet, HashSet};
use std::hash::Hash;

/// The next state, or the description of a violation.
type Step<S> = Result<S, &'static str>;

/// Returns every reachable state, and the violations that were found.
fn explore<S: Clone + Eq + Hash>(
    start: S,
    successors: impl Fn(&S) -> Vec<Step<S>>,
) -> (HashSet<S>, BTreeSet<&'static str>) {
    let mut states = HashSet::from([start.clone()]);
    let mut violations = BTreeSet::new();
    let mut unexplored = vec![start];

    while let Some(state) = unexplored.pop() {
        for step in successors(&state) {
            match step {
                Ok(next) if states.insert(next.clone()) => unexplored.push(next),
                Ok(_) => {}
                Err(violation) => drop(violations.insert(violation)),
            }
        }
    }
    (states, violations)
}
