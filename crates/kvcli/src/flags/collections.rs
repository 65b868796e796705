//! The arguments and help texts of `members`, `add`, `remove` and `pop`.

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};
use kvd_rest::queue::WAIT_MAX;
use kvd_rest::ttl;
use kvd_types::Ttl;

use super::arguments::revision;
use crate::words::{MemberWords, OneKeyWords};

/// Print the members of a hash, set, list, sorted set or stream
///
/// Each member is one line of tab-separated, escaped columns: the field and value of a hash, the value and score of a
/// sorted set, or the ID, fields and values of a stream's entry. All members are read at one revision. With
/// `--read local` or a minimum revision, a large collection that changes meanwhile is an error with exit code 5.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  kvcli members user:1
  kvcli members user:1 --name email -o raw     the value of one field
  kvcli members scores --reverse -n 3          the three highest scores
  kvcli members scores --min-score 100
  kvcli members jobs --limit 10 -o ndjson")]
pub(crate) struct Members {
    #[command(flatten)]
    pub(crate) words: OneKeyWords,

    /// Print only the member with this field, value or entry ID
    #[arg(long, allow_hyphen_values = true)]
    pub(crate) name: Option<OsString>,

    /// Print at most this many members
    #[arg(short = 'n', long, value_name = "COUNT", value_parser = value_parser!(u64).range(1..))]
    pub(crate) limit: Option<u64>,

    /// Start with the last element of a list, the highest score of a sorted set, or the newest entry of a stream
    #[arg(long)]
    pub(crate) reverse: bool,

    /// Print only the members of a sorted set that have at least this score
    #[arg(long, value_name = "SCORE", value_parser = score, allow_hyphen_values = true)]
    pub(crate) min_score: Option<f64>,

    /// Print only the members of a sorted set that have at most this score
    #[arg(long, value_name = "SCORE", value_parser = score, allow_hyphen_values = true)]
    pub(crate) max_score: Option<f64>,

    /// Read the version that the key had at this revision
    #[arg(long, value_name = "REVISION", value_parser = revision)]
    pub(crate) rev: Option<u64>,
}

fn score(text: &str) -> Result<f64, &'static str> {
    text.parse::<f64>().ok().filter(|score| !score.is_nan()).ok_or("expected a number, inf or -inf")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum CollectionType {
    /// FIELD VALUE [FIELD VALUE]...
    Hash,
    /// VALUE...
    Set,
    /// VALUE...
    List,
    /// VALUE SCORE [VALUE SCORE]...
    Zset,
    /// FIELD VALUE [FIELD VALUE]..., which form one entry
    Stream,
}

/// Add members to a collection atomically
///
/// A missing key is created. An existing field gets the new value, and an existing member of a sorted set gets the new
/// score. The command prints the number of new members, or the ID of a stream's new entry.
#[derive(Debug, Args)]
#[command(
    override_usage = "kvcli add [OPTIONS] --type TYPE KEY VALUE...",
    after_help = "\
Examples:
  kvcli add -t hash user:1 name Ada email ada@example.com
  kvcli add -t set tags red green --ttl 1h
  kvcli add -t list jobs 'resize 7'
  kvcli add -t list jobs --value \"$json\"     keep backslashes, which JSON needs
  kvcli add -t zset scores ada 12.5
  kvcli add -t stream events kind login user 1"
)]
pub(crate) struct Add {
    #[command(flatten)]
    pub(crate) words: MemberWords,

    /// The type of the collection, which determines the meaning of the values
    #[arg(short = 't', long = "type", value_name = "TYPE")]
    pub(crate) collection_type: CollectionType,

    /// Add each value to the front of a list instead of the back
    #[arg(long)]
    pub(crate) front: bool,

    /// Set this TTL if the key is new or does not expire, such as 30s, 5m, 2h or 7d
    #[arg(long, value_name = "DURATION", value_parser = ttl::parse, allow_hyphen_values = true)]
    pub(crate) ttl: Option<Ttl>,
}

/// Remove members from a collection atomically
///
/// Name a hash's members by field, a stream's entries by ID, and other members by value. A list loses every element
/// with that value. The command prints the number of removed members. Removing the last member deletes the key, unless
/// the key holds a stream.
#[derive(Debug, Args)]
#[command(
    override_usage = "kvcli remove [OPTIONS] KEY NAME...",
    after_help = "\
Examples:
  kvcli remove user:1 email
  kvcli remove tags red green
  kvcli remove active --once --value-file job     acknowledge a job"
)]
pub(crate) struct Remove {
    #[command(flatten)]
    pub(crate) words: MemberWords,

    /// Remove only the first element of a list that has the value, and exit with 1 if there is none
    #[arg(long)]
    pub(crate) once: bool,
}

/// Remove and print members of a list, sorted set or set
///
/// The command takes the first element of a list, the member of a sorted set with the lowest score, or a random member
/// of a set. One element of a list or a set is printed as `kvcli get` prints a value, so a pipe gets its exact bytes.
/// The output of a sorted set, or for a higher --count, is like that of `kvcli members`. If the key does not exist, the
/// exit code is 1.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  kvcli pop jobs | jq .
  kvcli pop jobs --wait 30s --to active > job     wait for a job, and keep it until it is acknowledged
  kvcli pop scores --back --count 3")]
pub(crate) struct Pop {
    #[command(flatten)]
    pub(crate) words: OneKeyWords,

    /// Take up to this many members
    #[arg(short = 'n', long, default_value_t = 1, value_parser = value_parser!(u16).range(1..=10_000))]
    pub(crate) count: u16,

    /// Take the last elements of a list, or the highest scores of a sorted set
    #[arg(long)]
    pub(crate) back: bool,

    /// Wait up to this long for an element of a list, such as 500ms, 30s or 1h
    #[arg(long, value_name = "DURATION", value_parser = wait)]
    pub(crate) wait: Option<Duration>,

    /// Move the elements to the back of this list in the same commit
    #[arg(long, value_name = "LIST", allow_hyphen_values = true)]
    pub(crate) to: Option<OsString>,

    /// Move the elements to the front of the list in --to instead
    #[arg(long, requires = "to")]
    pub(crate) to_front: bool,
}

fn wait(text: &str) -> Result<Duration, &'static str> {
    match ttl::parse(text) {
        Ok(Ttl::Ms(wait_ms)) if Duration::from_millis(wait_ms) <= WAIT_MAX => Ok(Duration::from_millis(wait_ms)),
        _ => Err("expected a duration from 1ms to 1h, such as 500ms or 30s"),
    }
}
