//! Times one workload on one map, with each thread pinned to a core.
//!
//! The clock is read about once per thousand operations. Independent gets overlap in the CPU and so measure throughput.
//! To measure latency, a chained get derives its key from the previous value.

use std::hint::black_box;
use std::sync::Barrier;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use crate::keys::{self, KEY_BYTES, KeyCursor};
use crate::sides::{Access, BATCH, Handle, Side};

/// Number of keys in a batched get or set.
pub(crate) const KEYS_PER_CALL: usize = 16;
/// Number of batches between clock reads.
const BATCHES_PER_CLOCK_READ: u64 = 16;
/// Warm-up time as a fraction of the measurement. It flushes the previous map's data from the CPU cache.
const WARM_UP: f64 = 0.1;

/// The kind of operation to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Work {
    Get,
    /// A get whose key depends on the result of the previous get.
    ChainedGet,
    /// One call that gets [`KEYS_PER_CALL`] keys.
    BatchedGet,
    /// Gets interleaved with the given percentage of sets.
    Mixed(u32),
    /// The operations of [`Work::Mixed`], in pipelines of [`KEYS_PER_CALL`].
    Pipelined(u32),
    /// Separate calls that set [`KEYS_PER_CALL`] keys.
    SetSingly,
    /// One call that sets [`KEYS_PER_CALL`] keys non-atomically.
    BatchedSet,
    /// One call that sets [`KEYS_PER_CALL`] keys atomically.
    SetTogether,
}

impl Work {
    fn writes(self) -> bool {
        match self {
            Work::Get | Work::ChainedGet | Work::BatchedGet => false,
            Work::Mixed(set_percent) | Work::Pipelined(set_percent) => set_percent > 0,
            Work::SetSingly | Work::BatchedSet | Work::SetTogether => true,
        }
    }
}

pub(crate) struct Job<'a> {
    pub(crate) work: Work,
    pub(crate) threads: usize,
    pub(crate) keys: usize,
    /// Key indices in access order. Each thread starts at a different offset.
    pub(crate) sequence: &'a [u32],
    /// The first thread's offset in `sequence`.
    pub(crate) start: usize,
    pub(crate) seconds: f64,
}

/// Returns the mean time per key on one thread, in nanoseconds. Fails if there are fewer cores than threads, or if
/// the writes commit nothing.
pub(crate) fn measure<S: Side>(side: &S, value: &Bytes, job: &Job<'_>) -> anyhow::Result<f64> {
    let cores = cores()?;
    ensure!(job.threads <= cores.len(), "cannot run {} threads on {} cores", job.threads, cores.len());

    let revision_before = side.revision();
    let barrier = Barrier::new(job.threads);
    let nanoseconds = thread::scope(|scope| {
        let threads: Vec<_> = (0..job.threads)
            .map(|index| {
                let barrier = &barrier;
                let core = cores[index];
                // Copy the value so that threads do not contend on its reference count.
                let value = Bytes::copy_from_slice(value);
                let start = job.start + index * (job.sequence.len() / job.threads);
                scope.spawn(move || {
                    pin(core)?;
                    let _reuse = crate::allocator::reuse();
                    let mut cursor = KeyCursor::new(job.sequence, start);
                    let mut handle = side.handle();
                    let mut out = vec![0; value.len()];
                    let mut turn = Turn { cursor: &mut cursor, keys: job.keys, value: &value, out: &mut out };
                    Ok(turn.run(&mut handle, job, barrier))
                })
            })
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().expect("a benchmark thread panicked"))
            .collect::<anyhow::Result<Vec<f64>>>()
    })?;

    if job.work.writes() && revision_before.is_some() {
        ensure!(side.revision() > revision_before, "expected {:?} to commit, found the same revision", job.work);
    }

    // Use the harmonic mean, because throughput is additive and time per operation is not.
    let rate: f64 = nanoseconds.iter().map(|nanoseconds| 1.0 / nanoseconds).sum();
    Ok(job.threads as f64 / rate)
}

/// Returns the cores that the calling thread may run on.
pub(crate) fn cores() -> anyhow::Result<Vec<usize>> {
    let set = sched_getaffinity(None).context("cannot read the CPU affinity")?;
    Ok((0..CpuSet::MAX_CPU).filter(|&core| set.is_set(core)).collect())
}

/// Pins the calling thread to `core`.
pub(crate) fn pin(core: usize) -> anyhow::Result<()> {
    let mut set = CpuSet::new();
    set.set(core);
    sched_setaffinity(None, &set).with_context(|| format!("cannot pin the thread to core {core}"))
}

/// Returns the user and system time of the calling thread, in seconds.
pub(crate) fn thread_cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// Per-thread state of a measurement.
struct Turn<'a> {
    cursor: &'a mut KeyCursor<'a>,
    keys: usize,
    value: &'a Bytes,
    /// Buffer that gets copy values into.
    out: &'a mut [u8],
}

