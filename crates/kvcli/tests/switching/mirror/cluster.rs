//! Starts a cluster of three primaries with replicas, and tests what only a cluster can do to a mirror.

use std::net::SocketAddr;
use std::process::Command;

use kvd_testkit::{Flavor, RedisServer, Server};
use rustix::process::Signal;

use super::contents::assert_equal_to_all;
use super::{Running, ask, cut_over, expect, is_primary, mirror, run_all, start_source, stores, wait_until};

const KEY_IN_SLOT_0: &str = "06S";

pub(super) struct Cluster {
    flavor: Flavor,
    pub(super) servers: Vec<RedisServer>,
}

impl Cluster {
    pub(super) fn start(flavor: Flavor, configuration: &str) -> Cluster {
        let start = |_| {
            let server = start_source(flavor, &format!("cluster-enabled yes\n{configuration}"));
            assert_eq!(
                ask(server.address(), &format!("CONFIG SET cluster-announce-ip {}", server.address().ip())),
                "OK"
            );
            server
        };
        let cluster = Cluster { flavor, servers: (0..6).map(start).collect() };

        let addresses: Vec<String> = cluster.addresses().iter().map(ToString::to_string).collect();
        cluster.manage(&format!("create {} --cluster-replicas 1", addresses.join(" ")));
        cluster.settle();
        cluster
    }

    /// Starts primaries without replicas, each with its configuration and its range of slots, which can be empty.
    pub(super) fn of_primaries(primaries: &[(&str, &str)]) -> Cluster {
        let flavor = Flavor::Valkey;
        let mut servers: Vec<RedisServer> = Vec::new();
        for (configuration, slots) in primaries {
            let server = start_source(flavor, &format!("cluster-enabled yes\n{configuration}"));
            let address = server.address();
            run_all(address, &format!("CONFIG SET cluster-announce-ip {}", address.ip()));
            run_all(address, &format!("CLUSTER SET-CONFIG-EPOCH {}", servers.len() + 1));
            if !slots.is_empty() {
                run_all(address, &format!("CLUSTER ADDSLOTSRANGE {slots}"));
            }

            for other in &servers {
                run_all(other.address(), &format!("CLUSTER MEET {} {}", address.ip(), address.port()));
            }
            servers.push(server);
        }

        let cluster = Cluster { flavor, servers };
        cluster.settle_with(primaries.len());
        cluster
    }

    fn manage(&self, arguments: &str) {
        let mut command = Command::new(self.flavor.client_program());
        expect(command.arg("--cluster").args(arguments.split(' ')).arg("--cluster-yes"), 0, "");
    }

    /// Waits until all servers agree on the primaries and their slots, and the replicas have their data.
    pub(super) fn settle(&self) {
        self.settle_with(3);
    }

    fn settle_with(&self, primaries: usize) {
        wait_until("the cluster has settled", || {
            let is_ready = |server: &RedisServer| {
                ask(server.address(), "CLUSTER INFO").contains("cluster_state:ok")
                    && !ask(server.address(), "INFO replication").contains("master_link_status:down")
            };
            let first = primaries_known_to(&self.servers[0]);
            first.len() == primaries
                && self.servers.iter().all(|server| is_ready(server) && primaries_known_to(server) == first)
        });
    }

    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        self.servers.iter().map(RedisServer::address).collect()
    }

    pub(super) fn primaries(&self) -> Vec<SocketAddr> {
        self.servers.iter().filter(|server| is_primary(server)).map(RedisServer::address).collect()
    }

    /// Writes `count` keys, which are spread over all slots.
    pub(super) fn fill(&self, prefix: &str, count: usize) {
        for address in self.primaries() {
            let mut connection = kvd_testkit::RespConnection::open(address);
            for number in 0..count {
                // Each primary accepts only the keys of its own slots.
                connection.run_line(&format!("SET {prefix}{number} {number}"));
            }
        }
    }

    /// Promotes one of the replicas, without losing a write.
    pub(super) fn fail_over(&self, choice: usize) {
        let replicas: Vec<_> = self.servers.iter().filter(|server| !is_primary(server)).collect();
        let replica = replicas[choice % replicas.len()];
        assert_eq!(ask(replica.address(), "CLUSTER FAILOVER"), "OK");
        wait_until("the replica is a primary", || is_primary(replica));
        self.settle();
    }

    /// Moves slots with MIGRATE, as all versions can.
    pub(super) fn move_slots(&self, choice: usize) {
        let primaries = self.primaries();
        let [from, to] = [choice, choice + 1].map(|index| id_of(primaries[index % primaries.len()]));
        self.manage(&format!("reshard {} --cluster-from {from} --cluster-to {to} --cluster-slots 200", primaries[0]));
        self.settle();
    }
}

fn id_of(address: SocketAddr) -> String {
    ask(address, "CLUSTER MYID").trim_matches('"').to_owned()
}

fn count_dumps(address: SocketAddr) -> u64 {
    let statistics = ask(address, "INFO commandstats");
    let (_, rest) = statistics.split_once("cmdstat_dump:calls=").unwrap();
    rest.split_once(',').unwrap().0.parse().unwrap()
}

