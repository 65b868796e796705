//! Parses the members of a Redis Cluster, as one of them lists them in CLUSTER NODES and CLUSTER SLOTS.

use std::ops::RangeInclusive;

use kvd_client::RedisReply;
use kvd_types::SLOTS;

use super::address::Endpoint;
use super::connection::{accepted, is_refusal, unexpected};
use super::node::Node;
use crate::run::mirror::Stopped;

/// A member that has not failed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) id: String,
    pub(super) ip: String,
    pub(super) hostname: Option<String>,
    pub(super) port: u16,
    /// The host and port for clients, from CLUSTER SLOTS, which lists only the members that serve slots.
    preferred: Option<(String, u16)>,
    pub(super) is_primary: bool,
    pub(super) is_myself: bool,
    pub(super) slots: Vec<RangeInclusive<u16>>,
    /// Whether a slot is moving to or from this member. Only the member itself reports that.
    pub(super) has_open_slot: bool,
}

impl Member {
    /// Returns the member's addresses, in the order in which they are tried.
    pub(super) fn endpoints(&self) -> Vec<Endpoint> {
        let announced = self.hostname.iter().chain([&self.ip]).map(|host| (host.clone(), self.port));
        let others = announced.filter(|other| Some(other) != self.preferred.as_ref());
        let all = self.preferred.clone().into_iter().chain(others);
        all.map(|(host, port)| Endpoint { host, port, hostname: self.hostname.clone() }).collect()
    }
}

/// Works like [`members`], and adds the endpoints from CLUSTER SLOTS unless the node refuses that command.
pub(super) async fn members_with_endpoints(node: &Node) -> Result<Vec<Member>, Stopped> {
    let mut members = members(node).await?;
    let reply = node.try_call(&["CLUSTER", "SLOTS"]).await?;
    if is_refusal(&reply) {
        return Ok(members);
    }

    let ranges = accepted(node.address.role, "CLUSTER SLOTS", reply)?;
    for member in &mut members {
        // The servers of a range follow its first and last slot.
        let mut servers = items(&ranges).iter().flat_map(|range| items(range).iter().skip(2));
        member.preferred = servers.find_map(|server| endpoint_of(&member.id, server, &node.address.host));
    }
    Ok(members)
}

fn items(reply: &RedisReply) -> &[RedisReply] {
    if let RedisReply::Array(items) = reply { items } else { &[] }
}

/// Returns the host and port of a server in CLUSTER SLOTS, if it is the member `id` and its host is known.
fn endpoint_of(id: &str, server: &RedisReply, asked_host: &str) -> Option<(String, u16)> {
    let [host, RedisReply::Integer(port), RedisReply::Bytes(listed_id), ..] = items(server) else { return None };
    let host = match host {
        RedisReply::Bytes(host) if !host.is_empty() => str::from_utf8(host).ok()?,
        _ => asked_host,
    };

    let port = u16::try_from(*port).ok()?;
    (listed_id == id && host != "?").then(|| (host.to_owned(), port))
}

/// Returns the members, ordered by ID.
pub(super) async fn members(node: &Node) -> Result<Vec<Member>, Stopped> {
    let RedisReply::Bytes(text) = node.call(&["CLUSTER", "NODES"]).await? else {
        return Err(unexpected("CLUSTER NODES"));
    };
    let members = str::from_utf8(&text).ok().and_then(|text| parse(text, &node.address.host));
    members.ok_or_else(|| unexpected("CLUSTER NODES"))
}

/// A member that does not know its own IP address gets `asked_host`.
fn parse(text: &str, asked_host: &str) -> Option<Vec<Member>> {
    let mut members = Vec::new();
    for line in text.lines() {
        let fields: Vec<&str> = line.split(' ').collect();
        let [id, endpoint, flags, _primary, _ping, _pong, _epoch, _link, slots @ ..] = &fields[..] else { return None };
        let has_flag = |name| flags.split(',').any(|flag| flag == name);
        if ["fail", "noaddr", "handshake"].into_iter().any(has_flag) {
            continue;
        }

        // The endpoint has the form IP:PORT@BUS_PORT,HOSTNAME.
        let (ip, port) = endpoint.split(['@', ',']).next()?.rsplit_once(':')?;
        let hostname = endpoint.split(',').nth(1).filter(|name| !name.is_empty());
        let (open_slots, ranges): (Vec<&str>, Vec<&str>) = slots.iter().partition(|slot| slot.starts_with('['));

        members.push(Member {
            id: (*id).to_owned(),
            ip: if ip.is_empty() { asked_host } else { ip }.to_owned(),
            hostname: hostname.map(str::to_owned),
            port: port.parse().ok()?,
            preferred: None,
            is_primary: has_flag("master"),
            is_myself: has_flag("myself"),
            slots: ranges.into_iter().map(slot_range).collect::<Option<_>>()?,
            has_open_slot: !open_slots.is_empty(),
        });
    }

    members.sort_by(|first, second| first.id.cmp(&second.id));
    Some(members)
}

fn slot_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok().filter(|last| *last < SLOTS)?)
}

/// A MOVED or ASK error.
pub(super) struct Redirection<'a> {
    /// Whether only the next command goes to the other member, as after ASK.
    pub(super) is_temporary: bool,
    /// Empty for the host that has sent the error.
    pub(super) host: &'a str,
    pub(super) port: u16,
}

impl<'a> Redirection<'a> {
    pub(super) fn parse(reply: &'a RedisReply) -> Option<Redirection<'a>> {
        let RedisReply::Error(message) = reply else { return None };
        let [code @ ("MOVED" | "ASK"), _slot, endpoint] = message.split(' ').collect::<Vec<_>>()[..] else {
            return None;
        };

        let (host, port) = endpoint.rsplit_once(':')?;
        Some(Redirection { is_temporary: code == "ASK", host, port: port.parse().ok()? })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    const NODES: &str = "\
b ::1:7001@17001,db.example master - 0 0 2 connected 5 9-16383
a :7000@17000 myself,master - 0 0 1 connected 0-4 [5-<-b]
c 10.0.0.3:7002@17002,,shard-id=x slave a 0 0 1 connected
d 10.0.0.4:7003@17003 master,fail - 0 0 3 disconnected 6-8
";

    #[test]
    fn failed_members_are_left_out() {
        let [first, second, replica] = &parse(NODES, "seed").unwrap()[..] else { panic!("expected three members") };

        assert_eq!((&*first.ip, first.port, first.is_myself, first.has_open_slot), ("seed", 7000, true, true));
        assert_eq!((&*second.ip, second.hostname.as_deref()), ("::1", Some("db.example")));
        assert_eq!(second.slots, [5..=5, 9..=16_383]);
        assert_eq!((replica.is_primary, &replica.hostname), (false, &None));
    }

    proptest! {
        #[test]
        fn damaged_input_yields_only_valid_slots(position in any::<Index>(), byte in 0_u8..128) {
            let mut text = NODES.as_bytes().to_vec();
            *position.get_mut(&mut text) = byte;

            let members = parse(str::from_utf8(&text).unwrap(), "seed").unwrap_or_default();
            prop_assert!(members.iter().flat_map(|member| &member.slots).all(|range| *range.end() < SLOTS));
        }
    }
}
