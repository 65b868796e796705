//! The arguments and help texts of `top` and `slow`.

use std::ffi::OsString;

use clap::{ArgGroup, Args};

/// The highest value of `--limit`.
const LIMIT_MAX: usize = 10_000;

pub(super) fn limit(text: &str) -> Result<usize, String> {
    let limit = text.parse().ok().filter(|limit| (1..=LIMIT_MAX).contains(limit));
    limit.ok_or_else(|| format!("expected a number from 1 to {LIMIT_MAX}"))
}

/// Show rates, latency, hot keys and slow requests live, or what uses the most memory
///
/// The live view shows one server and all its databases, and is updated every second. Press q to quit, and p to pause.
/// If there are several URLs, Tab switches to the next server. In a pipe, or with --once or -o, the command prints one
/// snapshot and exits.
///
/// --largest and --prefixes scan the keys of the whole store without reading their values. They cover one database, or
/// all databases with --db all. A size is the length of the key plus the length of the value. It does not include the
/// index or old versions.
#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("scan").args(["largest", "prefixes"]),
    after_help = "\
Examples:
  kvcli top
  kvcli top --json | jq .sample.p99_us
  kvcli top --largest                        the 20 largest keys
  kvcli top --largest img/ -n 5
  kvcli top --prefixes --db all              memory by prefix, in every database
  kvcli top --prefixes user:                 the next level below user:"
)]
pub(crate) struct Top {
    /// With --largest or --prefixes, scan only keys with this prefix
    #[arg(requires = "scan")]
    pub(crate) prefix: Option<OsString>,

    /// List the largest keys
    #[arg(long)]
    pub(crate) largest: bool,

    /// Show memory by prefix: group the keys at the first delimiter after PREFIX, and list the largest groups
    #[arg(long)]
    pub(crate) prefixes: bool,

    /// The text that ends a prefix, for --prefixes [default: either : or /]
    #[arg(long, value_name = "TEXT", requires = "scan", conflicts_with = "largest")]
    pub(crate) delimiter: Option<OsString>,

    /// Print one snapshot instead of the live view
    #[arg(long, conflicts_with = "scan")]
    pub(crate) once: bool,

    /// Show at most this many keys, prefixes or slow requests
    #[arg(short = 'n', long, value_name = "N", default_value_t = 20, value_parser = limit)]
    pub(crate) limit: usize,
}

/// List the most recent slow requests, newest first
///
/// Each server keeps its own slow log in memory. If there are several URLs, the command uses the first server that
/// responds. The log has no values, and shows only the keys that your token may read. Only an admin sees the
/// addresses of clients.
///
/// In a pipe, each request is one tab-separated line: ID, time, microseconds, protocol, operation, client, database,
/// the number of omitted keys, and then one field for each key.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  kvcli slow
  kvcli slow -n 100 -o ndjson
  kvcli slow --reset")]
pub(crate) struct Slow {
    /// Show at most this many requests
    #[arg(short = 'n', long, value_name = "N", default_value_t = 20, value_parser = limit)]
    pub(crate) limit: usize,

    /// Remove all entries from the slow log; requires an admin token
    #[arg(long, conflicts_with = "limit")]
    pub(crate) reset: bool,
}
