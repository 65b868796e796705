//! The reconciliation loop for one partition on a node. It reports the replica's state, and executes the steps chosen
//! by `kvd_cluster::own_step` and `leader_step`. Failed steps are retried.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use futures_util::FutureExt as _;
use kvd_cluster::{
    Halt, LeaderStep, OwnStep, Peer, PeerPool, ReplicaStatus, Throttle, leader_step, next_tick, own_step,
};
use kvd_engine::Buffers;
use tokio::time::Instant;
use tracing::{Instrument as _, info, warn};

use super::directory;
use super::map::{Map, REPORT_PERIOD};
use super::node::Node;
use super::node_rpcs::{IsMember, NewSnapshot};
use super::replica::{self, Replica};
use super::router::send_rpc;
use super::rpc::{Group, RpcOutcome};
use crate::util::wall_ms;

/// The initial and maximum time for which a leadership transfer may block new requests. The time doubles after each
/// failed attempt.
const TRANSFER_TIMEOUTS: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(3_200)];

/// The backoff after a leadership transfer, as a multiple of its timeout.
const BACKOFF_FACTOR: u32 = 10;

/// The most report periods between two checks of a quiescent partition.
const QUIESCENT_PERIODS: u32 = 6;

struct ReplicaReconciler {
    node: Arc<Node>,
    partition: u16,
    /// The timeout of the next leadership transfer.
    transfer_timeout: Duration,
    backoff_until: Instant,
    /// The revision that the next leader must reach before leadership is transferred.
    awaited: Option<u64>,
}

/// Reconciles one partition until the task is aborted.
pub(crate) async fn run(node: Arc<Node>, partition: u16) {
    let mut reconciler = ReplicaReconciler {
        node: Arc::clone(&node),
        partition,
        transfer_timeout: TRANSFER_TIMEOUTS[0],
        backoff_until: Instant::now(),
        awaited: None,
    };

    let stepping = async {
        let mut logged = None;
        loop {
            let layout = node.layout();
            let failure = reconciler.step().await.err().map(|error| format!("{error:#}"));
            if failure != logged
                && let Some(failure) = &failure
            {
                warn!(partition, "{failure}");
            }
            logged = failure;
            pause(&node, partition, || !Arc::ptr_eq(&layout, &node.layout())).await;
        }
    };
    tokio::join!(stepping, report(&node, partition)).0
}

/// Waits for one report period. While the partition stays quiescent, nothing changes, so this waits for several periods unless
/// `is_due` returns `true`.
async fn pause(node: &Node, partition: u16, is_due: impl Fn() -> bool) {
    let resting_at = || {
        let replica = node.replica(partition).filter(|replica| replica.member.cluster().is_quiescent());
        replica.map(|replica| replica.engine().revision())
    };

    let before = resting_at();
    for _ in 0..QUIESCENT_PERIODS {
        next_tick(REPORT_PERIOD).await;
        if before.is_none() || resting_at() != before || is_due() {
            return;
        }
    }
}

/// Publishes the replica's state periodically and on leader changes. It runs concurrently with the reconciliation
/// steps, because some of them are slow.
async fn report(node: &Node, partition: u16) {
    loop {
        let mut leaders = node.replica(partition).map(|replica| replica.member.cluster().watch_leader());
        if let Some(leaders) = &mut leaders {
            leaders.mark_unchanged();
        }
        node.set_holding(partition, node.replica(partition).map(|replica| replica.holding()));

        let changed = async {
            if let Some(leaders) = &mut leaders
                && leaders.changed().await.is_ok()
            {
                return;
            }
            pending().await
        };
        tokio::select! {
            () = changed => {}
            () = pause(node, partition, || false) => {}
        }
    }
}

/// Returns the throttle for copying or loading a replica. A partition that lacks a working replica gets none, because another
/// failure would make it unavailable.
fn throttle(node: &Node, partition: u16) -> Option<Throttle> {
    let map = node.map.load_full();
    let (_, lead) = map.leader_report(partition)?;
    let other_voters = lead.members.iter().filter(|member| member.votes && member.address != node.address);
    let working_replicas = other_voters.filter(|member| map.report(&member.address).is_some()).count();

    let wanted_replicas = node.layout().placement[usize::from(partition)].len();
    (working_replicas >= wanted_replicas).then(Throttle::begin)
}

impl ReplicaReconciler {
    async fn step(&mut self) -> anyhow::Result<()> {
        let span = replica::span(self.partition);
        self.next_step().instrument(span).await
    }

