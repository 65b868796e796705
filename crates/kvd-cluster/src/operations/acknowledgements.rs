//! Counts the followers that have stored a log entry, for the Redis command WAIT. Only the leader has this information.

use std::time::Duration;

use futures_util::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver as _;

use crate::cluster::{Cluster, matched_index};

impl Cluster {
    /// Waits up to `within` until `wanted` followers have stored the log up to `index`, and returns how many have. Learners
    /// count too. The result is 0 on a member that is not the leader.
    pub fn acknowledgements(&self, index: u64, wanted: usize, within: Duration) -> BoxFuture<'_, usize> {
        Box::pin(async move {
            let mut metrics = self.raft.metrics();
            let enough = async {
                while self.followers_with(index) < wanted {
                    if metrics.changed().await.is_err() {
                        // Raft has stopped. Returning early would make the caller retry in a tight loop.
                        std::future::pending::<()>().await;
                    }
                }
            };

            // Ignore a timeout, because the current number of followers is returned in either case.
            let _ = tokio::time::timeout(within, enough).await;
            self.followers_with(index)
        })
    }

    /// Returns the number of followers that store every committed entry because they are needed for a quorum.
    pub fn quorum_followers(&self) -> usize {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .membership_config
            .membership()
            .get_joint_config()
            .iter()
            .map(|voters| voters.len() / 2)
            .min()
            .unwrap_or(0)
    }

    fn followers_with(&self, index: u64) -> usize {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let has_entry = |id: u64| matched_index(&metrics, id).is_some_and(|stored| stored >= index);
        let members = metrics.membership_config.membership().nodes().map(|(id, _)| *id);
        members.filter(|id| *id != metrics.id && has_entry(*id) && !self.peers.followers.has_lost_log(*id)).count()
    }
}
