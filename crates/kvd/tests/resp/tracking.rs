//! Tests client-side caching (CLIENT TRACKING): no stale value stays in a client's cache, whatever happens concurrently
//! with its reads.

use std::collections::BTreeMap;
use std::thread;

use kvd_testkit::{RespConnection, RespReply, Server};

/// A client that caches each GET reply until the server invalidates it.
struct Caching {
    connection: RespConnection,
    cache: BTreeMap<String, RespReply>,
}

impl Caching {
    fn open(server: &Server, options: &str) -> Caching {
        let mut connection = RespConnection::open(server.resp_address());
        connection.run_line("HELLO 3");
        assert_eq!(connection.run_line(&format!("CLIENT TRACKING ON {options}")), "OK");
        Caching { connection, cache: BTreeMap::new() }
    }

    /// Reads one message. Returns it if it is a reply, or applies it and returns `None` if it is an invalidation.
    fn read(&mut self) -> Option<RespReply> {
        let reply = self.connection.read();
        let RespReply::Push(parts) = &reply else { return Some(reply) };
        match &parts[1] {
            RespReply::Array(keys) => {
                for key in keys {
                    self.cache.remove(key.to_string().trim_matches('"'));
                }
            }
            _ => self.cache.clear(),
        }
        None
    }

    /// Sends commands as one pipeline.
    fn run(&mut self, commands: &[String]) {
        self.connection.send((commands.join("\r\n") + "\r\n").as_bytes());
        for command in commands {
            let reply = std::iter::repeat_with(|| self.read()).flatten().next().unwrap();
            assert!(!matches!(reply, RespReply::Error(_)), "{command}: {reply}");
            match command.split(' ').collect::<Vec<_>>()[..] {
                ["GET", key] => drop(self.cache.insert(key.to_owned(), reply)),
                // With NOLOOP, a client must invalidate its own writes.
                ["INCR", key] => drop(self.cache.remove(key)),
                _ => {}
            }
        }
    }

    /// Waits for the invalidations of all commits so far, and compares the cache with the store. Returns the number of
    /// cached keys.
    fn check(&mut self, writer: &mut RespConnection, mark: &str) -> usize {
        self.run(&[format!("GET {mark}")]);
        writer.run_line(&format!("INCR {mark}"));
        for key in [mark.to_owned()].into_iter().chain(self.cache.keys().cloned().collect::<Vec<_>>()) {
            let stored = writer.command(&["GET", &key]);
            // The read times out, failing the test, if the invalidation never arrives.
            while self.cache.get(&key).is_some_and(|cached| *cached != stored) {
                assert_eq!(self.read(), None);
            }
        }
        self.cache.len()
    }
}

/// Returns random commands on a few keys. The result depends only on the arguments.
fn random(seed: u64, choices: &[&str]) -> Vec<String> {
    let mut state = seed;
    let mut below = |bound: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) as usize % bound
    };
    let command = |_| {
        choices[below(choices.len())].replace('@', &format!("k{}", below(8))).replace('#', &below(9_999).to_string())
    };
    (0..12).map(command).collect()
}

#[test]
fn no_stale_value_stays_in_a_random_run() {
    const WRITES: [&str; 7] =
        ["SET @ #", "SET @ # PX 2", "DEL @", "INCR @", "MSET @ # k0 #", "PEXPIRE @ 1", "FLUSHALL"];
    for setting in ["storage.fsync=always", "storage.fsync=off"] {
        let server = Server::start_with(&["--set", setting, "--set", "server.workers=3"]);
        let mut clients = ["", "NOLOOP", "BCAST", "BCAST NOLOOP"].map(|options| Caching::open(&server, options));
        let mut writer = RespConnection::open(server.resp_address());

        let mut compared = 0;
        for round in 0..25 {
            println!("{setting}, round {round}");
            thread::scope(|scope| {
                for (client, seed) in clients.iter_mut().zip(1_000 + 10 * round..) {
                    let commands = random(seed, &["GET @", "GET @", "GET @", "GET @", "INCR @"]);
                    scope.spawn(move || {
                        for batch in commands.chunks(3) {
                            client.run(batch);
                        }
                    });
                }

                // Allow FLUSHALL only in every fifth round, because it would hide other missed invalidations.
                for command in random(round, &WRITES[..WRITES.len() - usize::from(round % 5 != 0)]) {
                    assert!(!writer.run_line(&command).starts_with("(error)"), "{command}");
                }
            });

            compared += clients.iter_mut().map(|client| client.check(&mut writer, "mark")).sum::<usize>();
        }
        assert!(compared > 0, "nothing stayed in the caches");
    }
}

