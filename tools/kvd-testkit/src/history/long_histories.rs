//! Runs both checkers on long, highly concurrent histories. These tests would hang if a checker scaled badly with the
//! length of the history.

use std::collections::HashMap;

use super::linearizable::{self, Condition, KeyOperation, Operation, WriteResult};
use super::serializable::{self, Kind, Mode, Outcome, Transaction};
use super::{Record, Version};

const PROCESSES: u64 = 8;

/// A deterministic pseudorandom number generator (SplitMix64).
struct SplitMix64(u64);

impl SplitMix64 {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (mixed ^ (mixed >> 31)) % bound
    }
}

/// Generates operations that take effect sequentially but whose intervals overlap across processes.
fn run<T>(count: u64, dice: &mut SplitMix64, mut take_effect: impl FnMut(&mut SplitMix64, u64) -> T) -> Vec<Record<T>> {
    let mut free = [0; PROCESSES as usize];
    let mut records = Vec::new();
    for turn in 1..=count {
        let process = (turn % PROCESSES) as usize;
        let effect = turn * 100;
        let invoked = effect - dice.below(effect - free[process]);
        let responded = effect + 1 + dice.below(100 * PROCESSES - 2);
        free[process] = responded;

        let operation = take_effect(dice, turn);
        records.push(Record { process: process as u32, invoked, responded: Some(responded), operation });
    }
    records
}

fn key_history(count: u64, keys: u64, tells_revisions: bool) -> Vec<Record<KeyOperation>> {
    let mut state: HashMap<u64, (u64, u64)> = HashMap::new();
    let mut last = 0;
    let mut history = run(count, &mut SplitMix64(1), |dice, turn| {
        let key = dice.below(keys);
        let kind = dice.below(20);
        if kind < 10 {
            let version =
                |&(value, revision): &(u64, u64)| Version { value, revision: tells_revisions.then_some(revision) };
            let found = state.get(&key).map(version);
            return KeyOperation { key, operation: Operation::Get { found, at_least: None } };
        }

        last += 1;
        let answer = WriteResult::Done { revision: tells_revisions.then_some(last) };
        let condition = Condition::Always;
        let operation = if kind == 10 && state.remove(&key).is_some() {
            Operation::Delete { condition, answer }
        } else {
            state.insert(key, (turn, last));
            Operation::Set { value: turn, condition, answer }
        };
        KeyOperation { key, operation }
    });

    // Drop an occasional response.
    for record in history.iter_mut().step_by(1_009) {
        record.responded = None;
    }
    history
}

fn transactions(count: u64, keys: u64, commits_only_one_key_at_once: bool) -> Vec<Record<Transaction>> {
    let mut state: HashMap<u64, Version> = HashMap::new();
    let mut torn: Vec<(u64, Version)> = Vec::new();
    let mut last = 0;
    run(count, &mut SplitMix64(2), |dice, turn| {
        let mut reads: Vec<(u64, Option<Version>)> = Vec::new();
        for _ in 0..1 + dice.below(4) {
            let key = dice.below(keys);
            if reads.iter().all(|(read, _)| *read != key) {
                reads.push((key, state.get(&key).copied()));
            }
        }

        // Apply the rest of the previous commit only after these reads, which makes it non-atomic.
        state.extend(torn.drain(..));

        let is_writer = dice.below(2) == 0;
        let mut outcome = Outcome::Committed { revision: None };
        let mut writes = Vec::new();
        let mut read_revision = None;
        if is_writer {
            last += 1;
            outcome = Outcome::Committed { revision: Some(last) };
            writes.extend(reads.iter().skip(1).map(|&(key, _)| (key, (dice.below(8) > 0).then_some(turn))));
            writes.push((dice.below(keys) + keys, Some(turn)));
            for (index, &(key, value)) in writes.iter().enumerate() {
                match value.map(|value| Version { value, revision: Some(last) }) {
                    Some(version) if commits_only_one_key_at_once && index > 0 => torn.push((key, version)),
                    Some(version) => drop(state.insert(key, version)),
                    None => drop(state.remove(&key)),
                }
            }
        } else if turn % 3 == 0 {
            read_revision = Some(last);
        }

        let mode = if read_revision.is_some() && !commits_only_one_key_at_once { Mode::View } else { Mode::OneShot };
        Transaction { mode, outcome, read_revision, reads, writes }
    })
}

#[test]
fn linearizability_checker_handles_100_000_operations() {
    let mut history = key_history(100_000, 30, false);
    linearizable::assert_linearizable(&history);
    linearizable::assert_linearizable(&key_history(20_000, 1, true));

    let last = history.iter().rposition(|record| matches!(record.operation.operation, Operation::Get { .. })).unwrap();
    let written = |record: &Record<KeyOperation>| match record.operation.operation {
        Operation::Set { value, .. } if record.operation.key == history[last].operation.key => Some(value),
        _ => None,
    };
    let old = history.iter().filter(|record| record.responded.is_some()).find_map(written).unwrap();
    history[last].operation.operation =
        Operation::Get { found: Some(Version { value: old, revision: None }), at_least: None };
    history[last].responded = Some(history[last].invoked + 1_000);

    assert_eq!(linearizable::check(&history).unwrap_err().operation, history[last]);
}

#[test]
fn serializability_checker_handles_20_000_transactions() {
    let mut history = transactions(20_000, 30, false);
    serializable::assert_serializable(&history);

    let two_reads =
        |record: &Record<Transaction>| record.operation.reads.iter().filter(|read| read.1.is_some()).count() > 1;
    let reader = history.iter().rposition(two_reads).unwrap();
    let (key, _) = *history[reader].operation.reads.iter().find(|read| read.1.is_some()).unwrap();
    let wrote = |record: &Record<Transaction>| record.operation.writes.iter().find(|write| write.0 == key)?.1;
    let old = Version { value: history.iter().find_map(wrote).unwrap(), revision: None };
    for read in history[reader].operation.reads.iter_mut().filter(|read| read.0 == key) {
        read.1 = Some(old);
    }

    assert!(serializable::check(&history).is_err());
}

#[test]
fn frequent_anomalies_are_reported_as_short_cycles() {
    let found = serializable::check(&transactions(20_000, 30, true)).unwrap_err();
    let cycles = found.0.iter().filter(|anomaly| anomaly.kind == Kind::ReadSkew || anomaly.kind == Kind::LostUpdate);
    assert!(cycles.clone().count() > 0, "{found}");
    assert!(cycles.map(|anomaly| anomaly.transactions.len()).all(|length| length <= 3), "{found}");
}
