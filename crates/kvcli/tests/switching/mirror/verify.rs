//! Tests `kvcli mirror verify` with Redis or Valkey on either side.

use std::net::SocketAddr;

use kvd_testkit::{Flavor, Nodes, RedisServer, Server};
use serde_json::Value;

use super::contents::{assert_equal, every_type};
use super::{Running, as_mirror, ask, cut_over, mirror, mirror_command, run_all, start_source, start_writer, stores};

/// Each line changes one key of [`every_type`] in another way.
const DAMAGE: &str = "APPEND string !
DEL number
PERSIST expiring
PEXPIREAT large-list 4000000900000
HPERSIST hash FIELDS 1 b
HSET large-hash 700 other
LMOVE list list LEFT RIGHT
SET sorted 1
SREM large-set member1499
ZINCRBY large-sorted 1e-9 member7
XACK stream workers 3-1
XGROUP DESTROY empty-stream idle
SETRANGE long 2000000 y
SET surplus 1";

fn differences(stores: &str) -> Value {
    let output = mirror_command(&format!("verify --json {stores}")).output().unwrap();
    assert_eq!(output.status.code(), Some(5), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

fn finds_and_repairs_damage(source: (String, SocketAddr), target: (String, SocketAddr)) {
    let stores = stores(&source.0, &target.0);
    run_all(source.1, &format!("{}SETRANGE long 3000000 x\nSELECT 9\nSET ninth 1", every_type("")));
    mirror(&format!("verify --repair {stores}"), 0, "differences 0\nchanging 0\nrepaired 18");
    assert_equal(source.1, target.1);

    run_all(target.1, DAMAGE);
    let report = differences(&stores);
    assert_eq!(report["differences"], DAMAGE.lines().count(), "{report}");
    let printed = mirror(&format!("verify {stores}"), 5, "add --repair --accept-loss");
    for line in ["missing\t0\tnumber\n", "extra\t0\tsurplus\n", "different\t0\tlist\n"] {
        assert!(printed.contains(line), "{printed}");
    }

    mirror(&format!("verify --repair {stores}"), 5, "would overwrite or delete 13 keys");
    mirror(&format!("verify --repair --accept-loss {stores}"), 0, "differences 0");
    assert_equal(source.1, target.1);
}

fn redis(server: &RedisServer) -> (String, SocketAddr) {
    (server.url(), server.address())
}

fn kvd(server: &Server) -> (String, SocketAddr) {
    (server.url(), server.resp_address())
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn damage_is_found_and_repaired_in_every_direction() {
    let start = |flavor| start_source(flavor, "");
    finds_and_repairs_damage(redis(&start(Flavor::Redis)), kvd(&Nodes::start(3, 1)[0]));
    finds_and_repairs_damage(kvd(&Server::start()), redis(&start(Flavor::Valkey)));
    finds_and_repairs_damage(redis(&start(Flavor::Valkey)), redis(&start(Flavor::Redis)));
}

#[test]
fn damage_is_found_and_repaired_between_kvd_stores() {
    finds_and_repairs_damage(kvd(&Server::start()), kvd(&Server::start()));
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn writes_are_no_differences_while_the_mirror_runs() {
    let source = start_source(Flavor::Valkey, "");
    let target = Server::start();
    let stores = stores(&source.url(), &target.url());
    run_all(source.address(), "SELECT 2\nSET quiet right");
    let writer = start_writer(source.address());
    let mut running = Running::following(&source.url(), &target.url());
    mirror(&format!("verify {stores}"), 0, "differences 0");

    as_mirror(&target).database(2).unwrap().set("quiet", "wrong").unwrap();
    mirror(&format!("verify {stores}"), 5, "different\t2\tquiet\n");
    mirror(&format!("verify --repair {stores}"), 0, "differences 0");

    running.catch_up(&target.url());
    assert!(!running.log().contains("trying again"), "{}", running.log());
    writer.stop();
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn way_back_to_a_server_that_evicts_fails() {
    let source = Server::start();
    let target = start_source(Flavor::Valkey, "maxmemory 3mb\nmaxmemory-policy allkeys-lru");
    let stores = stores(&source.url(), &target.url());
    let writes: String = (0..600).map(|key| format!("SET key{key} {}\n", "x".repeat(10_000))).collect();
    run_all(source.resp_address(), &writes);
    run_all(target.address(), &writes);

    mirror(&format!("verify {stores}"), 5, "raise its maxmemory");
    mirror(&format!("verify --repair {stores}"), 5, "raise its maxmemory");
    run_all(target.address(), "CONFIG SET maxmemory 100mb");
    mirror(&format!("verify --repair {stores}"), 0, "differences 0");
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn repair_in_the_wrong_direction_is_refused() {
    let source = start_source(Flavor::Valkey, "");
    let restarted = start_source(Flavor::Valkey, "");
    let target = Server::start();
    let to = target.url();
    run_all(source.address(), "SET key 1");
    drop(Running::following(&source.url(), &to));

    run_all(source.address(), "SET key 2");
    let redis_port = format!("redis://{}", target.resp_address());
    for from in [&to, &redis_port] {
        mirror(&format!("verify --repair --accept-loss {}", stores(from, &source.url())), 5, "the target of a mirror");
    }
    mirror(&format!("verify {}", stores(&redis_port, &to)), 2, "the same store");
    mirror(&format!("verify {}", stores(&source.url(), &source.url())), 2, "the same store");
    assert_eq!(ask(source.address(), "GET key"), "\"2\"");

    cut_over(&stores(&source.url(), &to));
    run_all(target.resp_address(), "SET key 3");
    mirror(&format!("verify --repair {}", stores(&source.url(), &to)), 5, "add --accept-loss");
    run_all(restarted.address(), "SET other 1");
    mirror(&format!("verify --repair {}", stores(&restarted.url(), &to)), 5, "add --accept-loss");
    assert_eq!(ask(target.resp_address(), "GET key"), "\"3\"");
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn values_are_compared_as_kvd_stores_them() {
    for configuration in ["", "rename-command PSYNC ''\nrename-command DUMP ''"] {
        let source = start_source(Flavor::Valkey, configuration);
        let target = Server::start();
        let stores = stores(&source.url(), &target.url());
        let elements: String = (0..5_000).map(|number| format!(" {number}")).collect();
        run_all(source.address(), "SET string 1\nEXPIREAT string 1798761600000");
        run_all(source.address(), "RPUSH list 1\nPEXPIREAT list 9223372036854775807");
        run_all(source.address(), "HSET hash field 1\nHEXPIREAT hash 1798761600000 FIELDS 1 field");
        run_all(
            source.address(),
            &format!("PFADD sparse a b c\nPFADD dense{elements}\nSET text HYLL-is-a-prefix-here"),
        );

        cut_over(&stores);
        run_all(source.address(), "CONFIG SET min-replicas-to-write 0\nPFCOUNT sparse\nPFCOUNT dense");
        assert_ne!(ask(source.address(), "GET sparse"), ask(target.resp_address(), "GET sparse"));
        mirror(&format!("verify {stores}"), 0, "keys 6\ndifferences 0");

        run_all(source.address(), "PFADD sparse d\nSETRANGE text 9 x\nPERSIST string\nEXPIRE list 9999");
        mirror(&format!("verify {stores}"), 5, "differences 4");
    }
}
