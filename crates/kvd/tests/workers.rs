//! Tests the assignment of connections to workers.

use std::collections::BTreeMap;

use kvd_testkit::{RespConnection, Server};

/// Each worker has its own copy of a library's variables, so this function returns the first client that its worker has served.
const LIBRARY: &str = "#!lua name=workers
    local first
    redis.register_function('first_client', function(_, arguments) first = first or arguments[1] return first end)";

#[test]
fn clients_with_the_same_pattern_of_connections_spread_their_busy_ones_over_all_workers() {
    const WORKERS: usize = 4;
    const CLIENTS: usize = 120;

    for connections_per_client in [2, 4] {
        let server = Server::start_with(&["--workers", &WORKERS.to_string()]);
        let open = || {
            // The reply shows that the connection has been assigned.
            let mut connection = RespConnection::open(server.resp_address());
            assert_eq!(connection.run_line("PING"), "PONG");
            connection
        };
        let mut connections = Vec::from_iter((0..CLIENTS * connections_per_client).map(|_| open()));
        assert_eq!(connections[0].command(&["FUNCTION", "LOAD", LIBRARY]).to_string(), "\"workers\"");

        let mut busy_per_worker = BTreeMap::new();
        for (client, busy) in connections.iter_mut().step_by(connections_per_client).enumerate() {
            *busy_per_worker.entry(busy.run_line(&format!("FCALL first_client 0 {client}"))).or_insert(0) += 1;
        }

        // A worker's fair share is 30. Chance gives one of them 60 less than once in ten million runs.
        assert!(busy_per_worker.len() >= WORKERS, "{busy_per_worker:?}");
        assert!(busy_per_worker.values().all(|busy| *busy < CLIENTS / 2), "{busy_per_worker:?}");
    }
}
