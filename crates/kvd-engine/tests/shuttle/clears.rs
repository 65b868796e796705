//! Races clears with all other operations. A clear is an ordinary commit, so the final contents and every read must
//! match a replay of the journal.

use kvd_engine::{Batch, Engine, Visibility};
use kvd_failpoints::Fault;
use kvd_types::{Condition, Error, Revision};

use crate::client::{Client, Found, Journal, open, open_with_two_far_apart, put, put_if, spawn};
use crate::run::{catches, passes};

const X: u64 = 1;
const Y: u64 = 2;

fn open_with_both(visibility: Visibility) -> (Engine, Vec<Batch>) {
    let engine = open(visibility, 1);
    Client::new(&engine).multi_set(&[(X, 1), (Y, 1)]);
    let (sealed, batches) = engine.seal();
    engine.make_visible(sealed);
    (engine, batches)
}

/// Runs a transaction that reads X and writes Y. Returns the value read and the commit's revision, or `None` on a
/// conflict.
fn update(client: &mut Client) -> Option<(Found, u64)> {
    let mut update = client.engine.update().unwrap();
    let read = client.read(&mut update, X);
    update.set(put(Y, 5)).unwrap();
    client.commit(update).map(|revision| (read, revision))
}

fn writes_beside_a_clear(visibility: Visibility) {
    let (engine, mut batches) = open_with_both(visibility);
    let writer = spawn(&engine, |client| {
        client.set(X, 2);
        client.multi_set(&[(X, 3), (3, 3), (Y, 3)]);
        client.delete(Y);
    });
    let updater = spawn(&engine, |client| [update(client), update(client)]);
    let clearer = spawn(&engine, |client| {
        let cleared = client.clear();
        client.set(4, 4);
        (cleared, client.engine.seal())
    });

    writer.join().unwrap();
    let updates = updater.join().unwrap();
    let ((at, deleted), (sealed, group)) = clearer.join().unwrap();
    engine.make_visible(sealed);
    batches.extend(group);

    let journal = Journal::after(&engine, batches);
    assert_eq!(deleted, journal.state(at - 1).len() as u64, "the number of cleared keys");
    for (read, revision) in updates.into_iter().flatten() {
        assert_eq!(
            read,
            journal.state(revision - 1).get(&X).copied(),
            "an update's reads must be valid at its \
             commit"
        );
    }
}

fn writes_beside_a_clear_seen_at_once() {
    writes_beside_a_clear(Visibility::Immediate);
}

fn writes_beside_a_clear_seen_when_durable() {
    writes_beside_a_clear(Visibility::WhenDurable);
}

/// Races sets with a clear. Each set must take effect in the order that the journal records.
fn a_set_beside_a_clear() {
    let (engine, batches) = open_with_both(Visibility::Immediate);
    let writer = spawn(&engine, |client| (client.set(X, 2), client.multi_set(&[(Y, 3), (3, 3)])));
    let clearer = spawn(&engine, |client| client.clear());
    writer.join().unwrap();
    clearer.join().unwrap();
    Journal::after(&engine, batches);
}

/// Checks that each reader sees one consistent state, from either before or after the clear.
fn reads_beside_a_clear(visibility: Visibility) {
    let (engine, mut batches) = open_with_both(visibility);
    let writer = spawn(&engine, |client| {
        client.set(X, 2);
        client.clear();
        let (sealed, group) = client.engine.seal();
        client.multi_set(&[(Y, 3), (3, 3)]);
        client.engine.make_visible(sealed);
        client.maintain();
        group
    });
    let viewer = spawn(&engine, |client| {
        let view = client.engine.view().unwrap();
        let first = client.look(&view, &[X, Y, 3]);
        let page = client.page(Some(&view));
        let seen = [first, client.look(&view, &[3, Y, X])];
        drop(view);
        client.maintain();
        (seen, page)
    });
    let reader = spawn(&engine, |client| {
        let (before, bound) = client.get_bounded(X);
        let seen = client.multi_get(&[X, Y, 3]);
        let page = client.page(None);
        assert!(bound <= seen.revision && seen.revision <= page.revision.0, "a client's reads must be monotonic");
        (before, seen, page)
    });

    batches.extend(writer.join().unwrap());
    let (views, viewed) = viewer.join().unwrap();
    let (x, seen, page) = reader.join().unwrap();

    let journal = Journal::after(&engine, batches);
    for seen in views.iter().chain([&seen]) {
        journal.check(seen);
    }
    journal.check_page(&viewed);
    journal.check_page(&page);
    assert!(x.is_none_or(|(_, revision)| revision <= seen.revision), "an earlier read saw a newer X");
}

