//! Tests the ordered index: listings must not depend on it, must cost only their result with it, and must not keep writes
//! from using its memory. `tests/shuttle` covers the races between listings, commits and the build.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use kvd_engine::{Batch, Config, Engine, MemoryPolicy, OrderedIndexPolicy, View, Visibility, Worker};
use kvd_types::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

fn key(bytes: impl AsRef<[u8]>) -> Key<'static> {
    Key::new(bytes.as_ref().to_vec()).unwrap()
}

fn sorted(prefix: &str, limit: usize) -> ListSorted<'static> {
    ListSorted { prefix: key(prefix), delimiter: None, limit, after: None, rest: None, values: ListValues::Full }
}

/// A store with a worker, and the views and unpublished commits of a random run.
struct Store {
    engine: Engine,
    worker: Worker,
    views: Vec<View>,
    sealed: Vec<Batch>,
}

impl Store {
    fn open(config: Config) -> Store {
        let engine = Engine::open(config);
        Store { worker: engine.worker(), engine, views: Vec::new(), sealed: Vec::new() }
    }

    fn set(&mut self, name: &str) -> Result<Reply, Error> {
        self.engine.execute(&mut self.worker, &Command::Set(Set::new(key(name), "value")))
    }

    fn fill(&mut self, numbers: std::ops::Range<usize>) {
        for n in numbers {
            self.set(&format!("folder{}/{n:06}", n % 100)).unwrap();
        }
    }

    fn maintain(&mut self) -> bool {
        self.engine.maintain_ordered_indexes(&mut self.worker, || true)
    }

    /// Returns whether the index is ready, and asks for it if it is not.
    fn is_indexed(&mut self) -> bool {
        self.engine.has_ordered_index(&mut self.worker, Database::ZERO, self.engine.revision())
    }

    /// Returns a sorted page without the ID of its cache entry, and the number of keys that it examined.
    fn page(&mut self, view: Option<usize>, list: &ListSorted<'static>) -> (SortedPage, u64) {
        let before = self.engine.stats().listed;
        let command = Command::ListSorted(list.clone());
        let reply = match view {
            Some(view) => self.views[view].execute(&self.engine, &mut self.worker, &command),
            None => self.engine.execute(&mut self.worker, &command),
        };
        let Ok(Reply::SortedPage(page)) = reply else { panic!("{reply:?}") };
        (SortedPage { rest: None, ..page }, self.engine.stats().listed - before)
    }

    /// Returns the keys of a whole unsorted listing, and its number of pages. `between` runs after each page.
    fn unsorted(
        &mut self,
        prefix: &str,
        limit: usize,
        mut between: impl FnMut(&mut Store),
    ) -> (Vec<Key<'static>>, usize) {
        let mut keys = Vec::new();
        let mut cursor = None;
        for pages in 1.. {
            let list = Command::List(List { prefix: key(prefix), limit, cursor, values: ListValues::None });
            let Ok(Reply::Page(page)) = self.engine.execute(&mut self.worker, &list) else { panic!("no page") };
            keys.extend(page.items.into_iter().map(|item| item.key));
            cursor = page.cursor;
            if cursor.is_none() {
                keys.sort();
                return (keys, pages);
            }
            between(self);
        }
        unreachable!("the loop returns")
    }
}

fn random_name(random: &mut StdRng, len_max: usize) -> Key<'static> {
    key((0..random.random_range(0..=len_max)).map(|_| b"ab/\xff"[random.random_range(0..4)]).collect::<Vec<u8>>())
}

fn random_write(random: &mut StdRng) -> Command<'static> {
    let set = |random: &mut StdRng| {
        let ttl = if random.random_ratio(1, 5) { Ttl::Ms(random.random_range(1..20)) } else { Ttl::None };
        Set { ttl, ..Set::new(random_name(random, 4), "v") }
    };

    match random.random_range(0..100) {
        0 => Command::Clear,
        1..30 => Command::Delete(Delete::new(random_name(random, 4))),
        30..40 => Command::MultiSet { sets: vec![set(random), Set::new(key("a/many"), "v")] },
        _ => Command::Set(set(random)),
    }
}

/// Applies one random step. The same random numbers give the same step in every store.
fn random_step(store: &mut Store, mut random: StdRng, visibility: Visibility) {
    let Store { engine, worker, views, sealed } = store;
    match random.random_range(0..100) {
        0..5 => engine.tick(engine.now().elapsed_ms + 5),
        5..8 => drop(engine.sweep(worker, usize::MAX)),
        8..11 => while engine.maintain(worker) {},
        11..13 => views.push(engine.view().unwrap()),
        13..17 => drop(views.pop()),
        17 => engine.rekey(worker),
        18..28 => drop(engine.maintain_ordered_indexes(worker, || true)),
        28..45 if visibility == Visibility::WhenDurable => {
            let (revision, batches) = engine.seal();
            sealed.extend(batches);
            if random.random_ratio(1, 4) {
                engine.discard_uncommitted(worker, sealed);
                engine.become_leader();
            } else {
                engine.make_visible(revision);
            }
            sealed.clear();
        }
        _ => {
            let commands: Vec<_> = (0..random.random_range(1..4)).map(|_| random_write(&mut random)).collect();
            engine.execute_batch(worker, &commands, Default::default(), |_, result, _| drop(result.unwrap()));
        }
    }
}

