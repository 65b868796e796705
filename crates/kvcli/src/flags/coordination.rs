//! The arguments and help texts of `lock`, `watch`, `subscribe` and `publish`.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;

use super::arguments::{interval, revision};
use crate::words::OneKeyWords;

/// A shorter lock could expire during an ordinary request.
const LOCK_TTL_MIN: Duration = Duration::from_secs(1);

fn lock_ttl(text: &str) -> Result<Duration, &'static str> {
    let ttl = interval(text)?;
    if ttl < LOCK_TTL_MIN { Err("expected at least 1s") } else { Ok(ttl) }
}

/// Run a command while holding a lock
///
/// Waits until KEY does not exist, creates it with a time to live, and renews it while COMMAND runs. Afterwards kvcli
/// deletes the key, unless it has another owner by then, and exits with the status of COMMAND.
///
/// COMMAND gets the key in KVD_LOCK_KEY, and a fencing revision in KVD_LOCK_REVISION. Each holder of a lock has a higher
/// revision than the one before, so another system can reject the writes of an earlier holder.
///
/// If the lock is lost, or cannot be renewed for four fifths of its time to live, COMMAND gets SIGTERM, and SIGKILL before
/// the lock can expire. The exit code is then 5.
///
/// COMMAND runs in its own process group, and can use the terminal. kvcli passes SIGTERM, SIGINT, SIGQUIT and a hang-up
/// of the terminal on to that group, and keeps the lock until all its processes have ended. SIGUSR1, SIGUSR2 and any
/// other SIGHUP reach only COMMAND. If COMMAND fails after Ctrl-C, kvcli dies of SIGINT, so that a calling script stops.
/// Ctrl-Z suspends both COMMAND and the renewals. Unless kvcli is continued in time, COMMAND is killed before the lock
/// can expire. SIGSTOP to COMMAND alone pauses it, and kvcli keeps the lock.
///
/// If COMMAND crashes, its processes get SIGTERM and then SIGKILL. If kvcli gets SIGKILL or SIGSTOP, they are killed
/// before the lock can expire. On Linux, kvcli also tracks processes that leave the group, as `timeout` does, but can
/// miss those that leave it later than a second before kvcli is killed or stopped. The lock does not cover processes
/// that COMMAND leaves in the background when it ends normally.
#[derive(Debug, Args)]
#[command(
    override_usage = "kvcli lock [OPTIONS] KEY -- COMMAND [ARGUMENT]...",
    after_help = r#"Examples:
  kvcli lock locks/migrate -- ./migrate.sh
  kvcli lock locks/report --no-wait -- ./report.sh      exit with 5 if it already runs
  kvcli lock locks/leader --ttl 30s -- sh -c 'exec ./worker --fence "$KVD_LOCK_REVISION"'"#
)]
pub(crate) struct Lock {
    #[command(flatten)]
    pub(crate) words: OneKeyWords,

    /// The time after which the lock expires if kvcli dies; it should be several times as long as a failover
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = lock_ttl)]
    pub(crate) ttl: Duration,

    /// Exit with 5 if the lock is not free within this time [default: wait without a limit]
    #[arg(long, alias = "timeout", value_name = "DURATION", value_parser = interval)]
    pub(crate) wait: Option<Duration>,

    /// Exit with 5 if the lock is held
    #[arg(short = 'n', long, conflicts_with = "wait")]
    pub(crate) no_wait: bool,

    /// The program and its arguments; no shell is involved
    #[arg(value_name = "COMMAND", last = true, required = true)]
    pub(crate) command: Vec<OsString>,
}

/// Print changes to keys as they happen, or run a command after them
///
/// Runs until interrupted, and reconnects automatically. In a pipe, each change is one tab-separated line with the
/// revision, operation, key and value. For a collection, the operation is `patch`, followed by its type and edits.
///
/// If kvcli misses changes, because it falls behind or the server restarts, it exits with 5.
///
/// With COMMAND, kvcli runs it once for each burst of changes, and never twice at the same time. COMMAND reads the
/// changed keys from its standard input, one per line as `kvcli list` prints them. KVD_WATCH_REVISION has the revision
/// of the last change. KVD_WATCH_INCOMPLETE is 1 if further keys may have changed, because the database was cleared,
/// the server restarted, the watch fell behind, or the keys exceeded 1 MiB. If COMMAND fails, kvcli warns and
/// keeps watching. If COMMAND cannot be started, kvcli exits with 2.
///
/// A server with --in-memory is a different store after a restart, which ends the watch with exit code 5.
///
/// COMMAND runs in its own process group. If kvcli gets SIGTERM, SIGHUP, SIGINT or SIGQUIT, it passes the signal on to
/// that group, waits for its processes, and ends. Processes that earlier runs have left in the background keep running,
/// even after Ctrl-C.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  kvcli watch
  kvcli watch order/
  kvcli watch order/ --from 41 -o ndjson
  kvcli watch config/ --initial              print the current keys, and then their changes
  kvcli watch config/ -- nginx -s reload
  kvcli watch config/ -0 -- xargs -0 -n 1 kvcli head -k
  kvcli watch --all -- ./changed.sh          run a command after a change to any key")]
