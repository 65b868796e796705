//! The participant side of two-phase commit: a partition leader's message handlers and background recovery.
//!
//! Handlers that commit run in their own task, so they finish even if the caller is cancelled.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kvd_failpoints::failpoint;
use tokio::task::spawn_local;
use tokio::time::timeout;

use crate::age::Timestamp;
use crate::lock_set::LockSet;
use crate::message::{
    Applied, AttemptId, Change, KeyRequest, Message, Network, PerPartition, ReadResult, ReadVersions, Rejection,
    Response,
};
use crate::participant_state::{Due, LatchGuard, ParticipantState};
use crate::record::{Record, RecordUpdates};

/// How often a leader must call [`Leader::maintain`].
pub const MAINTENANCE_PERIOD: Duration = Duration::from_millis(100);

/// How long a read waits for prepared locks before its sender looks up the leader again.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// A partition's store and Raft log during one leadership period.
pub trait Store: Clone + 'static {
    /// Reads keys. If `is_held` is set, reads the latest commits, including those not yet visible to readers.
    async fn read(&self, request: &KeyRequest, is_held: bool) -> Result<ReadResult, Rejection>;

    /// Returns the current revision, or `None` if any key changed since it was read. Creating and then deleting a key
    /// counts as a change.
    async fn unchanged_at(&self, seen: &ReadVersions) -> Option<u64>;

    /// Commits a change together with transaction records, and waits for a quorum. Must not fail because of the memory
    /// limit.
    async fn commit(&self, change: Option<&Change>, updates: RecordUpdates) -> Result<Applied, NotCommitted>;

    /// Returns whether a quorum has all commits so far and confirms that this member is still the leader.
    async fn confirm(&self) -> bool;
}

/// The reason why a commit was not acknowledged.
#[derive(Debug)]
pub enum NotCommitted {
    /// The store rejected the commit. Nothing was changed.
    Refused(Rejection),
    /// Leadership was lost before the commit. Nothing was changed.
    Deposed,
    /// Leadership was lost during the commit, so the next leader may or may not have it.
    Unknown,
}

/// A single-threaded handle to a partition's leader.
#[derive(Clone)]
pub struct Leader<S, N> {
    pub participant: Arc<ParticipantState>,
    /// The partition's store. It must belong to the same leadership period as `participant`.
    pub store: S,
    /// The transport that reaches the leader of every partition, including this partition.
    pub network: N,
}

/// A guard that aborts an attempt if its ID is never returned to the coordinator.
struct AbortGuard<'l>(&'l ParticipantState, Option<AttemptId>);

impl Drop for AbortGuard<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.1 {
            self.0.drop_attempt(id);
        }
    }
}

impl<S: Store, N: Network> Leader<S, N> {
    /// Handles a message. Returns `None` if nothing was done and the message may be sent to another leader.
    pub async fn handle(self, message: Message) -> Option<Response> {
        let task = match message {
            Message::Prepare(id, age, request) => spawn_local(self.prepare(id, age, request)),
            Message::Decide(id, primary_change, others, waits) => {
                if !self.participant.begin_deciding(id) {
                    return Some(Response::RetryLater);
                }
                let task = spawn_local(self.decide(id, primary_change, others, waits));
                failpoint!(AnswerBeforeDecision, return Some(Response::Decided(PerPartition::new())));
                task
            }
            Message::Release(id, change) => spawn_local(async move { self.release(id, &change).await }),
            Message::Begin(age, request, lease, lock_timeout) => {
                return self.begin(age, &request, lease, lock_timeout).await;
            }
            Message::Renew(id) => {
                self.participant.renew(id, false);
                return Some(Response::Over);
            }
            Message::Drop(id) => {
                self.participant.drop_attempt(id);
                return Some(Response::Over);
            }
            Message::QueryStatus(id, partition) if self.participant.needs(id, partition) => {
                return Some(Response::RetryLater);
            }
            // Confirm leadership first, because a newer leader may have started the attempt.
            Message::QueryStatus(..) => {
                return (failpoint!(DeposedSaysDrop) || self.store.confirm().await).then_some(Response::Over);
            }
            Message::Read(request) => {
                let _latch = self.latch(request.lock_set()).await?;
                return Some(self.store.read(&request, false).await.map_or_else(Response::Refused, Response::Found));
            }
            Message::Validate(seen) => return self.check(&seen).await,
        };

        task.await.unwrap_or(Some(Response::Unknown))
    }

