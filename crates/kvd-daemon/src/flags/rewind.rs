//! The flags of `kvd rewind`.

use std::path::PathBuf;
use std::time::SystemTime;

use clap::{ArgGroup, Args};

/// The last second of the year 9999, after which a time has no RFC 3339 form.
const TIME_MS_MAX: u128 = 253_402_300_799_000;

#[derive(Args)]
#[command(group(ArgGroup::new("action").required(true).args(["list", "to_time", "to_revision"])))]
pub(crate) struct RewindArgs {
    /// Show how far back the files reach, and the large deletions since then
    #[arg(long, conflicts_with_all = ["file", "prefix"])]
    list: bool,
    /// Export the keys as of this time: in UTC such as 2026-12-26T09:14:00Z, or a duration before now such as 10m
    #[arg(long, value_name = "TIME", value_parser = time_ms, requires = "file")]
    pub(crate) to_time: Option<u64>,
    /// Export the keys as of this revision; not available with partitions
    #[arg(long, value_name = "REVISION", requires = "file")]
    pub(crate) to_revision: Option<u64>,
    /// Export only the keys that start with this prefix
    #[arg(long)]
    pub(crate) prefix: Option<String>,
    /// The file to write; replaced if it exists
    #[arg(short, long)]
    pub(crate) file: Option<PathBuf>,
}

/// Parses a time, and returns it in ms since the Unix epoch.
fn time_ms(text: &str) -> Result<u64, &'static str> {
    let ago = || SystemTime::now().checked_sub(humantime::parse_duration(text).ok()?);
    let time = humantime::parse_rfc3339(text).ok().or_else(ago);
    let since = time.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
    since
        .map(|since| since.as_millis().min(TIME_MS_MAX) as u64)
        .ok_or("expected a time in UTC such as 2026-12-26T09:14:00Z, or a duration before now such as 10m")
}
