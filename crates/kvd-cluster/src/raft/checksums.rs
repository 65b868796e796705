//! Computes a checksum of the store at each checkpoint in the log. All members do so at the same entry, so the leader can compare
//! the results.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kvd_engine::{Engine, View};
use tracing::debug;

use crate::protocol::wire::Checksum;
use crate::runtime::throttle::Throttle;

/// Lets the replicas of a node scan one at a time, because their checkpoints can be due together.
static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// A scan is throttled only for this long after its checkpoint, because it keeps the replaced values in memory until it ends.
const THROTTLED_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Default)]
pub(crate) struct Checksums(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The newest checkpoint whose checksum scan has not started. A member that replays its log skips older
    /// checkpoints.
    pending: Option<(u64, View)>,
    /// The store to scan, until the scan starts.
    engine: Option<Engine>,
    is_scanning: bool,
    is_ending: bool,
    newest: Option<Checksum>,
}

impl Checksums {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn newest(&self) -> Option<Checksum> {
        self.state().newest
    }

    /// Starts to scan the store in the background, as it is at `revision`, for the checkpoint at `index`.
    pub(crate) fn start(&self, engine: &Engine, index: u64, revision: u64) {
        // An offline replay has no runtime and needs no checksum.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let Some(view) = engine.view().ok().filter(|view| view.revision().0 == revision) else {
            return debug!(index, "skipped a checkpoint: its revision cannot be read");
        };
        view.make_dispensable();

        let mut state = self.state();
        state.pending = Some((index, view));
        if !std::mem::replace(&mut state.is_scanning, true) {
            state.engine = Some(engine.clone());
            let checksums = self.clone();
            let started = Instant::now();
            runtime.spawn(async move {
                let _turn = TURN.lock().await;
                tokio::task::spawn_blocking(move || checksums.scan(started)).await
            });
        }
    }

    /// Cancels the checksum scan, because a running scan keeps the data directory locked.
    pub(crate) fn end(&self) {
        let mut state = self.state();
        state.is_ending = true;
        state.pending = None;
        state.engine = None;
    }

    fn scan(&self, started: Instant) {
        let Some(engine) = self.state().engine.take() else { return };
        let throttle = Throttle::begin();
        let should_continue = || {
            if started.elapsed() < THROTTLED_MAX {
                throttle.pause()
            } else {
                std::thread::yield_now()
            }
            let state = self.state();
            !state.is_ending && state.pending.is_none()
        };

        while let Some((index, view)) = self.next() {
            match view.checksum(&engine, &mut engine.worker(), should_continue) {
                Some(value) => self.state().newest = Some(Checksum { index, value }),
                None => debug!(index, "abandoned the checksum of a checkpoint"),
            }
        }
    }

    fn next(&self) -> Option<(u64, View)> {
        let mut state = self.state();
        state.is_scanning = state.pending.is_some();
        state.pending.take()
    }
}
