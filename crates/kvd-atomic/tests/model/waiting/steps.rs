//! The steps of a request: starting, acquiring locks, retrying after a rejection, and completing.

use super::case::{Bug, Case};
use super::locks::Locks;
use super::state::{Attempt, Stage, State};
use crate::PARTITIONS;

/// The timestamp of a new attempt. It is greater than every existing timestamp rank, and is still a valid bit index of
/// a `u32`.
const YOUNGEST: u8 = 31;

fn begin(age: u8, home: usize) -> Attempt {
    let mut attempt = Attempt { age, home: home as u8, ..Attempt::default() };
    attempt.stages[home] = Stage::Sent;
    attempt
}

/// Returns the state after attempt `one` takes its next step in `partition`, or `None` if it has no enabled step.
pub(super) fn step(case: &Case, mut state: State, one: usize, partition: usize) -> Option<State> {
    let (request, own, is_given_up) = (case.requests[one / 2], state[one], one.is_multiple_of(2));
    let parts = || (0..PARTITIONS).filter(|part| request.keys[*part] != 0);
    let is_home = own.home as usize == partition;
    let mut locks = Locks { case, state: &mut state, partition };
    match own.stages[partition] {
        Stage::None if is_given_up || own != Attempt::default() || partition != request.home => return None,
        Stage::None if request.is_plain() => {
            locks.state[one].age = YOUNGEST;
            locks.set(one, Stage::Waiting);
        }
        Stage::None => state[one] = begin(YOUNGEST, partition),
        Stage::Sent => locks.set(one, Stage::Queued),
        Stage::Running => locks.set(one, Stage::None),
        // The abort arrives. A prepare that arrived after its abort stays queued, and queries the status only once it
        // is granted.
        Stage::Held | Stage::Refused if is_given_up => locks.set(one, Stage::None),
        // To keep the model finite, the abort messages of the previous attempt are delivered before the current attempt
        // is abandoned.
        Stage::Refused => {
            parts().for_each(|partition| Locks { case, state: &mut state, partition }.set(one - 1, Stage::None));
            state[one - 1] = state[one];
            state[one - 1].stages[partition] = Stage::None;
            let meeting = parts().next().filter(|first| !own.is_retry && *first != request.home);
            let age = if case.bug == Bug::NewAge { YOUNGEST } else { own.age };
            state[one] = Attempt { is_retry: true, ..begin(age, meeting.unwrap_or(partition)) };
        }
        // A release starts. As in locks.rs, this does not re-evaluate queued requests.
        Stage::Held if own.is_decided => state[one].stages[partition] = Stage::Ending,
        Stage::Held if is_home && parts().any(|part| own.stages[part] == Stage::None) => {
            parts().filter(|part| *part != partition).for_each(|part| state[one].stages[part] = Stage::Sent);
        }
        Stage::Held if is_home && parts().all(|part| own.stages[part] == Stage::Held) => {
            state[one].stages[partition] = Stage::Ending
        }
        Stage::Ending => {
            locks.state[one].is_decided = true;
            locks.set(one, Stage::None);
        }
        _ => return None,
    }
    for attempt in state.iter_mut().filter(|attempt| attempt.stages == [Stage::None; PARTITIONS]) {
        *attempt = Attempt::default();
    }
    // Normalise timestamps to ranks, so that equivalent states compare equal.
    let ages = state.iter().fold(1u32, |ages, attempt| ages | 1 << attempt.age);
    state.iter_mut().for_each(|attempt| attempt.age = (ages & ((1 << attempt.age) - 1)).count_ones() as u8);
    Some(state)
}
