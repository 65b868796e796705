//! Predicts whether a call of a script is too long for the worker, so that it does not run twice.
//!
//! The work of a script depends on its arguments and on the data, so the prediction uses exponential backoff. After two long
//! calls in a row, the next call starts on a blocking thread. Each further long call on the worker doubles the number of such
//! calls, and one brief call ends them.

use std::collections::BTreeMap;

use kvd_engine::{Abort, Scope};
use kvd_script::Digest;
use kvd_types::Deferral;

use super::types::Stop;

/// The most calls that start on a blocking thread before the worker tries the script again.
const SKIPPED_CALLS_MAX: u8 = 32;

/// The most scripts and functions that a worker remembers.
const ENTRIES_MAX: usize = 1024;

/// Identifies a script, or a function of a library.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CodeId {
    pub(super) digest: Digest,
    pub(super) function: usize,
}

#[derive(Default)]
struct Backoff {
    /// The number of calls that will still start on a blocking thread.
    calls_left: u8,
    /// The value of `calls_left` after the next long call on the worker.
    next_calls: u8,
}

/// The scripts whose last call on this worker was too long for it.
#[derive(Default)]
pub(super) struct History {
    long: BTreeMap<CodeId, Backoff>,
    /// The last script that the current run has started.
    running: Option<CodeId>,
}

impl History {
    /// Returns where a call should run. It stays on the worker if it would have to wait for a thread, because it may be brief.
    pub(super) fn start_call(&mut self, code: CodeId, has_free_thread: impl FnOnce() -> bool) -> Scope {
        if let Some(backoff) = self.long.get_mut(&code)
            && backoff.calls_left > 0
            && has_free_thread()
        {
            backoff.calls_left -= 1;
            self.running = None;
            return Scope::Long;
        }

        self.running = Some(code);
        Scope::Brief
    }

    /// Records how a run has ended.
    pub(super) fn end_run<T>(&mut self, result: &Result<T, Stop>) {
        let Some(code) = self.running.take() else { return };
        match result {
            Ok(_) => drop(self.long.remove(&code)),
            Err(Stop::Time | Stop::Abort(Abort::Deferred(Deferral::Work | Deferral::Memory))) => self.back_off(code),
            // A conflict or a wait says nothing about the length of the call.
            Err(_) => {}
        }
    }

    fn back_off(&mut self, code: CodeId) {
        if self.long.len() == ENTRIES_MAX && !self.long.contains_key(&code) {
            self.long.clear();
        }

        let backoff = self.long.entry(code).or_default();
        backoff.calls_left = backoff.next_calls;
        backoff.next_calls = (2 * backoff.next_calls).clamp(1, SKIPPED_CALLS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CODE: CodeId = CodeId { digest: Digest([0; 20]), function: 0 };

    /// Makes a call that is long (`L`) or brief (`b`) for each letter. Returns whether each has started on the worker (`w`) or on
    /// a thread (`T`).
    fn starts(history: &mut History, calls: &str) -> String {
        let start = |call| {
            let scope = history.start_call(CODE, || true);
            let is_brief = scope == Scope::Brief;
            history.end_run(&if is_brief && call == 'b' { Ok(()) } else { Err(Stop::Time) });
            if is_brief { 'w' } else { 'T' }
        };
        calls.chars().map(start).collect()
    }

    #[test]
    fn only_consecutive_long_calls_move_the_start_to_a_thread() {
        assert_eq!(starts(&mut History::default(), "LbLbbLb"), "wwwwwww");
        assert_eq!(starts(&mut History::default(), "LLLLLLLbbbbbbLb"), "wwTwTTwTTTTwwww");
    }

    #[test]
    fn a_script_that_has_become_brief_returns_to_the_worker() {
        let mut history = History::default();
        let long_starts = starts(&mut history, &"L".repeat(1000));
        assert!(long_starts.matches('w').count() < 40, "{long_starts}");

        let brief_starts = starts(&mut history, &"b".repeat(100));
        assert!(!brief_starts[usize::from(SKIPPED_CALLS_MAX)..].contains('T'), "{brief_starts}");
    }

    #[test]
    fn a_call_does_not_wait_for_a_thread_or_follow_other_functions() {
        let mut history = History::default();
        starts(&mut history, "LL");

        assert_eq!(history.start_call(CODE, || false), Scope::Brief);
        assert_eq!(history.start_call(CodeId { function: 1, ..CODE }, || true), Scope::Brief);
        assert_eq!(history.start_call(CODE, || true), Scope::Long);
    }
}
