//! Tests what a restore checks and shows before it deletes a store's keys.

use kvd_backup::{MemoryEstimate, Repository, State};
use kvd_testkit::{Nodes, RespConnection, RespReply, Server, TerminalSession, resp_request};
use serde_json::Value;

use super::{Operator, run_all};

const REPLACE: &str = "backup restore saved --replace --yes";

/// Returns the memory of a store's keys.
fn used_bytes(operator: &Operator, url: &str) -> u64 {
    let stats: Value = serde_json::from_str(&operator.ok(url, "stats --json")).unwrap();
    let bytes = |name: &str| stats["memory"][name].as_u64().unwrap();
    bytes("used") - bytes("buffers") - bytes("retired") - bytes("history")
}

fn estimated_bytes(operator: &Operator) -> u64 {
    let repository = Repository::open(&operator.path("saved"), &|_| None).unwrap();
    let State::Complete(manifest) = repository.list().unwrap().remove(0).state else { panic!("no complete backup") };

    let mut estimate = MemoryEstimate::default();
    repository.verify(&manifest, |_| {}, Some(&mut estimate)).unwrap();
    estimate.bytes()
}

/// Runs `command` in a pipeline, with `repeats` copies of `arguments`. `#` is the number of the command, and `?` is unique.
fn fill(server: &Server, commands: usize, command: &str, repeats: usize, arguments: &str) {
    let request = |number: usize| {
        let copies = (0..repeats).map(|copy| arguments.replace('?', &(number * repeats + copy).to_string()));
        let line = format!("{} {}", command.replace('#', &number.to_string()), copies.collect::<Vec<_>>().join(" "));
        resp_request(&line.split(' ').collect::<Vec<_>>())
    };

    let mut connection = RespConnection::open(server.resp_address());
    connection.send(&(0..commands).map(request).collect::<Vec<_>>().concat());
    for _ in 0..commands {
        let reply = connection.read();
        assert!(!matches!(reply, RespReply::Error(_)), "{reply}");
    }
}

#[test]
fn estimate_is_close_to_the_memory_of_the_restored_keys() {
    let long_value = "v".repeat(10_000);
    let workloads = [
        (50, "MSET", 100, "key? 1"),
        (2_000, "SET key#", 1, "a-value-with-an-expiry-time EX 100000"),
        (50, "SET key#", 1, &long_value),
        (1_000, "HSET hash#", 3, "field? value"),
        (50, "HSET hash", 100, "field? a-longer-value-of-a-field"),
        (50, "RPUSH list", 100, "an-element-of-a-list-?"),
        (100, "SADD set", 100, "member?"),
        (50, "ZADD sorted", 100, "? member?"),
        (2_000, "XADD stream *", 2, "field value?"),
    ];

    let mut ratios = Vec::new();
    for (commands, command, repeats, arguments) in workloads {
        let operator = Operator::new();
        let source = Server::start();
        let target = Server::start();
        fill(&source, commands, command, repeats, arguments);
        operator.ok(&source.url(), "backup create saved");
        operator.ok(&target.url(), "backup restore saved");

        ratios.push((command, estimated_bytes(&operator) as f64 / used_bytes(&operator, &target.url()) as f64));
    }
    assert!(ratios.iter().all(|(_, ratio)| (0.9..=1.05).contains(ratio)), "{ratios:?}");
}

/// Returns an operator whose backup needs 15 MB for strings and lists.
fn operator_with_backup() -> Operator {
    let operator = Operator::new();
    let source = Server::start();
    fill(&source, 700, "SET string#", 1, &"v".repeat(10_000));
    fill(&source, 70, "RPUSH list#", 10, &"v".repeat(10_000));

    operator.ok(&source.url(), "backup create saved");
    operator
}

fn only_a_backup_that_fits_replaces_the_keys(server: &Server) {
    let operator = operator_with_backup();
    let url = server.url();
    operator.ok(&url, "set precious=1");

    // The second limit is enough for the keys, but not for the buffers of the import.
    for limit_bytes in [10_000_000, estimated_bytes(&operator) + 100_000] {
        run_all(server, &[&format!("CONFIG SET maxmemory {limit_bytes}")]);
        let error = operator.fails(&url, REPLACE, 7, "the store was not changed");

        assert!(error.contains("the backup needs about"), "{error}");
        assert_eq!(operator.ok(&url, "list"), "precious");
        assert_eq!(operator.ok(&url, "access"), "read-write");
    }

    // The second restore fits only because the keys of the first are deleted.
    run_all(server, &["CONFIG SET maxmemory 21000000"]);
    for _ in 0..2 {
        operator.ok(&url, REPLACE);
        assert_eq!(operator.ok(&url, "list").lines().count(), 770);
    }
}

#[test]
fn standalone_server_accepts_only_a_backup_that_fits() {
    only_a_backup_that_fits_replaces_the_keys(&Server::start());
}

#[test]
fn partitioned_store_accepts_only_a_backup_that_fits() {
    only_a_backup_that_fits_replaces_the_keys(&Nodes::start(4, 1)[0]);
}

#[test]
fn each_node_needs_memory_only_for_its_own_partitions() {
    let operator = operator_with_backup();
    let nodes = Nodes::start_with(4, 4, &["--set=memory.max=8MiB"]);
    let error = operator.fails(&nodes[0].url(), REPLACE, 7, "the backup needs about");

    // Each node has three of the four partitions.
    let needed = error.split_once("about ").unwrap().1.split_once(" of memory").unwrap().0;
    let needed_bytes = needed.parse::<bytesize::ByteSize>().unwrap().as_u64();
    assert!((11_000_000..estimated_bytes(&operator)).contains(&needed_bytes), "{error}");
}

#[test]
fn prompt_compares_the_backup_with_the_store() {
    let operator = Operator::new();
    let server = Server::start();
    let url = server.url();
    operator.ok(&url, "set a=1");
    let id = operator.ok(&url, "backup create saved");
    operator.ok(&url, "set b=2 c=3 --db 5");

    for (answer, keys) in [("n\n", 2), ("y\n", 0)] {
        let mut command = operator.command();
        command.args(["--url", &url, "backup", "restore", "saved", "--replace"]);
        let mut terminal = TerminalSession::start(command);

        let shown = terminal.wait_for("[y/N]");
        assert!(shown.contains(&format!("backup {id} is ")), "{shown}");
        assert!(shown.contains("s old and has 1 key; the store has 3 keys"), "{shown}");

        terminal.type_in(answer);
        assert!(terminal.finish().0.success());
        assert_eq!(operator.ok(&url, "list --db 5").lines().count(), keys);
    }
}
