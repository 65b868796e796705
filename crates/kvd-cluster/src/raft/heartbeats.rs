//! A member's heartbeat state: whether its leader has a quorum, and whether its group is *quiescent*.
//!
//! As in TiKV and CockroachDB, an idle partition sends no Raft heartbeats. Its leader's node instead lists it in one node
//! heartbeat for each other node (see `host`). A write, a refused node heartbeat, silence or a key that
//! is about to expire ends the quiescence.
//!
//! Node heartbeats keep a group alive and carry its time. They commit nothing, and linearizable reads do not
//! use them.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kvd_engine::Engine;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::{Instant as _, ReadPolicy};

use crate::protocol::control::LogPosition;
use crate::raft::applier::LogApplier;
use crate::raft::config::Settings;
use crate::raft::followers::Followers;
use crate::raft::machine::Raft;

pub(crate) struct Heartbeats {
    id: u64,
    raft: Raft,
    engine: Engine,
    applier: Arc<LogApplier>,
    followers: Arc<Followers>,
    pub(crate) election_timeout: Duration,
    pub(crate) lease: Duration,
    state: Mutex<State>,
}

struct State {
    /// The last log entry, and the time at which the group became quiescent. Only set on the leader.
    quiescent: Option<(LogPosition, Instant)>,
    /// When the group last needed Raft heartbeats.
    used: Instant,
    /// When this follower last accepted a node heartbeat from its leader.
    followed: Option<Instant>,
}

impl Heartbeats {
    pub(crate) fn new(
        id: u64,
        raft: &Raft,
        engine: &Engine,
        applier: &Arc<LogApplier>,
        followers: &Arc<Followers>,
        settings: Settings,
    ) -> Heartbeats {
        Heartbeats {
            id,
            raft: raft.clone(),
            engine: engine.clone(),
            applier: Arc::clone(applier),
            followers: Arc::clone(followers),
            election_timeout: settings.election_timeout,
            lease: settings.lease(),
            state: Mutex::new(State { quiescent: None, used: Instant::now(), followed: None }),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether this member is the leader and a quorum has responded within the election timeout.
    pub(crate) fn has_quorum(&self) -> bool {
        self.has_quorum_within(self.election_timeout)
    }

    pub(crate) fn has_quorum_within(&self, time: Duration) -> bool {
        self.raft_quorum_within(time).is_some_and(|has_quorum| has_quorum || self.node_quorum_within(time))
    }

    /// Returns whether a quorum has responded to Raft messages within `time`, or `None` unless this member is the leader.
    fn raft_quorum_within(&self, time: Duration) -> Option<bool> {
        let has_heard = self.raft.as_leader().ok()?.last_quorum_acked().is_some_and(|at| at.elapsed() < time);
        // A sole voter is its own quorum.
        Some(has_heard || self.applier.voters_count() == 1)
    }

    /// Returns whether a quorum has accepted node heartbeats within `time`.
    fn node_quorum_within(&self, time: Duration) -> bool {
        let members = self.applier.members();
        let accepted = |id| self.followers.with(id, |follower| follower.accepted_node_heartbeat);
        let is_recent = |id: &u64| *id == self.id || accepted(*id).is_some_and(|sent| sent.elapsed() < time);
        members.is_quorum(&members.ids().filter(is_recent).collect())
    }

    /// Returns the time in which a quorum has answered the latest Raft heartbeats, if that is known.
    pub(crate) fn quorum_round_trip(&self) -> Option<Duration> {
        let members = self.applier.members();
        let round_trip = |id| {
            if id == self.id { Some(Duration::ZERO) } else { self.followers.with(id, |follower| follower.round_trip) }
        };

        let mut round_trips: Vec<Duration> =
            members.ids().filter(|id| members.votes(*id)).filter_map(round_trip).collect();
        round_trips.sort_unstable();
        round_trips.get(members.voters_count() / 2).copied()
    }

    pub(crate) fn is_quiescent(&self) -> bool {
        self.quiescent().is_some()
    }

    /// Returns the last log entry of a quiescent group, and since when the group is quiescent.
    pub(crate) fn quiescent(&self) -> Option<(LogPosition, Instant)> {
        self.state().quiescent
    }

    /// Returns whether the group has not needed Raft heartbeats for half an election timeout.
    pub(crate) fn is_unused(&self) -> bool {
        self.state().used.elapsed() >= self.election_timeout / 2
    }

    /// Makes the group quiescent at the entry `last`, unless it has just been used. Returns whether it did.
    pub(crate) fn quiesce(&self, last: LogPosition) -> bool {
        let mut state = self.state();
        let is_unused = state.used.elapsed() >= self.election_timeout / 2;
        state.quiescent = is_unused.then(|| (last, Instant::now()));
        is_unused
    }

    /// Ends the quiescence, or postpones it.
    pub(crate) fn wake(&self) {
        let mut state = self.state();
        state.used = Instant::now();
        if state.quiescent.take().is_some() {
            drop(state);
            // The proposer must check the quorum more often again.
            self.engine.wake_flusher();
        }
    }

    /// Must precede every write to Raft, except for a mere time grant.
    pub(crate) async fn prepare_write(&self) {
        self.wake();
        self.renew_lease().await;
    }

    /// Renews a lease that has run out, because openraft refuses writes without one.
    pub(crate) async fn renew_lease(&self) {
        while self.raft_quorum_within(self.lease * 3 / 4) == Some(false) && self.has_quorum() {
            // This sends Raft heartbeats and waits for a quorum. The write reports any lasting failure.
            match self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
                Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {}
                _ => return,
            }
        }
    }

    /// Returns whether the group is quiescent, on the leader or on a follower.
    pub(crate) fn is_resting(&self) -> bool {
        let state = self.state();
        state.quiescent.is_some() || state.followed.is_some_and(|followed| followed.elapsed() < self.lease / 2)
    }

    pub(crate) fn note_followed(&self) {
        self.state().followed = Some(Instant::now());
    }

    /// Returns whether node heartbeats show that the leader is alive, so that this member must not vote for another one. openraft
    /// applies the same rule to Raft heartbeats.
    pub(crate) fn has_quiescent_leader(&self) -> bool {
        let is_leader = self.raft.server_metrics().borrow_watched().state.is_leader();
        if is_leader {
            self.node_quorum_within(self.lease)
        } else {
            self.state().followed.is_some_and(|followed| followed.elapsed() < self.lease)
        }
    }
}
