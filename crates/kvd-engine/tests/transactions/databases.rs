//! Tests that keys with the same name in different databases are independent in transactions, listings, history, expiry
//! and eviction. A write that spans two databases is a single commit and cannot deadlock.

use kvd_engine::{Config, Engine, MemoryPolicy};
use kvd_types::*;

fn database(number: u8) -> Database {
    Database::new(number).unwrap()
}

fn key(number: u8, name: &str) -> Key<'static> {
    Key::new(name.as_bytes().to_vec()).unwrap().in_database(database(number))
}

fn run(engine: &Engine, command: Command<'_>) -> Result<Reply, Error> {
    engine.execute(&mut engine.worker(), &command)
}

fn set(engine: &Engine, key: Key<'_>, value: &str) {
    run(engine, Command::Set(Set::new(key, value.to_owned()))).unwrap();
}

fn get(engine: &Engine, key: Key<'_>) -> Option<String> {
    let mut value = None;
    engine.get_many_in(&mut engine.worker(), key.database(), &[key.as_bytes()], |_, found| {
        value = found.map(|found| String::from_utf8(found.value().to_vec()).unwrap());
    });
    value
}

fn transfer(from: u8, to: u8) -> Command<'static> {
    Command::Transfer(Transfer { from: key(from, "k"), to: key(to, "k"), replace: false, keep: false })
}

#[test]
fn key_moved_concurrently_in_both_directions_is_always_in_one_database() {
    let engine = &Engine::open(Config::default());
    set(engine, key(1, "k"), "v");
    run(engine, transfer(1, 2)).unwrap();
    assert_eq!([1, 2].map(|number| get(engine, key(number, "k"))), [None, Some("v".into())]);

    std::thread::scope(|scope| {
        for (from, to) in [(1, 2), (2, 1)] {
            scope.spawn(move || {
                for _ in 0..2_000 {
                    run(engine, transfer(from, to)).unwrap();
                    let both = Command::MultiGet { keys: vec![key(from, "k"), key(to, "k")], require_all: false };
                    let Ok(Reply::MultiGot { entries, .. }) = run(engine, both) else { panic!("the multi-get failed") };
                    assert_eq!(entries.iter().flatten().count(), 1);
                }
            });
        }
    });
}

#[test]
fn update_conflicts_only_with_a_database_that_it_read() {
    for (cleared, is_conflict) in [(0, false), (1, true), (2, false)] {
        let engine = Engine::open(Config::default());
        let mut worker = engine.worker();
        for number in 0..3 {
            set(&engine, key(number, "k"), "old");
        }

        let view = engine.view().unwrap();
        let mut update = engine.update().unwrap();
        update.set(Set::new(key(2, "k"), "own")).unwrap();
        assert_eq!(update.get(&engine, &mut worker, &key(1, "k")).unwrap().unwrap().value, "old");
        assert_eq!(update.get(&engine, &mut worker, &key(2, "k")).unwrap().unwrap().value, "own");

        run(&engine, Command::ClearDatabases(database(cleared).into())).unwrap();
        let conflict = is_conflict.then(|| Error::Conflict { keys: vec![key(1, "k")] });
        assert_eq!(update.commit(&engine, &mut worker).err(), conflict);

        for number in 0..3 {
            assert_eq!(view.get(&engine, &mut worker, &key(number, "k")).unwrap().unwrap().value, "old");
        }
        assert!(engine.stats().totals.history_bytes > 0);

        drop(view);
        while engine.maintain(&mut worker) {}
        assert_eq!(engine.stats().totals.history_bytes, 0, "the view's versions must be freed in every database");
    }
}

