//! Races listings that use the ordered index with commits, with the build, and with the loss of the index. A page must
//! contain exactly the keys of its revision.

use kvd_engine::{Config, Engine, OrderedIndexPolicy};
use kvd_failpoints::Fault;
use kvd_types::{Command, Error, Key, ListSorted, ListValues, Page, Reply, SortedPage};

use crate::client::{Client, Journal, put, spawn};
use crate::run::{catches, passes};

fn open() -> Engine {
    let ordered_index = OrderedIndexPolicy::Always;
    let engine = Engine::open(Config { ordered_index, segment_buckets_max: 1, journal: true, ..Config::default() });
    Client::new(&engine).multi_set(&[(1, 1), (2, 2)]);
    engine
}

fn open_indexed() -> Engine {
    let engine = open();
    assert!(maintain(&mut Client::new(&engine)));
    engine
}

fn maintain(client: &mut Client) -> bool {
    client.engine.maintain_ordered_indexes(&mut client.worker, || true)
}

fn sorted(client: &mut Client, delimiter: Option<Key<'static>>) -> SortedPage {
    let list =
        ListSorted { prefix: Key::empty(), delimiter, limit: 100, after: None, rest: None, values: ListValues::Full };
    match client.execute(&Command::ListSorted(list)) {
        Ok(Reply::SortedPage(page)) => page,
        other => panic!("{other:?}"),
    }
}

fn page(client: &mut Client) -> Page {
    let SortedPage { revision, items, .. } = sorted(client, None);
    Page { revision, items, cursor: None }
}

/// Checks the pages that were read during the race, and one that is read afterwards.
fn check(engine: &Engine, pages: &[Page]) {
    let last = page(&mut Client::new(engine));
    let journal = Journal::of(engine);
    for page in pages.iter().chain([&last]) {
        journal.check_page(page);
    }
}

fn beside_writers() {
    let engine = open_indexed();
    let writer = spawn(&engine, |client| (client.set(3, 3), client.delete(1), client.multi_set(&[(1, 4), (4, 4)])));
    let maintainer = spawn(&engine, |client| (maintain(client), client.maintain()));
    let pages = [page(&mut Client::new(&engine)), page(&mut Client::new(&engine))];
    writer.join().unwrap();
    maintainer.join().unwrap();
    check(&engine, &pages);
}

fn build_beside_writers() {
    let engine = open();
    let writer = spawn(&engine, |client| (client.set(3, 3), client.delete(1), client.set(1, 4)));
    let builder = spawn(&engine, maintain);
    let during = page(&mut Client::new(&engine));
    writer.join().unwrap();
    assert!(builder.join().unwrap());
    check(&engine, &[during]);
}

fn build_beside_a_clear_and_a_rehash() {
    let engine = open();
    let writer = spawn(&engine, |client| (client.rekey(), client.set(3, 3), client.clear(), client.set(2, 4)));
    let builder = spawn(&engine, |client| (maintain(client), page(client), maintain(client)).1);
    writer.join().unwrap();
    let during = builder.join().unwrap();
    check(&engine, &[during]);
}

/// A write that needs the index's memory turns logging off, while another thread lists.
fn beside_the_loss_of_the_index() {
    let engine = Engine::open(Config { segment_buckets_max: 1, journal: true, ..Config::default() });
    let mut client = Client::new(&engine);
    client.multi_set(&[(1, 1), (2, 2)]);
    page(&mut client);
    assert!(maintain(&mut client));

    let writer = spawn(&engine, |client| {
        client.engine.set_memory_limit(client.engine.stats().totals.memory_bytes());
        // The write drops the index, whether or not that frees enough memory.
        assert!(matches!(client.try_set(put(3, 3)), Ok(_) | Err(Error::MemoryFull { .. } | Error::NeverFits { .. })));
        client.engine.set_memory_limit(u64::MAX);
        client.set(4, 4)
    });
    let rebuilder = spawn(&engine, |client| (maintain(client), page(client), maintain(client)).1);
    let during = page(&mut client);

    writer.join().unwrap();
    let other = rebuilder.join().unwrap();
    check(&engine, &[during, other]);
}

/// A view keeps the slot of a deleted key occupied, so the key stays in the index.
fn folder_of_a_deleted_key() {
    let engine = open_indexed();
    let mut client = Client::new(&engine);
    let _view = engine.view().unwrap();
    let writer = spawn(&engine, |client| client.multi_delete(&[1, 2]));
    let page = sorted(&mut client, Some(Key::new(b"k").unwrap()));
    let deleted_at = writer.join().unwrap();
    assert_eq!(page.prefixes.is_empty(), page.revision.0 == deleted_at);
}

#[test]
fn pages_match_their_revision() {
    passes(beside_writers);
    passes(folder_of_a_deleted_key);
}

#[test]
fn a_build_misses_no_key() {
    passes(build_beside_writers);
    passes(build_beside_a_clear_and_a_rehash);
}

#[test]
fn a_dropped_index_is_not_used() {
    passes(beside_the_loss_of_the_index);
}

#[test]
fn detects_bugs_of_the_ordered_index() {
    catches(Fault::KeyLoggedAfterCommit, beside_writers);
    catches(Fault::KeyUnloggedAtDelete, beside_writers);
    catches(Fault::KeyLogsNotApplied, beside_writers);
    catches(Fault::BuildSkipsBucketLock, build_beside_writers);
    catches(Fault::InvalidTreeUsed, beside_the_loss_of_the_index);
    catches(Fault::FolderOfDeletedKey, folder_of_a_deleted_key);
}
