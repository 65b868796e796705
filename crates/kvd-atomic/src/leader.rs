//! The participant side of two-phase commit: a partition leader's message handlers and background recovery.
//!
//! Handlers that commit run in their own task, so they finish even if the caller is cancelled.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::task::spawn_local;
use tokio::time::timeout;

use crate::age::Age;
use crate::footprint::Footprint;
use crate::ledger::{Due, Ledger, Pass};
use crate::message::{Answer, Applied, Change, Found, Message, Name, Network, Parts, Refusal, Seen, Want};
use crate::planted::{self, Bug};
use crate::record::{Marks, Record};

/// How often a leader must call [`Leader::tend`].
pub const TEND_PERIOD: Duration = Duration::from_millis(100);

/// How long a read waits for prepared locks before its sender looks up the leader again.
const READ_PATIENCE: Duration = Duration::from_secs(1);

/// A partition's store and Raft log during one leadership.
pub trait Store: Clone + 'static {
    /// Reads keys. If `is_held` is set, reads the latest commits, including those not yet visible to readers.
    async fn read(&self, want: &Want, is_held: bool) -> Result<Found, Refusal>;

    /// Returns the current revision, or `None` if any key changed since it was read. Creating and then deleting a key
    /// counts as a change.
    async fn unchanged_at(&self, seen: &Seen) -> Option<u64>;

    /// Commits a change together with transaction records, and waits for a quorum. Must not fail because of the memory
    /// limit.
    async fn commit(&self, change: Option<&Change>, marks: Marks) -> Result<Applied, NotCommitted>;

    /// Returns whether a quorum has all commits so far and confirms that this member is still the leader.
    async fn confirm(&self) -> bool;
}

/// The reason why a commit was not acknowledged.
#[derive(Debug)]
pub enum NotCommitted {
    /// The store rejected the commit. Nothing was changed.
    Refused(Refusal),
    /// Leadership was lost before the commit. Nothing was changed.
    Deposed,
    /// Leadership was lost during the commit, so the next leader may or may not have it.
    Unknown,
}

/// A single-threaded handle to a partition's leader.
#[derive(Clone)]
pub struct Leader<S, N> {
    pub ledger: Arc<Ledger>,
    /// Must belong to the same leadership as `ledger`.
    pub store: S,
    /// Reaches the leader of every partition, including this one.
    pub network: N,
}

/// A guard that aborts an attempt if its ID is never returned to the coordinator.
struct Unnamed<'l>(&'l Ledger, Option<Name>);

impl Drop for Unnamed<'_> {
    fn drop(&mut self) {
        self.1.into_iter().for_each(|name| self.0.drop_attempt(name));
    }
}

impl<S: Store, N: Network> Leader<S, N> {
    /// Handles a message. Returns `None` if nothing was done and the message may be sent to another leader.
    pub async fn answer(self, message: Message) -> Option<Answer> {
        let task = match message {
            Message::Hold(name, age, want) => spawn_local(self.hold(name, age, want)),
            Message::Decide(name, own, others, waits) => {
                if !self.ledger.begin_deciding(name) {
                    return Some(Answer::NotNow);
                }
                let task = spawn_local(self.decide(name, own, others, waits));
                if planted::is(Bug::AnswerBeforeDecision) {
                    return Some(Answer::Decided(Parts::new()));
                }
                task
            }
            Message::Release(name, change) => spawn_local(async move { self.release(name, &change).await }),
            Message::Begin(age, want, lease, patience) => return self.begin(age, &want, lease, patience).await,
            Message::Renew(name) => {
                self.ledger.renew(name, false);
                return Some(Answer::Over);
            }
            Message::Drop(name) => {
                self.ledger.drop_attempt(name);
                return Some(Answer::Over);
            }
            Message::Ask(name, partition) if self.ledger.needs(name, partition) => return Some(Answer::NotNow),
            // Confirm leadership first, because a newer leader may have started the attempt.
            Message::Ask(..) => {
                return (planted::is(Bug::DeposedSaysDrop) || self.store.confirm().await).then_some(Answer::Over);
            }
            Message::Look(want) => {
                let _pass = self.pass(want.footprint()).await?;
                return Some(self.store.read(&want, false).await.map_or_else(Answer::Refused, Answer::Found));
            }
            Message::Check(seen) => return self.check(&seen).await,
        };
        task.await.unwrap_or(Some(Answer::Unknown))
    }

    /// Resumes work left unfinished by a lost message, a failed coordinator or a previous leader.
    pub fn tend(&self) {
        let Due { asks, releases, has_erased } = self.ledger.take_due();
        for name in asks {
            let Leader { ledger, network, .. } = self.clone();
            spawn_local(async move {
                match network.call(name.home, Message::Ask(name, ledger.partition)).await {
                    Ok(Answer::Over) => ledger.drop_attempt(name),
                    _ => ledger.ask_again(name),
                }
            });
        }
        for (name, partition, change) in releases {
            let leader = self.clone();
            spawn_local(async move { leader.have_released(name, partition, change).await });
        }
        if has_erased {
            let leader = self.clone();
            // If the commit fails, a later call retries it.
            spawn_local(async move { leader.commit(None, Marks::new()).await.is_ok() });
        }
    }

    async fn begin(&self, age: Age, want: &Want, lease: Duration, patience: Duration) -> Option<Answer> {
        let count = self.ledger.ages.saw(age.count);
        let footprint = if planted::is(Bug::HomeNotHeld) { Footprint::NONE } else { to_hold(want) };
        let (name, turn) = self.ledger.begin(age, footprint, lease);
        let mut unnamed = Unnamed(&self.ledger, Some(name));
        match timeout(patience, turn).await {
            Ok(turn) => turn.ok()?,
            Err(_) => return Some(Answer::NotNow),
        }
        let found = match self.store.read(want, true).await {
            Ok(found) => found,
            Err(refusal) => return Some(Answer::Refused(refusal)),
        };
        self.ledger.renew(name, true);
        unnamed.1 = None;
        Some(Answer::Begun(name, Found { count, ..found }))
    }

