//! Replaces the store of a follower that needs entries which the leader has purged.
//!
//! The leader repeats its request until the follower has the snapshot. The first request starts one download, which no timeout or
//! lost connection of the leader interrupts. The member then restarts with the snapshot, and confirms the next request.

use std::io;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Instant;

use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf};
use tracing::{Instrument as _, info, warn};

use crate::cluster::Cluster;
use crate::net::transfer::{Download, download, first_part};
use crate::protocol::control::{LogPosition, Peer, WireVote};
use crate::protocol::divergence::check_term_end;
use crate::protocol::types::Types;
use crate::protocol::wire::ResponseBody;
use crate::raft::machine::SnapshotSource;

impl Cluster {
    pub(crate) fn download(&self) -> MutexGuard<'_, Download> {
        self.download.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Handles the leader's request to download a snapshot that includes the entry `needed`.
    pub(crate) async fn fetch(
        self: &Arc<Self>,
        vote: WireVote,
        needed: Option<LogPosition>,
        leader: Option<Peer>,
    ) -> io::Result<ResponseBody> {
        self.check_leader(vote, false)?;
        if let Some(needed) = needed.filter(|needed| needed.index <= self.applied()) {
            self.check_log(vote, [needed])?;
            return self.install(vote, needed, SnapshotSource::Own).await;
        }

        let leader = leader.or_else(|| self.applier.members().peer(vote.member).cloned());
        let leader = leader.ok_or_else(|| io::Error::other("the leader's address is not known"))?;
        {
            let mut download = self.download();
            let is_recent = |(failed, _): &&(Instant, String)| failed.elapsed() < 2 * self.election_timeout;
            if let Some((_, failure)) = download.failure.as_ref().filter(is_recent) {
                return Err(io::Error::other(failure.clone()));
            }
            if download.leader.replace(vote).is_some() {
                return Err(receiving());
            }
        }

        let cluster = Arc::clone(self);
        let task = async move {
            let result = tokio::select! {
                result = cluster.replace_store(vote, &leader) => result,
                // This member is restarting or stopping. Leave the download marked as running, so that no other
                // download starts.
                () = cluster.is_replaced() => return Err(receiving()),
                () = cluster.has_left() => return Err(receiving()),
            };

            let failure = result.as_ref().err().map(|error| (Instant::now(), error.to_string()));
            let mut download = cluster.download();
            if let (Some((_, error)), None) = (&failure, &download.failure) {
                warn!("cannot download the leader's snapshot, retrying: {error}");
            }
            *download = Download { leader: None, failure };
            result
        };

        let task = tokio::spawn(task.instrument(self.applier.span.clone()));
        tokio::time::timeout(self.election_timeout, task).await.map_err(|_| receiving())??
    }

    async fn replace_store(&self, vote: WireVote, leader: &Peer) -> io::Result<ResponseBody> {
        let _permit = self.download_permits.acquire().await.map_err(io::Error::other)?;

        let first = first_part(&self.peers, (vote.member, leader)).await?;
        let at = first.at;
        self.check_log(vote, [at])?;
        self.check_with(vote, first.term_ends.iter().flatten().copied(), check_term_end)?;
        if at.index <= self.applied() {
            return self.install(vote, at, SnapshotSource::Own).await;
        }

        info!(bytes = first.file_bytes, index = at.index, "downloading the leader's snapshot");
        let incoming = download(&self.peers, (vote.member, leader), first, self.log.snapshots(), || {}).await?;
        let vote = self.download().leader.unwrap_or(vote);
        self.install(vote, at, SnapshotSource::Arriving(Box::new(incoming))).await
    }

    /// Offers a snapshot to openraft, which checks the vote, and ignores a snapshot that is not newer than the committed entries.
    async fn install(&self, vote: WireVote, at: LogPosition, snapshot: SnapshotSource) -> io::Result<ResponseBody> {
        let meta = SnapshotMetaOf::<Types> { last_log_id: Some(at.into()), ..SnapshotMetaOf::<Types>::default() };
        let installed =
            self.raft.install_full_snapshot(vote.into(), SnapshotOf::<Types, SnapshotSource> { meta, snapshot });
        Ok(ResponseBody::HigherVote(WireVote::from(&self.call_raft(installed).await?.vote)))
    }
}

fn receiving() -> io::Error {
    io::Error::other("the member is receiving the snapshot")
}
