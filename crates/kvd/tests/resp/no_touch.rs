//! Tests that CLIENT NO-TOUCH hides a connection's commands from eviction, whose counts OBJECT FREQ shows.

use kvd_testkit::{Nodes, RespConnection, RespReply, Server};

use super::deployments::{eventually, expect, open};

/// Requests that use the key `@`. They take the fast path, a chunk, a transaction, a job and a blocking thread.
const USES: [&str; 7] = [
    "GET @",
    "MGET @ other",
    "SET @ w",
    "MULTI; GET @; APPEND @ x; EXEC",
    "EVAL \"return redis.call('append', KEYS[1], 'x')\" 1 @",
    "EVAL \"for i = 1, 1e6 do end return redis.call('append', KEYS[1], 'x')\" 1 @",
    "SETRANGE @ 300000 x; APPEND @ x",
];

/// Creates keys on the leader, and reads their counts.
struct Observer {
    connection: RespConnection,
    keys: usize,
}

impl Observer {
    fn new(leader: &Server) -> Observer {
        let mut connection = open(leader);
        expect(&mut connection, "CONFIG SET maxmemory 64mb maxmemory-policy allkeys-lfu", &["OK"]);

        // The counts are estimates. More keys give them more space, so that two keys do not share a count.
        let pairs: String = (0..2_000).map(|number| format!(" filler{number} v")).collect();
        expect(&mut connection, &format!("MSET{pairs}"), &["OK"]);
        Observer { connection, keys: 0 }
    }

    /// Sends the requests in one write, with a new key for `@`, and returns whether that key's count has risen.
    fn sees(&mut self, client: &mut RespConnection, requests: &str) -> bool {
        self.keys += 1;
        let key = format!("key{}", self.keys);
        expect(&mut self.connection, &format!("SET {key} v"), &["OK"]);
        let before = self.frequency(&key);

        client.send(format!("{}\r\n", requests.replace('@', &key).replace("; ", "\r\n")).as_bytes());
        for request in requests.split("; ") {
            let reply = client.read();
            assert!(!matches!(reply, RespReply::Error(_)), "{request}: {reply}");
        }
        self.frequency(&key) > before
    }

    fn frequency(&mut self, key: &str) -> i64 {
        match self.connection.command(&["OBJECT", "FREQ", key]) {
            RespReply::Integer(frequency) => frequency,
            reply => panic!("expected a frequency, found {reply}"),
        }
    }
}

#[test]
fn only_touch_counts_while_no_touch_is_on() {
    // Both connections share a thread.
    let server = Server::start_with(&["--workers", "1"]);
    let mut observer = Observer::new(&server);
    let [hidden, ordinary] = &mut [open(&server), open(&server)];
    expect(hidden, "CLIENT NO-TOUCH ON", &["OK"]);
    assert!(hidden.run_line("CLIENT INFO").contains(" flags=T "));

    for requests in USES {
        assert!(!observer.sees(hidden, requests), "{requests}");
        assert!(observer.sees(ordinary, requests), "{requests}");
    }

    for (requests, is_seen) in [
        ("GET other; TOUCH @; GET other", true),
        ("GET @; TOUCH other; GET @", false),
        ("GET @; CLIENT NO-TOUCH OFF; GET other", false),
        ("GET @; CLIENT NO-TOUCH ON; GET other", true),
        ("RESET; GET @", true),
    ] {
        assert_eq!(observer.sees(hidden, requests), is_seen, "{requests}");
    }
}

#[test]
fn no_touch_moves_to_the_leader_and_back() {
    let nodes = Nodes::unpartitioned(2);
    let mut observer = Observer::new(&nodes[0]);
    let client = &mut open(&nodes[1]);

    // The follower executes this command itself, because the connection has not written yet.
    eventually(|| client.run_line("CLIENT NO-TOUCH ON") == "OK");
    for requests in USES {
        assert!(!observer.sees(client, requests), "{requests}");
    }
    assert!(observer.sees(client, "TOUCH @"));

    expect(client, "CLIENT NO-TOUCH OFF", &["OK"]);
    assert!(observer.sees(client, "SET @ w"));
}

#[test]
fn no_touch_is_rejected_where_it_would_have_no_effect() {
    let server = Server::start();
    let client = &mut open(&server);
    expect(client, "CLIENT NO-TOUCH x; MULTI", &["(error) ERR syntax error", "OK"]);
    assert!(client.run_line("CLIENT NO-TOUCH ON").starts_with("(error) ERR"));

    let nodes = Nodes::start(2, 1);
    let refusal = "(error) ERR CLIENT NO-TOUCH is not available in a partitioned store";
    expect(&mut open(&nodes[0]), "CLIENT NO-TOUCH ON; CLIENT NO-TOUCH OFF", &[refusal, "OK"]);
}
