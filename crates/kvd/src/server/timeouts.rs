//! How long a connection may take. Each one is always in a phase with a limit of its own; a sweep on its worker, a few times
//! a minute to a few times a second, ends those that have overstayed. So no request arms a timer or reads a clock.
//! Knows nothing of what is spoken: the session says when a request begins and ends, the socket shows the rest.

use std::cell::{Cell, OnceCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use kvd_types::Limits;
use tokio::task::AbortHandle;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval};
use tracing::debug;

use super::outbound::{Account, Outbound};

/// How often long work looks whether its client is still there.
pub(super) const LOOK_PERIOD: Duration = Duration::from_millis(500);

/// How long a client may stop reading while its response holds memory that other clients need.
const STALLED_TIMEOUT: Duration = Duration::from_millis(2_500);

/// How long a client may take to say who it is, where it has to.
const STRANGER_TIMEOUT: Duration = Duration::from_secs(10);

/// Of all connections, the part that clients may have together that have not said it yet.
const STRANGERS_SHARE: usize = 4;

/// But for so many there is room on each worker.
const STRANGERS_MIN: usize = 4;

/// What a connection is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The client's next request. Limit: `keep_alive_timeout`.
    Idle,
    /// The rest of a request's head, of which something has come. Limit: `header_timeout`.
    Head,
    /// Us; a body, which is timed by its reader; or the next request of a RESP client, which may take its time. No limit here.
    Request,
    /// The client, to read what we have sent. Limit: `body_idle_timeout`.
    Unread,
    /// The rest of a RESP request, of which part has come. Limit: `body_idle_timeout`.
    Rest,
    /// What an answer without an end is to show next, while the client reads it. No limit.
    Stream,
}

/// One connection's phase, shared by its socket, its session and the sweep; all on one thread.
pub(super) struct ConnectionTimer {
    phase: Cell<Phase>,
    since: Cell<Instant>,
    clock: Rc<Cell<Instant>>,
    /// The answer has no end of its own: with nothing to read or to write the connection is not idle.
    is_streaming: Cell<bool>,
    /// And nothing but the client ends it: who is gone must be noticed.
    is_endless: Cell<bool>,
    /// To wake who writes it, when the client has read some.
    unblocked: Cell<Option<Waker>>,
    /// Ends the connection, from any thread. Set before that begins.
    ending: OnceCell<AbortHandle>,
    /// Since when the client could have said who it is; none for one that has, or need not.
    stranger_since: Cell<Option<Instant>>,
    /// The memory that its responses hold. Created by the first request that may need some.
    account: OnceCell<Arc<Account>>,
}

/// Held for as long as an answer without an end goes on.
pub(super) struct Streaming(Rc<ConnectionTimer>);

impl ConnectionTimer {
    fn new(clock: Rc<Cell<Instant>>) -> Rc<ConnectionTimer> {
        let (phase, since) = (Cell::new(Phase::Idle), Cell::new(clock.get()));
        let (is_streaming, is_endless, unblocked) = (Cell::new(false), Cell::new(false), Cell::new(None));
        let (ending, stranger_since, account) = (OnceCell::new(), Cell::new(None), OnceCell::new());
        Rc::new(ConnectionTimer {
            phase,
            since,
            clock,
            is_streaming,
            is_endless,
            unblocked,
            ending,
            stranger_since,
            account,
        })
    }

    /// For work without a socket: no sweep looks at it, and its time stands still.
    pub(super) fn unwatched() -> Rc<ConnectionTimer> {
        ConnectionTimer::new(Rc::new(Cell::new(Instant::now())))
    }

    /// Returns the connection's account in the response budget.
    pub(super) fn account(&self, outbound: &Arc<Outbound>) -> &Arc<Account> {
        self.account.get_or_init(|| outbound.account())
    }

    fn enter(&self, phase: Phase) {
        self.phase.set(phase);
        self.since.set(self.clock.get());
    }

    /// A whole head has come; the request is ours now.
    pub(super) fn request_begins(&self) {
        self.enter(Phase::Request);
    }

    /// The answer is decided; what remains is to write it.
    pub(super) fn request_ends(&self) {
        self.enter(self.at_rest());
    }

    /// The answer goes on for as long as it takes; an endless one until its client leaves.
    pub(super) fn stream_begins(self: &Rc<Self>, is_endless: bool) -> Streaming {
        self.is_streaming.set(true);
        self.is_endless.set(is_endless);
        Streaming(Rc::clone(self))
    }

    /// Whether an answer goes on without an end of its own.
    pub(super) fn is_streaming(&self) -> bool {
        self.is_streaming.get()
    }

    /// Whether an answer goes on that only its client ends.
    pub(super) fn is_endless(&self) -> bool {
        self.is_endless.get()
    }

    /// The phase with nothing to read or to write.
    fn at_rest(&self) -> Phase {
        if self.is_streaming.get() { Phase::Stream } else { Phase::Idle }
    }

    /// Part of a request has come, and the client owes the rest.
    pub(super) fn rest_is_due(&self) {
        self.enter(Phase::Rest);
    }

    /// The client does not read what we have sent.
    pub(super) fn reading_is_due(&self) {
        self.enter(Phase::Unread);
    }

    /// The client has said who it is.
    pub(super) fn is_known(&self) {
        self.stranger_since.set(None);
    }

    /// How to end the connection.
    pub(super) fn ending(&self) -> Option<AbortHandle> {
        self.ending.get().cloned()
    }

    /// The time, as coarse as the sweep.
    pub(super) fn now(&self) -> Instant {
        self.clock.get()
    }

