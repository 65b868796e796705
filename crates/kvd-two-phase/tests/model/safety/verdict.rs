//! Checks the final state of a run: no locks or records remain, every write is atomic, and the responses are strictly
//! serialisable.

use super::case::Case;
use super::operation::{AT_FIRST, Values};
use super::state::{Coordinator, Phase, State};
use crate::PARTITIONS;
use crate::violation::Flaw;

/// Returns whether the operations not yet `placed` have an order that respects real time and explains all responses and
/// the final values.
fn has_order(case: &Case, end: &State, placed: u8, values: Values) -> bool {
    let mut remaining = (0..case.operations.len()).filter(|client| placed & 1 << client == 0).peekable();
    if remaining.peek().is_none() {
        return (0..PARTITIONS).all(|partition| values[partition] == end.partitions[partition].value);
    }

    remaining.filter(|client| end.after[*client] & !placed == 0).any(|client| {
        let operation = case.operations[client];
        let Coordinator { phase, read, .. } = end.coordinators[client];
        let changes = operation.run(values);
        let happens = || {
            has_order(
                case,
                end,
                placed | 1 << client,
                std::array::from_fn(|partition| changes[partition].unwrap_or(values[partition])),
            )
        };
        let does_not = || has_order(case, end, placed | 1 << client, values);

        match phase {
            Phase::Done => operation.partitions().all(|partition| read[partition] == values[partition]) && happens(),
            Phase::Unknown => happens() || does_not(),
            _ => does_not(),
        }
    })
}

/// Returns the violation in a terminal state, if there is one.
pub(super) fn check_final_state(case: &Case, end: &State) -> Option<Flaw> {
    let has_ended = |coordinator: &Coordinator| matches!(coordinator.phase, Phase::Done | Phase::Busy | Phase::Unknown);
    if end.partitions.iter().any(|partition| {
        !partition.records.is_empty()
            || !partition.participant.locks.is_empty()
            || !partition.participant.decisions.is_empty()
    }) {
        Some(Flaw::Leftover)
    } else if !end.coordinators[..case.operations.len()].iter().all(has_ended) {
        Some(Flaw::Unanswered)
    } else if end.applied_writes != end.decided_writes || end.applied_writes.iter().flatten().any(|times| *times > 1) {
        Some(Flaw::NotAtomic)
    } else if !has_order(case, end, 0, AT_FIRST) {
        Some(Flaw::NotSerialisable)
    } else {
        None
    }
}