    /// Resumes work left unfinished by a lost message, a failed coordinator or a previous leader.
    pub fn maintain(&self) {
        let Due { asks, releases, has_erased } = self.participant.take_due();
        for id in asks {
            let Leader { participant, network, .. } = self.clone();
            spawn_local(async move {
                match network.call(id.primary, Message::QueryStatus(id, participant.partition)).await {
                    Ok(Response::Over) => participant.drop_attempt(id),
                    _ => participant.ask_again(id),
                }
            });
        }

        for (id, partition, change) in releases {
            let leader = self.clone();
            spawn_local(async move { leader.send_release(id, partition, change).await });
        }

        if has_erased {
            let leader = self.clone();
            // If the commit fails, a later call retries it.
            spawn_local(async move { leader.commit(None, RecordUpdates::new()).await.is_ok() });
        }
    }

    async fn begin(
        &self,
        age: Timestamp,
        request: &KeyRequest,
        lease: Duration,
        lock_timeout: Duration,
    ) -> Option<Response> {
        let count = self.participant.clock.observe(age.count);
        let locks = if failpoint!(PrimaryNotLocked) { LockSet::NONE } else { lock_set(request) };
        let (id, granted) = self.participant.begin(age, locks, lease);
        let mut abort_guard = AbortGuard(&self.participant, Some(id));
        match timeout(lock_timeout, granted).await {
            Ok(granted) => granted.ok()?,
            Err(_) => return Some(Response::RetryLater),
        }

        let found = match self.store.read(request, true).await {
            Ok(found) => found,
            Err(rejection) => return Some(Response::Refused(rejection)),
        };

        self.participant.renew(id, true);
        abort_guard.1 = None;
        Some(Response::Begun(id, ReadResult { count, ..found }))
    }

    /// Requests the locks before the future is first polled. Otherwise, a `Drop` message could overtake the request and
    /// leave the keys locked until the participant queries the primary.
    fn prepare(self, id: AttemptId, age: Timestamp, request: KeyRequest) -> impl Future<Output = Option<Response>> {
        let count = self.participant.clock.observe(age.count);
        let locks = lock_set(&request);
        let updates = Record::PreparedLock(id).put(&(age, &locks));
        let granted = self.participant.prepare(id, age, locks);
        async move {
            if let Some(granted) = granted
                && granted.await.is_err()
            {
                return Some(Response::RetryLater);
            }
            self.log_prepare(id, updates, &request, count).await
        }
    }

    async fn log_prepare(
        &self,
        id: AttemptId,
        updates: RecordUpdates,
        request: &KeyRequest,
        count: u64,
    ) -> Option<Response> {
        let response = match self.commit(None, updates).await {
            Ok(_) if !self.participant.logged(id) => Response::RetryLater,
            Ok(_) => match self.store.read(request, true).await {
                Ok(found) => return Some(Response::Found(ReadResult { count, ..found })),
                Err(rejection) => Response::Refused(rejection),
            },
            Err(NotCommitted::Refused(rejection)) => Response::Refused(rejection),
            Err(NotCommitted::Deposed | NotCommitted::Unknown) => Response::RetryLater,
        };

        self.participant.drop_attempt(id);
        Some(response)
    }

