//! The arguments of `kvcli redis`.

use std::ffi::OsString;

use clap::Args;

/// Run a Redis command
///
/// The command travels over HTTP. Everything after its name is sent literally, so put kvcli's options before it, as
/// with redis-cli. An argument that looks like an option is rejected, unless -- precedes the name. Commands that need a
/// connection, such as MULTI, are not available, and blocking commands return at once.
///
/// In a pipe, a single string is printed unmodified, with a newline unless you pass -o raw. An array has one line for
/// each element, with the escapes of -o tsv. If the reply is null, the exit code is 1.
#[derive(Debug, Args)]
#[command(
    override_usage = "kvcli redis [OPTIONS] COMMAND [ARGUMENT]...",
    after_help = r#"Examples:
  kvcli redis zincrby scores 5 ada
  kvcli redis lrange jobs 0 -1
  kvcli redis zcount scores -inf 10
  kvcli redis eval 'return redis.call("strlen", KEYS[1])' 1 greeting
  kvcli redis -x hset user:1 photo < ada.png
  kvcli redis -X PAYLOAD restore user:1 0 PAYLOAD replace < user.dump
  kvcli redis -- rpush arguments --help
  kvcli redis --db 1 --json hgetall user:1"#
)]
pub(crate) struct Redis {
    /// The name of the command, and its arguments
    #[arg(value_name = "COMMAND", required = true, trailing_var_arg = true)]
    pub(crate) words: Vec<OsString>,

    /// Read one more argument, the last, from standard input
    #[arg(short = 'x', long)]
    pub(crate) stdin: bool,

    /// Replace the first argument that equals TAG with standard input
    #[arg(short = 'X', long, value_name = "TAG", conflicts_with = "stdin")]
    pub(crate) stdin_as: Option<OsString>,
}
