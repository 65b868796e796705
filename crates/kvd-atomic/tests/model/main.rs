//! A write across partitions meets lost messages, new leaders and other writes, in any order.
//! The protocol promises that the write happens wholly or not at all, that all answers fit one order, and that no request waits
//! for ever. These tests visit every state of small cases to check that. They run two models of the protocol, not the crate's
//! code: whoever changes the protocol changes the models too.

mod graph;
mod safety;
mod violation;
mod waiting;

use violation::{Flaw, Violation};

/// No case needs more partitions.
const PARTITIONS: usize = 3;

#[track_caller]
fn assert_sound(name: &str, outcome: Result<(), Violation>) {
    if let Err(Violation { flaw, evidence }) = outcome {
        panic!("{name}: {flaw:?}\n{evidence}");
    }
}

#[track_caller]
fn assert_found(name: &str, outcome: Result<(), Violation>, expected: Flaw) {
    let Err(Violation { flaw, evidence }) = outcome else { panic!("{name}: the search has missed the mistake") };
    assert_eq!(flaw, expected, "{name}\n{evidence}");
}

#[test]
fn operations_are_atomic_and_strictly_serialisable_in_small_cases() {
    for case in safety::cases::small() {
        assert_sound(case.name, safety::explore(&case));
    }
}

#[test]
fn every_planted_mistake_is_found() {
    for (case, flaw) in safety::cases::planted() {
        assert_found(case.name, safety::explore(&case), flaw);
    }
    for (case, flaw) in waiting::cases::planted() {
        assert_found(case.name, waiting::explore(&case), flaw);
    }
}

#[test]
fn the_waiting_rules_give_every_request_its_turn() {
    for case in waiting::cases::small() {
        assert_sound(case.name, waiting::explore(&case));
    }
}

#[test]
#[ignore = "takes minutes without optimisation: make models"]
fn the_promises_hold_in_large_cases() {
    for case in safety::cases::large() {
        assert_sound(case.name, safety::explore(&case));
    }
    for case in waiting::cases::large() {
        assert_sound(case.name, waiting::explore(&case));
    }
}
