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
use crate::footprint::LockSet;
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
    async fn read(&self, want: &KeyRequest, is_held: bool) -> Result<ReadResult, Rejection>;

    /// Returns the current revision, or `None` if any key changed since it was read. Creating and then deleting a key
    /// counts as a change.
    async fn unchanged_at(&self, seen: &ReadVersions) -> Option<u64>;

    /// Commits a change together with transaction records, and waits for a quorum. Must not fail because of the memory
    /// limit.
    async fn commit(&self, change: Option<&Change>, marks: RecordUpdates) -> Result<Applied, NotCommitted>;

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
    pub ledger: Arc<ParticipantState>,
    /// The partition's store. It must belong to the same leadership term as `participant_state`.
    pub store: S,
    /// The transport that reaches the leader of every partition, including this partition.
    pub network: N,
}

/// A guard that aborts an attempt if its ID is never returned to the coordinator.
struct AbortGuard<'l>(&'l ParticipantState, Option<AttemptId>);

impl Drop for AbortGuard<'_> {
    fn drop(&mut self) {
        self.1.into_iter().for_each(|name| self.0.drop_attempt(name));
    }
}

impl<S: Store, N: Network> Leader<S, N> {
    /// Handles a message. Returns `None` if nothing was done and the message may be sent to another leader.
    pub async fn handle(self, message: Message) -> Option<Response> {
        let task = match message {
            Message::Prepare(name, age, want) => spawn_local(self.prepare(name, age, want)),
            Message::Decide(name, own, others, waits) => {
                if !self.ledger.begin_deciding(name) {
                    return Some(Response::RetryLater);
                }
                let task = spawn_local(self.decide(name, own, others, waits));
                failpoint!(AnswerBeforeDecision, return Some(Response::Decided(PerPartition::new())));
                task
            }
            Message::Release(name, change) => spawn_local(async move { self.release(name, &change).await }),
            Message::Begin(age, want, lease, patience) => return self.begin(age, &want, lease, patience).await,
            Message::Renew(name) => {
                self.ledger.renew(name, false);
                return Some(Response::Over);
            }
            Message::Drop(name) => {
                self.ledger.drop_attempt(name);
                return Some(Response::Over);
            }
            Message::QueryStatus(name, partition) if self.ledger.needs(name, partition) => {
                return Some(Response::RetryLater);
            }
            // Confirm leadership first, because a newer leader may have started the attempt.
            Message::QueryStatus(..) => {
                return (failpoint!(DeposedSaysDrop) || self.store.confirm().await).then_some(Response::Over);
            }
            Message::Read(want) => {
                let _pass = self.latch(want.footprint()).await?;
                return Some(self.store.read(&want, false).await.map_or_else(Response::Refused, Response::Found));
            }
            Message::Validate(seen) => return self.check(&seen).await,
        };
        task.await.unwrap_or(Some(Response::Unknown))
    }

    /// Resumes work left unfinished by a lost message, a failed coordinator or a previous leader.
    pub fn maintain(&self) {
        let Due { asks, releases, has_erased } = self.ledger.take_due();
        for name in asks {
            let Leader { ledger, network, .. } = self.clone();
            spawn_local(async move {
                match network.call(name.primary, Message::QueryStatus(name, ledger.partition)).await {
                    Ok(Response::Over) => ledger.drop_attempt(name),
                    _ => ledger.ask_again(name),
                }
            });
        }
        for (name, partition, change) in releases {
            let leader = self.clone();
            spawn_local(async move { leader.send_release(name, partition, change).await });
        }
        if has_erased {
            let leader = self.clone();
            // If the commit fails, a later call retries it.
            spawn_local(async move { leader.commit(None, RecordUpdates::new()).await.is_ok() });
        }
    }

    async fn begin(&self, age: Timestamp, want: &KeyRequest, lease: Duration, patience: Duration) -> Option<Response> {
        let count = self.ledger.ages.observe(age.count);
        let footprint = if failpoint!(HomeNotHeld) { LockSet::NONE } else { lock_set(want) };
        let (name, turn) = self.ledger.begin(age, footprint, lease);
        let mut unnamed = AbortGuard(&self.ledger, Some(name));
        match timeout(patience, turn).await {
            Ok(turn) => turn.ok()?,
            Err(_) => return Some(Response::RetryLater),
        }
        let found = match self.store.read(want, true).await {
            Ok(found) => found,
            Err(refusal) => return Some(Response::Refused(refusal)),
        };
        self.ledger.renew(name, true);
        unnamed.1 = None;
        Some(Response::Begun(name, ReadResult { count, ..found }))
    }

    /// Requests the locks before the future is first polled. Otherwise, a `Drop` message could overtake the request and
    /// leave the keys locked until the participant queries the primary.
    fn prepare(self, name: AttemptId, age: Timestamp, want: KeyRequest) -> impl Future<Output = Option<Response>> {
        let (count, footprint) = (self.ledger.ages.observe(age.count), lock_set(&want));
        let marks = Record::PreparedLock(name).put(&(age, &footprint));
        let turn = self.ledger.prepare(name, age, footprint);
        async move {
            if let Some(turn) = turn
                && turn.await.is_err()
            {
                return Some(Response::RetryLater);
            }
            self.log_prepare(name, marks, &want, count).await
        }
    }

