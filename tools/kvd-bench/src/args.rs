//! Command-line arguments of `kvd-bench`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::keys::Dist;
use crate::load::Protocol;
use crate::scenarios::Trace;

/// Benchmark kvd's engine against other maps and caches, and generate load for servers
#[derive(Parser)]
#[command(name = "kvd-bench", version)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Compare the gets of the engine and other concurrent maps, and update the raw data and the report
    Engine(EngineOptions),
    /// Compare cache hit ratios with exact LRU, the optimal policy, Valkey and Redis, and update the raw data and the report
    Eviction(EvictionOptions),
    /// Compare the engine with other maps on half gets and half sets, and print each measurement as JSON
    Maps(RoundOptions),
    /// Measure sets in the engine with a journal, on one and two threads, and print each measurement as JSON
    Journal(JournalOptions),
    /// Send load to a running server, and print the results as JSON
    Load(LoadOptions),
    /// Start a server that answers the GETs of `load` over HTTP and RESP without parsing them, as a baseline
    Floor(FloorOptions),
    /// Regenerate the report from the raw data
    Report(Paths),
}

#[derive(Clone, Args)]
pub(crate) struct Paths {
    /// Directory for the raw data
    #[arg(long, default_value = "bench/results")]
    pub(crate) raw_dir: PathBuf,
    /// Report file, whose sections on the engine and eviction are overwritten
    #[arg(long, default_value = "docs/bench/tables.md")]
    pub(crate) report: PathBuf,
}

#[derive(Clone, Args)]
pub(crate) struct EngineOptions {
    /// Number of keys; all maps together need about 1 KB of memory for each key
    #[arg(long, value_parser = count, default_value = "1m")]
    pub(crate) keys: usize,
    /// Thread counts to test
    #[arg(long, value_delimiter = ',', default_value = "1,2")]
    pub(crate) threads: Vec<usize>,
    /// Number of rounds; each round measures every map on every workload
    #[arg(long, default_value_t = 5, value_parser = positive)]
    pub(crate) rounds: usize,
    /// Duration of each measurement, in seconds
    #[arg(long, default_value_t = 0.15, value_parser = positive_float)]
    pub(crate) seconds_per_cell: f64,
    #[command(flatten)]
    pub(crate) paths: Paths,
}

#[derive(Clone, Args)]
pub(crate) struct EvictionOptions {
    /// Traces to run
    #[arg(long, value_delimiter = ',', value_enum, default_values_t = Trace::value_variants().to_vec())]
    pub(crate) traces: Vec<Trace>,
    /// Memory limit of each cache, in bytes
    #[arg(long, default_value_t = 32 << 20, value_parser = clap::value_parser!(u64).range(1 << 20..))]
    pub(crate) memory_bytes: u64,
    /// Number of keys in the popularity distribution
    #[arg(long, value_parser = count, default_value = "2m")]
    pub(crate) keys: usize,
    /// Number of requests per trace
    #[arg(long, value_parser = count, default_value = "8m")]
    pub(crate) requests: usize,
    /// Value size in bytes
    #[arg(long, default_value_t = 64, value_parser = value_bytes)]
    pub(crate) value_bytes: usize,
    /// Directory whose */bin is searched for the newest Valkey and Redis, in addition to PATH; repeatable
    #[arg(long, default_value = "target/peers")]
    pub(crate) peers: Vec<PathBuf>,
    /// Skip third-party servers
    #[arg(long)]
    pub(crate) without_peers: bool,
    #[command(flatten)]
    pub(crate) paths: Paths,
}

#[derive(Clone, Copy, Args)]
pub(crate) struct RoundOptions {
    /// Number of keys
    #[arg(long, value_parser = count, default_value = "1m")]
    pub(crate) keys: usize,
    /// Number of rounds
    #[arg(long, default_value_t = 5, value_parser = positive)]
    pub(crate) rounds: usize,
    /// Base duration of a measurement in seconds; `maps` uses 0.5 times this duration, and `journal` 1.5 times
    #[arg(long, default_value_t = 1.0, value_parser = positive_float)]
    pub(crate) seconds: f64,
}

#[derive(Clone, Args)]
pub(crate) struct JournalOptions {
    #[command(flatten)]
    pub(crate) run: RoundOptions,
    /// Directory on a real disk for the temporary journals
    #[arg(long, default_value = "target")]
    pub(crate) dir: PathBuf,
}