fn reads_beside_a_clear_seen_at_once() {
    reads_beside_a_clear(Visibility::Immediate);
}

fn reads_beside_a_clear_seen_when_durable() {
    reads_beside_a_clear(Visibility::WhenDurable);
}

/// Races multi-gets with clears and re-inserts. A key reported missing must be missing at the reported revision.
fn absences_beside_clears() {
    let (engine, batches) = open_with_both(Visibility::Immediate);
    let writer = spawn(&engine, |client| {
        client.clear();
        client.multi_set(&[(X, 2), (Y, 2)]);
        client.clear();
    });
    let reader = spawn(&engine, |client| [client.multi_get(&[X, Y]), client.multi_get(&[Y, 3, X])]);
    writer.join().unwrap();
    let seen = reader.join().unwrap();

    let journal = Journal::after(&engine, batches);
    for seen in &seen {
        journal.check(seen);
    }
}

/// Checks that when a delete finds nothing, the key was missing at the reported revision.
fn a_delete_of_nothing_beside_a_clear() {
    let (engine, x, _) = open_with_two_far_apart();
    let writer = spawn(&engine, move |client| {
        client.clear();
        client.set(x, 1);
        client.set(X, 1);
    });
    let deleter = spawn(&engine, move |client| (client.delete(x), client.multi_delete(&[x])));
    writer.join().unwrap();
    let ((delete_revision, found), multi_delete_revision) = deleter.join().unwrap();

    let journal = Journal::of(&engine);
    if !found {
        assert_eq!(journal.state(delete_revision).get(&x), None, "there at revision {delete_revision}");
    }
    assert_eq!(journal.state(multi_delete_revision).get(&x), None, "there at revision {multi_delete_revision}");
}

/// Races two clears. Each removed key must be counted by exactly one of them.
fn clears_beside_each_other() {
    let (engine, batches) = open_with_both(Visibility::Immediate);
    let clear = || {
        spawn(&engine, |client| {
            let view = client.engine.view().unwrap();
            let cleared = client.clear();
            let seen = client.look(&view, &[X, Y, 3]);
            drop(view);
            client.maintain();
            (cleared, seen)
        })
    };

    let clears = [clear(), clear()];
    let writer = spawn(&engine, |client| client.multi_set(&[(Y, 2), (3, 2)]));
    let clears = clears.map(|clear| clear.join().unwrap());
    writer.join().unwrap();

    let journal = Journal::after(&engine, batches);
    for ((at, deleted), seen) in &clears {
        assert_eq!(*deleted, journal.state(at - 1).len() as u64, "the number of cleared keys");
        assert!(journal.state(*at).is_empty(), "a clear leaves nothing");
        journal.check(seen);
    }
}

/// Races a clear with closing the store. The clear must take effect completely or not at all.
fn a_clear_beside_the_close() {
    let (engine, mut batches) = open_with_both(Visibility::Immediate);
    let clearer = spawn(&engine, |client| client.execute(&kvd_types::Command::Clear).map(drop));
    let reader = spawn(&engine, |client| (client.get_once(X), client.get_once(Y)));
    engine.close();
    let cleared = clearer.join().unwrap();
    let (x, y) = reader.join().unwrap();

    batches.extend(engine.seal().1);
    let journal = Journal::replay(&batches);
    match cleared {
        Ok(()) => assert_eq!(engine.revision(), Revision(2)),
        Err(error) => {
            assert_eq!((error, engine.revision()), (Error::Closed, Revision(1)));
            assert!(x.is_some() && y.is_some(), "a rejected clear was visible");
        }
    }
    assert!(x.is_some() || y.is_none(), "Y was visible after X had been cleared");

    let mut client = Client::new(&engine);
    let last = engine.revision().0;
    assert_eq!(client.get_once(X), journal.state(last).get(&X).copied());
    assert_eq!(engine.stats().totals.keys, journal.state(last).len() as u64);
    client.maintain();
    assert_eq!(engine.stats().totals.history_bytes, 0);
}

