//! Orders the messages of a store's scripts and transactions by their commits. Commits do not wait for each other.
//!
//! 1. Before its commit, a transaction with messages takes a [`Turn`]. The turn is ranked at a revision that the commit cannot
//!    precede, so it holds back the messages of every commit that may come later.
//! 2. After the commit, the turn moves to the commit's revision.
//! 3. Once the commit is visible and all earlier turns have ended, the messages are published.
//!
//! A session can be busy with the rest of its pipeline for seconds. If the subscribers are on this server, the session therefore
//! leaves its messages with the turn, and any session with a later turn publishes them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use kvd_engine::Position;
use kvd_store::{Published, locked};
use kvd_types::Revision;

/// A revision, and the serial number of a turn. A transaction that only reads has the revision of the commit that it has read,
/// and a higher serial number than that commit.
type Rank = (Revision, u64);

/// The turns of one store.
#[derive(Default)]
pub(crate) struct PublishOrder(Mutex<Turns>);

#[derive(Default)]
struct Turns {
    /// Each turn, and its messages if any session may publish them.
    ranked: BTreeMap<Rank, Option<Committed>>,
    /// The sessions that wait for earlier turns. Only the first is woken, and it wakes the next when its turn ends.
    waiting: BTreeMap<Rank, Waker>,
    serial_number: u64,
}

struct Committed {
    position: Position,
    messages: VecDeque<Published>,
}

/// A transaction's place in the order. Dropping it discards the messages that have not been published.
pub(crate) struct Turn {
    order: Arc<PublishOrder>,
    rank: Rank,
}

impl PublishOrder {
    /// Takes a turn for a commit that has not been made yet. `revision` is any revision that the store has already assigned.
    pub(crate) fn take_turn(self: &Arc<Self>, revision: Revision) -> Turn {
        let mut turns = locked(&self.0);
        turns.serial_number += 1;
        let rank = (revision, turns.serial_number);
        turns.ranked.insert(rank, None);
        Turn { order: Arc::clone(self), rank }
    }
}

impl Turns {
    fn wake_first(&self) {
        if let Some((_, waker)) = self.waiting.first_key_value() {
            waker.wake_by_ref();
        }
    }
}

impl Turn {
    /// Moves the turn to its commit. If `messages` are given, [`Turn::poll_publish`] publishes them. Otherwise, the caller must
    /// publish them between [`Turn::poll_first`] and the end of the turn.
    pub(crate) fn commit(&mut self, position: Position, messages: Option<VecDeque<Published>>) {
        let mut turns = locked(&self.order.0);
        turns.ranked.remove(&self.rank);
        self.rank.0 = self.rank.0.max(position.revision());
        turns.ranked.insert(self.rank, messages.map(|messages| Committed { position, messages }));
        turns.wake_first();
    }

    /// Passes the next message of this turn or an earlier one to `publish`. Returns `false` if there is none left. This turn's
    /// commit must be visible.
    pub(crate) fn poll_publish(
        &self,
        context: &mut Context<'_>,
        is_visible: impl Fn(Position) -> bool,
        publish: impl FnOnce(&Published),
    ) -> Poll<bool> {
        let turns = &mut *locked(&self.order.0);
        while turns.ranked.contains_key(&self.rank) {
            let mut first = turns.ranked.first_entry().expect("this turn is ranked");
            let is_own = *first.key() == self.rank;
            // An earlier commit is invisible only if a change of leadership has discarded it. Its session then ends its turn.
            let Some(committed) = first.get_mut().as_mut().filter(|committed| is_own || is_visible(committed.position))
            else {
                turns.waiting.insert(self.rank, context.waker().clone());
                return Poll::Pending;
            };

            // The message is published under the lock, so that no other thread can overtake it.
            if let Some(message) = committed.messages.pop_front() {
                publish(&message);
                return Poll::Ready(true);
            }
            first.remove();
        }
        Poll::Ready(false)
    }

