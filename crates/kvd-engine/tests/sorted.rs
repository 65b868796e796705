//! Tests sorted listings without an ordered index, where a listing scans all keys and caches names for later pages.
//!
//! Each key or common prefix must appear once and in order, for any page size and despite concurrent writes. The cache
//! counts towards memory usage, and dropping it must not change the results.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use kvd_engine::{Buffers, Config, Engine, Waiter, Worker};
use kvd_types::*;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;

fn key(bytes: impl AsRef<[u8]>) -> Key<'static> {
    Key::new(bytes.as_ref().to_vec()).unwrap()
}

fn tiny() -> Config {
    Config { segment_buckets_max: 1, ..Config::default() }
}

fn page(engine: &Engine, worker: &mut Worker, list: ListSorted<'static>) -> SortedPage {
    match engine.execute(worker, &Command::ListSorted(list)) {
        Ok(Reply::SortedPage(page)) => page,
        other => panic!("{other:?}"),
    }
}

/// Returns the names on a page in order, each with a flag that is true for a common prefix.
fn names(page: &SortedPage) -> Vec<(Vec<u8>, bool)> {
    let items = page.items.iter().map(|item| (item.key.as_bytes().to_vec(), false));
    let mut names: Vec<_> = items.chain(page.prefixes.iter().map(|name| (name.as_bytes().to_vec(), true))).collect();
    assert!(page.items.is_sorted_by_key(|item| &item.key) && page.prefixes.is_sorted(), "{page:?}");
    names.sort();
    names
}

