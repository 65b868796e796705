//! Tests of the requests that one member passes to another, and of connections that outlive a leader.

mod blocking;
mod changes;
mod leases;
mod loading;
mod reads;
mod reuse;
mod round_trips;
mod silence;
mod sockets;
mod termless;
mod terms;
mod transfers;

use std::fs;

use kvd_cluster::{Links, Outgoing, Purpose};
use kvd_testkit::Nodes;
use kvd_types::{SLOTS, slot};

use crate::resp::deployments::{eventually, open};
use crate::rest::support::client;

/// Starts three members, of which the first is the leader, and waits until the followers serve reads.
fn start_cluster(args: &[&str]) -> Nodes {
    let nodes = Nodes::unpartitioned_with(3, args);
    for node in &nodes[1..] {
        eventually(|| open(node).run_line("GET none") == "(nil)");
    }
    nodes
}

/// Returns the credentials of a member of this cluster.
fn links_of(nodes: &Nodes) -> Links {
    let secret = fs::read(nodes[0].data_dir().join("cluster.secret")).unwrap();
    Links::new(secret.trim_ascii()).unwrap()
}

/// Connects to the cluster port of the first node, as another member does.
async fn connect_as_member(nodes: &Nodes, purpose: &Purpose) -> Outgoing {
    links_of(nodes).connect(nodes.peer_address(0), purpose).await.unwrap()
}

/// Returns the member ID of each node.
fn member_ids(nodes: &Nodes) -> Vec<u64> {
    client(&nodes[0]).cluster().unwrap().members.iter().map(|member| member.id).collect()
}

/// Transfers the leadership to the node with index `next`.
fn transfer_to(nodes: &Nodes, next: usize) {
    client(&nodes[next]).lead(member_ids(nodes)[next]).unwrap();
}

/// Starts three nodes. Returns them with the partition of the hash tag `{k}`, and the index of its leader.
fn start_partitions(args: &[&str]) -> (Nodes, usize, usize) {
    let nodes = Nodes::start_with(2, 3, args);
    let layout = nodes.settle();
    let partition = usize::from(slot(b"k") >= SLOTS / 2);

    let leader_id = &layout["partitions"][partition]["leader"];
    let leader = layout["nodes"].as_array().unwrap().iter().position(|node| node["id"] == *leader_id).unwrap();
    (nodes, partition, leader)
}