#[test]
fn no_stale_value_stays_when_the_feed_misses_commits() {
    let server = Server::start_with(&["--in-memory", "--set", "watch.retain_bytes=1MiB"]);
    let mut writer = RespConnection::open(server.resp_address());
    // Each COPY of this value evicts the earlier commits from the buffer of commits retained for watches.
    writer.run_line("SETRANGE large 1100000 x");
    let mut client = Caching::open(&server, "");

    while server.log().matches("fell behind").count() < 3 {
        client.run(&["GET k".to_owned()]);
        writer.send(b"INCR l\r\nINCR k\r\nCOPY large copy REPLACE\r\n");
        for _ in 0..3 {
            writer.read();
        }
        assert_eq!(client.check(&mut writer, "mark"), 0);
    }
}

#[test]
fn own_write_invalidates_immediately_and_only_once() {
    // With `fsync=off`, the change feed lags by a few milliseconds.
    let server = Server::start_with(&["--set", "storage.fsync=off"]);
    let mut client = Caching::open(&server, "");

    for write in [
        &["SET k 1"][..],
        &["APPEND k 1"],
        &["RENAME k l"],
        &["MULTI", "MSET k 2", "EXEC"],
        &["GETDEL k"],
        &["FLUSHALL"],
    ] {
        for command in ["GET k"].iter().chain(write).chain(&["PING"]) {
            client.run(&[(*command).to_owned()]);
        }
        assert!(client.cache.is_empty(), "{write:?}");
    }

    client.run(&["GET k".to_owned()]);
    assert_eq!(client.check(&mut RespConnection::open(server.resp_address()), "mark"), 1);
}

#[test]
fn noloop_keeps_tracking_a_key_after_an_own_write() {
    let server = Server::start();
    let mut client = Caching::open(&server, "NOLOOP");
    client.run(&["GET k", "SET k 1", "GET k"].map(str::to_owned));
    let mut writer = RespConnection::open(server.resp_address());
    assert_eq!(client.check(&mut writer, "mark"), 1);
    writer.run_line("SET k 2");
    assert_eq!(client.check(&mut writer, "mark"), 0);
}

#[test]
fn eviction_from_the_tracking_table_sends_an_invalidation() {
    const KEYS: usize = 6_000;
    let server = Server::start_with(&["--set", "memory.max=64MiB"]);
    let mut client = Caching::open(&server, "");
    let gets: Vec<_> = (0..KEYS).map(|number| format!("GET {number:0>900}")).collect();

    for batch in gets.chunks(50) {
        client.run(batch);
    }
    client.run(&["PING".to_owned()]);

    let cached = client.cache.len();
    assert!((1..KEYS).contains(&cached), "{cached}");
    assert!(client.connection.run_line("INFO stats").contains(&format!("tracking_total_keys:{cached}\\r")));
}

#[test]
fn invalidations_that_do_not_fit_in_memory_empty_the_cache_and_keep_the_connection() {
    let server = Server::start_with(&["--set", "memory.max=64MiB"]);
    let mut client = Caching::open(&server, "");
    client.run(&["GET cached".to_owned()]);

    // One command evicts more keys from the table than the queue of messages can name.
    let keys: Vec<_> = (0..10_000).map(|number| format!("{number:0>1000}")).collect();
    let command: Vec<&str> = std::iter::once("EXISTS").chain(keys.iter().map(String::as_str)).collect();
    assert_eq!(client.connection.command(&command).to_string(), "(integer) 0");

    client.run(&["PING".to_owned()]);
    assert!(client.cache.is_empty());
}

#[test]
fn invalidations_are_redirected_until_the_target_disconnects() {
    let server = Server::start();
    let mut writer = RespConnection::open(server.resp_address());
    for (first, pushed) in [
        ("SUBSCRIBE __redis__:invalidate", r#"["message", "__redis__:invalidate", ["k"]]"#),
        ("HELLO 3", r#">["invalidate", ["k"]]"#),
    ] {
        let mut target = RespConnection::open(server.resp_address());
        let RespReply::Integer(id) = target.command(&["CLIENT", "ID"]) else { panic!("expected a client ID") };
        target.run_line(first);
        let mut reader = Caching::open(&server, &format!("REDIRECT {id}")).connection;
        assert_eq!(reader.command(&["CLIENT", "GETREDIR"]), RespReply::Integer(id));

        reader.run_line("MGET k l");
        writer.run_line("INCR k");
        assert_eq!(target.read().to_string(), pushed);

        drop(target);
        while writer.run_line(&format!("CLIENT LIST ID {id}")) != "\"\"" {}
        writer.run_line("INCR l");
        assert_eq!(reader.read().to_string(), format!(r#">["tracking-redir-broken", (integer) {id}]"#));
        assert!(reader.run_line("CLIENT TRACKINGINFO").contains("broken_redirect"));
    }
}
