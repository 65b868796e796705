//! Tests pinned revisions. Transactions hold pins and are limited in number, while single commands hold a pin for one
//! call and are not limited. Each pin keeps its state readable, and nothing is retained once all pins are released.

use std::sync::mpsc;
use std::thread;

use kvd_engine::{Config, Engine, View, Visibility, Worker};
use kvd_types::*;

fn key(name: &str) -> Key<'static> {
    Key::new(name.as_bytes().to_vec()).unwrap()
}

fn set(engine: &Engine, worker: &mut Worker, name: &str, value: &str) {
    engine.execute(worker, &Command::Set(Set::new(key(name), value.to_owned()))).unwrap();
}

fn is_too_many(result: &Result<View, Error>) -> bool {
    matches!(result, Err(Error::TooManyTransactions { max: 1 }))
}

#[test]
fn lists_do_not_count_towards_the_transaction_limit() {
    let engine = Engine::open(Config { transactions_max: 1, ..Config::default() });
    for number in 0..5_000 {
        set(&engine, &mut engine.worker(), &format!("k{number}"), "v");
    }

    thread::scope(|scope| {
        let (sender, receiver) = mpsc::sync_channel(0);
        let engine = &engine;
        scope.spawn(move || {
            let mut worker = engine.worker();
            for _ in 0..20 {
                if sender.send(()).is_err() {
                    return;
                }
                let list = List { prefix: Key::empty(), limit: 10_000, cursor: None, values: ListValues::None };
                engine.execute(&mut worker, &Command::List(list)).unwrap();
            }
        });
        while receiver.recv().is_ok() {
            for _ in 0..1_000 {
                engine.view().expect("no other transaction is open");
            }
        }
    });

    let view = engine.view();
    assert!(is_too_many(&engine.view()), "one is open");
    drop(view);
    engine.view().unwrap();
}

#[test]
fn revoked_transaction_releases_its_slot_only_once() {
    const HELD: usize = 1_000;
    let engine = Engine::open(Config { transactions_max: 1, memory_bytes_max: 4 << 20, ..Config::default() });
    let mut worker = engine.worker();
    set(&engine, &mut worker, "k", "v");
    let old_view = engine.view().unwrap();

    // Write data for a view to pin. Later writes create enough memory pressure to revoke that view.
    let value = "v".repeat(1_000);
    for number in 0..HELD {
        set(&engine, &mut worker, &format!("held{number}"), &value);
    }
    let second = engine.view();
    assert!(is_too_many(&second), "one is open");
    drop(old_view);

    let old_view = engine.view().unwrap();
    for number in 0..HELD {
        engine.execute(&mut worker, &Command::Delete(Delete::new(key(&format!("held{number}"))))).unwrap();
    }
    let mut number = 0;
    while old_view.get(&engine, &mut worker, &key("k")).is_ok() {
        set(&engine, &mut worker, &format!("new{number}"), &value);
        number += 1;
    }

    let view = engine.view().expect("the previous view was revoked");
    drop(old_view);
    assert!(is_too_many(&engine.view()), "one transaction is still open");
    drop(view);
    engine.view().unwrap();
}

#[test]
fn hundreds_of_views_each_keep_their_state() {
    const VIEWS: usize = 400;
    let engine = Engine::open(Config::default());
    let mut worker = engine.worker();
    set(&engine, &mut worker, "both", "");

    let mut views = Vec::new();
    for number in 0..VIEWS {
        set(&engine, &mut worker, "k", &number.to_string());
        views.push((number, engine.view().unwrap()));
    }

    // Use a fresh worker, which has not yet seen this many pins.
    let mut worker = engine.worker();
    for value in ["one", "two", "three"] {
        let sets = vec![Set::new(key("k"), value), Set::new(key("both"), value)];
        engine.execute(&mut worker, &Command::MultiSet { sets }).unwrap();
    }

    let held = engine.stats().totals.history_bytes;
    while !views.is_empty() {
        for (number, view) in &views {
            let entry = view.get(&engine, &mut worker, &key("k")).unwrap().expect("the key exists in every view");
            assert_eq!(entry.value, number.to_string());
        }
        // Drop every third view, including some in the middle, until none is left.
        views = views.into_iter().enumerate().filter(|(at, _)| at % 3 != 0).map(|(_, view)| view).collect();
        while engine.maintain(&mut worker) {}
    }

    assert!(held > (VIEWS * 8) as u64, "{held} bytes held at first");
    assert_eq!(engine.stats().totals.history_bytes, 0);
}

#[test]
fn group_becomes_visible_only_when_all_of_it_is_durable() {
    let visibility = Visibility::WhenDurable;
    let engine = Engine::open(Config { visibility, journal: true, ..Config::default() });
    let mut worker = engine.worker();
    let both = |value: &str| {
        let sets = ["x", "y"].map(|name| Set::new(key(name), value.to_owned())).to_vec();
        engine.execute(&mut engine.worker(), &Command::MultiSet { sets }).unwrap();
    };

    both("1");
    engine.make_visible(engine.seal().0);
    both("2");
    set(&engine, &mut worker, "x", "3");
    let (sealed, _) = engine.seal();

    let mut read = || {
        ["x", "y"].map(|name| match engine.execute(&mut worker, &Command::Get { key: key(name) }) {
            Ok(Reply::Got { entry: Some(entry), .. }) => String::from_utf8(entry.value.to_vec()).unwrap(),
            other => panic!("{other:?}"),
        })
    };

    // Only the first of the group's two commits has reached the disk.
    engine.make_visible(Revision(sealed.0 - 1));
    assert_eq!((read(), engine.revision()), (["1", "1"].map(str::to_owned), Revision(1)));
    engine.make_visible(sealed);
    assert_eq!(read(), ["3", "2"]);
}
