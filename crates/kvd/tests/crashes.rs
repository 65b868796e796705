//! Kills a server that does not fsync each write, and checks that it has kept every acknowledged write.
//!
//! `KVD_KILL_CYCLES` sets the number of kills, and `KVD_CRASH_SEED` sets the first seed.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use kvd_client::blocking::Client;
use kvd_testkit::sweep::sweep;
use kvd_testkit::{DiskCalls, Faults, RespConnection, RespReply, Server, resp_request};

use crate::cluster::trio::eventually;

/// The number of times that each server is killed.
const KILLS: u64 = 12;

/// The options of the servers, by seed. A server whose disk can stall appends more slowly, so the others are tested too.
const SERVERS: [(&[&str], Disk); 4] = [
    (&[], Disk::Healthy),
    (&[], Disk::Stalling),
    (&["--fsync", "off", "--set", "server.workers=1"], Disk::Healthy),
    (&["--set", "server.workers=4", "--set", "storage.snapshot_journal_bytes=1MiB"], Disk::Stalling),
];

const POLL_INTERVAL: Duration = Duration::from_micros(500);

const PIPELINE_DEPTH: u64 = 16;
const LARGE_BYTES: usize = 300_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Disk {
    Healthy,
    /// The disk's writes or fsyncs stall before two of three kills.
    Stalling,
}

/// A client's way of writing the numbers from 1 up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Put,
    Set,
    LargeSet,
    Pipeline,
    Transaction,
    Script,
    Push,
    /// Takes the numbers that `Push` has added.
    BlockingPop,
}

const KINDS: [Kind; 8] = [
    Kind::Put,
    Kind::Set,
    Kind::LargeSet,
    Kind::Pipeline,
    Kind::Transaction,
    Kind::Script,
    Kind::Push,
    Kind::BlockingPop,
];

struct Writer {
    kind: Kind,
    acknowledged: AtomicU64,
}

impl Writer {
    fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed) // Relaxed: the counter publishes no other data.
    }

    fn acknowledge(&self, number: u64) {
        self.acknowledged.store(number, Ordering::Relaxed); // Relaxed: the counter publishes no other data.
    }

    /// Connects to the server, and returns a function that writes until the server is gone.
    fn connect(&self, server: &Server) -> Box<dyn FnOnce() + Send + '_> {
        if self.kind == Kind::Put {
            let client = Client::new(kvd_client::Client::new(&server.url()).unwrap()).unwrap();
            return Box::new(move || {
                while client.set("Put", (self.acknowledged() + 1).to_string()).is_ok() {
                    self.acknowledge(self.acknowledged() + 1);
                }
            });
        }

        let mut connection = RespConnection::open(server.resp_address());
        Box::new(move || while self.write_next(&mut connection).is_some() {})
    }

    fn write_next(&self, connection: &mut RespConnection) -> Option<()> {
        let key = format!("{:?}", self.kind);
        let twin = format!("{key} twin");
        let next = (self.acknowledged() + 1).to_string();

        let script = "redis.call('INCR', KEYS[1]) return redis.call('INCR', KEYS[2])";
        let large = next.clone() + &" ".repeat(if self.kind == Kind::LargeSet { LARGE_BYTES } else { 0 });
        let commands: Vec<Vec<&str>> = match self.kind {
            Kind::Set | Kind::LargeSet => vec![vec!["SET", &key, &large]],
            Kind::Pipeline => vec![vec!["INCR", &key]; PIPELINE_DEPTH as usize],
            Kind::Transaction => vec![vec!["MULTI"], vec!["INCR", &key], vec!["INCR", &twin], vec!["EXEC"]],
            Kind::Script => vec![vec!["EVAL", script, "2", &key, &twin]],
            Kind::Push => vec![vec!["RPUSH", "jobs", &next]],
            Kind::BlockingPop => vec![vec!["BLPOP", "jobs", "0"]],
            Kind::Put => unreachable!("a PUT uses REST"),
        };

        let requests = Vec::from_iter(commands.iter().map(|command| resp_request(command))).concat();
        connection.try_send(&requests).ok()?;
        for index in 0..commands.len() {
            let reply = connection.try_read()?;
            assert!(!matches!(reply, RespReply::Error(_)), "{:?} got {reply}", self.kind);
            if self.kind == Kind::Pipeline || index + 1 == commands.len() {
                self.acknowledge(self.acknowledged() + 1);
            }
        }
        Some(())
    }
}

