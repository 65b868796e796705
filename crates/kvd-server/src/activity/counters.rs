//! Request counts, latency histograms and error counts. Each worker writes its own counters, and any thread can read them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};

use kvd_store::locked;
use kvd_store::timing::{Distribution, Histogram};

use super::label::{Protocol, RequestLabel};

/// The number of distinct Redis error codes that a worker counts. Scripts can invent codes, so there must be a limit.
const CODES_MAX: usize = 128;

/// The length of the longest Redis error code that is counted under its own name.
const CODE_BYTES_MAX: usize = 32;

/// The code under which all other errors are counted.
const OTHER_CODE: &str = "ERR";

/// One worker's counters.
#[repr(align(128))]
pub(super) struct WorkerCounters {
    operations: Box<[OperationCounters]>,
    http_errors: Counter,
    resp_errors: Mutex<BTreeMap<String, u64>>,
}

/// One worker's counters for one operation. The alignment keeps them off the cache lines of other workers.
#[derive(Default)]
#[repr(align(64))]
pub(super) struct OperationCounters {
    pub(super) requests: Counter,
    /// The number of requests that the histogram accounts for.
    timed: Counter,
    histogram: OnceLock<Box<Histogram>>,
}

/// A counter that only one thread writes, and that therefore needs no locked instruction.
#[derive(Default)]
pub(crate) struct Counter(AtomicU64);

/// The sum of all workers' counters.
#[derive(Clone, Default)]
pub(crate) struct Totals {
    /// The operations that have been requested.
    pub(crate) operations: BTreeMap<RequestLabel, OperationTotals>,
    /// The number of Redis error replies by code, such as `ERR` or `NOPERM`.
    pub(crate) resp_errors: BTreeMap<String, u64>,
    http_errors: u64,
}

#[derive(Clone, Default)]
pub(crate) struct OperationTotals {
    pub(crate) requests: u64,
    pub(crate) durations: Distribution,
}

impl Counter {
    #[inline]
    pub(crate) fn add(&self, more: usize) {
        self.0.store(self.get() + more as u64, Ordering::Relaxed); // Relaxed: the counter guards no other data
    }

    #[inline]
    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed) // Relaxed: the counter guards no other data
    }
}

impl OperationCounters {
    /// Adds `count` requests that have already been counted to the histogram.
    #[inline]
    pub(super) fn time(&self, duration_us: u64, count: usize) {
        self.timed.add(count);
        self.histogram.get_or_init(Box::default).record(duration_us, count as u64);
    }

    /// Returns the number of requests that are not in the histogram.
    pub(super) fn untimed(&self) -> usize {
        (self.requests.get() - self.timed.get()) as usize
    }
}

impl Default for WorkerCounters {
    fn default() -> WorkerCounters {
        let operations = RequestLabel::all().map(|_| OperationCounters::default()).collect();
        WorkerCounters { operations, http_errors: Counter::default(), resp_errors: Mutex::default() }
    }
}

impl WorkerCounters {
    #[inline]
    pub(super) fn of(&self, operation: RequestLabel) -> &OperationCounters {
        &self.operations[operation.index()]
    }

    pub(super) fn count_http_error(&self) {
        self.http_errors.add(1);
    }

    /// Counts a Redis error by the first word of its message, if that word looks like an error code. Redis accepts any word,
    /// but kvd accepts none with lower-case letters, because a script's message can start with data that INFO must not reveal.
    pub(super) fn count_resp_error(&self, message: &[u8]) {
        let word = message.split(|byte| *byte == b' ').next().unwrap_or_default();
        let is_code_byte = |byte: &u8| matches!(byte, b'A'..=b'Z' | b'0'..=b'9' | b'_' | b'-' | b'.');
        let starts_with_letter = word.first().is_some_and(u8::is_ascii_uppercase);
        let is_code = starts_with_letter && word.len() <= CODE_BYTES_MAX && word.iter().all(is_code_byte);
        let code = if is_code { str::from_utf8(word).unwrap_or(OTHER_CODE) } else { OTHER_CODE };

        let mut errors = locked(&self.resp_errors);
        if let Some(count) = errors.get_mut(code) {
            *count += 1;
        } else {
            let code = if errors.len() < CODES_MAX { code } else { OTHER_CODE };
            *errors.entry(code.to_owned()).or_default() += 1;
        }
    }

    pub(super) fn add_to(&self, totals: &mut Totals) {
        for (operation, counters) in RequestLabel::all().zip(&self.operations) {
            let requests @ 1.. = counters.requests.get() else { continue };
            let total = totals.operations.entry(operation).or_default();
            total.requests += requests;
            if let Some(histogram) = counters.histogram.get() {
                total.durations.add(&histogram.read());
            }
        }

        for (code, count) in &*locked(&self.resp_errors) {
            *totals.resp_errors.entry(code.clone()).or_default() += count;
        }
        totals.http_errors += self.http_errors.get();
    }
}

impl Totals {
    pub(crate) fn errors(&self, protocol: Protocol) -> u64 {
        match protocol {
            Protocol::Resp => self.resp_errors.values().sum(),
            Protocol::Http => self.http_errors,
        }
    }

    /// Returns what has been counted since `earlier` was read.
    pub(crate) fn since(mut self, earlier: &Totals) -> Totals {
        self.operations.retain(|operation, total| {
            if let Some(before) = earlier.operations.get(operation) {
                total.requests = total.requests.saturating_sub(before.requests);
                total.durations.subtract(&before.durations);
            }
            total.requests > 0 || total.durations.count() > 0
        });
        self.resp_errors.retain(|code, count| {
            *count = count.saturating_sub(earlier.resp_errors.get(code).copied().unwrap_or(0));
            *count > 0
        });
        self.http_errors = self.http_errors.saturating_sub(earlier.http_errors);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_codes_can_have_digits_and_separators() {
        let worker = WorkerCounters::default();
        for message in ["JOB_NOT_FOUND 7", "E404 x", "APP.RATE-LIMIT", "4111 is not a card", "A:B x", "A#B x"] {
            worker.count_resp_error(message.as_bytes());
        }

        let mut totals = Totals::default();
        worker.add_to(&mut totals);
        assert_eq!(Vec::from_iter(totals.resp_errors.keys()), ["APP.RATE-LIMIT", "E404", "ERR", "JOB_NOT_FOUND"]);
    }

    #[test]
    fn error_codes_are_bounded_and_omit_the_message() {
        let worker = WorkerCounters::default();
        let mut totals = Totals::default();

        for message in ["NOPERM no", "NOPERM", "ERR x", "hunter2 is wrong", "", &"A".repeat(33)] {
            worker.count_resp_error(message.as_bytes());
        }
        worker.add_to(&mut totals);
        assert_eq!(Vec::from_iter(totals.resp_errors), [("ERR".to_owned(), 4), ("NOPERM".to_owned(), 2)]);

        for (first, second) in (b'A'..=b'Z').flat_map(|first| (b'A'..=b'Z').map(move |second| (first, second))) {
            worker.count_resp_error(&[first, second]);
        }
        let mut totals = Totals::default();
        worker.add_to(&mut totals);
        assert_eq!((totals.resp_errors.len(), totals.errors(Protocol::Resp)), (CODES_MAX, 6 + 26 * 26));
    }
}
