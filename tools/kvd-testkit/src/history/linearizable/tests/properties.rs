//! Property tests of the linearizability checker. It must accept correct histories, reject corrupted ones, and agree
//! with a brute-force search on small ones.

use std::collections::HashMap;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use super::*;

/// A random operation: its kind, whether the response includes the revision, whether the response is lost, and how far
/// its interval extends before and after its linearization point.
type Draft = (u8, bool, bool, u64, u64);

/// Executes the operations on a correct store, at times that are multiples of 10, and returns the history.
fn execute(drafts: &[Draft]) -> Vec<Record<KeyOperation>> {
    let mut current: Option<(u64, u64)> = None;
    let mut last = 0u64;
    let mut history = Vec::new();
    for (&(kind, reports_revision, is_lost, before, after), at) in
        drafts.iter().zip((0..).map(|turn| 1_000 + turn * 10))
    {
        let value = at;
        let mut commit = || {
            last += 1;
            WriteResult::Done { revision: reports_revision.then_some(last) }
        };
        let operation = match (kind % 8, current) {
            (0..4, _) => {
                let found =
                    current.map(|(value, revision)| Version { value, revision: reports_revision.then_some(revision) });
                Operation::Get { found, at_least: (kind > 127).then_some(last) }
            }
            (4, Some(_)) => Operation::Set { value, condition: Condition::Absent, answer: WriteResult::Refused },
            (4, None) => Operation::Set { value, condition: Condition::Absent, answer: commit() },
            (5, Some((_, revision))) => {
                Operation::Set { value, condition: Condition::Revision(revision), answer: commit() }
            }
            (6, None) => Operation::Delete { condition: Condition::Always, answer: WriteResult::Refused },
            (6, Some(_)) => Operation::Delete { condition: Condition::Always, answer: commit() },
            _ => Operation::Set { value, condition: Condition::Always, answer: commit() },
        };

        match operation {
            Operation::Set { value, answer: WriteResult::Done { .. }, .. } => current = Some((value, last)),
            Operation::Delete { answer: WriteResult::Done { .. }, .. } => current = None,
            _ => {}
        }
        history.push(op(at - before, if is_lost { LOST } else { at + after }, operation));
    }
    history
}

fn drafts(count: std::ops::Range<usize>, reach: u64) -> impl Strategy<Value = Vec<Draft>> {
    vec((any::<u8>(), any::<bool>(), proptest::bool::weighted(0.03), 0..reach, 0..reach), count)
}

/// Checks linearizability by trying every order. Does not support revision conditions.
fn brute_force(history: &[Record<KeyOperation>]) -> bool {
    fn extend(history: &[Record<KeyOperation>], order: &mut Vec<usize>) -> bool {
        let is_remaining = |index: &usize| !order.contains(index);
        let remaining: Vec<usize> = (0..history.len()).filter(is_remaining).collect();
        if remaining.iter().all(|&index| history[index].responded.is_none()) && explains(history, order) {
            return true;
        }

        let first_end = remaining.iter().filter_map(|&index| history[index].responded).min().unwrap_or(u64::MAX);
        remaining.into_iter().filter(|&index| history[index].invoked <= first_end).any(|index| {
            order.push(index);
            let found = extend(history, order);
            order.pop();
            found
        })
    }
    extend(history, &mut Vec::new())
}

fn explains(history: &[Record<KeyOperation>], order: &[usize]) -> bool {
    // First check the results and collect the revision of each version. Then check that the revisions increase.
    let mut current = None;
    let mut revisions: HashMap<usize, u64> = HashMap::new();
    for &index in order {
        let is_lost = history[index].responded.is_none();
        let mut learn = |writer, revision: Option<u64>| {
            revision.is_none_or(|revision| *revisions.entry(writer).or_insert(revision) == revision)
        };
        let is_right = match history[index].operation.operation {
            Operation::Get { .. } if is_lost => true,
            Operation::Get { found, .. } => match (found, current) {
                (Some(version), Some((value, writer))) => version.value == value && learn(writer, version.revision),
                (found, current) => found.is_none() && current.is_none(),
            },
            Operation::Set { value, condition, answer } => {
                let holds = match condition {
                    Condition::Absent => current.is_none(),
                    Condition::Exists => current.is_some(),
                    _ => true,
                };
                current = if holds { Some((value, index)) } else { current };
                match answer {
                    _ if is_lost => true,
                    WriteResult::Done { revision } => holds && learn(index, revision),
                    WriteResult::Refused => !holds,
                }
            }
            Operation::Delete { answer, .. } => {
                let holds = current.is_some();
                current = None;
                match answer {
                    _ if is_lost => true,
                    WriteResult::Done { revision } => holds && learn(index, revision),
                    WriteResult::Refused => !holds,
                }
            }
        };
        if !is_right {
            return false;
        }
    }

    let mut floor = 0;
    order.iter().all(|&index| match history[index].operation.operation {
        Operation::Get { at_least, .. } => {
            if history[index].responded.is_some() {
                floor = floor.max(at_least.unwrap_or(0));
            }
            true
        }
        _ => {
            let revision = revisions.get(&index).copied().unwrap_or(floor + 1);
            let is_later = revision > floor;
            floor = if revisions.contains_key(&index) { revision } else { floor };
            is_later
        }
    })
}

