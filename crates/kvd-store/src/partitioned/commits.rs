//! Long-polls the commits of partitions. A replica keeps no state between polls, and all replicas have the same commits, so
//! any replica can serve the next poll. Moving a replica or its leadership therefore neither skips nor repeats a commit.

use std::future::poll_fn;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, try_join_all};
use kvd_cluster::Leader;
use kvd_engine::{Change, EffectCursor, Engine, NotRetained, Timelines};
use kvd_rest::partitions::{EventId, Revisions};
use kvd_rest::watch::{CommitEncoder, Filter, Watch, WatchPosition};
use kvd_two_phase::cbor::WireKey;
use kvd_types::{Effect, Etag, Revision};
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

use super::codec::RpcResult;
use super::replica::Replica;
use super::router::{Handler, Partitioned, Target};
use super::rpc::{Kind, Repetition, Rpc, RpcTarget};
use crate::blocking::{self, LONG_WORK_BYTES};
use crate::budget::account::Account;
use crate::budget::claims::{self, Claims};
use crate::error::StoreError;

/// How long a poll waits for commits. A stopping node may wait this long for the response.
const WAIT: Duration = Duration::from_secs(2);

/// The response size in bytes at which no more commits are added.
const ANSWER_BYTES: usize = 64 << 10;

/// The number of commits processed before yielding to other tasks.
const COMMITS_AT_ONCE: usize = 256;

/// Asks the leader for the latest revision.
#[derive(Debug, Encode, Decode)]
pub(crate) struct Newest;

/// Asks a replica, or the node that has one, for the commits after a revision.
#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct Commits {
    #[n(0)]
    pub partition: u16,
    #[n(1)]
    pub after: u64,
    #[n(2)]
    pub key: WireKey,
    /// Whether `key` is a prefix rather than a single key.
    #[n(3)]
    pub(crate) is_prefix: bool,
    /// Whether values are always encoded in base64.
    #[n(4)]
    pub base64: bool,
    /// Whether to wait for new events if there are none yet.
    #[n(5)]
    pub(crate) waits: bool,
    /// Always true. Without it, a node of version 0.6 sends no `patch` events. Delete this field in 0.8.
    #[n(6)]
    pub(crate) all_types: Option<bool>,
    /// Whether all databases are sent as records for an import. `None` means false.
    #[n(7)]
    pub(crate) as_import: Option<bool>,
    /// Whether the response lists the timelines from `after` on. `None` means false.
    #[n(8)]
    pub(crate) timelines: Option<bool>,
}

