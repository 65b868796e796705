//! Finds a Lua state for each script or function, and runs it there.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use crate::fault::Outcome;
use crate::function::{Callee, Registration};
use crate::limits::{BRIEF_MEMORY_BYTES_MAX, RunLimits};
use crate::pool::{Kept, Pool, Shelf};
use crate::run::{Failure, Host, Run};
use crate::script::{Digest, Script};
use crate::state::{SHORT_TEXT_BYTES_MAX, State};

/// The time limit for compiling a script outside a run.
const COMPILE_TIME_MAX: Duration = Duration::from_secs(5);
/// The size of the largest text that a brief run compiles. Compiling it typically takes a millisecond.
const BRIEF_TEXT_BYTES_MAX: usize = 64 << 10;

/// Runs scripts on one thread, which needs a stack of 2 MiB.
pub struct Interpreter {
    host: Rc<RefCell<dyn Host>>,
    memory_bytes_max: usize,
    pool: Arc<Pool>,
    /// The shelf on which this interpreter leaves its states.
    shelf: Arc<Shelf>,
}

/// The code that a run needs.
struct Wanted {
    digest: Digest,
    text_bytes: usize,
    /// The [`Callee::catalog_id`] of a library, or `None` for a script.
    catalog_id: Option<u64>,
    /// Whether the code is likely to run again.
    is_reused: bool,
}

impl Interpreter {
    /// Creates an interpreter that keeps its compiled code in `pool`. Each run may allocate `memory_bytes_max` bytes. `host` is
    /// borrowed only for the duration of each call to it.
    ///
    /// With a limit of 2 MiB or less, the runs are *brief*: they must not delay their thread. A brief run fails with
    /// [`Failure::Time`] if it would have to compile more than 64 KiB. It succeeds once an interpreter with a higher limit has
    /// left that code in the pool.
    pub fn new(host: Rc<RefCell<dyn Host>>, memory_bytes_max: usize, pool: &Arc<Pool>) -> Interpreter {
        let is_brief = memory_bytes_max <= BRIEF_MEMORY_BYTES_MAX;
        let shelf = if is_brief { pool.add_shelf() } else { Arc::clone(pool.common_shelf()) };
        Interpreter { host, memory_bytes_max, pool: Arc::clone(pool), shelf }
    }

    /// Compiles a script and keeps the result, with a timeout of 5 s. A brief interpreter must return quickly, so it rejects a
    /// script larger than 8 KiB with [`Failure::Time`].
    pub fn compile(&mut self, script: &Script) -> Result<(), Failure> {
        let text_bytes = script.code().len();
        if self.is_brief() && text_bytes > SHORT_TEXT_BYTES_MAX {
            return Err(Failure::Time);
        }

        let wanted = Wanted { digest: script.digest(), text_bytes, catalog_id: None, is_reused: false };
        self.with_state(&wanted, Instant::now() + COMPILE_TIME_MAX, None, |state| state.compile_script(script))
    }

    /// Runs a script and appends its result to `reply` as RESP. On failure, `reply` is unchanged.
    pub fn run(&mut self, script: &Script, run: &Run<'_>, reply: &mut Vec<u8>) -> Result<(), Failure> {
        let is_reused = script.is_reused();
        let wanted = Wanted { digest: script.digest(), text_bytes: script.code().len(), catalog_id: None, is_reused };

        let start = reply.len();
        let result = self.with_state(&wanted, run.deadline, run.stop.clone(), |state| state.run(script, run, reply));

        // The repetition of an interrupted run does not show that clients use the script again.
        if matches!(result, Ok(()) | Err(Failure::Error(_))) {
            script.expect_reuse();
        }
        result.inspect_err(|_| reply.truncate(start))
    }

    /// Runs a library's code, and returns the functions that it registers.
    pub fn inspect(&mut self, source: &[u8], deadline: Instant) -> Result<Vec<Registration>, Failure> {
        let digest = Digest::of(source);
        let wanted = Wanted { digest, text_bytes: source.len(), catalog_id: None, is_reused: false };

        let mut registrations = Vec::new();
        self.with_state(&wanted, deadline, None, |state| {
            registrations = state.inspect(digest, source)?;
            Ok(())
        })?;
        Ok(registrations)
    }

    /// Works like [`run`](Self::run) for a function of a library that has passed [`inspect`](Self::inspect).
    pub fn call(&mut self, callee: &Callee<'_>, run: &Run<'_>, reply: &mut Vec<u8>) -> Result<(), Failure> {
        let catalog_id = Some(callee.catalog_id);
        let wanted = Wanted { digest: callee.digest, text_bytes: callee.source.len(), catalog_id, is_reused: true };

        let start = reply.len();
        self.with_state(&wanted, run.deadline, run.stop.clone(), |state| state.call(callee, run, reply))
            .inspect_err(|_| reply.truncate(start))
    }

    fn is_brief(&self) -> bool {
        self.memory_bytes_max <= BRIEF_MEMORY_BYTES_MAX
    }

    fn with_state(
        &mut self,
        wanted: &Wanted,
        mut deadline: Instant,
        stop: Option<Arc<AtomicBool>>,
        work: impl FnOnce(&mut State) -> Outcome<()>,
    ) -> Result<(), Failure> {
        let mut kept = match self.take_state(wanted)? {
            Some(kept) => kept,
            None => {
                // Exclude the creation of the state from the time limit, so that the first script does not time out
                // because of it.
                let start = Instant::now();
                self.pool.remove_unused(&self.shelf);
                let kept = Kept::new(&self.pool, State::new(self.memory_bytes_max)?);
                deadline += start.elapsed();
                kept
            }
        };

        let limits = RunLimits { deadline, stop, memory_bytes_max: self.memory_bytes_max };
        let result = kept.state.execute(&self.host, limits, work);
        if !kept.state.prepare_for_next_run() {
            self.pool.remove(kept);
            return result;
        }

        // The library's code is too slow for a brief run. Leave the state to the long run that follows, which then need not
        // compile the library.
        let is_too_slow_to_load = result == Err(Failure::Time) && kept.state.is_loading_library();
        let shelf = if is_too_slow_to_load { self.pool.common_shelf() } else { &self.shelf };

        // A brief run's deadline is close to the current time, and saves reading the clock.
        kept.note_use(wanted.digest, wanted.is_reused, if self.is_brief() { deadline } else { Instant::now() });
        self.pool.put(shelf, kept);
        result
    }

    /// Takes a state for the code, preferably one of this interpreter. Returns `None` if the code needs a new state.
    fn take_state(&self, wanted: &Wanted) -> Result<Option<Kept>, Failure> {
        let digest = wanted.digest;
        let is_ready = |state: &State| match wanted.catalog_id {
            Some(catalog_id) => state.has_library(digest, catalog_id),
            None => state.has_compiled(digest),
        };

        let found = self
            .shelf
            .take(digest, is_ready)
            .or_else(|| self.shelf.take(digest, |state| state.has_compiled(digest)))
            .or_else(|| wanted.is_reused.then(|| self.pool.take_from_others(digest, is_ready))?);
        match found {
            Some(kept) => Ok(Some(kept)),
            None if self.is_brief() && wanted.text_bytes > BRIEF_TEXT_BYTES_MAX => Err(Failure::Time),
            None => Ok(self.shelf.take_with_capacity()),
        }
    }
}
