//! Races a rehash to the keyed hash with all other operations. No key may be lost or duplicated, reads must stay
//! consistent, and old versions must still be pruned after their keys have moved.

use kvd_engine::{Engine, Visibility};
use kvd_failpoints::Fault;
use kvd_types::{Command, Cursor, Error, Key, List, ListValues, Reply};

use crate::client::{Client, Journal, open, put, put_until, spawn};
use crate::run::{catches, passes};

const X: u64 = 1;
const Y: u64 = 2;
const STABLE: [u64; 6] = [1, 2, 3, 4, 5, 6];
const END_MS: u64 = 10;

fn open_with_stable_keys(visibility: Visibility) -> Engine {
    let engine = open(visibility, 1);
    Client::new(&engine).multi_set(&STABLE.map(|number| (number, 1)));
    engine
}

/// Makes commits of every kind to keys before, during and after the rehash moves them to the new table.
fn writes_beside_rekeying(visibility: Visibility) {
    let engine = open_with_stable_keys(visibility);
    let rekeyer = spawn(&engine, |client| client.rekey());
    let writer = spawn(&engine, |client| {
        client.set(X, 2);
        client.set(10, 1);
        client.delete(Y);
        client.multi_set(&[(3, 2), (11, 2), (Y, 2)]);
        client.multi_delete(&[4, 10, 99]);
    });
    let updater = spawn(&engine, |client| {
        let mut update = client.engine.update().unwrap();
        let read = client.read(&mut update, X);
        update.set(put(5, 5)).unwrap();
        let committed = client.commit(update);
        client.set(12, 5);
        committed.map(|revision| (read, revision))
    });

    rekeyer.join().unwrap();
    writer.join().unwrap();
    let updated = updater.join().unwrap();

    let journal = Journal::of(&engine);
    if let Some((read, revision)) = updated {
        assert_eq!(
            read,
            journal.state(revision - 1).get(&X).copied(),
            "an update's reads must be valid at its \
             commit"
        );
    }
}

fn writes_beside_rekeying_seen_at_once() {
    writes_beside_rekeying(Visibility::Immediate);
}

fn writes_beside_rekeying_seen_when_durable() {
    writes_beside_rekeying(Visibility::WhenDurable);
}

/// Checks that a key that always exists is always found, and that its reads are monotonic.
fn gets_beside_rekeying() {
    let engine = open_with_stable_keys(Visibility::Immediate);
    let rekeyer = spawn(&engine, |client| client.rekey());
    let writer = spawn(&engine, |client| (client.set(X, 2), client.multi_set(&[(X, 3), (10, 3)])));
    let reader = spawn(&engine, |client| {
        let x = [client.get_once(X), client.get_once(X), client.multi_get(&[Y, X]).of(X)];
        assert!(x.iter().all(Option::is_some), "a key that always exists was missing");
        assert!(x.is_sorted(), "a key reverted to an older version: {x:?}");
        for number in STABLE {
            assert!(client.get_once(number).is_some(), "k{number} always exists, and was missing");
        }
    });

    rekeyer.join().unwrap();
    writer.join().unwrap();
    reader.join().unwrap();
    Journal::of(&engine);
}

/// Checks views and multi-gets of keys that are created and deleted during the rehash.
fn states_beside_rekeying(visibility: Visibility) {
    let engine = open_with_stable_keys(visibility);
    let mut client = Client::new(&engine);
    let old_view = engine.view().unwrap();
    client.set(X, 2);
    client.delete(Y);

    let rekeyer = spawn(&engine, |client| client.rekey());
    let writer = spawn(&engine, |client| {
        client.multi_set(&[(X, 3), (Y, 3), (10, 3)]);
        client.multi_delete(&[X, 3]);
    });
    let reader = spawn(&engine, move |client| {
        let view = client.engine.view().unwrap();
        let seen = [
            client.look(&old_view, &[X, Y, 3, 10]),
            client.multi_get(&[X, Y, 3, 10]),
            client.look(&view, &[10, 3, Y, X]),
            client.look(&old_view, &[10, Y, X]),
        ];
        let pages = [client.page(Some(&view)), client.page(Some(&old_view)), client.page(None)];
        drop((view, old_view));
        client.maintain();
        (seen, pages)
    });

    rekeyer.join().unwrap();
    writer.join().unwrap();
    let (seen, pages) = reader.join().unwrap();
    drop(client);

    let journal = Journal::of(&engine);
    for seen in &seen {
        journal.check(seen);
    }
    for page in &pages {
        journal.check_page(page);
    }
}

fn states_beside_rekeying_seen_at_once() {
    states_beside_rekeying(Visibility::Immediate);
}

fn states_beside_rekeying_seen_when_durable() {
    states_beside_rekeying(Visibility::WhenDurable);
}

/// Lists all keys in small pages. A cursor from the old hash order must either be rejected or continue without gaps and
/// duplicates.
fn walk(client: &mut Client) -> Result<Vec<Key<'static>>, Error> {
    let mut keys = Vec::new();
    let mut cursor: Option<Cursor> = None;
    loop {
        let list = List { prefix: Key::new(b"").unwrap(), limit: 2, cursor, values: ListValues::None };
        let Reply::Page(page) = client.execute(&Command::List(list))? else { panic!("unexpected reply to a list") };
        keys.extend(page.items.into_iter().map(|item| item.key));
        let Some(next) = page.cursor else { return Ok(keys) };
        cursor = Some(next);
    }
}

