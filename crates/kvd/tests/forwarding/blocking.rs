//! Tests that blocking commands continue if their waits end during a planned transfer.

use std::fs;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use kvd_testkit::Server;
use rustix::io::Errno;
use rustix::process::{Pid, getpriority_process, setpriority_process};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::{start_cluster, transfer_to};
use crate::resp::deployments::{expect, open};
use crate::rest::support::Session;

const TRANSFERS: usize = 45;

/// Commands whose timeouts end during a transfer. Those with the key `jobs` are also woken by pushes.
const COMMANDS: [&str; 8] = [
    "BLPOP none 0.01",
    "BLPOP jobs 0.01",
    "BRPOP jobs 0.05",
    "BLMPOP 0.01 1 none LEFT",
    "BLMOVE none other LEFT LEFT 0.01",
    "BZPOPMIN none 0.01",
    "XREAD BLOCK 10 STREAMS none $",
    "XREADGROUP GROUP workers worker BLOCK 10 STREAMS stream >",
];

/// Restricts this thread, and the servers that it starts, to one core. A thread that wakes another is then often preempted by it.
fn use_one_core() {
    let allowed = sched_getaffinity(None).unwrap();
    let cores = Vec::from_iter((0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core)));
    let mut one = CpuSet::new();
    one.set(cores[fastrand::usize(..cores.len())]);
    sched_setaffinity(None, &one).unwrap();
}

/// Lowers the priority of the thread that announces a change of leader, so that a worker runs as soon as it is woken.
fn favor_workers(server: &Server) {
    for task in fs::read_dir(format!("/proc/{}/task", server.pid())).unwrap() {
        let task = task.unwrap();
        // A thread of the blocking pool can exit at any time.
        if fs::read_to_string(task.path().join("comm")).is_ok_and(|name| name.trim() == "kvd-cluster") {
            let thread = Pid::from_raw(task.file_name().to_str().unwrap().parse().unwrap());
            match getpriority_process(thread).and_then(|nice| setpriority_process(thread, nice + 5)) {
                Ok(()) | Err(Errno::SRCH) => {}
                Err(error) => panic!("cannot lower the priority of a thread: {error}"),
            }
        }
    }
}

/// The state that is shared by a test's client threads.
#[derive(Default)]
struct Clients {
    is_done: AtomicBool,
    /// The number of jobs that have been pushed and not popped. A pop can be counted before its push, so it may wrap.
    jobs: AtomicUsize,
}

impl Clients {
    fn is_running(&self) -> bool {
        !self.is_done.load(Ordering::Relaxed) // Relaxed: the flag guards no other data
    }

    fn count_pop(&self, response: &str) {
        self.jobs.fetch_sub(response.matches("\"work\"").count(), Ordering::Relaxed); // Relaxed: it is read after the join
    }

    fn repeat_command(&self, server: &Server, command: &str) {
        let mut connection = open(server);
        while self.is_running() {
            connection.send(format!("{command}\r\n").as_bytes());
            let reply = connection.try_read().unwrap_or_else(|| panic!("{command}: the connection closed")).to_string();
            assert!(!reply.starts_with("(error)"), "{command}: {reply}");
            self.count_pop(&reply);
        }
    }

    fn repeat_rest_pop(&self, server: &Server) {
        let mut session = Session::open(server.address());
        while self.is_running() {
            let response = session.ask("POST /v1/pop/jobs?wait=10ms", b"");
            assert_eq!(response.status, 200, "{}", response.text());
            self.count_pop(response.text());
        }
    }

    fn repeat_push(&self, server: &Server) {
        let mut connection = open(server);
        while self.is_running() {
            assert!(connection.run_line("RPUSH jobs work").starts_with("(integer)"));
            self.jobs.fetch_add(1, Ordering::Relaxed); // Relaxed: it is read after the join
            expect(&mut connection, "BLPOP none 0.01", &["(nil)"]);
        }
    }
}

/// Stops the clients when it is dropped, also after a panic.
struct Running<'a>(&'a Clients);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.is_done.store(true, Ordering::Relaxed); // Relaxed: the flag guards no other data
    }
}

#[test]
fn repeated_blocking_commands_continue_during_transfers() {
    use_one_core();
    let nodes = start_cluster(&["--set", "cluster.election_timeout=5s"]);
    expect(&mut open(&nodes[0]), "XGROUP CREATE stream workers $ MKSTREAM", &["OK"]);
    nodes.iter().for_each(favor_workers);

    let clients = &Clients::default();
    thread::scope(|scope| {
        let _running = Running(clients);
        for node in nodes.iter() {
            for command in COMMANDS {
                scope.spawn(move || clients.repeat_command(node, command));
            }
            scope.spawn(move || clients.repeat_rest_pop(node));
            scope.spawn(move || clients.repeat_push(node));
        }
        for number in 1..=TRANSFERS {
            transfer_to(&nodes, number % nodes.len());
        }
    });

    let jobs = clients.jobs.load(Ordering::Relaxed); // Relaxed: the threads have been joined
    expect(&mut open(&nodes[0]), "LLEN jobs", &[&format!("(integer) {jobs}")]);
}