fn number(reply: &RespReply) -> u64 {
    match reply {
        RespReply::Bulk(bytes) => str::from_utf8(bytes).unwrap().trim_end().parse().unwrap(),
        RespReply::Null => 0,
        other => panic!("expected a number, found {other}"),
    }
}

/// Checks what a restarted server has of the writers' numbers. Each writer had at most one request or pipeline in flight.
fn check_recovered(connection: &mut RespConnection, writers: &[Writer]) -> Result<(), String> {
    let acknowledged = |kind| writers.iter().find(|writer| writer.kind == kind).map_or(0, Writer::acknowledged);

    for kind in KINDS.into_iter().filter(|kind| !matches!(kind, Kind::Push | Kind::BlockingPop)) {
        let found = number(&connection.command(&["GET", &format!("{kind:?}")]));
        let in_flight = if kind == Kind::Pipeline { PIPELINE_DEPTH } else { 1 };
        if !(acknowledged(kind)..=acknowledged(kind) + in_flight).contains(&found) {
            return Err(format!("{kind:?}: {} was acknowledged, but {found} was recovered", acknowledged(kind)));
        }

        let twin = number(&connection.command(&["GET", &format!("{kind:?} twin")]));
        if matches!(kind, Kind::Transaction | Kind::Script) && twin != found {
            return Err(format!("{kind:?} was partly applied: {found} and {twin} were recovered"));
        }
    }

    let RespReply::Array(jobs) = connection.command(&["LRANGE", "jobs", "0", "-1"]) else { panic!("expected a list") };
    let jobs: Vec<u64> = jobs.iter().map(number).collect();
    let pushed = acknowledged(Kind::Push);
    let popped = acknowledged(Kind::BlockingPop);
    let has_popped_job = jobs.first().is_some_and(|job| *job <= popped);
    let lacks_pushed_job = (popped + 2..=pushed).any(|job| jobs.binary_search(&job).is_err());
    if has_popped_job || lacks_pushed_job {
        return Err(format!("{pushed} jobs were pushed and {popped} popped, but {jobs:?} were recovered"));
    }
    Ok(())
}

/// Repeatedly kills a server under load and verifies the recovered data. Returns the number of kills.
fn kill(seed: u64) -> Result<u64, String> {
    let faults = Faults::build();
    let (args, disk) = SERVERS[(seed - 1) as usize % SERVERS.len()];
    let mut server =
        if disk == Disk::Stalling { Server::launched(faults.of_stalls(args)) } else { Server::start_with(args) };
    let mut random = fastrand::Rng::with_seed(seed);

    for cycle in 0..KILLS {
        // A worker appends the commits of a lone client by itself.
        let lone_kind = KINDS[random.usize(..KINDS.len() - 1)];
        let kinds = if cycle % 2 == 0 { &KINDS[..] } else { &[lone_kind] };
        let writers = Vec::from_iter(kinds.iter().map(|kind| Writer { kind: *kind, acknowledged: 0.into() }));
        let writes_min = random.u64(20..100);
        let stalled_calls = [None, Some(DiskCalls::Writes), Some(DiskCalls::Syncs)][cycle as usize % 3];

        thread::scope(|scope| {
            for writer in &writers {
                scope.spawn(writer.connect(&server));
            }
            while writers.iter().any(|writer| writer.acknowledged() < writes_min) {
                thread::park_timeout(POLL_INTERVAL);
            }

            let stall = stalled_calls.filter(|_| disk == Disk::Stalling).map(|calls| faults.stall(calls));
            if let Some(stall) = &stall {
                eventually(|| stall.has_blocked_call().then_some(()).ok_or("no call has stalled".to_owned()));
            }
            server.kill();
        });

        server.restart();
        let mut connection = RespConnection::open(server.resp_address());
        check_recovered(&mut connection, &writers).map_err(|error| format!("{args:?}, kill {cycle}: {error}"))?;
        assert_eq!(connection.run_line("FLUSHALL"), "OK");
    }
    Ok(KILLS)
}

#[test]
fn kill_under_load_loses_no_acknowledged_write_without_fsync() {
    let summary = sweep("kills without an fsync for each write", "KVD_KILL_CYCLES", KILLS * SERVERS.len() as u64, kill);
    println!("{}", summary.unwrap_or_else(|error| panic!("{error}")));
}
