//! Implements the atomic commit protocol's store interface for a replica: reading keys for a coordinator, and
//! committing a change together with its protocol records.

use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvd_engine::{EffectCursor, Engine, Worker, Writer};
use kvd_rest::reads::Reads;
use kvd_two_phase::cbor::WireKey;
use kvd_two_phase::{
    Applied, Change, Credit, KeyRequest, NotCommitted, ReadResult, ReadVersions, RecordUpdates, Rejection, Store,
};
use kvd_types::{Database, Effect, Error, Key, Reason, Revision};
use tokio::time::timeout;

use super::allowance::reserve_for_sending;
use super::read_set::{content_type, kind, to_read_result};
use crate::blocking;
use crate::context::Receipt;
use crate::error::StoreError;
use crate::local::delete_prefix::delete_prefix;
use crate::partitioned::router::Served;
use crate::partitioned::rpc::RpcTarget;

/// Work on more keys than this runs on a blocking thread, so that it does not stall the worker's connections.
const BRIEF_KEYS_MAX: usize = 512;

/// The amount of commit data searched to validate that absent keys stayed absent. Beyond this, the keys are assumed to
/// have changed.
const SEARCHED_BYTES_MAX: u64 = 1 << 20;

/// How long to wait for a commit to reach the watch feed, which happens just after it becomes visible.
const FEED_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub(crate) struct ReplicaStore {
    served: Rc<Served>,
    /// The leadership ID, or `None` for a local read.
    leadership: Option<u64>,
}

impl ReplicaStore {
    pub(crate) fn new(served: Rc<Served>, leadership: Option<u64>) -> ReplicaStore {
        ReplicaStore { served, leadership }
    }

    fn engine(&self) -> &Engine {
        self.served.replica.engine()
    }

    /// Runs `work` inline, or on a blocking thread if it involves many keys or has to wait.
    async fn work<T: Send + 'static>(
        &self,
        keys: usize,
        work: impl FnMut(&Engine, &mut Worker) -> Result<T, Error> + Send + 'static,
    ) -> Result<Result<T, Error>, Rejection> {
        self.served.handle.local.run(keys > BRIEF_KEYS_MAX, work).await.map_err(Rejection::from)
    }

    /// Returns whether none of these keys was written after `from`, up to and including `to`.
    async fn are_untouched(&self, keys: &[&[u8]], from: Revision, to: Revision) -> Option<bool> {
        let mut watch = self.engine().watch(Some(Revision(from.0 + 1))).ok()?;
        let mut bytes = 0;
        while watch.position() < to {
            let commits = timeout(FEED_TIMEOUT, poll_fn(|context| watch.poll_commits(context, 64))).await.ok()?.ok()?;
            watch.advance_past(commits.last()?.revision());
            for commit in commits {
                bytes += commit.bytes();
                let is_wanted = |key: &[u8]| keys.binary_search(&key).is_ok();
                if bytes > SEARCHED_BYTES_MAX || commit.next_effect(&mut EffectCursor::default(), is_wanted).is_some() {
                    return Some(false);
                }
            }
        }
        Some(true)
    }
}

