//! Model checking of the cross-partition commit protocol under message loss, leader changes and concurrent writes.
//!
//! The protocol guarantees that writes are atomic, that responses are strictly serialisable, and that no request waits
//! forever. These tests explore every state of small cases. They run two models rather than the crate's code, so update
//! the models whenever the protocol changes.

mod graph;
mod safety;
mod violation;
mod waiting;

use violation::{Flaw, Violation};

/// The largest number of partitions that any case uses.
const PARTITIONS: usize = 3;

#[track_caller]
fn assert_sound(name: &str, outcome: Result<(), Violation>) {
    if let Err(Violation { flaw, evidence }) = outcome {
        panic!("{name}: {flaw:?}\n{evidence}");
    }
}

#[track_caller]
fn assert_found(name: &str, outcome: Result<(), Violation>, expected: Flaw) {
    let Err(Violation { flaw, evidence }) = outcome else {
        panic!(
            "{name}: the search did not detect the injected \
         bug"
        )
    };
    assert_eq!(flaw, expected, "{name}\n{evidence}");
}

#[test]
fn operations_are_atomic_and_strictly_serialisable_in_small_cases() {
    for case in safety::cases::small() {
        assert_sound(case.name, safety::explore(&case));
    }
}

#[test]
fn every_injected_bug_is_detected() {
    for (case, flaw) in safety::cases::injected_bugs() {
        assert_found(case.name, safety::explore(&case), flaw);
    }
    for (case, flaw) in waiting::cases::injected_bugs() {
        assert_found(case.name, waiting::explore(&case), flaw);
    }
}

#[test]
fn lock_rules_are_free_of_deadlock_and_starvation() {
    for case in waiting::cases::small() {
        assert_sound(case.name, waiting::explore(&case));
    }
}

#[test]
#[ignore = "takes minutes without optimisation: make models"]
fn guarantees_hold_in_large_cases() {
    for case in safety::cases::large() {
        assert_sound(case.name, safety::explore(&case));
    }
    for case in waiting::cases::large() {
        assert_sound(case.name, waiting::explore(&case));
    }
}
