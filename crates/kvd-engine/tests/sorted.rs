//! Lists in the order of the keys' bytes: the index has no such order, so names are found by walks over all keys, and serve many
//! pages. However a list is cut into pages, each key or folder comes once and in order; what others do meanwhile moves nothing
//! that stays. What is left for the next page is counted, and the list is the same without it.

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

/// Names of a page in their order, and whether each is a folder.
fn names(page: &SortedPage) -> Vec<(Vec<u8>, bool)> {
    let items = page.items.iter().map(|item| (item.key.as_bytes().to_vec(), false));
    let mut names: Vec<_> = items.chain(page.prefixes.iter().map(|name| (name.as_bytes().to_vec(), true))).collect();
    assert!(page.items.is_sorted_by_key(|item| &item.key) && page.prefixes.is_sorted(), "{page:?}");
    names.sort();
    names
}

/// All names of a walk in pages of `limit`.
fn walk(
    mut list: ListSorted<'static>,
    mut next: impl FnMut(ListSorted<'static>) -> SortedPage,
) -> Vec<(Vec<u8>, bool)> {
    let mut all = Vec::new();
    loop {
        let page = next(list.clone());
        assert!(page.items.len() + page.prefixes.len() <= list.limit, "{page:?}");
        all.extend(names(&page));
        match page.after {
            Some(after) => {
                assert_eq!(Some(after.as_bytes()), all.last().map(|(name, _)| &**name), "it goes on where it ended");
                (list.after, list.rest) = (Some(after), page.rest);
            }
            None => return all,
        }
    }
}

/// What a walk is to show.
fn expected(keys: impl Iterator<Item = Vec<u8>>, prefix: &[u8], delimiter: Option<&[u8]>) -> Vec<(Vec<u8>, bool)> {
    let place = |key: Vec<u8>| {
        let rest = key.strip_prefix(prefix)?;
        let at = delimiter.and_then(|delimiter| (0..rest.len()).find(|at| rest[*at..].starts_with(delimiter)));
        Some(match (at, delimiter) {
            (Some(at), Some(delimiter)) => (key[..prefix.len() + at + delimiter.len()].to_vec(), true),
            _ => (key.clone(), false),
        })
    };
    keys.filter_map(place).collect::<BTreeSet<_>>().into_iter().collect()
}

fn bytes() -> impl Strategy<Value = Vec<u8>> {
    vec(prop::sample::select(&b"ab//\xff\0"[..]), 0..6)
}

proptest! {
    #[test]
    fn every_walk_shows_each_name_once_and_in_order(
        keys in btree_map(bytes(), prop::option::of(1_u64..3), 0..60),
        prefix in bytes(),
        delimiter in prop::option::of(vec(prop::sample::select(&b"ab/"[..]), 1..3)),
        limit in 1_usize..10,
        is_rekeyed in any::<bool>(),
    ) {
        let engine = Engine::open(tiny());
        let mut worker = engine.worker();
        for (name, ttl) in &keys {
            // Times to live of 1 have passed, those of 2 have not.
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
        // In a view the walk is of one state, whatever happens meanwhile.
        let mut turn = 0_u32;
        let shown = walk(list, |list| {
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
        prop_assert_eq!(shown, expected);
    }
}

#[test]
fn what_stays_comes_once_while_others_come_and_go() {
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
            // Relaxed, both sides: only tells when to stop.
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
            let shown = walk(list, |list| {
                let page = page(&engine, &mut worker, list);
                assert!(page.revision >= last_revision);
                last_revision = page.revision;
                page
            });
            assert!(shown.is_sorted_by(|one, next| one < next), "each once and in order");
            let stayed: Vec<Vec<u8>> =
                shown.into_iter().map(|(name, _)| name).filter(|name| name.len() == stable[0].len()).collect();
            assert_eq!(stayed, stable);
        }
        ended.store(true, Ordering::Relaxed); // only tells when to stop, as the load does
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
    // In an order that has to give up what was kept already.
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
    assert_eq!(pages(ListValues::Meta), ["abcdef"], "large values are shared, and cost a page nothing");
}

#[test]
fn an_update_refuses_them_as_it_does_lists() {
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

/// An engine with so many keys, and what is counted beside it.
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
fn a_list_takes_a_few_walks_however_many_pages_it_has() {
    const KEYS: usize = 100_000;
    let (engine, buffers) = filled(Config::default(), KEYS);
    let mut worker = engine.worker();
    for limit in [100, 1_000] {
        let before = engine.stats().listed;
        assert_eq!(walk(all(limit), |list| page(&engine, &mut worker, list)).len(), KEYS);
        let looks = (engine.stats().listed - before) as usize;
        assert!(looks <= 3 * KEYS, "{looks} looks at {KEYS} keys for {} pages", KEYS / limit);
    }
    assert_eq!(buffers.bytes(), 0, "nothing is left of a list that was read to its end");

    // A cursor of a server that kept nothing is as good, but for the cost.
    let after = Some(key("00099989"));
    assert_eq!(names(&page(&engine, &mut worker, ListSorted { after, ..all(100) })).len(), 10);
}

#[test]
fn what_is_left_of_a_list_is_counted_and_may_go() {
    let memory_bytes_max = 16 << 20;
    let (engine, buffers) = filled(Config { memory_bytes_max, ..Config::default() }, 10_000);
    let mut worker = engine.worker();
    let first = page(&engine, &mut worker, all(10));
    let left = buffers.bytes();
    assert!((100_000..600_000).contains(&left), "{left} bytes are left of one page");
    let next = || ListSorted { after: first.after.clone(), rest: first.rest, ..all(10) };

    // Many lists that nobody goes on with: the oldest give way.
    for _ in 0..10 {
        page(&engine, &mut worker, all(10));
    }
    assert!(buffers.bytes() <= memory_bytes_max / 16, "{}", buffers.bytes());
    assert_eq!(names(&page(&engine, &mut worker, next()))[0].0, b"00000010");

    // All were asked for since nobody has looked.
    engine.forget_idle_lists();
    assert!(buffers.bytes() > 0);
    engine.forget_idle_lists();
    assert_eq!(buffers.bytes(), 0);
    assert_eq!(names(&page(&engine, &mut worker, next()))[0].0, b"00000010");
}

#[test]
fn a_write_that_needs_the_memory_takes_it_from_lists() {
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
fn a_page_shows_what_is_there_when_it_is_asked_for() {
    let engine = Engine::open(tiny());
    let mut worker = engine.worker();
    let set = |worker: &mut Worker, name: &str| {
        engine.execute(worker, &Command::Set(Set::new(key(name), "v"))).unwrap();
    };
    let delete = |worker: &mut Worker, name: &str| {
        engine.execute(worker, &Command::Delete(Delete::new(key(name)))).unwrap();
    };
    for folder in 0..9 {
        (0..9).for_each(|n| set(&mut worker, &format!("{folder}/{n}")));
    }
    let folders = |worker: &mut Worker, after: Option<Key<'static>>, rest| {
        page(&engine, worker, ListSorted { delimiter: Some(key("/")), after, rest, ..all(3) })
    };
    let first = folders(&mut worker, None, None);
    assert_eq!(first.prefixes, ["0/", "1/", "2/"].map(key));
    // One folder goes, and of the others all but one key, whichever led to them.
    (0..9).for_each(|n| delete(&mut worker, &format!("4/{n}")));
    for folder in [3, 5, 6] {
        (0..8).for_each(|n| delete(&mut worker, &format!("{folder}/{n}")));
    }
    let second = folders(&mut worker, first.after.clone(), first.rest);
    assert_eq!(second.prefixes, ["3/", "5/", "6/"].map(key));

    // Asked for again, with the same cursor, it shows what came meanwhile as well.
    set(&mut worker, "4/new");
    assert_eq!(folders(&mut worker, first.after, first.rest).prefixes, ["3/", "4/", "5/"].map(key));
}

#[test]
fn a_walk_that_nobody_waits_for_ends() {
    const KEYS: usize = 100_000;
    let (engine, buffers) = filled(Config::default(), KEYS);
    let mut worker = engine.worker();
    let waiter = Waiter::default();
    worker.scan_while(waiter.awaited());
    page(&engine, &mut worker, all(10));
    let before = engine.stats().listed;
    drop(waiter);
    assert_eq!(engine.execute(&mut worker, &Command::ListSorted(all(10))), Err(Error::Abandoned));
    let looks = engine.stats().listed - before;
    assert!(looks < KEYS as u64 / 2, "{looks} looks at {KEYS} keys");
    engine.forget_idle_lists();
    engine.forget_idle_lists();
    assert_eq!(buffers.bytes(), 0);
}

#[test]
fn a_worker_that_keeps_what_it_has_shown_goes_on_after_any_name_without_another_walk() {
    let engine = Engine::open(Config::default());
    let mut worker = engine.worker();
    worker.keep_shown_names();
    for name in ["a", "b/1", "b/2", "c", "d", "e"] {
        engine.execute(&mut worker, &Command::Set(Set::new(key(name), "v"))).unwrap();
    }
    let (prefix, delimiter, values) = (key(""), Some(key("/")), ListValues::None);
    let mut list = ListSorted { prefix, delimiter, limit: 3, after: None, rest: None, values };
    let mut pages = Vec::new();
    // Only the first name of each page is taken.
    loop {
        let shown = page(&engine, &mut worker, list.clone());
        let Some((first, _)) = names(&shown).into_iter().next() else { break };
        pages.push(String::from_utf8(names(&shown).into_iter().flat_map(|(name, _)| name).collect()).unwrap());
        (list.after, list.rest) = (Some(key(first)), shown.rest);
        // A second walk would find it.
        engine.execute(&mut worker, &Command::Set(Set::new(key("z"), "v"))).unwrap();
    }
    assert_eq!(pages, ["ab/c", "b/cd", "cde", "de", "e"]);
}
