//! Tests the snapshots and the commit queue of a cluster member, with a substitute for the Raft log.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use kvd_engine::{Config, Engine, Member, ReplicatedLog};
use kvd_journal::{Error, Policy, SharedState};
use kvd_testkit::disk::SimDisk;
use kvd_types::{Command, Key, Revision, Set};

use crate::durable::life::{open_with, options};

/// A log that gains no entries.
struct Log {
    applied: Revision,
    shared: SharedState,
    last_ignored: AtomicU64,
}

impl ReplicatedLog for Log {
    fn fits_quorum(&self, _: kvd_journal::Purpose) -> bool {
        true
    }

    fn is_quorum_full(&self) -> bool {
        false
    }

    fn wait_for_quorum_space(&self, _: u64) -> bool {
        unreachable!("every commit fits")
    }

    fn wait_for_space(&self) {}

    fn applied(&self) -> Revision {
        self.applied
    }

    fn last_ignored(&self) -> Revision {
        Revision(self.last_ignored.load(Ordering::Relaxed)) // Relaxed: the test has one thread
    }

    fn wait_committed(&self, _: Revision) -> Option<(Revision, SharedState)> {
        Some((self.applied, self.shared.clone()))
    }
}

fn open_member() -> Member {
    let disk = SimDisk::new();
    let options = options(Policy::Off);
    let (standalone, _) = open_with(Config::default(), &disk, options, 0, 1).unwrap();
    standalone.make_first_snapshot(&mut standalone.worker(), Bytes::from("note"), 0).unwrap();
    drop(standalone);

    Engine::recover_member(Config::default(), Arc::new(disk), options, 0, 1, &|_| {}).unwrap()
}

#[test]
fn queue_bytes_counts_commits_until_they_are_published_or_discarded() {
    let Member { engine, applied, shared, writer: _writer, .. } = open_member();
    engine.set_log(Arc::new(Log { applied, shared, last_ignored: AtomicU64::new(0) }));
    let queue_bytes = || engine.stats().totals.queue_bytes;
    let write = || {
        let set = Set::new(Key::new(b"key".to_vec()).unwrap(), vec![0; 1_000]);
        engine.execute(&mut engine.worker(), &Command::Set(set)).unwrap();
    };

    for _ in 0..3 {
        engine.become_leader();
        write();
        let commit_bytes = queue_bytes();
        assert!(commit_bytes > 1_000, "{commit_bytes}");

        let (_, first) = engine.seal_overlapping();
        write();
        let (_, second) = engine.seal_overlapping();
        write();
        assert_eq!(queue_bytes(), 3 * commit_bytes);

        engine.publish_committed(first);
        assert_eq!(queue_bytes(), 2 * commit_bytes);
        engine.discard_uncommitted(&mut engine.worker(), &second);
        assert_eq!(queue_bytes(), 0);
    }
}

#[test]
fn a_snapshot_fails_if_its_tail_would_contain_the_batch_of_a_deposed_leader() {
    let Member { engine, applied, shared, writer: _writer, .. } = open_member();
    let log = Arc::new(Log { applied, shared, last_ignored: AtomicU64::new(0) });
    engine.set_log(log.clone());

    let worker = &mut engine.worker();
    let mut snapshot_with_ignored_entry = |index: u64| {
        let mut run = engine.begin_snapshot(worker).unwrap().unwrap();
        log.last_ignored.store(index, Ordering::Relaxed); // Relaxed: the test has one thread
        while run.advance(worker, 1).unwrap() {}
        run.finish(0).map(|result| result.revision)
    };
    assert!(matches!(snapshot_with_ignored_entry(applied.0 + 1), Err(Error::LeadershipChanged)));
    assert_eq!(snapshot_with_ignored_entry(applied.0).unwrap(), applied);
}
