//! Races the large delete, which has its own commit path, with reads, writes, expiry and clears. A `DeleteList` takes that path
//! however few keys it has.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use kvd_engine::{Engine, Visibility};
use kvd_failpoints::Fault;
use kvd_types::{Command, Database, Key, KeyList, KeyNames, Reply, scratch};

use crate::client::{Client, Journal, key, open, open_with_two_far_apart, put_until, spawn};
use crate::run::{catches, passes, passes_once};

const END_MS: u64 = 10;

struct Names([Key<'static>; 2]);

impl KeyNames for Names {
    fn count(&self) -> usize {
        self.0.len()
    }

    fn name(&self, index: usize) -> &[u8] {
        self.0[index].as_bytes()
    }
}

/// Deletes two keys with a `DeleteList`. Returns the revision and the number of deleted keys.
fn delete_list(client: &mut Client, numbers: [u64; 2]) -> (u64, usize) {
    let list = KeyList::new(Database::ZERO, Arc::new(Names(numbers.map(key)))).unwrap();
    match client.execute(&Command::DeleteList(list)).unwrap() {
        Reply::MultiDeleted { revision, deleted, .. } => (revision.0, deleted),
        other => panic!("unexpected reply to a delete of a list: {other:?}"),
    }
}

/// Returns a store and two of its keys, which are in different buckets.
fn open_with_both() -> (Engine, u64, u64) {
    let (engine, x, y) = open_with_two_far_apart();
    Client::new(&engine).multi_set(&[(x, 1), (y, 1)]);
    (engine, x, y)
}

/// Adds up the reservations of temporary memory.
struct Reserved(Rc<Cell<usize>>);

impl scratch::Meter for Reserved {
    fn reserve(&self, bytes: usize) -> bool {
        self.0.set(self.0.get() + bytes);
        true
    }

    fn admit_reply(&self, _: usize) -> bool {
        true
    }
}

/// Checks that the scenarios reach the large delete. No other commit of two keys reserves temporary memory.
fn path_of_two_keys() {
    let mut client = Client::new(&open(Visibility::Immediate, 1));
    client.multi_set(&[(1, 1), (2, 1), (3, 1), (4, 1)]);
    let reserved_bytes = Rc::new(Cell::new(0));

    scratch::metered(Box::new(Reserved(Rc::clone(&reserved_bytes))), || {
        client.multi_delete(&[1, 2]);
        assert_eq!(reserved_bytes.get(), 0, "an ordinary delete reserved temporary memory");

        assert_eq!(delete_list(&mut client, [3, 4]), (3, 2));
        assert!(reserved_bytes.get() > 0, "the list did not reach the large delete");
    });
}

/// Checks that readers see both keys or neither, and that a view keeps the deleted versions.
fn delete_beside_reads() {
    let (engine, x, y) = open_with_both();
    let deleter = spawn(&engine, move |client| delete_list(client, [x, y]));
    let reader = spawn(&engine, move |client| {
        let found = [x, y, x].map(|number| client.get_once(number).is_some());
        assert!(found.is_sorted_by(|earlier, later| earlier >= later), "a key outlived the other: {found:?}");
        client.multi_get(&[x, y])
    });
    let viewer = spawn(&engine, move |client| {
        let view = client.engine.view().unwrap();
        [client.look(&view, &[x, y]), client.look(&view, &[y, x])]
    });

    let (_, deleted) = deleter.join().unwrap();
    let read = reader.join().unwrap();
    let viewed = viewer.join().unwrap();

    assert_eq!(deleted, 2, "the number of deleted keys");
    let journal = Journal::of(&engine);
    for seen in viewed.iter().chain([&read]) {
        journal.check(seen);
    }
}

/// Races the delete with a clear and a set. Its reply must match the journal.
fn delete_beside_a_clear() {
    let (engine, x, y) = open_with_both();
    let deleter = spawn(&engine, move |client| delete_list(client, [x, y]));
    let writer = spawn(&engine, move |client| {
        client.clear();
        client.set(y, 2);
    });

    let (revision, deleted) = deleter.join().unwrap();
    writer.join().unwrap();

    let journal = Journal::of(&engine);
    let count_at = |revision| [x, y].iter().filter(|number| journal.state(revision).contains_key(number)).count();
    assert_eq!(count_at(revision), 0, "a key remained at revision {revision}");
    if deleted > 0 {
        assert_eq!(deleted, count_at(revision - 1), "the number of deleted keys");
    }
}

/// Races the delete with the expiry of one of its keys. An attempt that the expiry aborts must be undone, so that the next
/// attempt deletes the other key.
fn delete_beside_an_expiry() {
    let (engine, lasting, expiring) = open_with_both();
    let mut client = Client::new(&engine);
    let before = client.try_set(put_until(expiring, 1, END_MS)).unwrap();

    let clock = spawn(&engine, |client| client.engine.tick(END_MS));
    let (revision, deleted) = delete_list(&mut client, [lasting, expiring]);
    clock.join().unwrap();

    assert!(deleted > 0, "the key without an expiry was not deleted");
    assert_eq!(revision, before + 1, "an aborted attempt used a revision");
    assert_eq!((client.get(lasting), client.get(expiring)), (None, None));

    client.sweep();
    drop(client);
    Journal::of(&engine);
}

#[test]
fn a_list_of_two_keys_reaches_the_large_delete() {
    passes_once(path_of_two_keys);
}

#[test]
fn large_delete_is_atomic_for_readers() {
    passes(delete_beside_reads);
}

#[test]
fn large_delete_comes_before_a_clear_or_after_it() {
    passes(delete_beside_a_clear);
}

#[test]
fn large_delete_starts_again_after_an_expiry() {
    passes(delete_beside_an_expiry);
}

#[test]
fn detects_large_delete_that_is_not_undone() {
    catches(Fault::LargeDeleteNotUndone, delete_beside_an_expiry);
}

#[test]
fn detects_large_delete_that_does_not_revalidate_its_root() {
    catches(Fault::RootNotChecked, delete_beside_a_clear);
}
