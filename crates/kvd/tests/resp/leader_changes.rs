//! Tests that a change of leader is harmless to the workers of a job queue.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use kvd_testkit::{Nodes, RespConnection, RespReply, Server, resp_request};
use kvd_types::{SLOTS, slot};
use rustix::process::Signal;

use super::deployments::{eventually, expect, open};
use crate::rest::support::{ask, client};

const WORKERS: usize = 8;

/// The job that makes a worker exit.
const LAST_JOB: &str = "last";

/// A queue with one producer and several workers. None of them reconnects or tolerates an error.
#[derive(Default)]
struct Queue {
    pushed: Mutex<Vec<String>>,
    popped: Mutex<Vec<String>>,
    has_popped: Condvar,
    is_closed: AtomicBool,
}

impl Queue {
    fn produce(&self, address: SocketAddr) {
        let mut producer = RespConnection::open(address);
        let jobs = (0_u32..).map(|number| number.to_string());

        // Relaxed: the flag only ends a loop.
        for job in jobs.take_while(|_| !self.is_closed.load(Ordering::Relaxed)) {
            let reply = producer.command(&["LPUSH", "jobs", &job]);
            assert!(matches!(reply, RespReply::Integer(_)), "{reply}");
            self.pushed.lock().unwrap().push(job);
        }
        for _ in 0..WORKERS {
            producer.command(&["LPUSH", "jobs", LAST_JOB]);
        }
    }

    fn work(&self, address: SocketAddr) {
        let mut worker = RespConnection::open(address);
        expect(&mut worker, "CLIENT SETNAME worker", &["OK"]);

        loop {
            let reply = worker.run_line("BRPOP jobs 0");
            let job = reply.strip_prefix(r#"["jobs", ""#).and_then(|rest| rest.strip_suffix(r#""]"#));
            match job.unwrap_or_else(|| panic!("BRPOP has returned {reply}")) {
                LAST_JOB => break,
                job => self.popped.lock().unwrap().push(job.to_owned()),
            }
            self.has_popped.notify_all();
        }

        // The connection keeps its state wherever it runs.
        expect(&mut worker, "CLIENT GETNAME", &["\"worker\""]);
    }

    fn wait_for_more_jobs(&self) {
        let popped = self.popped.lock().unwrap();
        let target = popped.len() + 2 * WORKERS;

        let waited =
            self.has_popped.wait_timeout_while(popped, Duration::from_secs(60), |popped| popped.len() < target);
        let timed_out = waited.unwrap().1.timed_out();
        assert!(!timed_out, "the workers get no more jobs");
    }

    /// Runs `changes` while clients of `addresses` use the queue, and checks that each job was delivered exactly once.
    fn check_during(addresses: &[SocketAddr], changes: impl FnOnce(&Queue)) {
        let queue = &Queue::default();
        thread::scope(|scope| {
            for address in addresses.iter().cycle().take(WORKERS) {
                scope.spawn(move || queue.work(*address));
            }
            scope.spawn(|| queue.produce(addresses[0]));

            let _closing = CloseOnDrop(queue);
            queue.wait_for_more_jobs();
            changes(queue);
        });

        let pushed = queue.pushed.lock().unwrap();
        let popped = queue.popped.lock().unwrap();
        assert_eq!(popped.len(), pushed.len());
        assert_eq!(BTreeSet::from_iter(&*popped), BTreeSet::from_iter(&*pushed));
    }
}

/// Stops the producer, also when the test panics.
struct CloseOnDrop<'q>(&'q Queue);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        // Relaxed: the flag only ends a loop.
        self.0.is_closed.store(true, Ordering::Relaxed);
    }
}

fn member_ids(server: &Server) -> Vec<u64> {
    client(server).cluster().unwrap().members.iter().map(|member| member.id).collect()
}

#[test]
fn workers_keep_their_connections_and_jobs_through_transfers() {
    let nodes = Nodes::unpartitioned(3);
    let addresses: Vec<_> = nodes.iter().map(Server::resp_address).collect();

    Queue::check_during(&addresses, |queue| {
        for id in member_ids(&nodes[0]).into_iter().cycle().skip(1).take(12) {
            client(&nodes[0]).lead(id).unwrap();
            queue.wait_for_more_jobs();
        }
    });
}

