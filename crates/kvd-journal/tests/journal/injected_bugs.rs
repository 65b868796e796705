//! Checks that the crash tests detect each bug injected into this crate.

use kvd_failpoints::{Fault, inject};
use kvd_testkit::crash::explore;

use crate::crash;
use crate::replicated::Member;
use crate::run::Workload;
use crate::shared::Node;

/// The number of crash images after which a bug counts as undetected.
const IMAGES: u64 = 100_000;

/// Asserts that the crash test detects `bug` with a message that contains one of the `expected` texts.
fn found_by_crashes(bug: Fault, expected: &[&str]) {
    inject(Some(bug));
    let found = explore::<Workload>(1, IMAGES).expect_err("the injected bug must be detected");
    assert!(expected.iter().any(|text| found.contains(text)), "unexpected symptom of {bug:?}: {found}");
}

#[test]
fn detects_acknowledgement_before_fsync() {
    found_by_crashes(Fault::DurableBeforeSync, &["was acknowledged", "before the snapshot of"]);
}

#[test]
fn detects_torn_tail_mistaken_for_damage() {
    found_by_crashes(Fault::NaiveTail, &["recovery failed"]);
}

#[test]
fn detects_rotation_before_the_old_segment_is_synced() {
    found_by_crashes(Fault::SegmentTooEarly, &["recovery failed"]);
}

#[test]
fn detects_missing_revision_jump() {
    found_by_crashes(Fault::NoJump, &["revisions go on after"]);
}

#[test]
fn detects_tail_that_is_not_copied() {
    found_by_crashes(Fault::TailStays, &["recovery failed", "was acknowledged"]);
}

#[test]
fn detects_reliance_on_an_unsynced_segment_name() {
    inject(Some(Fault::SeenNameTrusted));
    let found = crash::kill_then_cut().expect_err("the injected bug must be detected");
    assert!(found.contains("are missing"), "{found}");
}

#[test]
fn detects_truncated_entries_that_reappear() {
    inject(Some(Fault::SuffixStays));
    let found = explore::<Member>(1, IMAGES).expect_err("the injected bug must be detected");
    let expected = ["is read, not", "durable, cut to", "expected a batch of revision", "expected a record of revision"];
    assert!(expected.iter().any(|text| found.contains(text)), "{found}");
}

#[test]
fn detects_vote_lost_with_its_segment() {
    inject(Some(Fault::VoteStays));
    let found = explore::<Member>(1, IMAGES).expect_err("the injected bug must be detected");
    assert!(found.contains("the vote is"), "{found}");
}

#[test]
fn detects_snapshot_finished_before_its_tail_is_durable() {
    found_by_crashes(Fault::SnapshotTooEarly, &["before the snapshot of"]);
}

#[test]
fn detects_purge_before_the_snapshot_name_is_durable() {
    inject(Some(Fault::SnapshotNameNotSynced));
    let found = crash::purge_then_cut().expect_err("the injected bug must be detected");
    assert!(found.contains("are missing"), "{found}");
}

#[test]
fn detects_purge_that_relies_on_an_unsynced_snapshot() {
    inject(Some(Fault::SeenSnapshotTrusted));
    let found = crash::fail_then_purge_then_cut().expect_err("the injected bug must be detected");
    assert!(found.contains("are missing"), "{found}");
}

#[test]
fn detects_snapshot_without_its_tail() {
    found_by_crashes(Fault::NoTail, &["snapshots are damaged"]);
}

#[test]
fn detects_bugs_in_the_shared_journal() {
    let lost = ["were durable", "the vote is", "recovery failed"];
    for (bug, expected) in [
        (Fault::SharedNotSynced, &lost[..]),
        (Fault::ReplayNotSynced, &lost),
        (Fault::ReplayIntoAnySegment, &lost),
        (Fault::SharedHeaderNotSynced, &["recovery failed: the node's shared-journal"]),
    ] {
        inject(Some(bug));
        let found = explore::<Node>(1, IMAGES).expect_err(&format!("{bug:?} must be detected"));
        assert!(expected.iter().any(|text| found.contains(text)), "unexpected symptom of {bug:?}: {found}");
    }
}
