//! Measures GET latency while a server does background work.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::anyhow;

use super::Run;
use crate::load::Measured;
use crate::servers::{Side, wait_until};

/// The number of connections that send GETs.
pub(super) const CONNECTIONS: usize = 16;
/// A rate far below any server's capacity, so that high latency indicates a pause.
pub(super) const GETS_PER_SECOND: f64 = 5_000.0;

/// Calls `begin`, and runs `gets_until` on another thread until `is_done` returns true. Returns the elapsed seconds and
/// the GET results.
pub(super) fn until_done(
    gets_until: impl FnOnce(&dyn Fn(Duration) -> bool) -> anyhow::Result<Measured> + Send,
    begin: impl FnOnce() -> anyhow::Result<()>,
    is_done: impl Fn() -> anyhow::Result<bool>,
) -> anyhow::Result<(f64, Measured)> {
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        // This Acquire load pairs with the Release store that sets `is_over`. The flag publishes no other data.
        let gets = scope.spawn(|| gets_until(&|_| is_over.load(Ordering::Acquire)));
        let begun = Instant::now();
        let done = begin().and_then(|()| wait_until(|| Ok(gets.is_finished() || is_done()?)));
        let seconds = begun.elapsed().as_secs_f64();
        // Stop the GET thread. This Release store pairs with that thread's Acquire load of `is_over`.
        is_over.store(true, Ordering::Release);
        let measured = gets.join().map_err(|_| anyhow!("the clients panicked"))??;
        done?;
        Ok((seconds, measured))
    })
}

/// Records the latency of the GETs. `when` describes the period in which they were sent.
pub(super) fn record_latency(run: &Run<'_>, when: &str, side: Side, gets: &Measured) {
    for (name, quantile) in [("p50", 0.5), ("p99.9", 0.999), ("Maximum", 1.0)] {
        let us = gets.latency.value_at_quantile(quantile) as f64 / 1e3;
        run.record(&format!("{name} latency {when}, us"), side.name, us);
    }
}
