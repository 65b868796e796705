//! The background thread. It advances the store's clock, removes expired keys, ends idle transactions, and frees memory
//! that worker threads have deferred.

use std::sync::Arc;
use std::task::{Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use kvd_engine::{Engine, Worker};
use kvd_types::Now;
use tracing::{info, warn};

use super::clock::{Clock, STEP_MS, roughly};
use super::helper::Stop;
use super::indexer::Indexer;
use super::storage::Storage;

/// The interval between maintenance passes.
pub(super) const PERIOD: Duration = Duration::from_millis(100);

/// The smallest system clock jump that is logged.
const CLOCK_JUMP_LOG_MS: u64 = 1_000;

/// The number of index segments swept between two clock updates. This takes about 100 ms when many keys expire
/// together.
const SWEEP_SEGMENTS: usize = 512;

/// The maximum number of expiry sweeps per maintenance pass. This is enough to cover an index of about ten million
/// keys.
const SWEEPS: usize = 128;

/// An unused sorted listing is kept for at least this long, and at most twice as long.
const LIST_IDLE: Duration = Duration::from_secs(10);

pub(super) fn run(storage: &Arc<Storage>, stop: &Stop) -> anyhow::Result<()> {
    storage.clock.register_ticker();
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut maintenance = Maintenance::new(storage);
    loop {
        // Run maintenance in short slices, because the store's clock does not advance during a slice.
        let wait = if maintenance.pass() { Duration::ZERO } else { PERIOD };
        if !pause(&storage.engine, &storage.clock, &waker, stop, wait) {
            return Ok(());
        }
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// The maintenance of one store.
pub(super) struct Maintenance {
    storage: Arc<Storage>,
    worker: Worker,
    indexer: Indexer,
    clock_jumps: ClockJumpLog,
    /// The number of indexes that have switched to a keyed hash.
    rekeyed: u64,
    forgot_lists: Instant,
    /// The time of the last pass.
    passed_ms: u64,
}

impl Maintenance {
    pub(super) fn new(storage: &Arc<Storage>) -> Maintenance {
        Maintenance {
            storage: Arc::clone(storage),
            worker: storage.engine.worker(),
            indexer: Indexer::default(),
            clock_jumps: ClockJumpLog::default(),
            rekeyed: 0,
            forgot_lists: Instant::now(),
            passed_ms: storage.clock.elapsed_ms(),
        }
    }

    /// Runs one pass, and returns whether more work remains.
    pub(super) fn pass(&mut self) -> bool {
        self.remove_expired_keys();
        let storage = &*self.storage;
        let engine = &self.storage.engine;
        let now = Instant::now();
        self.clock_jumps.log_jump(storage);
        storage.transactions.sweep(now);
        if now.duration_since(self.forgot_lists) >= LIST_IDLE {
            engine.forget_idle_lists();
            self.forgot_lists = now;
        }
        let before = std::mem::replace(&mut self.rekeyed, engine.stats().rekeyed);
        if self.rekeyed > before {
            warn!(
                "many keys have the same hash, which may indicate a hash flooding attack: the index now uses SipHash"
            );
        }
        self.indexer.poll(&self.storage, &mut self.worker);

        let now_ms = storage.clock.elapsed_ms();
        engine.age(now_ms - std::mem::replace(&mut self.passed_ms, now_ms));
        engine.maintain(&mut self.worker)
    }

    pub(super) fn has_index_work(&mut self) -> bool {
        self.storage.engine.has_ordered_index_work(&mut self.worker)
    }

    /// Returns whether a key may expire within `ms`.
    pub(super) fn may_expire_within(&mut self, ms: u64) -> bool {
        let engine = &self.storage.engine;
        let now = engine.now();
        let until = Now { elapsed_ms: now.elapsed_ms + ms, ..now };
        engine.revision_without_expiry_by(&mut self.worker, until).is_none()
    }

    fn remove_expired_keys(&mut self) {
        let storage = &*self.storage;
        let engine = &self.storage.engine;

        let mut lag_ms = 0;
        for _ in 0..SWEEPS {
            storage.clock.tick(engine);
            lag_ms = engine.sweep(&mut self.worker, SWEEP_SEGMENTS).max(lag_ms);
            // Publish the lag immediately, because a pass takes seconds when many keys expire together.
            if lag_ms > 0 {
                storage.set_expiry_lag_ms(lag_ms);
            }
            if engine.has_swept_all() {
                break;
            }
        }
        storage.set_expiry_lag_ms(lag_ms);

        // The search visits every segment, and is pointless while keys keep expiring.
        if lag_ms == 0 && !storage.clock.is_shared {
            engine.renew_expiry_alarm(&mut self.worker);
        }
    }
}

/// Sleeps for `wait` and updates the store's clock whenever a key expires. Returns `false` if the thread must stop.
fn pause(engine: &Engine, clock: &Clock, waker: &Waker, stop: &Stop, wait: Duration) -> bool {
    let until = Instant::now() + wait;
    loop {
        if stop.is_set() {
            return false;
        }
        let remaining = until.saturating_duration_since(Instant::now());
        clock.tick(engine);
        if remaining.is_zero() {
            return true;
        }

        thread::park_timeout(until_next_tick(engine, clock, waker, remaining));
    }
}

/// Returns how long the store's clock may stand still, at most `limit`. A write that shortens this time wakes `waker`.
fn until_next_tick(engine: &Engine, clock: &Clock, waker: &Waker, limit: Duration) -> Duration {
    // In a cluster, the leader's proposer advances the clock.
    if clock.is_shared {
        return limit;
    }

    // The store's own time stands still during a last attempt.
    let now = Now { elapsed_ms: clock.elapsed_ms(), ..engine.now() };
    let sleep_ms_max = if clock.must_keep_ticking() { 0 } else { limit.as_millis() as u64 + 1 };
    let sleep_ms = engine.set_expiry_alarm(waker, now, sleep_ms_max);
    Duration::from_millis(sleep_ms.max(STEP_MS)).min(limit)
}

/// The system clock's offset from elapsed time when a jump was last logged, in milliseconds.
#[derive(Default)]
struct ClockJumpLog(i64);

impl ClockJumpLog {
    fn log_jump(&mut self, storage: &Storage) {
        let engine = &storage.engine;
        let offset_ms = engine.now().offset_ms;
        let by_ms = offset_ms.abs_diff(self.0);
        if by_ms < CLOCK_JUMP_LOG_MS {
            return;
        }

        let direction = if offset_ms > self.0 { "ahead" } else { "back" };
        self.0 = offset_ms;
        let by = roughly(by_ms);
        info!(
            "the system clock was set {direction} by {by}: relative TTLs are unaffected, and absolute expiry \
             times follow the new time"
        );

        if engine.has_outdated_times() {
            storage.snapshots.request();
        }
    }
}
