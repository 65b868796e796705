//! Tests the memory accounting of collections, whose versions share nodes.

use kvd_engine::MemoryPolicy;

use super::*;

const LIMIT: u64 = 1 << 20;

#[test]
fn all_memory_returns_after_a_delete_an_overwrite_or_a_clear() {
    let mut client = Client::new(Config::default());
    for removal in [Command::Delete(Delete::new(key("big"))), Command::Set(Set::new(key("big"), "")), Command::Clear] {
        client.execute(&Command::Delete(Delete::new(key("big")))).unwrap();
        client.fill("sadd big", 50_000);
        let full = client.settled();
        assert!(full.node_bytes > 200_000 && full.history_bytes == 0, "{full:?}");
        assert_eq!(full.value_bytes, (0..50_000).map(|number: u32| number.to_string().len() as u64).sum::<u64>());

        // This worker stays idle afterwards, so it must not keep the collection in its own list of garbage.
        let mut remover = client.engine.worker();
        client.engine.execute(&mut remover, &removal).unwrap();

        let empty = client.settled();
        assert_eq!(
            [empty.value_bytes, empty.node_bytes, empty.history_bytes, empty.retired_bytes],
            [0; 4],
            "{removal:?}"
        );
    }
}

#[test]
fn a_view_holds_at_most_the_version_that_it_reads() {
    let mut client = Client::new(Config::default());
    client.fill("rpush q", 20_000);
    let viewed = client.settled().node_bytes;
    let view = client.engine.view().unwrap();

    client.run("lset q 10000 changed");
    assert!(client.settled().history_bytes < viewed / 10, "one write copies one path");

    for index in 0..20_000 {
        client.run(&format!("lset q {index} x"));
    }
    let held = client.settled().history_bytes;
    assert!((viewed..viewed + 1_000).contains(&held), "{held} bytes are held for a version of {viewed}");

    drop(view);
    assert_eq!(client.settled().history_bytes, 0);
}

#[test]
fn a_full_store_refuses_pushes_but_lets_a_queue_drain() {
    for history in [0, 2] {
        let mut client = Client::new(Config { memory_bytes_max: LIMIT, history, ..Config::default() });
        let push = command(&format!("rpush q {}", "x".repeat(100)));
        let pushed = std::iter::repeat_with(|| client.execute(&push)).take_while(Result::is_ok).count();
        assert!(matches!(client.execute(&push), Err(Error::MemoryFull { .. })));
        assert!(pushed > 8_000 && client.settled().memory_bytes() <= LIMIT, "{pushed}");

        for _ in 0..pushed {
            assert_ne!(client.run("lmove q busy left right"), "nil");
            client
                .execute(&transaction(vec![command("lrem busy 0 other"), command("rpop busy")], OnFailure::Abort))
                .unwrap();
        }

        assert_eq!((client.get("q"), client.get("busy")), (None, None));
        client.execute(&push).unwrap();
    }
}

#[test]
fn a_large_result_counts_only_once_towards_the_limit() {
    let mut client = Client::new(Config::default());
    client.fill("sadd source", 50_000);
    let set_bytes = client.settled().memory_bytes();
    let bytes_max = 16 * set_bytes;
    client.engine.set_memory_limit(bytes_max);

    // Leave room for one and a half copies of the set.
    let mut fillers = 0;
    while client.settled().memory_bytes() < bytes_max - set_bytes * 3 / 2 {
        client.execute(&Command::Set(Set::new(key(&fillers.to_string()), vec![0; 16_000]))).unwrap();
        fillers += 1;
    }

    assert_eq!(client.run("sunionstore first source source"), "50000");
    let second = client.execute(&command("sunionstore second source source"));
    assert!(matches!(second, Err(Error::MemoryFull { .. })), "{second:?}");
    assert!(client.settled().memory_bytes() <= bytes_max);
}

#[test]
fn eviction_removes_whole_collections() {
    let mut client =
        Client::new(Config { memory_bytes_max: LIMIT, memory_policy: MemoryPolicy::Evict, ..Config::default() });
    for number in 0..300 {
        client.fill(&format!("sadd set{number}"), 1_000);
        assert!(client.engine.stats().totals.memory_bytes() <= LIMIT + LIMIT / 16);
    }

    let sizes: Vec<_> = (0..300).map(|number| client.run(&format!("scard set{number}"))).collect();
    assert!(sizes.iter().all(|size| size == "0" || size == "1000") && sizes.contains(&"0".to_owned()), "{sizes:?}");
    assert!(client.settled().memory_bytes() > LIMIT / 2, "more was evicted than necessary");
}

