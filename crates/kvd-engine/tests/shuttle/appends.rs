//! Races the threads that append to the journal. No response may be released before a kill would keep its commit, and none may
//! wait forever.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvd_failpoints::Fault;
use kvd_journal::{Options, Policy, Recovery};
use kvd_testkit::disk::SimDisk;
use kvd_testkit::durability::Replica;
use kvd_types::{Epoch, Revision};
use shuttle::future::block_on;

use crate::client::spawn;
use crate::pipelines::open;
use crate::run::{catches, passes};

/// Returns the newest revision that a process would find after a kill at this moment.
fn recovered(disk: &SimDisk) -> Revision {
    let options = Options { epoch: Epoch(1), entropy: 2, segment_bytes: 16 << 10, policy: Policy::Off };
    let recovery = Recovery::open(Arc::new(disk.fork()), options).unwrap();
    recovery.load(&mut Replica::default()).unwrap().report().last
}

/// Two writers wait for their commits beside the appender and one flush with an fsync. One of them first tries to append.
fn responses_beside_an_appender_and_a_flush() {
    let disk = SimDisk::new();
    let engine = open(&disk);
    let is_stopped = Arc::new(AtomicBool::new(false));

    let writers = [(1, false), (2, true)].map(|(key, tries_append)| {
        let disk = disk.clone();
        spawn(&engine, move |client| {
            for value in 1..=2 {
                client.set(key, value);
                let position = client.worker.position();
                if tries_append {
                    client.engine.try_append(0);
                }

                block_on(client.engine.reached(position)).unwrap();
                assert!(recovered(&disk) >= position.revision(), "a released commit is not in the journal");
            }
        })
    });
    let flusher = spawn(&engine, |client| client.engine.sync().unwrap());
    let appender = spawn(&engine, {
        let is_stopped = Arc::clone(&is_stopped);
        move |client| {
            // Relaxed: shuttle runs all tasks on one OS thread.
            while !is_stopped.load(Ordering::Relaxed) {
                client.engine.sleep_until_append_is_wanted(Duration::from_secs(1));
                client.engine.append(0).unwrap();
            }
        }
    });

    for thread in writers.into_iter().chain([flusher]) {
        thread.join().unwrap();
    }
    is_stopped.store(true, Ordering::Relaxed); // Relaxed: shuttle runs all tasks on one OS thread
    engine.wake_appender();
    appender.join().unwrap();
}

#[test]
fn every_response_is_released_after_its_append() {
    passes(responses_beside_an_appender_and_a_flush);
}

#[test]
fn detects_release_before_the_append() {
    catches(Fault::ReleasedBeforeAppend, responses_beside_an_appender_and_a_flush);
}

#[test]
fn detects_check_before_waiter_registration() {
    catches(Fault::CheckedThenRegistered, responses_beside_an_appender_and_a_flush);
}
