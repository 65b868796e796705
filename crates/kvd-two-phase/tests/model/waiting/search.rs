//! Explores every state of a case, and searches for deadlocks and for fair cycles in which a request never completes.

use std::collections::HashMap;

use super::case::Case;
use super::state::{Attempt, State};
use super::steps::step;
use crate::PARTITIONS;
use crate::graph::{connected_parts, reversed};
use crate::violation::{Flaw, Violation};

/// The state graph of a case.
struct Runs {
    /// All states, indexed by state number.
    states: Vec<State>,
    successors: Vec<Vec<usize>>,
    /// For each edge in `successors`, a bit that identifies the attempt and partition taking the step.
    actors: Vec<Vec<u32>>,
}

fn describe(case: &Case, state: &State) -> String {
    let attempts = state.iter().skip(1).step_by(2).take(case.requests.len());
    format!("ages and stages {:?}", attempts.map(|attempt| (attempt.age, attempt.stages)).collect::<Vec<_>>())
}

impl Runs {
    fn of(case: &Case) -> Result<Runs, Violation> {
        let mut runs = Runs { states: vec![State::default()], successors: vec![], actors: vec![] };
        let mut numbers = HashMap::from([(State::default(), 0)]);
        while let Some(&state) = runs.states.get(runs.successors.len()) {
            let mut targets = vec![];
            let mut actors = vec![];
            for actor in 0..2 * case.requests.len() * PARTITIONS {
                let Some(next) = step(case, state, actor / PARTITIONS, actor % PARTITIONS) else { continue };
                targets.push(*numbers.entry(next).or_insert_with(|| {
                    runs.states.push(next);
                    runs.states.len() - 1
                }));
                actors.push(1 << actor);
            }

            if targets.is_empty() {
                return Err(Violation { flaw: Flaw::Deadlock, evidence: describe(case, &state) });
            }
            runs.successors.push(targets);
            runs.actors.push(actors);
        }
        Ok(runs)
    }

    /// Returns whether a fair run can stay forever in the sorted component `part`. It cannot if some actor is always
    /// enabled and all its steps leave the component.
    fn can_stay_in(&self, part: &[usize]) -> bool {
        let mut always_able = u32::MAX;
        let mut staying = 0;
        for &at in part {
            let mut able = 0;
            for (actor, to) in self.actors[at].iter().zip(&self.successors[at]) {
                able |= actor;
                if part.binary_search(to).is_ok() {
                    staying |= actor;
                }
            }
            always_able &= able;
        }
        always_able & !staying == 0
    }
}

pub(crate) fn explore(case: &Case) -> Result<(), Violation> {
    let runs = Runs::of(case)?;
    let predecessors = reversed(&runs.successors);
    for watched in 0..case.requests.len() {
        let is_in_flight: Vec<bool> =
            runs.states.iter().map(|state| state[2 * watched + 1] != Attempt::default()).collect();
        for mut part in connected_parts(&runs.successors, &predecessors, &is_in_flight) {
            part.sort_unstable();
            if runs.can_stay_in(&part) {
                let example = describe(case, &runs.states[part[0]]);
                let evidence = format!("request {watched} starves in {} states, such as {example}", part.len());
                return Err(Violation { flaw: Flaw::Starvation, evidence });
            }
        }
    }
    Ok(())
}