/// Returns the ID and the slots of each working primary.
fn primaries_known_to(server: &RedisServer) -> Vec<String> {
    let nodes = ask(server.address(), "CLUSTER NODES");
    let entries = nodes.trim_matches('"').split("\\n").map(|line| line.split(' ').collect::<Vec<_>>());
    let primaries = entries.filter(|fields| fields.len() >= 8 && fields[2].ends_with("master"));

    let mut primaries: Vec<_> = primaries.map(|fields| format!("{} {:?}", fields[0], &fields[8..])).collect();
    primaries.sort();
    primaries
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn mirror_survives_the_death_of_its_seed() {
    let mut cluster = Cluster::start(Flavor::Redis, "cluster-node-timeout 2000");
    let target = Server::start();
    let to = target.url();
    let seed = cluster.servers[0].url();
    cluster.fill("first", 500);
    mirror(&format!("check {}", stores(&seed, &to)), 0, "(3 primaries) with 500 keys");
    let mut running = Running::following(&seed, &to);

    drop(cluster.servers.remove(0));
    cluster.settle();
    cluster.fill("second", 500);
    running.catch_up(&to);
    assert_equal_to_all(&cluster.primaries(), target.resp_address());

    cut_over(&stores(&cluster.servers[0].url(), &to));
    for primary in cluster.primaries() {
        assert!(ask(primary, "CONFIG GET min-replicas-to-write").contains("999"));
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn mirror_follows_both_kinds_of_slot_moves_and_repairs_a_cluster() {
    let cluster = Cluster::start(Flavor::Valkey, "");
    let target = Server::start();
    let to = target.url();
    let seed = cluster.servers[5].url();
    cluster.fill("first", 500);
    let mut running = Running::following(&seed, &to);

    cluster.move_slots(1);
    running.catch_up(&to);
    assert!(
        cluster.primaries().into_iter().map(count_dumps).sum::<u64>() < 1_000,
        "a move of slots copies all keys again"
    );

    let primaries = cluster.primaries();
    let migration = format!("CLUSTER MIGRATESLOTS SLOTSRANGE 0 4000 NODE {}", id_of(primaries[1]));
    assert_eq!(ask(primaries[0], &migration), "OK");
    wait_until("the slots have moved", || ask(primaries[0], "CLUSTER GETSLOTMIGRATIONS").contains("success"));
    cluster.settle();
    cluster.fill("second", 500);
    running.catch_up(&to);
    assert_equal_to_all(&primaries, target.resp_address());
    cut_over(&stores(&seed, &to));

    for primary in &primaries {
        assert_eq!(ask(*primary, "CONFIG SET min-replicas-to-write 0"), "OK");
    }
    assert_eq!(ask(primaries[2], "FLUSHALL"), "OK");
    mirror(&format!("verify {}", stores(&to, &seed)), 5, "missing\t0\t");
    mirror(&format!("verify --repair {}", stores(&to, &seed)), 0, "differences 0");
    assert_equal_to_all(&primaries, target.resp_address());
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn mirror_continues_after_an_empty_primary_has_left() {
    let mut cluster = Cluster::of_primaries(&[("", "0 16383"), ("", "")]);
    let target = Server::start();
    let owner = cluster.servers[0].address();
    let from = cluster.servers[0].url();
    run_all(owner, "SET changed 1\nSET deleted 1");
    drop(Running::following(&from, &target.url()));

    cluster.manage(&format!("del-node {owner} {}", id_of(cluster.servers[1].address())));
    cluster.servers[1].kill();
    run_all(owner, "SET changed 2\nDEL deleted");

    let _running = Running::following(&from, &target.url());
    assert_equal_to_all(&[owner], target.resp_address());
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn mirror_continues_after_its_seed_was_drained_and_removed() {
    let cluster = Cluster::of_primaries(&[("", "10 16383"), ("cluster-allow-replica-migration no", "0 9")]);
    let target = Server::start();
    let [owner, seed] = [0, 1].map(|index| cluster.servers[index].address());
    run_all(seed, &format!("SET {KEY_IN_SLOT_0} 1"));
    let mut running = Running::following(&cluster.servers[1].url(), &target.url());

    // The mirror never sees the seed as a member without slots.
    running.signal(Signal::STOP);
    cluster.manage(&format!(
        "reshard {owner} --cluster-from {} --cluster-to {} --cluster-slots 10",
        id_of(seed),
        id_of(owner)
    ));
    cluster.manage(&format!("del-node {owner} {}", id_of(seed)));
    run_all(owner, &format!("SET {KEY_IN_SLOT_0} 2"));
    running.signal(Signal::CONT);

    running.catch_up(&target.url());
    assert_equal_to_all(&[owner], target.resp_address());
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn primary_that_gets_keys_and_then_leaves_with_them_stops_the_mirror() {
    let mut cluster = Cluster::of_primaries(&[("", "0 16383"), ("", "")]);
    let target = Server::start();
    let [owner, lost] = [0, 1].map(|index| cluster.servers[index].address());
    let lost_id = id_of(lost);
    run_all(owner, &format!("SET {KEY_IN_SLOT_0} 1\nSET other 1"));
    let mut running = Running::following(&cluster.servers[0].url(), &target.url());

    cluster
        .manage(&format!("reshard {owner} --cluster-from {} --cluster-to {lost_id} --cluster-slots 1", id_of(owner)));
    running.catch_up(&target.url());
    cluster.servers[1].kill();
    run_all(owner, &format!("CLUSTER FORGET {lost_id}\nCLUSTER ADDSLOTS 0"));

    running.expect_exit(5, "would replace or delete keys of the target");
    assert_eq!(ask(target.resp_address(), &format!("GET {KEY_IN_SLOT_0}")), "\"1\"");
}
