//! Each mistake that is planted where the store meets its disk is found by the test that is there for it.

use kvd_engine::{Fault, inject};
use kvd_testkit::crash::explore;

use crate::durable::life::Workload;

/// Images after which a mistake counts as missed.
const IMAGES: u64 = 50_000;

/// The crash test finds it, and says this.
fn found(bug: Fault, expected: &[&str]) {
    inject(Some(bug));
    let found = explore::<Workload>(1, IMAGES).expect_err("the mistake is found");
    assert!(expected.iter().any(|text| found.contains(text)), "{bug:?} shows itself otherwise: {found}");
}

/// The same for one of the journal's.
fn found_in_journal(bug: kvd_journal::Fault, expected: &[&str]) {
    kvd_journal::inject(Some(bug));
    let found = explore::<Workload>(1, IMAGES).expect_err("the mistake is found");
    assert!(expected.iter().any(|text| found.contains(text)), "{bug:?} shows itself otherwise: {found}");
}

#[test]
fn a_refusal_that_does_not_wait_is_found() {
    found(Fault::RefusedAtOnce, &["was acknowledged"]);
}

#[test]
fn a_begin_that_does_not_wait_is_found() {
    found(Fault::BeginAtOnce, &["was acknowledged"]);
}

#[test]
fn a_sweep_that_the_journal_does_not_know_of_is_found() {
    found(Fault::SweepNotJournalled, &["and should be absent"]);
}

#[test]
fn a_watch_that_is_ahead_of_the_disk_is_found() {
    found(Fault::WatchedBeforeSync, &["was acknowledged"]);
}

#[test]
fn a_snapshot_before_its_end_is_durable_is_found() {
    found(Fault::SnapshotNotSynced, &["before the snapshot of"]);
}

#[test]
fn a_snapshot_without_older_versions_is_found() {
    found(Fault::SnapshotWithoutPast, &["the history of"]);
}

#[test]
fn a_replay_by_the_order_of_files_is_found() {
    found(Fault::ReplayedByPlace, &["the history of"]);
}

#[test]
fn a_result_that_outgrows_its_room_is_found() {
    found(
        Fault::ReservationNotChecked,
        &["came without room of its own", "a write is refused: the journal has failed"],
    );
}

#[test]
fn acknowledging_before_the_sync_is_found() {
    found_in_journal(kvd_journal::Fault::DurableBeforeSync, &["was acknowledged", "before the snapshot of"]);
}

#[test]
fn revisions_without_a_jump_are_found() {
    found_in_journal(kvd_journal::Fault::NoJump, &["revisions go on after"]);
}

#[test]
fn a_snapshot_without_its_tail_is_found() {
    found_in_journal(kvd_journal::Fault::NoTail, &["snapshots are damaged"]);
}