/// Collects the names from all pages of a listing.
fn walk(
    mut list: ListSorted<'static>,
    mut next: impl FnMut(ListSorted<'static>) -> SortedPage,
) -> Vec<(Vec<u8>, bool)> {
    let mut listed = Vec::new();
    loop {
        let page = next(list.clone());
        assert!(page.items.len() + page.prefixes.len() <= list.limit, "{page:?}");
        listed.extend(names(&page));
        match page.after {
            Some(after) => {
                assert_eq!(
                    Some(after.as_bytes()),
                    listed.last().map(|(name, _)| &**name),
                    "the cursor must be the \
                     last name on the page"
                );
                list.after = Some(after);
                list.rest = page.rest;
            }
            None => return listed,
        }
    }
}

/// Returns the names that a listing of `keys` should produce.
fn expected(keys: impl Iterator<Item = Vec<u8>>, prefix: &[u8], delimiter: Option<&[u8]>) -> Vec<(Vec<u8>, bool)> {
    let name_of = |key: Vec<u8>| {
        let rest = key.strip_prefix(prefix)?;
        let at = delimiter.and_then(|delimiter| (0..rest.len()).find(|at| rest[*at..].starts_with(delimiter)));
        Some(match (at, delimiter) {
            (Some(at), Some(delimiter)) => (key[..prefix.len() + at + delimiter.len()].to_vec(), true),
            _ => (key.clone(), false),
        })
    };
    keys.filter_map(name_of).collect::<BTreeSet<_>>().into_iter().collect()
}

fn bytes() -> impl Strategy<Value = Vec<u8>> {
    vec(prop::sample::select(&b"ab//\xff\0"[..]), 0..6)
}

proptest! {
    #[test]
    fn listing_returns_each_name_once_and_in_order(
        keys in btree_map(bytes(), prop::option::of(1_u64..3), 0..60),
        prefix in bytes(),
        delimiter in prop::option::of(vec(prop::sample::select(&b"ab/"[..]), 1..3)),
        limit in 1_usize..10,
        is_rekeyed in any::<bool>(),
    ) {
        let engine = Engine::open(tiny());
        let mut worker = engine.worker();
        for (name, ttl) in &keys {
            // After the tick below, a TTL of 1 ms has expired and a TTL of 2 ms has not.
            let ttl = ttl.map_or(Ttl::None, Ttl::Ms);
            engine.execute(&mut worker, &Command::Set(Set { ttl, ..Set::new(key(name), "v") })).unwrap();
        }
        engine.tick(1);
        if is_rekeyed {
            engine.rekey(&mut worker);
        }

        let alive = || keys.iter().filter(|(_, ttl)| **ttl != Some(1)).map(|(name, _)| name.clone());
        let expected = expected(alive(), &prefix, delimiter.as_deref());
        let list = ListSorted {
            prefix: key(&prefix),
            delimiter: delimiter.map(key),
            limit,
            after: None,
            rest: None,
            values: ListValues::Meta,
        };
        let view = engine.view().unwrap();
        prop_assert_eq!(&walk(list.clone(), |list| page(&engine, &mut worker, list)), &expected);

        // A listing in a view is unaffected by concurrent writes.
        let mut turn = 0_u32;
        let listed = walk(list, |list| {
            turn += 1;
            let name = key(format!("a{turn}"));
            engine.execute(&mut worker, &Command::Set(Set::new(name, "new"))).unwrap();
            if turn == 2 {
                engine.execute(&mut worker, &Command::Clear).unwrap();
            }
            match view.execute(&engine, &mut worker, &Command::ListSorted(list)) {
                Ok(Reply::SortedPage(page)) => page,
                other => panic!("{other:?}"),
            }
        });
        prop_assert_eq!(listed, expected);
    }
}

#[test]
fn stable_keys_are_listed_once_during_concurrent_writes() {
    let engine = Engine::open(tiny());
    let stable: Vec<Vec<u8>> = (0..300).map(|n| format!("stable/{n:04}").into_bytes()).collect();
    let mut worker = engine.worker();
    for name in &stable {
        engine.execute(&mut worker, &Command::Set(Set::new(key(name), "v"))).unwrap();
    }

    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let churn = scope.spawn(|| {
            let mut worker = engine.worker();
            // Relaxed: the stop flag publishes no data.
            for n in (0_u64..).take_while(|_| !ended.load(Ordering::Relaxed)) {
                let name = key(format!("stable/{:04}-{}", n % 311, n % 7));
                let command =
                    if n % 3 == 0 { Command::Delete(Delete::new(name)) } else { Command::Set(Set::new(name, "x")) };
                engine.execute(&mut worker, &command).unwrap();
            }
        });

        for limit in [7, 50, 1_000] {
            let list = ListSorted {
                prefix: key("stable/"),
                delimiter: None,
                limit,
                after: None,
                rest: None,
                values: ListValues::None,
            };
            let mut last_revision = Revision(0);
            let listed = walk(list, |list| {
                let page = page(&engine, &mut worker, list);
                assert!(page.revision >= last_revision);
                last_revision = page.revision;
                page
            });
            assert!(listed.is_sorted_by(|name, next| name < next), "each once and in order");
            let stayed: Vec<Vec<u8>> =
                listed.into_iter().map(|(name, _)| name).filter(|name| name.len() == stable[0].len()).collect();
            assert_eq!(stayed, stable);
        }

        ended.store(true, Ordering::Relaxed); // Relaxed: this stop flag publishes no other data.
        churn.join().unwrap();
    });
}

#[test]
fn a_page_is_bounded_in_bytes_and_has_at_least_one_item() {
    const MIB: usize = 1 << 20;
    let limits = Limits { value_bytes_max: 100 * MIB, ..Limits::DEFAULT };
    let engine = Engine::open(Config { limits, ..tiny() });
    let mut worker = engine.worker();
    let sizes = BTreeMap::from([("a", 1), ("b", 40 * MIB), ("c", 40 * MIB), ("d", 90 * MIB), ("e", 1), ("f", 1)]);
    // Insert in an order that forces the page builder to drop items it has already collected.
    for name in ["f", "d", "c", "e", "b", "a"] {
        engine.execute(&mut worker, &Command::Set(Set::new(key(name), vec![b'x'; sizes[name]]))).unwrap();
    }

    let pages = |values| {
        let mut worker = engine.worker();
        let list = ListSorted { prefix: Key::empty(), delimiter: None, limit: 100, after: None, rest: None, values };
        let mut pages = Vec::new();
        walk(list, |list| {
            let page = page(&engine, &mut worker, list);
            pages.push(page.items.iter().map(|item| item.key.as_text().unwrap().to_owned()).collect::<String>());
            page
        });
        pages
    };

    assert_eq!(pages(ListValues::Full), ["ab", "c", "d", "ef"]);
    assert_eq!(pages(ListValues::Meta), ["abcdef"], "large values are shared, so metadata pages do not count them");
}

