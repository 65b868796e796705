//! Tests collections that are stored in their records, and their moves into an allocation of their own and back.

use kvd_engine::{Heap, MemoryPolicy};

use super::*;

/// For each kind, the commands that create a small collection, add the member `@` to it, and remove that member.
const KINDS: [[&str; 3]; 4] = [
    ["hset k a 1 b 2", "hset k long @", "hdel k long"],
    ["rpush k a b", "rpush k @", "rpop k"],
    ["sadd k a b", "sadd k @1 @2 @3 @4 @5 @6", "srem k @1 @2 @3 @4 @5 @6"],
    ["zadd k 1 a 0.5 b", "zadd k 300 @1 -7 @2 3 @3 4 @4 5 @5 6 @6", "zrem k @1 @2 @3 @4 @5 @6"],
];

/// Returns the commands of a kind with a member that makes the collection too large for its record.
fn growing_and_shrinking(kind: [&str; 3]) -> [String; 3] {
    let member_len = if kind[1].ends_with('@') { 1_200 } else { 200 };
    kind.map(|line| line.replace('@', &"m".repeat(member_len)))
}

#[test]
fn sizes_stay_exact_when_a_collection_leaves_its_record_and_returns() {
    for [create, grow, shrink] in KINDS.map(growing_and_shrinking) {
        let mut client = Client::new(Config::default());
        client.run(&create);
        let small = client.settled();
        let entry = client.get("k").unwrap();
        assert!(small.node_bytes == 0 && small.inline_bytes > 0 && small.record_bytes < 48, "{create}: {small:?}");
        assert_eq!((small.collections, small.value_bytes), (1, entry.size() as u64));

        client.run(&grow);
        let large = client.settled();
        assert!(large.node_bytes > 1_200 && large.inline_bytes == 0, "{create}: {large:?}");
        assert_eq!(large.value_bytes, client.get("k").unwrap().size() as u64);

        client.run(&shrink);
        assert_eq!(client.settled(), small);
        assert_eq!(client.get("k").unwrap().collection, entry.collection);

        client.execute(&Command::Delete(Delete::new(key("k")))).unwrap();
        let empty = client.settled();
        assert_eq!([empty.value_bytes, empty.record_bytes, empty.inline_bytes, empty.history_bytes], [0; 4]);
    }
}

#[test]
fn every_size_reads_back_with_every_optional_field_of_a_record() {
    let long_key = "k".repeat(300);
    for (history, name, expires) in [(0, "k", false), (0, "k", true), (1, "k", true), (0, &long_key, false)] {
        let mut client = Client::new(Config { history, ..Config::default() });
        client.run(&format!("hset {name} first 1"));
        if expires {
            client.execute(&expire_at(name, 1 << 44)).unwrap();
        }

        for len in (1..1_100).chain((1..1_100).rev()) {
            let value = "v".repeat(len);
            client.run(&format!("hset {name} f {value}"));
            assert_eq!(client.run(&format!("hgetall {name}")), format!("first 1 f {value}"));

            let entry = client.get(name).unwrap();
            assert_eq!((entry.value.len(), entry.size(), entry.expiry.is_some()), (0, 7 + len, expires));
        }
    }
}

#[test]
fn a_collection_never_takes_more_memory_inline_than_in_an_allocation_of_its_own() {
    const SEPARATE_RECORD_BYTES: usize = 80;
    let mut client = Client::new(Config::default());
    let name = "k".repeat(40);

    for len in 1..1_100 {
        client.run(&format!("hset {name} f {}", "v".repeat(len)));
        let totals = client.settled();
        let separate_bytes = SEPARATE_RECORD_BYTES + client.get(&name).unwrap().collection.unwrap().node_bytes();
        assert!(
            totals.key_bytes + totals.record_bytes + totals.node_bytes <= separate_bytes as u64,
            "{len}: {totals:?}"
        );
    }
}

#[test]
fn copies_of_inline_collections_count_as_temporary_memory() {
    let mut client = Client::new(Config::default());
    client.run(&format!("hset k f {}", "v".repeat(900)));
    let read = Command::MultiGet { keys: vec![key("k"); 2_000], require_all: false };

    let result = scratch::briefly(1 << 20, || client.execute(&read));
    assert!(matches!(result, Err(Error::Deferred(_))), "{result:?}");
}

#[test]
fn history_and_views_keep_both_layouts_through_defragmentation() {
    for lines in KINDS.map(growing_and_shrinking) {
        let heap = Heap::default();
        let mut client = Client::new(Config { heap: heap.clone(), history: 3, ..Config::default() });
        let versions = lines.map(|line| {
            client.run(&line);
            (client.get("k").unwrap(), client.engine.view().unwrap())
        });

        let mut pass = heap.defragment();
        while pass.advance(&mut |_| true) {}

        for (expected, view) in versions {
            let reply = view.execute(&client.engine, &mut client.worker, &Command::Get { key: key("k") });
            assert!(matches!(reply, Ok(Reply::Got { entry: Some(entry), .. }) if entry == expected));

            let rollback = Rollback { key: key("k"), to: expected.revision, condition: Condition::Always };
            client.execute(&Command::Rollback(rollback)).unwrap();
            assert_eq!(client.get("k").unwrap().collection, expected.collection);
        }
    }
}

#[test]
fn a_transaction_changes_the_layout_in_both_directions_or_not_at_all() {
    for [create, grow, shrink] in KINDS.map(growing_and_shrinking) {
        let mut client = Client::new(Config::default());
        client.run(&create);
        let before = (client.settled(), client.get("k").unwrap().collection);

        let failing = vec![command(&grow), command("xadd k 1-1 wrong type")];
        assert!(client.execute(&transaction(failing, OnFailure::Abort)).is_err());
        assert_eq!((client.settled(), client.get("k").unwrap().collection), before);

        let moves = vec![command(&grow), rename("k", "j"), rename("j", "k"), command(&shrink)];
        client.execute(&transaction(moves, OnFailure::Abort)).unwrap();
        assert_eq!((client.settled(), client.get("k").unwrap().collection), before);
    }
}

#[test]
fn a_cache_of_growing_collections_stays_within_its_limit() {
    const LIMIT: u64 = 1 << 20;
    let mut client =
        Client::new(Config { memory_bytes_max: LIMIT, memory_policy: MemoryPolicy::Evict, ..Config::default() });

    let element = "e".repeat(200);
    for number in 0..30_000 {
        client.run(&format!("rpush list{} {element}", number / 8 - number % 2 * (number / 16)));
    }

    let totals = client.settled();
    assert!(totals.node_bytes > 0 && totals.inline_bytes > 0, "{totals:?}");
    assert!((LIMIT / 2..=LIMIT).contains(&totals.memory_bytes()), "{totals:?}");
}