/// The result of a poll.
#[derive(Debug, Encode, Decode)]
pub enum Polled {
    /// The events, each with its revision but without an event ID, the last revision that was examined, and the timelines.
    #[n(0)]
    Events(#[n(0)] Vec<(u64, ByteVec)>, #[n(1)] u64, #[n(2)] Option<Vec<(u64, u32)>>),
    /// The next commit is no longer retained. Contains the oldest revision that is, and the timelines.
    #[n(1)]
    Gone(#[n(0)] u64, #[n(1)] Option<Vec<(u64, u32)>>),
    /// Change records and the new position, in response to `as_import`. A node of 0.6 rejects `Events` there. Stop sending
    /// this variant in 0.8, and delete it in 0.9.
    #[n(2)]
    Records(#[n(0)] Vec<(u64, ByteVec)>, #[n(1)] u64, #[n(2)] Option<Vec<(u64, u32)>>),
}

impl Polled {
    /// Converts `Records` to `Events`.
    fn into_events(self) -> Polled {
        match self {
            Polled::Records(events, position, timelines) => Polled::Events(events, position, timelines),
            polled => polled,
        }
    }
}

impl Rpc for Newest {
    const KIND: Kind = Kind::Newest;
    type Response = RpcResult<u64>;
}

impl Handler for Newest {
    async fn run(&self, at: &Target<'_>) -> Option<RpcResult<u64>> {
        let receipt = at.group.receipt();
        let revision = at.storage().engine.revision();
        at.unless_moved(at.group.barrier(receipt).await.map(|()| revision.0))
    }
}

impl Rpc for Commits {
    const KIND: Kind = Kind::Commits;
    type Response = Polled;

    fn repetition(&self) -> Repetition {
        Repetition::Read
    }

    fn needs(&self) -> RpcTarget {
        RpcTarget::Any
    }
}

impl Handler for Commits {
    async fn run(&self, at: &Target<'_>) -> Option<Polled> {
        let replica = at.store.node.replica(self.partition)?;
        // A replica without a leader may be isolated and never see new commits, so let another replica serve the poll.
        if self.waits && replica.member.leader() == Leader::Unknown {
            return None;
        }

        let until = Instant::now() + if self.waits { WAIT } else { Duration::ZERO };
        let mut events = Vec::new();
        let mut bytes = 0;
        let mut after = Revision(self.after);
        loop {
            let commits = match next_commits(&replica, after, until).await {
                NextCommits::Commits(commits) => commits,
                NextCommits::Gone(oldest) if after.0 == self.after => return Some(self.gone(replica.engine(), oldest)),
                // The next poll reports the missing commits.
                NextCommits::Gone(_) => Vec::new(),
                NextCommits::Behind | NextCommits::Closed => return None,
            };

            let is_all = commits.len() < COMMITS_AT_ONCE;
            let mut is_done = commits.is_empty();
            for commit in commits {
                let revision = commit.revision();
                let engine = replica.engine();
                let size = commit.bytes() as usize + self.whole_string_bytes(engine, &commit);
                let event = if size < LONG_WORK_BYTES {
                    self.event(engine, &commit)
                } else {
                    let request = self.clone();
                    let filter = self.filter();
                    let engine = engine.clone();
                    let is_shown =
                        commit.next_effect(&mut EffectCursor::default(), |key| filter.matches(key)).is_some();
                    if is_shown && !claims::claim(claims::encoded_bytes(size)) {
                        return None;
                    }
                    blocking::run(move |_| request.event(&engine, &commit)).await.ok()?
                };

                let Some(event) = event else {
                    // If this poll has passed other commits, the next poll reports the missing string.
                    let is_first = after.0 == self.after;
                    return Some(if is_first {
                        self.gone(engine, engine.resume_after_missing(revision))
                    } else {
                        self.response(replica.engine(), events, after)
                    });
                };
                after = revision;
                bytes += event.len();
                events.extend((!event.is_empty()).then(|| (revision.0, event.into())));
                if bytes >= ANSWER_BYTES {
                    is_done = true;
                    break;
                }
            }

            if is_done || is_all && (bytes > 0 || self.as_import.is_some()) || Instant::now() >= until {
                return Some(self.response(replica.engine(), events, after));
            }
            yield_now().await;
        }
    }
}

/// The result of waiting for a replica's next commits.
pub(crate) enum NextCommits {
    /// The next commits. There are none if the deadline has passed.
    Commits(Vec<Change>),
    /// The next commit is no longer retained. Contains the oldest revision that is.
    Gone(Revision),
    /// The replica did not reach the starting revision before the deadline.
    Behind,
    Closed,
}

/// Waits until `until` for the commits of a replica that follow the revision `after`.
pub(crate) async fn next_commits(replica: &Replica, after: Revision, until: Instant) -> NextCommits {
    if after > replica.engine().revision()
        && timeout_at(until, replica.member.cluster().wait_visible(after)).await.is_err()
    {
        return NextCommits::Behind;
    }
    let polling = async {
        let mut watch = replica.engine().watch(Some(Revision(after.0 + 1)))?;
        poll_fn(|context| watch.poll_commits(context, COMMITS_AT_ONCE)).await
    };
    match timeout_at(until, polling).await {
        Err(_) => NextCommits::Commits(Vec::new()),
        Ok(Ok(commits)) if commits.is_empty() => NextCommits::Closed,
        Ok(Ok(commits)) => NextCommits::Commits(commits),
        Ok(Err(gone)) => NextCommits::Gone(gone.oldest),
    }
}

impl Commits {
    fn response(&self, engine: &Engine, events: Vec<(u64, ByteVec)>, after: Revision) -> Polled {
        let timelines = self.requested_timelines(engine);
        match self.as_import {
            Some(_) => Polled::Records(events, after.0, timelines),
            None => Polled::Events(events, after.0, timelines),
        }
    }

    fn gone(&self, engine: &Engine, oldest: Revision) -> Polled {
        Polled::Gone(oldest.0, self.requested_timelines(engine))
    }

    fn requested_timelines(&self, engine: &Engine) -> Option<Vec<(u64, u32)>> {
        self.timelines.map(|_| engine.timelines_from(Revision(self.after)).0)
    }

    fn filter(&self) -> Filter<'_> {
        if self.is_prefix { Filter::Prefix(self.key.0.borrow()) } else { Filter::Key(self.key.0.borrow()) }
    }

    /// Returns the total length of the strings that a commit's event has whole, but the commit itself does not.
    fn whole_string_bytes(&self, engine: &Engine, commit: &Change) -> usize {
        let filter = self.filter();
        let mut cursor = EffectCursor::default();
        let effects = std::iter::from_fn(|| commit.next_effect(&mut cursor, |key| filter.matches(key)));
        effects
            .filter(Effect::is_partial_string)
            .filter_map(|partial| engine.whole_string_len(&partial, commit.revision()))
            .sum()
    }

    /// Formats a commit as a watch event, which is empty if no change matches the filter. Returns `None` if the event needs a
    /// version of a string that is no longer available.
    fn event(&self, engine: &Engine, commit: &Change) -> Option<Vec<u8>> {
        let filter = self.filter();
        let etag = Etag { epoch: engine.epoch(), revision: commit.revision() };
        let mut text = CommitEncoder::new(etag, self.base64)
            .with_import_format(self.as_import.is_some())
            .in_partition(self.partition);

        let mut cursor = EffectCursor::default();
        let mut event = Vec::new();
        while let Some(mut effect) = commit.next_effect(&mut cursor, |key| filter.matches(key)) {
            if self.as_import.is_none() && !filter.has_database_of(&effect) {
                continue;
            }
            if effect.is_partial_string() {
                effect = engine.whole_string(&effect, commit.revision())?;
            }
            while !text.write(&effect, &mut event) {}
        }
        text.end(&mut event);
        Some(event)
    }
}

/// The revision of a partition's initial commit, which changes no key and is not retained for watches.
const FIRST_COMMIT: Revision = Revision(1);

/// A watch of one or all partitions.
pub struct MergedWatch {
    store: Rc<Partitioned>,
    /// The request for the first partition, used as the template for the others.
    request: Commits,
    pub partitions: Range<u16>,
    /// The last revision that the watch has passed in each of `partitions`.
    pub event_id: EventId,
}

/// The result of [`MergedWatch::poll`], and the claims that cover its memory.
type ClaimedPoll = (Result<Polled, StoreError>, Option<Arc<Claims>>);

impl MergedWatch {
    /// Starts an authorized watch. `resumed` returns the position to resume from, given the number of partitions.
    pub async fn begin(
        store: &Rc<Partitioned>,
        Watch { filter, from, base64, as_import, reports_gaps, .. }: Watch<'_>,
        resumed: impl FnOnce(usize) -> Result<Option<EventId>, StoreError>,
    ) -> Result<MergedWatch, StoreError> {
        let (partitions, is_prefix, key) = match filter.into_owned() {
            Filter::Prefix(prefix) => (store.node.spanned_by(&prefix), true, prefix),
            Filter::Key(key) => {
                let partition = store.node.partitions.of(key.as_bytes());
                (partition..partition + 1, false, key)
            }
        };
        let seen = match (resumed(partitions.len())?, from) {
            (None, Some(Revision(2..))) if partitions.len() > 1 => return Err(StoreError::WatchAcrossPartitions),
            (None, Some(from)) => Some(EventId(vec![Revision(from.0.saturating_sub(1)).into(); partitions.len()])),
            (seen, _) => seen,
        };
        let request = Commits {
            partition: partitions.start,
            after: 0,
            key: WireKey(key),
            is_prefix,
            base64,
            waits: false,
            all_types: Some(true),
            as_import: as_import.then_some(true),
            timelines: Some(true),
        };
        let start = |(index, partition)| {
            let seen = seen.as_ref().map(|seen: &EventId| seen.0[index]);
            start_of(store, Commits { partition, ..request.clone() }, seen, reports_gaps)
        };
        let starts = try_join_all(partitions.clone().enumerate().map(start)).await?;

        // A fork of any partition has failed the watch by now, so a gap in another partition cannot hide it.
        let mut event_id = EventId(Vec::with_capacity(starts.len()));
        for (partition, start) in partitions.clone().zip(starts) {
            event_id
                .0
                .push(start.map_err(|gone| StoreError::CommitsNotKept(gone.to_string()).in_partition(partition))?);
        }
        Ok(MergedWatch { store: Rc::clone(store), request: Commits { waits: true, ..request }, partitions, event_id })
    }

    /// Returns whether the watch sends records for an import.
    pub fn is_for_import(&self) -> bool {
        self.request.as_import.is_some()
    }

    /// Returns the current position in each partition.
    pub fn revisions(&self) -> Revisions {
        Revisions(self.partitions.clone().zip(self.event_id.0.iter().map(|position| position.revision)).collect())
    }

    /// Returns a future that waits for the next commits of the partition with this index in `partitions`, within the client's
    /// budget. With `syncs`, it also applies every token revocation that precedes those commits.
    pub fn poll(&self, index: usize, account: &Arc<Account>, syncs: bool) -> LocalBoxFuture<'static, ClaimedPoll> {
        let request = Commits {
            partition: self.partitions.start + index as u16,
            after: self.event_id.0[index].revision.0,
            ..self.request.clone()
        };
        let store = Rc::clone(&self.store);
        let account = Arc::clone(account);

        Box::pin(async move {
            let polling = async || poll_replicas(&store, &request).await;
            let (polled, claims) = match account.bounded(polling).await {
                Ok((polled, claims)) => (polled, Some(claims)),
                // A watch cannot skip a commit.
                Err(_) => (polling().await, None),
            };
            if syncs && matches!(&polled, Ok(Polled::Events(events, ..)) if !events.is_empty()) {
                store.nodes.sync().await;
            }
            (polled, claims)
        })
    }
}

/// Returns the position after which a watch starts in one partition: `seen`, or else the latest revision.
fn start_of(
    store: &Rc<Partitioned>,
    request: Commits,
    seen: Option<WatchPosition>,
    reports_gaps: bool,
) -> LocalBoxFuture<'_, Result<Result<WatchPosition, NotRetained>, StoreError>> {
    Box::pin(async move {
        let partition = request.partition;
        let newest = Revision(store.call(partition, &Newest).await?);
        let revision = seen.map_or(newest, |seen| seen.revision.max(FIRST_COMMIT));
        let seen_timeline = seen.and_then(|seen| seen.timeline);
        let gone = |oldest| NotRetained { wanted: Revision(revision.0.saturating_add(1)), oldest, newest };

        if revision > newest {
            return Ok(Err(gone(newest)));
        }

        let polled = poll_replicas(store, &Commits { after: revision.0, ..request.clone() }).await?;
        let (oldest, timelines) = match polled {
            Polled::Events(.., timelines) | Polled::Records(.., timelines) => (None, timelines),
            // The watch's first poll finds the same gap, and reports it.
            Polled::Gone(..) if reports_gaps => (None, None),
            Polled::Gone(oldest, timelines) => (Some(Revision(oldest)), timelines),
        };

        let timelines = Timelines(timelines.unwrap_or_default());
        if seen_timeline.is_some_and(|id| timelines.has_forked(revision, id)) {
            return Err(StoreError::forked(revision).in_partition(partition));
        }
        if let Some(oldest) = oldest {
            return Ok(Err(gone(oldest)));
        }
        Ok(Ok(WatchPosition { revision, timeline: timelines.id_at(revision) }))
    })
}

/// Polls a partition for its next commits. Reports them as lost only if no replica has them, because a newly copied replica
/// has no earlier commits.
async fn poll_replicas(store: &Rc<Partitioned>, request: &Commits) -> Result<Polled, StoreError> {
    let (mut oldest, timelines) = match store.try_call(request.partition, request).await? {
        Polled::Gone(oldest, timelines) => (oldest, timelines),
        events => return Ok(events.into_events()),
    };

    let request = Commits { waits: false, ..request.clone() };
    for (_, polled) in store.call_all_nodes(&request, async |at| request.run(at).await).await {
        match polled {
            Polled::Gone(node_oldest, _) => oldest = oldest.min(node_oldest),
            events => return Ok(events.into_events()),
        }
    }
    Ok(Polled::Gone(oldest, timelines))
}
