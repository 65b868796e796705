//! Builders for small transaction histories, and tests of the anomaly reports.

mod anomalies;
mod correct;
mod properties;

use super::*;

/// Returns an empty, committed one-shot transaction.
fn tx(process: u32, invoked: u64, responded: u64) -> Record<Transaction> {
    let outcome = Outcome::Committed { revision: None };
    let operation =
        Transaction { mode: Mode::OneShot, outcome, read_revision: None, reads: Vec::new(), writes: Vec::new() };
    Record { process, invoked, responded: Some(responded), operation }
}

/// Builder methods for transaction records.
trait RecordBuilder: Sized {
    fn with(self, change: impl FnOnce(&mut Record<Transaction>)) -> Self;

    fn mode(self, mode: Mode) -> Self {
        self.with(|record| record.operation.mode = mode)
    }

    fn claims(self, revision: u64) -> Self {
        self.with(|record| record.operation.read_revision = Some(revision))
    }

    fn read(self, key: u64, value: u64) -> Self {
        self.with(|record| record.operation.reads.push((key, Some(Version { value, revision: None }))))
    }

    fn read_at(self, key: u64, value: u64, revision: u64) -> Self {
        self.with(|record| record.operation.reads.push((key, Some(Version { value, revision: Some(revision) }))))
    }

    fn absent(self, key: u64) -> Self {
        self.with(|record| record.operation.reads.push((key, None)))
    }

    fn write(self, key: u64, value: u64) -> Self {
        self.with(|record| record.operation.writes.push((key, Some(value))))
    }

    fn delete(self, key: u64) -> Self {
        self.with(|record| record.operation.writes.push((key, None)))
    }

    fn commit(self, revision: u64) -> Self {
        self.with(|record| record.operation.outcome = Outcome::Committed { revision: Some(revision) })
    }

    fn aborted(self) -> Self {
        self.with(|record| record.operation.outcome = Outcome::Aborted)
    }

    fn unknown(self) -> Self {
        self.with(|record| record.operation.outcome = Outcome::Unknown)
    }

    fn lost(self) -> Self {
        self.with(|record| record.responded = None)
    }
}

impl RecordBuilder for Record<Transaction> {
    fn with(mut self, change: impl FnOnce(&mut Record<Transaction>)) -> Self {
        change(&mut self);
        self
    }
}

/// Returns a transaction that initializes keys 1 and 2.
fn both(responded: u64) -> Record<Transaction> {
    tx(0, 1, responded).write(1, 10).write(2, 20).commit(1)
}

#[test]
fn cycle_report_explains_each_edge() {
    let history = [
        both(2),
        tx(1, 3, 90).delete(1).commit(7),
        tx(2, 5, 6).absent(1).read(2, 20),
        tx(3, 10, 12).mode(Mode::View).read_at(1, 10, 1),
    ];

    let found = check(&history).unwrap_err();
    assert_eq!(
        found.to_string(),
        "G-single-realtime (stale read)
  T1 = process 3 [10..12] view, committed; read 1 = 10 @ 1
  T2 = process 1 [3..90] one-shot, committed @ 7; deleted 1
  T3 = process 2 [5..6] one-shot, committed; read 1 absent; read 2 = 20
  T1 before T2: T1 read 1 = 10 @ 1, before T2 deleted 1 (rw)
  T2 before T3: T2 deleted 1, which T3 saw (wr)
  T3 before T1: it responded at 6, before T1 was invoked at 10 (realtime)
"
    );
    assert_eq!(found.0[0].transactions, [3, 1, 2]);
    assert_eq!(found.0[0].orders, [Order::Realtime]);
}

#[test]
fn reported_cycle_is_minimal() {
    let mut history = vec![both(2), tx(1, 3, 4).write(1, 11).commit(2)];
    history.extend((5..50).map(|turn| tx(2, turn * 2, turn * 2 + 1).read(1, 11)));
    history.push(tx(3, 200, 201).read(1, 10));
    let found = check(&history).unwrap_err();
    assert_eq!(found.0[0].transactions, [history.len() - 1, 1], "{found}");
}

#[test]
#[should_panic(expected = "10 is written to 1 by two transactions")]
fn duplicate_values_panic() {
    drop(check(&[both(2), tx(1, 3, 4).write(1, 10).commit(2)]));
}
