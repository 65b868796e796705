//! Tests clusters that list other addresses than those which their clients and certificates use.

use std::net::SocketAddr;

use kvd_testkit::{RespReply, Server, unique_peer_address};

use super::cluster::Cluster;
use super::contents::assert_equal_to_all;
use super::relay::{replace, shorten_info, start_relay, start_service};
use super::security::Authority;
use super::{ask, cut_over, mirror, run_all, stores, wait_until};

/// A resolver rejects the empty label without sending a query.
const UNRESOLVABLE: &str = "cluster-announce-hostname node..invalid";

fn start_cluster(first: &str, second: &str) -> Cluster {
    let cluster = Cluster::of_primaries(&[(first, "0 8000"), (second, "8001 16383")]);
    cluster.fill("key", 100);
    cluster
}

fn assert_moves(cluster: &Cluster, from: &str) {
    let target = Server::start();
    cut_over(&stores(from, &target.url()));
    assert_equal_to_all(&cluster.addresses(), target.resp_address());
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn announced_host_names_need_not_resolve() {
    for setting in [
        "",
        "cluster-preferred-endpoint-type hostname",
        "cluster-preferred-endpoint-type unknown-endpoint",
        "user default on nopass ~* &* +@all -cluster|slots",
    ] {
        let configuration = format!("{UNRESOLVABLE}\n{setting}");
        let cluster = start_cluster(&configuration, &configuration);
        assert_moves(&cluster, &cluster.servers[0].url());
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn cluster_is_found_without_info_and_reached_through_cluster_slots() {
    let cluster = start_cluster("", "");
    let addresses = cluster.addresses();
    let from = start_service(addresses[0], move |command, reply| match reply {
        RespReply::Bulk(text) if command == "CLUSTER NODES" => {
            for address in &addresses {
                replace(text, &address.to_string(), &format!("{}:0", address.ip()));
            }
        }
        _ => shorten_info(command, reply, &[], ""),
    });
    assert_moves(&cluster, &from);
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn endpoint_that_leads_to_another_member_is_skipped() {
    let cluster = start_cluster("", "");
    let [first, second] = [0, 1].map(|index| format!("\n:{}\r", cluster.servers[index].address().port()));
    let from = start_relay(cluster.servers[0].address(), move |packet| replace(packet, &second, &first));
    assert_moves(&cluster, &from);
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn certificate_may_have_the_host_in_the_url_or_the_announced_name() {
    let authority = Authority::new();
    let tls = |address: SocketAddr, host| {
        let [certificate, key] = authority.issue(host);
        format!("tls-port {}\ntls-cert-file {certificate}\ntls-key-file {key}\ntls-auth-clients no", address.port())
    };
    let [first, second] = [(); 2].map(|()| unique_peer_address().parse().unwrap());
    let cluster = start_cluster(&tls(first, "127.0.0.1"), &tls(second, "second.invalid"));

    // Only the relay has the address in the first certificate.
    let url = start_relay(first, |_| {}).replace("redis:", "rediss:");
    let from = format!("{url} --source-cacert {}", authority.certificate());
    let target = Server::start();
    mirror(&format!("check {}", stores(&from, &target.url())), 3, &format!("{second}: invalid peer certificate"));

    run_all(cluster.servers[1].address(), "CONFIG SET cluster-announce-hostname second.invalid");
    wait_until("the name is known", || ask(cluster.servers[0].address(), "CLUSTER NODES").contains("second.invalid"));
    assert_moves(&cluster, &from);
}
