//! What a partition's leader does for each message, and by itself. A step that commits runs in a task of its own, so it comes to
//! its end when its caller has gone.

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

/// How long a reading waits for holds, before its sender looks for the leader again.
const READ_PATIENCE: Duration = Duration::from_secs(1);

/// A partition's store and log, in one reign of its leader.
pub trait Store: Clone + 'static {
    /// Reads keys. Those that are held are read from the newest commits, any others as readers see them.
    async fn read(&self, want: &Want, is_held: bool) -> Result<Found, Refusal>;

    /// The present revision, unless one of the keys has changed since it was seen. A key that has come and gone has changed.
    async fn unchanged_at(&self, seen: &Seen) -> Option<u64>;

    /// Commits a change together with marks, and waits until most members have it. Memory is no reason to refuse.
    async fn commit(&self, change: Option<&Change>, marks: Marks) -> Result<Applied, NotCommitted>;

    /// Whether most members have all commits so far, and say that the reign goes on.
    async fn confirm(&self) -> bool;
}

/// Why a commit does not count.
#[derive(Debug)]
pub enum NotCommitted {
    /// Nothing has happened.
    Refused(Refusal),
    /// The reign was over before, and nothing has happened.
    Deposed,
    /// The reign has ended meanwhile, and the next leader may have the commit.
    Unknown,
}

/// The leader of a partition, on one thread.
#[derive(Clone)]
pub struct Leader<S, N> {
    /// Of this reign.
    pub ledger: Arc<Ledger>,
    /// Of the same reign.
    pub store: S,
    /// To all leaders, this one too.
    pub network: N,
}

/// Ends an attempt whose name no coordinator has learnt.
struct Unnamed<'l>(&'l Ledger, Option<Name>);

impl Drop for Unnamed<'_> {
    fn drop(&mut self) {
        self.1.into_iter().for_each(|name| self.0.drop_attempt(name));
    }
}

impl<S: Store, N: Network> Leader<S, N> {
    /// Answers a message. None if nothing was done, and another leader may do it.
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
            // A later leader may have named the attempt.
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

    /// Takes up what a lost message, a lost coordinator or an earlier leader has left.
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
            // After a refusal the next call tries again.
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

    /// Asks for the keys at once. A `Drop` that came first would leave them held until the hold asks its home.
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
            // The attempt has lasted until now, so all its keys were held at one moment.
            (None, true) if self.store.confirm().await => Ok(Applied::default()),
            (None, true) => Err(NotCommitted::Deposed),
            (_, true) => self.commit(own.as_ref(), Marks::new()).await,
            (_, false) => self.commit(own.as_ref(), Record::Decision(name).put(&others)).await,
        };
        let applied = match committed {
            Ok(applied) => applied,
            // The attempt stays: only the next leader may say "drop".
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

    /// One try, as a home.
    async fn have_released(&self, name: Name, partition: u16, change: Change) -> Option<Applied> {
        let answer = self.network.call(partition, Message::Release(name, change)).await;
        self.ledger.release_ended(name, partition, matches!(answer, Ok(Answer::Applied(_) | Answer::Over)));
        if let Ok(Answer::Applied(applied)) = answer { Some(applied) } else { None }
    }

    async fn release(&self, name: Name, change: &Change) -> Option<Answer> {
        match self.ledger.begin_release(name) {
            Some(true) => {}
            Some(false) => return Some(Answer::NotNow),
            // A later leader may have granted the hold.
            None => {
                return (planted::is(Bug::DeposedSaysReleased) || self.store.confirm().await).then_some(Answer::Over);
            }
        }
        let committed = self.commit(Some(change), Record::Hold(name).erase()).await;
        self.ledger.end_release(name, committed.is_ok());
        match committed {
            Ok(applied) => Some(Answer::Applied(applied)),
            Err(NotCommitted::Refused(refusal)) => Some(Answer::Refused(refusal)),
            // A release may be repeated.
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

    /// Takes the records along that are to go.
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