impl Turn<'_> {
    fn run(&mut self, handle: &mut impl Handle, job: &Job<'_>, barrier: &Barrier) -> f64 {
        match job.work {
            Work::Get => time(handle, job, barrier, |access| self.get::<false>(access)),
            Work::ChainedGet => time(handle, job, barrier, |access| self.get::<true>(access)),
            Work::BatchedGet => time(handle, job, barrier, |access| self.get_batched(access)),
            Work::Mixed(percent) => {
                let mut due = 0;
                time(handle, job, barrier, |access| self.mixed(access, percent, &mut due))
            }
            Work::Pipelined(percent) => {
                let mut due = 0;
                time(handle, job, barrier, |access| self.pipelined(access, percent, &mut due))
            }
            Work::SetSingly => time(handle, job, barrier, |access| self.set_singly(access)),
            Work::BatchedSet => time(handle, job, barrier, |access| self.set_batched(access)),
            Work::SetTogether => time(handle, job, barrier, |access| self.set_together(access)),
        }
    }

    #[inline]
    fn get_one(&mut self, access: &mut impl Access, index: u32) {
        let found = access.get(&keys::key(index), self.out);
        black_box(&*self.out);
        assert!(found.is_some(), "every key has a value");
    }

    fn get<const CHAINED: bool>(&mut self, access: &mut impl Access) {
        for _ in 0..BATCH {
            let mut index = self.cursor.next();
            if CHAINED {
                // This byte is always 0, but using it creates a data dependency: the CPU cannot start the next lookup
                // until the previous one has finished.
                index ^= u32::from(self.out[0]);
            }
            self.get_one(access, index);
        }
    }

    fn get_batched(&mut self, access: &mut impl Access) {
        for _ in 0..BATCH / KEYS_PER_CALL {
            let keys: [_; KEYS_PER_CALL] = std::array::from_fn(|_| keys::key(self.cursor.next()));
            let found = access.get_many(&borrowed(&keys), self.out);
            assert!(found == KEYS_PER_CALL, "every key has a value");
        }
    }

    fn mixed(&mut self, access: &mut impl Access, percent: u32, due: &mut u32) {
        for _ in 0..BATCH {
            let index = self.cursor.next();
            if is_set_due(percent, due) {
                access.set(&keys::key(index), self.value);
            } else {
                self.get_one(access, index);
            }
        }
    }

    fn pipelined(&mut self, access: &mut impl Access, percent: u32, due: &mut u32) {
        for _ in 0..BATCH / KEYS_PER_CALL {
            let pipeline = std::array::from_fn(|_| (keys::key(self.cursor.next()), is_set_due(percent, due)));
            access.pipeline(&pipeline, self.value, self.out);
        }
    }

    fn set_singly(&mut self, access: &mut impl Access) {
        for _ in 0..BATCH / KEYS_PER_CALL {
            for key in self.neighbours() {
                access.set(&key, self.value);
            }
        }
    }

    fn set_batched(&mut self, access: &mut impl Access) {
        for _ in 0..BATCH / KEYS_PER_CALL {
            access.set_each(&borrowed(&self.neighbours()), self.value);
        }
    }

    fn set_together(&mut self, access: &mut impl Access) {
        for _ in 0..BATCH / KEYS_PER_CALL {
            access.set_many(&borrowed(&self.neighbours()), self.value);
        }
    }

    /// Returns keys with consecutive indices, because an atomic set needs distinct keys. Their hashes are unrelated.
    fn neighbours(&mut self) -> [[u8; KEY_BYTES]; KEYS_PER_CALL] {
        let first = self.cursor.next() as usize;
        std::array::from_fn(|offset| keys::key(((first + offset) % self.keys) as u32))
    }
}

/// Returns true for `percent` of every 100 calls, evenly spaced. `due` carries the remainder between calls.
#[inline]
fn is_set_due(percent: u32, due: &mut u32) -> bool {
    *due += percent;
    let is_due = *due >= 100;
    if is_due {
        *due -= 100;
    }
    is_due
}

fn borrowed(keys: &[[u8; KEY_BYTES]; KEYS_PER_CALL]) -> [&[u8]; KEYS_PER_CALL] {
    keys.each_ref().map(|key| &key[..])
}

/// Returns nanoseconds per operation. Each call of `batch` must perform [`BATCH`] operations.
fn time<H: Handle>(handle: &mut H, job: &Job<'_>, barrier: &Barrier, mut batch: impl FnMut(&mut H::Access<'_>)) -> f64 {
    let mut run_for = |seconds: f64| {
        let start = Instant::now();
        let length = Duration::from_secs_f64(seconds);
        let mut operations = 0;
        loop {
            for _ in 0..BATCHES_PER_CLOCK_READ {
                batch(&mut handle.batch());
            }
            operations += BATCHES_PER_CLOCK_READ * BATCH as u64;
            let elapsed = start.elapsed();
            if elapsed >= length {
                return elapsed.as_nanos() as f64 / operations as f64;
            }
        }
    };

    barrier.wait();
    run_for(job.seconds * WARM_UP);
    run_for(job.seconds)
}
