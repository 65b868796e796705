//! Races readers with writers when commits are visible immediately. A multi-get or a view must return the state at its
//! revision, and each client's reads must be monotonic.

use kvd_engine::Visibility;
use kvd_failpoints::Fault;

use crate::client::{Client, Journal, open, spawn};
use crate::run::{catches, passes};

const X: u64 = 1;
const Y: u64 = 2;

/// Checks that a view opened after a get is at least as new as that get.
fn get_then_view() {
    let engine = open(Visibility::Immediate, 2);
    let writer = spawn(&engine, |client| {
        client.set(X, 1);
        client.set(X, 2);
        client.delete(X);
    });
    let reader = spawn(&engine, |client| {
        let (got, bound) = client.get_bounded(X);
        let view = client.engine.view().unwrap();
        let seen = client.look(&view, &[X]);
        assert!(view.revision().0 >= bound, "got {got:?}, then viewed {}", view.revision());
        seen
    });

    writer.join().unwrap();
    let seen = reader.join().unwrap();
    Journal::of(&engine).check(&seen);
}

/// Checks that a view's reads are repeatable during overwrites, deletes and maintenance.
fn view_beside_overwrite_and_delete() {
    let engine = open(Visibility::Immediate, 1);
    let writer = spawn(&engine, |client| {
        client.multi_set(&[(X, 1), (Y, 1)]);
        client.set(X, 2);
        client.delete(X);
        client.set(X, 3);
    });
    let reader = spawn(&engine, |client| {
        let mut seen = Vec::new();
        for _ in 0..2 {
            let view = client.engine.view().unwrap();
            seen.extend([client.look(&view, &[X, Y]), client.look(&view, &[Y, X])]);
            drop(view);
            client.maintain();
        }
        seen
    });

    writer.join().unwrap();
    let seen = reader.join().unwrap();
    let journal = Journal::of(&engine);
    for seen in &seen {
        journal.check(seen);
    }
}

/// Prunes a key's old versions using a list of pinned revisions that was collected before the key's newest versions
/// were written.
fn view_beside_late_settling() {
    let engine = open(Visibility::Immediate, 1);
    let mut client = Client::new(&engine);
    client.set(X, 1);
    let before = engine.view().unwrap();
    client.set(X, 2);
    drop(before);

    let cleaner = spawn(&engine, |client| client.maintain());
    let reader = spawn(&engine, |client| {
        client.set(X, 3);
        let view = client.engine.view().unwrap();
        client.set(X, 4);
        client.look(&view, &[X])
    });

    cleaner.join().unwrap();
    let seen = reader.join().unwrap();
    drop(client);
    Journal::of(&engine).check(&seen);
}

/// Checks that a reader that sees one key of a commit also sees all the others.
fn multi_set_is_one_step() {
    let engine = open(Visibility::Immediate, 1);
    let writer = spawn(&engine, |client| {
        client.multi_set(&[(X, 1), (Y, 1)]);
        client.multi_set(&[(Y, 2), (X, 2)]);
    });
    let reader = spawn(&engine, |client| {
        let revision = |found: Option<(u64, u64)>| found.map_or(0, |(_, revision)| revision);
        let x = revision(client.get(X));
        let y = revision(client.get(Y));
        assert!(x <= y, "X of commit {x} was seen, then Y of {y}");
        let x = revision(client.get(X));
        assert!(y <= x, "Y of commit {y} was seen, then X of {x}");
        client.multi_get(&[X, Y])
    });

    writer.join().unwrap();
    let seen = reader.join().unwrap();
    Journal::of(&engine).check_any(&seen);
}

/// Alternates X and Y so that one always exists. A multi-get must find at least one of them.
fn one_of_two_is_always_there() {
    let engine = open(Visibility::Immediate, 1);
    Client::new(&engine).set(X, 1);

    let writer = spawn(&engine, |client| {
        client.set(Y, 1);
        client.delete(X);
        client.set(X, 2);
        client.delete(Y);
        client.set(Y, 2);
        client.delete(X);
    });
    let reader = spawn(&engine, |client| [client.multi_get(&[Y, X]), client.multi_get(&[Y, X])]);

    writer.join().unwrap();
    let seen = reader.join().unwrap();
    for seen in &seen {
        assert!(seen.of(X).is_some() || seen.of(Y).is_some(), "both are missing");
    }
    let journal = Journal::of(&engine);
    for seen in &seen {
        journal.check_any(seen);
    }
}

