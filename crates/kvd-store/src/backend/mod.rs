//! The state of a store that all threads share, in any mode: how it is opened, started and stopped, and its status.

pub(crate) mod addresses;
pub(crate) mod discovery;
mod leader_zone;
mod nodes;
pub(crate) mod open;
mod readiness;
pub(crate) mod status;

use std::future::pending;
use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use anyhow::{Context as _, anyhow, bail};
use kvd_cluster::{Cluster, Host};
use kvd_config::{Address, Config, Memory};

use crate::blocking;
use crate::libraries::Libraries;
use crate::local::storage::Storage;
use crate::local::threads::Threads;
use crate::partitioned::node::Node;
use crate::replicated::departure::{Departure, REMOVED};
use crate::replicated::member::Member;
use crate::replicated::rejoin::finish_rejoin;
use crate::replicated::stop_permits::StopPermits;
use crate::util::locked;

/// An opened store. Each worker thread creates its own [`Store`](crate::Store) from it.
pub struct Backend {
    /// On a partitioned node, this is the node group's store, which has no keys.
    pub(crate) storage: Arc<Storage>,
    /// `None` on a standalone server.
    pub(crate) member: Option<Arc<Member>>,
    /// Set if the store is partitioned.
    pub(crate) node: Option<Arc<Node>>,
    /// Warnings from loading, such as damage that recovery repaired.
    pub warnings: Vec<String>,
    /// The configuration at startup. For a listed node, it also has the node's address and those to join through.
    pub config: Config,
    threads: Mutex<Option<Threads>>,
    stop_permits: Mutex<StopPermits>,
    zone_events: Mutex<leader_zone::ZoneEvents>,
    /// Whether [`Backend::check_synced`] has succeeded.
    is_synced: AtomicBool,
    /// The period in which this node fails its readiness probe, because it is about to be removed.
    withdrawal: Mutex<Option<Range<Instant>>>,
}

impl Backend {
    fn leader_zone(&self) -> leader_zone::LeaderZone<'_> {
        leader_zone::LeaderZone {
            config: &self.config,
            is_partitioned: self.is_partitioned(),
            events: &self.zone_events,
        }
    }

    /// Returns this server's member of the cluster or of the node group, or `None` on a standalone server.
    #[inline]
    pub fn member(&self) -> Option<&Arc<Member>> {
        self.member.as_ref()
    }

    /// Returns this server's Raft member for a partition, or else for the cluster or the node group.
    pub fn raft_group(&self, partition: Option<u16>) -> Option<Arc<Cluster>> {
        Some(match partition {
            Some(partition) => Arc::clone(self.node.as_ref()?.replica(partition)?.member.cluster()),
            None => Arc::clone(self.member()?.cluster()),
        })
    }

    /// Returns the host of this node's replicas, or `None` without partitions.
    pub fn host(&self) -> Option<Arc<Host>> {
        Some(Arc::clone(&self.node.as_ref()?.host))
    }

    pub fn libraries(&self) -> &Libraries {
        &self.storage.libraries
    }

    pub fn is_partitioned(&self) -> bool {
        self.node.is_some()
    }

    /// Applies a new memory limit and policy. A node divides the limit among its replicas.
    pub fn set_memory(&self, memory: &Memory) {
        self.storage.set_memory(memory);

        if let Some(node) = &self.node {
            node.bindings.set_memory_bytes_max(memory.max);
            node.apply_memory_settings();
        }
    }

    /// Starts the store's background threads.
    pub fn start_threads(&self, config: &Config) -> anyhow::Result<()> {
        let on_snapshot = self.member.as_ref().map(|member| member.on_snapshot());
        *locked(&self.threads) = Some(Threads::start(&self.storage, config.durability, on_snapshot)?);
        Ok(())
    }

    /// Completes startup in a cluster. A node opens its replicas, a joining member becomes a voter, and every member waits for
    /// contact with the others. Returns the event that interrupted this, if any.
    ///
    /// `listeners` are the addresses of the Redis protocol, and `show` receives the loading progress.
    pub async fn enter_cluster(
        &self,
        listeners: &[Address],
        show: Arc<dyn Fn(&str) + Send + Sync>,
    ) -> anyhow::Result<Option<Departure>> {
        if let Some((node, show)) = self.node.clone().map(|node| (node, Arc::clone(&show))) {
            blocking::detached(move || node.open(&*show).map(|()| node))?.await??.start(listeners);
        }

        let config = &self.config;
        let Some(member) = &self.member else { return Ok(None) };
        let entering = async {
            if !config.cluster.join.is_empty() {
                if !member.cluster().is_voter() {
                    show(crate::replicated::bootstrap::JOINING);
                }
                let entered = member.join_as_voter(&member.address(config)?, &config.cluster.join).await;
                entered.context("this server has the cluster's data, but is not a member yet")?;
                finish_rejoin(config)?;
            }

            member.wait_until_counted().await;
            if let Some(node) = &self.node {
                node.become_ready().await;
            }
            self.wait_until_formed(member, &*show).await?;
            Ok(None)
        };

        tokio::select! {
            biased;
            departure = Departure::of(member) => match departure {
                Departure::Removed if config.cluster.nodes.is_empty() => bail!(REMOVED),
                departure => Ok(Some(departure)),
            },
            entered = entering => entered,
        }
    }

    /// Waits until this member is removed, halts, or has its store replaced. Never returns on a standalone server.
    pub async fn departure(&self) -> Departure {
        match &self.member {
            Some(member) => Departure::of(member).await,
            None => pending().await,
        }
    }

    /// Transfers every leadership that this server has, so that clients do not have to wait for an election.
    pub async fn transfer_leadership(&self) {
        if let Some(node) = &self.node {
            node.transfer_leadership().await;
        }
        if let Some(member) = &self.member {
            member.transfer_leadership().await;
        }
    }

    /// Ends the requests that would otherwise delay shutdown: watches, and waits for snapshots.
    pub fn begin_shutdown(&self) {
        self.storage.begin_shutdown();
        if let Some(member) = &self.member {
            member.end_watches();
        }
    }

    /// Closes the store and stops its threads. Returns the first error, starting with `served`, and logs the others.
    pub fn close(&self, served: anyhow::Result<()>) -> anyhow::Result<()> {
        let Some(threads) = locked(&self.threads).take() else { return served };
        let stop_replication = || {
            let replicas = self.node.as_ref().map_or(Ok(()), |node| node.shutdown());
            if let Some(member) = &self.member {
                member.shutdown();
            }
            replicas
        };

        // Stopping a member blocks on its runtime, which is not allowed on the caller's runtime thread.
        let on_thread = || std::thread::scope(|scope| scope.spawn(stop_replication).join());
        threads.stop(served, || on_thread().map_err(|_| anyhow!("the member panicked"))?)
    }
}
