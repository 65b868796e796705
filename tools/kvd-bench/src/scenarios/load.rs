//! `kvd-bench load` sends a workload to a running server and prints the results as JSON.

use std::time::Duration;

use anyhow::ensure;
use rustix::time::{ClockId, clock_gettime};

use crate::args::LoadOptions;
use crate::keys;
use crate::load::{Clients, Shape, Traffic};
use crate::measure::pinned;
use crate::results::{ServerUsage, Turn};
use crate::servers::{cpu_time, resident_bytes};

pub(crate) fn load(options: &LoadOptions) -> anyhow::Result<()> {
    ensure!(options.seconds > 0.0, "--seconds must be greater than 0");
    let shape = Shape {
        protocol: options.protocol,
        set_percent: options.set_percent,
        batch: options.batch,
        depth: options.depth,
        key_bytes: options.key_bytes,
        value_bytes: options.value_bytes,
        expires_at_ms: None,
    };
    if options.fill {
        Clients::fill(options.address, &shape, 0..options.keys as u32)?;
    }
    let sequence = keys::sequence(options.dist, options.keys);
    let mut traffic = Traffic::new(&shape, options.keys as u32, &sequence)?;
    let idle = Clients::connect(options.address, options.idle)?;
    let mut clients = Clients::connect(options.address, options.connections)?;
    let seconds = Duration::from_secs_f64(options.seconds);
    let turn = pinned(options.core, || turn(&mut clients, &mut traffic, options.rate, seconds, options.pid))??;
    drop(idle);
    anstream::println!("{}", serde_json::to_string_pretty(&turn)?);
    Ok(())
}

/// Warms up for a quarter of `length`, then measures for `length`. If `pid` is given, also records the server's
/// resource usage.
pub(super) fn turn(
    clients: &mut Clients,
    traffic: &mut Traffic<'_>,
    rate: Option<f64>,
    length: Duration,
    pid: Option<u32>,
) -> anyhow::Result<Turn> {
    clients.run(traffic, rate, |elapsed, _| elapsed >= length / 4)?;
    let before = pid.map(cpu_time).transpose()?;
    let client_before = own_cpu_time();
    let measured = clients.run(traffic, rate, |elapsed, _| elapsed >= length)?;
    let client_cpu = own_cpu_time() - client_before;
    let (seconds, requests) = (measured.seconds, measured.requests);
    let mut server = None;
    if let (Some(pid), Some(before)) = (pid, before) {
        let cpu = cpu_time(pid)?.saturating_sub(before).as_secs_f64();
        server = Some(ServerUsage {
            cpu_us_per_request: cpu * 1e6 / requests as f64,
            cpu_share: cpu / seconds,
            resident_bytes: resident_bytes(pid)?,
        });
    }
    let us = |quantile: f64| measured.latency.value_at_quantile(quantile) as f64 / 1e3;
    Ok(Turn {
        seconds,
        requests,
        requests_per_second: requests as f64 / seconds,
        p50_us: us(0.5),
        p90_us: us(0.9),
        p99_us: us(0.99),
        p99_9_us: us(0.999),
        p99_99_us: us(0.9999),
        longest_us: us(1.0),
        client_cpu_us_per_request: client_cpu * 1e6 / requests as f64,
        server,
    })
}

/// Returns the user and system time of the calling thread, in seconds.
pub(super) fn own_cpu_time() -> f64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}
