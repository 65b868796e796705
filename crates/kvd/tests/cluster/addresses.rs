//! Tests that CLUSTER SLOTS, CLUSTER SHARDS, CLUSTER NODES and MOVED errors report addresses that the requesting client
//! can reach.

use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::net::TcpStream;
use std::sync::Arc;

use kvd_testkit::{Network, RespConnection};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::AUTHORITY;
use super::trio::{Trio, eventually};

/// Sends inline commands to the first node's TLS port from another machine, and returns the raw replies.
fn over_tls(trio: &Trio, commands: &str) -> String {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(trio.machines[0].path(AUTHORITY)).unwrap()).unwrap();
    let config =
        ClientConfig::builder_with_provider(Arc::new(default_provider())).with_safe_default_protocol_versions();
    let config = Arc::new(config.unwrap().with_root_certificates(roots).with_no_client_auth());

    let connection = ClientConnection::new(config, "10.0.0.1".try_into().unwrap()).unwrap();
    let mut stream = StreamOwned::new(connection, TcpStream::connect("10.0.0.1:6680").unwrap());
    stream.write_all(format!("AUTH {}\r\n{commands}\r\nQUIT\r\n", trio.admin).as_bytes()).unwrap();

    let mut replies = Vec::new();
    if let Err(error) = io::copy(&mut stream, &mut replies) {
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
    }
    String::from_utf8(replies).unwrap()
}

pub(crate) fn wait_until_every_node_leads(trio: &Trio) {
    eventually(|| {
        trio.machines[0].run("kvcli --url unix:///var/lib/kvd/kvd.admin.sock status --wait");
        let nodes = over_tls(trio, "CLUSTER NODES");
        if nodes.matches("connected ").count() == 3 { Ok(()) } else { Err(nodes) }
    });
}

#[test]
fn each_client_gets_addresses_that_it_can_reach() {
    let Some(network) = Network::enter("cluster::addresses::each_client_gets_addresses_that_it_can_reach") else {
        return;
    };
    let redirect = "--set cluster.redirect=true";
    let behind_nat = format!("{redirect} --set resp.advertise=tls:nat.example:7003");
    let trio = Trio::start(&network, "--partitions=4", [redirect, redirect, &behind_nat]);
    wait_until_every_node_leads(&trio);

    for (value, expected) in [("a:1,b:2", "at most one plain"), ("0.0.0.0:1", "clients can connect to")] {
        let error = trio.machines[0].run_failing(&format!("kvd config check --set resp.advertise={value}"));
        assert!(error.contains(expected), "{error}");
    }
    let error = trio.machines[0].run_failing("kvd config check --resp 127.0.0.1:1 --set resp.advertise=tls:a:1");
    assert!(error.contains("resp.listen has no TLS"), "{error}");

    let [nodes, slots, shards] =
        ["CLUSTER NODES", "CLUSTER SLOTS", "CLUSTER SHARDS"].map(|command| over_tls(&trio, command));
    for (host, port) in [("10.0.0.1", 6680), ("10.0.0.2", 6680), ("nat.example", 7003)] {
        assert!(nodes.contains(&format!(" {host}:{port}@")), "{nodes}");
        assert!(slots.contains(&format!("{host}\r\n:{port}\r\n")), "{slots}");
        assert!(shards.contains(host) && shards.contains(&format!("tls-port\r\n:{port}\r\n")), "{shards}");
    }
    let replies = over_tls(&trio, "GET a\r\nGET b\r\nGET c\r\nGET d");
    let moved = replies.lines().filter(|line| line.starts_with("-MOVED")).filter_map(|line| line.split(' ').nth(2));
    assert_eq!(moved.collect::<BTreeSet<_>>(), ["10.0.0.2:6680", "nat.example:7003"].into());

    // A subscriber's connection is proxied to the leader of the Raft group of all nodes. That leader must know that the
    // client uses TLS.
    let other = trio.clients[0].cluster().unwrap().members[1].id;
    eventually(|| trio.clients[0].lead(other).map_err(|error| error.to_string()));
    let forwarded = over_tls(&trio, "HELLO 3\r\nSUBSCRIBE news\r\nCLUSTER NODES");
    assert!(forwarded.contains(" 10.0.0.2:6680@7490 myself"), "{forwarded}");

    // A client on the non-TLS loopback port cannot reach the other machines' loopback ports, so its node reports that
    // it serves all slots itself.
    let mut local = trio.machines[0].within(|| RespConnection::open("127.0.0.1:6679".parse().unwrap()));
    assert_eq!(local.run_line(&format!("AUTH {}", trio.admin)), "OK");
    let nodes = local.run_line("CLUSTER NODES");
    assert!(nodes.matches("master").count() == 1 && nodes.contains(" 127.0.0.1:6679@"), "{nodes}");
    for key in ["a", "b", "c", "d"] {
        assert_eq!(local.run_line(&format!("SET {key} 1")), "OK");
    }
}

#[test]
fn an_isolated_node_reports_the_last_known_layout() {
    let Some(network) = Network::enter("cluster::addresses::an_isolated_node_reports_the_last_known_layout") else {
        return;
    };
    let trio = Trio::start(&network, "--partitions=4", [""; 3]);
    wait_until_every_node_leads(&trio);

    trio.cut(0, 1);
    trio.cut(0, 2);
    eventually(|| match trio.clients[0].health() {
        Ok(health) if health.writes_refused.is_empty() => Err("the node still has a quorum".to_owned()),
        _ => Ok(()),
    });

    let slots = over_tls(&trio, "CLUSTER SLOTS");
    assert!(slots.contains("10.0.0.2") && slots.contains("10.0.0.3"), "{slots}");
}
