//! Starts three servers on loopback: a kvd cluster, or a Valkey primary with two replicas.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use kvd_client::{Client, blocking};
use kvd_testkit::{Flavor, Launch, Nodes, RedisServer};

use crate::figures::MEMBERS;
use crate::settle::SETTLE;
use crate::systems::Resp;
use crate::systems::resp::Reply;
use crate::time::until;

const PARTITIONS: u16 = 64;

/// The configuration of a kvd cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    OneWorker,
    EightWorkers,
    /// One worker, and 64 partitions.
    Partitioned,
}

/// Running servers, which are killed when the value is dropped.
pub(super) enum Servers {
    Kvd(Nodes),
    /// The primary is the first server.
    Valkey(Vec<RedisServer>),
}

impl Servers {
    pub(super) fn kvd(bin_dir: &Path, shape: Shape) -> anyhow::Result<Servers> {
        let workers = if shape == Shape::EightWorkers { "server.workers=8" } else { "server.workers=1" };
        let launch = Launch { bin_dir: Some(bin_dir.canonicalize()?), ..Launch::with(&["--set", workers]) };
        let nodes = Nodes::launched((shape == Shape::Partitioned).then_some(PARTITIONS), MEMBERS, launch);

        for node in 0..MEMBERS {
            nodes.until_health(node, |health| health["healthy"] == true);
        }
        Ok(Servers::Kvd(nodes))
    }

    /// Starts Valkey. If `is_durable` is false, the servers write nothing to disk, and otherwise they sync every write.
    pub(super) fn valkey(is_durable: bool) -> anyhow::Result<Servers> {
        // A rewrite of the append-only file would run in a child process, whose CPU time is not counted.
        let durability =
            if is_durable { "appendonly yes\nappendfsync always\nauto-aof-rewrite-percentage 0" } else { "" };
        let primary = RedisServer::start(Flavor::Valkey, &format!("{durability}\nrepl-diskless-sync-delay 0"));
        let address = primary.address();
        let replica = format!("{durability}\nreplicaof {} {}", address.ip(), address.port());
        let mut servers = vec![primary];
        servers.extend((1..MEMBERS).map(|_| RedisServer::start(Flavor::Valkey, &replica)));

        let mut resp = Resp::new(address);
        let commands = [vec!["SET", "replicated", "1"], vec!["WAIT", "2", "1000"]];
        until(SETTLE, || match resp.ask(&commands).remove(1) {
            Ok(Reply::Number(2)) => Ok(()),
            reply => Err(format!("expected 2 replicas of Valkey, found {reply:?}")),
        })
        .map_err(anyhow::Error::msg)?;
        Ok(Servers::Valkey(servers))
    }

    /// Returns the RESP address of each server, starting with the leader or primary.
    pub(super) fn addresses(&self) -> anyhow::Result<Vec<SocketAddr>> {
        match self {
            Servers::Valkey(servers) => Ok(servers.iter().map(RedisServer::address).collect()),
            Servers::Kvd(nodes) => {
                let members = rest_client(nodes)?.cluster()?.members;
                let leader = members.iter().find(|member| member.role == "leader");
                let leader =
                    (0..MEMBERS).find(|at| leader.is_some_and(|leader| leader.address == nodes.peer_address(*at)));

                let mut addresses = Vec::from_iter(nodes.iter().map(|server| server.resp_address()));
                addresses.rotate_left(leader.context("the cluster has no leader")?);
                Ok(addresses)
            }
        }
    }

    /// Returns the `/proc` directory of each server.
    pub(super) fn processes(&self) -> Vec<PathBuf> {
        let pids: Vec<u32> = match self {
            Servers::Kvd(nodes) => nodes.iter().map(|server| server.pid()).collect(),
            Servers::Valkey(servers) => servers.iter().map(RedisServer::pid).collect(),
        };
        pids.iter().map(|pid| format!("/proc/{pid}").into()).collect()
    }

    /// Returns a REST client for a kvd cluster, or `None` for Valkey.
    pub(super) fn rest_client(&self) -> anyhow::Result<Option<blocking::Client>> {
        match self {
            Servers::Kvd(nodes) => rest_client(nodes).map(Some),
            Servers::Valkey(_) => Ok(None),
        }
    }
}

fn rest_client(nodes: &Nodes) -> anyhow::Result<blocking::Client> {
    Ok(blocking::Client::new(Client::new(&nodes[0].url())?)?)
}