#[test]
fn sorted_listing_is_rejected_in_an_update_and_above_the_limit() {
    let engine = Engine::open(tiny());
    let mut worker = engine.worker();
    let list = ListSorted {
        prefix: Key::empty(),
        delimiter: None,
        limit: 1,
        after: None,
        rest: None,
        values: ListValues::None,
    };

    let mut update = engine.update().unwrap();
    let refused = update.execute(&engine, &mut worker, &Command::ListSorted(list.clone()));
    assert!(matches!(refused, Err(Error::NotInTransaction { .. })), "{refused:?}");

    let too_many = engine.execute(&mut worker, &Command::ListSorted(ListSorted { limit: LIST_ITEMS_MAX + 1, ..list }));
    assert!(matches!(too_many, Err(Error::LimitExceeded(_))), "{too_many:?}");
}

/// Returns an engine with `keys` keys, and the counter of its buffer memory.
fn filled(config: Config, keys: usize) -> (Engine, Buffers) {
    let buffers = Buffers::default();
    let engine = Engine::open(Config { buffers: buffers.clone(), ..config });
    let mut worker = engine.worker();
    for n in 0..keys {
        engine.execute(&mut worker, &Command::Set(Set::new(key(format!("{n:08}")), "v"))).unwrap();
    }
    (engine, buffers)
}

fn all(limit: usize) -> ListSorted<'static> {
    ListSorted { prefix: Key::empty(), delimiter: None, limit, after: None, rest: None, values: ListValues::Meta }
}

#[test]
fn listing_needs_few_scans_regardless_of_page_count() {
    const KEYS: usize = 100_000;
    let (engine, buffers) = filled(Config::default(), KEYS);
    let mut worker = engine.worker();
    for limit in [100, 1_000] {
        let before = engine.stats().listed;
        assert_eq!(walk(all(limit), |list| page(&engine, &mut worker, list)).len(), KEYS);
        let examined = (engine.stats().listed - before) as usize;
        assert!(examined <= 3 * KEYS, "examined {examined} entries for {KEYS} keys and {} pages", KEYS / limit);
    }
    assert_eq!(buffers.bytes(), 0, "a finished listing must release its cache");

    // A cursor without a cache entry gives the same result, at the cost of another scan.
    let after = Some(key("00099989"));
    assert_eq!(names(&page(&engine, &mut worker, ListSorted { after, ..all(100) })).len(), 10);
}

#[test]
fn list_cache_is_counted_and_can_be_dropped() {
    let memory_bytes_max = 16 << 20;
    let (engine, buffers) = filled(Config { memory_bytes_max, ..Config::default() }, 10_000);
    let mut worker = engine.worker();
    let first = page(&engine, &mut worker, all(10));
    let cached = buffers.bytes();
    assert!((100_000..600_000).contains(&cached), "{cached} bytes are cached after one page");
    let next = || ListSorted { after: first.after.clone(), rest: first.rest, ..all(10) };

    // Abandon many listings, so that the oldest cache entries are evicted.
    for _ in 0..10 {
        page(&engine, &mut worker, all(10));
    }
    assert!(buffers.bytes() <= memory_bytes_max / 16, "{}", buffers.bytes());
    assert_eq!(names(&page(&engine, &mut worker, next()))[0].0, b"00000010");

    // The first call only marks the listings as idle, and the second call drops them.
    engine.forget_idle_lists();
    assert!(buffers.bytes() > 0);
    engine.forget_idle_lists();
    assert_eq!(buffers.bytes(), 0);
    assert_eq!(names(&page(&engine, &mut worker, next()))[0].0, b"00000010");
}