/// Races a clear with a rehash, while a view reads the earlier state.
fn a_clear_beside_rekeying() {
    let (engine, batches) = open_with_both(Visibility::Immediate);
    Client::new(&engine).multi_set(&[(3, 1), (4, 1), (5, 1), (6, 1), (7, 1)]);

    let rekeyer = spawn(&engine, |client| {
        client.rekey();
        client.set(Y, 2);
    });
    let clearer = spawn(&engine, |client| {
        client.clear();
        client.multi_set(&[(X, 3), (8, 3)]);
    });
    let viewer = spawn(&engine, |client| {
        let view = client.engine.view().unwrap();
        let first = client.look(&view, &[X, Y, 3, 8]);
        let page = client.page(Some(&view));
        let seen = [first, client.look(&view, &[7, Y, 8, X]), client.multi_get(&[X, 8])];
        drop(view);
        (seen, page)
    });

    rekeyer.join().unwrap();
    clearer.join().unwrap();
    let (seen, page) = viewer.join().unwrap();

    let journal = Journal::after(&engine, batches);
    for seen in &seen {
        journal.check(seen);
    }
    journal.check_page(&page);
    assert_eq!(engine.stats().rekeyed, 1);

    Client::new(&engine).rekey();
    assert_eq!(engine.stats().rekeyed, 1, "a clear must not restore the fast hash");
}

#[test]
fn writes_during_a_clear_match_the_journal() {
    passes(writes_beside_a_clear_seen_at_once);
}

#[test]
fn writes_during_a_clear_match_the_journal_with_delayed_visibility() {
    passes(writes_beside_a_clear_seen_when_durable);
}

#[test]
fn a_set_comes_before_a_clear_or_after_it() {
    passes(a_set_beside_a_clear);
}

#[test]
fn reads_during_a_clear_are_consistent() {
    passes(reads_beside_a_clear_seen_at_once);
}

#[test]
fn reads_during_a_clear_are_consistent_with_delayed_visibility() {
    passes(reads_beside_a_clear_seen_when_durable);
}

#[test]
fn multi_get_during_clears_reports_a_valid_revision() {
    passes(absences_beside_clears);
}

#[test]
fn delete_reports_a_revision_at_which_its_key_was_missing() {
    passes(a_delete_of_nothing_beside_a_clear);
}

#[test]
fn each_cleared_key_is_counted_once() {
    passes(clears_beside_each_other);
}

#[test]
fn rejected_clear_has_no_effect() {
    passes(a_clear_beside_the_close);
}

#[test]
fn clear_and_rehash_can_run_concurrently() {
    passes(a_clear_beside_rekeying);
}

#[test]
fn detects_root_that_is_not_revalidated() {
    catches(Fault::RootNotChecked, a_set_beside_a_clear);
}

/// Checks that a delete which misses a key because of a clear reports at least the clear's revision.
fn a_delete_of_a_cleared_key() {
    let (engine, batches) = open_with_both(Visibility::WhenDurable);
    let clearer = spawn(&engine, |client| client.clear());
    let deleter = spawn(&engine, |client| client.delete(X));
    clearer.join().unwrap();
    let (revision, _) = deleter.join().unwrap();

    assert_eq!(Journal::after(&engine, batches).state(revision).get(&X), None, "there at revision {revision}");
}

/// Checks that a condition which fails because of a clear is reported only when that clear is visible.
fn a_condition_on_a_cleared_key() {
    let (engine, _) = open_with_both(Visibility::WhenDurable);
    let clearer = spawn(&engine, |client| client.clear());
    let writer = spawn(&engine, |client| {
        let is_rejected = client.try_set(put_if(X, 2, Condition::Exists)).is_err();
        is_rejected.then(|| client.worker.position().revision().0)
    });

    let (cleared_at, _) = clearer.join().unwrap();
    let awaited = writer.join().unwrap();
    assert!(awaited.is_none_or(|awaited| awaited >= cleared_at), "the error waits only for revision {awaited:?}");
}

#[test]
fn delete_of_a_cleared_key_waits_for_the_clear() {
    passes(a_delete_of_a_cleared_key);
}

#[test]
fn condition_on_a_cleared_key_waits_for_the_clear() {
    passes(a_condition_on_a_cleared_key);
}

#[test]
fn detects_replies_that_precede_their_clear() {
    catches(Fault::ClearNotAwaited, a_delete_of_a_cleared_key);
    catches(Fault::ClearNotAwaited, a_condition_on_a_cleared_key);
}
