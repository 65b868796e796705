//! LATENCY and CONFIG RESETSTAT.

use std::collections::BTreeSet;

use futures_util::future::OptionFuture;
use kvd_redis::{Diagnostics, lookup};
use kvd_resp::encode::Output;
use kvd_resp::error::RespError;
use kvd_store::{Access, AuditSubject, Store};

use crate::activity::{OperationTotals, Spikes};
use crate::resp::session::Session;
use crate::resp::statistics::Statistics;

/// The only latency event. As in Redis, it stands for slow commands.
const EVENT: &[u8] = b"command";

/// Executes a command, and writes its response unless it fails.
pub(crate) async fn answer(session: &mut Session<'_>, command: &Diagnostics<'_>) -> Result<(), RespError> {
    session.authorize(&match command {
        Diagnostics::LatencyReset(_) => Access::Control("reset latency", &AuditSubject::SERVER),
        Diagnostics::ResetStatistics => Access::Control("reset statistics", &AuditSubject::SERVER),
        _ => Access::Stats,
    })?;

    let shared = &session.service.shared;
    let server = session.server;
    let output = &mut session.output;
    let slow_log = &server.activity.slow_log;

    match command {
        Diagnostics::SlowLogGet(_) | Diagnostics::SlowLogLen | Diagnostics::SlowLogReset => {
            unreachable!("SLOWLOG is one of the common commands")
        }
        Diagnostics::LatencyLatest => {
            let Spikes { history, longest_ms } = slow_log.spikes();
            output.array(history.len().min(1));
            if let Some((time_s, duration_ms)) = history.back() {
                output.array(4);
                output.bulk(EVENT);
                write_integers(output, [*time_s, *duration_ms, longest_ms]);
            }
        }
        Diagnostics::LatencyHistory(event) => {
            let Spikes { history, .. } = if *event == EVENT { slow_log.spikes() } else { Spikes::default() };
            output.array(history.len());
            for (time_s, duration_ms) in history {
                output.array(2);
                write_integers(output, [time_s, duration_ms]);
            }
        }
        Diagnostics::LatencyReset(events) => {
            output.integer(((events.is_empty() || events.contains(&EVENT)) && slow_log.clear_spikes()).into());
        }
        Diagnostics::LatencyDoctor => {
            output.verbatim(&doctor(&slow_log.spikes(), slow_log.settings().threshold.is_some()))
        }
        Diagnostics::LatencyHistogram(names) => {
            let statistics = shared.baseline.since(|| Statistics::read(server, &shared.clients, None));
            let named: BTreeSet<_> = names.iter().filter_map(|name| command_name(name)).collect();
            // The name of a container selects all of its subcommands.
            let is_in_named = |name: &str| name.split_once('|').is_some_and(|(container, _)| named.contains(container));
            let is_wanted = |name: &str| names.is_empty() || named.contains(name) || is_in_named(name);
            let commands = Vec::from_iter(statistics.commands().filter(|(name, _)| is_wanted(name)));

            output.map(commands.len());
            for (name, total) in commands {
                write_histogram(output, name, total);
            }
        }
        Diagnostics::ResetStatistics => {
            let stats = OptionFuture::from(session.store.map(Store::stats)).await;
            shared.baseline.set(|| Statistics::read(server, &shared.clients, stats.as_ref()));
            server.activity.reset_memory_peak();
            output.simple("OK");
        }
    }
    Ok(())
}

/// Returns the name of the command that an argument such as `GET` or `client|LIST` refers to.
fn command_name(argument: &[u8]) -> Option<&'static str> {
    let mut words = argument.splitn(2, |byte| *byte == b'|');
    lookup(words.next()?, words.next()).map(|spec| spec.name)
}

fn write_integers(output: &mut Output, numbers: impl IntoIterator<Item = u64>) {
    for number in numbers {
        output.integer(number as i64);
    }
}

/// Writes a command's cumulative histogram. As in Redis, the buckets are powers of two, and empty buckets are left out.
fn write_histogram(output: &mut Output, name: &str, OperationTotals { durations, .. }: &OperationTotals) {
    let mut buckets = Vec::from_iter(durations.by_powers_of_two().filter(|(_, count)| *count > 0));
    buckets.dedup_by_key(|(_, count)| *count);

    output.bulk(name.as_bytes());
    output.map(2);
    output.bulk(b"calls");
    write_integers(output, [durations.count()]);
    output.bulk(b"histogram_usec");
    output.map(buckets.len());
    write_integers(output, buckets.into_iter().flat_map(<[u64; 2]>::from));
}

/// Summarizes the spikes for LATENCY DOCTOR.
fn doctor(Spikes { history, longest_ms }: &Spikes, is_logging: bool) -> String {
    match history.back() {
        Some((_, latest_ms)) => format!(
            "Seconds with slow requests: {}. The latest spike was {latest_ms} ms, and the longest was {longest_ms} ms.\n\
             SLOWLOG GET lists the requests. If writes are slow, compare kvd_fsync_duration_seconds and \
             kvd_raft_commit_duration_seconds in /metrics.\n",
            history.len()
        ),
        None if is_logging => {
            "No request has reached slowlog-log-slower-than since startup or LATENCY RESET.\n".to_owned()
        }
        None => "The slow log is off. Turn it on with CONFIG SET slowlog-log-slower-than 10000.\n".to_owned(),
    }
}