    async fn next_step(&mut self) -> anyhow::Result<()> {
        let node = Arc::clone(&self.node);
        let partition = self.partition;
        let path = directory::path(&node.config, partition);
        let replica = node.replica(partition);

        if let Some(halt) = replica.as_ref().and_then(|replica| replica.member.cluster().halt()) {
            drop(replica);
            return self.handle_halt(&halt).await;
        }
        match &replica {
            Some(replica) if replica.member.cluster().is_replaced().now_or_never().is_some() => {
                info!("restarting the replica with a snapshot from another node");
                return self.close().await;
            }
            None if directory::is_replica_complete(&path)? => return self.open().await,
            _ => {}
        }

        let map = node.map.load_full();
        let addresses = node.addresses();
        let layout = node.layout();
        let wanted: Vec<&str> =
            layout.placement[usize::from(partition)].iter().filter_map(|id| Some(&**addresses.get(id)?)).collect();
        let is_wanted = layout.placement[usize::from(partition)].contains(&node.cluster.id());
        if let Some(replica) = replica.as_ref().filter(|replica| replica.member.cluster().is_leader()) {
            // If an assigned node is no longer a member, wait for the layout to change.
            let is_whole = wanted.len() == layout.placement[usize::from(partition)].len();
            return if is_whole { self.lead(replica, &wanted, &map).await } else { Ok(()) };
        }

        let (Some(leader), Some((_, lead))) = (map.leader(partition), map.leader_report(partition)) else {
            return Ok(());
        };
        let cluster = replica.map(|replica| Arc::clone(replica.member.cluster()));
        let held = cluster.as_ref().map(|cluster| {
            let listed = lead.members.iter().find(|member| member.id == cluster.id());
            ReplicaStatus { votes: cluster.is_voter(), listed: listed.map(|member| member.votes) }
        });
        match (own_step(is_wanted, held), cluster) {
            (Some(OwnStep::Copy), _) => self.copy().await,
            (Some(OwnStep::Enter), Some(_)) => self.enter(leader).await,
            (Some(OwnStep::Drop), Some(cluster)) => {
                let id = cluster.id();
                drop(cluster);
                self.drop_replica(id, leader).await
            }
            _ => Ok(()),
        }
    }

    /// Handles a replica that has halted. If it has lost log entries, it is set aside and copied again under a new ID.
    /// If its log has diverged, an operator must intervene.
    async fn handle_halt(&self, halt: &Halt) -> anyhow::Result<()> {
        let path = directory::path(&self.node.config, self.partition);
        if let Halt::Diverged(_) = halt {
            bail!(
                "{halt}. The replica has stopped and keeps its data in {}. See \"A member has diverged\" in docs/cluster.md to \
                 export and replace it",
                path.display()
            );
        }

        self.close().await?;
        self.blocking(move |_| {
            let target = directory::set_aside(&path)?;
            warn!(
                "the replica is outdated and will be copied again from another node. Delete {} when `kvcli status` \
                 shows no alarm",
                target.display()
            );
            Ok(())
        })
        .await
    }

    async fn lead(&mut self, replica: &Replica, wanted: &[&str], map: &Map) -> anyhow::Result<()> {
        let cluster = replica.member.cluster();
        let is_ready = |address: &str| map.report(address).is_some_and(|node| node.is_ready);
        match leader_step(&cluster.members(), wanted, is_ready) {
            Some(LeaderStep::Remove(id)) => cluster.remove(id).await.context("cannot remove a surplus replica")?,
            Some(LeaderStep::TransferLeadership(id)) if Instant::now() >= self.backoff_until => {
                // A new replica receives the log long before it has applied it, and could not serve requests as the
                // leader until then.
                let awaited = *self.awaited.get_or_insert(replica.engine().revision().0);
                let next = map.report(wanted[0]).and_then(|report| report.replicas.get(&self.partition));
                if next.is_none_or(|next| next.revision < awaited) {
                    return Ok(());
                }

                let is_done = replica.transfer_leadership(Some(id), self.transfer_timeout).await;
                self.backoff_until = Instant::now() + BACKOFF_FACTOR * self.transfer_timeout;
                self.transfer_timeout =
                    if is_done { TRANSFER_TIMEOUTS[0] } else { TRANSFER_TIMEOUTS[1].min(2 * self.transfer_timeout) };
            }
            _ => {}
        }
        self.awaited = None;
        Ok(())
    }

