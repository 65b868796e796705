//! The flags of `kvd rewind`.

use std::path::PathBuf;
use std::time::SystemTime;

use chrono::{DateTime, FixedOffset};
use clap::{ArgGroup, Args};

/// The last second of the year 9999, after which a time has no RFC 3339 form.
const TIME_MS_MAX: u128 = 253_402_300_799_000;

#[derive(Args)]
#[command(group(ArgGroup::new("action").required(true).args(["list", "to_time", "to_revision"])))]
pub(crate) struct RewindArgs {
    /// Show how far back the files reach, and the large deletions since then
    #[arg(long, conflicts_with_all = ["file", "prefix"])]
    list: bool,
    /// Export the keys as of this time: 2026-12-26T09:14:00Z, 2026-12-26T10:14:00+01:00, or 10m for ten minutes ago
    #[arg(long, value_name = "TIME", value_parser = time_ms, requires = "file")]
    pub(crate) to_time: Option<u64>,
    /// Export the keys as of this revision; not available with partitions
    #[arg(long, value_name = "REVISION", requires = "file")]
    pub(crate) to_revision: Option<u64>,
    /// Export only the keys that start with this prefix
    #[arg(long, value_parser = prefix)]
    pub(crate) prefix: Option<String>,
    /// The file to write or replace; - is standard output
    #[arg(short, long)]
    pub(crate) file: Option<PathBuf>,
}

fn prefix(text: &str) -> Result<String, &'static str> {
    if text.is_empty() {
        return Err("expected a prefix, found an empty argument; to select every key, omit --prefix");
    }
    Ok(text.to_owned())
}

/// Parses a time, and returns it in ms since the Unix epoch.
fn time_ms(text: &str) -> Result<u64, &'static str> {
    let time = match text.parse::<DateTime<FixedOffset>>() {
        Ok(time) => Some(SystemTime::from(time)),
        Err(_) => crate::duration(text).ok().and_then(|age| SystemTime::now().checked_sub(age)),
    };

    let since_epoch = time.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok()).ok_or(
        "expected a time in UTC such as 2026-12-26T09:14:00Z, a time with an offset such as 2026-12-26T10:14:00+01:00, \
         or a duration before now such as 10m",
    )?;
    Ok(since_epoch.as_millis().min(TIME_MS_MAX) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_need_utc_or_an_offset() {
        for text in [
            "2026-12-26T09:14:00Z",
            "2026-12-26T09:14:00.000Z",
            "2026-12-26T09:14:00+00:00",
            "2026-12-26T10:14:00+01:00",
            "2026-12-26T14:44:00+0530",
            "2026-12-25 23:14:00-10:00",
        ] {
            assert_eq!(time_ms(text), Ok(1_798_276_440_000), "{text}");
        }

        for text in ["2026-12-26T09:14:00", "2026-12-26T09:14:00+25:00", "1969-12-31T23:59:59Z", "yesterday"] {
            assert!(time_ms(text).is_err(), "{text}");
        }
    }
}
