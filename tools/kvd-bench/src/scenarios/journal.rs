//! `kvd-bench journal` measures how the engine's sets of different keys scale from one thread to two, with a journal on
//! a real disk.
//!
//! Each measurement has a new data directory and a limit on its commits, which bounds the disk usage without snapshots.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::sync::{Arc, Barrier};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use kvd_engine::{Config, Engine, Position};
use kvd_journal::{Options, Policy, RealDisk};
use kvd_types::{Command, Key, Set};

use super::{PIPELINED, record};
use crate::args::JournalOptions;
use crate::keys::{self, KEY_BYTES, KeyCursor};
use crate::measure::{self, KEYS_PER_CALL, pin, thread_cpu_seconds};
use crate::rounds::{alternate, ratios};

/// The server's default fsync interval.
const FSYNC_INTERVAL_MS: u64 = 1_000;
/// The server's segment size.
const SEGMENT_BYTES: u64 = 64 << 20;
/// The time for which the server's flusher lets commits accumulate between flushes.
const GATHER: Duration = Duration::from_millis(5);
/// The limit on the commits of one measurement. They fill about 1 GiB of journal.
const COMMITS_MAX: u64 = 8_000_000;
/// The number of groups of [`KEYS_PER_CALL`] sets between clock reads.
const GROUPS_PER_CLOCK_READ: u64 = 64;

struct Sample {
    commits_per_second: f64,
    /// The CPU time of all writers per commit.
    writer_ns: f64,
    /// The CPU time of the flusher per commit.
    flusher_ns: f64,
}

pub(crate) fn journal(options: &JournalOptions) -> anyhow::Result<()> {
    let cores = measure::cores()?;
    ensure!(cores.len() >= 2, "the journal benchmark needs two cores");

    for (side, is_pipelined) in [("kvd", false), (PIPELINED, true)] {
        let measure = |_, &threads: &usize| measure_sets(options, &cores[..threads], is_pipelined);
        let by_threads = alternate(options.run.rounds, &[1, 2], measure)?;

        for (label, samples) in ["One thread", "Two threads"].into_iter().zip(&by_threads) {
            let values = |metric: fn(&Sample) -> f64| samples.iter().map(metric);
            record(&format!("{label}: commits/s"), side, values(|sample| sample.commits_per_second));
            record(&format!("{label}: writer CPU per commit, ns"), side, values(|sample| sample.writer_ns));
            record(&format!("{label}: flusher CPU per commit, ns"), side, values(|sample| sample.flusher_ns));
        }

        let speedups = ratios(&by_threads[1], &by_threads[0], |sample| sample.commits_per_second);
        record("Two threads / one thread", side, speedups);
    }
    Ok(())
}

/// Runs one writer on each of `cores`.
fn measure_sets(options: &JournalOptions, cores: &[usize], is_pipelined: bool) -> anyhow::Result<Sample> {
    let data = tempfile::Builder::new().prefix("bench-journal.").tempdir_in(&options.dir);
    let data = data.with_context(|| format!("cannot create a directory in {}", options.dir.display()))?;
    let config = Config::default();
    let opened = Instant::now();
    let policy = Policy::Interval(FSYNC_INTERVAL_MS);
    let journal_options = Options { epoch: config.epoch, entropy: 1, segment_bytes: SEGMENT_BYTES, policy };
    let (engine, _) = Engine::recover(config, Arc::new(RealDisk::open(data.path())?), journal_options, 0, 1, &|_| {})?;

    // Each thread owns every `threads`th key, and visits its keys in a scattered order.
    let threads = cores.len();
    let share = options.run.keys / threads;
    let keys_of =
        |thread: usize| (0..share).map(|rank| keys::scramble(rank, share) * threads as u32 + thread as u32).collect();
    let sequences: Vec<Vec<u32>> = (0..threads).map(keys_of).collect();
    let write = |is_over: &(dyn Fn(Duration, u64) -> bool + Sync)| {
        let barrier = Barrier::new(threads);
        thread::scope(|scope| {
            let writers = sequences.iter().zip(cores).map(|(sequence, &core)| {
                let (engine, barrier) = (&engine, &barrier);
                scope.spawn(move || {
                    let pinned = pin(core);
                    barrier.wait();
                    pinned.and_then(|()| set_until(engine, sequence, is_pipelined, is_over))
                })
            });
            let writers: Vec<_> = writers.collect();
            let results = writers.into_iter().map(|writer| writer.join().map_err(|_| anyhow!("a writer panicked"))?);
            results.collect::<anyhow::Result<Vec<_>>>()
        })
    };

    // Insert the keys first, so that the measured sets overwrite them.
    with_flusher(&engine, opened, || write(&|_, commits| commits >= share as u64))?;

    let length = Duration::from_secs_f64(1.5 * options.run.seconds);
    let commits_max = COMMITS_MAX / threads as u64;
    let measure = || write(&|elapsed, commits| elapsed >= length || commits >= commits_max);
    let revision_before = engine.revision().0;
    let (written, flusher_seconds) = with_flusher(&engine, opened, measure)?;

    let sets = written.iter().map(|(sets, ..)| sets).sum::<u64>();
    let commits = engine.revision().0 - revision_before;
    ensure!(commits >= sets, "expected a commit for each of {sets} sets, found {commits}");

    let commits = commits as f64;
    let seconds = written.iter().map(|(_, elapsed, _)| elapsed.as_secs_f64()).fold(0.0, f64::max);
    let writer_seconds = written.iter().map(|(.., cpu_seconds)| cpu_seconds).sum::<f64>();
    Ok(Sample {
        commits_per_second: commits / seconds,
        writer_ns: writer_seconds * 1e9 / commits,
        flusher_ns: flusher_seconds * 1e9 / commits,
    })
}

