//! Enforces the time, memory and stack limits of a script run. Once a limit is exceeded, every later check in the run
//! fails too.
//!
//! # Time
//!
//! Work is counted in steps of a few nanoseconds, and the clock is read after a fixed number of steps. Rust functions
//! count their own steps. Lua code is interrupted by a hook. A single instruction can compare or copy an entire string,
//! so the hook runs every few instructions and charges steps in proportion to the memory in use. The memory that the state had
//! before the run is mostly compiled code, so it counts less.
//!
//! # Memory
//!
//! The limit applies to the memory that a run adds to its state.
//!
//! Lua 5.1 does not collect garbage when an allocation fails, so the hook and the Rust functions collect it ahead of
//! time.
//!
//! Lua's automatic collector is disabled because it could start inside the hook. There, Lua 5.1 can underestimate the
//! registers of the interrupted function, and a collection would free part of its stack. Explicit collections run in a
//! function whose frame is large enough to cover those registers.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mlua::{Error, Function, Lua};

use crate::fault::{Fault, Outcome};
use crate::run::{Failure, Host};

/// The largest memory limit of a brief run, which has a precise deadline. A run with a higher limit is tuned for throughput.
pub(crate) const BRIEF_MEMORY_BYTES_MAX: usize = 2 << 20;
const STEPS_BETWEEN_CHECKS: usize = 8192;
/// The most steps that the hook charges for the memory from before the run, so that large code does not slow down a run.
const BASE_STEPS_MAX: usize = 1024;
/// The cost, in steps, of moving a value between Lua and Rust.
const STEPS_PER_VALUE: usize = 64;
/// The minimum amount of garbage that justifies a collection, unless memory is low.
pub(crate) const GARBAGE_BYTES_MIN: usize = 128 << 10;
/// The maximum nesting depth of replies, JSON and MessagePack.
pub(crate) const DEPTH_MAX: usize = 1000;
/// The native stack limit: half of a typical thread stack. Lua itself nests at most 200 C calls, which use less than
/// this.
const STACK_BYTES_MAX: usize = 1 << 20;
/// The maximum number of values that a function can return, which is the size of Lua's C stack.
pub(crate) const RESULTS_MAX: usize = 8000;
/// The size of a slot in a Lua stack or array.
pub(crate) const SLOT_BYTES: usize = 16;
/// The maximum memory that Lua allocates to grow a stack to `RESULTS_MAX` values.
const FULL_STACK_BYTES: usize = 2 * RESULTS_MAX * SLOT_BYTES;

/// The limits of one run.
pub(crate) struct RunLimits {
    pub(crate) deadline: Instant,
    pub(crate) stop: Option<Arc<AtomicBool>>,
    pub(crate) memory_bytes_max: usize,
}

/// Returns the interval of the hook. The garbage of that many instructions must fit in the memory limit.
pub(crate) fn instructions_between_hooks(memory_bytes_max: usize) -> u32 {
    if memory_bytes_max < BRIEF_MEMORY_BYTES_MAX { 4 } else { 8 }
}

pub(crate) struct Limits {
    memory_bytes_max: Cell<usize>,
    /// The memory of the state at the start of the run.
    base_bytes: Cell<usize>,
    host: Rc<RefCell<dyn Host>>,
    deadline: Cell<Instant>,
    stop: RefCell<Option<Arc<AtomicBool>>>,
    /// The number of steps until the next deadline check. It stays 0 once the run is aborted.
    steps_left: Cell<usize>,
    /// A Lua function that collects garbage from a frame as large as that of any Lua function.
    collector: Function,
    /// The memory usage that triggers the next garbage collection.
    collect_at_bytes: Cell<usize>,
    /// The total size of the buffers held by Rust functions that have called back into the script.
    held_bytes: Cell<usize>,
    /// An address on the stack at the start of the run.
    stack_start: Cell<usize>,
    /// Whether Lua itself has run out of memory or stack. It may then have left a table half resized.
    is_damaged: Cell<bool>,
    /// The reason the run was aborted, if it was.
    abort_reason: RefCell<Option<Failure>>,
}

impl Limits {
    pub(crate) fn new(lua: &Lua, host: Rc<RefCell<dyn Host>>) -> mlua::Result<Limits> {
        lua.gc_stop();
        let padding = ",nil".repeat(245);
        let collector = format!("local gc = collectgarbage return function() gc('collect'{padding}) end");
        Ok(Limits {
            collector: lua.load(collector).call(())?,
            memory_bytes_max: Cell::new(usize::MAX),
            base_bytes: Cell::new(0),
            host,
            deadline: Cell::new(Instant::now()),
            stop: RefCell::new(None),
            steps_left: Cell::new(usize::MAX),
            collect_at_bytes: Cell::new(usize::MAX),
            held_bytes: Cell::new(0),
            stack_start: Cell::new(0),
            is_damaged: Cell::new(false),
            abort_reason: RefCell::new(None),
        })
    }

