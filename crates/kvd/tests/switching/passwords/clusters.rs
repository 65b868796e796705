//! Tests imported passwords in clusters with and without partitions.

use std::fs;
use std::time::{Duration, Instant};

use kvd_testkit::{Nodes, Server};

use super::{
    GUESSES_MAX, Setup, WRONG_PASSWORD, assert_limited, exchange, resp_accepts, rest_status, stderr, succeeded,
};

const USERS: &str = "requirepass s3cret\nuser worker on >s3cret-worker ~jobs:* +@all\n";

/// Repeats a write from the address `127.0.0.HOST` until the cluster has a leader. No attempt may fail to authenticate.
fn write_as_worker(host: u8, server: &Server) {
    let deadline = Instant::now() + Duration::from_secs(120);
    loop {
        let responses = exchange(host, server.resp_address(), "AUTH worker s3cret-worker\r\nSET jobs:1 a\r\n", 2);
        if responses == ["+OK", "+OK"] {
            return;
        }
        assert!(!responses.concat().contains("WRONGPASS") && Instant::now() < deadline, "{responses:?}");
    }
}

/// Imports users on the last node, and checks the passwords and the rate limit on every node.
fn import_and_guess(setup: &Setup, nodes: &Nodes) {
    // The nodes share one token file, but do not reload it, so the tokens can reach them only by replication.
    let file = fs::read(setup.path("tokens.toml")).unwrap();
    succeeded(&setup.import_into(nodes.last().unwrap(), USERS));
    succeeded(&setup.import_into(&nodes[0], USERS));
    fs::write(setup.path("tokens.toml"), file).unwrap();

    for node in nodes.iter() {
        let listed = succeeded(&setup.command(&node.data_dir(), &["list"]).output().unwrap());
        assert_eq!(listed.matches("imported from Redis").count(), 2, "{listed}");
        write_as_worker(2, node);
        assert!(!resp_accepts(2, node, "s3cret-worker"));
    }

    let started = Instant::now();
    for node in nodes.iter() {
        for number in 0..GUESSES_MAX {
            assert!(!resp_accepts(3, node, &format!("s3cret-{number}")));
        }
    }
    for node in nodes.iter() {
        assert_limited(resp_accepts(3, node, "s3cret"), started);
        assert_limited(rest_status(3, node, "PUT /v1/keys/a", "s3cret") != 401, started);
    }

    // The members connect to each other from 127.0.0.1, and forwarded guesses must not count against that address.
    for node in nodes.iter() {
        write_as_worker(1, node);
        assert!(rest_status(1, node, "PUT /v1/keys/jobs:2", "s3cret-worker") < 300);
        assert!(!node.log().contains("s3cret"), "{}", node.log());
    }
}

#[test]
fn an_import_reaches_all_members_and_survives_a_failover() {
    let setup = Setup::new();
    succeeded(&setup.token(&["create", "ops", "--admin"]));
    let mut nodes = Nodes::unpartitioned_with(3, &[&setup.config_flag()]);
    nodes.until_health(0, |health| health["tolerated_failures"] == 1);
    import_and_guess(&setup, &nodes);

    nodes[0].kill();
    write_as_worker(1, &nodes[1]);
    write_as_worker(1, &nodes[2]);

    nodes[0].restart();
    write_as_worker(1, &nodes[0]);
    let listed = succeeded(&setup.command(&nodes[0].data_dir(), &["list"]).output().unwrap());
    assert_eq!(listed.matches("imported from Redis").count(), 2, "{listed}");
}

#[test]
fn an_import_reaches_all_nodes_of_a_partitioned_store() {
    let setup = Setup::new();
    succeeded(&setup.token(&["create", "ops", "--admin"]));
    let nodes = Nodes::start_with(2, 2, &[&setup.config_flag()]);
    import_and_guess(&setup, &nodes);
}

#[test]
fn a_repeated_import_does_not_undo_a_revocation() {
    let setup = Setup::new();
    succeeded(&setup.token(&["create", "ops", "--admin"]));
    let nodes = Nodes::unpartitioned_with(1, &[&setup.config_flag()]);
    let node = &nodes[0];
    succeeded(&setup.import_into(node, USERS));
    succeeded(&setup.command(&node.data_dir(), &["revoke", "worker"]).output().unwrap());

    let repeated = setup.import_into(node, USERS);
    assert!(!repeated.status.success() && stderr(&repeated).contains("worker has been revoked"), "{repeated:?}");
    assert_eq!(exchange(1, node.resp_address(), "AUTH worker s3cret-worker\r\n", 1), [format!("-{WRONG_PASSWORD}")]);

    // Revoking a token and importing it again is the way to change its permissions.
    succeeded(&setup.import_into(node, &USERS.replace("~jobs:*", "~jobs:* ~logs:*")));
    write_as_worker(1, node);
}
