//! A member's settings, and the configuration of openraft that follows from them.

use std::time::Duration;

use openraft::{Config, SnapshotPolicy, StepDownPolicy};

/// The tunable settings of a member.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// How long the leader must be silent before a follower starts an election. All members must use the same value.
    pub election_timeout: Duration,
    /// Bytes of the newest entries that are kept in memory.
    pub newest_bytes: usize,
    /// Receives the time that each batch of commits took to replicate, on the leader.
    pub on_commit: fn(Duration),
    /// Is called for each batch that the leader proposes while an earlier one is in flight.
    pub on_overlap: fn(),
}

impl Settings {
    /// How long after a message from the leader a follower refuses to vote for another member.
    pub(crate) fn lease(&self) -> Duration {
        self.election_timeout * 7 / 10
    }
}

/// Builds openraft's configuration. Every field is listed, so that a new openraft option cannot take effect unreviewed.
pub(crate) fn raft_config(settings: Settings, is_replica: bool) -> Config {
    let timeout_ms = settings.election_timeout.as_millis() as u64;
    // Before starting an election, a follower waits for the leader's lease (`election_timeout_max`) to expire, and then
    // for a random time between these two bounds.
    let election_timeout_min = timeout_ms * 3 / 10;
    let election_timeout_max = settings.lease().as_millis() as u64;
    Config {
        cluster_name: "kvd".to_owned(),
        election_timeout_min,
        election_timeout_max,
        heartbeat_interval: timeout_ms / 6,
        // Heartbeats must continue under load, because their responses carry the followers' status.
        heartbeat_min_interval: Some(0),
        // A leader without a quorum pauses its heartbeats periodically. Otherwise the followers that it still reaches
        // would never vote for another candidate. A replica's node does this itself, because openraft would take a quiescent
        // group for one without a quorum.
        quorum_loss_probe_interval: (!is_replica).then_some(2 * election_timeout_max),
        enable_tick: true,
        enable_heartbeat: true,
        enable_elect: true,
        enable_pre_vote: Some(true),
        // A restarted leader may have lost its log, so it must not resume leadership. An election lets a member with
        // the complete log win.
        enable_leader_restore: Some(false),
        // A follower that lost entries must rejoin under a new ID; see `followers`.
        allow_log_reversion: Some(false),
        // A leader never removes itself, but it may inherit its own removal from its predecessor.
        removed_leader_step_down: StepDownPolicy::After(timeout_ms / 6),
        reset_backoff_on_transfer_leader: Some(true),

        // The store decides when to take a snapshot, and `compaction` decides what to purge.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        purge_batch_size: 1,
        // `log` also bounds the bytes of a request.
        max_payload_entries: 1_000,
        max_append_entries: Some(4_096),

        // Few batches of commits are in flight, so these queues stay short and lingering would only add latency.
        api_channel_size: Some(4_096),
        api_batch_capacity: Some(4_096),
        api_batch_linger_ms: Some(0),
        notification_channel_size: Some(65_536),
        // Each commit queues a command, and openraft accepts no entries while this queue is full. One slow entry, such as the
        // removal of millions of members, would then stall all writes.
        state_machine_channel_size: Some(65_536),
        enable_unbounded_state_machine_buffer: Some(false),
        broadcast_submitted_on_append: Some(false),

        // `reads` confirms the leadership itself.
        enable_local_lease_read: Some(false),
        enable_relaxed_read: Some(false),

        // These have no effect: `network` sets timeouts and backoff, `transfer` sizes the parts of a snapshot, and `membership`
        // waits for learners.
        install_snapshot_timeout: timeout_ms,
        backoff: None,
        snapshot_max_chunk_size: 1 << 20,
        replication_lag_threshold: 0,
        log_stage_capacity: None,
    }
}
