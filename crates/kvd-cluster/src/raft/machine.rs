//! Implements openraft's state machine. Committed entries go to the log applier, and the store takes the snapshots
//! itself.

use std::io;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures_util::{Stream, TryStreamExt as _};
use kvd_failpoints::failpoint;
use kvd_journal::IncomingSnapshot;
use kvd_types::Revision;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::{OptionalSend, RaftSnapshotBuilder};
use tokio::sync::watch;
use tracing::warn;

use crate::log::Log;
use crate::protocol::control::{ClusterMetadata, LogPosition};
use crate::protocol::halt::Halt;
use crate::protocol::types::{LogId, StoredMembership, Types, payload_bytes};
use crate::raft::applier::LogApplier;
use crate::raft::followers::Followers;
use crate::runtime::offload::{offload, offload_if_large};

/// Applying an entry of many small keys takes at least this many times as long as copying it.
const APPLY_COST: usize = 16;

/// How long to apply entries before yielding to other tasks. A member that catches up has thousands of entries, and the
/// replicas of other partitions respond to heartbeats on the same threads.
const YIELD_INTERVAL: Duration = Duration::from_millis(1);

pub(crate) type Raft = openraft::Raft<Types, Machine>;

pub(crate) struct Machine {
    pub(crate) applier: Arc<LogApplier>,
    pub(crate) log: Log,
    pub(crate) followers: Arc<Followers>,
    /// Set when a snapshot from the leader has been installed and the store must be reopened.
    pub(crate) is_replaced: watch::Sender<bool>,
    pub(crate) newest: LatestSnapshot,
}

/// The snapshot data passed to and from openraft.
pub(crate) enum SnapshotSource {
    /// This member's own snapshot. It carries no data, because followers download it themselves.
    Own,
    /// A fully downloaded snapshot that has not yet been renamed to its final name.
    Arriving(Box<IncomingSnapshot>),
}

/// The newest snapshot known to openraft. The store may have a newer snapshot, but the log still has all entries after
/// this one, so a follower that downloads it can catch up from the log.
#[derive(Clone)]
pub(crate) struct LatestSnapshot {
    log: Log,
    cached: Arc<Mutex<Option<SnapshotMetaOf<Types>>>>,
}

impl LatestSnapshot {
    pub(crate) fn new(log: Log) -> LatestSnapshot {
        LatestSnapshot { log, cached: Arc::default() }
    }

    fn get(&self, refreshes: bool) -> io::Result<Option<SnapshotOf<Types, SnapshotSource>>> {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        if refreshes || cached.is_none() {
            *cached = self.find()?;
        }
        Ok(cached.clone().map(|meta| SnapshotOf::<Types, SnapshotSource> { meta, snapshot: SnapshotSource::Own }))
    }

    fn find(&self) -> io::Result<Option<SnapshotMetaOf<Types>>> {
        let Some(snapshot) = self.log.snapshots().newest().map_err(io::Error::other)? else { return Ok(None) };
        let Some(shared) = snapshot.shared() else { return Ok(None) };
        let metadata = ClusterMetadata::from_bytes(&shared.note)?;
        let at = LogPosition { term: metadata.term, index: snapshot.revision().0 };
        Ok(Some(SnapshotMetaOf::<Types> { last_log_id: Some(at.into()), last_membership: metadata.membership() }))
    }
}

impl RaftSnapshotBuilder<Types> for LatestSnapshot {
    type SnapshotData = SnapshotSource;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, SnapshotSource>> {
        self.get(true)?.ok_or_else(|| {
            io::Error::other(
                "the member has no snapshot, although every member starts \
             with one",
            )
        })
    }
}

impl Machine {
    /// Waits until no member can read under a lease without knowing of the entry at `at`.
    async fn wait_for_leases(&self, at: LogPosition) {
        let leases = &self.applier.leases;
        // A new leader also commits entries of earlier terms, which the holders of those terms may not know.
        let term = self.log.reported_term().map_or(at.term, |term| term.max(at.term));
        // A sole voter is the only possible holder, so its restart need not wait.
        if !leases.promises.is_admitted(term) && self.applier.voters_count() > 1 && !failpoint!(NewLeaderIgnoresPromise)
        {
            leases.promises.admit(term).await;
        }

        if leases.holders.exist() && !failpoint!(HoldersIgnored) {
            let has_entry = |id| self.followers.with(id, |follower| follower.has_acknowledged(at.term, at.index));
            Box::pin(leases.holders.wait_for(has_entry)).await;
        }
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = SnapshotSource;
    type SnapshotBuilder = LatestSnapshot;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let (index, metadata) = self.applier.metadata();
        Ok((Some(LogPosition { term: metadata.term, index }.into()), metadata.membership()))
    }

    async fn apply<Strm>(&mut self, placeholders: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        // openraft passes the log's outline, which lacks the contents of the proposals.
        let placeholders: Vec<_> = placeholders.try_collect().await?;
        if *self.is_replaced.borrow() {
            // These entries follow the leader's snapshot, so only the reopened store can apply them.
            return Ok(());
        }

        let Some(start) = placeholders.first().map(|(first, _)| first.log_id.index()) else { return Ok(()) };
        let mut entries = pin!(self.log.stream(start, start + placeholders.len() as u64));

        let mut last_yield = Instant::now();
        for (placeholder, responder) in placeholders {
            // A halted member leaves its store unchanged. Returning an error would prevent openraft, and thus the whole
            // node, from starting.
            if self.log.halt().is_some() {
                continue;
            }

            let log_id = placeholder.log_id;
            let entry = entries.try_next().await?.filter(|entry| entry.log_id == log_id);
            let entry =
                entry.ok_or_else(|| io::Error::other(format!("the committed entry {log_id} is not in the log")))?;

            self.wait_for_leases(LogPosition::from(&log_id)).await;
            let outcome = match offload_if_large(APPLY_COST * payload_bytes(&entry), || self.applier.apply(&entry)) {
                Ok(outcome) => outcome,
                Err(error) => {
                    self.log.set_halt(Halt::of(&error).cloned().ok_or(error)?);
                    self.applier.shutdown();
                    continue;
                }
            };

            if let Some(responder) = responder {
                responder.send(outcome);
            }
            self.log.note_applied(entry.log_id.index());
            if last_yield.elapsed() > YIELD_INTERVAL {
                tokio::task::yield_now().await;
                last_yield = Instant::now();
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> LatestSnapshot {
        self.newest.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Types>, snapshot: SnapshotSource) -> io::Result<()> {
        let (SnapshotSource::Arriving(incoming), Some(end)) = (snapshot, &meta.last_log_id) else {
            return Err(io::Error::other("the store can only be replaced by a snapshot from another member"));
        };

        offload(|| incoming.finish(Revision(end.index()))).map_err(io::Error::other)?;
        if let Err(error) = offload(|| self.log.snapshots().purge_replaced(Revision(end.index()))) {
            warn!("cannot remove the files that the leader's snapshot replaces: {error}");
        }

        self.applier.shutdown();
        self.is_replaced.send_replace(true);
        // Raft must not continue with the old store, so block until the member has left Raft for its restart.
        self.is_replaced.closed().await;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, SnapshotSource>>> {
        self.newest.get(false)
    }
}
