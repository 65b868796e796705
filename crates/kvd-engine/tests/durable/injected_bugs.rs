//! Checks that the crash tests detect each injected durability bug.

use kvd_failpoints::{Fault, inject};
use kvd_testkit::crash::explore;

use crate::durable::life::Workload;

/// The number of crash images after which a bug counts as undetected.
const IMAGES: u64 = 50_000;

/// Asserts that the crash test detects `bug` with a message that contains one of the `expected` texts.
fn found(bug: Fault, expected: &[&str]) {
    inject(Some(bug));
    let found = explore::<Workload>(1, IMAGES).expect_err("the injected bug must be detected");
    assert!(expected.iter().any(|text| found.contains(text)), "unexpected symptom of {bug:?}: {found}");
}

#[test]
fn detects_rejection_sent_before_fsync() {
    found(Fault::RefusedAtOnce, &["was acknowledged"]);
}

#[test]
fn detects_transaction_begin_sent_before_fsync() {
    found(Fault::BeginAtOnce, &["was acknowledged"]);
}

#[test]
fn detects_sweep_missing_from_the_journal() {
    found(Fault::SweepNotJournalled, &["and should be absent"]);
}

#[test]
fn detects_watch_delivery_before_fsync() {
    found(Fault::WatchedBeforeSync, &["was acknowledged"]);
}

#[test]
fn detects_snapshot_finished_before_its_tail_is_durable() {
    found(Fault::SnapshotNotSynced, &["before the snapshot of"]);
}

#[test]
fn detects_snapshot_without_older_versions() {
    found(Fault::SnapshotWithoutPast, &["the history of"]);
}

#[test]
fn detects_replay_in_file_order() {
    found(Fault::ReplayedInFileOrder, &["the history of"]);
}

#[test]
fn detects_commit_larger_than_its_reservation() {
    found(
        Fault::ReservationNotChecked,
        &["has no disk space reservation", "a write was rejected: the journal has failed"],
    );
}

#[test]
fn detects_acknowledgement_before_fsync() {
    found(Fault::DurableBeforeSync, &["was acknowledged", "before the snapshot of"]);
}

#[test]
fn detects_missing_revision_jump() {
    found(Fault::NoJump, &["revisions go on after"]);
}

#[test]
fn detects_snapshot_without_its_tail() {
    found(Fault::NoTail, &["snapshots are damaged"]);
}
