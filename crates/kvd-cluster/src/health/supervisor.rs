//! The periodic task that keeps a Raft group healthy without an operator. A step that fails is retried on the next
//! tick.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver as _;
use tracing::{debug, info, warn};

use crate::cluster::Cluster;
use crate::error::ClusterError;
use crate::health::TRANSIENT;
use crate::net::peers::Kind;
use crate::protocol::control::{ControlEntry, Peer};
use crate::protocol::wire::{Alarm, PeerRequest};
use crate::runtime::ticks::next_tick;

/// A learner is removed when it has been unreachable for this long. It asks to be added again if it returns.
const LEARNER_TIMEOUT: Duration = Duration::from_secs(60);

/// The delay before a leadership period's first checkpoint, and the usual interval between later ones, in election timeouts.
const CHECKPOINT_TIMEOUTS: [u32; 2] = [5, 60];

/// The average rate of checksum scans on a member, in bytes per second. Checkpoints are spaced to keep this rate.
const SCAN_BYTES_PER_SECOND: u64 = 2 << 20;

/// How often a follower reads the other voters' clocks, so that it agrees on the leader's time if it takes over.
const CLOCK_PERIOD: Duration = Duration::from_secs(5);

/// A quiescent group is healthy, so it is checked only once in this many periods.
const QUIESCENT_PERIODS: u32 = 4;

#[derive(Default)]
struct Supervisor {
    /// A recent instant and the leader's last log index at that instant. Followers are expected to reach that index
    /// shortly afterwards.
    mark: Option<(Instant, u64)>,
    /// The leadership period for which a checkpoint is scheduled, and when it is due.
    checkpoint: Option<(u64, Instant)>,
    /// When each learner was first found unreachable.
    unreachable: BTreeMap<u64, Instant>,
    logged: Vec<Alarm>,
    clock_read: Option<Instant>,
}

/// Runs maintenance every `period` until the member shuts down.
pub(crate) async fn run(cluster: Weak<Cluster>, period: Duration) {
    let mut supervisor = Supervisor::default();
    let mut pause = Duration::ZERO;
    loop {
        next_tick(std::mem::replace(&mut pause, period)).await;
        let Some(cluster) = cluster.upgrade() else { return };
        if cluster.halt().is_some() || cluster.log.failure().is_some() {
            // Leaving Raft stops this member's heartbeats, so that the other members elect a leader that can write.
            return cluster.leave_raft().await;
        }

        if cluster.is_quiescent() && supervisor.logged.is_empty() {
            pause = QUIESCENT_PERIODS * period;
        }
        cluster.uploads.close_finished();

        let is_unfit = cluster.log.is_full() && cluster.has_spare_disks() || cluster.has_other_data(cluster.id());
        if is_unfit && cluster.raft.is_leader() && cluster.transfer_to_healthy().await {
            warn!(
                "transferring the leadership, because this member's disk is full or its data differs from that of \
                 most members"
            );
            continue;
        }

        match cluster.leadership_id() {
            Some(leadership_id) => {
                if let Err(error) = supervisor.lead(&cluster, leadership_id).await {
                    debug!("maintenance of the Raft group failed, retrying: {error}");
                }
            }
            None => supervisor.follow(&cluster),
        }
    }
}

impl Supervisor {
    fn follow(&mut self, cluster: &Cluster) {
        *self = Supervisor { clock_read: self.clock_read, ..Supervisor::default() };
        if self.clock_read.is_some_and(|read| read.elapsed() < CLOCK_PERIOD) || cluster.leader().is_none() {
            return;
        }

        self.clock_read = Some(Instant::now());
        for other in cluster.members().into_iter().filter(|member| member.is_voter && member.id != cluster.id()) {
            let peers = cluster.peers.clone();
            let peer = Peer { address: other.address };
            let within = cluster.silence();
            // Every response includes the member's clock reading. If the request fails, the previous reading is kept.
            tokio::spawn(async move {
                peers.request((other.id, &peer), Kind::Heartbeat, &PeerRequest::Word, within).await.is_ok()
            });
        }
    }

