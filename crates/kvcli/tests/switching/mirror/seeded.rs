//! Moves each kind of source to kvd while a client writes and faults happen in a seeded order. `KVD_SEED` selects another order.

use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use kvd_testkit::{Flavor, Nodes, RedisServer, Server};

use super::cluster::Cluster;
use super::contents::{assert_equal_to_all, every_type};
use super::writer::Writer;
use super::{
    Running, ask, is_primary, mirror, mirror_command, run_all, start_replica, start_source, stores, wait_until,
};

/// The rules that a hosted service adds to the mirror's user. The real replicas still need the commands.
const NO_PSYNC: &str = "-psync -sync -replconf";
const ONLY_READS: &str = "-psync -sync -replconf -dump -config -memory -command";

#[derive(Clone, Copy, Debug)]
enum Fault {
    RestartMirror,
    CutLinks,
    FailOver,
    MoveSlots,
}

enum Source {
    Replicated([RedisServer; 2]),
    Cluster(Cluster),
}

/// The mirror has a user of its own, so that its links can be cut without those of the writer and the replicas.
fn configuration(rules: &str, notifications: &str) -> String {
    format!(
        "user mirror on >secret ~* &* +@all {rules}\nnotify-keyspace-events '{notifications}'\nrepl-backlog-size 16mb"
    )
}

impl Source {
    fn replicated(flavor: Flavor, configuration: &str) -> Source {
        let primary = start_source(flavor, configuration);
        run_all(primary.address(), &format!("CONFIG SET replica-announce-ip {}", primary.address().ip()));
        run_all(primary.address(), &every_type("old-"));
        let replica = start_replica(flavor, &primary, configuration);
        Source::Replicated([primary, replica])
    }

    fn cluster(configuration: &str) -> Source {
        let cluster = Cluster::start(Flavor::Valkey, configuration);
        cluster.fill("old", 2_000);
        Source::Cluster(cluster)
    }

    fn servers(&self) -> &[RedisServer] {
        match self {
            Source::Replicated(servers) => servers,
            Source::Cluster(cluster) => &cluster.servers,
        }
    }

    fn primaries(&self) -> Vec<SocketAddr> {
        self.servers().iter().filter(|server| is_primary(server)).map(RedisServer::address).collect()
    }

    fn url(&self) -> String {
        format!("redis://mirror:secret@{}", self.primaries()[0])
    }
}

fn fail_over(servers: &[RedisServer; 2]) {
    let [primary, replica] = if is_primary(&servers[0]) { [0, 1] } else { [1, 0] }.map(|index| &servers[index]);
    run_all(primary.address(), "FAILOVER");
    wait_until("the servers have swapped their roles", || {
        is_primary(replica) && ask(replica.address(), "INFO replication").contains("state=online")
    });
}

/// `can_be_fenced` says whether the cut-over stops the writer, or the test has to.
fn moves_to(target: &Server, source: &Source, can_be_fenced: bool) {
    let seed = std::env::var("KVD_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut random = fastrand::Rng::with_seed(seed);
    let to = target.url();
    let is_cluster = matches!(source, Source::Cluster(_));

    let writer = Writer::start(source.servers().iter().map(RedisServer::address).collect(), is_cluster, seed);
    let start_mirror = || Running::spawn(&mut mirror_command(&format!("run {}", stores(&source.url(), &to))));
    let mut running = Running::following(&source.url(), &to);

    let mut faults = [Fault::RestartMirror, Fault::CutLinks, Fault::FailOver, Fault::MoveSlots].repeat(2);
    random.shuffle(&mut faults);
    for fault in faults {
        thread::sleep(Duration::from_millis(random.u64(..200)));
        match (fault, source) {
            (Fault::RestartMirror, _) => {
                drop(running);
                running = start_mirror();
            }
            (Fault::CutLinks, _) => {
                source.servers().iter().for_each(|server| run_all(server.address(), "CLIENT KILL USER mirror"));
            }
            (Fault::FailOver, Source::Replicated(servers)) => {
                running.catch_up(&to);
                fail_over(servers);
                running.expect_exit(5, "the source is a replica");
                running = start_mirror();
            }
            (Fault::FailOver, Source::Cluster(cluster)) => {
                running.catch_up(&to);
                cluster.fail_over(random.usize(..3));
            }
            (Fault::MoveSlots, Source::Cluster(cluster)) => cluster.move_slots(random.usize(..3)),
            (Fault::MoveSlots, Source::Replicated(_)) => {}
        }
    }

    running.catch_up(&to);
    let stores = stores(&source.url(), &to);
    let acknowledged = if can_be_fenced {
        mirror(&format!("cutover --max-pause 1m {stores}"), 0, "the source refuses them");
        writer.join()
    } else {
        let acknowledged = writer.stop();
        mirror(&format!("cutover --source-stopped {stores}"), 0, "the target accepts writes");
        acknowledged
    };

    let mut client = kvd_testkit::RespConnection::open(target.resp_address());
    client.run_line(if is_cluster { "SELECT 0" } else { "SELECT 1" });
    assert_eq!(client.run_line("LLEN log"), format!("(integer) {acknowledged}"), "seed {seed}");
    assert_equal_to_all(&source.primaries(), target.resp_address());

    mirror(&format!("verify {stores}"), 0, "differences 0");
    assert_eq!(client.run_line("LSET log 0 damaged"), "OK");
    mirror(&format!("verify {stores}"), 5, "\tlog\n");
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn source_with_psync() {
    moves_to(&Nodes::start(3, 1)[0], &Source::replicated(Flavor::Redis, &configuration("", "")), true);
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn source_with_notifications() {
    moves_to(&Server::start(), &Source::replicated(Flavor::Valkey, &configuration(NO_PSYNC, "EA")), true);
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn source_with_only_read_commands() {
    moves_to(&Server::start(), &Source::replicated(Flavor::Valkey, &configuration(ONLY_READS, "")), false);
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn cluster_with_psync() {
    moves_to(&Server::start(), &Source::cluster(&configuration("", "")), true);
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn cluster_with_only_read_commands() {
    moves_to(&Server::start(), &Source::cluster(&configuration(ONLY_READS, "KA")), false);
}
