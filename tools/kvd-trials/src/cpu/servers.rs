//! Starts servers on loopback: a kvd cluster, a standalone kvd, or a Valkey primary with two replicas.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use kvd_client::{Client, blocking};
use kvd_testkit::{Flavor, Launch, Nodes, RedisServer, Server};

use crate::figures::MEMBERS;
use crate::leases::LeaseReads;
use crate::settle::SETTLE;
use crate::systems::resp::Reply;
use crate::systems::{ReadMode, Resp};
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
    Standalone(Box<Server>),
    /// The primary is the first server.
    Valkey(Vec<RedisServer>),
}

impl Servers {
    pub(super) fn kvd(bin_dir: &Path, shape: Shape, reads: ReadMode) -> anyhow::Result<Servers> {
        let mut launch = launch(bin_dir, shape)?;
        launch.args.extend(reads.flag());
        let nodes = Nodes::launched((shape == Shape::Partitioned).then_some(PARTITIONS), MEMBERS, launch);

        for node in 0..MEMBERS {
            nodes.until_health(node, |health| health["healthy"] == true);
        }
        Ok(Servers::Kvd(nodes))
    }

    pub(super) fn standalone(bin_dir: &Path, shape: Shape) -> anyhow::Result<Servers> {
        Ok(Servers::Standalone(Box::new(Server::launched(launch(bin_dir, shape)?))))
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
            Servers::Standalone(server) => Ok(vec![server.resp_address()]),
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
            Servers::Standalone(server) => vec![server.pid()],
            Servers::Valkey(servers) => servers.iter().map(RedisServer::pid).collect(),
        };
        pids.iter().map(|pid| format!("/proc/{pid}").into()).collect()
    }

    /// Returns a REST client for a kvd cluster, or `None` for other servers.
    pub(super) fn rest_client(&self) -> anyhow::Result<Option<blocking::Client>> {
        match self {
            Servers::Kvd(nodes) => rest_client(nodes).map(Some),
            Servers::Standalone(_) | Servers::Valkey(_) => Ok(None),
        }
    }

    /// Returns the number of reads that the members of a kvd cluster have served under a lease.
    pub(super) fn covered_reads(&self) -> anyhow::Result<u64> {
        let Servers::Kvd(nodes) = self else { bail!("only the members of a kvd cluster hold leases") };
        let covered = nodes.iter().map(|server| LeaseReads::fetch(server.address()).map(|reads| reads.covered));
        covered.sum::<Result<u64, String>>().map_err(anyhow::Error::msg)
    }
}

fn launch(bin_dir: &Path, shape: Shape) -> anyhow::Result<Launch> {
    let workers = if shape == Shape::EightWorkers { "server.workers=8" } else { "server.workers=1" };
    Ok(Launch { bin_dir: Some(bin_dir.canonicalize()?), ..Launch::with(&["--set", workers]) })
}

fn rest_client(nodes: &Nodes) -> anyhow::Result<blocking::Client> {
    Ok(blocking::Client::new(Client::new(&nodes[0].url())?)?)
}
