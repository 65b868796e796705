//! The timer that drives all Raft groups of a node. openraft's own timers would wake each group separately, even an idle one.
//!
//! This task triggers the heartbeats of all leaders, so they share packets. A follower may campaign only when its leader has been
//! silent for an election timeout, because openraft does not see the node heartbeats of a quiescent group.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::task::{JoinSet, unconstrained};

use super::quiescence::{self, Outgoing};
use super::{Host, locked};
use crate::cluster::Cluster;
use crate::runtime::ticks::next_tick;

/// The number of heartbeats per election timeout.
const HEARTBEATS: u32 = 5;

/// A node whose timer is late gives its leaders more time, but at most this many election timeouts.
const POSTPONED_TIMEOUTS_MAX: u32 = 3;

struct Timer {
    /// When the timer last fired late. The node has not read its sockets either, so silence before then proves nothing.
    stalled: Option<Instant>,
    /// For each group that this node leads, when it was elected or last had a valid lease.
    leased: BTreeMap<Option<u16>, Instant>,
    random: RandomState,
}

/// Runs until the task is aborted.
pub(super) async fn run(host: Weak<Host>) {
    let Some(period) = host.upgrade().map(|host| host.nodes.election_timeout / HEARTBEATS) else { return };
    let mut timer = Timer { stalled: None, leased: BTreeMap::new(), random: RandomState::new() };
    // The node heartbeats in flight, at most one for each address.
    let mut sending = JoinSet::new();
    let mut busy = BTreeSet::new();

    loop {
        let started = Instant::now();
        next_tick(period).await;
        if started.elapsed() > 2 * period {
            timer.stalled = Some(Instant::now());
        }

        let Some(host) = host.upgrade() else { return };
        let replicas: Vec<_> = locked(&host.replicas)
            .iter()
            .filter_map(|(partition, replica)| Some((*partition, replica.upgrade()?)))
            .collect();

        let mut outgoing = Outgoing::default();
        timer.drive(None, &host.nodes);
        for (partition, replica) in replicas {
            if quiescence::add_if_idle(partition, &replica, &mut outgoing) {
                timer.leased.remove(&Some(partition));
            } else {
                timer.drive(Some(partition), &replica);
            }
        }

        while let Some(Ok(address)) = sending.try_join_next() {
            busy.remove(&address);
        }
        for (address, groups) in outgoing.into_iter().filter(|(address, _)| busy.insert(address.clone())) {
            let pool = Arc::clone(&host.pool);
            let within = host.nodes.election_timeout;
            sending.spawn(async move {
                quiescence::send(&pool, &address, groups, within).await;
                address
            });
        }
    }
}

impl Timer {
    fn drive(&mut self, partition: Option<u16>, member: &Cluster) {
        let is_leader = member.raft.server_metrics().borrow_watched().state.is_leader();
        let may_campaign = !is_leader && self.is_leader_silent(partition, member);

        // Setting a switch wakes the group, even if the value is the same.
        let switches = member.raft.runtime_config();
        if switches.is_tick_enabled() {
            switches.tick(false);
        }
        if switches.is_elect_enabled() != may_campaign {
            switches.elect(may_campaign);
        }

        if !is_leader {
            self.leased.remove(&partition);
        } else if self.may_send_heartbeats(partition, member) {
            // Skip a group whose queue is full, for example because its disk hangs, so that it cannot stop the other groups. An
            // error means that Raft has stopped, which the supervisor handles.
            let _ = unconstrained(member.raft.trigger().heartbeat()).now_or_never();
        }
    }

    fn is_leader_silent(&self, partition: Option<u16>, member: &Cluster) -> bool {
        let silence = member.leader_contact.silence();
        let lease = member.heartbeats.lease;
        if silence < lease {
            return !member.was_active();
        }

        let has_stalled = self.stalled.is_some_and(|stalled| stalled.elapsed() < lease);
        let timeout = if has_stalled {
            POSTPONED_TIMEOUTS_MAX * member.election_timeout
        } else {
            // The random part keeps two followers from campaigning at the same time.
            lease + (member.election_timeout * 2 / 5) * (self.random.hash_one(partition) % 64) as u32 / 64
        };
        silence >= timeout || !member.was_active()
    }

    /// A leader without a quorum pauses its heartbeats periodically. Otherwise the followers that it still reaches would never
    /// vote for another candidate.
    fn may_send_heartbeats(&mut self, partition: Option<u16>, member: &Cluster) -> bool {
        let now = Instant::now();
        let lease = member.heartbeats.lease;
        // A new leader, or one that has stalled, gets the length of a lease to reach its followers.
        let leased = self.leased.entry(partition).or_insert(now + lease);
        if member.heartbeats.has_quorum_within(lease) {
            *leased = now;
        }

        let leased = self.stalled.map_or(*leased, |stalled| (stalled + lease).max(*leased));
        let lapsed = now.saturating_duration_since(leased);
        lapsed == Duration::ZERO || (lapsed.as_nanos() / (2 * lease).as_nanos().max(1)) % 2 == 1
    }
}
