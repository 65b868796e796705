//! Single-threaded scenarios for bugs that depend only on the order of commands, not on the schedule.

use std::hash::Hasher;

use kvd_engine::{Config, Engine, Visibility};
use kvd_failpoints::Fault;
use kvd_types::{Command, Cursor, Key, List, ListValues, Reply, Set};
use rapidhash::v3::RapidSecrets;
use siphasher::sip::SipHasher13;

use crate::client::{Client, Journal, open, put, put_until};
use crate::run::{catches, passes_once};

const X: u64 = 1;
const Y: u64 = 2;
const END_MS: u64 = 10;

/// Recreates a deleted key while a view still pins its old value.
fn deleted_and_back_under_a_view() {
    let engine = open(Visibility::Immediate, 1);
    let mut client = Client::new(&engine);
    client.set(X, 1);
    let view = engine.view().unwrap();

    client.delete(X);
    client.set(X, 2);
    assert_eq!(client.get_once(X), Some((2, 3)), "the new value is there");

    let seen = client.look(&view, &[X]);
    drop((view, client));
    Journal::of(&engine).check(&seen);
}

/// Commits one new key together with all existing keys, so that the new key's bucket is sometimes full.
fn new_keys_into_full_buckets() {
    let engine = open(Visibility::Immediate, 63);
    let mut client = Client::new(&engine);
    for newest in 0..100 {
        client.multi_set(&(0..=newest).rev().map(|number| (number, newest)).collect::<Vec<_>>());
    }
    drop(client);
    Journal::of(&engine);
}

/// Lets a key expire after a read-write transaction has read it.
fn an_update_across_a_tick() {
    let engine = open(Visibility::Immediate, 1);
    let mut client = Client::new(&engine);
    client.try_set(put_until(X, 1, END_MS)).unwrap();

    let mut update = engine.update().unwrap();
    assert!(client.read(&mut update, X).is_some());
    engine.tick(END_MS);
    update.set(put(Y, 1)).unwrap();
    assert_eq!(client.commit(update), None, "the key that it read has expired");

    client.sweep();
    drop(client);
    Journal::of(&engine);
}

/// Overwrites an expired key before it is swept.
fn overwritten_after_its_end() {
    let engine = open(Visibility::Immediate, 1);
    let mut client = Client::new(&engine);
    client.try_set(put_until(X, 1, END_MS)).unwrap();
    engine.tick(END_MS);
    client.set(X, 22);
    drop(client);
    Journal::of(&engine);
}

/// Lists all keys in pages of `limit`, and calls `after_first` after the first page.
fn pages(client: &mut Client, limit: usize, after_first: impl FnOnce(&mut Client)) -> Vec<Key<'static>> {
    let mut keys = Vec::new();
    let mut cursor: Option<Cursor> = None;
    let mut after_first = Some(after_first);

    loop {
        let list = List { prefix: Key::new(b"").unwrap(), limit, cursor, values: ListValues::None };
        let Ok(Reply::Page(page)) = client.execute(&Command::List(list)) else { panic!("the list command failed") };
        keys.extend(page.items.into_iter().map(|item| item.key));
        assert!(keys.len() < 1_000, "the listing does not terminate");
        cursor = page.cursor;
        if cursor.is_none() {
            return keys;
        }
        if let Some(after_first) = after_first.take() {
            after_first(client);
        }
    }
}

/// Doubles the index directory between two pages of one listing, and halves it during another.
fn pages_of_a_directory_that_changes() {
    let engine = open(Visibility::Immediate, 1);
    let mut client = Client::new(&engine);
    let stable: Vec<u64> = (0..40).collect();
    client.multi_set(&stable.iter().map(|number| (*number, 1)).collect::<Vec<_>>());

    let more: Vec<u64> = (100..400).collect();
    let grow = |client: &mut Client| {
        client.multi_set(&more.iter().map(|number| (*number, 1)).collect::<Vec<_>>());
    };
    let shrink = |client: &mut Client| {
        client.multi_delete(&more);
    };
    let grown = pages(&mut client, 15, grow);
    let shrunk = pages(&mut client, 150, shrink);

    for listed in [grown, shrunk] {
        for number in &stable {
            let times = listed.iter().filter(|key| **key == crate::client::key(*number)).count();
            assert_eq!(times, 1, "k{number} existed throughout the listing");
        }
    }
}

/// Returns `count` keys with the same 64-bit hash. The fast hash multiplies by the key's first half XOR a secret, which
/// is 0 for these keys. This requires knowing the hash key.
fn keys_of_one_hash(hash_key: [u64; 2], count: u64) -> Vec<Key<'static>> {
    let mut seed = SipHasher13::new_with_keys(hash_key[0], hash_key[1]);
    seed.write(b"seed of the fast hash");
    let first_half = RapidSecrets::seed(seed.finish()).secrets[1].to_le_bytes();
    (0..count).map(|number| Key::new([first_half, number.to_le_bytes()].concat()).unwrap()).collect()
}

/// Lists keys with equal hashes, using a page size smaller than their number.
fn pages_of_equal_hashes() {
    let engine = Engine::open(Config::default());
    let mut client = Client::new(&engine);
    let mut equal = keys_of_one_hash(Config::default().hash_key, 4);
    for key in equal.iter().cloned().chain([crate::client::key(X), crate::client::key(Y)]) {
        client.execute(&Command::Set(Set::new(key, "v"))).unwrap();
    }

    let mut listed = pages(&mut client, 1, |_| ());
    let first = listed.iter().position(|key| equal.contains(key)).expect("they are there");
    let on_one_page = listed[first..].iter().take(4).all(|key| equal.contains(key));
    listed.sort();
    equal.extend([crate::client::key(X), crate::client::key(Y)]);
    equal.sort();
    assert_eq!(listed, equal, "each key must be listed once");
    assert!(on_one_page, "the keys no longer collide: check how the fast hash is seeded");
}

#[test]
fn recreated_key_and_its_old_version_are_both_readable() {
    passes_once(deleted_and_back_under_a_view);
}

#[test]
fn new_keys_get_slots_in_full_buckets() {
    passes_once(new_keys_into_full_buckets);
}

#[test]
fn update_conflicts_with_expiry() {
    passes_once(an_update_across_a_tick);
}

#[test]
fn an_expired_key_that_is_overwritten_counts_once() {
    passes_once(overwritten_after_its_end);
}

#[test]
fn paging_survives_directory_resizing() {
    passes_once(pages_of_a_directory_that_changes);
}

#[test]
fn page_does_not_end_between_keys_with_equal_hashes() {
    passes_once(pages_of_equal_hashes);
}

#[test]
fn detects_second_slot_for_a_recreated_key() {
    catches(Fault::SecondSlot, deleted_and_back_under_a_view);
}

#[test]
fn detects_slots_reserved_per_key() {
    catches(Fault::SlotsReservedPerKey, new_keys_into_full_buckets);
}

#[test]
fn detects_update_that_ignores_expiry() {
    catches(Fault::ExpiredNotSeen, an_update_across_a_tick);
}

#[test]
fn detects_sizes_derived_from_the_reply() {
    catches(Fault::CountedByReply, overwritten_after_its_end);
}

#[test]
fn detects_cursor_that_stores_a_directory_position() {
    catches(Fault::CursorIsIndex, pages_of_a_directory_that_changes);
}

#[test]
fn detects_page_ending_between_equal_hashes() {
    catches(Fault::PageEndsBetweenEqual, pages_of_equal_hashes);
}