    async fn log_prepare(
        &self,
        name: AttemptId,
        marks: RecordUpdates,
        want: &KeyRequest,
        count: u64,
    ) -> Option<Response> {
        let answer = match self.commit(None, marks).await {
            Ok(_) if !self.ledger.logged(name) => Response::RetryLater,
            Ok(_) => match self.store.read(want, true).await {
                Ok(found) => return Some(Response::Found(ReadResult { count, ..found })),
                Err(refusal) => Response::Refused(refusal),
            },
            Err(NotCommitted::Refused(refusal)) => Response::Refused(refusal),
            Err(NotCommitted::Deposed | NotCommitted::Unknown) => Response::RetryLater,
        };
        self.ledger.drop_attempt(name);
        Some(answer)
    }

    async fn decide(
        self,
        name: AttemptId,
        own: Option<Change>,
        others: PerPartition<Change>,
        waits: bool,
    ) -> Option<Response> {
        let committed = match (&own, others.is_empty()) {
            // The attempt is still active, so all its keys were locked at the same time.
            (None, true) if self.store.confirm().await => Ok(Applied::default()),
            (None, true) => Err(NotCommitted::Deposed),
            (_, true) => self.commit(own.as_ref(), RecordUpdates::new()).await,
            (_, false) => self.commit(own.as_ref(), Record::Decision(name).put(&others)).await,
        };
        let applied = match committed {
            Ok(applied) => applied,
            // Keep the attempt active, because only the next leader can know whether it aborted.
            Err(NotCommitted::Unknown) => return Some(Response::Unknown),
            Err(failed) => {
                self.ledger.drop_attempt(name);
                return Some(if let NotCommitted::Refused(why) = failed {
                    Response::Refused(why)
                } else {
                    Response::RetryLater
                });
            }
        };
        self.ledger.decided(name, others.clone());
        let mut all = PerPartition::from_iter(own.map(|_| (name.primary, applied)));
        let releasing = spawn_local(async move {
            let one = async |(partition, change)| Some((partition, self.send_release(name, partition, change).await?));
            join_all(others.into_iter().map(one)).await
        });
        if waits {
            all.extend(releasing.await.into_iter().flatten().flatten());
        }
        Some(Response::Decided(all))
    }

    /// Sends one `Release` from the primary to a participant, without retrying.
    async fn send_release(&self, name: AttemptId, partition: u16, change: Change) -> Option<Applied> {
        let answer = self.network.call(partition, Message::Release(name, change)).await;
        self.ledger.release_ended(name, partition, matches!(answer, Ok(Response::Applied(_) | Response::Over)));
        if let Ok(Response::Applied(applied)) = answer { Some(applied) } else { None }
    }

    async fn release(&self, name: AttemptId, change: &Change) -> Option<Response> {
        match self.ledger.begin_release(name) {
            Some(true) => {}
            Some(false) => return Some(Response::RetryLater),
            // Confirm leadership first, because a newer leader may have granted the lock.
            None => {
                return (failpoint!(DeposedSaysReleased) || self.store.confirm().await).then_some(Response::Over);
            }
        }
        let committed = self.commit(Some(change), Record::PreparedLock(name).erase()).await;
        self.ledger.end_release(name, committed.is_ok());
        match committed {
            Ok(applied) => Some(Response::Applied(applied)),
            Err(NotCommitted::Refused(refusal)) => Some(Response::Refused(refusal)),
            // `Release` is idempotent, so the sender can retry it.
            Err(NotCommitted::Deposed | NotCommitted::Unknown) => None,
        }
    }

    async fn check(&self, seen: &ReadVersions) -> Option<Response> {
        let keys = seen.keys.keys().map(|key| &key.0).filter(|_| !failpoint!(CheckPassesHolds));
        let pass = self.latch(LockSet::of(keys)).await?;
        let Some(revision) = self.store.unchanged_at(seen).await else { return Some(Response::RetryLater) };
        drop(pass);
        self.store.confirm().await.then_some(Response::Applied(Applied { revision, deleted: 0 }))
    }

    async fn latch(&self, footprint: LockSet) -> Option<LatchGuard> {
        timeout(READ_TIMEOUT, self.ledger.latch(footprint)).await.ok()?
    }

    /// Commits a change, and deletes obsolete transaction records in the same commit.
    async fn commit(&self, change: Option<&Change>, marks: RecordUpdates) -> Result<Applied, NotCommitted> {
        let erased = self.ledger.take_erased();
        let committed = self.store.commit(change, erased.clone().into_iter().chain(marks).collect()).await;
        if committed.is_err() {
            self.ledger.erase_later(erased);
        }
        committed
    }
}

fn lock_set(want: &KeyRequest) -> LockSet {
    if failpoint!(ComparedNotHeld) && want.has_values() { LockSet::NONE } else { want.footprint() }
}