/// Checks that a multi-get's results, including missing keys, match the revision that it reports.
fn multi_get_says_its_revision() {
    let engine = open(Visibility::Immediate, 1);
    let writer = spawn(&engine, |client| {
        client.set(X, 1);
        client.delete(X);
        client.multi_set(&[(X, 2), (Y, 2)]);
        client.multi_delete(&[X, Y]);
    });
    let reader = spawn(&engine, |client| [client.multi_get(&[X, Y]), client.multi_get(&[Y, X])]);

    writer.join().unwrap();
    let seen = reader.join().unwrap();
    let journal = Journal::of(&engine);
    for seen in &seen {
        journal.check(seen);
    }
}

/// Creates and deletes X between the two passes of a multi-get (an ABA case). Being absent in both passes does not
/// prove that X was absent in between.
fn absent_before_and_after() {
    let engine = open(Visibility::Immediate, 1);
    let writer = spawn(&engine, |client| {
        client.multi_set(&[(X, 1), (Y, 1)]);
        client.multi_delete(&[X]);
    });
    let reader = spawn(&engine, |client| client.multi_get(&[X, Y]));
    writer.join().unwrap();
    let seen = reader.join().unwrap();
    Journal::of(&engine).check(&seen);
}

/// Checks that one client's reads are monotonic across keys, with two concurrent writers.
fn what_a_client_sees_only_gets_newer() {
    let engine = open(Visibility::Immediate, 1);
    let first = spawn(&engine, |client| {
        client.set(X, 1);
        client.set(X, 2);
    });
    let second = spawn(&engine, |client| {
        client.set(Y, 1);
        client.get(X);
        client.set(Y, 2);
    });
    let reader = spawn(&engine, |client| {
        let y = client.get(Y);
        let x = client.get(X);
        let both = client.multi_get(&[X, Y]);
        (y, x, both)
    });

    first.join().unwrap();
    second.join().unwrap();
    let (y, x, both) = reader.join().unwrap();

    let journal = Journal::of(&engine);
    journal.check(&both);
    assert!(y.is_none_or(|(_, revision)| revision <= both.revision), "an earlier read saw a newer Y");
    assert!(x.is_none_or(|(_, revision)| revision <= both.revision), "an earlier read saw a newer X");
    assert!(y <= both.of(Y) && x <= both.of(X), "a key reverted to an older version");
}

#[test]
fn a_view_is_as_new_as_the_get_before_it() {
    passes(get_then_view);
}

#[test]
fn view_keeps_its_state_during_overwrites_and_deletes() {
    passes(view_beside_overwrite_and_delete);
}

#[test]
fn view_keeps_its_state_during_delayed_pruning() {
    passes(view_beside_late_settling);
}

#[test]
fn multi_key_commit_is_atomic() {
    passes(multi_set_is_one_step);
}

#[test]
fn multi_get_never_misses_both_of_two_alternating_keys() {
    passes(one_of_two_is_always_there);
}

#[test]
fn multi_get_reports_a_valid_revision() {
    passes(multi_get_says_its_revision);
}

#[test]
fn multi_get_notices_a_key_created_and_deleted_between_passes() {
    passes(absent_before_and_after);
}

#[test]
fn reads_of_one_client_are_monotonic() {
    passes(what_a_client_sees_only_gets_newer);
}

#[test]
fn detects_view_pinned_outside_the_sequencer() {
    catches(Fault::PinWithoutSeq, get_then_view);
}

#[test]
fn detects_view_pinned_outside_the_sequencer_by_lost_versions() {
    catches(Fault::PinWithoutSeq, view_beside_overwrite_and_delete);
}

#[test]
fn detects_version_pruned_using_stale_pins() {
    catches(Fault::NeedNotChecked, view_beside_overwrite_and_delete);
}

#[test]
fn detects_multi_get_with_a_single_pass() {
    catches(Fault::SingleCollect, one_of_two_is_always_there);
}

#[test]
fn detects_absence_compared_by_empty_slot() {
    catches(Fault::AbsentByEmptiness, absent_before_and_after);
}

#[test]
fn detects_commit_published_key_by_key() {
    catches(Fault::CommitKeyByKey, multi_set_is_one_step);
}

#[test]
fn detects_revision_published_outside_the_sequencer() {
    catches(Fault::RevisionOutsideSeq, what_a_client_sees_only_gets_newer);
}
