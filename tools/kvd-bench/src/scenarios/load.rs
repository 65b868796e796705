//! `kvd-bench load` sends a workload to a running server and prints the results as JSON.

use std::num::NonZeroU32;
use std::sync::mpsc::{self, TryRecvError};
use std::time::Duration;
use std::{io, thread};

use anyhow::{Context, ensure};
use procfs::WithCurrentSystemInfo;
use procfs::process::Process;
use serde::Deserialize;

use crate::args::LoadOptions;
use crate::keys;
use crate::load::{Clients, Endpoint, Protocol, Replay, RequestFormat, Traffic, Workload};
use crate::measure::thread_cpu_seconds;
use crate::results::{ServerUsage, Turn};

pub(crate) fn load(options: &LoadOptions) -> anyhow::Result<()> {
    let needs_resp = options.token.is_some() || options.replay.is_some();
    ensure!(!needs_resp || options.protocol == Protocol::Resp, "--token and --replay need --protocol resp");

    let endpoint = Endpoint::new(options.address, options.ca.as_deref(), options.token.clone())?;
    let format = RequestFormat {
        protocol: options.protocol,
        set_percent: options.set_percent,
        batch: options.batch,
        depth: options.depth,
        value_bytes: options.value_bytes,
    };
    if options.fill {
        Clients::fill(&endpoint, &format, options.keys as u32)?;
    }

    let sequence;
    let workload: Box<dyn Workload> = if let Some(path) = &options.replay {
        Box::new(Replay::read(path)?)
    } else {
        sequence = keys::sequence(options.dist, options.keys);
        Box::new(Traffic::new(&format, options.keys as u32, &sequence)?)
    };

    let clients = Clients::connect(&endpoint, options.connections)?;
    let mut generator = Generator { clients, workload, rate: options.rate, pid: options.pid };

    if options.interactive {
        return generator.measure_periods();
    }
    if options.phases {
        return generator.measure_phases();
    }
    let turn = if let Some(requests) = options.requests {
        generator.measure(|_, sent| sent >= requests as u64)?
    } else {
        generator.measure_after_warm_up(Duration::from_secs_f64(options.seconds))?
    };
    anstream::println!("{}", serde_json::to_string_pretty(&turn)?);
    Ok(())
}

/// An input line of `--phases`.
#[derive(Deserialize)]
struct Phase {
    requests: u64,
    /// Requests per second, or `None` for a closed loop.
    rate: Option<NonZeroU32>,
}

struct Generator<'a> {
    clients: Clients,
    workload: Box<dyn Workload + 'a>,
    rate: Option<f64>,
    /// The server's process ID, if its resource usage is measured.
    pid: Option<u32>,
}

impl Generator<'_> {
    /// Warms up for a quarter of `length`, then measures for `length`.
    fn measure_after_warm_up(&mut self, length: Duration) -> anyhow::Result<Turn> {
        self.clients.run(self.workload.as_mut(), self.rate, |elapsed, _| elapsed >= length / 4)?;
        self.measure(|elapsed, _| elapsed >= length)
    }

    /// Measures consecutive periods and prints a line for each. A line on standard input ends a period, and the end of
    /// the input ends the last one.
    fn measure_periods(&mut self) -> anyhow::Result<()> {
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || io::stdin().lines().map_while(Result::ok).try_for_each(|_| sender.send(())));
        anstream::println!("ready");

        loop {
            let mut input = Err(TryRecvError::Empty);
            let turn = self.measure(|_, sent| {
                // A period needs at least one request, and consumes only one line.
                if sent > 0 && input == Err(TryRecvError::Empty) {
                    input = lines.try_recv();
                }
                input != Err(TryRecvError::Empty)
            })?;

            anstream::println!("{}", serde_json::to_string(&turn)?);
            if input == Err(TryRecvError::Disconnected) {
                return Ok(());
            }
        }
    }

    /// Measures a phase for each line on standard input. The connections stay open and idle between the phases.
    fn measure_phases(&mut self) -> anyhow::Result<()> {
        for line in io::stdin().lines() {
            let line = line?;
            let phase: Phase = serde_json::from_str(&line).with_context(|| format!("invalid phase `{line}`"))?;
            self.rate = phase.rate.map(|rate| f64::from(rate.get()));

            let turn = self.measure(|_, sent| sent >= phase.requests)?;
            anstream::println!("{}", serde_json::to_string(&turn)?);
        }
        Ok(())
    }

    /// Measures until `is_over(elapsed, requests_sent)` returns true.
    fn measure(&mut self, is_over: impl FnMut(Duration, u64) -> bool) -> anyhow::Result<Turn> {
        let server_cpu_before = self.pid.map(cpu_time).transpose()?;
        let client_cpu_before = thread_cpu_seconds();
        let measured = self.clients.run(self.workload.as_mut(), self.rate, is_over)?;
        let client_cpu = thread_cpu_seconds() - client_cpu_before;
        let seconds = measured.seconds;
        let requests = measured.requests;

        let mut server = None;
        if let Some((pid, cpu_before)) = self.pid.zip(server_cpu_before) {
            let cpu = cpu_time(pid)?.saturating_sub(cpu_before).as_secs_f64();
            server = Some(ServerUsage {
                cpu_us_per_request: cpu * 1e6 / requests as f64,
                cpu_share: cpu / seconds,
                resident_bytes: process(pid)?.stat()?.rss_bytes().get(),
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
}

fn process(pid: u32) -> anyhow::Result<Process> {
    Process::new(i32::try_from(pid)?).with_context(|| format!("cannot read the status of process {pid}"))
}

/// Returns the user and system time of a process and of its running and exited children. Scheduler statistics are
/// precise but omit exited threads, so the coarser tick count is used when it is larger.
fn cpu_time(pid: u32) -> anyhow::Result<Duration> {
    let process = process(pid)?;
    let threads = process.tasks()?.flatten().filter_map(|task| task.schedstat().ok());
    let exact = Duration::from_nanos(threads.map(|thread| thread.sum_exec_runtime).sum());

    let stat = process.stat()?;
    let time = |ticks: f64| Duration::from_secs_f64(ticks / procfs::ticks_per_second() as f64);
    let coarse = time((stat.utime + stat.stime) as f64);
    let exited_children = time((stat.cutime + stat.cstime) as f64);

    // A child that the process reaps during this call is left out.
    let child_ids = process.task_main_thread()?.children()?;
    let running_children = child_ids.into_iter().filter_map(|child| cpu_time(child).ok()).sum::<Duration>();
    Ok(exact.max(coarse) + exited_children + running_children)
}