    /// The client has sent something, or its end.
    pub(super) fn has_read(&self) {
        if self.phase.get() == Phase::Idle {
            self.enter(Phase::Head);
        }
    }

    /// The system has taken what was to be sent, or some of it.
    pub(super) fn has_written(&self) {
        if self.phase.get() == Phase::Unread {
            self.enter(self.at_rest());
            if let Some(waker) = self.unblocked.take() {
                waker.wake();
            }
        }
    }

    /// The system takes no more until the client reads.
    pub(super) fn cannot_write(&self) {
        if matches!(self.phase.get(), Phase::Idle | Phase::Head | Phase::Stream) {
            self.enter(Phase::Unread);
        }
    }
}

impl Streaming {
    /// Whether what was written waits for the client to read. Then it wakes when some of it was read.
    pub(super) fn is_blocked(&self, context: &Context<'_>) -> bool {
        let is_blocked = self.0.phase.get() == Phase::Unread;
        if is_blocked {
            self.0.unblocked.set(Some(context.waker().clone()));
        }
        is_blocked
    }

    /// The time, at most one sweep old.
    pub(super) fn now(&self) -> Instant {
        self.0.clock.get()
    }
}

impl Drop for Streaming {
    fn drop(&mut self) {
        self.0.is_streaming.set(false);
        self.0.is_endless.set(false);
        if self.0.phase.get() == Phase::Stream {
            self.0.enter(Phase::Idle);
        }
    }
}

/// The connections of one worker, and how long each phase may last.
pub(super) struct Timeouts {
    idle: Duration,
    head: Duration,
    unread: Duration,
    ticks: Interval,
    /// The time of the last tick: what `since` is measured by. At most one tick old.
    clock: Rc<Cell<Instant>>,
    connections: Vec<Weak<ConnectionTimer>>,
    /// The newest connections of clients that have to say who they are, the oldest first.
    strangers: VecDeque<Weak<ConnectionTimer>>,
    strangers_max: usize,
}

impl Timeouts {
    /// `workers` share the connections that there may be.
    pub(super) fn new(limits: &Limits, workers: usize) -> Timeouts {
        let (idle, head, unread) = (limits.keep_alive_timeout, limits.header_timeout, limits.body_idle_timeout);
        // Fine enough for the shortest limit, and never a busy loop.
        let tick = (idle.min(head).min(unread) / 4).clamp(Duration::from_millis(10), Duration::from_secs(1));
        let mut ticks = interval(tick);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // `since` may be a tick too early, so each phase gets one more.
        let (idle, head, unread) = (idle + tick, head + tick, unread + tick);
        let (clock, connections, strangers) = (Rc::new(Cell::new(Instant::now())), Vec::new(), VecDeque::new());
        let strangers_max = (limits.connections_max / STRANGERS_SHARE / workers).max(STRANGERS_MIN);
        Timeouts { idle, head, unread, ticks, clock, connections, strangers, strangers_max }
    }

    /// Begins to watch a connection.
    pub(super) fn begin(&self) -> Rc<ConnectionTimer> {
        ConnectionTimer::new(Rc::clone(&self.clock))
    }

    /// The client of a connection has to say who it is, in time. So that others find a place, only the newest may wait with it.
    pub(super) fn is_stranger(&mut self, timer: &Rc<ConnectionTimer>) {
        timer.stranger_since.set(Some(self.clock.get()));
        if self.strangers.len() >= self.strangers_max {
            let is_stranger = |timer: Rc<ConnectionTimer>| timer.stranger_since.get().is_some();
            self.strangers.retain(|timer| timer.upgrade().is_some_and(is_stranger));
        }
        if self.strangers.len() >= self.strangers_max
            && let Some(oldest) = self.strangers.pop_front().and_then(|oldest| oldest.upgrade())
        {
            oldest.ending.get().into_iter().for_each(AbortHandle::abort);
        }
        self.strangers.push_back(Rc::downgrade(timer));
    }

    /// Says how to end it.
    pub(super) fn can_end(&mut self, timer: &Rc<ConnectionTimer>, connection: AbortHandle) {
        timer.ending.get_or_init(|| connection);
        self.connections.push(Rc::downgrade(timer));
    }

    /// Waits for the next tick, then ends the connections that have overstayed. Returns the time.
    pub(super) async fn sweep(&mut self) -> Instant {
        let now = self.ticks.tick().await;
        self.clock.set(now);
        let (idle, head, unread) = (self.idle, self.head, self.unread);
        self.connections.retain(|timer| {
            let Some(timer) = timer.upgrade() else { return false };
            let is_late = |since| now.saturating_duration_since(since) > STRANGER_TIMEOUT;
            if timer.stranger_since.get().is_some_and(is_late) {
                debug!("a client did not say who it is, and its connection was closed");
                timer.ending.get().into_iter().for_each(AbortHandle::abort);
                return false;
            }
            let limit = match timer.phase.get() {
                Phase::Idle => idle,
                Phase::Head => head,
                Phase::Unread if timer.account.get().is_some_and(|account| account.blocks_others()) => {
                    unread.min(STALLED_TIMEOUT)
                }
                Phase::Unread | Phase::Rest => unread,
                Phase::Request | Phase::Stream => return true,
            };
            let overstayed = now.saturating_duration_since(timer.since.get()) > limit;
            if overstayed {
                debug!(phase = ?timer.phase.get(), "a connection took too long and was closed");
                timer.ending.get().into_iter().for_each(AbortHandle::abort);
            }
            !overstayed
        });
        now
    }
}