#[derive(Clone, Args)]
pub(crate) struct LoadOptions {
    /// Server address
    pub(crate) address: SocketAddr,
    /// Protocol to use
    #[arg(long, value_enum, default_value_t = Protocol::Http)]
    pub(crate) protocol: Protocol,
    /// Use TLS, and trust the certificate authority in this PEM file
    #[arg(long)]
    pub(crate) ca: Option<PathBuf>,
    /// Authenticate each connection with this token; needs the Redis protocol
    #[arg(long)]
    pub(crate) token: Option<String>,
    /// Send the operations in this JSON file instead of gets and sets; needs the Redis protocol
    #[arg(long, conflicts_with_all = ["fill", "depth", "batch", "set_percent", "keys", "dist", "value_bytes"])]
    pub(crate) replay: Option<PathBuf>,
    /// Set all keys before measuring
    #[arg(long)]
    pub(crate) fill: bool,
    /// Number of active connections
    #[arg(long, default_value_t = 50, value_parser = positive)]
    pub(crate) connections: usize,
    /// Pipeline depth: the number of requests sent before waiting for responses
    #[arg(long, default_value_t = 1, value_parser = positive)]
    pub(crate) depth: usize,
    /// Number of keys per batch request [default: single-key requests]
    #[arg(long, value_parser = positive)]
    pub(crate) batch: Option<usize>,
    /// Percentage of requests that are writes
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=100))]
    pub(crate) set_percent: u32,
    /// Total requests per second; latency is measured from each request's scheduled time [default: unlimited]
    #[arg(long, value_parser = positive_float)]
    pub(crate) rate: Option<f64>,
    /// Number of keys
    #[arg(long, value_parser = count, default_value = "1m")]
    pub(crate) keys: usize,
    /// Key distribution
    #[arg(long, value_enum, default_value_t = Dist::Uniform)]
    pub(crate) dist: Dist,
    /// Value size in bytes
    #[arg(long, default_value_t = 64, value_parser = positive)]
    pub(crate) value_bytes: usize,
    /// Duration in seconds, plus 25% for warm-up
    #[arg(long, default_value_t = 5.0, value_parser = positive_float)]
    pub(crate) seconds: f64,
    /// Send this many requests without a warm-up, instead of running for a duration
    #[arg(long, value_parser = positive, conflicts_with = "seconds")]
    pub(crate) requests: Option<usize>,
    /// Print `ready`, then send load without a warm-up until standard input ends; each input line, and the end of the
    /// input, prints one line with the results since the previous one
    #[arg(long, conflicts_with_all = ["seconds", "requests"])]
    pub(crate) interactive: bool,
    /// Run a phase for each input line, such as `{"requests": 500, "rate": 100}`, and print one line with its results
    #[arg(long, conflicts_with_all = ["seconds", "requests", "rate", "interactive"])]
    pub(crate) phases: bool,
    /// Process ID of the server, to report its CPU time and memory
    #[arg(long)]
    pub(crate) pid: Option<u32>,
}

#[derive(Clone, Args)]
pub(crate) struct FloorOptions {
    /// Number of keys
    #[arg(long, value_parser = count, default_value = "1m")]
    pub(crate) keys: usize,
    /// Value size in bytes
    #[arg(long, default_value_t = 64, value_parser = positive)]
    pub(crate) value_bytes: usize,
}

fn positive(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(0) => Err("must be at least 1".to_owned()),
        Ok(number) => Ok(number),
        Err(error) => Err(format!("{error}")),
    }
}

fn positive_float(text: &str) -> Result<f64, String> {
    let number: f64 = text.parse().map_err(|error| format!("{error}"))?;
    if number.is_finite() && number > 0.0 { Ok(number) } else { Err("must be greater than 0".to_owned()) }
}

/// Parses a key count such as `1000`, `1k` or `10m`.
fn count(text: &str) -> Result<usize, String> {
    let lower = text.to_ascii_lowercase();
    let (digits, unit) = match lower.strip_suffix(['k', 'm']) {
        Some(digits) if lower.ends_with('k') => (digits, 1_000),
        Some(digits) => (digits, 1_000_000),
        None => (lower.as_str(), 1),
    };

    let number: u32 = digits.parse().map_err(|error| format!("{error}; expected a number such as 1000, 1k or 10m"))?;
    let keys = u64::from(number) * unit;
    // Key indices are stored as `u32`.
    if (16..=1 << 31).contains(&keys) { Ok(keys as usize) } else { Err("must be from 16 to 2^31".to_owned()) }
}

fn value_bytes(text: &str) -> Result<usize, String> {
    let bytes: usize = text.parse().map_err(|error| format!("{error}"))?;
    if (1..=4096).contains(&bytes) { Ok(bytes) } else { Err("must be from 1 to 4096".to_owned()) }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn key_count_accepts_a_suffix() {
        for (text, keys) in [("1000", 1_000), ("1k", 1_000), ("10m", 10_000_000), ("30M", 30_000_000)] {
            assert_eq!(count(text), Ok(keys), "{text}");
        }

        for text in ["", "k", "10g", "1.5m", "-1", "0", "4294967295m"] {
            assert!(count(text).is_err(), "{text}");
        }
    }
}
