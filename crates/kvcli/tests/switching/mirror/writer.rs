//! A client that sends random writes of all types, and follows failovers and redirections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use kvd_testkit::RespConnection;

/// The writer's commands. `#` is a digit for the key, and `?` is a number from 1 to 40.
const COMMANDS: &[&str] = &[
    "SET string# ?",
    "SET string# ? PX ?",
    "SET string# ? PXAT 4000000000500",
    "INCR counter#",
    "HINCRBY hash# field# ?",
    "HDEL hash# field#",
    "HPEXPIRE hash# ? FIELDS 1 field#",
    "RPUSH list# ? ? ?",
    "LPOP list#",
    "PEXPIRE list# ?\nRPUSH list# ?\nPERSIST list#",
    "SADD set# ? ?",
    "SPOP set#",
    "PEXPIRE set# ?",
    "ZINCRBY sorted# ? ?",
    "RENAME sorted# renamed#",
    "XADD stream# MAXLEN 30 * field ?",
    "XGROUP CREATE stream# workers 0 MKSTREAM\nXREADGROUP GROUP workers worker# COUNT 2 STREAMS stream# >",
    "MULTI\nMSET first# ? second# ?\nDEL hash#\nEXEC",
    "MOVE list# 3",
    "SELECT 0",
    "SELECT 3",
];

/// The commands that a cluster refuses, or that cannot follow a redirection.
const NOT_IN_CLUSTER: [&str; 4] = ["SELECT", "SWAPDB", "MOVE", "MULTI"];

pub(super) struct Writer {
    is_stopping: Arc<AtomicBool>,
    thread: JoinHandle<usize>,
}

impl Writer {
    /// Writes to the primaries among `servers`, until one refuses with NOREPLICAS.
    pub(super) fn start(servers: Vec<SocketAddr>, is_cluster: bool, seed: u64) -> Writer {
        let is_stopping = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_stopping);
        let thread = thread::spawn(move || write(&servers, is_cluster, seed, &flag));
        Writer { is_stopping, thread }
    }

    pub(super) fn stop(self) -> usize {
        self.is_stopping.store(true, Ordering::Relaxed); // Relaxed: the flag guards no other data
        self.join()
    }

    /// Returns the number of acknowledged elements in the list `log`. It is in database 1, or in database 0 of a cluster.
    pub(super) fn join(self) -> usize {
        self.thread.join().unwrap()
    }
}

fn write(servers: &[SocketAddr], is_cluster: bool, seed: u64, is_stopping: &AtomicBool) -> usize {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut client = Client::new(servers, 0);
    let mut log = Client::new(servers, u8::from(!is_cluster));

    let mut acknowledged = 0;
    // Relaxed: the flag guards no other data.
    while !is_stopping.load(Ordering::Relaxed) {
        let template = match random.usize(..200) {
            0 => "SELECT 3\nFLUSHDB",
            1 => "SWAPDB 0 3",
            _ => COMMANDS[random.usize(..COMMANDS.len())],
        };
        if is_cluster && NOT_IN_CLUSTER.iter().any(|name| template.starts_with(name)) {
            continue;
        }

        let template = template.replace('#', &random.u8(..4).to_string());
        let fill = |letter: char| if letter == '?' { random.u8(1..=40).to_string() } else { letter.to_string() };
        for line in template.chars().map(fill).collect::<String>().lines() {
            // Many of the commands fail, for example on a missing key.
            client.run(line);
        }

        match log.run(&format!("RPUSH log {acknowledged}")) {
            reply if reply.contains("NOREPLICAS") => break,
            reply => assert_eq!(reply, format!("(integer) {}", acknowledged + 1)),
        }

        acknowledged += 1;
        // The pause grows, so that the mirror catches up even on a slow machine.
        thread::sleep(Duration::from_millis(1 + acknowledged as u64 / 500));
    }
    acknowledged
}

struct Client<'a> {
    servers: std::iter::Cycle<std::slice::Iter<'a, SocketAddr>>,
    database: u8,
    connection: RespConnection,
}

impl<'a> Client<'a> {
    fn new(servers: &'a [SocketAddr], database: u8) -> Client<'a> {
        Client { servers: servers.iter().cycle(), database, connection: connect(servers[0], database) }
    }

    fn run(&mut self, line: &str) -> String {
        loop {
            let reply = self.connection.run_line(line);
            let (address, is_asking) = match reply.split(' ').collect::<Vec<_>>()[..] {
                ["(error)", code @ ("MOVED" | "ASK"), _, address] => (address.parse().unwrap(), code == "ASK"),
                ["(error)", "READONLY" | "CLUSTERDOWN", ..] => (*self.servers.next().unwrap(), false),
                _ => return reply,
            };

            self.connection = connect(address, self.database);
            if is_asking {
                self.connection.run_line("ASKING");
            }
        }
    }
}

fn connect(address: SocketAddr, database: u8) -> RespConnection {
    let mut connection = RespConnection::open(address);
    connection.run_line(&format!("SELECT {database}"));
    connection
}
