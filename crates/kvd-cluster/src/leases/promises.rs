//! A member's promise to let no entry of a later term take effect while a lease that it has backed can be in use.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kvd_failpoints::failpoint;
use kvd_platform::time_since_boot;
use tokio::time::sleep;

use super::DURATION;

#[derive(Default)]
pub(crate) struct Promises {
    state: Mutex<State>,
    /// The latest term for whose entries no promise remains to be awaited.
    admitted_term: AtomicU64,
    /// Each [`LeasePause`] holds a clone.
    pauses: Arc<()>,
}

#[derive(Default)]
struct State {
    /// The term and the end of the latest promise.
    term: u64,
    until: Duration,
    /// The latest term of which an entry has arrived. It is too late for a promise in an earlier one.
    newest_term: u64,
}

/// While this guard exists, the leader neither grants nor holds a lease.
pub struct LeasePause {
    _count: Arc<()>,
}

impl Promises {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Renews whatever this member has promised before it restarted. The entries of `last_term`, the term of its last entry, need
    /// not wait. Either it has admitted them already, or it has led in that term and cannot resume.
    pub(crate) fn restart(&self, last_term: u64) {
        let until = if failpoint!(RestartForgetsPromise) { Duration::ZERO } else { time_since_boot() + DURATION };
        *self.state() = State { term: last_term, until, newest_term: last_term };
    }

    /// Backs a lease of `term` that ends by `until`. Returns `false` if this member cannot promise that.
    pub(crate) fn make(&self, term: u64, until: Duration) -> bool {
        let mut state = self.state();
        let is_bound = state.term != term && time_since_boot() < state.until && !failpoint!(PromiseReplaced);
        if is_bound || term < state.newest_term || Arc::strong_count(&self.pauses) > 1 {
            return false;
        }

        state.term = term;
        state.until = state.until.max(until);
        true
    }

    /// Returns whether a call of [`admit`](Promises::admit) has returned for this term or a later one.
    pub(crate) fn is_admitted(&self, term: u64) -> bool {
        // Relaxed: `newest_term` is at least this term, so no promise can precede it any more.
        term <= self.admitted_term.load(Ordering::Relaxed)
    }

    /// Waits until this member may acknowledge or apply entries in `term`.
    pub(crate) async fn admit(&self, term: u64) {
        if self.is_admitted(term) {
            return;
        }

        let until = {
            let mut state = self.state();
            state.newest_term = state.newest_term.max(term);
            if state.term < term { state.until } else { Duration::ZERO }
        };
        wait_until(until).await;
        self.admitted_term.fetch_max(term, Ordering::Relaxed); // Relaxed: as above
    }

    /// Refuses new promises, and waits for the end of the current one. On the leader, all leases have then ended.
    pub(crate) async fn pause(&self) -> LeasePause {
        let pause = LeasePause { _count: Arc::clone(&self.pauses) };
        let until = self.state().until;
        wait_until(until).await;
        pause
    }
}

async fn wait_until(until: Duration) {
    let left = until.saturating_sub(time_since_boot());
    if !left.is_zero() {
        Box::pin(sleep(left)).await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use kvd_failpoints::{Fault, inject};

    use super::*;

    fn in_an_hour() -> Duration {
        time_since_boot() + Duration::from_secs(3_600)
    }

    fn is_admitted(promises: &Promises, term: u64) -> bool {
        promises.admit(term).now_or_never().is_some()
    }

    #[tokio::test]
    async fn a_promise_delays_only_later_terms_and_is_not_renewed_once_they_wait() {
        let promises = Promises::default();
        assert!(promises.make(2, in_an_hour()));

        assert_eq!([1, 2, 3].map(|term| is_admitted(&promises, term)), [true, true, false]);
        assert!(!promises.make(2, in_an_hour()));
    }

    #[tokio::test]
    async fn no_promise_is_made_during_a_pause() {
        let promises = Promises::default();
        let pause = promises.pause().await;
        assert!(!promises.make(1, in_an_hour()));

        drop(pause);
        assert!(promises.make(1, in_an_hour()));
        assert!(promises.pause().now_or_never().is_none());
    }

    #[tokio::test]
    async fn detects_a_promise_that_replaces_a_running_one() {
        let is_broken = || {
            let promises = Promises::default();
            promises.make(1, in_an_hour());
            promises.make(2, in_an_hour());
            is_admitted(&promises, 2)
        };

        assert!(!is_broken());
        inject(Some(Fault::PromiseReplaced));
        assert!(is_broken());
    }

    #[tokio::test]
    async fn detects_a_restart_that_forgets_the_promise() {
        let is_broken = || {
            let started = time_since_boot();
            let promises = Promises::default();
            promises.restart(1);
            assert!(is_admitted(&promises, 1));
            promises.state().until < started + DURATION
        };

        assert!(!is_broken());
        inject(Some(Fault::RestartForgetsPromise));
        assert!(is_broken());
    }
}
