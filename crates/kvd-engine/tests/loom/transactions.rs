//! Races transactions with commits. Each transaction must read one consistent state, and a read-write transaction may
//! commit only if its reads are still valid.

use kvd_engine::{Config, Engine};
use kvd_failpoints::Fault;
use kvd_types::Set;

use super::{Client, Verdict, catches, ensure, holds, key, store};

/// Races a get followed by a view with an overwrite.
fn a_get_and_then_a_view() -> Verdict {
    let (_engine, [reader, mut main]) = store(Config::default());
    let reader = reader.spawn(|client| {
        let seen = client.get("x");
        let view = client.engine.view().unwrap();
        let entries = [(); 2].map(|()| view.get(&client.engine, &mut client.worker, &key("x")).unwrap());
        (seen, view.revision().0, entries.map(|entry| entry.map_or(0, |entry| entry.revision.0)))
    });
    let new = main.set("x");
    let (_reader, (seen, at, [first, second])) = reader.join().unwrap();

    let state = if at < new { 1 } else { new };
    ensure(first == state && second == state, || format!("x at {first} and {second} in a view of {at}"))?;
    ensure(seen <= first, || format!("x at {seen}, then at {first} in a view"))
}

#[test]
fn view_is_consistent_and_not_older_than_an_earlier_get() {
    holds(3, a_get_and_then_a_view);
    catches(Fault::PinWithoutSeq, 3, a_get_and_then_a_view);
}

/// Reads two keys in a read-write transaction while both are overwritten in one commit.
fn an_update_beside_a_commit_of_two_keys() -> Verdict {
    let (_engine, [reader, mut main]) = store(Config::default());
    let reader = reader.spawn(|client| {
        let mut update = client.engine.update().unwrap();
        let mut read = |name| update.get(&client.engine, &mut client.worker, &key(name)).unwrap();
        [read("x"), read("y")].map(|entry| entry.map_or(0, |entry| entry.revision.0))
    });
    let both = main.multi_set(&["x", "y"]);
    let (_reader, seen) = reader.join().unwrap();
    ensure(seen == [1, 2] || seen == [both, both], || format!("x and y at {seen:?} in one transaction"))
}

#[test]
fn an_update_reads_one_state() {
    holds(2, an_update_beside_a_commit_of_two_keys);
    catches(Fault::UpdateReadsNewest, 2, an_update_beside_a_commit_of_two_keys);
}

/// Tests write skew: each of two transactions creates its key if the other's key is absent.
fn two_updates_that_exclude_each_other() -> Verdict {
    fn create(client: &mut Client, name: &'static str, other: &str) -> bool {
        let engine = client.engine.clone();
        let mut update = engine.update().unwrap();
        let is_free = update.get(&engine, &mut client.worker, &key(other)).unwrap().is_none();
        if is_free {
            update.set(Set::new(key(name), "v")).unwrap();
        }
        update.commit(&engine, &mut client.worker).is_ok() && is_free
    }

    let engine = Engine::open(Config::default());
    let [first, second] = std::array::from_fn(|_| Client::new(&engine));
    let first = first.spawn(|client| create(client, "x", "y"));
    let second = second.spawn(|client| create(client, "y", "x"));
    let (_first, x) = first.join().unwrap();
    let (_second, y) = second.join().unwrap();
    ensure(!(x && y), || "both were created, each because the other was absent".to_owned())
}

#[test]
fn updates_prevent_write_skew() {
    holds(2, two_updates_that_exclude_each_other);
    catches(Fault::AbsentNotRead, 2, two_updates_that_exclude_each_other);
}