/// Generates operations with arbitrary results. Values and revisions come from small ranges, so many histories are
/// valid.
fn arbitrary_operation() -> impl Strategy<Value = Operation> {
    let revision = || proptest::option::weighted(0.3, 1..5u64);
    let done = || revision().prop_map(|revision| WriteResult::Done { revision });
    let answer = || prop_oneof![3 => done(), 1 => Just(WriteResult::Refused)];
    let condition =
        prop_oneof![4 => Just(Condition::Always), 1 => Just(Condition::Absent), 1 => Just(Condition::Exists)];
    let version = (1..4u64, revision()).prop_map(|(value, revision)| Version { value, revision });
    let found = proptest::option::weighted(0.7, version);

    prop_oneof![
        4 => (found, revision()).prop_map(|(found, at_least)| Operation::Get { found, at_least }),
        3 => (1..4u64, condition, answer()).prop_map(|(value, condition, answer)| {
            Operation::Set { value, condition, answer }
        }),
        1 => answer().prop_map(|answer| Operation::Delete { condition: Condition::Always, answer }),
    ]
}

proptest! {
    #[test]
    fn correct_histories_are_accepted(drafts in drafts(0..120, 60)) {
        let history = execute(&drafts);
        prop_assert!(check(&history).is_ok(), "{}", check(&history).unwrap_err());
    }

    #[test]
    fn stale_read_is_rejected(drafts in drafts(20..60, 40), pick in any::<Index>()) {
        let mut history = execute(&drafts);
        let writes: Vec<_> = history.iter().filter_map(|record| match record.operation.operation {
            Operation::Set { value, answer: WriteResult::Done { .. }, .. } => Some((record.invoked, record.responded?, value)),
            _ => None,
        }).collect();
        let is_overwritten = |end: u64| writes.iter().any(|&(invoked, ..)| invoked > end);
        let stale: Vec<_> = writes.iter().filter(|&&(_, responded, _)| is_overwritten(responded)).collect();
        prop_assume!(!stale.is_empty());

        let &&(_, _, value) = pick.get(&stale);
        history.push(op(90_000, 90_001, get(value)));
        prop_assert!(check(&history).is_err());
    }

    #[test]
    fn correct_value_with_wrong_revision_is_rejected(drafts in drafts(20..60, 40), pick in any::<Index>()) {
        let mut history = execute(&drafts);
        let written: Vec<u64> = history.iter().filter_map(|record| match record.operation.operation {
            Operation::Set { value, answer: WriteResult::Done { revision: Some(_) }, .. }
                if record.responded.is_some() =>
            {
                Some(value)
            }
            _ => None,
        }).collect();
        let mut versions: Vec<&mut Version> = history.iter_mut().filter(|record| record.responded.is_some()).filter_map(|record| {
            match &mut record.operation.operation {
                Operation::Get { found: Some(version), .. } => Some(version),
                _ => None,
            }
        }).filter(|version| version.revision.is_some() && written.contains(&version.value)).collect();

        prop_assume!(!versions.is_empty());
        let at = pick.index(versions.len());
        *versions[at].revision.as_mut().unwrap() += 1;
        prop_assert!(check(&history).is_err());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn search_agrees_with_brute_force(
        drafts in vec((arbitrary_operation(), proptest::bool::weighted(0.15), 0..30u64, 0..30u64), 0..7),
    ) {
        let turns = drafts.into_iter().zip((0..).map(|turn| 100 + turn * 10));
        let history: Vec<_> = turns.map(|((operation, is_lost, before, after), at)| {
            op(at - before, if is_lost { LOST } else { at + after }, operation)
        }).collect();
        prop_assert_eq!(check(&history).is_ok(), brute_force(&history), "{}", history.iter().map(|record| {
            format!("{record}\n")
        }).collect::<String>());
    }
}
