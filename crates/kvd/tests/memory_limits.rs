//! Tests `memory.max` together with replication, partitions and restarts. `make soak` tests the resident memory.

use std::time::{Duration, Instant};

use kvd_testkit::{Nodes, RespConnection, RespReply, Server, resp_request};

use crate::disk_usage::set;
use crate::stalled_clients::process_bytes;

fn connect(server: &Server) -> RespConnection {
    RespConnection::open(server.resp_address())
}

/// Writes four times as much as a cache of 4 MiB holds from many connections, and asserts that no write is refused.
fn overfill_cache(nodes: &Nodes) {
    let value = &"v".repeat(20_000);
    std::thread::scope(|scope| {
        for client in 0..20 {
            let mut connection = connect(&nodes[client % nodes.len()]);
            scope.spawn(move || {
                for number in 0..40 {
                    let reply = connection.command(&["SET", &format!("{client}:{number}"), value]);
                    assert_eq!(reply, RespReply::Simple("OK".into()));
                }
            });
        }
    });

    let keys = connect(&nodes[0]).command(&["DBSIZE"]);
    assert!(matches!(keys, RespReply::Integer(100..=220)), "{keys}");
}

const CACHE: [&str; 4] = ["--max-memory", "4MiB", "--set", "memory.policy=evict"];

#[test]
fn a_replicated_cache_refuses_no_write() {
    for history in ["history.versions=0", "history.versions=2"] {
        let flags = [&CACHE[..], &["--set", history]].concat();
        overfill_cache(&Nodes::unpartitioned_with(3, &flags));
    }
}

#[test]
fn a_partitioned_cache_takes_memory_back_from_a_large_partition() {
    for history in ["history.versions=0", "history.versions=2"] {
        let flags = [&CACHE[..], &["--set", history]].concat();
        let nodes = Nodes::start_with(4, 2, &flags);
        let mut connection = connect(&nodes[0]);
        for number in 0..150 {
            connection.command(&["SET", &format!("{{large}}{number}"), &"v".repeat(20_000)]);
        }
        assert_eq!(connection.command(&["DBSIZE"]), RespReply::Integer(150));

        overfill_cache(&nodes);
    }
}

