//! The inputs and failure modes of a script run.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

/// The error with which the host aborts a run. Scripts cannot catch it with `pcall`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Halt;

/// The interface through which a script accesses the server.
pub trait Host {
    /// Runs one command and appends its reply to `reply` as RESP. A failed command has a RESP error as its reply.
    /// `arguments` begins with the command's name. `is_resp3` is set after `redis.setresp(3)`.
    fn call(&mut self, arguments: &[&[u8]], is_resp3: bool, reply: &mut Vec<u8>) -> Result<(), Halt>;

    /// Implements `redis.acl_check_cmd`. The error is a complete Redis error message, which is raised in the script.
    fn allows(&mut self, arguments: &[&[u8]]) -> Result<bool, String>;

    /// Logs a message from `redis.log`. Levels range from 0 (debug) to 3 (warning).
    fn log(&mut self, level: u8, text: &[u8]);

    /// Returns how much longer a run may continue, now that its deadline has passed. Zero ends the run.
    fn extra_time(&self) -> Duration;
}

/// The host of a Lua state, which has one only during a run.
pub(crate) struct HostSlot(pub(crate) Option<Rc<RefCell<dyn Host>>>);

impl HostSlot {
    fn host(&self) -> &RefCell<dyn Host> {
        self.0.as_ref().expect("a run has a host")
    }
}

impl Host for HostSlot {
    fn call(&mut self, arguments: &[&[u8]], is_resp3: bool, reply: &mut Vec<u8>) -> Result<(), Halt> {
        self.host().borrow_mut().call(arguments, is_resp3, reply)
    }

    fn allows(&mut self, arguments: &[&[u8]]) -> Result<bool, String> {
        self.host().borrow_mut().allows(arguments)
    }

    fn log(&mut self, level: u8, text: &[u8]) {
        self.host().borrow_mut().log(level, text);
    }

    fn extra_time(&self) -> Duration {
        self.host().borrow().extra_time()
    }
}

/// The input and the limits of one run.
#[derive(Clone, Debug)]
pub struct Run<'a> {
    /// The script's `KEYS`.
    pub keys: &'a [&'a [u8]],
    /// The script's `ARGV`.
    pub arguments: &'a [&'a [u8]],
    pub is_resp3: bool,
    /// The seed of `math.random`.
    pub seed: u64,
    /// The time at which the run fails with [`Failure::Time`], unless the host grants [extra time](Host::extra_time). It is
    /// extended by any time spent creating a Lua state, and by a few milliseconds if a long script must be compiled.
    pub deadline: Instant,
    /// A flag that another thread sets to abort the run with [`Failure::Stopped`].
    pub stop: Option<Arc<AtomicBool>>,
    /// The maximum reply size. A longer reply fails with [`Failure::Memory`].
    pub reply_bytes_max: usize,
}

/// The reason a script failed to produce a reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The script did not compile or raised an error. Contains the complete, single-line Redis error message.
    Error(String),
    /// The deadline has passed.
    Time,
    /// The stop flag was set.
    Stopped,
    /// The script needs too much memory, or its reply is too long.
    Memory,
    /// A library function received or returned nearly 8,000 values, which exceeds the handles of mlua.
    Stack,
    /// The host returned [`Halt`].
    Halted,
}
