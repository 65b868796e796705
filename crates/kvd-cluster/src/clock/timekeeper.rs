//! Advances the store's clock by the rules in `clock`, and lets commands wait while the clock is stopped at its grant.
//! It has its own lock, because the threads that serve clients advance the clock too.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kvd_engine::{Engine, Worker};
use kvd_types::Now;
use tokio::sync::{Notify, watch};

use crate::clock::peer_clocks::Clocks;
use crate::clock::{Grant, LeaderClock};
use crate::protocol::control::Members;

pub(crate) struct Timekeeper {
    engine: Engine,
    /// Reads the index for [`Timekeeper::extend_while_idle`].
    worker: Mutex<Worker>,
    clocks: Arc<Clocks>,
    members: watch::Receiver<Arc<Members>>,
    /// The origin of the monotonic times in `state`.
    origin: Instant,
    state: Mutex<State>,
    /// The monotonic time of the last tick, in ms.
    ticked_ms: AtomicU64,
    /// Whether the clock has stopped at its time grant; a copy of `LeaderClock::is_held`. If no key has a TTL, only
    /// writes renew the grant, so the clock of an idle leader stops.
    is_held: AtomicBool,
    released: Notify,
}

struct State {
    grant: Grant,
    /// The leader's clock, or `None` on a follower.
    leader: Option<LeaderClock>,
    /// The instant at which a command started waiting for a time grant, if one is waiting.
    wanted_since: Option<Instant>,
}

