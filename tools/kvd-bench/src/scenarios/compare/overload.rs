//! Sends a server three times its peak request rate, and measures throughput, memory use and recovery time.

use std::time::{Duration, Instant};

use super::{KVD, REDIS, Run, VALUE_BYTES, single};
use crate::keys::{self, Dist};
use crate::load::{Clients, Measured, Traffic};
use crate::measure::pinned;
use crate::servers::{Fsync, Server, Side, resident_bytes};

/// Enough connections to keep many requests in flight.
const CONNECTIONS: usize = 500;
const OVERLOAD: f64 = 3.0;
/// Number of intervals that the overload is reported in.
const PARTS: usize = 6;
/// Duration of each peak measurement, as a fraction of the overload. The peak is measured before and after, because
/// machine speed drifts.
const PEAK: f64 = 0.05;
/// Sampling interval while waiting for latency to recover.
const RECOVERY_SAMPLE: Duration = Duration::from_millis(10);

/// Runs the overload once per server. It is long enough not to need several rounds.
pub(super) fn overload(run: &Run<'_>) -> anyhow::Result<()> {
    for (side, server) in &run.start_all(&[KVD, REDIS], Fsync::Never, VALUE_BYTES)? {
        pinned(Some(run.client_core), || once(run, *side, server))??;
    }
    Ok(())
}

fn once(run: &Run<'_>, side: Side, server: &Server) -> anyhow::Result<()> {
    let keys = run.keys(VALUE_BYTES);
    let sequence = keys::sequence(Dist::Uniform, keys as usize);
    let mut traffic = Traffic::new(&single(side.protocol, 0, 1, VALUE_BYTES), keys, &sequence)?;
    let mut clients = Clients::connect(server.address(side.protocol)?, CONNECTIONS)?;
    let length = Duration::from_secs_f64(run.options.overload_seconds);
    let mut ask = |rate, length| clients.run(&mut traffic, rate, |elapsed, _| elapsed >= length);
    let tell = |what: &str, per_second: f64, resident_bytes: u64| {
        run.record(what, "requests/s", side, per_second);
        run.record(what, "resident MiB", side, resident_bytes as f64 / f64::from(1 << 20));
        anstream::eprintln!("overload: {what}: {}: {per_second:.0}/s", side.name);
    };

    ask(None, length.mul_f64(PEAK))?;
    let peak = per_second(&ask(None, length.mul_f64(PEAK))?);
    tell("as many as are answered, before", peak, resident_bytes(server.pid())?);
    let before = ask(Some(peak / 2.0), length.mul_f64(PEAK))?;

    // Elapsed time, requests sent and server memory at the end of each interval.
    let mut parts = Vec::new();
    let over = clients.run(&mut traffic, Some(peak * OVERLOAD), |elapsed, sent| {
        let (since, sent_before) = parts.last().map_or((Duration::ZERO, 0), |(since, sent, _)| (*since, *sent));
        let is_whole = elapsed - since >= length / PARTS as u32 && sent > sent_before;
        if is_whole && parts.len() < PARTS {
            parts.push((elapsed, sent, resident_bytes(server.pid())));
        }
        parts.len() == PARTS
    })?;
    let (mut since, mut sent_before) = (Duration::ZERO, 0);
    for (nth, (elapsed, sent, resident_bytes)) in parts.into_iter().enumerate() {
        let rate = (sent - sent_before) as f64 / (elapsed - since).as_secs_f64();
        tell(&format!("three times as many, part {} of {PARTS}", nth + 1), rate, resident_bytes?);
        (since, sent_before) = (elapsed, sent);
    }

    let (ended, p99_before) = (Instant::now(), p99_us(&before));
    let mut ask = |rate, length| clients.run(&mut traffic, rate, |elapsed, _| elapsed >= length);
    while p99_us(&ask(Some(peak / 2.0), RECOVERY_SAMPLE)?) > p99_before && ended.elapsed() < length {}
    let recovered = ended.elapsed();
    let after = ask(Some(peak / 2.0), length.mul_f64(PEAK))?;
    let peak_after = per_second(&ask(None, length.mul_f64(PEAK))?);
    tell("as many as are answered, after", peak_after, resident_bytes(server.pid())?);

    let share = per_second(&over) / ((peak + peak_after) / 2.0);
    run.record("requests/s of the peak before and after", "three times as many", side, share);
    run.record("p99 at half the peak before, us", "three times as many", side, p99_before);
    run.record("p99 at half the peak after, us", "three times as many", side, p99_us(&after));
    run.record("until p99 is that of before, ms", "three times as many", side, recovered.as_secs_f64() * 1e3);
    anstream::eprintln!("overload: {}: {:.0}% of the peak, recovered in {recovered:.0?}", side.name, 100.0 * share);
    Ok(())
}

fn per_second(measured: &Measured) -> f64 {
    measured.requests as f64 / measured.seconds
}

fn p99_us(measured: &Measured) -> f64 {
    measured.latency.value_at_quantile(0.99) as f64 / 1e3
}
