//! Records what clients do: request counts, latencies, errors, hot keys and slow requests.
//!
//! Each worker has a [`Recorder`], which writes only to memory of its own. Reports add up the workers' counters. Only a slow
//! request writes to shared memory.
//!
//! | Module | Purpose |
//! |---|---|
//! | `recorder` | The interface for the request paths |
//! | `samples` | The history of the last 15 minutes, in steps of a second |
//! | `counters` | Counts, latencies and errors by operation |
//! | `slow_log`, `hot_keys` | Slow requests, and the most requested keys |
//! | `sampler` | Chooses the requests to sample |
//! | `operation`, `logged_key` | The names of operations, and copies of keys |

mod counters;
mod hot_keys;
mod label;
mod logged_key;
mod recorder;
mod sampler;
mod samples;
mod slow_log;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use kvd_config::Config;
use kvd_rest::body::StatsAnswer;

use self::counters::WorkerCounters;
pub(crate) use self::counters::{Counter, OperationTotals, Totals};
use self::hot_keys::HotKeys;
pub(crate) use self::label::{Protocol, RequestLabel};
pub(crate) use self::recorder::{Finished, Recorder, SeeKey};
pub(crate) use self::samples::INTERVAL;
use self::samples::Samples;
use self::slow_log::SlowLog;
pub(crate) use self::slow_log::Spikes;

/// The recorded activity of one server.
pub(crate) struct Activity {
    workers: Box<[Arc<WorkerCounters>]>,
    pub(crate) slow_log: SlowLog,
    pub(crate) hot_keys: HotKeys,
    pub(crate) samples: Samples,
    memory_peak_bytes: AtomicU64,
}

impl Activity {
    pub(crate) fn new(config: &Config) -> Activity {
        Activity {
            workers: (0..config.workers).map(|_| Arc::default()).collect(),
            slow_log: SlowLog::new(config.slow_log),
            hot_keys: HotKeys::new(config.workers),
            samples: Samples::default(),
            memory_peak_bytes: AtomicU64::new(0),
        }
    }

    /// Returns the counters since startup, summed over all workers.
    pub(crate) fn totals(&self) -> Totals {
        let mut totals = Totals::default();
        for worker in &self.workers {
            worker.add_to(&mut totals);
        }
        totals
    }

    /// Ends an [`INTERVAL`]. `stats` describe the data on this server.
    pub(crate) fn end_interval(&self, stats: &StatsAnswer) {
        self.samples.add(wall_ms(), &self.totals(), stats);
        self.hot_keys.end_interval();
        self.memory_peak_bytes(stats.memory.used);
    }

    /// Records the current memory use, and returns the highest value that has been recorded.
    pub(crate) fn memory_peak_bytes(&self, used_bytes: u64) -> u64 {
        // Relaxed: the peak guards no other data
        self.memory_peak_bytes.fetch_max(used_bytes, Ordering::Relaxed).max(used_bytes)
    }

    /// Restarts the peak from the current memory use.
    pub(crate) fn reset_memory_peak(&self) {
        self.memory_peak_bytes.store(0, Ordering::Relaxed); // Relaxed: the peak guards no other data
    }
}

fn wall_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}
