//! Measures worst-case latency while a map grows. One thread inserts while another reads on a fixed schedule, which
//! avoids coordinated omission. The machine's own pauses are measured as a baseline.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::ensure;
use bytes::Bytes;
use hdrhistogram::Histogram;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::args::EngineOptions;
use crate::keys;
use crate::measure;
use crate::results::{Growth, Latency};
use crate::sides::{Access, BATCH, Handle, Side};

/// Interval between the scheduled start times of gets.
const GET_INTERVAL_NS: u64 = 2_000;

/// The results of growing one map.
pub(crate) struct Grown {
    seconds: f64,
    put: Latency,
    get: Latency,
}

/// Grows each map and measures the machine's pauses, once per round.
pub(super) fn rounds(options: &EngineOptions) -> anyhow::Result<(Vec<Growth>, Vec<Latency>)> {
    let value = keys::value(options.value_bytes);
    let mut maps: Vec<_> = options.sides.iter().copied().filter(|side| side.is_map()).collect();
    let mut growth = Vec::new();
    let mut noise = Vec::new();

    for _ in 0..options.growth_rounds {
        let mut seconds = 0.0;
        for &side in &maps {
            let grown = side.grow(options.growth_keys, &value)?;
            anstream::eprintln!(
                "{side} grows to {} keys: longest put {} ns, get {} ns",
                options.growth_keys,
                grown.put.max,
                grown.get.max
            );
            seconds += grown.seconds / maps.len() as f64;
            growth.push(Growth {
                side,
                keys: options.growth_keys,
                seconds: grown.seconds,
                put: grown.put,
                get: grown.get,
            });
        }

        noise.push(pauses(Duration::from_secs_f64(seconds))?);
        if !maps.is_empty() {
            maps.rotate_left(1);
        }
    }
    Ok((growth, noise))
}

/// Grows an empty map to `keys` keys and records put and get latency. Needs two cores.
pub(crate) fn grow<S: Side>(keys: usize, value: &Bytes) -> anyhow::Result<Grown> {
    let cores = measure::cores()?;
    ensure!(cores.len() >= 2, "the growth benchmark needs two cores");

    let side = S::empty(keys, value.len());
    let progress = Progress { keys: AtomicUsize::new(0), done: AtomicBool::new(false) };

    let start = Instant::now();
    let (put, get) = thread::scope(|scope| {
        let get = scope.spawn(|| measure::pin(cores[1]).map(|()| get(&side, value.len(), &progress)));
        let put = scope.spawn(|| measure::pin(cores[0]).map(|()| put(&side, keys, value, &progress)));
        let put = put.join().expect("the writer thread panicked");
        (put, get.join().expect("the reader thread panicked"))
    });
    Ok(Grown { seconds: start.elapsed().as_secs_f64(), put: put?, get: get? })
}

/// The writer's progress, shared with the reader.
struct Progress {
    /// Number of keys inserted so far.
    keys: AtomicUsize,
    /// Whether the writer has stopped.
    done: AtomicBool,
}

fn put(side: &impl Side, keys: usize, value: &Bytes, progress: &Progress) -> Latency {
    // Signal the reader on exit, even after a panic.
    let _done = Done(&progress.done);
    let mut times = histogram();
    let mut handle = side.handle();
    let mut index = 0;
    let mut before = Instant::now();

    while index < keys {
        let end = keys.min(index + BATCH);
        // The time to start and finish a batch counts towards put latency, because a caller would wait for it.
        let mut access = handle.batch();
        for index in index..end {
            access.insert(&keys::key(index as u32), value);
            let now = Instant::now();
            times.saturating_record((now - before).as_nanos() as u64);
            before = now;
        }
        index = end;
        // This Release store pairs with the Acquire loads in `get`, so the reader thread sees the inserted keys.
        progress.keys.store(index, Ordering::Release);
    }
    latency(&times)
}

fn get(side: &impl Side, value_bytes: usize, progress: &Progress) -> Latency {
    let mut times = histogram();
    let mut handle = side.handle();
    let mut random = SmallRng::seed_from_u64(1);
    let mut out = vec![0; value_bytes];

    // This Acquire load pairs with the Release store of the key count in `put`.
    while progress.keys.load(Ordering::Acquire) == 0 {
        // Relaxed: if the writer stopped before inserting anything, there is no data to synchronize.
        if progress.done.load(Ordering::Relaxed) {
            return latency(&times);
        }
        std::hint::spin_loop();
    }

    let start = Instant::now();
    let mut due = 0;
    // Relaxed ordering is sufficient, because the `done` flag publishes no other data.
    while !progress.done.load(Ordering::Relaxed) {
        let mut access = handle.batch();
        for _ in 0..BATCH {
            while (start.elapsed().as_nanos() as u64) < due {
                std::hint::spin_loop();
            }
            // This Acquire load pairs with the Release store of the key count in `put`.
            let inserted = progress.keys.load(Ordering::Acquire);
            let found = access.get(&keys::key(random.random_range(0..inserted as u32)), &mut out);
            assert!(found.is_some(), "inserted keys are present");
            times.saturating_record(start.elapsed().as_nanos() as u64 - due);
            due += GET_INTERVAL_NS;
        }
    }
    latency(&times)
}

struct Done<'a>(&'a AtomicBool);

impl Drop for Done<'_> {
    fn drop(&mut self) {
        // Relaxed ordering is sufficient, because the `done` flag publishes no other data.
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Measures machine pauses as the gaps between consecutive clock reads, with one thread per core.
fn pauses(length: Duration) -> anyhow::Result<Latency> {
    let cores = measure::cores()?;
    let combined = thread::scope(|scope| {
        let threads: Vec<_> = cores.iter().map(|&core| scope.spawn(move || gaps(core, length))).collect();
        let mut combined = histogram();
        for thread in threads {
            combined
                .add(thread.join().expect("a clock thread panicked")?)
                .expect("the histograms have the same bounds");
        }
        anyhow::Ok(combined)
    })?;
    Ok(latency(&combined))
}

fn gaps(core: usize, length: Duration) -> anyhow::Result<Histogram<u64>> {
    measure::pin(core)?;
    let mut times = histogram();
    let start = Instant::now();
    let mut before = start;
    while before - start < length {
        let now = Instant::now();
        times.saturating_record((now - before).as_nanos() as u64);
        before = now;
    }
    Ok(times)
}

/// Returns a histogram for up to one minute in nanoseconds, with three significant digits.
fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 60_000_000_000, 3).expect("the bounds are valid")
}

fn latency(times: &Histogram<u64>) -> Latency {
    let at = |quantile| times.value_at_quantile(quantile);
    Latency { count: times.len(), p50: at(0.5), p99: at(0.99), p9999: at(0.9999), max: times.max() }
}
