//! The steps of a request: starting, acquiring locks, retrying after a rejection, and completing.

use super::case::{Bug, Case};
use super::locks::Locks;
use super::state::{Attempt, Stage, State};
use crate::PARTITIONS;

/// The timestamp of a new attempt. It is greater than every existing timestamp rank, and is still a valid bit index of
/// a `u32`.
const YOUNGEST: u8 = 31;

fn begin(age: u8, primary: usize) -> Attempt {
    let mut attempt = Attempt { age, primary: primary as u8, ..Attempt::default() };
    attempt.stages[primary] = Stage::Sent;
    attempt
}

/// Returns the state after attempt `index` takes its next step in `partition`, or `None` if it has no enabled step.
pub(super) fn step(case: &Case, mut state: State, index: usize, partition: usize) -> Option<State> {
    let request = case.requests[index / 2];
    let current = state[index];
    let is_given_up = index.is_multiple_of(2);
    let parts = || (0..PARTITIONS).filter(|part| request.keys[*part] != 0);
    let is_primary = current.primary as usize == partition;
    let mut locks = Locks { case, state: &mut state, partition };

    match current.stages[partition] {
        Stage::None if is_given_up || current != Attempt::default() || partition != request.primary => return None,
        Stage::None if request.is_plain() => {
            locks.state[index].age = YOUNGEST;
            locks.set(index, Stage::Waiting);
        }
        Stage::None => state[index] = begin(YOUNGEST, partition),
        Stage::Sent => locks.set(index, Stage::Queued),
        Stage::Running => locks.set(index, Stage::None),
        // The abort arrives. A prepare that arrived after its abort stays queued, and queries the status only once it
        // is granted.
        Stage::Held | Stage::Refused if is_given_up => locks.set(index, Stage::None),
        // To keep the model finite, the abort messages of the previous attempt are delivered before the current attempt
        // is abandoned.
        Stage::Refused => {
            for partition in parts() {
                Locks { case, state: &mut state, partition }.set(index - 1, Stage::None);
            }
            state[index - 1] = state[index];
            state[index - 1].stages[partition] = Stage::None;
            let common_primary = parts().next().filter(|first| !current.is_retry && *first != request.primary);
            let age = if case.bug == Bug::NewAge { YOUNGEST } else { current.age };
            state[index] = Attempt { is_retry: true, ..begin(age, common_primary.unwrap_or(partition)) };
        }
        // A release starts. As in locks.rs, this does not re-evaluate queued requests.
        Stage::Held if current.is_decided => state[index].stages[partition] = Stage::Ending,
        Stage::Held if is_primary && parts().any(|part| current.stages[part] == Stage::None) => {
            for part in parts().filter(|part| *part != partition) {
                state[index].stages[part] = Stage::Sent;
            }
        }
        Stage::Held if is_primary && parts().all(|part| current.stages[part] == Stage::Held) => {
            state[index].stages[partition] = Stage::Ending
        }
        Stage::Ending => {
            locks.state[index].is_decided = true;
            locks.set(index, Stage::None);
        }
        _ => return None,
    }

    for attempt in state.iter_mut().filter(|attempt| attempt.stages == [Stage::None; PARTITIONS]) {
        *attempt = Attempt::default();
    }

    // Normalise timestamps to ranks, so that equivalent states compare equal.
    let ages = state.iter().fold(1u32, |ages, attempt| ages | 1 << attempt.age);
    for attempt in state.iter_mut() {
        attempt.age = (ages & ((1 << attempt.age) - 1)).count_ones() as u8;
    }
    Some(state)
}