#[test]
fn pages_are_the_same_with_and_without_the_index() {
    let mut indexed_pages = 0;
    for seed in 0..kvd_testkit::scaled(300) as u64 {
        let mut random = StdRng::seed_from_u64(seed);
        let visibility = [Visibility::Immediate, Visibility::WhenDurable][seed as usize % 2];
        let history = [0, 0, 2][seed as usize % 3];
        let journal = visibility == Visibility::WhenDurable;
        let config = Config { visibility, history, journal, segment_buckets_max: 1, ..Config::default() };
        let [mut indexed, mut unindexed] = [OrderedIndexPolicy::Always, OrderedIndexPolicy::Never]
            .map(|ordered_index| Store::open(Config { ordered_index, ..config.clone() }));

        for _ in 0..300 {
            let step = random.random();
            random_step(&mut indexed, StdRng::seed_from_u64(step), visibility);
            random_step(&mut unindexed, StdRng::seed_from_u64(step), visibility);

            let list = ListSorted {
                prefix: random_name(&mut random, 2),
                delimiter: random.random_bool(0.5).then(|| key(["/", "ab"][random.random_range(0..2)])),
                after: random.random_bool(0.5).then(|| random_name(&mut random, 4)),
                ..sorted("", random.random_range(1..30))
            };
            // Revisions and entries can differ, because the stores sweep expired keys in different groups.
            let uses_view = !indexed.views.is_empty() && random.random_bool(0.5);
            let view = uses_view.then(|| indexed.views.len() - 1);
            let names = |store: &mut Store| {
                let (page, _) = store.page(view, &list);
                (page.items.into_iter().map(|item| item.key).collect::<Vec<_>>(), page.prefixes, page.after)
            };
            assert_eq!(names(&mut indexed), names(&mut unindexed), "seed {seed}: {list:?}");
            assert_eq!(indexed.unsorted("a", 3, |_| {}).0, unindexed.unsorted("a", 3, |_| {}).0, "seed {seed}");
            indexed_pages += usize::from(indexed.is_indexed());
        }

        if history == 0 {
            indexed.views.clear();
            if journal {
                indexed.engine.make_visible(indexed.engine.seal().0);
            }
            while indexed.engine.maintain(&mut indexed.worker) {}
            assert!(indexed.maintain());
            let examined = indexed.page(None, &sorted("", 1_000)).1;
            assert_eq!(examined, indexed.engine.stats().totals.keys, "seed {seed}: the index has keys that are gone");
        }
    }

    assert!(indexed_pages > kvd_testkit::scaled(300) * 150, "only {indexed_pages} pages used the index");
}

#[test]
fn the_first_listing_makes_later_ones_cost_their_result() {
    let mut store = Store::open(Config::default());
    store.fill(0..50_000);
    let bytes = store.engine.stats().totals.index_bytes;
    assert!(!store.engine.has_ordered_index_work(&mut store.worker) && !store.maintain());

    let folders = ListSorted { delimiter: Some(key("/")), ..sorted("", 50) };
    let scanned = [&sorted("folder7/", 100), &folders].map(|list| store.page(None, list));
    assert_eq!((scanned[0].1, store.engine.stats().totals.index_bytes), (50_000, bytes));
    let (few, scanned_pages) = store.unsorted("folder7/0001", 100, |_| {});
    assert!(few.len() == 1 && scanned_pages > 1);

    assert!(store.engine.has_ordered_index_work(&mut store.worker) && store.maintain());
    let indexed = [&sorted("folder7/", 100), &folders].map(|list| store.page(None, list));
    assert_eq!([&indexed[0].0, &indexed[1].0], [&scanned[0].0, &scanned[1].0]);
    assert!(indexed[0].1 <= 120 && indexed[1].1 == 51, "{} and {} keys were examined", indexed[0].1, indexed[1].1);
    assert_eq!(store.unsorted("folder7/0001", 100, |_| {}), (few, 1));
    assert!(store.engine.stats().totals.index_bytes > bytes);

    assert!(!store.engine.has_ordered_index_work(&mut store.worker), "an idle index needs no thread");
    store.engine.tick(3_600_000);
    assert!(!store.maintain(), "an unused index is dropped");
    assert_eq!(store.engine.stats().totals.index_bytes, bytes);
}

#[test]
fn cursors_stay_valid_when_the_index_is_built_and_dropped() {
    let mut store = Store::open(Config::default());
    store.fill(0..20_000);
    let expected: Vec<_> =
        store.page(None, &sorted("folder7/", 1_000)).0.items.into_iter().map(|item| item.key).collect();

    let toggle = |store: &mut Store| {
        let was_indexed = store.is_indexed();
        store.engine.tick(store.engine.now().elapsed_ms + if was_indexed { 3_600_000 } else { 0 });
        assert_eq!(store.maintain(), !was_indexed);
    };
    assert_eq!(store.unsorted("folder7/", 20, toggle).0, expected);

    let mut list = sorted("folder7/", 20);
    let mut listed = Vec::new();
    loop {
        let (page, _) = store.page(None, &list);
        listed.extend(page.items.into_iter().map(|item| item.key));
        list.after = page.after;
        if list.after.is_none() {
            break;
        }
        toggle(&mut store);
    }
    assert_eq!(listed, expected);
}

