//! Tests the snapshots of a cluster member, with a substitute for the Raft log.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use kvd_engine::{Config, Engine, Member, ReplicatedLog};
use kvd_journal::{Error, Policy, SharedState};
use kvd_testkit::disk::SimDisk;
use kvd_types::Revision;

use crate::durable::life::{open_with, options};

/// A log that gains no entries.
struct Log {
    applied: Revision,
    shared: SharedState,
    last_ignored: AtomicU64,
}

impl ReplicatedLog for Log {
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

#[test]
fn a_snapshot_fails_if_its_tail_would_contain_the_batch_of_a_deposed_leader() {
    let disk = SimDisk::new();
    let options = options(Policy::Off);
    let (standalone, _) = open_with(Config::default(), &disk, options, 0, 1).unwrap();
    standalone.make_first_snapshot(&mut standalone.worker(), Bytes::from("note"), 0).unwrap();
    drop(standalone);

    let Member { engine, applied, shared, writer: _writer, .. } =
        Engine::recover_member(Config::default(), Arc::new(disk), options, 0, 1, &|_| {}).unwrap();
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