    pub(crate) fn start(&self, lua: &Lua, limits: RunLimits) -> Outcome<()> {
        self.deadline.set(limits.deadline);
        self.stop.replace(limits.stop);
        self.steps_left.set(STEPS_BETWEEN_CHECKS);
        self.stack_start.set(stack_address());
        self.memory_bytes_max.set(limits.memory_bytes_max);
        self.reset_memory(lua)
    }

    /// Excludes the state's current memory from the limit.
    pub(crate) fn reset_memory(&self, lua: &Lua) -> Outcome<()> {
        let base_bytes = lua.used_memory();
        self.base_bytes.set(base_bytes);
        lua.set_memory_limit(self.state_bytes_max())?;

        // A full collection of a large state would take longer than a brief run may.
        if self.is_brief() && base_bytes > BRIEF_MEMORY_BYTES_MAX {
            self.collect_at_bytes.set(usize::MAX);
        } else {
            self.schedule_collection(base_bytes);
        }
        Ok(())
    }

    fn is_brief(&self) -> bool {
        self.memory_bytes_max() <= BRIEF_MEMORY_BYTES_MAX
    }

    pub(crate) fn memory_bytes_max(&self) -> usize {
        self.memory_bytes_max.get()
    }

    /// Returns the memory that the whole state may have during the run.
    pub(crate) fn state_bytes_max(&self) -> usize {
        self.base_bytes.get().saturating_add(self.memory_bytes_max())
    }

    /// Returns the memory that the run has added to the state.
    pub(crate) fn allocated_bytes(&self, lua: &Lua) -> usize {
        lua.used_memory().saturating_sub(self.base_bytes.get())
    }

    pub(crate) fn extend_deadline(&self, duration: Duration) {
        self.deadline.set(self.deadline.get() + duration);
    }

    pub(crate) fn on_hook(&self, lua: &Lua) -> Outcome<()> {
        let used = lua.used_memory();
        self.spend(self.hook_steps(used))?;
        if used > self.collect_at_bytes.get() { self.collect(lua) } else { Ok(()) }
    }

    /// Does the work of [`on_hook`](Self::on_hook) and returns true, unless a check or a collection is due.
    #[inline]
    pub(crate) fn try_charge_hook(&self, used_bytes: usize) -> bool {
        let remaining = self.steps_left.get().saturating_sub(self.hook_steps(used_bytes));
        let is_due = remaining == 0 || used_bytes > self.collect_at_bytes.get();
        if !is_due {
            self.steps_left.set(remaining);
        }
        !is_due
    }

    fn hook_steps(&self, used_bytes: usize) -> usize {
        let base_bytes = self.base_bytes.get().min(used_bytes);
        (used_bytes - base_bytes) / 64 + BASE_STEPS_MAX.min(base_bytes / 256)
    }

    pub(crate) fn take_abort_reason(&self) -> Option<Failure> {
        self.abort_reason.take()
    }

    /// Aborts the run. Only the first reason is recorded.
    pub(crate) fn abort(&self, reason: Failure) -> Fault {
        self.abort_reason.borrow_mut().get_or_insert(reason);
        self.steps_left.set(0);
        Fault::Aborted
    }

    /// Aborts the run because an allocation has failed inside Lua.
    pub(crate) fn abort_for_allocation(&self) -> Fault {
        self.is_damaged.set(true);
        self.abort(Failure::Memory)
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.is_damaged.get()
    }

    /// Aborts the run because a Lua stack could not grow. mlua does not report whether slots or memory ran out, so this
    /// infers the cause.
    pub(crate) fn abort_for_stack(&self, lua: &Lua) -> Fault {
        self.is_damaged.set(true);
        let has_memory = lua.used_memory() + FULL_STACK_BYTES <= self.state_bytes_max();
        self.abort(if has_memory { Failure::Stack } else { Failure::Memory })
    }

    /// Charges `steps` of work, and checks the deadline when due. Examining one byte is one step.
    #[inline]
    pub(crate) fn spend(&self, steps: usize) -> Outcome<()> {
        let remaining = self.steps_left.get().saturating_sub(steps);
        self.steps_left.set(remaining);
        if remaining == 0 { self.check() } else { Ok(()) }
    }

    pub(crate) fn spend_values(&self, count: usize) -> Outcome<()> {
        self.spend(count * STEPS_PER_VALUE)
    }

    /// Charges a command that the host has run. A brief run checks the deadline after every fourth command, because reading the
    /// clock is a noticeable part of a short command.
    pub(crate) fn spend_command(&self) -> Outcome<()> {
        if self.is_brief() { self.spend(STEPS_BETWEEN_CHECKS / 4) } else { self.check() }
    }

    /// Fails if the run has been aborted, the stop flag is set, or the deadline has passed.
    pub(crate) fn check(&self) -> Outcome<()> {
        if self.abort_reason.borrow().is_some() {
            return Err(Fault::Aborted);
        }
        // Relaxed: the flag publishes no other data.
        if self.stop.borrow().as_ref().is_some_and(|stop| stop.load(Ordering::Relaxed)) {
            return Err(self.abort(Failure::Stopped));
        }
        let now = Instant::now();
        if now >= self.deadline.get() {
            let extra_time = self.host.borrow().extra_time();
            if extra_time.is_zero() {
                return Err(self.abort(Failure::Time));
            }
            self.deadline.set(now + extra_time);
        }
        self.steps_left.set(STEPS_BETWEEN_CHECKS);
        Ok(())
    }