#[test]
fn the_index_yields_its_memory_before_a_write_is_rejected_or_a_key_evicted() {
    for memory_policy in [MemoryPolicy::Reject, MemoryPolicy::Evict] {
        let keys_when_full = |is_listed: bool| {
            let mut store = Store::open(Config { memory_bytes_max: 1 << 20, memory_policy, ..Config::default() });
            store.fill(0..1_000);
            assert_eq!(is_listed && !store.is_indexed() && store.maintain(), is_listed);

            let mut keys = 1_000;
            while store.set(&format!("more/{keys}")).is_ok() && store.engine.stats().operations.evicted == 0 {
                keys += 1;
            }
            assert!(!store.is_indexed() && !store.maintain(), "a full store builds no index");
            keys
        };
        assert_eq!(keys_when_full(true), keys_when_full(false), "{memory_policy:?}");
    }
}

#[test]
fn a_follower_drops_the_index_at_the_memory_limit() {
    let config = Config { journal: true, visibility: Visibility::WhenDurable, ..Config::default() };
    let mut leader = Store::open(config.clone());
    let mut follower = Store::open(Config { memory_bytes_max: 1 << 20, ..config });
    follower.engine.discard_uncommitted(&mut follower.worker, &[]);
    let mut replicate = |follower: &mut Store, numbers| {
        leader.fill(numbers);
        for batch in leader.engine.seal().1 {
            follower.engine.apply(&mut follower.worker, batch.revision, &batch.effects()).unwrap();
        }
        follower.engine.make_visible(follower.engine.seal().0);
        while follower.engine.maintain(&mut follower.worker) {}
    };

    replicate(&mut follower, 0..1_000);
    assert!(!follower.is_indexed() && follower.maintain());
    for round in 1.. {
        replicate(&mut follower, round * 1_000..(round + 1) * 1_000);
        let is_over_limit = follower.engine.stats().totals.memory_bytes() > 1 << 20;
        assert_eq!(follower.maintain(), !is_over_limit);
        if is_over_limit {
            break;
        }
    }
}

#[test]
fn an_index_that_must_stay_follows_evictions() {
    let mut store = Store::open(Config {
        ordered_index: OrderedIndexPolicy::Always,
        memory_policy: MemoryPolicy::Evict,
        memory_bytes_max: 256 << 10,
        ..Config::default()
    });
    for round in 0..40 {
        store.fill(round * 500..(round + 1) * 500);
        assert!(store.maintain());
    }

    let (page, examined) = store.page(None, &sorted("", 10_000));
    let stats = store.engine.stats();
    assert!(stats.operations.evicted > 0);
    assert_eq!((page.items.len() as u64, examined), (stats.totals.keys, stats.totals.keys));
}

#[test]
fn writers_drop_the_index_instead_of_waiting_for_it() {
    let mut store = Store::open(Config::default());
    store.fill(0..1_000);
    assert!(!store.is_indexed() && store.maintain());

    for n in 0..5_000 {
        store.set(&format!("long/{n:04000}")).unwrap();
    }
    assert!(!store.is_indexed(), "the logs exceed their limit");
    assert_eq!(store.page(None, &sorted("long/", 10_000)).0.items.len(), 5_000);

    assert!(!store.maintain() && !store.is_indexed() && store.maintain());
    assert_eq!(store.page(None, &sorted("long/", 10_000)).0.items.len(), 5_000);
}

#[test]
fn a_build_in_several_runs_keeps_up_with_a_writer() {
    let mut store = Store::open(Config::default());
    // The keys are so long that they need several runs.
    let name = |n: usize| format!("{n:06}{:1000}", "");
    for n in 0..40_000 {
        store.set(&name(n)).unwrap();
    }

    let engine = store.engine.clone();
    let is_built = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut worker = engine.worker();
            // Relaxed: the flag publishes no other data.
            for n in (0..3_000).take_while(|_| !is_built.load(Ordering::Relaxed)) {
                engine.execute(&mut worker, &Command::Delete(Delete::new(key(name(n))))).unwrap();
                engine.execute(&mut worker, &Command::Set(Set::new(key(name(40_000 + n)), "v"))).unwrap();
            }
        });
        assert!(!store.is_indexed() && store.maintain());
        is_built.store(true, Ordering::Relaxed); // Relaxed: the flag publishes no other data
    });

    for first in 0..5 {
        let (page, examined) = store.page(None, &sorted(&format!("0{first}"), 10_000));
        assert_eq!(page.items.len() as u64, examined);
        assert_eq!(page.items.len(), store.unsorted(&format!("0{first}"), 100, |_| {}).0.len());
    }
    assert_eq!(store.unsorted("", 10_000, |_| {}).0.len(), 40_000);
}
