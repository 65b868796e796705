//! Tests that backups and mirrors of a full cache finish, although the cache has no memory to keep their snapshot.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Once;

use kvd_testkit::{Nodes, RespConnection, RespReply, Server, resp_request};
use rustix::process::Signal;

use super::Operator;
use super::mirror::Running;
use super::mock::{Bucket, Mock};
use super::schedule::{key_counts, wait_until};

/// An export of the cache must be larger than the buffers between the server and kvcli.
const CACHE: [&str; 2] = ["--set=memory.max=28MiB", "--set=memory.policy=evict"];

/// The keys that fill the cache, and the keys that are written during an export.
const FIRST_KEYS: Range<usize> = 0..2_900;
const LATER_KEYS: Range<usize> = 2_900..3_900;

/// Stores values of 10 kB in pipelines, and edits a list and a counter in each pipeline.
fn write(address: SocketAddr, keys: Range<usize>) {
    const PIPELINE_KEYS: usize = 50;
    let mut connection = RespConnection::open(address);
    let value = "v".repeat(10_000);

    for first in keys.step_by(PIPELINE_KEYS) {
        let set = |number| resp_request(&["SET", &format!("key{number}"), &value]);
        let mut requests: Vec<_> = (first..first + PIPELINE_KEYS).map(set).collect();
        requests.extend([resp_request(&["RPUSH", "list", "element"]), resp_request(&["INCR", "counter"])]);

        connection.send(&requests.concat());
        for _ in requests {
            let reply = connection.read();
            assert!(!matches!(reply, RespReply::Error(_)), "{reply}");
        }
    }
}

fn keys(connection: &mut RespConnection) -> i64 {
    match connection.command(&["DBSIZE"]) {
        RespReply::Integer(keys) => keys,
        other => panic!("{other}"),
    }
}

/// Starts an S3 server that delays its first upload until the cache has evicted a third of its keys.
fn slow_s3(cache: SocketAddr) -> Mock {
    let first_upload = Once::new();
    Bucket::default().serve_with(move |request| {
        if request.method == "PUT" {
            first_upload.call_once(|| write(cache, LATER_KEYS));
        }
        None
    })
}

fn backup_finishes_at_its_first_attempt(cache: &Server) {
    write(cache.resp_address(), FIRST_KEYS);
    let operator = slow_s3(cache.resp_address()).operator();

    let (code, _, notes) = operator.run(&cache.url(), "backup create s3://backups");
    assert!(code == 0 && !notes.contains("starting again"), "{notes}");
    operator.ok(&cache.url(), "backup verify s3://backups");
    assert!(key_counts(&operator, "s3://backups")[0] > 1_000);
}

#[test]
fn backup_of_a_full_cache_finishes() {
    backup_finishes_at_its_first_attempt(&Server::start_with(&CACHE));
}

#[test]
fn backup_of_a_full_partitioned_cache_finishes() {
    backup_finishes_at_its_first_attempt(&Nodes::start_with(2, 1, &CACHE)[0]);
}

#[test]
fn mirror_of_a_full_cache_finishes_its_first_copy() {
    let operator = Operator::new();
    let cache = Server::start_with(&CACHE);
    let standby = Server::start();
    let from = cache.url();
    let to = standby.url();
    write(cache.resp_address(), FIRST_KEYS);

    let mut command = operator.mirror_command(&format!("run --from {from} --to {to}"));
    let _mirror = Running(command.stderr(File::create(operator.path("notes")).unwrap()).spawn().unwrap());
    let mut reader = RespConnection::open(standby.resp_address());
    wait_until(|| keys(&mut reader) > 1);

    standby.signal(Signal::STOP);
    write(cache.resp_address(), LATER_KEYS);
    standby.signal(Signal::CONT);
    operator.wait_for_mirror(&to);

    let notes = fs::read_to_string(operator.path("notes")).unwrap();
    assert!(!notes.contains("interrupted its export"), "{notes}");

    let mut source = RespConnection::open(cache.resp_address());
    for command in ["LLEN list", "GET counter"] {
        wait_until(|| reader.run_line(command) == source.run_line(command));
    }
    // The standby also has the mirror's state.
    wait_until(|| keys(&mut reader) == keys(&mut source) + 1);
}
