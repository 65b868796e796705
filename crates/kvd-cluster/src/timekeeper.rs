//! Advances the store's clock by the rules in `clock`, and lets commands wait while the clock is stopped at its grant.
//! It has its own lock, because the threads that serve clients advance the clock too.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kvd_engine::Engine;
use kvd_types::Now;
use tokio::sync::{Notify, watch};

use crate::clock::{Grant, LeaderClock};
use crate::control::Members;
use crate::peer_clocks::Clocks;

pub(crate) struct Timekeeper {
    engine: Engine,
    clocks: Arc<Clocks>,
    members: watch::Receiver<Arc<Members>>,
    /// The origin of the monotonic times in `state`.
    begun: Instant,
    state: Mutex<State>,
    /// The monotonic time of the last tick, in ms.
    ticked_ms: AtomicU64,
    /// Mirrors `LeaderClock::is_held`. While no key has an expiry, only writes renew the grant, so an idle leader is held.
    is_held: AtomicBool,
    released: Notify,
}

struct State {
    grant: Grant,
    /// Present while this member is the leader.
    leader: Option<LeaderClock>,
    /// Since when a command has been waiting for a grant.
    wanted_since: Option<Instant>,
}

impl Timekeeper {
    /// Starts with the time and the grant of a snapshot.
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
        Timekeeper { engine, clocks, members, begun: Instant::now(), state, ticked_ms, is_held, released }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn agreed_ms(&self) -> Option<u64> {
        self.clocks.agreed_ms(&self.members.borrow())
    }

    /// Whether this member may start to lead. The previous leader's grant only matters if keys can expire.
    pub(crate) fn may_lead(&self) -> bool {
        !self.engine.has_expiries() || self.state().grant.has_passed(self.begun.elapsed(), self.agreed_ms())
    }

    pub(crate) fn lead(&self) {
        let mut state = self.state();
        state.leader = Some(LeaderClock::start(state.grant, self.begun.elapsed(), self.agreed_ms()));
        self.advance(&mut state);
    }

    pub(crate) fn follow(&self) {
        let mut state = self.state();
        (state.leader, state.wanted_since) = (None, None);
        self.set_held(false);
    }

    /// Records the time and the grant of an entry that was applied.
    pub(crate) fn applied(&self, now_ms: u64, until_ms: u64) {
        let mut state = self.state();
        state.grant = Grant { now_ms, until_ms, applied: self.begun.elapsed() };
        state.leader.iter_mut().for_each(|clock| clock.granted(until_ms));
        self.advance(&mut state);
    }

    /// Moves the store's time, if this member is the leader.
    pub(crate) fn tick(&self) {
        self.advance(&mut self.state());
    }

    fn advance(&self, state: &mut State) {
        let at = self.begun.elapsed();
        if let Some(clock) = &mut state.leader {
            clock.advance(at, self.agreed_ms());
            self.engine.tick_to(Now::at(clock.now_ms()));
            state.wanted_since.take_if(|_| !clock.is_held());
            self.set_held(clock.is_held());
        }
        self.ticked_ms.store(at.as_millis() as u64, Ordering::Release); // pairs with the load in `is_held`
    }

    /// The caller holds `state`.
    fn set_held(&self, is_held: bool) {
        // Release: pairs with the load in `is_held`.
        if self.is_held.swap(is_held, Ordering::Release) && !is_held {
            self.released.notify_waiters();
        }
    }

    /// Brings the store's time up to date, and returns whether it is held at the grant. A time to live that counts from a stale
    /// time ends early, so commands call this first.
    pub(crate) fn is_held(&self) -> bool {
        // Acquire: pairs with the store in `advance`.
        if self.ticked_ms.load(Ordering::Acquire) != self.begun.elapsed().as_millis() as u64 {
            self.tick();
        }
        self.is_held.load(Ordering::Acquire) // pairs with the swap in `set_held`
    }

    /// Requests a grant, and waits until the time runs again or the leadership ends.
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

    /// Returns how long a command has been waiting for a grant.
    pub(crate) fn waited(&self) -> Duration {
        self.state().wanted_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Whether the leader must write an entry for the grant alone.
    pub(crate) fn needs_entry(&self) -> bool {
        let state = self.state();
        let is_used = state.wanted_since.is_some() || self.engine.has_expiries();
        let needs = |clock: &LeaderClock| clock.needs_grant() || clock.must_lower(state.grant.until_ms);
        is_used && state.leader.as_ref().is_some_and(needs)
    }

    /// Returns the grant for the leader's next entry.
    pub(crate) fn propose(&self) -> Option<u64> {
        self.state().leader.as_mut().map(LeaderClock::propose)
    }

    /// Stops the time for a leadership transfer, for at most `duration`.
    pub(crate) fn freeze(&self, duration: Duration) {
        let mut state = self.state();
        self.advance(&mut state);
        state.leader.iter_mut().filter(|_| self.engine.has_expiries()).for_each(|clock| clock.freeze(duration));
        self.engine.wake_flusher();
    }

    /// Whether the log still grants more than the frozen time.
    pub(crate) fn is_lowering(&self) -> bool {
        let state = self.state();
        state.leader.as_ref().is_some_and(|clock| clock.must_lower(state.grant.until_ms))
    }
}
