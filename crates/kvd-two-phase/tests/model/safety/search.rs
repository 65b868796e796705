//! Explores every state of a case breadth first, so that a violation is reported with a shortest trace.

use std::collections::{HashMap, VecDeque};

use super::case::Case;
use super::fingerprint::fingerprint;
use super::state::State;
use super::steps::next;
use super::verdict::check_final_state;
use crate::graph::has_cycle;
use crate::violation::{Flaw, Violation};

/// Formats the steps that lead to state `at`, and its values and responses. `origins` holds each state's predecessor
/// and the index of the step taken from it.
fn retrace(case: &Case, origins: &[(usize, usize)], mut at: usize) -> String {
    let mut choices = vec![];
    while at != 0 {
        let (before, choice) = origins[at];
        choices.push(choice);
        at = before;
    }

    let mut state = State::at_first(case);
    let mut trace = String::new();
    for choice in choices.into_iter().rev() {
        let taken = next(case, &state).swap_remove(choice);
        let loss = if taken.loses_response { ", and the network loses the response" } else { "" };
        trace += &format!("{}{loss}\n", taken.step);
        state = taken.state;
    }

    let responses: Vec<_> = state.coordinators[..case.operations.len()]
        .iter()
        .map(|coordinator| (coordinator.phase, coordinator.read))
        .collect();
    format!("{trace}values {:?}, responses {responses:?}", state.partitions.map(|partition| partition.value))
}

pub(crate) fn explore(case: &Case) -> Result<(), Violation> {
    let first = State::at_first(case);
    let mut numbers = HashMap::from([(fingerprint(&first), 0)]);
    let mut queue = VecDeque::from([first]);
    let mut origins = vec![(0, 0)];
    let mut owed = vec![];
    let mut has_met_two_holds = false;

    while let Some(state) = queue.pop_front() {
        // States leave the queue in the order of their numbers.
        let from = owed.len();
        has_met_two_holds |= state.partitions.iter().any(|partition| partition.participant.locks.len() > 1);

        let mut targets = vec![];
        for (choice, step) in next(case, &state).into_iter().enumerate() {
            let to = *numbers.entry(fingerprint(&step.state)).or_insert_with(|| {
                origins.push((from, choice));
                queue.push_back(step.state);
                origins.len() - 1
            });
            if step.is_owed {
                targets.push(to);
            }
        }

        if targets.is_empty()
            && let Some(flaw) = check_final_state(case, &state)
        {
            return Err(Violation { flaw, evidence: retrace(case, &origins, from) });
        }
        owed.push(targets);
    }

    // Each fault can occur only once, so only fault-free steps can form a cycle.
    if has_cycle(&owed) {
        return Err(Violation { flaw: Flaw::Endless, evidence: "fault-free steps form a cycle".into() });
    }
    if case.meets_two_holds && !has_met_two_holds {
        return Err(Violation {
            flaw: Flaw::CaseMissesItsPoint,
            evidence: "no leader finds two prepared locks on one key".into(),
        });
    }
    Ok(())
}
