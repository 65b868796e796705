//! Each mistake that is planted into this crate is found by the test that is there for it.

use kvd_journal::{Fault, inject};
use kvd_testkit::crash::explore;

use crate::crash;
use crate::replicated::Member;
use crate::run::Workload;

/// Images after which a mistake counts as missed.
const IMAGES: u64 = 100_000;

/// The crash test finds it, and says this.
fn found_by_crashes(bug: Fault, expected: &[&str]) {
    inject(Some(bug));
    let found = explore::<Workload>(1, IMAGES).expect_err("the mistake is found");
    assert!(expected.iter().any(|text| found.contains(text)), "{bug:?} shows itself otherwise: {found}");
}

#[test]
fn acknowledging_before_the_sync_is_found() {
    found_by_crashes(Fault::DurableBeforeSync, &["was acknowledged", "before the snapshot of"]);
}

#[test]
fn refusing_whatever_has_a_valid_record_behind_it_is_found() {
    found_by_crashes(Fault::NaiveTail, &["recovery refuses"]);
}

#[test]
fn a_segment_before_the_old_one_is_synced_is_found() {
    found_by_crashes(Fault::SegmentTooEarly, &["recovery refuses"]);
}

#[test]
fn revisions_without_a_jump_are_found() {
    found_by_crashes(Fault::NoJump, &["revisions go on after"]);
}

#[test]
fn a_tail_that_is_not_copied_is_found() {
    found_by_crashes(Fault::TailStays, &["recovery refuses", "was acknowledged"]);
}

#[test]
fn a_start_behind_a_segment_that_was_only_seen_is_found() {
    inject(Some(Fault::SeenNameTrusted));
    let found = crash::kill_then_cut().expect_err("the mistake is found");
    assert!(found.contains("are missing"), "{found}");
}

#[test]
fn an_end_that_was_taken_back_and_stands_is_found() {
    inject(Some(Fault::SuffixStays));
    let found = explore::<Member>(1, IMAGES).expect_err("the mistake is found");
    let expected = ["is read, not", "durable, cut to", "comes next"];
    assert!(expected.iter().any(|text| found.contains(text)), "{found}");
}

#[test]
fn a_vote_that_goes_with_its_segment_is_found() {
    inject(Some(Fault::VoteStays));
    let found = explore::<Member>(1, IMAGES).expect_err("the mistake is found");
    assert!(found.contains("the vote is"), "{found}");
}

#[test]
fn a_snapshot_before_its_end_is_durable_is_found() {
    found_by_crashes(Fault::SnapshotTooEarly, &["before the snapshot of"]);
}

#[test]
fn a_purge_before_the_snapshot_has_its_name_is_found() {
    inject(Some(Fault::SnapshotNameNotSynced));
    let found = crash::purge_then_cut().expect_err("the mistake is found");
    assert!(found.contains("are missing"), "{found}");
}

#[test]
fn a_purge_that_relies_on_a_snapshot_that_was_only_seen_is_found() {
    inject(Some(Fault::SeenSnapshotTrusted));
    let found = crash::fail_then_purge_then_cut().expect_err("the mistake is found");
    assert!(found.contains("are missing"), "{found}");
}

#[test]
fn a_snapshot_without_its_tail_is_found() {
    found_by_crashes(Fault::NoTail, &["snapshots are damaged"]);
}
