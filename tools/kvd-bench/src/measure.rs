//! Times workloads on maps, with each thread pinned to a core.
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

use crate::keys::{self, Dist, KeyCursor};
use crate::rounds::alternate;
use crate::sides::{Access, BATCH, Handle, Loaded, Side};

/// Number of keys in a batched get or a pipeline.
pub(crate) const KEYS_PER_CALL: usize = 16;
/// Number of batches between clock reads.
const BATCHES_PER_CLOCK_READ: u64 = 16;
/// Warm-up time as a fraction of the measurement. It flushes the previous map's data from the CPU cache.
const WARM_UP: f64 = 0.1;

/// The kind of operation to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Work {
    Get,
    /// A get whose key depends on the result of the previous get.
    ChainedGet,
    /// One call that gets [`KEYS_PER_CALL`] keys.
    BatchedGet,
    /// Gets that alternate with sets of existing keys.
    Mixed,
    /// The operations of [`Work::Mixed`], in pipelines of [`KEYS_PER_CALL`].
    Pipelined,
}

/// A combination of map, operation and thread count that is measured once per round.
pub(crate) struct Lane<'a> {
    pub(crate) map: &'a Loaded,
    pub(crate) work: Work,
    pub(crate) threads: usize,
}

/// Measures the lanes for `seconds` each, in alternating rounds. Returns each lane's nanoseconds per operation on one
/// thread, for each round.
pub(crate) fn compare(
    lanes: &[Lane<'_>],
    keys: usize,
    dist: Dist,
    rounds: usize,
    seconds: f64,
) -> anyhow::Result<Vec<Vec<f64>>> {
    let sequence = &keys::sequence(dist, keys);
    alternate(rounds, lanes, |round, lane| {
        // Start at a new offset to avoid the keys that the previous round left in the CPU cache.
        let start = round * sequence.len() / rounds;
        (lane.map.measure)(&Job { work: lane.work, threads: lane.threads, sequence, start, seconds })
    })
}

pub(crate) struct Job<'a> {
    work: Work,
    threads: usize,
    /// Key indices in access order. Each thread starts at a different offset.
    sequence: &'a [u32],
    /// The first thread's offset in `sequence`.
    start: usize,
    seconds: f64,
}

/// Returns the mean time per key on one thread, in nanoseconds. Fails if there are fewer cores than threads, or if
/// the writes commit nothing.
pub(crate) fn measure<S: Side>(side: &S, job: &Job<'_>) -> anyhow::Result<f64> {
    let cores = cores()?;
    ensure!(job.threads <= cores.len(), "cannot run {} threads on {} cores", job.threads, cores.len());

    let revision_before = side.revision();
    let barrier = Barrier::new(job.threads);
    let nanoseconds = thread::scope(|scope| {
        let threads: Vec<_> = (0..job.threads)
            .map(|index| {
                let barrier = &barrier;
                let core = cores[index];
                // Each thread has its own value, so that threads do not contend on its reference count.
                let value = keys::value();
                let start = job.start + index * (job.sequence.len() / job.threads);
                scope.spawn(move || {
                    pin(core)?;
                    let _reuse = crate::allocator::reuse();
                    let mut cursor = KeyCursor::new(job.sequence, start);
                    let mut handle = side.handle();
                    let mut out = vec![0; value.len()];
                    let mut turn = Turn { cursor: &mut cursor, value: &value, out: &mut out };
                    Ok(turn.run(&mut handle, job, barrier))
                })
            })
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().expect("a benchmark thread panicked"))
            .collect::<anyhow::Result<Vec<f64>>>()
    })?;

    if matches!(job.work, Work::Mixed | Work::Pipelined) && revision_before.is_some() {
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
            Work::Mixed => time(handle, job, barrier, |access| self.mixed(access)),
            Work::Pipelined => time(handle, job, barrier, |access| self.pipelined(access)),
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
            let found = access.get_many(&keys.each_ref().map(|key| &key[..]), self.out);
            assert!(found == KEYS_PER_CALL, "every key has a value");
        }
    }

    fn mixed(&mut self, access: &mut impl Access) {
        for position in 0..BATCH {
            let index = self.cursor.next();
            if is_set(position) {
                access.set(&keys::key(index), self.value);
            } else {
                self.get_one(access, index);
            }
        }
    }

    fn pipelined(&mut self, access: &mut impl Access) {
        for _ in 0..BATCH / KEYS_PER_CALL {
            let pipeline = std::array::from_fn(|position| (keys::key(self.cursor.next()), is_set(position)));
            access.pipeline(&pipeline, self.value, self.out);
        }
    }
}

/// Returns whether the operation at this position of a mixed workload is a set.
fn is_set(position: usize) -> bool {
    position % 2 == 1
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
