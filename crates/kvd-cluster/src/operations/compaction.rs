//! Log compaction. After each snapshot, a member purges its log up to the second newest snapshot, which is the fallback of
//! recovery. It keeps older entries for followers that are catching up, but only within the node's disk budget.
//!
//! Raft must give up the entries before their files are removed, because openraft stops permanently if a read fails.

use std::io;

use futures_util::future::BoxFuture;
use kvd_types::Revision;
use openraft::async_runtime::watch::WatchReceiver as _;
use tracing::{debug, warn};

use crate::cluster::{Cluster, matched_index};
use crate::protocol::replicated::ReplicatedEntries;
use crate::protocol::types::LogId;
use crate::runtime::offload::offload;

impl Cluster {
    /// Purges the log entries and the snapshots that are no longer needed. Call this after each snapshot.
    pub fn compact_log(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            tokio::select! {
                biased;
                () = self.has_left() => Ok(()),
                compacted = self.compact() => compacted,
            }
        })
    }

    async fn compact(&self) -> io::Result<()> {
        let snapshots = self.log.snapshots().revisions().map_err(io::Error::other)?;
        let fallback = snapshots.iter().nth_back(1).map_or(0, |snapshot| snapshot.0);

        let upload = self.oldest_upload();
        let through = [upload, self.slowest_follower()].into_iter().flatten().fold(fallback, u64::min);
        // A follower downloads a snapshot again if openraft knows a newer one by the time that the follower has loaded it.
        if upload.is_none() {
            self.raft.trigger().snapshot().await.map_err(io::Error::other)?;
        }
        self.purge_through(through).await?;

        if through < fallback && (self.log.is_full() || self.engine.exceeds_disk_budget()) {
            self.purge_through(fallback).await?;
        }

        // Only a snapshot at a later index can replace the fallback, so an idle group needs an entry that changes nothing.
        let is_idle = snapshots.last() == Some(&Revision(self.applier.last_applied().index));
        if is_idle
            && !self.applier.is_ending()
            && self.engine.exceeds_disk_budget()
            && let Err(error) = self.change_entries(ReplicatedEntries::new()).await
        {
            debug!("the next snapshot must wait for a log entry: {error}");
        }
        Ok(())
    }

    /// Returns the index of the oldest snapshot that another member is downloading or loading.
    fn oldest_upload(&self) -> Option<u64> {
        let matched = self.members().into_iter().map(|member| self.matched(member.id).unwrap_or(0));
        let matched_by_all = matched.min();
        self.uploads.oldest(if self.is_leader() { matched_by_all } else { None })
    }

    /// Returns the last entry of the slowest follower that responds and can catch up from the log.
    fn slowest_follower(&self) -> Option<u64> {
        self.members()
            .into_iter()
            .filter(|member| member.last_contact.is_some_and(|elapsed| elapsed < self.silence()))
            .filter(|member| !self.peers.followers.with(member.id, |follower| follower.is_absent))
            .filter_map(|member| self.matched(member.id))
            .filter(|matched| *matched >= self.log.purged())
            .min()
    }

    fn matched(&self, id: u64) -> Option<u64> {
        matched_index(&self.raft.metrics().borrow_watched(), id)
    }

    async fn purge_through(&self, index: u64) -> io::Result<()> {
        if index > self.log.purged() {
            self.release_entries(index).await?;
        }
        self.uploads.cancel_before(index);

        let purged = offload(|| self.log.snapshots().purge_through(Revision(index))).map_err(io::Error::other)?;
        for (file, damage) in &purged.damaged {
            warn!("{file}: {damage}; two newer snapshots replace it");
        }
        debug!(files = purged.removed.len(), index, "purged the log");
        offload(|| self.engine.measure_files()).map_err(io::Error::other)
    }

    /// Waits until Raft no longer reads the entries up to `index`.
    async fn release_entries(&self, index: u64) -> io::Result<()> {
        let wait = self.raft.wait(Some(self.silence()));
        let covers = |id: Option<LogId>| id.is_some_and(|id| id.index() >= index);

        // openraft only purges entries that are in a snapshot that it knows.
        let known_snapshot = self.raft.metrics().borrow_watched().snapshot;
        if !covers(known_snapshot) {
            self.raft.trigger().snapshot().await.map_err(io::Error::other)?;
            wait.metrics(|metrics| covers(metrics.snapshot), "a snapshot").await.map_err(io::Error::other)?;
        }

        self.raft.trigger().purge_log(index).await.map_err(io::Error::other)?;
        self.log.cut_off(index);
        wait.metrics(|metrics| covers(metrics.purged), "a purge").await.map_err(io::Error::other)?;
        Ok(())
    }
}