    /// Returns whether the latest layout assigns this partition to this node. A node that was removed while it was down
    /// has a stale layout, and must not become a voter because of it.
    async fn is_wanted_now(&self) -> bool {
        let cluster = &self.node.cluster;
        let newest =
            if cluster.is_leader() { cluster.reads().confirm().await } else { cluster.reads().catch_up().await };
        newest.is_ok() && self.node.layout().placement[usize::from(self.partition)].contains(&cluster.id())
    }

    async fn copy(&self) -> anyhow::Result<()> {
        let (node, partition) = (&self.node, self.partition);
        let _turn = node.copying.acquire().await?;
        // The layout and the leader may have changed while waiting for the permit.
        let is_wanted = self.is_wanted_now().await;
        let Some(leader) = node.map.load_full().leader(partition).map(str::to_owned) else { return Ok(()) };
        if !is_wanted {
            return Ok(());
        }

        let renewed = send_rpc(node, &node.calls, &leader, Group::Partition(partition), &NewSnapshot).await;
        if let Ok(RpcOutcome::Done(Err(why))) = renewed {
            warn!("copying an older snapshot, because the leader cannot take a new one: {why}");
        }

        let copying = leader.clone();
        // The copy does blocking disk writes between requests, which would stall the other Raft groups on this runtime.
        self.blocking(move |node| {
            let (_, options) =
                directory::settings(&node.config, node.partitions, node.epoch_of(partition), &Buffers::default())?;
            let disk = directory::create(&directory::path(&node.config, partition))?;
            let transport = Arc::new(PeerPool::new(node.links.clone(), Some(partition)));
            let members = [copying];
            let pace = throttle(node, partition);
            let pause = || {
                if let Some(pace) = &pace {
                    pace.pause();
                }
            };

            let joining = kvd_cluster::join(transport, &members, &disk, options, wall_ms(), pause);
            node.runtime.block_on(async {
                tokio::select! {
                    joined = joining => joined.map(drop).context("cannot copy the replica"),
                    () = node.stops() => bail!("the node is stopping"),
                }
            })?;

            info!(partition, throttled = pace.is_some(), "copied the replica from the leader");
            Ok(())
        })
        .await?;

        self.open().await?;
        self.enter(&leader).await
    }

    async fn enter(&self, leader: &str) -> anyhow::Result<()> {
        let is_wanted = self.is_wanted_now().await;
        let Some(replica) = self.node.replica(self.partition) else { return Ok(()) };
        if !is_wanted {
            return Ok(());
        }

        let member = &replica.member;
        let peer = Peer { address: self.node.address.clone() };
        let leader = [leader.to_owned()];
        tokio::select! {
            entered = member.cluster().join_as_voter(peer, &leader) => entered.context("the replica is not a member yet")?,
            // The leader has purged the log entries that follow the copy, and has sent a snapshot instead.
            () = member.cluster().is_replaced() => return Ok(()),
        }
        info!("this node now has a replica");
        Ok(())
    }

    async fn drop_replica(&self, id: u64, leader: &str) -> anyhow::Result<()> {
        let node = &self.node;
        let partition = self.partition;
        let question = IsMember(id);
        let is_out = || async {
            matches!(
                send_rpc(node, &node.calls, leader, Group::Partition(partition), &question).await,
                Ok(RpcOutcome::Done(false))
            )
        };

        // Confirm with the leader, because the report may predate the replica becoming a voter.
        if !is_out().await {
            return Ok(());
        }

        self.close().await?;
        if is_out().await {
            self.blocking(move |node| Ok(directory::remove(&directory::path(&node.config, partition))?)).await?;
            info!("deleted the local replica, because the partition has moved to other nodes");
        }
        Ok(())
    }

    async fn open(&self) -> anyhow::Result<()> {
        let partition = self.partition;
        let pace = throttle(&self.node, partition);
        let throttled = pace.is_some();

        // One thread leaves the other cores to the requests.
        self.blocking(move |node| node.open_replica(partition, 1, pace)).await?;
        info!(throttled, "loaded the replica");
        Ok(())
    }

    async fn close(&self) -> anyhow::Result<()> {
        let partition = self.partition;
        self.blocking(move |node| node.close_replica(partition)).await
    }

    async fn blocking(&self, work: impl FnOnce(&Node) -> anyhow::Result<()> + Send + 'static) -> anyhow::Result<()> {
        let node = Arc::clone(&self.node);
        tokio::task::spawn_blocking(move || work(&node)).await?
    }
}
