//! The cases for the safety model: small cases, large cases, and one case per injected bug.

use super::case::Fault::{Death, Deposed, Leader, Lease, Loss, Refusal, Twice};
use super::case::{Bug, Case, Fault};
use super::operation::Operation::{
    self, Add, Clear, Export, Get, ReadByHolds, ReadTwice, Rotate, Sum, Transfer, UnlatchedGet,
};
use crate::violation::Flaw;

const FORTH: Operation = Transfer(0, 1);
const BACK: Operation = Transfer(1, 0);
const ALL_FAULTS: [Fault; 9] = [Leader, Leader, Deposed, Loss, Loss, Twice, Lease, Death, Refusal];

fn case(name: &'static str, operations: &[Operation], faults: &[Fault]) -> Case {
    let faults_max = faults.len() as u8;
    Case {
        name,
        operations: operations.to_vec(),
        faults: faults.to_vec(),
        faults_max,
        attempts: 2,
        bug: Bug::None,
        meets_two_holds: false,
    }
}

fn any_faults(faults_max: u8, name: &'static str, operations: &[Operation]) -> Case {
    Case { faults_max, ..case(name, operations, &ALL_FAULTS) }
}

fn one_attempt(case: Case) -> Case {
    Case { attempts: 1, ..case }
}

fn with_bug(bug: Bug, name: &'static str, operations: &[Operation], faults: &[Fault], flaw: Flaw) -> (Case, Flaw) {
    (Case { bug, ..case(name, operations, faults) }, flaw)
}

pub(crate) fn small() -> Vec<Case> {
    vec![
        any_faults(1, "two transfers, money for one, any fault", &[FORTH, FORTH]),
        any_faults(1, "write skew: each reads what the other sets, any fault", &[Sum(0, 1), Sum(1, 0)]),
        any_faults(1, "three partitions, an add, any fault", &[Rotate, Add(2)]),
        any_faults(1, "a transfer, two gets without latches, any fault", &[FORTH, UnlatchedGet(0), UnlatchedGet(1)]),
        any_faults(2, "read twice, two adds, any two faults", &[ReadTwice(0, 1), Add(0), Add(1)]),
        one_attempt(case(
            "locking read, a transfer; leader change, two deposed-leader messages",
            &[ReadByHolds(0, 1), BACK],
            &[Leader, Deposed, Deposed],
        )),
    ]
}

pub(crate) fn large() -> Vec<Case> {
    vec![
        any_faults(2, "crossed transfers, any two faults", &[FORTH, BACK]),
        one_attempt(case(
            "crossed transfers, one attempt; a leader, deposed, lost, twice",
            &[FORTH, BACK],
            &[Leader, Deposed, Loss, Twice],
        )),
        any_faults(3, "a transfer, an add, any three faults", &[FORTH, Add(1)]),
        case("a transfer, an add; a leader, deposed, lost, twice", &[FORTH, Add(1)], &[Leader, Deposed, Loss, Twice]),
        any_faults(
            2,
            "a transfer, two gets without latches, any two faults",
            &[FORTH, UnlatchedGet(0), UnlatchedGet(1)],
        ),
        any_faults(2, "clear, two gets without latches, any two faults", &[Clear, UnlatchedGet(0), UnlatchedGet(1)]),
        any_faults(2, "a transfer, two gets, any two faults", &[FORTH, Get(0), Get(1)]),
        Case {
            meets_two_holds: true,
            ..case("an aborted lock is recovered together with a newer lock", &[FORTH, BACK], &[Leader, Leader])
        },
        one_attempt(any_faults(3, "three partitions, an add, one attempt, any three faults", &[Rotate, Add(2)])),
        one_attempt(any_faults(
            1,
            "a cycle: x y, y z, z x; one attempt, any fault",
            &[FORTH, Transfer(1, 2), Transfer(2, 0)],
        )),
        any_faults(2, "read twice, a transfer, any two faults", &[FORTH, ReadTwice(0, 1)]),
        any_faults(2, "clear, an add, any two faults", &[Clear, Add(0)]),
        one_attempt(any_faults(2, "clear, a transfer, one attempt, any two faults", &[Clear, BACK])),
        one_attempt(any_faults(2, "export, a transfer, one attempt, any two faults", &[BACK, Export])),
    ]
}

/// Returns one case per injected bug, with the violation that the bug must cause.
pub(crate) fn injected_bugs() -> Vec<(Case, Flaw)> {
    vec![
        with_bug(Bug::HoldRepeated, "HoldRepeated", &[FORTH, Add(1)], &[Twice, Loss], Flaw::NotAtomic),
        with_bug(Bug::NameUsedAgain, "NameUsedAgain", &[FORTH], &[Lease], Flaw::NotAtomic),
        with_bug(Bug::AnswerBeforeDecision, "AnswerBeforeDecision", &[FORTH], &[Leader], Flaw::NotSerialisable),
        with_bug(Bug::DropUnderWay, "DropUnderWay", &[FORTH], &[], Flaw::NotAtomic),
        with_bug(Bug::DeposedSaysDrop, "DeposedSaysDrop", &[FORTH], &[Leader, Deposed], Flaw::NotAtomic),
        with_bug(Bug::DeposedSaysReleased, "DeposedSaysReleased", &[FORTH], &[Leader, Deposed], Flaw::NotAtomic),
        with_bug(Bug::ForgottenEarly, "ForgottenEarly", &[Rotate], &[], Flaw::NotAtomic),
        with_bug(Bug::ComparedNotHeld, "ComparedNotHeld", &[Sum(0, 1), Sum(1, 0)], &[], Flaw::NotSerialisable),
        with_bug(Bug::PrimaryNotLocked, "PrimaryNotLocked", &[FORTH, Add(0)], &[], Flaw::NotSerialisable),
        with_bug(Bug::CheckPassesHolds, "CheckPassesHolds", &[FORTH, ReadTwice(0, 1)], &[], Flaw::NotSerialisable),
        with_bug(
            Bug::UnlatchedPassesHolds,
            "UnlatchedPassesHolds",
            &[FORTH, UnlatchedGet(1)],
            &[],
            Flaw::NotSerialisable,
        ),
        with_bug(Bug::DecideRepeated, "DecideRepeated", &[FORTH], &[Twice], Flaw::NotAtomic),
        with_bug(
            Bug::DecideUnconfirmed,
            "DecideUnconfirmed",
            &[ReadByHolds(0, 1), Add(0)],
            &[Leader, Deposed, Deposed],
            Flaw::NotSerialisable,
        ),
        with_bug(
            Bug::CheckUnconfirmed,
            "CheckUnconfirmed",
            &[ReadTwice(0, 1), Add(0)],
            &[Leader, Deposed, Deposed],
            Flaw::NotSerialisable,
        ),
        with_bug(Bug::NobodyAsks, "NobodyAsks", &[FORTH], &[Death], Flaw::Leftover),
    ]
}