impl Timekeeper {
    /// Creates the timekeeper from the time and the time grant stored in a snapshot.
    pub(crate) fn new(
        engine: Engine,
        clocks: Arc<Clocks>,
        members: watch::Receiver<Arc<Members>>,
        (now_ms, until_ms): (u64, u64),
    ) -> Timekeeper {
        engine.tick_to(Now::at(now_ms));
        let grant = Grant { now_ms, until_ms, applied: Duration::ZERO };
        let state = Mutex::new(State { grant, leader: None, wanted_since: None });
        let (ticked_ms, is_held, released) = Default::default();
        let worker = Mutex::new(engine.worker());
        Timekeeper { engine, worker, clocks, members, origin: Instant::now(), state, ticked_ms, is_held, released }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn agreed_ms(&self) -> Option<u64> {
        self.clocks.agreed_ms(&self.members.borrow())
    }

    /// Returns whether this member may start acting as leader. It must wait for the previous leader's time grant to
    /// expire only if keys can expire.
    pub(crate) fn may_lead(&self) -> bool {
        !self.engine.has_expiries() || self.state().grant.has_passed(self.origin.elapsed(), self.agreed_ms())
    }

    pub(crate) fn lead(&self) {
        let mut state = self.state();
        state.leader = Some(LeaderClock::start(state.grant, self.origin.elapsed(), self.agreed_ms()));
        self.advance(&mut state);
    }

    pub(crate) fn follow(&self) {
        let mut state = self.state();
        state.leader = None;
        state.wanted_since = None;
        self.set_held(false);
    }

    /// Records the timestamp and the time grant of an applied log entry.
    pub(crate) fn applied(&self, now_ms: u64, until_ms: u64) {
        let mut state = self.state();
        state.grant = Grant { now_ms, until_ms, applied: self.origin.elapsed() };
        if let Some(clock) = &mut state.leader {
            clock.granted(until_ms);
        }
        self.advance(&mut state);
    }

    /// Lets the leader's clock run on without a log entry, and returns its time. Returns `None` if a key may expire meanwhile,
    /// so that the log must grant the time.
    pub(crate) fn extend_while_idle(&self) -> Option<u64> {
        self.tick();
        let until_ms = self.state().leader.as_ref()?.idle_limit_ms();
        let mut worker = self.worker.lock().unwrap_or_else(PoisonError::into_inner);
        let revision = self.engine.revision_without_expiry_by(&mut worker, Now::at(until_ms))?;

        // A write that commits after this check is proposed after the lock is released, which lowers the limit again.
        let mut state = self.state();
        let clock = state.leader.as_mut().filter(|_| self.engine.last() == revision)?;
        clock.extend(until_ms);
        let now_ms = clock.now_ms();

        self.advance(&mut state);
        state.grant.note_time(now_ms, self.origin.elapsed());
        Some(now_ms)
    }

    /// Adopts the time that a quiescent leader has reported, on a follower that has applied all of its entries.
    pub(crate) fn follow_idle_leader(&self, now_ms: u64) {
        self.state().grant.note_time(now_ms, self.origin.elapsed());
        self.engine.tick_to(Now::at(now_ms));
    }

    /// Advances the store's clock if this member is the leader.
    pub(crate) fn tick(&self) {
        self.advance(&mut self.state());
    }

    fn advance(&self, state: &mut State) {
        let at = self.origin.elapsed();
        if let Some(clock) = &mut state.leader {
            let agreed_ms = self.agreed_ms();
            clock.advance(at, agreed_ms);
            self.engine.set_history_time(agreed_ms.unwrap_or(0));
            self.engine.tick_to(Now::at(clock.now_ms()));
            state.wanted_since.take_if(|_| !clock.is_held());
            self.set_held(clock.is_held());
        }
        self.ticked_ms.store(at.as_millis() as u64, Ordering::Release); // Release: pairs with the atomic load in `refresh`
    }

    /// Records whether the clock has stopped at its time grant. The caller must hold the `state` lock.
    fn set_held(&self, is_held: bool) {
        // Release: pairs with the load in `is_held`.
        if self.is_held.swap(is_held, Ordering::Release) && !is_held {
            self.released.notify_waiters();
        }
    }

    /// Like [`Timekeeper::tick`], but takes no lock if the clock has already advanced in this millisecond.
    pub(crate) fn refresh(&self) {
        // Acquire: pairs with the atomic store in `advance`.
        if self.ticked_ms.load(Ordering::Acquire) != self.origin.elapsed().as_millis() as u64 {
            self.tick();
        }
    }

    /// Advances the store's clock, and returns whether it has stopped at its time grant. Commands call this first,
    /// because a TTL computed from a stale time would expire early.
    pub(crate) fn is_held(&self) -> bool {
        self.refresh();
        self.is_held.load(Ordering::Acquire) // Acquire: pairs with the swap in `set_held`
    }

    /// Requests a time grant, and waits until the clock runs again or this member loses leadership.
    pub(crate) async fn runs(&self) {
        let released = self.released.notified();
        {
            let mut state = self.state();
            if !state.leader.as_ref().is_some_and(LeaderClock::is_held) {
                return;
            }
            state.wanted_since.get_or_insert_with(Instant::now);
        }
        self.engine.wake_flusher();
        released.await;
    }

    /// Advances the store's clock. Returns its time without the limit, and that limit, or `None` on a follower.
    pub(crate) fn leader_times(&self) -> Option<(u64, u64)> {
        let mut state = self.state();
        self.advance(&mut state);
        state.leader.as_ref().map(|clock| (clock.wanted_ms(), clock.limit_ms()))
    }

    /// Returns the end of the last applied time grant.
    pub(crate) fn granted_ms(&self) -> u64 {
        self.state().grant.until_ms
    }

    /// Returns how long a command has been waiting for a grant.
    pub(crate) fn waited(&self) -> Duration {
        self.state().wanted_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Returns whether the leader must write a log entry only to update the time grant.
    pub(crate) fn needs_entry(&self) -> bool {
        let state = self.state();
        let is_used = state.wanted_since.is_some() || self.engine.has_expiries();
        let needs = |clock: &LeaderClock| clock.needs_grant() || clock.must_lower(state.grant.until_ms);
        is_used && state.leader.as_ref().is_some_and(needs)
    }

    /// Returns the time grant to include in the leader's next log entry. `is_alone` says that no other entry is in flight.
    pub(crate) fn propose(&self, is_alone: bool) -> Option<u64> {
        self.state().leader.as_mut().map(|clock| clock.propose(is_alone))
    }

    /// Returns whether a leadership transfer has stopped the clock.
    pub(crate) fn is_frozen(&self) -> bool {
        self.state().leader.as_ref().is_some_and(LeaderClock::is_frozen)
    }

    /// Stops the clock during a leadership transfer, for at most `duration`.
    pub(crate) fn freeze(&self, duration: Duration) {
        let mut state = self.state();
        self.advance(&mut state);
        if let Some(clock) = &mut state.leader
            && self.engine.has_expiries()
        {
            clock.freeze(duration);
        }
        self.engine.wake_flusher();
    }

    /// Returns whether the time grant in the log still extends beyond the time at which the clock was frozen.
    pub(crate) fn is_lowering(&self) -> bool {
        let state = self.state();
        state.leader.as_ref().is_some_and(|clock| clock.must_lower(state.grant.until_ms))
    }
}
