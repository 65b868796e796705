//! Starts a cluster whose members reach each other through relays, and chooses a member and keys for its clients.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::path::Path;
use std::thread;

use anyhow::{Context as _, ensure};
use clap::ValueEnum;
use kvd_types::Partitions;
use serde::Serialize;

use super::operations::CHANNEL;
use crate::figures::{MEMBERS, start_and_fill};
use crate::group::Group;
use crate::lab::Lab;
use crate::load;
use crate::relay::Delay;
use crate::systems::{Setup, System, WITHOUT_FAULTS};

const PARTITIONS: u16 = 6;

/// The number of keys that are loaded before the benchmark.
const KEYS: u64 = 1_000;

/// The role of the member that the clients connect to.
///
/// With partitions, the member has this role both in the partitions of the clients' keys and in the nodes' Raft group, whose
/// leader delivers all messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Role {
    Leader,
    Follower,
}

/// The member that the clients connect to, and the numbers of the loaded keys that they can use.
#[derive(PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) member: usize,
    pub(super) keys: Vec<u64>,
}

pub(super) fn start(
    lab: &mut Lab,
    delay: &Delay,
    system: System,
    bin_dir: &Path,
    has_partitions: bool,
) -> anyhow::Result<Group> {
    let partitions = Partitions::new(PARTITIONS).filter(|_| has_partitions);
    start_with(lab, delay, system, Setup { partitions, ..Setup::of(bin_dir) }, KEYS)
}

/// Starts a cluster with this setup, and sets `keys` keys in it.
pub(super) fn start_with(
    lab: &mut Lab,
    delay: &Delay,
    system: System,
    setup: Setup,
    keys: u64,
) -> anyhow::Result<Group> {
    let setup = Setup { wrapper: WITHOUT_FAULTS.to_owned(), is_behind_relay: true, ..setup };
    let group = Group { lab: lab.split_off(MEMBERS), system, setup };

    for machine in &group.lab.machines {
        delay.start_relay(machine, system.peer_port()).context("cannot start a relay")?;
    }
    start_and_fill(&group, keys)?;
    Ok(group)
}

/// Returns a member that has this role now, and the keys for which it has the role.
pub(super) fn entry(group: &Group, role: Role) -> anyhow::Result<Entry> {
    let leader = group.leader().context("the cluster has no leader")?;
    let member = if role == Role::Leader { leader } else { (leader + 1) % MEMBERS };
    let Some(partitions) = group.setup.partitions else { return Ok(Entry { member, keys: (0..KEYS).collect() }) };

    let placements = group.placements().map_err(anyhow::Error::msg)?;
    let has_role = |number: &u64| {
        let partition = partitions.of(load::key(*number).as_bytes());
        let is_leader = placements[usize::from(partition)].leader == Some(member);
        is_leader == (role == Role::Leader)
    };
    let keys = Vec::from_iter((0..KEYS).filter(has_role));
    ensure!(!keys.is_empty(), "{} is the {role:?} of no partition", group.name(member));
    Ok(Entry { member, keys })
}

/// A subscriber of [`CHANNEL`] that discards its messages. It disconnects when it is dropped.
pub(super) struct Subscriber(TcpStream);

impl Subscriber {
    /// Subscribes at the leader, so that the messages add no traffic between the members.
    pub(super) fn connect(group: &Group) -> anyhow::Result<Subscriber> {
        let leader = group.leader().context("the cluster has no leader")?;
        let mut stream = TcpStream::connect(group.system.client_address(group.name(leader)))?;
        stream.write_all(format!("SUBSCRIBE {CHANNEL}\r\n").as_bytes())?;
        // The subscription is in effect once its confirmation begins to arrive.
        stream.read_exact(&mut [0])?;

        let subscriber = Subscriber(stream.try_clone()?);
        thread::spawn(move || io::copy(&mut stream, &mut io::sink()));
        Ok(subscriber)
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        // This call fails only if the connection has ended already.
        drop(self.0.shutdown(Shutdown::Both));
    }
}
