//! Presents the partition layout to Redis Cluster clients, through CLUSTER and MOVED.
//!
//! Each node appears as the master of the partitions that it leads. Followers are not listed, because clients assume
//! that a node is either a master or a replica, never both.

use std::fmt::Write as _;
use std::ops::RangeInclusive;

use kvd_cluster::Leader;
use kvd_config::Address;
use kvd_redis::{Cluster, CommandSpec, Flags};
use kvd_resp::encode::Output;
use kvd_resp::error::RespError;
use kvd_store::{Access, Group, Map, Node, Report, Route, Viewpoint};
use kvd_types::SLOTS;

use super::parts::{Destination, store_of};
use crate::resp::session::Session;

/// A node that Redis clients can reach.
struct Master {
    id: String,
    host: String,
    port: u16,
    /// The address at which other nodes reach this node.
    address: String,
    /// The slot range of each partition that this node serves.
    slots: Vec<RangeInclusive<u16>>,
}

/// Formats a node number as a 40-digit Redis node ID.
fn node_id(number: u64) -> String {
    format!("{number:040x}")
}

/// Returns whether this node cannot reach a quorum of the nodes.
fn is_isolated(node: &Node, map: &Map) -> bool {
    let addresses = node.addresses();
    let reachable = addresses.iter().filter(|(_, address)| map.report(address).is_some());
    2 * reachable.count() <= addresses.len()
}

/// Returns the node that clients should use for each partition, and its report. If clients cannot reach a leader, that is this
/// node, which can route any key.
///
/// An isolated node names the last known leaders instead. A client that knew only this node would never leave it.
fn servers<'a>(node: &'a Node, map: &'a Map, client: &Viewpoint<'_>) -> Vec<(&'a str, Option<&'a Report>)> {
    let is_isolated = is_isolated(node, map);
    let server = |partition| {
        let leader = if is_isolated || map.leader(partition).is_some() { map.last_leader(partition) } else { None };
        match leader.filter(|(address, report)| client.address_of(address, report).is_some()) {
            Some((address, report)) => (address, Some(report)),
            None => (node.address.as_str(), map.report(&node.address)),
        }
    };
    (0..node.partitions.count()).map(server).collect()
}

fn masters(node: &Node, map: &Map, client: &Viewpoint<'_>) -> Vec<Master> {
    let servers = servers(node, map, client);
    let master = |(number, address): (u64, String)| {
        let served = || (0..).zip(&servers).filter(|(_, (server, _))| *server == address);
        let report = map.report(&address).or_else(|| served().find_map(|(_, (_, report))| *report))?;
        let (host, port) = client.address_of(&address, report)?;
        let slots = served().map(|(partition, _)| node.partitions.slots(partition)).collect();
        Some(Master { id: node_id(number), host, port, address, slots })
    };
    node.addresses().into_iter().filter_map(master).collect()
}

fn node_of<'s>(session: &Session<'s>) -> &'s Node {
    store_of(session).node().expect("only a partitioned store routes requests")
}

fn viewpoint<'s>(session: &Session<'s>) -> Viewpoint<'s> {
    let has_no_plain_port = || !session.server.resp.iter().any(|listener| matches!(listener, Address::Tcp(_)));
    Viewpoint {
        node: &node_of(session).address,
        is_tls: session.origin.and_then(|origin| origin.info.is_tls).unwrap_or_else(has_no_plain_port),
        is_local: session.client.entry.address.is_none_or(|client| client.ip().to_canonical().is_loopback()),
        listener: if session.is_proxied() { None } else { session.client.entry.local },
    }
}

/// Returns whether to send MOVED. Proxied connections get none, because it could point to the node that the client is already
/// using. HTTP clients get none, because they cannot follow it.
fn redirects(session: &Session<'_>) -> bool {
    session.server.config.cluster.redirect
        && !session.is_proxied()
        && !session.origin.is_some_and(|origin| origin.is_http)
}

/// Returns the partitions that KEYS, SCAN, DBSIZE and RANDOMKEY cover, in order.
pub(crate) fn covered(session: &Session<'_>) -> Vec<u16> {
    let node = node_of(session);
    let client = viewpoint(session);
    let partitions = 0..node.partitions.count();
    if !redirects(session) {
        return partitions.collect();
    }

    let map = node.map.load();
    let servers = servers(node, &map, &client);
    partitions.filter(|partition| servers[usize::from(*partition)].0 == node.address).collect()
}

/// Returns the destination of a request with keys. If redirects are enabled, fails with MOVED if another node leads the
/// partition, and with CROSSSLOT if there are several.
pub(crate) fn destination_of(
    session: &Session<'_>,
    route: Route,
    spec: &CommandSpec,
    is_key_read: bool,
) -> Result<Destination, RespError> {
    let node = node_of(session);
    let map = node.map.load();

    let partition = match route {
        Route::Partition { number, slot } => {
            let may_stay = is_key_read && session.receipt.reads.is_local();
            let may_redirect = redirects(session) && !spec.flags.has(Flags::ASKING);
            match may_redirect.then(|| moved_to(node, &map, &viewpoint(session), number, may_stay)).flatten() {
                Some((host, port)) => return Err(format!("MOVED {slot} {host}:{port}").into()),
                None => number,
            }
        }
        Route::Several if redirects(session) => {
            let name = if spec.name == "exec" { "a transaction".to_owned() } else { spec.name.to_ascii_uppercase() };
            // Some clients match the text before the colon, which is Redis's.
            return Err(format!(
                "CROSSSLOT Keys in request don't hash to the same slot: with cluster.redirect, {name} needs all its keys in one \
                 partition, and nothing was done. Give the keys the same {{tag}}, as in {{user1}}:name and {{user1}}:mail, \
                 or turn cluster.redirect off"
            )
            .into());
        }
        Route::Several => return Ok(Destination::Several),
        // Without keys, prefer a partition that this node leads, then any that has a leader.
        _ => {
            let distance =
                |partition: &u16| map.leader(*partition).map_or(2, |leader| u8::from(leader != node.address));
            (0..node.partitions.count()).min_by_key(distance).unwrap_or(0)
        }
    };
    Ok(Destination::Group(Group::Partition(partition)))
}