/// Fills a store of 4 MiB with a cache, and lets a queue displace the cache until nothing can be evicted.
fn share_memory_between_a_cache_and_a_queue(server: &Server) {
    let mut connection = connect(server);
    let value = "v".repeat(20_000);
    let ok = RespReply::Simple("OK".into());
    assert_eq!(connection.run_line("CONFIG SET maxmemory-policy volatile-lru"), "OK");
    assert_eq!(connection.run_line("CONFIG GET maxmemory-policy"), r#"["maxmemory-policy", "volatile-lfu"]"#);

    for number in 0..20 {
        assert_eq!(connection.command(&["SET", &format!("lock:{number}"), &value]), ok);
    }
    for number in 0..400 {
        assert_eq!(connection.command(&["SET", &format!("cache:{number}"), &value, "EX", "1000"]), ok);
    }

    let pushes = (0..1_000).map(|_| connection.command(&["RPUSH", "queue", &value]));
    let pushed = pushes.take_while(|reply| matches!(reply, RespReply::Integer(_))).count();
    assert!((150..=195).contains(&pushed), "{pushed} jobs fit");

    // The last eviction of another partition frees its memory at once, but is visible only after it has been replicated.
    let deadline = Instant::now() + Duration::from_secs(60);
    while connection.run_line("DBSIZE") != "(integer) 21" {
        assert!(Instant::now() < deadline, "{}", connection.run_line("KEYS *"));
    }
    assert_eq!(connection.run_line("KEYS cache:*"), "[]");
    assert_eq!(connection.command(&["LLEN", "queue"]), RespReply::Integer(pushed as i64));
    assert!(connection.command(&["SET", "cache:0", &value.repeat(10), "EX", "1000"]).to_string().contains("OOM"));

    assert_eq!(connection.run_line("LTRIM queue 0 9"), "OK");
    assert_eq!(connection.command(&["RPUSH", "queue", &value]), RespReply::Integer(11));
}

const VOLATILE: [&str; 4] = ["--max-memory", "4MiB", "--set", "memory.policy=volatile"];

#[test]
fn a_queue_displaces_only_keys_with_an_expiry() {
    share_memory_between_a_cache_and_a_queue(&Server::start_with(&["--max-memory", "4MiB"]));
}

#[test]
fn a_queue_displaces_only_keys_with_an_expiry_in_a_cluster() {
    share_memory_between_a_cache_and_a_queue(&Nodes::unpartitioned_with(3, &VOLATILE)[1]);
}

#[test]
fn a_queue_displaces_keys_with_an_expiry_in_other_partitions() {
    share_memory_between_a_cache_and_a_queue(&Nodes::start_with(4, 2, &VOLATILE)[0]);
}

#[test]
fn one_queue_can_use_the_memory_of_its_node() {
    let nodes = Nodes::start_with(8, 2, &["--max-memory", "4MiB"]);
    let mut connection = connect(&nodes[0]);
    let job = "j".repeat(20_000);

    let pushes = (0..1_000).map(|_| connection.command(&["RPUSH", "queue", &job]));
    let pushed = pushes.take_while(|reply| matches!(reply, RespReply::Integer(_))).count();
    // The changes that the node retains for watches take an eighth of the memory.
    assert!((165..=185).contains(&pushed), "{pushed} jobs fit");
}

#[test]
fn a_store_that_fits_only_without_rounding_opens_whole() {
    // The allocator hands out 1,280 bytes for each of these records. Older versions counted 1,030.
    const KEYS: i64 = 3_900;
    let mut server = Server::start_with(&["--max-memory", "16MiB"]);
    let mut connection = connect(&server);
    for number in 0..KEYS {
        connection.send(&resp_request(&["SET", &format!("{number:020}"), &"v".repeat(1_000)]));
        assert_eq!(connection.read(), RespReply::Simple("OK".into()));
    }

    for (policy, reply) in [("memory.policy=reject", "OOM"), ("memory.policy=evict", "OK")] {
        assert!(server.stop().success());
        server.launch_mut().args = ["--max-memory", "4MiB", "--set", policy].map(Into::into).into();
        server.restart();

        let mut connection = connect(&server);
        assert_eq!(connection.command(&["DBSIZE"]), RespReply::Integer(KEYS));
        assert!(connection.run_line("SET one more").contains(reply));
    }
}

/// Raises the limit with CONFIG SET, stores 20 MB in keys with an expiry, and takes a snapshot if `saves` is set.
fn outgrow_the_configured_limit(server: &Server, saves: bool) {
    let mut connection = connect(server);
    assert_eq!(connection.run_line("CONFIG SET maxmemory 64mb"), "OK");
    for number in 0..200 {
        let reply = connection.command(&["SET", &format!("key:{number}"), &"v".repeat(100_000), "EX", "1000"]);
        assert_eq!(reply, RespReply::Simple("OK".into()));
    }
    if saves {
        assert_eq!(connection.run_line("SAVE"), "OK");
    }
}

/// Waits until a cache of 4 MiB has evicted its excess without any write, and then writes to it.
fn assert_evicts_its_excess(server: &Server) {
    let mut connection = connect(server);
    let deadline = Instant::now() + Duration::from_secs(60);
    while !matches!(connection.command(&["DBSIZE"]), RespReply::Integer(1..=42)) {
        assert!(Instant::now() < deadline, "{}", server.log());
    }
    assert_eq!(connection.run_line("SET one more"), "OK");
}

#[test]
fn a_cache_above_its_limit_starts_and_evicts() {
    for (flags, saves) in [(CACHE, false), (CACHE, true), (VOLATILE, false), (VOLATILE, true)] {
        let mut server = Server::start_with(&["--max-memory", "8MiB", flags[2], flags[3]]);
        outgrow_the_configured_limit(&server, saves);
        assert!(server.stop().success());

        // A new configured limit replaces the override.
        server.launch_mut().args = flags.map(Into::into).into();
        server.restart();
        assert!(server.log().contains("keys will be evicted"), "{}", server.log());
        assert_evicts_its_excess(&server);
    }
}

#[test]
fn an_idle_cache_with_history_returns_to_its_limit_after_a_restart() {
    // The index stays a little larger, because it has held the evicted keys during the replay.
    const USED_BYTES_MAX: u64 = (4 << 20) + (64 << 10);
    let mut server = Server::start_with(&[&CACHE[..], &["--history", "3"]].concat());
    let mut client = connect(&server);
    let value = "v".repeat(2_000);
    for number in 0..4_000 {
        assert_eq!(client.command(&["SET", &format!("key:{}", number / 2), &value]), RespReply::Simple("OK".into()));
    }
    assert!(server.stop().success());

    server.restart();
    let used_bytes = || crate::rest::support::client(&server).stats().unwrap().memory.used;
    crate::resp::deployments::eventually(|| used_bytes() <= USED_BYTES_MAX);
}

#[test]
fn a_member_keeps_the_limit_of_its_cluster_across_a_restart() {
    for (flags, saves) in [(&CACHE[..], false), (&CACHE, true), (&VOLATILE, true), (&CACHE[..2], true)] {
        for mut nodes in [Nodes::unpartitioned_with(1, flags), Nodes::start_with(2, 1, flags)] {
            outgrow_the_configured_limit(&nodes[0], saves);
            assert!(nodes[0].stop().success());

            nodes[0].restart();
            assert_eq!(connect(&nodes[0]).run_line("SET one more"), "OK");
            assert_eq!(connect(&nodes[0]).command(&["DBSIZE"]), RespReply::Integer(201), "{flags:?}");
        }
    }
}

#[test]
fn a_member_of_a_cache_starts_and_evicts_after_its_limit_is_lowered() {
    for (flags, saves) in [(CACHE, false), (CACHE, true), (VOLATILE, true)] {
        let larger = ["--max-memory", "64MiB", flags[2], flags[3]];
        for mut nodes in [Nodes::unpartitioned_with(1, &larger), Nodes::start_with(2, 1, &larger)] {
            outgrow_the_configured_limit(&nodes[0], false);
            assert_eq!(connect(&nodes[0]).run_line("CONFIG SET maxmemory default"), "OK");
            if saves {
                assert_eq!(connect(&nodes[0]).run_line("SAVE"), "OK");
            }
            assert!(nodes[0].stop().success());

            nodes[0].launch_mut().args = flags.map(Into::into).into();
            nodes[0].restart();
            assert_evicts_its_excess(&nodes[0]);
        }
    }
}

#[test]
fn a_member_replays_large_entries_within_its_memory_bound() {
    const KEYS: usize = 50;
    const BOUND_MIB: u64 = 384 * 115 / 100 + 128;
    let mut nodes = Nodes::unpartitioned_with(1, &["--max-memory", "384MiB"]);
    let mut connection = connect(&nodes[0]);
    let [old_value, new_value] = ["o", "n"].map(|letter| letter.repeat(6 << 20));

    for key in 0..KEYS {
        set(&mut connection, key, &old_value);
    }
    assert_eq!(connection.run_line("SAVE"), "OK");
    for key in 0..KEYS {
        set(&mut connection, key, &new_value);
    }
    nodes[0].kill();

    nodes[0].restart();
    let mut connection = connect(&nodes[0]);
    set(&mut connection, KEYS, "small");
    let peak_mib = process_bytes(&nodes[0], "VmHWM:") >> 20;
    assert!(peak_mib <= BOUND_MIB, "the member used {peak_mib} MiB\n{}", nodes[0].log());

    for key in 0..KEYS {
        assert_eq!(connection.run_line(&format!("GETRANGE key{key} -1 -1")), r#""n""#);
    }
}

/// Sets small values for `keys`, and then larger values until the store is full.
fn fill_store(connection: &mut RespConnection, keys: &[String]) {
    let ok = RespReply::Simple("OK".into());
    let value = "v".repeat(100);
    for keys in keys.chunks(1_000) {
        let pairs = keys.iter().flat_map(|key| [key.as_str(), &value]);
        assert_eq!(connection.command(&Vec::from_iter(["MSET"].into_iter().chain(pairs))), ok);
    }

    let padding = "v".repeat(10_000);
    let mut replies = (0..).map(|number| connection.command(&["SET", &format!("padding:{number}"), &padding]));
    let refusal = replies.find(|reply| *reply != ok).unwrap();
    assert!(refusal.to_string().contains("OOM"), "{refusal}");
}

#[test]
fn a_full_store_deletes_150_000_keys_within_its_memory_bound() {
    const BOUND_BYTES: u64 = (64 << 20) * 115 / 100 + (64 << 20);
    const RELEASE_CODE_BYTES: u64 = 24 << 20;
    let keys = Vec::from_iter((0..150_000).map(|number| format!("key:{number:012}")));

    for (name, is_in_multi) in [("DEL", false), ("unlink", true)] {
        let mut server = Server::start_with(&["--max-memory", "64MiB"]);
        let mut connection = connect(&server);
        fill_store(&mut connection, &keys);
        let RespReply::Integer(stored) = connection.command(&["DBSIZE"]) else { panic!("DBSIZE returns a number") };

        let request = Vec::from_iter([name].into_iter().chain(keys.iter().map(String::as_str)));
        if is_in_multi {
            assert_eq!(connection.run_line("MULTI"), "OK");
            assert_eq!(connection.command(&request).to_string(), "QUEUED");
            assert_eq!(connection.run_line("EXEC"), "[(integer) 150000]");
        } else {
            assert_eq!(connection.command(&request), RespReply::Integer(150_000));
        }

        // Like the server, count no more code than a release has.
        let excess_code_bytes = process_bytes(&server, "RssFile:").saturating_sub(RELEASE_CODE_BYTES);
        let peak_bytes = process_bytes(&server, "VmHWM:") - excess_code_bytes;
        assert!(peak_bytes <= BOUND_BYTES, "{name} used {} MiB", peak_bytes >> 20);

        assert!(server.stop().success());
        server.restart();
        assert_eq!(connect(&server).command(&["DBSIZE"]), RespReply::Integer(stored - 150_000));
    }
}