    async fn lead(&mut self, cluster: &Cluster, leadership_id: u64) -> Result<(), ClusterError> {
        self.advance_mark(cluster);
        self.log_alarms(cluster);
        if cluster.changing.try_lock().is_ok() {
            self.repair_membership(cluster).await?;
        }
        self.checkpoint_if_due(cluster, leadership_id).await
    }

    fn advance_mark(&mut self, cluster: &Cluster) {
        if self.mark.is_none_or(|(marked, _)| marked.elapsed() >= cluster.silence()) {
            let last = cluster.raft.metrics().borrow_watched().last_log_index.unwrap_or(0);
            let expected = self.mark.replace((Instant::now(), last)).map_or(0, |(_, index)| index);
            cluster.expected_index.store(expected, Ordering::Relaxed); // Relaxed: the index guards no other data
        }
    }

    fn log_alarms(&mut self, cluster: &Cluster) {
        let Some(health) = cluster.health() else { return };
        let alarms: Vec<_> = health.alarms.into_iter().filter(|alarm| !TRANSIENT.contains(&&*alarm.code)).collect();
        let is_in = |alarms: &[Alarm], alarm: &Alarm| {
            alarms.iter().any(|other| (other.member, &other.code) == (alarm.member, &alarm.code))
        };

        for Alarm { member, address, code, detail } in alarms.iter().filter(|alarm| !is_in(&self.logged, alarm)) {
            warn!(member, address, code, "{detail}");
        }
        for Alarm { member, address, code, .. } in self.logged.iter().filter(|alarm| !is_in(&alarms, alarm)) {
            info!(member, address, code, "the alarm has cleared");
        }
        self.logged = alarms;
    }

    async fn repair_membership(&mut self, cluster: &Cluster) -> Result<(), ClusterError> {
        if cluster.is_joint() {
            cluster.complete_change().await?;
            info!("completed an interrupted membership change");
            return Ok(());
        }

        let members = cluster.members();
        let is_responsive = |elapsed: Option<Duration>| elapsed.is_some_and(|elapsed| elapsed < cluster.silence());
        // The stored membership of an early release can have a wiped member as a voter beside its old ID.
        let mut voters =
            members.iter().filter(|member| member.is_voter && (member.is_leader || is_responsive(member.last_contact)));
        if let Some(successor) = voters.find(|member| !cluster.predecessors(&members, member).is_empty()) {
            return cluster.promote(successor.id).await;
        }

        let since = |id| self.unreachable.get(&id).copied().unwrap_or_else(Instant::now);
        let learners = members.iter().filter(|member| !member.is_voter && !is_responsive(member.last_contact));
        self.unreachable = learners.map(|learner| (learner.id, since(learner.id))).collect();
        match self.unreachable.iter().find(|(_, since)| since.elapsed() >= LEARNER_TIMEOUT) {
            Some((id, _)) => cluster.remove(*id).await,
            None => Ok(()),
        }
    }

    async fn checkpoint_if_due(&mut self, cluster: &Cluster, leadership_id: u64) -> Result<(), ClusterError> {
        let [first, later] = CHECKPOINT_TIMEOUTS.map(|count| count * cluster.election_timeout);
        match self.checkpoint.filter(|(scheduled_in, _)| *scheduled_in == leadership_id) {
            None => self.checkpoint = Some((leadership_id, Instant::now() + first)),
            Some((_, due)) if Instant::now() >= due => {
                let scan = Duration::from_secs(cluster.engine().snapshot_bytes() / SCAN_BYTES_PER_SECOND);
                // The random part spreads out the checkpoints of a node's partitions.
                let spread = (RandomState::new().hash_one(leadership_id) % 256) as u32;
                self.checkpoint = Some((leadership_id, Instant::now() + later.max(scan) * (768 + 2 * spread) / 1024));
                // Skip the checkpoint on a full disk, whose remaining space is reserved for deletes.
                if !cluster.log.is_full() {
                    cluster.commit_control_entry(ControlEntry::Checkpoint).await?;
                }
            }
            Some(_) => {}
        }
        Ok(())
    }
}