    /// Waits until all earlier turns have ended.
    pub(crate) fn poll_first(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut turns = locked(&self.order.0);
        if turns.ranked.range(..self.rank).next().is_none() {
            return Poll::Ready(());
        }
        turns.waiting.insert(self.rank, context.waker().clone());
        Poll::Pending
    }

    /// Returns whether this is the only turn before `later`. The messages of `later` can then be published in this turn.
    pub(crate) fn is_only_before(&self, later: &Turn) -> bool {
        locked(&self.order.0).ranked.range(..later.rank).map(|(rank, _)| rank).eq([&self.rank])
    }

    /// Ends the turn, and returns the messages that have not been published.
    pub(crate) fn withdraw(self) -> VecDeque<Published> {
        let committed = locked(&self.order.0).ranked.remove(&self.rank).flatten();
        committed.map(|committed| committed.messages).unwrap_or_default()
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut turns = locked(&self.order.0);
        turns.ranked.remove(&self.rank);
        turns.waiting.remove(&self.rank);
        turns.wake_first();
    }
}

#[cfg(test)]
mod tests {
    //! A model: sessions take their steps in a random order, and a waiting session runs only after it has been woken.

    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::Wake;

    use kvd_redis::Naming;

    use super::*;

    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed); // Relaxed: the model has one thread
        }
    }

    enum Step {
        TakeTurn,
        Commit(Turn),
        Rank(Turn, Revision),
        Publish(Turn, Revision),
    }

    /// Runs 40 commits of five sessions, and returns the revisions in the order of their messages.
    fn published_revisions(seed: u64, leaves_messages: bool) -> Vec<String> {
        let mut random = fastrand::Rng::with_seed(seed);
        let order = Arc::<PublishOrder>::default();
        let mut sessions = Vec::from_iter((0..5).map(|_| (Step::TakeTurn, Arc::new(Woken(true.into())))));
        let mut last = 0;
        let mut published = Vec::new();

        while !sessions.is_empty() {
            // Relaxed: the model has one thread.
            let runnable = Vec::from_iter((0..sessions.len()).filter(|at| sessions[*at].1.0.load(Ordering::Relaxed)));
            let (step, woken) = sessions.swap_remove(random.choice(runnable).expect("some session can run"));
            let waker = Waker::from(Arc::clone(&woken));
            let context = &mut Context::from_waker(&waker);

            let next = match step {
                Step::TakeTurn => Step::Commit(order.take_turn(Revision(random.u64(0..=last)))),
                Step::Commit(_) if last == 40 => continue,
                // The commit fails.
                Step::Commit(_) if random.u8(..8) == 0 => Step::TakeTurn,
                Step::Commit(turn) => {
                    last += 1;
                    Step::Rank(turn, Revision(last))
                }
                Step::Rank(mut turn, revision) => {
                    let message = Published::new(Naming::Channel, b"channel", revision.to_string().into());
                    turn.commit(revision.into(), leaves_messages.then(|| [message].into()));
                    Step::Publish(turn, revision)
                }
                Step::Publish(turn, revision) => {
                    let has_more = if leaves_messages {
                        turn.poll_publish(
                            context,
                            |_| true,
                            |message| published.push(message.text.escape_ascii().to_string()),
                        )
                    } else {
                        turn.poll_first(context).map(|()| published.push(revision.to_string())).map(|()| false)
                    };
                    woken.0.store(has_more.is_ready(), Ordering::Relaxed); // Relaxed: the model has one thread
                    if has_more == Poll::Ready(false) { Step::TakeTurn } else { Step::Publish(turn, revision) }
                }
            };
            sessions.push((next, woken));
        }
        published
    }

    #[test]
    fn every_interleaving_publishes_all_messages_in_commit_order() {
        let expected = Vec::from_iter((1..=40).map(|revision| Revision(revision).to_string()));
        for seed in 0..500 {
            assert_eq!(published_revisions(seed, true), expected, "seed {seed}");
            assert_eq!(published_revisions(seed, false), expected, "seed {seed}");
        }
    }
}
