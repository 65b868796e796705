//! Tests that a standby keeps whole values, and that `kvcli mirror verify` finds every difference from the source.

use std::thread;
use std::time::Duration;

use kvd_client::AccessMode;
use kvd_client::blocking::Client;
use kvd_testkit::{Nodes, RespConnection, RespReply, Server};

use super::relay::{Relay, Victim};
use super::{Operator, add_every_type, run_all};

/// An export divides a list of this length into several records.
const ELEMENTS: i64 = 10_000;

/// The number of writes at which the mirror is killed.
const RESTARTS: usize = 6;

fn length(connection: &mut RespConnection) -> i64 {
    match connection.command(&["LLEN", "queue"]) {
        RespReply::Integer(length) => length,
        other => panic!("{other}"),
    }
}

/// Kills the mirror at each of its writes, while a reader checks the list on the standby.
fn list_stays_whole_while_it_is_copied_again(standby: &Server) {
    let operator = Operator::new();
    let source = Server::start();
    let victim = Victim::default();
    let relay = Relay::to(standby.address(), &victim);
    let from = source.url();
    let to = standby.url();

    run_all(&source, &[&format!("RPUSH queue{}", " element".repeat(ELEMENTS as usize)), "EXPIRE queue 1000000"]);
    let mirror = operator.start_mirror(&from, &to);
    operator.wait_for_mirror(&to);
    drop(mirror);

    let mut reader = RespConnection::open(standby.resp_address());
    thread::scope(|scope| {
        let restarts = scope.spawn(|| {
            let mut has_interrupted_an_edit = false;
            for nth in 1..=RESTARTS {
                run_all(&source, &["RPUSH queue more"]);
                operator.mirror_until(&victim, nth, &format!("run --from {from} --to {}", relay.url));
                has_interrupted_an_edit |= operator.ok(&to, "get __kvd_mirror__").contains(r#""uncertain":[["#);
            }
            assert!(has_interrupted_an_edit, "no restart had to copy the list again");

            operator.mirror(&format!("cutover --from {from} --to {to}"), 0, "the target accepts writes");
        });
        while !restarts.is_finished() {
            let length = length(&mut reader);
            assert!(length >= ELEMENTS, "the standby had only {length} elements");
            thread::sleep(Duration::from_millis(1));
        }
    });

    assert_eq!(length(&mut reader), ELEMENTS + RESTARTS as i64);
    assert_eq!(operator.ok(&to, "list"), "queue");
    operator.mirror(&format!("verify --from {from} --to {to}"), 0, "differences 0");
}

#[test]
fn list_stays_whole_on_a_standalone_standby() {
    list_stays_whole_while_it_is_copied_again(&Server::start());
}

#[test]
fn list_stays_whole_on_a_partitioned_standby() {
    list_stays_whole_while_it_is_copied_again(&Nodes::start(3, 1)[0]);
}

#[test]
fn export_omits_a_staging_key_only_while_a_mirror_is_the_writer() {
    let operator = Operator::new();
    let server = Server::start();
    let client = Client::new(kvd_client::Client::builder(&server.url()).build().unwrap()).unwrap();
    run_all(&server, &["RPUSH __kvd_mirror__{1} element"]);
    assert!(operator.ok(&server.url(), "export").contains("__kvd_mirror__"));

    client.set_access(&AccessMode::read_only("standby").with_writer("mirror-1")).unwrap();
    assert!(!operator.ok(&server.url(), "export").contains("__kvd_mirror__"));
}

#[test]
fn verify_reports_each_kind_of_difference() {
    let operator = Operator::new();
    let source = Server::start();
    let nodes = Nodes::start(3, 1);
    let stores = format!("--from {} --to {}", source.url(), nodes[0].url());

    add_every_type(&source);
    let fields: String = (0..2_500).map(|number| format!(" field{number} value")).collect();
    run_all(&source, &[&format!("HSET wide{fields}"), "HEXPIRE wide 1000000 FIELDS 1 field7"]);
    run_all(&source, &["XREADGROUP GROUP workers worker STREAMS stream >"]);
    operator.mirror(&format!("cutover {stores}"), 0, "the target accepts writes");
    operator.mirror(&format!("verify {stores}"), 0, "keys 17\ndifferences 0\nchanging 0\n");

    let changes =
        ["PERSIST expiring", "DEL hash", "LSET long 2400 other", "ZADD sorted 3 b", "XACK stream workers 1-1"];
    run_all(&nodes[0], &changes);
    run_all(&nodes[0], &["HSET wide field2000 other", "SELECT 15", "SET added 1", "SET string other"]);
    let expected = "different\t0\texpiring\nmissing\t0\thash\ndifferent\t0\tlong\ndifferent\t0\tsorted\n\
                    different\t0\tstream\ndifferent\t0\twide\nextra\t15\tadded\ndifferent\t15\tstring\n\
                    keys 17\ndifferences 8\n";
    operator.mirror(&format!("verify {stores}"), 5, expected);
    operator.mirror(&format!("verify {stores} --json"), 5, r#""differences":8"#);
}

#[test]
fn verify_accepts_the_changes_that_a_running_mirror_has_yet_to_apply() {
    let operator = Operator::new();
    let source = Server::start();
    let standby = Server::start();
    let from = source.url();
    let to = standby.url();
    let verify = format!("verify --from {from} --to {to}");
    add_every_type(&source);
    let mirror = operator.start_mirror(&from, &to);
    operator.wait_for_mirror(&to);

    thread::scope(|scope| {
        let verifications = scope.spawn(|| {
            for _ in 0..3 {
                operator.mirror(&verify, 0, "differences 0");
            }
        });
        while !verifications.is_finished() {
            run_all(&source, &["INCR counter", "RPUSH long element", "LPOP long"]);
        }
    });

    operator.wait_for_mirror(&to);
    drop(mirror);
    run_all(&source, &["SET added 1", "DEL hash", "SELECT 15", "FLUSHDB"]);
    operator.mirror(&verify, 5, "lacks the changes to 10 keys, and no mirror is running");
}
