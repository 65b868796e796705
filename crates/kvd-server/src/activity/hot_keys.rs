//! Estimates the most requested keys from sampled requests.
//!
//! Each worker puts sampled keys into its own fixed-size reservoir. Once a second, the reservoirs are merged, and the hottest
//! keys of that second are kept for the length of the window.

use std::collections::{HashMap, VecDeque};
use std::mem;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use kvd_rest::activity::{PopularAnswer, PopularKey};
use kvd_store::{Principal, locked};
use kvd_types::Database;

use super::logged_key::LoggedKey;

/// The number of samples that a worker keeps per second.
const RESERVOIR_KEYS: usize = 512;

/// The number of keys that are kept of each second.
const INTERVAL_KEYS: usize = 128;

/// The number of complete seconds in the window.
const INTERVALS: usize = 30;

/// The shortest period over which a rate is computed.
const WINDOW_MIN: Duration = Duration::from_secs(1);

/// The number of samples from which an estimate is reported. With fewer, a rare key that was sampled by chance would appear
/// to have all the requests that its samples stand for.
const SAMPLES_MIN: usize = 3;

/// The number of requests for a key.
#[derive(Clone, Copy, Default)]
struct Estimate {
    requests: f64,
    /// The number of samples on which the estimate rests.
    samples: usize,
}

type Counts = Vec<(LoggedKey, Estimate)>;

impl Estimate {
    /// Returns whether there are enough samples, or each sample stands only for itself.
    fn is_reliable(&self) -> bool {
        self.samples >= SAMPLES_MIN || self.requests <= self.samples as f64
    }
}

pub(crate) struct HotKeys {
    reservoirs: Box<[Padded]>,
    window: Mutex<Window>,
}

#[derive(Default)]
#[repr(align(128))]
struct Padded(Mutex<Reservoir>);

/// A uniform sample of the keys that were offered, by Vitter's algorithm R.
#[derive(Clone, Default)]
struct Reservoir {
    kept: Counts,
    offered: usize,
}

struct Window {
    /// The start and the hottest keys of each complete interval, oldest first.
    intervals: VecDeque<(Instant, Counts)>,
    /// The start of the interval whose keys are still in the reservoirs.
    current: Instant,
}

impl Reservoir {
    fn estimates(self) -> impl Iterator<Item = (LoggedKey, Estimate)> {
        let scale = self.offered as f64 / self.kept.len() as f64;
        self.kept.into_iter().map(move |(key, sample)| (key, Estimate { requests: sample.requests * scale, ..sample }))
    }
}

/// Adds up the requests of each key, and sorts the hottest key first.
fn merge(counts: impl Iterator<Item = (LoggedKey, Estimate)>) -> Counts {
    let mut sums = HashMap::<_, Estimate>::new();
    for (key, Estimate { requests, samples }) in counts {
        let sum = sums.entry(key).or_default();
        *sum = Estimate { requests: sum.requests + requests, samples: sum.samples + samples };
    }

    let mut sums = Vec::from_iter(sums);
    sums.sort_unstable_by(|left, right| {
        right.1.requests.total_cmp(&left.1.requests).then_with(|| left.0.cmp(&right.0))
    });
    sums
}

impl HotKeys {
    pub(super) fn new(workers: usize) -> HotKeys {
        let window = Mutex::new(Window { intervals: VecDeque::new(), current: Instant::now() });
        HotKeys { reservoirs: (0..workers).map(|_| Padded::default()).collect(), window }
    }

    /// Offers a sampled key that stands for `requests` requests. `below` returns a random number below its argument.
    pub(super) fn offer(
        &self,
        worker: usize,
        (database, key): (Database, &[u8]),
        requests: usize,
        below: impl FnOnce(usize) -> usize,
    ) {
        let Reservoir { kept, offered } = &mut *locked(&self.reservoirs[worker].0);
        let sample = || (LoggedKey::new(database, key), Estimate { requests: requests as f64, samples: 1 });
        *offered += 1;
        if kept.len() < RESERVOIR_KEYS {
            kept.push(sample());
        } else if let Some(replaced) = kept.get_mut(below(*offered)) {
            *replaced = sample();
        }
    }

    pub(super) fn end_interval(&self) {
        let mut window = locked(&self.window);
        let mut hottest =
            merge(self.reservoirs.iter().flat_map(|reservoir| mem::take(&mut *locked(&reservoir.0)).estimates()));
        hottest.truncate(INTERVAL_KEYS);
        hottest.shrink_to_fit();

        let start = mem::replace(&mut window.current, Instant::now());
        if window.intervals.len() == INTERVALS {
            window.intervals.pop_front();
        }
        window.intervals.push_back((start, hottest));
    }

    /// Returns the `limit` hottest keys that the client may read.
    pub(crate) fn report(&self, principal: &Principal, limit: usize) -> PopularAnswer {
        let window = locked(&self.window);
        let length = window.intervals.front().map_or(window.current, |(start, _)| *start).elapsed().max(WINDOW_MIN);
        let complete = window.intervals.iter().flat_map(|(_, counts)| counts.iter().cloned());
        let hottest = merge(
            complete.chain(self.reservoirs.iter().flat_map(|reservoir| locked(&reservoir.0).clone().estimates())),
        );
        drop(window);

        let readable =
            hottest.into_iter().filter(|(_, estimate)| estimate.is_reliable()).filter_map(|(logged, estimate)| {
                let mut key = PopularKey::default();
                key.key = logged.report_to(principal)?;
                key.db = logged.database.number();
                key.requests_per_second = estimate.requests / length.as_secs_f64();
                Some(key)
            });

        let mut answer = PopularAnswer::default();
        answer.window_ms = length.as_millis() as u64;
        answer.keys = readable.take(limit).collect();
        answer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hot_key_stands_out_among_many_and_then_leaves_the_window() {
        let hot = HotKeys::new(1);
        let mut random = fastrand::Rng::with_seed(1);
        for number in 0..100_000 {
            let key = if number % 4 == 0 { "hot".to_owned() } else { number.to_string() };
            hot.offer(0, (Database::ZERO, key.as_bytes()), 1, |bound| random.usize(..bound));
        }
        hot.end_interval();

        let report = hot.report(&Principal::Anyone, usize::MAX);
        assert_eq!((&report.keys[0].key.bytes[..], report.keys.len()), (&b"hot"[..], 1), "rare keys are not reported");
        let requests = report.keys[0].requests_per_second * report.window_ms as f64 / 1_000.0;
        assert!((20_000.0..30_000.0).contains(&requests), "{requests}");

        for _ in 0..INTERVALS {
            hot.end_interval();
        }
        assert_eq!(hot.report(&Principal::Anyone, usize::MAX).keys, []);
    }
}
