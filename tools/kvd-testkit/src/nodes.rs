//! A cluster of real servers on this machine, usually with partitions.
//! Each node has a loopback address of its own for the others.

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

/// Longer than anything of a test takes; after that it hangs.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Between two looks at the nodes.
const PAUSE: Duration = Duration::from_millis(50);

/// The servers, in the order in which they have joined.
#[derive(Debug)]
pub struct Nodes {
    launch: Launch,
    servers: Vec<Server>,
    /// Where the others reach each.
    addresses: Vec<String>,
}

impl Nodes {
    /// Starts so many nodes, and waits until the replicas are in their places.
    ///
    /// # Panics
    /// When they don't come to that.
    pub fn start(partitions: u16, nodes: usize) -> Nodes {
        Nodes::start_with(partitions, nodes, &[])
    }

    /// The same with further flags of `kvd serve`, for all of them.
    ///
    /// # Panics
    /// As above.
    pub fn start_with(partitions: u16, nodes: usize, args: &[&str]) -> Nodes {
        let started = Nodes::init(&[&format!("--partitions={partitions}")], nodes, args);
        started.settle();
        started
    }

    /// Starts a cluster without partitions.
    ///
    /// # Panics
    /// When a member does not become ready.
    pub fn unpartitioned(members: usize) -> Nodes {
        Nodes::unpartitioned_with(members, &[])
    }

    /// Starts a cluster without partitions, with further flags of `kvd serve`.
    ///
    /// # Panics
    /// When a member does not become ready.
    pub fn unpartitioned_with(members: usize, args: &[&str]) -> Nodes {
        Nodes::init(&[], members, args)
    }

    fn init(init_args: &[&str], nodes: usize, args: &[&str]) -> Nodes {
        let (launch, address) = (Launch::with(args), address());
        let init = |dir: &Path| {
            let mut init = launch.command("kvd");
            init.args(["cluster", "init", &address]).args(init_args).arg("--data-dir").arg(dir);
            let output = init.output().expect("kvd can be run");
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        };
        let servers = vec![Server::prepared(launch.clone(), init)];
        let mut started = Nodes { launch, servers, addresses: vec![address] };
        (1..nodes).for_each(|_| started.add());
        started
    }

    /// Has one more node join. Its replicas are yet to come.
    ///
    /// # Panics
    /// When it does not become ready.
    pub fn add(&mut self) {
        let (mut launch, address) = (self.launch.clone(), address());
        launch.args.extend(["--cluster", &address, "--join", &self.addresses.join(",")].map(str::to_owned));
        let secret = self.servers[0].data_dir().join("cluster.secret");
        self.servers.push(Server::prepared(launch, |dir| {
            fs::create_dir(dir)
                .and_then(|()| fs::copy(secret, dir.join("cluster.secret")))
                .expect("the secret can be copied");
        }));
        self.addresses.push(address);
    }

    /// Where the other nodes reach this one.
    pub fn peer_address(&self, node: usize) -> &str {
        &self.addresses[node]
    }

    /// What a node answers to `GET /v1/partitions`. It is asked as its owner, so tokens don't matter.
    ///
    /// # Panics
    /// When it does not answer that.
    pub fn places(&self, node: usize) -> Value {
        self.get(node, "/v1/partitions")
    }

    fn get(&self, node: usize, path: &str) -> Value {
        let mut socket =
            UnixStream::connect(self.servers[node].data_dir().join("kvd.admin.sock")).expect("the node runs");
        let asked = write!(socket, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        let answer = asked.and_then(|()| io::read_to_string(socket)).expect("the node answers");
        let body = answer.split_once("\r\n\r\n").filter(|(head, _)| head.starts_with("HTTP/1.1 200"));
        body.and_then(|(_, body)| serde_json::from_str(body).ok()).unwrap_or_else(|| panic!("{answer}"))
    }

    /// Waits until a node tells this of the partitions, and returns what it tells.
    ///
    /// # Panics
    /// When it never does.
    pub fn until(&self, node: usize, is_so: impl Fn(&Value) -> bool) -> Value {
        self.poll(node, "/v1/partitions", is_so)
    }

    /// Waits until a node's response to `GET /v1/health` meets a condition, and returns that response.
    ///
    /// # Panics
    /// When it never does.
    pub fn until_health(&self, node: usize, is_so: impl Fn(&Value) -> bool) -> Value {
        self.poll(node, "/v1/health", is_so)
    }

    fn poll(&self, node: usize, path: &str, is_so: impl Fn(&Value) -> bool) -> Value {
        let begun = Instant::now();
        loop {
            let response = self.get(node, path);
            if is_so(&response) {
                return response;
            }
            assert!(begun.elapsed() < TIMEOUT, "{response}\n{}", self.servers[node].log());
            std::thread::sleep(PAUSE);
        }
    }

    /// Waits until the newest node finds all nodes with their share of replicas and leads, and no node leaving.
    ///
    /// # Panics
    /// When it never does.
    pub fn settle(&self) -> Value {
        self.until(self.servers.len() - 1, is_settled)
    }
}

fn is_settled(places: &Value) -> bool {
    let list = |value: &Value| value.as_array().expect("a list").clone();
    let (nodes, partitions) = (list(&places["nodes"]), list(&places["partitions"]));
    let is_placed = |one: &Value| {
        let (replicas, wanted) = (list(&one["replicas"]), list(&one["wanted"]));
        one["leader"] == wanted[0] && replicas.len() == wanted.len() && wanted.iter().all(|id| replicas.contains(id))
    };
    let has_its_share = |node: &Value| {
        let wanted = partitions.iter().filter(|one| list(&one["wanted"]).contains(&node["id"])).count();
        node["is_leaving"] == false
            && node["replicas"] == wanted
            && wanted >= partitions.len() * nodes.len().min(3) / nodes.len()
    };
    partitions.iter().all(is_placed) && nodes.iter().all(has_its_share)
}

/// An address that no other node of any test has.
fn address() -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let count = COUNT.fetch_add(1, Ordering::Relaxed); // no partner: a count that stands for nothing but itself
    // A process ID has 22 bits. The ports are below those that the system gives out.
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
    /// The logs go with the servers, and only they tell an election from a hand-over.
    fn drop(&mut self) {
        if std::thread::panicking() {
            // A test that fails already has no better place for this error.
            let _ = self.servers.iter().try_for_each(|server| writeln!(io::stderr(), "{}", server.log()));
        }
    }
}
