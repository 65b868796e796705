//! Measures the latency of clients that pause for a random time between operations.
//!
//! Each client has a thread. The pauses of asynchronous clients would end on tokio's ticks of 1 ms, so that their requests would
//! arrive in bursts.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use super::operations::Session;
use crate::load::{Load, is_over};
use crate::time::pass;

/// The longest pause between two operations of a client, in round trips.
const PAUSE_RTTS_MAX: f64 = 4.0;

/// The fewest operations that a measurement contains. A lone client can need longer than the window for them.
const SAMPLES_MIN: usize = 3;

/// The interval at which the clients' progress is polled.
const POLL: Duration = Duration::from_millis(5);

/// The state that the clients share with the thread that observes them.
#[derive(Default)]
struct Progress {
    /// The number of clients that have completed their first operation, which opens their connections.
    connected: AtomicUsize,
    /// The number of later operations that have completed.
    completed: AtomicUsize,
    ended: AtomicBool,
}

/// A completed operation.
pub(super) struct Sample<K> {
    /// The value that the client has returned for the operation.
    pub(super) kind: K,
    pub(super) completed_at: Instant,
    pub(super) latency: Duration,
}

/// Calls [`sample`] with clients that each repeat one operation.
pub(super) fn measure(sessions: Vec<Session>, rtt: Duration, window: Duration) -> anyhow::Result<Load> {
    let clients = sessions.into_iter().map(|mut session| move || session.perform());
    let (samples, elapsed) = sample(clients.collect(), rtt, window)?;
    Ok(Load::of(samples.iter().map(|sample| (sample.completed_at, sample.latency)).collect(), elapsed))
}

/// Runs the clients, and returns the operations that complete in a window that opens when all clients are connected. Also
/// returns the actual length of the window.
pub(super) fn sample<K: Send>(
    clients: Vec<impl FnMut() -> anyhow::Result<K> + Send>,
    rtt: Duration,
    window: Duration,
) -> anyhow::Result<(Vec<Sample<K>>, Duration)> {
    let progress = &Progress::default();
    thread::scope(|scope| {
        let clients = Vec::from_iter(clients.into_iter().map(|client| scope.spawn(move || run(client, rtt, progress))));
        wait_for(&progress.connected, clients.len(), &clients);

        let start = Instant::now();
        let completed_before = read(&progress.completed);
        pass(window);
        wait_for(&progress.completed, completed_before + SAMPLES_MIN, &clients);
        let time = start..Instant::now();
        progress.ended.store(true, Ordering::Relaxed); // Relaxed: the flag guards no other data.

        let mut samples = Vec::new();
        for client in clients {
            samples.extend(client.join().expect("a panic exits the process")?);
        }
        samples.retain(|sample| time.contains(&sample.completed_at));
        Ok((samples, time.end - time.start))
    })
}

fn run<K>(
    mut perform: impl FnMut() -> anyhow::Result<K>,
    rtt: Duration,
    progress: &Progress,
) -> anyhow::Result<Vec<Sample<K>>> {
    let pause = || pass(rtt.mul_f64(rand::random_range(0.0..PAUSE_RTTS_MAX)));
    pause();
    perform()?;
    increment(&progress.connected);

    let mut samples = Vec::new();
    loop {
        pause();
        if is_over(&progress.ended) {
            return Ok(samples);
        }

        let start = Instant::now();
        let kind = perform()?;
        samples.push(Sample { kind, completed_at: Instant::now(), latency: start.elapsed() });
        increment(&progress.completed);
    }
}

/// Waits until a counter reaches a value, or until a client has failed.
fn wait_for<T>(counter: &AtomicUsize, value: usize, clients: &[ScopedJoinHandle<'_, T>]) {
    while read(counter) < value && !clients.iter().any(ScopedJoinHandle::is_finished) {
        pass(POLL);
    }
}

fn read(counter: &AtomicUsize) -> usize {
    counter.load(Ordering::Relaxed) // Relaxed: the counters guard no other data.
}

fn increment(counter: &AtomicUsize) {
    counter.fetch_add(1, Ordering::Relaxed); // Relaxed: the counters guard no other data.
}