    async fn decide(
        self,
        id: AttemptId,
        primary_change: Option<Change>,
        others: PerPartition<Change>,
        waits: bool,
    ) -> Option<Response> {
        let committed = match (&primary_change, others.is_empty()) {
            // The attempt is still active, so all its keys were locked at the same time.
            (None, true) if self.store.confirm().await => Ok(Applied::default()),
            (None, true) => Err(NotCommitted::Deposed),
            (_, true) => self.commit(primary_change.as_ref(), RecordUpdates::new()).await,
            (_, false) => self.commit(primary_change.as_ref(), Record::Decision(id).put(&others)).await,
        };

        let applied = match committed {
            Ok(applied) => applied,
            // Keep the attempt active, because only the next leader can know whether it aborted.
            Err(NotCommitted::Unknown) => return Some(Response::Unknown),
            Err(failed) => {
                self.participant.drop_attempt(id);
                return Some(if let NotCommitted::Refused(rejection) = failed {
                    Response::Refused(rejection)
                } else {
                    Response::RetryLater
                });
            }
        };

        self.participant.decided(id, others.clone());
        let mut applied_by_partition = PerPartition::from_iter(primary_change.map(|_| (id.primary, applied)));
        let releasing = spawn_local(async move {
            let release =
                async |(partition, change)| Some((partition, self.send_release(id, partition, change).await?));
            join_all(others.into_iter().map(release)).await
        });

        if waits {
            applied_by_partition.extend(releasing.await.into_iter().flatten().flatten());
        }
        Some(Response::Decided(applied_by_partition))
    }

    /// Sends one `Release` from the primary to a participant, without retrying.
    async fn send_release(&self, id: AttemptId, partition: u16, change: Change) -> Option<Applied> {
        let response = self.network.call(partition, Message::Release(id, change)).await;
        self.participant.release_ended(id, partition, matches!(response, Ok(Response::Applied(_) | Response::Over)));
        if let Ok(Response::Applied(applied)) = response { Some(applied) } else { None }
    }

    async fn release(&self, id: AttemptId, change: &Change) -> Option<Response> {
        match self.participant.begin_release(id) {
            Some(true) => {}
            Some(false) => return Some(Response::RetryLater),
            // Confirm leadership first, because a newer leader may have granted the lock.
            None => {
                return (failpoint!(DeposedSaysReleased) || self.store.confirm().await).then_some(Response::Over);
            }
        }

        let committed = self.commit(Some(change), Record::PreparedLock(id).erase()).await;
        self.participant.end_release(id, committed.is_ok());
        match committed {
            Ok(applied) => Some(Response::Applied(applied)),
            Err(NotCommitted::Refused(rejection)) => Some(Response::Refused(rejection)),
            // `Release` is idempotent, so the sender can retry it.
            Err(NotCommitted::Deposed | NotCommitted::Unknown) => None,
        }
    }

    async fn check(&self, seen: &ReadVersions) -> Option<Response> {
        let keys = seen.keys.keys().map(|key| &key.0);
        let locks = if failpoint!(CheckPassesHolds) { LockSet::NONE } else { LockSet::of(keys) };
        let latch = self.latch(locks).await?;
        let Some(revision) = self.store.unchanged_at(seen).await else { return Some(Response::RetryLater) };
        drop(latch);

        self.store.confirm().await.then_some(Response::Applied(Applied { revision, deleted: 0 }))
    }

    async fn latch(&self, locks: LockSet) -> Option<LatchGuard> {
        timeout(READ_TIMEOUT, self.participant.latch(locks)).await.ok()?
    }

    /// Commits a change, and deletes obsolete transaction records in the same commit.
    async fn commit(&self, change: Option<&Change>, updates: RecordUpdates) -> Result<Applied, NotCommitted> {
        let erased = self.participant.take_erased();
        let committed = self.store.commit(change, erased.clone().into_iter().chain(updates).collect()).await;
        if committed.is_err() {
            self.participant.erase_later(erased);
        }
        committed
    }
}

fn lock_set(request: &KeyRequest) -> LockSet {
    if failpoint!(ComparedNotHeld) && request.has_values() { LockSet::NONE } else { request.lock_set() }
}