#[test]
fn eviction_prefers_a_large_collection_to_small_strings() {
    let mut client =
        Client::new(Config { memory_bytes_max: LIMIT, memory_policy: MemoryPolicy::Evict, ..Config::default() });
    for number in 0..200 {
        client.execute(&Command::Set(Set::new(key(&format!("s{number}")), vec![0; 200]))).unwrap();
    }
    for number in 0..60 {
        client.run(&format!("rpush list{number} {}", "x".repeat(30_000)));
    }

    let kept = (0..200).filter(|number| client.get(&format!("s{number}")).is_some()).count();
    assert!(kept > 100, "{kept} strings were kept");
}

#[test]
fn pending_entries_cannot_grow_a_full_store_without_bound() {
    let mut client = Client::new(Config { memory_bytes_max: LIMIT, ..Config::default() });
    client.run("xgroup create s group 0 mkstream");
    while client.execute(&command("xadd s * f v")).is_ok() {}

    let read = command("xreadgroup group group worker count 10 streams s >");
    let reads = (0..100_000).take_while(|_| client.execute(&read).is_ok()).count();
    assert!(reads > 10 && matches!(client.execute(&read), Err(Error::MemoryFull { .. })), "{reads}");
    assert!(client.settled().memory_bytes() < LIMIT + LIMIT / 8);

    client.run("xtrim s maxlen 0");
    client.run("xadd s * f v");
}

#[test]
fn moves_to_new_keys_cannot_grow_a_full_store_without_bound() {
    let mut client = Client::new(Config { memory_bytes_max: LIMIT, ..Config::default() });
    while client.execute(&command("rpush jobs job")).is_ok() {}

    let mut moves = (0..100_000).map(|number| client.execute(&command(&format!("lmove jobs busy{number} left left"))));
    assert!(matches!(moves.find(Result::is_err), Some(Err(Error::MemoryFull { .. }))));
    assert!(client.settled().memory_bytes() < LIMIT + LIMIT / 8);

    // A worker that finishes each job can still take the next.
    for _ in 0..1_000 {
        assert_eq!([client.run("rpop busy0"), client.run("lmove jobs busy0 left left")], ["job", "job"]);
    }
}

#[test]
fn a_pop_from_many_keys_reserves_space_for_its_arguments_once() {
    let keys: Vec<_> = (0..9_000).map(|number| format!("a-queue-with-a-long-name:{number}")).collect();
    let mut client = Client::new(journaled());
    client.run(&format!("rpush {} job", keys[8_000]));
    assert_eq!(client.run(&format!("blpop {} 0", keys.join(" "))), format!("{} job", keys[8_000]));
}

#[test]
fn writes_of_many_members_do_not_pile_up_old_versions() {
    let mut client = Client::new(Config::default());
    client.fill("sadd big", 50_000);

    for round in 0..50 {
        // These members lie in most leaves, so each version shares little with the next.
        let members: Vec<_> = (0..1_000).map(|number| format!("{round}-{number}")).collect();
        client.run(&format!("sadd big {}", members.join(" ")));
        let totals = client.engine.stats().totals;
        assert!(totals.history_bytes < 4 * totals.node_bytes, "after {round} writes: {totals:?}");
    }
}

#[test]
fn an_idle_writer_does_not_keep_a_deleted_collection() {
    let mut writer = Client::new(Config::default());
    writer.fill("rpush q", 20_000);
    writer.settled();
    writer.run("rpush q last");

    let mut remover = Client { engine: writer.engine.clone(), worker: writer.engine.worker() };
    remover.execute(&Command::Delete(Delete::new(key("q")))).unwrap();
    assert_eq!(remover.settled().history_bytes, 0);
}

#[test]
fn replay_frees_old_versions_without_maintenance() {
    let mut leader = Client::new(journaled());
    let mut follower = Client::new(Config::default());
    leader.fill("sadd big", 200_000);
    for round in 0..20 {
        let members: Vec<_> = (0..4_000).map(|number| format!("{round}-{number}")).collect();
        leader.run(&format!("sadd big {}", members.join(" ")));
    }

    for batch in leader.engine.seal().1 {
        follower.engine.apply(&mut follower.worker, batch.revision, &batch.effects()).unwrap();
    }
    let totals = follower.engine.stats().totals;
    assert!(totals.history_bytes < totals.node_bytes / 4, "{totals:?}");
}
