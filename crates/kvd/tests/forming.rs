//! Tests nodes that form and repair a cluster from `cluster.nodes`, on loopback addresses.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use kvd_client::blocking::Client;
use kvd_testkit::Launch;
use tempfile::TempDir;

const TOKEN: &str = "an-admin-token-of-more-than-32-characters";

/// Nodes that share one configuration file. Only their ports and data directories differ.
struct Nodes {
    dir: TempDir,
    host: Ipv4Addr,
    /// The peer port of node 0. Each node's REST port is 10 above its peer port.
    port: u16,
    settings: &'static str,
    running: [Option<Child>; 5],
}

impl Nodes {
    fn new(settings: &'static str) -> Nodes {
        static PORT: AtomicU16 = AtomicU16::new(19_000);
        // A process ID has 22 bits, so it fits into a loopback address.
        let host = Ipv4Addr::from_bits(0x7f40_0000 + std::process::id());
        let port = PORT.fetch_add(20, Ordering::Relaxed); // Relaxed: the ports only need to be distinct

        let nodes = Nodes { dir: TempDir::new().unwrap(), host, port, settings, running: Default::default() };
        nodes.write("admin.token", &format!("\u{feff}{TOKEN}\r\n"));
        assert!(nodes.kvd(0, "cluster secret secret").status().unwrap().success());
        nodes.list(&[0, 1, 2]);
        nodes
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path("new"), text).and_then(|()| fs::rename(self.path("new"), self.path(name))).unwrap();
    }

    fn address(&self, node: usize) -> String {
        format!("{}:{}", self.host, usize::from(self.port) + node)
    }

    fn list(&self, nodes: &[usize]) {
        let nodes: Vec<_> = nodes.iter().map(|node| self.address(*node)).collect();
        let files = "cluster.secret_file = 'secret'\ncluster.extra_secret_file = 'extra'\n\
                     security.admin_token_file = 'admin.token'";
        self.write("kvd.toml", &format!("cluster.nodes = {nodes:?}\nresp.listen = 'off'\n{files}\n{}", self.settings));
    }

    fn kvd(&self, node: usize, arguments: &str) -> Command {
        let mut command = Launch::default().command("kvd");
        let log = File::options().append(true).create(true).open(self.path(&format!("{node}.log"))).unwrap();
        command.args(arguments.split(' ')).current_dir(self.dir.path()).stdout(log.try_clone().unwrap()).stderr(log);
        command.env("KVD_CONFIG", "kvd.toml").env("KVD_CLUSTER__LISTEN", self.address(node));
        command.env("KVD_STORAGE__DIR", node.to_string()).env("KVD_SERVER__LISTEN", self.address(node + 10));
        command
    }

    fn start(&mut self, nodes: &[usize]) {
        for node in nodes.iter() {
            self.running[*node] = Some(self.kvd(*node, "serve").spawn().unwrap());
        }
    }

    fn kill(&mut self, nodes: &[usize]) {
        for mut child in nodes.iter().filter_map(|node| self.running[*node].take()) {
            child.kill().and_then(|()| child.wait()).unwrap();
        }
    }

    fn wipe(&mut self, node: usize) {
        self.kill(&[node]);
        fs::remove_dir_all(self.path(&node.to_string())).unwrap();
        fs::write(self.path(&format!("{node}.log")), "").unwrap();
    }

    fn client(&self, node: usize) -> Client {
        let builder = kvd_client::Client::builder(&format!("http://{}", self.address(node + 10)));
        Client::new(builder.token(TOKEN).build().unwrap()).unwrap()
    }

    fn log(&self, node: usize) -> String {
        fs::read_to_string(self.path(&format!("{node}.log"))).unwrap_or_default()
    }

    #[track_caller]
    fn until(&self, condition: impl Fn() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(120);
        while !condition() {
            assert!(Instant::now() < deadline, "{}", Vec::from_iter((0..5).map(|node| self.log(node))).join("\n---\n"));
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    #[track_caller]
    fn until_logged(&self, node: usize, text: &str) {
        self.until(|| self.log(node).contains(text));
    }

    /// Waits until exactly these nodes are the members of a healthy cluster, and each of them serves the key `k`.
    #[track_caller]
    fn until_members(&self, nodes: &[usize]) {
        let mut expected: Vec<_> = nodes.iter().map(|node| self.address(*node)).collect();
        expected.sort();
        for client in nodes.iter().map(|node| self.client(*node)) {
            self.until(|| {
                let members = client.cluster().into_iter().flat_map(|cluster| cluster.members);
                let mut found: Vec<_> = members.map(|member| member.address).collect();
                found.sort();
                found == expected && client.health().is_ok_and(|health| health.healthy) && client.get("k").is_ok()
            });
        }
    }

    fn has_key(&self, node: usize) -> bool {
        self.client(node).get("k").unwrap().is_some()
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        self.kill(&[0, 1, 2, 3, 4]);
    }
}

fn forms_and_repairs_itself(settings: &'static str) {
    let mut nodes = Nodes::new(settings);
    nodes.start(&[2, 0]);
    nodes.until_logged(0, "no answer from");
    assert_eq!(nodes.client(0).set("k", "early").unwrap_err().code(), Some("loading"));

    nodes.start(&[1]);
    nodes.until_members(&[0, 1, 2]);
    nodes.client(1).set("k", "v").unwrap();

    // The first node returns empty while the others are down. It must not create a second cluster.
    nodes.kill(&[1, 2]);
    nodes.wipe(0);
    nodes.start(&[0]);
    nodes.until_logged(0, "no answer from");
    assert!(nodes.client(0).get("k").is_err());
    nodes.start(&[1, 2]);
    nodes.until_members(&[0, 1, 2]);
    assert!(nodes.has_key(0) && !nodes.log(0).contains("this node creates"));
}

#[test]
fn nodes_form_one_cluster_and_an_empty_node_rejoins() {
    forms_and_repairs_itself("");
}

#[test]
fn nodes_form_one_partitioned_store_and_an_empty_node_rejoins() {
    forms_and_repairs_itself("cluster.partitions = 2");
}

#[test]
fn a_cluster_grows_shrinks_and_rotates_its_secret_without_restarts() {
    let mut nodes = Nodes::new("");
    nodes.start(&[0, 1, 2]);
    nodes.until_members(&[0, 1, 2]);
    nodes.client(0).set("k", "v").unwrap();

    nodes.write("extra", &"new secret ".repeat(4));
    for node in 0..3 {
        nodes.until_logged(node, "the cluster secrets have changed");
    }

    fs::rename(nodes.path("extra"), nodes.path("secret")).unwrap();
    nodes.list(&[0, 1, 2, 3]);
    nodes.start(&[3]);
    nodes.until_members(&[0, 1, 2, 3]);

    let remaining = [1, 2, 3].map(|node| nodes.address(node)).join(",");
    let with_non_member = format!("cluster shrink --nodes {},{}", nodes.address(1), nodes.address(4));
    assert!(!nodes.kvd(4, &with_non_member).status().unwrap().success());
    assert!(nodes.kvd(4, &format!("cluster shrink --nodes {remaining}")).status().unwrap().success());
    nodes.until_logged(0, "restart it to join again");
    nodes.until_members(&[1, 2, 3]);

    assert!(nodes.kvd(0, "stop").status().unwrap().success(), "{}", nodes.log(0));
    nodes.kill(&[0]);
    nodes.start(&[0]);
    nodes.until_members(&[0, 1, 2, 3]);
    assert!(nodes.has_key(0));

    assert!(nodes.kvd(3, "cluster drain --delay 0").status().unwrap().success());
    assert!(nodes.log(3).contains("this node may stop\n"), "{}", nodes.log(3));
}

#[test]
#[ignore = "slow: make test-full"]
fn a_node_that_returns_at_another_address_replaces_its_old_id() {
    let mut nodes = Nodes::new("");
    nodes.start(&[0, 1, 2]);
    nodes.until_members(&[0, 1, 2]);
    nodes.client(0).set("k", "v").unwrap();

    nodes.kill(&[2]);
    fs::rename(nodes.path("2"), nodes.path("3")).unwrap();
    nodes.list(&[0, 1, 3]);
    nodes.start(&[3]);

    nodes.until_members(&[0, 1, 3]);
    assert!(nodes.has_key(3));
}

#[test]
fn an_empty_store_is_not_created_against_the_settings_or_over_other_data() {
    let mut nodes = Nodes::new("cluster.bootstrap = false");
    nodes.list(&[0]);
    nodes.start(&[0]);
    nodes.until(|| {
        nodes.client(0).get("k").is_err_and(|error| error.to_string().contains("cluster.bootstrap is false"))
    });
    nodes.kill(&[0]);

    nodes.running[0] = Some(nodes.kvd(0, "serve --set cluster.nodes= --set cluster.secret_file=none").spawn().unwrap());
    nodes.until(|| nodes.client(0).set("k", "v").is_ok());
    assert!(nodes.kvd(0, "stop").status().unwrap().success());
    nodes.kill(&[0]);

    assert!(!nodes.kvd(0, "serve").status().unwrap().success() && nodes.log(0).contains("run `kvd cluster init`"));
    assert!(nodes.kvd(0, &format!("cluster init {}", nodes.address(0))).status().unwrap().success());
    nodes.start(&[0]);
    nodes.until_members(&[0]);
    assert!(nodes.has_key(0));

    // A changed admin token takes effect without a reload.
    nodes.write("admin.token", &TOKEN.replace("an-", "another-"));
    nodes.until(|| nodes.client(0).get("k").is_err_and(|error| error.code() == Some("unauthenticated")));
}

#[test]
fn a_waiting_node_reads_a_corrected_list() {
    let mut nodes = Nodes::new("");
    nodes.start(&[0]);
    nodes.until_logged(0, "no answer from");
    nodes.list(&[0]);
    nodes.until_members(&[0]);
}

#[test]
fn an_empty_node_with_an_outdated_list_does_not_create_a_second_cluster() {
    let mut nodes = Nodes::new("");
    nodes.start(&[0, 1, 2]);
    nodes.until_members(&[0, 1, 2]);
    nodes.wipe(0);
    nodes.until(|| nodes.client(1).set("k", "v").is_ok());

    let mut alone = nodes.kvd(0, &format!("serve --nodes {} --set cluster.election_timeout=5s", nodes.address(0)));
    nodes.running[0] = Some(alone.spawn().unwrap());
    nodes.until(|| nodes.client(0).get("k").is_err_and(|error| error.to_string().contains("has met a member")));
}

#[test]
fn the_last_node_with_data_recovers_the_cluster() {
    let mut nodes = Nodes::new("");
    nodes.start(&[0, 1, 2]);
    nodes.until_members(&[0, 1, 2]);
    nodes.client(0).set("k", "v").unwrap();
    assert!(nodes.has_key(1));

    for node in [0, 2] {
        nodes.wipe(node);
    }
    nodes.start(&[0, 2]);
    nodes.until(|| nodes.client(0).get("k").is_err_and(|error| error.to_string().contains("waiting for the cluster")));

    assert!(nodes.kvd(1, "stop").status().unwrap().success());
    nodes.kill(&[1]);
    fs::rename(nodes.path("1"), nodes.path("old")).unwrap();
    assert!(
        nodes.kvd(1, &format!("cluster recover old {}", nodes.address(1))).status().unwrap().success(),
        "{}",
        nodes.log(1)
    );

    nodes.start(&[1]);
    nodes.until_members(&[0, 1, 2]);
    assert!(nodes.has_key(0));
}