impl Store for ReplicaStore {
    async fn read(&self, want: &KeyRequest, is_held: bool) -> Result<ReadResult, Rejection> {
        let handle = &self.served.handle;
        let limits = self.served.replica.storage.limits.clone();
        if is_held && !want.is_whole {
            handle.wait_for_clock().await;
        }

        let _charge = reserve_for_sending(want)?;
        let want = want.clone();
        let has_time = !handle.is_clock_paused() || self.engine().has_expiries();
        let reading = self.work(want.keys.len(), move |engine, worker| {
            // Reserve capacity before reading, because reserving may evict keys.
            let reserve_bytes = if is_held { engine.ensure_capacity(worker, want.reserve_bytes)? } else { 0 };
            let overdraft = if is_held { engine.overdraft(worker) } else { None };
            let keeps_history = engine.history_versions() > 0;
            let mut credit = overdraft.map(|overdraft| Credit { value_lens: Vec::new(), keeps_history, overdraft });

            // Read the time before the keys, so that no key found has expired at that time.
            let (revision, now) =
                if is_held { (engine.last(), engine.now()) } else { (engine.revision(), engine.readers_now()) };
            let read = |key: &Key<'_>| {
                let entry = engine.look(worker, key, is_held);
                if let Some(credit) = &mut credit {
                    credit.value_lens.push(entry.as_ref().map(|entry| entry.size() as u64));
                }
                Ok(entry)
            };
            let found = to_read_result(&want, read, &limits, now)?;

            Ok(ReadResult {
                revision: revision.0,
                now_ms: has_time.then(|| now.wall_ms()),
                available_bytes: reserve_bytes,
                credit,
                read_only: is_held.then(|| engine.read_only()).flatten().map(|mode| mode.encode()),
                ..found
            })
        });
        reading.await?.map_err(|error: Error| StoreError::from(error).into())
    }

    async fn unchanged_at(&self, seen: &ReadVersions) -> Option<u64> {
        let keys = seen.keys.clone();
        let before = self.engine().revision();
        let comparing = self.work(keys.len(), move |engine, worker| {
            let mut look = |key: &Key<'_>| engine.look(worker, key, false).map(|entry| entry.revision.0);
            Ok(keys.iter().all(|(WireKey(key), revision)| look(key) == *revision).then(|| engine.revision()))
        });
        let after = comparing.await.ok()?.ok()??;

        let mut absent: Vec<&[u8]> =
            seen.keys.iter().filter(|(_, at)| at.is_none()).map(|(key, _)| key.0.as_bytes()).collect();
        absent.sort_unstable();
        let is_known = absent.is_empty() || after.0 == seen.revision;
        (is_known || self.are_untouched(&absent, Revision(seen.revision), after).await?).then_some(before.0)
    }

    async fn commit(&self, change: Option<&Change>, marks: RecordUpdates) -> Result<Applied, NotCommitted> {
        let replica = &self.served.replica;
        let cluster = self.served.replica.member.cluster();
        let _admitted = replica.admit(RpcTarget::Leader).await;
        let _leadership =
            self.leadership.and_then(|leadership| cluster.leadership_guard(leadership)).ok_or(NotCommitted::Deposed)?;

        let mut effects = Vec::new();
        let mut deleted = 0;
        match change {
            None => {}
            Some(Change::Keys(keys)) => effects.extend(keys.iter().map(|(WireKey(key), value)| match value {
                Some(value) if value.kind.is_some() => {
                    let kind = kind(value).expect("the value has a type");
                    Effect::Patch {
                        key: key.clone(),
                        kind,
                        base: None,
                        edits: Bytes::new(),
                        expires_at_ms: value.expires_at_ms,
                    }
                }
                Some(value) => Effect::Put {
                    key: key.clone(),
                    value: value.bytes.clone(),
                    content_type: content_type(value),
                    expires_at_ms: value.expires_at_ms,
                },
                None => Effect::Delete { key: key.clone(), reason: Reason::Asked },
            })),
            Some(Change::Clear(numbers)) => {
                effects.extend(numbers.iter().copied().filter_map(Database::new).map(Effect::Clear))
            }
            Some(Change::DeletePrefix(WireKey(prefix))) => {
                let prefix = prefix.clone();
                let engine = self.engine().clone();
                let deleting = blocking::run(move |_| delete_prefix(&engine, &prefix, &Writer::Store));
                let deletion = deleting.await.map_err(|error| NotCommitted::Refused(error.into()))?;
                // If the deletion failed, the prepared lock stays in place, so no client sees the partial result. The
                // primary partition will resend the message that releases the lock.
                deletion.failure.map_or(Ok(()), |error| Err(NotCommitted::Refused(error.into())))?;
                deleted = deletion.deleted;
            }
        }

        let mark =
            (!marks.is_empty()).then(|| minicbor::to_vec(&marks).expect("writing to memory cannot fail")).map(Arc::new);
        // A decision contains the values of all partitions, so its copy must not stay until the commit has been replicated.
        drop(marks);

        let committing = self.work(effects.len(), move |engine, worker| {
            engine.commit_marked(worker, &effects, mark.clone()).map(|cleared| (cleared, worker.position()))
        });
        match committing.await.map_err(|_| NotCommitted::Unknown)? {
            Ok((cleared, position)) => {
                self.engine().reached(position).await.map_err(|_| NotCommitted::Unknown)?;
                Ok(Applied { revision: position.revision().0, deleted: deleted + cleared })
            }
            // This replica has become a follower, and nothing was committed.
            Err(Error::OutcomeUnknown | Error::NotLeader | Error::Closed) => Err(NotCommitted::Deposed),
            Err(error) => Err(NotCommitted::Refused(StoreError::from(error).into())),
        }
    }

    async fn confirm(&self) -> bool {
        let receipt = Receipt::new(self.leadership, Reads::Linearizable);
        self.engine().reached(self.engine().newest_position()).await.is_ok()
            && self.served.handle.barrier(receipt).await.is_ok()
    }
}
