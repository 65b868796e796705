//! Negotiates the cluster's feature level. A new kind of log entry is written only once every member, including any
//! that is down, can read it. The leader commits the lowest level that the members report.
//!
//! Members below the level of [`OLDEST_PEER`] are refused. Only responses carry a level, so a member refuses the requests of
//! another one from its first response on. A follower polls all voters, and a candidate asks them for their votes.
//!
//! A partition's level never exceeds the level of the node group. Any node can coordinate a request for the partition or
//! receive its next replica, so all nodes must understand its data.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tracing::warn;

use crate::protocol::control::{ControlEntry, LEVEL, OLDEST_PEER};
use crate::protocol::types::Proposal;
use crate::raft::applier::LogApplier;
use crate::raft::heartbeats::Heartbeats;
use crate::raft::machine::Raft;
use crate::runtime::ticks::next_tick;

/// How often the leader rechecks the feature levels without being notified.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The feature level that each member last reported.
#[derive(Default)]
pub(crate) struct Levels(watch::Sender<BTreeMap<u64, u32>>);

impl Levels {
    pub(crate) fn note(&self, member: u64, level: u32) {
        self.0.send_if_modified(|levels| levels.insert(member, level) != Some(level));
    }

    fn of(&self, member: u64) -> Option<u32> {
        self.0.borrow().get(&member).copied()
    }

    /// Whether a member has reported a lower feature level. A member that has never responded does not count.
    pub(crate) fn is_below(&self, member: u64, level: u32) -> bool {
        self.of(member).is_some_and(|reported| reported < level)
    }

    /// Fails with the step to take if a member has reported that it is older than [`OLDEST_PEER`].
    pub(crate) fn check_supported(&self, member: u64) -> io::Result<()> {
        if !self.is_below(member, OLDEST_PEER.level) {
            return Ok(());
        }

        let version = OLDEST_PEER.version;
        Err(io::Error::other(format!(
            "member {member} runs a version of kvd before {version}, which cannot be in a cluster with this version. Upgrade \
             that member to {version} or later"
        )))
    }

    /// Forgets the reports below `level`.
    fn forget_below(&self, level: u32) {
        self.0.send_modify(|levels| levels.retain(|_, reported| *reported >= level));
    }

    /// Returns the `members` that have reported a level below `level`.
    fn below(&self, members: impl Iterator<Item = u64>, level: u32) -> Vec<u64> {
        members.filter(|member| self.is_below(*member, level)).collect()
    }

    /// Returns the highest level that all `members` support, or 0 if any of them has not reported one.
    fn of_all(&self, mut members: impl Iterator<Item = u64>) -> u32 {
        let levels = self.0.borrow();
        members.try_fold(LEVEL, |least, member| Some(least.min(*levels.get(&member)?))).unwrap_or(0)
    }
}

/// While this member is the leader, raises the cluster's feature level whenever all members support a higher one. Runs
/// until shutdown. `limit` is the level of the node group, if this cluster is a partition.
pub(crate) async fn agree(
    applier: Arc<LogApplier>,
    raft: Raft,
    heartbeats: Arc<Heartbeats>,
    levels: Arc<Levels>,
    local_id: u64,
    limit: Option<watch::Receiver<u32>>,
) {
    let unlimited = watch::Sender::new(LEVEL);
    let mut limit = limit.unwrap_or_else(|| unlimited.subscribe());
    let mut leaderships = applier.watch_leadership();
    let mut reports = levels.0.subscribe();
    let mut warned_about = Vec::new();
    let mut previous_level = applier.level();

    loop {
        let members = applier.members();
        let agreed_level = applier.level();
        if std::mem::replace(&mut previous_level, agreed_level) < agreed_level {
            // All members have reported this level to the leader, so lower reports are from before their upgrade.
            levels.forget_below(agreed_level);
        }

        let older = levels.below(members.ids(), agreed_level);
        for member in older.iter().filter(|member| !warned_about.contains(*member)) {
            match levels.check_supported(*member) {
                Ok(()) => {
                    warn!(member, "the member was downgraded and may stop replicating; install this version on it")
                }
                Err(refusal) => warn!("{refusal}"),
            }
        }
        warned_about = older;

        let common_level = levels.of_all(members.ids().filter(|id| *id != local_id)).min(*limit.borrow_and_update());
        // Members of 0.6 restrict themselves to the stored level, so the leader commits the minimum without waiting for
        // reports. From 0.8 on, it only has to exceed `agreed_level`.
        let common_level = common_level.max(OLDEST_PEER.level);
        if leaderships.borrow_and_update().is_some() && common_level > applier.stored_level() {
            for entry in level_entries(common_level) {
                heartbeats.prepare_write().await;
                if let Err(error) = raft.client_write(Proposal::new(entry.entry([]), None)).await {
                    // The next leader will retry.
                    warn!("cannot commit the new feature level: {error}");
                }
            }
        }

        let changed = tokio::select! {
            changed = leaderships.changed() => changed.is_ok(),
            changed = reports.changed() => changed.is_ok(),
            changed = limit.changed() => changed.is_ok(),
            // Poll too, because members may have been removed or there may have been no leader.
            () = next_tick(POLL_INTERVAL) => true,
        };
        if !changed || applier.is_ending() {
            return;
        }
    }
}

#[cfg(not(feature = "next"))]
fn level_entries(level: u32) -> [ControlEntry; 1] {
    [ControlEntry::Level(level)]
}

#[cfg(feature = "next")]
fn level_entries(level: u32) -> Vec<ControlEntry> {
    let made_up = (level == LEVEL).then_some(ControlEntry::MadeUp);
    [ControlEntry::Level(level)].into_iter().chain(made_up).collect()
}