    /// Requests the locks before the future is first polled. Otherwise, a `Drop` message could overtake the request and
    /// leave the keys locked until the participant queries the primary.
    fn hold(self, name: Name, age: Age, want: Want) -> impl Future<Output = Option<Answer>> {
        let (count, footprint) = (self.ledger.ages.saw(age.count), to_hold(&want));
        let marks = Record::Hold(name).put(&(age, &footprint));
        let turn = self.ledger.hold(name, age, footprint);
        async move {
            if let Some(turn) = turn
                && turn.await.is_err()
            {
                return Some(Answer::NotNow);
            }
            self.log_hold(name, marks, &want, count).await
        }
    }

    async fn log_hold(&self, name: Name, marks: Marks, want: &Want, count: u64) -> Option<Answer> {
        let answer = match self.commit(None, marks).await {
            Ok(_) if !self.ledger.logged(name) => Answer::NotNow,
            Ok(_) => match self.store.read(want, true).await {
                Ok(found) => return Some(Answer::Found(Found { count, ..found })),
                Err(refusal) => Answer::Refused(refusal),
            },
            Err(NotCommitted::Refused(refusal)) => Answer::Refused(refusal),
            Err(NotCommitted::Deposed | NotCommitted::Unknown) => Answer::NotNow,
        };
        self.ledger.drop_attempt(name);
        Some(answer)
    }

    async fn decide(self, name: Name, own: Option<Change>, others: Parts<Change>, waits: bool) -> Option<Answer> {
        let committed = match (&own, others.is_empty()) {
            // The attempt is still active, so all its keys were locked at the same time.
            (None, true) if self.store.confirm().await => Ok(Applied::default()),
            (None, true) => Err(NotCommitted::Deposed),
            (_, true) => self.commit(own.as_ref(), Marks::new()).await,
            (_, false) => self.commit(own.as_ref(), Record::Decision(name).put(&others)).await,
        };
        let applied = match committed {
            Ok(applied) => applied,
            // Keep the attempt active, because only the next leader can know whether it aborted.
            Err(NotCommitted::Unknown) => return Some(Answer::Unknown),
            Err(failed) => {
                self.ledger.drop_attempt(name);
                return Some(if let NotCommitted::Refused(why) = failed {
                    Answer::Refused(why)
                } else {
                    Answer::NotNow
                });
            }
        };
        self.ledger.decided(name, others.clone());
        let mut all = Parts::from_iter(own.map(|_| (name.home, applied)));
        let releasing = spawn_local(async move {
            let one = async |(partition, change)| Some((partition, self.have_released(name, partition, change).await?));
            join_all(others.into_iter().map(one)).await
        });
        if waits {
            all.extend(releasing.await.into_iter().flatten().flatten());
        }
        Some(Answer::Decided(all))
    }

    /// Sends one `Release` from the primary to a participant, without retrying.
    async fn have_released(&self, name: Name, partition: u16, change: Change) -> Option<Applied> {
        let answer = self.network.call(partition, Message::Release(name, change)).await;
        self.ledger.release_ended(name, partition, matches!(answer, Ok(Answer::Applied(_) | Answer::Over)));
        if let Ok(Answer::Applied(applied)) = answer { Some(applied) } else { None }
    }

    async fn release(&self, name: Name, change: &Change) -> Option<Answer> {
        match self.ledger.begin_release(name) {
            Some(true) => {}
            Some(false) => return Some(Answer::NotNow),
            // Confirm leadership first, because a newer leader may have granted the lock.
            None => {
                return (planted::is(Bug::DeposedSaysReleased) || self.store.confirm().await).then_some(Answer::Over);
            }
        }
        let committed = self.commit(Some(change), Record::Hold(name).erase()).await;
        self.ledger.end_release(name, committed.is_ok());
        match committed {
            Ok(applied) => Some(Answer::Applied(applied)),
            Err(NotCommitted::Refused(refusal)) => Some(Answer::Refused(refusal)),
            // `Release` is idempotent, so the sender can retry it.
            Err(NotCommitted::Deposed | NotCommitted::Unknown) => None,
        }
    }

    async fn check(&self, seen: &Seen) -> Option<Answer> {
        let keys = seen.keys.keys().map(|key| &key.0).filter(|_| !planted::is(Bug::CheckPassesHolds));
        let pass = self.pass(Footprint::of(keys)).await?;
        let Some(revision) = self.store.unchanged_at(seen).await else { return Some(Answer::NotNow) };
        drop(pass);
        self.store.confirm().await.then_some(Answer::Applied(Applied { revision, deleted: 0 }))
    }

    async fn pass(&self, footprint: Footprint) -> Option<Pass> {
        timeout(READ_PATIENCE, self.ledger.pass(footprint)).await.ok()?
    }

    /// Commits a change, and deletes obsolete transaction records in the same commit.
    async fn commit(&self, change: Option<&Change>, marks: Marks) -> Result<Applied, NotCommitted> {
        let erased = self.ledger.take_erased();
        let committed = self.store.commit(change, erased.clone().into_iter().chain(marks).collect()).await;
        if committed.is_err() {
            self.ledger.erase_later(erased);
        }
        committed
    }
}

fn to_hold(want: &Want) -> Footprint {
    if planted::is(Bug::ComparedNotHeld) && want.has_values() { Footprint::NONE } else { want.footprint() }
}
