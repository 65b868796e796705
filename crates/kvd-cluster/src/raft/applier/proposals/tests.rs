//! Drives a leader's applier without Raft, so that a test decides which batches are in flight and when they commit.

use std::sync::Arc;
use std::time::Duration;

use kvd_engine::{Config, Engine, Visibility};
use kvd_failpoints::{Fault, inject};
use kvd_journal::{LogEntry, SharedState};
use kvd_types::{Command, Key, Now, Revision, Set, Ttl};

use super::*;
use crate::protocol::control::ClusterMetadata;
use crate::protocol::entry::from_log;

/// The size of a value of which an entry holds only one.
const LARGE_BYTES: usize = ENTRY_BYTES * 2 / 3;

struct Leader {
    engine: Engine,
    applier: LogApplier,
}

impl Leader {
    fn start() -> Leader {
        let engine = Engine::open(Config { visibility: Visibility::WhenDurable, journal: true, ..Config::default() });
        let metadata = ClusterMetadata::default();
        let shared = SharedState { revision: Revision(0), note: metadata.to_bytes() };
        let applier = LogApplier::new(engine.clone(), Arc::default(), Revision(0), &shared, metadata, Box::new(|_| {}));

        let leader = Leader { engine, applier };
        let opening = leader.applier.prepare_leadership(1).entry([]);
        leader.commit(&[Proposal::new(opening, None)]).unwrap();
        leader
    }

    fn set(&self, name: &str, bytes: usize) {
        let set = Set::new(Key::new(name.as_bytes()).unwrap(), vec![0; bytes]);
        self.engine.execute(&mut self.engine.worker(), &Command::Set(set)).unwrap();
    }

    /// Writes a key for each name, and returns their batch.
    fn propose(&self, names: &[&str], bytes: usize) -> Vec<Proposal> {
        for name in names {
            self.set(name, bytes);
        }
        self.applier.next_batch(false).unwrap()
    }

    fn commit(&self, proposals: &[Proposal]) -> Result<(), String> {
        for proposal in proposals {
            let index = Revision(self.applier.applied() + 1);
            let entry = from_log(LogEntry { index, term: 1, encoded: proposal.encoded.clone() }).unwrap();
            self.applier.apply(&entry).map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Fails unless readers see exactly these of the keys `a`, `b` and `c`.
    fn expect_keys(&self, expected: &[&str]) -> Result<(), String> {
        let mut worker = self.engine.worker();
        let exists = |name: &&str| self.engine.get_with(&mut worker, name.as_bytes(), |found| found.is_some());
        let found: Vec<&str> = ["a", "b", "c"].into_iter().filter(exists).collect();
        ensure(found == expected, format!("expected the keys {expected:?}, found {found:?}"))
    }
}

fn ensure(holds: bool, violation: String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(violation) }
}

/// Asserts that a scenario passes, and that it fails with `bug` injected.
fn passes_and_detects(scenario: fn(Leader) -> Result<(), String>, bug: Fault) {
    scenario(Leader::start()).unwrap();

    inject(Some(bug));
    let outcome = scenario(Leader::start());
    inject(None);
    assert!(outcome.is_err(), "{bug:?} was not detected");
}

#[test]
fn overlapping_batches_become_visible_one_by_one() {
    let scenario = |leader: Leader| {
        let batches = [leader.propose(&["a"], 1), leader.propose(&["b"], 1), leader.propose(&["c"], 1)];
        leader.expect_keys(&[])?;

        for (batch, expected) in batches.iter().zip([&["a"][..], &["a", "b"], &["a", "b", "c"]]) {
            leader.commit(batch)?;
            leader.expect_keys(expected)?;
        }
        Ok(())
    };
    passes_and_detects(scenario, Fault::BatchAfterApplied);
}

#[test]
fn time_in_the_log_never_goes_back() {
    let scenario = |leader: Leader| {
        leader.set("a", 1);
        leader.engine.tick_to(Now::at(leader.engine.now().wall_ms() + 100));
        let mut proposals = leader.propose(&[], 0);
        proposals.extend(leader.propose(&["b", "c"], LARGE_BYTES));

        let time = |proposal: &Proposal| match ControlEntry::of(&proposal.encoded).unwrap() {
            ControlEntry::Round(batch) => batch.now_ms,
            _ => unreachable!("no commit has a mark"),
        };
        let times: Vec<u64> = proposals.iter().map(time).collect();
        ensure(times.len() == 3 && times.is_sorted(), format!("the entries have the times {times:?}"))
    };
    passes_and_detects(scenario, Fault::SplitEntriesAtReaderTime);
}

#[test]
fn stepping_down_discards_all_batches_in_flight() {
    let scenario = |leader: Leader| {
        let first = leader.propose(&["a"], 1);
        leader.propose(&["b"], 1);
        leader.propose(&["c"], 1);
        leader.applier.step_down();

        // The revisions of the discarded batches become visible with other contents.
        leader.commit(&first)?;
        for revision in [2, 3] {
            leader
                .engine
                .apply(&mut leader.engine.worker(), Revision(revision), &first[0].encoded.commits()[0].effects)
                .unwrap();
        }
        leader.engine.publish_committed(leader.engine.seal().1);
        leader.expect_keys(&["a"])
    };
    passes_and_detects(scenario, Fault::LaterBatchesKept);
}

#[test]
fn no_batch_follows_a_large_one() {
    let scenario = |leader: Leader| {
        let first = leader.propose(&["a"], BYTES_IN_FLIGHT_MAX / 2);
        ensure(leader.applier.may_overlap(), "half of the limit stops the next batch".to_owned())?;

        leader.propose(&["b"], BYTES_IN_FLIGHT_MAX / 2);
        ensure(!leader.applier.may_overlap(), "the bytes in flight are unbounded".to_owned())?;

        leader.commit(&first)?;
        ensure(leader.applier.may_overlap(), "a committed batch still counts".to_owned())
    };
    passes_and_detects(scenario, Fault::BytesInFlightUnbounded);
}

#[test]
fn a_transfer_waits_for_all_batches() {
    let leader = Leader::start();
    let lease = Set { ttl: Ttl::Ms(60_000), ..Set::new(Key::empty(), "") };
    leader.engine.execute(&mut leader.engine.worker(), &Command::Set(lease)).unwrap();
    leader.propose(&["a"], 1);
    assert!(leader.applier.may_overlap());

    leader.applier.time.freeze(Duration::from_secs(60));
    assert!(!leader.applier.may_overlap());
}

#[test]
fn followers_learn_of_a_split_batch_only_when_readers_see_it() {
    let leader = Leader::start();
    let before = leader.applier.last_applied();
    let proposals = leader.propose(&["a", "b", "c"], LARGE_BYTES);

    leader.commit(&proposals[..2]).unwrap();
    leader.expect_keys(&[]).unwrap();
    assert_eq!(leader.applier.last_applied(), before);

    // A follower shows every committed entry.
    leader.applier.step_down();
    leader.expect_keys(&["a", "b"]).unwrap();
    assert_eq!(leader.applier.last_applied().index, before.index + 2);
}
