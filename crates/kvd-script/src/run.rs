//! What a run needs from its caller, and how it can fail.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

/// The host ends the run. No `pcall` can catch that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Halt;

/// The server, as a script sees it.
pub trait Host {
    /// Runs one command and appends its reply to `reply` as RESP. A failed command has a RESP error as its reply.
    /// `arguments` begins with the command's name. `is_resp3` is set after `redis.setresp(3)`.
    fn call(&mut self, arguments: &[&[u8]], is_resp3: bool, reply: &mut Vec<u8>) -> Result<(), Halt>;

    /// Answers `redis.acl_check_cmd`. The error is a whole Redis error text, which the script gets as a Lua error.
    fn allows(&mut self, arguments: &[&[u8]]) -> Result<bool, String>;

    /// Takes a line of `redis.log`. The levels go from 0 (debug) to 3 (warning).
    fn log(&mut self, level: u8, text: &[u8]);
}

/// The input and the limits of one run.
#[derive(Clone, Debug)]
pub struct Run<'a> {
    /// The script's `KEYS`.
    pub keys: &'a [&'a [u8]],
    /// The script's `ARGV`.
    pub arguments: &'a [&'a [u8]],
    /// Whether the client speaks RESP3.
    pub is_resp3: bool,
    /// The seed of `math.random`.
    pub seed: u64,
    /// When the run fails with [`Failure::Time`]. The time for making a new Lua state is added to it.
    pub deadline: Instant,
    /// Another thread sets this flag to end the run with [`Failure::Stopped`].
    pub stop: Option<Arc<AtomicBool>>,
    /// A longer reply fails with [`Failure::Memory`].
    pub reply_bytes_max: usize,
}

/// Why a script has no reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The script does not compile, or has raised an error. This is the whole Redis error text, in one line.
    Error(String),
    /// The deadline has passed.
    Time,
    /// The stop flag was set.
    Stopped,
    /// The script needs too much memory, or its reply is too long.
    Memory,
    /// A function got or returned nearly 8,000 values. Undo the run's commands and try
    /// [`Interpreter::run_wide`](crate::Interpreter::run_wide).
    Stack,
    /// The host has returned [`Halt`].
    Halted,
}
