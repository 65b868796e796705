//! Tests that moving allocations changes neither the data nor its accounting.

use std::collections::BTreeSet;

use kvd_engine::Heap;

use super::*;

const KEYS: [&str; 9] = ["list", "set", "packed", "sorted", "stream", "short", "delta", "shared", "deleted"];

fn filled(heap: &Heap, history: usize) -> Client {
    let mut client = Client::new(Config { heap: heap.clone(), history, ..Config::default() });
    client.fill("rpush list", 100_000);
    client.fill("sadd set", 30_000);
    client.fill("zadd sorted", 5_000);
    client.run("hset packed field value");
    client.run("xadd stream 1-1 field value");

    for (name, len) in [("short", 10), ("delta", 300), ("shared", 20_000), ("deleted", 300)] {
        client.execute(&Command::Set(Set::new(key(name), vec![7; len]))).unwrap();
        client.execute(&expire_at(name, 1 << 40)).unwrap();
    }
    client.execute(&Command::Delete(Delete::new(key("deleted")))).unwrap();

    for round in 0..3 {
        client.run(&format!("sadd set round{round}"));
        client.run("lpop list");
    }
    client
}

/// Runs a pass that moves all allocations or none, and returns the addresses that it visited.
fn defragment(heap: &Heap, moves: bool) -> BTreeSet<usize> {
    let mut addresses = BTreeSet::new();
    let mut pass = heap.defragment();
    while pass.advance(&mut |object| {
        addresses.insert(std::ptr::from_ref(object).addr());
        moves
    }) {}
    addresses
}

#[test]
fn moving_everything_keeps_the_values_and_their_sizes() {
    for history in [0, 2] {
        let heap = Heap::default();
        let mut moved = filled(&heap, history);
        let mut unmoved = filled(&Heap::default(), history);
        let before = moved.settled();

        let addresses = defragment(&heap, false);
        assert!(history > 0 || addresses.len() as u64 > before.node_bytes / 1_024, "the pass skipped nodes");
        defragment(&heap, true);
        assert_ne!(defragment(&heap, false), addresses);

        for name in KEYS {
            assert_eq!(moved.get(name), unmoved.get(name), "{name}");
        }
        let after = moved.settled();
        assert_eq!(kvd_engine::Totals { history_bytes: before.history_bytes, ..after }, before);
        assert!(after.history_bytes <= before.history_bytes * 2, "the versions no longer share nodes: {after:?}");

        moved.execute(&Command::Clear).unwrap();
        assert_eq!(moved.settled().history_bytes, 0);
    }
}

#[test]
fn a_view_reads_its_versions_after_they_have_moved() {
    let heap = Heap::default();
    let mut client = filled(&heap, 0);
    let expected = KEYS.map(|name| client.get(name));
    let view = client.engine.view().unwrap();
    client.run("ltrim list 0 9");
    client.execute(&Command::Delete(Delete::new(key("short")))).unwrap();

    defragment(&heap, true);

    for (name, expected) in KEYS.into_iter().zip(expected) {
        let reply = view.execute(&client.engine, &mut client.worker, &Command::Get { key: key(name) });
        assert!(matches!(reply, Ok(Reply::Got { entry, .. }) if entry == expected), "{name}");
    }

    drop(view);
    assert_eq!(client.settled().history_bytes, 0);
}