#[test]
fn writes_reclaim_memory_from_the_list_cache() {
    let (engine, buffers) = filled(Config { memory_bytes_max: 16 << 20, ..Config::default() }, 50_000);
    let mut worker = engine.worker();
    page(&engine, &mut worker, all(10));
    assert!(buffers.bytes() > 0);

    let set = |n: usize| Command::Set(Set::new(key(format!("large {n}")), vec![b'x'; 10_000]));
    let refused = (0..).find_map(|n| engine.execute(&mut worker, &set(n)).err());
    assert!(matches!(refused, Some(Error::MemoryFull { .. })), "{refused:?}");
    assert_eq!(buffers.bytes(), 0);
}

#[test]
fn page_reflects_the_state_at_the_time_of_its_request() {
    let engine = Engine::open(tiny());
    let mut worker = engine.worker();
    let set = |worker: &mut Worker, name: &str| {
        engine.execute(worker, &Command::Set(Set::new(key(name), "v"))).unwrap();
    };
    let delete = |worker: &mut Worker, name: &str| {
        engine.execute(worker, &Command::Delete(Delete::new(key(name)))).unwrap();
    };

    for folder in 0..9 {
        for n in 0..9 {
            set(&mut worker, &format!("{folder}/{n}"));
        }
    }

    let folders = |worker: &mut Worker, after: Option<Key<'static>>, rest| {
        page(&engine, worker, ListSorted { delimiter: Some(key("/")), after, rest, ..all(3) })
    };
    let first = folders(&mut worker, None, None);
    assert_eq!(first.prefixes, ["0/", "1/", "2/"].map(key));

    // Delete all keys under one prefix, and all but one key under three other prefixes. This probably deletes the key
    // that the listing cached for each of those prefixes.
    for n in 0..9 {
        delete(&mut worker, &format!("4/{n}"));
    }
    for folder in [3, 5, 6] {
        for n in 0..8 {
            delete(&mut worker, &format!("{folder}/{n}"));
        }
    }
    let second = folders(&mut worker, first.after.clone(), first.rest);
    assert_eq!(second.prefixes, ["3/", "5/", "6/"].map(key));

    // Repeating the request with the same cursor also returns keys added since.
    set(&mut worker, "4/new");
    assert_eq!(folders(&mut worker, first.after, first.rest).prefixes, ["3/", "4/", "5/"].map(key));
}

#[test]
fn abandoned_scan_stops_early() {
    const KEYS: usize = 100_000;
    let (engine, buffers) = filled(Config::default(), KEYS);
    let mut worker = engine.worker();
    let waiter = Waiter::default();
    worker.scan_while(waiter.awaited());
    page(&engine, &mut worker, all(10));
    let before = engine.stats().listed;

    drop(waiter);
    assert_eq!(engine.execute(&mut worker, &Command::ListSorted(all(10))), Err(Error::Abandoned));
    let examined = engine.stats().listed - before;
    assert!(examined < KEYS as u64 / 2, "examined {examined} of {KEYS} keys");

    engine.forget_idle_lists();
    engine.forget_idle_lists();
    assert_eq!(buffers.bytes(), 0);
}

#[test]
fn worker_that_keeps_returned_names_resumes_without_rescanning() {
    let engine = Engine::open(Config::default());
    let mut worker = engine.worker();
    worker.keep_shown_names();
    for name in ["a", "b/1", "b/2", "c", "d", "e"] {
        engine.execute(&mut worker, &Command::Set(Set::new(key(name), "v"))).unwrap();
    }

    let mut list = ListSorted {
        prefix: key(""),
        delimiter: Some(key("/")),
        limit: 3,
        after: None,
        rest: None,
        values: ListValues::None,
    };
    let mut pages = Vec::new();
    // Consume only the first name of each page.
    loop {
        let listed = page(&engine, &mut worker, list.clone());
        let Some((first, _)) = names(&listed).into_iter().next() else { break };
        pages.push(String::from_utf8(names(&listed).into_iter().flat_map(|(name, _)| name).collect()).unwrap());
        list.after = Some(key(first));
        list.rest = listed.rest;
        // Add a key that the listing would return only if it scanned the index a second time.
        engine.execute(&mut worker, &Command::Set(Set::new(key("z"), "v"))).unwrap();
    }

    assert_eq!(pages, ["ab/c", "b/cd", "cde", "de", "e"]);
}