fn walks_beside_rekeying() {
    let engine = open_with_stable_keys(Visibility::Immediate);
    let rekeyer = spawn(&engine, |client| client.rekey());
    let writer = spawn(&engine, |client| {
        client.multi_set(&[(10, 1), (11, 1)]);
        client.multi_delete(&[10, 11]);
    });
    let reader = spawn(&engine, |client| [walk(client), walk(client)]);

    rekeyer.join().unwrap();
    writer.join().unwrap();
    for walked in reader.join().unwrap() {
        match walked {
            Ok(mut keys) => {
                keys.sort();
                let stable = STABLE.map(crate::client::key);
                assert!(keys.windows(2).all(|pair| pair[0] != pair[1]), "a key was listed twice: {keys:?}");
                assert!(stable.iter().all(|key| keys.contains(key)), "a stable key was not listed: {keys:?}");
            }
            Err(error) => assert_eq!(error, Error::StaleCursor),
        }
    }
    Journal::of(&engine);
}

/// Splits and merges segments in both tables during the rehash.
fn splits_beside_rekeying() {
    let engine = open_with_stable_keys(Visibility::Immediate);
    let rekeyer = spawn(&engine, |client| client.rekey());
    let writer = spawn(&engine, |client| {
        client.multi_set(&[(10, 1), (11, 1), (12, 1), (13, 1), (14, 1), (15, 1)]);
        client.multi_delete(&[10, 11, 12, 1, 2, 3]);
    });
    let reader = spawn(&engine, |client| {
        for number in [4, 5, 6] {
            assert!(client.get_once(number).is_some(), "k{number} always exists, and was missing");
        }
    });

    rekeyer.join().unwrap();
    writer.join().unwrap();
    reader.join().unwrap();
    Journal::of(&engine);
}

/// Deletes keys and prunes their old versions just before the rehash moves their bucket.
fn deletes_beside_rekeying() {
    let engine = open_with_stable_keys(Visibility::WhenDurable);
    let writer = spawn(&engine, |client| {
        client.delete(X);
        client.set(X, 2);
        client.delete(Y);
    });
    let flusher = spawn(&engine, |client| {
        let (sealed, batches) = client.engine.seal();
        client.engine.make_visible(sealed);
        client.maintain();
        batches
    });
    let rekeyer = spawn(&engine, |client| client.rekey());

    writer.join().unwrap();
    let batches = flusher.join().unwrap();
    rekeyer.join().unwrap();
    Journal::after(&engine, batches);
}

/// Races a rehash with expiry, sweeps and writes that renew keys. All expired keys must eventually be removed.
fn ends_beside_rekeying() {
    let engine = open_with_stable_keys(Visibility::Immediate);
    let mut client = Client::new(&engine);
    for number in [X, Y, 3, 10] {
        client.try_set(put_until(number, 2, END_MS)).unwrap();
    }

    let rekeyer = spawn(&engine, |client| client.rekey());
    let clock = spawn(&engine, |client| {
        client.engine.tick(END_MS);
        client.sweep();
    });
    let writer = spawn(&engine, |client| {
        client.try_set(put_until(Y, 3, 2 * END_MS)).unwrap();
        client.set(3, 3);
        client.try_set(put_until(11, 3, 2 * END_MS)).unwrap();
    });

    rekeyer.join().unwrap();
    clock.join().unwrap();
    writer.join().unwrap();

    engine.tick(2 * END_MS);
    client.maintain();
    client.sweep();
    for number in [X, Y, 10, 11] {
        assert_eq!(client.get(number), None, "k{number} has expired");
    }
    drop(client);
    Journal::of(&engine);
}

/// Checks that the byte count of old versions stays plausible throughout the rehash.
fn counts_beside_rekeying() {
    let engine = open_with_stable_keys(Visibility::Immediate);
    let view = engine.view().unwrap();
    Client::new(&engine).multi_set(&[(X, 2), (Y, 2)]);

    let rekeyer = spawn(&engine, |client| client.rekey());
    let writer = spawn(&engine, move |client| {
        client.set(3, 2);
        drop(view);
        client.maintain();
    });
    let counter = spawn(&engine, |client| {
        for _ in 0..3 {
            let totals = client.engine.stats().totals;
            assert!(totals.history_bytes < 1 << 20, "{} bytes of older versions", totals.history_bytes);
        }
    });

    rekeyer.join().unwrap();
    writer.join().unwrap();
    counter.join().unwrap();
    Journal::of(&engine);
}

#[test]
fn writes_during_a_rehash_match_the_journal() {
    passes(writes_beside_rekeying_seen_at_once);
}

#[test]
fn writes_during_a_rehash_match_the_journal_with_delayed_visibility() {
    passes(writes_beside_rekeying_seen_when_durable);
}

#[test]
fn get_finds_keys_during_a_rehash() {
    passes(gets_beside_rekeying);
}

#[test]
fn reads_during_a_rehash_are_consistent() {
    passes(states_beside_rekeying_seen_at_once);
}

#[test]
fn reads_during_a_rehash_are_consistent_with_delayed_visibility() {
    passes(states_beside_rekeying_seen_when_durable);
}

#[test]
fn scan_during_a_rehash_is_complete_or_rejected() {
    passes(walks_beside_rekeying);
}

#[test]
fn splits_and_rehash_can_run_concurrently() {
    passes(splits_beside_rekeying);
}

#[test]
fn deletes_and_rehash_can_run_concurrently() {
    passes(deletes_beside_rekeying);
}

#[test]
fn expired_keys_are_swept_in_both_tables() {
    passes(ends_beside_rekeying);
}

#[test]
fn old_versions_are_counted_during_a_rehash() {
    passes(counts_beside_rekeying);
}

#[test]
fn detects_reader_that_stops_at_a_moved_bucket() {
    catches(Fault::MovedTakenForMissing, gets_beside_rekeying);
}

#[test]
fn detects_bucket_marked_moved_before_its_keys_are_stored() {
    catches(Fault::MovedBeforeStored, gets_beside_rekeying);
}