/// Stops the leader of the queue's partition, while the clients use the other two.
fn check_stop(mut nodes: Nodes, leader: usize) {
    let addresses = [1, 2].map(|distance| nodes[(leader + distance) % 3].resp_address());

    Queue::check_during(&addresses, |queue| {
        assert!(nodes[leader].stop().success());
        queue.wait_for_more_jobs();
    });
}

#[test]
fn workers_keep_their_connections_and_jobs_when_the_leader_stops() {
    check_stop(Nodes::unpartitioned(3), 0);
}

#[test]
fn workers_keep_their_connections_and_jobs_when_a_node_stops() {
    let nodes = Nodes::start(2, 3);
    let layout = nodes.settle();

    let partition = usize::from(slot(b"jobs") >= SLOTS / 2);
    let leader_id = &layout["partitions"][partition]["leader"];
    let leader = layout["nodes"].as_array().unwrap().iter().position(|node| node["id"] == *leader_id).unwrap();
    check_stop(nodes, leader);
}

#[test]
fn rest_writes_succeed_during_transfers() {
    let nodes = Nodes::unpartitioned(3);
    let is_done = &AtomicBool::new(false);

    let increments: usize = thread::scope(|scope| {
        let count_increments = |address| {
            // Relaxed: the flag only ends a loop.
            let attempts = (0..).take_while(|_| !is_done.load(Ordering::Relaxed));
            let responses = attempts.map(|_: u32| ask(address, "POST /v1/incr/count", b""));
            responses.inspect(|response| assert_eq!(response.status, 200, "{}", response.text())).count()
        };
        let addresses = nodes.iter().map(Server::address);
        let writers: Vec<_> = addresses.map(|address| scope.spawn(move || count_increments(address))).collect();

        let mut targets = member_ids(&nodes[0]).into_iter().cycle().skip(1).take(6);
        let transferred = targets.try_for_each(|id| client(&nodes[0]).lead(id));
        // Relaxed: the flag only ends a loop.
        is_done.store(true, Ordering::Relaxed);
        transferred.unwrap();

        writers.into_iter().map(|writer| writer.join().unwrap()).sum()
    });

    assert_eq!(ask(nodes[0].address(), "GET /v1/keys/count", b"").text(), increments.to_string());
}

#[test]
fn a_write_with_an_unknown_outcome_closes_its_connection() {
    /// A delay that is well below the election timeout.
    const DELAY_MAX: Duration = Duration::from_secs(1);

    let nodes = Nodes::unpartitioned(3);
    let mut connection = open(&nodes[0]);
    let started = Instant::now();
    expect(&mut connection, "SET a 1", &["OK"]);

    for follower in &nodes[1..] {
        follower.signal(Signal::STOP);
    }
    connection.send(&resp_request(&["SET", "a", "2"]));
    // The response shows that the leader is running, and so has had the chance to read the write.
    assert_eq!(ask(nodes[0].address(), "GET /healthz", b"").status, 200);
    let delay = started.elapsed();

    let reply = connection.try_read();
    for follower in &nodes[1..] {
        follower.signal(Signal::CONT);
    }

    // After a stall, the leader may step down first. The write then has no effect, and the error says so.
    if let Some(reply) = reply {
        assert!(delay > DELAY_MAX, "expected a closed connection, found {reply}");
        assert!(reply.to_string().starts_with("(error) CLUSTERDOWN"), "{reply}");
    }
}

#[test]
fn the_cluster_accepts_writes_after_a_transfer_to_a_member_that_fails() {
    let nodes = Nodes::unpartitioned(3);
    let target = member_ids(&nodes[0])[2];

    nodes[2].signal(Signal::STOP);
    let transferred = client(&nodes[0]).lead(target);
    eventually(|| client(&nodes[0]).set("after", "1").is_ok());
    nodes[2].signal(Signal::CONT);

    assert_eq!(transferred.unwrap_err().code(), Some("members-unchanged"));
}
