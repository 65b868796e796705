//! Runs a cluster of real servers on this host, with or without partitions. The nodes communicate over loopback.

use std::fs;
use std::io::{self, Write as _};
use std::net::Ipv4Addr;
use std::ops::{Deref, DerefMut};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::{Launch, Server};

/// The time after which a wait is considered to hang.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The polling interval.
const PAUSE: Duration = Duration::from_millis(50);

/// The election timeout of a cluster with several nodes. With kvd's default of one second, a busy machine causes elections.
const ELECTION_TIMEOUT: &str = "3s";

/// The servers of a cluster, in the order in which they joined. Several nodes get a long election timeout, unless their
/// flags set one.
#[derive(Debug)]
pub struct Nodes {
    launch: Launch,
    servers: Vec<Server>,
    /// The peer address of each node.
    addresses: Vec<String>,
}

impl Nodes {
    /// Starts a partitioned cluster and waits until all replicas are placed.
    pub fn start(partitions: u16, nodes: usize) -> Nodes {
        Nodes::start_with(partitions, nodes, &[])
    }

    /// Starts a partitioned cluster with extra `kvd serve` flags and waits until all replicas are placed.
    pub fn start_with(partitions: u16, nodes: usize, args: &[&str]) -> Nodes {
        Nodes::launched(Some(partitions), nodes, Launch::with(args))
    }

    /// Starts a cluster without partitions.
    pub fn unpartitioned(members: usize) -> Nodes {
        Nodes::unpartitioned_with(members, &[])
    }

    /// Starts a cluster without partitions, with extra `kvd serve` flags.
    pub fn unpartitioned_with(members: usize, args: &[&str]) -> Nodes {
        Nodes::launched(None, members, Launch::with(args))
    }

    /// Starts a cluster with these launch options. With partitions, waits until all replicas are placed.
    pub fn launched(partitions: Option<u16>, nodes: usize, mut launch: Launch) -> Nodes {
        if nodes > 1 {
            launch.env.push(("KVD_CLUSTER__ELECTION_TIMEOUT".to_owned(), ELECTION_TIMEOUT.to_owned()));
        }

        let address = unique_peer_address();
        let init = |dir: &Path| {
            let mut init = launch.command("kvd");
            init.args(["cluster", "init", &address]).arg("--data-dir").arg(dir);
            init.args(partitions.map(|count| format!("--partitions={count}")));
            let output = init.output().expect("kvd can be run");
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        };

        let servers = vec![Server::prepared(launch.clone(), init)];
        let mut started = Nodes { launch, servers, addresses: vec![address] };

        for _ in 1..nodes {
            started.add();
        }
        if partitions.is_some() {
            started.settle();
        }
        started
    }

    /// Adds a node, without waiting for replicas to move to it.
    pub fn add(&mut self) {
        let mut launch = self.launch.clone();
        let address = unique_peer_address();
        launch.args.extend(["--cluster", &address, "--join", &self.addresses.join(",")].map(str::to_owned));
        let secret = self.servers[0].data_dir().join("cluster.secret");
        self.servers.push(Server::prepared(launch, |dir| {
            fs::create_dir(dir)
                .and_then(|()| fs::copy(secret, dir.join("cluster.secret")))
                .expect("the secret can be copied");
        }));
        self.addresses.push(address);
    }

    pub fn peer_address(&self, node: usize) -> &str {
        &self.addresses[node]
    }

    /// Returns a node's response to `GET /v1/partitions`. Uses the admin socket, so no token is needed.
    pub fn places(&self, node: usize) -> Value {
        self.get(node, "/v1/partitions")
    }

    fn get(&self, node: usize, path: &str) -> Value {
        let mut socket =
            UnixStream::connect(self.servers[node].data_dir().join("kvd.admin.sock")).expect("the node runs");
        let sent = write!(socket, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        let answer = sent.and_then(|()| io::read_to_string(socket)).expect("the node responds");

        let body = answer.split_once("\r\n\r\n").filter(|(head, _)| head.starts_with("HTTP/1.1 200"));
        body.and_then(|(_, body)| serde_json::from_str(body).ok()).unwrap_or_else(|| panic!("{answer}"))
    }

    /// Waits until a node's response to `GET /v1/partitions` meets a condition, and returns that response.
    pub fn until(&self, node: usize, is_so: impl Fn(&Value) -> bool) -> Value {
        self.poll(node, "/v1/partitions", is_so)
    }

    /// Waits until a node's response to `GET /v1/health` meets a condition, and returns that response.
    pub fn until_health(&self, node: usize, is_so: impl Fn(&Value) -> bool) -> Value {
        self.poll(node, "/v1/health", is_so)
    }

    fn poll(&self, node: usize, path: &str, is_so: impl Fn(&Value) -> bool) -> Value {
        let started = Instant::now();
        loop {
            let response = self.get(node, path);
            if is_so(&response) {
                return response;
            }
            assert!(started.elapsed() < TIMEOUT, "{response}\n{}", self.servers[node].log());
            std::thread::sleep(PAUSE);
        }
    }

    /// Waits until the newest node reports that replicas and leaders are balanced and that no node is leaving.
    pub fn settle(&self) -> Value {
        self.until(self.servers.len() - 1, is_settled)
    }
}

fn is_settled(places: &Value) -> bool {
    let list = |value: &Value| value.as_array().expect("a list").clone();
    let nodes = list(&places["nodes"]);
    let partitions = list(&places["partitions"]);

    let is_placed = |partition: &Value| {
        let replicas = list(&partition["replicas"]);
        let wanted = list(&partition["wanted"]);
        partition["leader"] == wanted[0]
            && replicas.len() == wanted.len()
            && wanted.iter().all(|id| replicas.contains(id))
    };
    let has_its_share = |node: &Value| {
        let wanted = partitions.iter().filter(|partition| list(&partition["wanted"]).contains(&node["id"])).count();
        node["is_leaving"] == false
            && node["replicas"] == wanted
            && wanted >= partitions.len() * nodes.len().min(3) / nodes.len()
    };

    partitions.iter().all(is_placed) && nodes.iter().all(has_its_share)
}

/// Returns a peer address that is unique among all running tests.
pub fn unique_peer_address() -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let count = COUNT.fetch_add(1, Ordering::Relaxed); // Relaxed: the counter guards no other data
    // A process ID has 22 bits, so it fits into the loopback address. The ports are below the ephemeral range.
    format!("{}:{}", Ipv4Addr::from_bits(0x7f40_0000 + std::process::id()), 17_490 + count)
}

impl Deref for Nodes {
    type Target = [Server];

    fn deref(&self) -> &[Server] {
        &self.servers
    }
}

impl DerefMut for Nodes {
    fn deref_mut(&mut self) -> &mut [Server] {
        &mut self.servers
    }
}

impl Drop for Nodes {
    /// Prints the servers' logs if the test is failing, because they are deleted with the servers.
    fn drop(&mut self) {
        if std::thread::panicking() {
            // The test is already failing, so ignore write errors.
            let _ = self.servers.iter().try_for_each(|server| writeln!(io::stderr(), "{}", server.log()));
        }
    }
}