/// Returns the address of a partition's leader, if that is another node. `may_stay` means that a local replica may serve the
/// request.
fn moved_to(node: &Node, map: &Map, client: &Viewpoint<'_>, partition: u16, may_stay: bool) -> Option<(String, u16)> {
    let mut leader = map.leader(partition).filter(|leader| *leader != node.address)?.to_owned();
    if let Some(replica) = node.replica(partition) {
        // Trust the local replica, which learns of a new leader before the node reports do. With stale reports, two nodes could
        // redirect to each other.
        let Leader::Remote(peer) = replica.member.leader() else { return None };
        if may_stay {
            return None;
        }
        leader = peer.address;
    }
    client.address_of(&leader, map.report(&leader)?)
}

/// Executes a CLUSTER subcommand.
pub(crate) fn write_layout(session: &mut Session<'_>, command: Cluster) -> Result<(), RespError> {
    session.authorize(&Access::Stats)?;

    let node = node_of(session);
    let client = viewpoint(session);
    let output = &mut session.output;
    let map = &*node.map.load();

    match command {
        Cluster::Asking => output.simple("OK"),
        Cluster::KeySlot(slot) => output.integer(slot.into()),
        Cluster::MyId => match node.addresses().into_iter().find(|(_, address)| *address == node.address) {
            Some((number, _)) => output.bulk(node_id(number).as_bytes()),
            None => output.error("ERR this node is no longer a member of its cluster"),
        },
        Cluster::Info => output.verbatim(&info(node, map, &masters(node, map, &client))),
        Cluster::Nodes => output.verbatim(&nodes(&masters(node, map, &client), &node.address)),
        Cluster::Shards => shards(output, &masters(node, map, &client), client.is_tls),
        Cluster::Slots => slots(output, &masters(node, map, &client)),
    }
    Ok(())
}

/// Returns the CLUSTER INFO text. The state is `ok` while any partition has a leader, because some clients send no
/// requests to a cluster that reports `fail`.
fn info(node: &Node, map: &Map, masters: &[Master]) -> String {
    let led = (0..node.partitions.count()).filter(|partition| map.leader(*partition).is_some());
    let ok: usize = led.map(|partition| node.partitions.slots(partition).len()).sum();
    let state = if ok > 0 { "ok" } else { "fail" };
    let failed = usize::from(SLOTS) - ok;
    let node_count = node.addresses().len();
    let size = masters.iter().filter(|master| !master.slots.is_empty()).count();

    format!(
        "cluster_state:{state}\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{ok}\r\ncluster_slots_pfail:0\r\n\
         cluster_slots_fail:{failed}\r\ncluster_known_nodes:{node_count}\r\ncluster_size:{size}\r\ncluster_current_epoch:0\r\n\
         cluster_my_epoch:0\r\n"
    )
}

fn nodes(masters: &[Master], local_address: &str) -> String {
    let mut text = String::new();
    for Master { id, host, port, address, slots } in masters {
        let flags = if address == local_address { "myself,master" } else { "master" };
        let bus = address.rsplit(':').next();
        let slots: String = slots.iter().map(|range| format!(" {}-{}", range.start(), range.end())).collect();
        writeln!(text, "{id} {host}:{port}@{} {flags} - 0 0 0 connected{slots}", bus.unwrap_or("0"))
            .expect("writing to a String cannot fail");
    }
    text
}

fn slots(output: &mut Output, masters: &[Master]) {
    let mut ranges: Vec<_> =
        masters.iter().flat_map(|master| master.slots.iter().map(move |range| (range, master))).collect();
    ranges.sort_unstable_by_key(|(range, _)| range.start());

    output.array(ranges.len());
    for (range, master) in ranges {
        output.array(3);
        output.integer((*range.start()).into());
        output.integer((*range.end()).into());
        output.array(4);
        output.bulk(master.host.as_bytes());
        output.integer(master.port.into());
        output.bulk(master.id.as_bytes());
        output.map(0);
    }
}

fn shards(output: &mut Output, masters: &[Master], is_tls: bool) {
    output.array(masters.len());
    for Master { id, host, port, slots, .. } in masters {
        output.map(2);
        output.bulk(b"slots");
        output.array(2 * slots.len());
        for range in slots {
            output.integer((*range.start()).into());
            output.integer((*range.end()).into());
        }

        output.bulk(b"nodes");
        output.array(1);
        output.map(7 + usize::from(is_tls));
        for (name, text) in [("id", &**id), ("ip", host), ("endpoint", host), ("role", "master"), ("health", "online")]
        {
            output.bulk(name.as_bytes());
            output.bulk(text.as_bytes());
        }

        // Some clients read `tls-port` on a TLS connection, and others read only `port`.
        let tls_port = is_tls.then_some(("tls-port", *port));
        for (name, number) in [("port", *port), ("replication-offset", 0)].into_iter().chain(tls_port) {
            output.bulk(name.as_bytes());
            output.integer(number.into());
        }
    }
}