pub(crate) struct Watch {
    /// Watch only keys with this prefix
    prefix: Option<OsString>,

    /// Watch all keys, which is the default; a single word after -- is then the command instead of the prefix
    #[arg(long, conflicts_with = "prefix")]
    all: bool,

    /// Start at this revision instead of the next change
    #[arg(long, value_name = "REVISION", value_parser = revision)]
    pub(crate) from: Option<u64>,

    /// Start with the current keys, as `set` and `patch` lines or as the input of a first run of COMMAND
    #[arg(long, conflicts_with = "from")]
    pub(crate) initial: bool,

    /// Print an event with the operation `initial-end` after the current keys; a watch with COMMAND prints no events
    #[arg(long, requires = "initial")]
    pub(crate) mark_end: bool,

    /// Print a warning and continue if changes were missed; a watch with COMMAND always continues
    #[arg(long)]
    pub(crate) allow_gaps: bool,

    /// Run COMMAND once no key has changed for this long, or ten times this long after the first change
    #[arg(long, value_name = "DURATION", default_value = "200ms", value_parser = interval, requires = "command")]
    pub(crate) debounce: Duration,

    /// End each key for COMMAND with a NUL byte instead of a newline, without escapes
    #[arg(short = '0', long = "null", requires = "command")]
    pub(crate) null: bool,

    /// The program to run and its arguments; no shell is involved
    #[arg(value_name = "COMMAND", last = true)]
    command: Vec<OsString>,
}

impl Watch {
    /// Returns a doubt if the prefix is probably meant as something else.
    pub(crate) fn doubt(&self) -> Option<&'static str> {
        match self.prefix_and_command().0?.as_encoded_bytes() {
            [.., b'*'] => Some("a prefix is not a pattern, so omit the *; to keep it, add --key-format literal"),
            [first, ..] if self.prefix.is_none() && *first != b'-' => Some(
                "a single word after -- is the prefix, but looks like a command; for the prefix, omit --; for the command, \
                 use `kvcli watch --all -- COMMAND`",
            ),
            _ => None,
        }
    }

    /// Returns the prefix and the command. Without another prefix, a single word after `--` is the prefix, which may start with
    /// a dash.
    pub(crate) fn prefix_and_command(&self) -> (Option<&OsString>, &[OsString]) {
        match (&self.prefix, &self.command[..]) {
            (None, [prefix]) if !self.all => (Some(prefix), &[]),
            (prefix, command) => (prefix.as_ref(), command),
        }
    }

    /// Returns the argument that [`Watch::prefix_and_command`] takes as the prefix.
    pub(crate) fn prefix_mut(&mut self) -> Option<&mut OsString> {
        match (&mut self.prefix, &mut self.command[..]) {
            (None, [prefix]) if !self.all => Some(prefix),
            (prefix, _) => prefix.as_mut(),
        }
    }
}

/// Print the messages of channels as they are published
///
/// Runs until interrupted. Messages are not stored, so kvcli can miss some if it loses its connection, and then exits
/// with 5. In a pipe, each message is one tab-separated line with the channel and the text. Redis clients use the same
/// channels.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  kvcli subscribe news alerts
  kvcli subscribe --pattern 'orders.*' -o ndjson
  kvcli subscribe deploys --count 1 -o raw   wait for one message")]
pub(crate) struct Subscribe {
    /// The channels, without escapes
    #[arg(value_name = "CHANNEL", required = true)]
    pub(crate) channels: Vec<OsString>,

    /// Treat each CHANNEL as a glob pattern, as PSUBSCRIBE does
    #[arg(long)]
    pub(crate) pattern: bool,

    /// Print a warning and continue after a lost connection
    #[arg(long)]
    pub(crate) allow_gaps: bool,

    /// Exit after this many messages
    #[arg(short = 'n', long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,
}

/// Publish a message to a channel, and print the number of receivers
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  kvcli publish news 'version 2 is out'
  kvcli publish images - < logo.png")]
pub(crate) struct Publish {
    /// The channel, without escapes
    pub(crate) channel: OsString,

    /// The message, without escapes; - reads it from standard input
    #[arg(allow_negative_numbers = true)]
    pub(crate) message: OsString,
}