/// Sets the keys of `sequence` until `is_over(elapsed, commits)` returns true. Returns the commits, the elapsed time, and
/// the thread's CPU time in seconds.
fn set_until(
    engine: &Engine,
    sequence: &[u32],
    is_pipelined: bool,
    is_over: &dyn Fn(Duration, u64) -> bool,
) -> anyhow::Result<(u64, Duration, f64)> {
    let _reuse = crate::allocator::reuse();
    let mut worker = engine.worker();
    let mut cursor = KeyCursor::new(sequence, 0);
    let value = keys::value();
    let start = Instant::now();
    let mut commits = 0;

    loop {
        for _ in 0..GROUPS_PER_CLOCK_READ {
            let keys: [[u8; KEY_BYTES]; KEYS_PER_CALL] = std::array::from_fn(|_| keys::key(cursor.next()));
            let sets = keys
                .each_ref()
                .map(|key| Command::Set(Set::new(Key::new(key).expect("keys are short"), value.clone())));
            let mut failure = None;
            if is_pipelined {
                engine.execute_batch(&mut worker, &sets, Position::NONE, |_, reply, _| {
                    if let Err(error) = reply {
                        failure = Some(error);
                    }
                });
            } else {
                failure = sets.iter().find_map(|set| engine.execute(&mut worker, set).err());
            }
            if let Some(error) = failure {
                bail!("a set failed: {error}");
            }
        }

        commits += GROUPS_PER_CLOCK_READ * KEYS_PER_CALL as u64;
        let elapsed = start.elapsed();
        if is_over(elapsed, commits) {
            return Ok((commits, elapsed, thread_cpu_seconds()));
        }
    }
}

/// Runs `work` while another thread flushes the journal. Also returns that thread's CPU time in seconds.
fn with_flusher<T>(
    engine: &Engine,
    opened: Instant,
    work: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<(T, f64)> {
    thread::scope(|scope| {
        let (running, stop) = mpsc::channel();
        let flusher = scope.spawn(move || flush_until(engine, opened, &stop));
        let result = work();
        drop(running);
        engine.wake_flusher();

        let seconds =
            flusher.join().map_err(|_| anyhow!("the flusher panicked"))?.context("cannot flush the journal")?;
        Ok((result?, seconds))
    })
}

/// Flushes commits as the server's flusher does with `--fsync interval`, until the sender of `stop` is dropped. Returns
/// the thread's CPU time in seconds.
fn flush_until(engine: &Engine, opened: Instant, stop: &Receiver<()>) -> anyhow::Result<f64> {
    let now_ms = || opened.elapsed().as_millis() as u64;
    let mut due_ms = None;
    loop {
        let timeout_ms = due_ms.map_or(FSYNC_INTERVAL_MS, |due_ms: u64| due_ms.saturating_sub(now_ms()));
        let is_woken = engine.sleep_until_commits(Duration::from_millis(timeout_ms));
        engine.tick(now_ms());
        due_ms = engine.flush(now_ms())?.due_ms;
        if stop.recv_timeout(if is_woken { GATHER } else { Duration::ZERO }) == Err(RecvTimeoutError::Disconnected) {
            engine.flush(now_ms())?;
            return Ok(thread_cpu_seconds());
        }
    }
}
