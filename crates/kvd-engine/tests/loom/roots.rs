//! Models readers of the chain of index roots that clears create, racing with clears and with pruning of the chain.
//!
//! Keys that move between roots are tested with shuttle instead. Their buckets are locked in address order, which
//! varies between executions, and loom requires a deterministic order.

use kvd_engine::{Config, Visibility};
use kvd_failpoints::Fault;
use kvd_types::{Command, Reply};

use super::{Client, Verdict, catches, catches_apart, ensure, holds, store};

fn clear(client: &mut Client) -> u64 {
    match client.execute(&Command::Clear) {
        Ok(Reply::Cleared { revision, .. }) => revision.0,
        other => panic!("the clear failed: {other:?}"),
    }
}

/// Races gets with a clear, which unlinks the previous root immediately, and a subsequent set.
fn a_clear_and_gets() -> Verdict {
    let (_engine, [reader, mut main]) = store(Config::default());
    let reader = reader.spawn(|client| client.get_each(["x", "y", "x"]));
    clear(&mut main);
    let new = main.set("y");
    let (_reader, [x, y, x_again]) = reader.join().unwrap();

    ensure(x == 1 || y != 2, || format!("x was cleared, then y at {y} was there"))?;
    ensure(y == 2 || x_again == 0, || format!("y at {y} of 2 and {new}, then x at {x_again} was there"))
}

/// Races a view with a clear and with the maintenance that prunes the old root once the view is dropped.
fn a_clear_a_cut_and_a_view() -> Verdict {
    let (engine, [reader, mut main]) = store(Config::default());
    let reader = reader.spawn(|client| {
        let view = client.engine.view().unwrap();
        let mut read = |name| view.get(&client.engine, &mut client.worker, &super::key(name)).unwrap();
        let seen = [read("x"), read("y")].map(|entry| entry.map_or(0, |entry| entry.revision.0));
        let at = view.revision().0;
        drop(view);
        client.engine.maintain(&mut client.worker);
        (at, seen, client.get("x"))
    });
    let cleared = clear(&mut main);
    engine.maintain(&mut main.worker);
    let (_reader, (at, seen, last)) = reader.join().unwrap();

    let state = if at < cleared { [1, 2] } else { [0, 0] };
    ensure(seen == state, || format!("{seen:?} in a view of {at}, cleared at {cleared}"))?;
    ensure(last == 0 || last == 1 && at < cleared, || format!("x at {last} after a view of {at}"))
}

/// Races a get with the thread that makes a clear visible and prunes the old root.
fn a_clear_that_becomes_visible_later() -> Verdict {
    let config = Config { visibility: Visibility::WhenDurable, ..Config::default() };
    let (engine, [reader, mut main]) = store(config);
    clear(&mut main);
    let reader = reader.spawn(|client| [client.engine.revision().0, client.get("x"), client.engine.revision().0]);
    let (sealed, _) = engine.seal();
    engine.make_visible(sealed);
    engine.maintain(&mut main.worker);
    let (_reader, [before, seen, after]) = reader.join().unwrap();

    ensure(seen == 1 || after == 3, || format!("x was missing while {after} was visible"))?;
    ensure(seen == 0 || before < 3, || format!("x at {seen} was there while {before} was visible"))
}

/// Races a set with a clear. The set must be ordered entirely before or after the clear.
fn a_clear_and_a_set() -> Verdict {
    let (_engine, [writer, mut main]) = store(Config::default());
    let writer = writer.spawn(|client| client.set("x"));
    let cleared = clear(&mut main);
    let (_writer, new) = writer.join().unwrap();
    let x = main.get("x");
    ensure(x == if new < cleared { 0 } else { new }, || format!("x at {x}, of {new}, cleared at {cleared}"))
}

#[test]
fn gets_see_a_clear_atomically() {
    holds(2, a_clear_and_gets);
}

#[test]
fn view_is_consistent_during_a_clear_and_pruning() {
    holds(3, a_clear_a_cut_and_a_view);
}

#[test]
fn get_returns_the_visible_state_during_a_clear() {
    holds(4, a_clear_that_becomes_visible_later);
}

#[test]
fn a_set_comes_before_a_clear_or_after_it() {
    holds(3, a_clear_and_a_set);
    catches(Fault::RootNotChecked, 2, a_clear_and_a_set);
}

#[test]
fn roots_that_are_not_published_are_found() {
    catches_apart("roots::roots_that_are_not_published_are_found", 2, a_clear_a_cut_and_a_view);
}