#[test]
fn cursors_and_cached_listings_are_scoped_to_one_database() {
    let engine = Engine::open(Config::default());
    for (number, name) in [(1, "a"), (1, "c"), (2, "a"), (2, "b/1"), (2, "c")] {
        set(&engine, key(number, name), "v");
    }

    let cursor = Some(engine.cursor_in(&mut engine.worker(), database(1), 0));
    let values = ListValues::Full;
    let list = |number| run(&engine, Command::List(List { prefix: key(number, ""), limit: 9, cursor, values }));
    assert!(matches!(list(1), Ok(Reply::Page(page)) if page.items.len() == 2));
    assert_eq!(list(2), Err(Error::StaleCursor));

    let sorted = |number, after, rest| {
        let list = ListSorted { prefix: key(number, ""), delimiter: Some(key(0, "/")), after, rest, limit: 1, values };
        let Ok(Reply::SortedPage(page)) = run(&engine, Command::ListSorted(list)) else {
            panic!("the list command failed")
        };
        page
    };
    let first = sorted(1, None, None);
    assert_eq!(first.items[0].key, key(1, "a"));
    assert_eq!(sorted(2, first.after.clone(), first.rest).prefixes, [key(2, "b/")]);
    assert_eq!(sorted(1, first.after, first.rest).items[0].key, key(1, "c"));
}

#[test]
fn clear_drops_only_the_history_of_its_own_database() {
    let engine = Engine::open(Config { history: 3, ..Config::default() });
    for (number, value) in [(1, "one"), (2, "two"), (1, "new"), (2, "new")] {
        set(&engine, key(number, "k"), value);
    }
    run(&engine, Command::ClearDatabases(database(2).into())).unwrap();

    let to = Revision(2);
    let roll_back =
        |number| run(&engine, Command::Rollback(Rollback { key: key(number, "k"), to, condition: Condition::Always }));
    assert_eq!(roll_back(0), Err(Error::NoVersion { revision: to }));
    assert_eq!(roll_back(2), Err(Error::VersionDropped { revision: to }));
    roll_back(1).unwrap();
    assert_eq!(get(&engine, key(1, "k")).unwrap(), "one");
}

#[test]
fn one_sweep_cycle_covers_every_database() {
    let engine = Engine::open(Config { segment_buckets_max: 1, ..Config::default() });
    let mut worker = engine.worker();
    for (number, ttl) in [(0, Ttl::None), (3, Ttl::Ms(5)), (4, Ttl::Ms(50)), (15, Ttl::Ms(5))] {
        for name in 0..50 {
            run(&engine, Command::Set(Set { ttl, ..Set::new(key(number, &name.to_string()), "v") })).unwrap();
        }
    }
    engine.rekey(&mut worker);
    while engine.maintain(&mut worker) {}

    engine.tick(10);
    engine.sweep(&mut worker, 1);
    while !engine.has_swept_all() {
        engine.sweep(&mut worker, 1);
    }

    let totals = [0, 3, 4, 15].map(|number| engine.stats().databases[number]);
    let remaining = totals.map(|totals| (totals.keys, totals.expires));
    assert_eq!(remaining, [(50, 0), (0, 0), (50, 50), (0, 0)]);
}

#[test]
fn eviction_spans_databases_and_spares_a_small_busy_one() {
    const MAX: u64 = 1 << 20;
    let engine =
        Engine::open(Config { memory_bytes_max: MAX, memory_policy: MemoryPolicy::Evict, ..Config::default() });
    let value = "v".repeat(1_000);
    set(&engine, key(2, "busy"), &value);

    for (number, count) in [(1, 800), (9, 4_000)] {
        for name in 0..count {
            set(&engine, key(number, &name.to_string()), &value);
            assert!(get(&engine, key(2, "busy")).is_some());
            // Run maintenance as the server does, which resizes the frequency sketch to the number of keys.
            engine.maintain(&mut engine.worker());
        }
    }

    let stats = engine.stats();
    assert!(stats.totals.memory_bytes() <= MAX, "{stats:?}");
    assert!(stats.databases[1].keys < 80 && stats.databases[9].keys > 700, "{stats:?}");
}