    /// Checks the size of a Rust-side buffer against the memory limit, because Lua does not account for such buffers.
    pub(crate) fn allow_bytes(&self, bytes: usize) -> Outcome<()> {
        if bytes.saturating_add(self.held_bytes.get()) > self.memory_bytes_max() {
            Err(self.abort(Failure::Memory))
        } else {
            Ok(())
        }
    }

    /// Charges a buffer of `bytes` against the memory limit while `work` runs, so that the buffers of nested calls
    /// share one limit.
    pub(crate) fn holding<T>(&self, bytes: usize, work: impl FnOnce() -> T) -> T {
        let before = self.held_bytes.replace(self.held_bytes.get() + bytes);
        let result = work();
        self.held_bytes.set(before);
        result
    }

    pub(crate) fn append(&self, buffer: &mut Vec<u8>, bytes: &[u8]) -> Outcome<()> {
        self.allow_bytes(buffer.len() + bytes.len())?;
        self.spend(1 + bytes.len() / 8)?;
        buffer.extend_from_slice(bytes);
        Ok(())
    }

    /// Calls `allocate`, which creates one value of about `bytes` bytes or sets one field, and runs no Lua code.
    ///
    /// Under a memory limit, mlua wraps each allocation in a protected call, which costs several times as much. The limit is
    /// therefore lifted while half of the memory is free, which leaves room for a table to double.
    #[inline]
    pub(crate) fn allocate<T>(
        &self,
        lua: &Lua,
        bytes: usize,
        allocate: impl FnOnce() -> mlua::Result<T>,
    ) -> Outcome<T> {
        let is_lifted = self.has_headroom(lua, bytes);
        if is_lifted {
            lua.set_memory_limit(0)?;
        }

        let result = allocate();
        if is_lifted {
            lua.set_memory_limit(self.state_bytes_max())?;
        }
        Ok(result?)
    }

    /// Returns whether half of the memory is still free after allocating `bytes`.
    #[inline]
    pub(crate) fn has_headroom(&self, lua: &Lua, bytes: usize) -> bool {
        lua.used_memory() + bytes <= self.headroom_end_bytes()
    }

    /// Returns whether allocating `bytes` neither makes a collection due nor uses up the [headroom](Self::has_headroom).
    #[inline]
    pub(crate) fn fits_easily(&self, lua: &Lua, bytes: usize) -> bool {
        lua.used_memory() + bytes <= self.headroom_end_bytes().min(self.collect_at_bytes.get())
    }

    fn headroom_end_bytes(&self) -> usize {
        self.base_bytes.get() + self.memory_bytes_max() / 2
    }

    /// Collects garbage if allocating `bytes` would cross the collection threshold.
    pub(crate) fn collect_if_needed(&self, lua: &Lua, bytes: usize) -> Outcome<()> {
        if lua.used_memory() + bytes > self.collect_at_bytes.get() { self.collect(lua) } else { Ok(()) }
    }

    fn collect(&self, lua: &Lua) -> Outcome<()> {
        // The hook can interrupt the collector, and must not start it again.
        let due_at_bytes = self.collect_at_bytes.replace(usize::MAX);
        let collected = self.collector.call::<()>(());
        // A full collection re-enables the automatic collector.
        lua.gc_stop();
        let is_stack_full = match &collected {
            Err(Error::StackError) => true,
            Err(Error::RuntimeError(message)) => message.contains("C stack overflow"),
            _ => false,
        };
        if is_stack_full {
            // The Lua stack frame is full of arguments or results, or calls cannot nest deeper. Postpone garbage collection
            // until the instruction hook next runs.
            self.collect_at_bytes.set(due_at_bytes);
            return self.check();
        }

        // Unless the run was already aborted, a failed collection means that memory or stack ran out.
        collected.map_err(|_| self.abort_for_allocation())?;
        self.schedule_collection(lua.used_memory());
        self.check()
    }

    /// Sets the threshold of the next collection. The garbage may equal the live data, unless memory is low.
    fn schedule_collection(&self, live_bytes: usize) {
        let free_bytes = self.state_bytes_max().saturating_sub(live_bytes);
        let garbage_bytes_max = (free_bytes / 4).max(self.memory_bytes_max() / 64);
        self.collect_at_bytes.set(live_bytes + garbage_bytes_max.min(live_bytes.max(GARBAGE_BYTES_MIN)));
    }

    /// Returns whether recursion at `depth` exceeds the nesting limit or the native stack limit.
    pub(crate) fn is_too_deep(&self, depth: usize) -> bool {
        depth > DEPTH_MAX || self.stack_start.get().abs_diff(stack_address()) > STACK_BYTES_MAX
    }
}

fn stack_address() -> usize {
    let local = 0_u8;
    (&raw const local).addr()
}
