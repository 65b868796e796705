//! The time, memory and stack of a run. A breach is final: every later check in the run fails too.
//!
//! # Time
//!
//! Work is counted in steps of some nanoseconds, and the clock is read after a fixed number of steps. Rust functions
//! count their own steps. Lua code is interrupted by a hook. One instruction can compare or copy a whole string, so the
//! hook runs every few instructions and counts steps in proportion to the memory in use.
//!
//! # Memory
//!
//! Lua 5.1 does not collect garbage when an allocation fails. So the hook and the Rust functions collect it early.
//!
//! Lua's automatic collector is off, because it could start inside the hook. There, Lua 5.1 can underestimate the
//! registers of the interrupted function, and a collection would free a part of its stack. Our collections run in a
//! function whose own registers cover those.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use mlua::{Error, Function, Lua};

use crate::fault::{Fault, Outcome};
use crate::run::Failure;

/// A state up to this size serves short runs, which must end on time. In a larger one, speed matters more.
pub(crate) const SMALL_STATE_BYTES_MAX: usize = 2 << 20;
const STEPS_BETWEEN_CHECKS: usize = 8192;
/// What it costs to move a value between Lua and Rust.
const STEPS_PER_VALUE: usize = 64;
/// Less garbage is not worth a collection, unless memory is short.
const GARBAGE_BYTES_MIN: usize = 128 << 10;
/// How deep the tables of a reply, of JSON and of MessagePack may nest.
pub(crate) const DEPTH_MAX: usize = 1000;
/// Half of a thread's usual stack. Lua itself nests at most 200 C calls, which take less.
const STACK_BYTES_MAX: usize = 1 << 20;
/// How many values a function may return: the size of Lua's C stack.
pub(crate) const RESULTS_MAX: usize = 8000;
/// The most memory that Lua allocates to grow a stack to that size.
const FULL_STACK_BYTES: usize = 2 * RESULTS_MAX * 16;

pub(crate) struct Limits {
    pub(crate) memory_bytes_max: usize,
    deadline: Cell<Instant>,
    stop: RefCell<Option<Arc<AtomicBool>>>,
    /// The steps until the clock is read. It stays 0 after a breach.
    steps_left: Cell<usize>,
    /// Collects garbage, in a frame as wide as that of any Lua function.
    collector: Function,
    /// The memory in use at which garbage is collected next.
    collect_at_bytes: Cell<usize>,
    /// The buffers of Rust functions that have called back into the script.
    held_bytes: Cell<usize>,
    /// An address on the stack at the start of the run.
    stack_start: Cell<usize>,
    /// Why the run is over.
    breach: RefCell<Option<Failure>>,
}

impl Limits {
    pub(crate) fn new(lua: &Lua, memory_bytes_max: usize) -> mlua::Result<Limits> {
        lua.gc_stop();
        let padding = ",nil".repeat(245);
        let collector = format!("local gc = collectgarbage return function() gc('collect'{padding}) end");
        Ok(Limits {
            collector: lua.load(collector).call(())?,
            memory_bytes_max,
            deadline: Cell::new(Instant::now()),
            stop: RefCell::new(None),
            steps_left: Cell::new(usize::MAX),
            collect_at_bytes: Cell::new(2 * GARBAGE_BYTES_MIN),
            held_bytes: Cell::new(0),
            stack_start: Cell::new(0),
            breach: RefCell::new(None),
        })
    }

    pub(crate) fn start(&self, deadline: Instant, stop: Option<Arc<AtomicBool>>) {
        self.deadline.set(deadline);
        self.stop.replace(stop);
        self.steps_left.set(STEPS_BETWEEN_CHECKS);
        self.collect_at_bytes.set(self.collect_at_bytes.get().min(self.idle_bytes_max()));
        self.stack_start.set(stack_address());
    }

    /// The most memory that a state has between runs, garbage included.
    pub(crate) fn idle_bytes_max(&self) -> usize {
        self.memory_bytes_max / 8 * 3
    }

    pub(crate) fn instructions_between_hooks(&self) -> u32 {
        if self.memory_bytes_max <= SMALL_STATE_BYTES_MAX { 4 } else { 8 }
    }

    pub(crate) fn on_hook(&self, lua: &Lua) -> Outcome<()> {
        let used = lua.used_memory();
        self.spend(used / 64)?;
        if used > self.collect_at_bytes.get() { self.collect(lua) } else { Ok(()) }
    }

    pub(crate) fn take_breach(&self) -> Option<Failure> {
        self.breach.take()
    }

    /// Ends the run. The first reason counts.
    pub(crate) fn end(&self, reason: Failure) -> Fault {
        self.breach.borrow_mut().get_or_insert(reason);
        self.steps_left.set(0);
        Fault::Breach
    }

    /// Ends the run because a stack could not grow. mlua does not say whether it lacked slots or memory.
    pub(crate) fn end_for_stack(&self, lua: &Lua) -> Fault {
        let has_memory = lua.used_memory() + FULL_STACK_BYTES <= self.memory_bytes_max;
        self.end(if has_memory { Failure::Stack } else { Failure::Memory })
    }

    /// Counts work. Looking at a byte is one step.
    #[inline]
    pub(crate) fn spend(&self, steps: usize) -> Outcome<()> {
        let left = self.steps_left.get().saturating_sub(steps);
        self.steps_left.set(left);
        if left == 0 { self.check() } else { Ok(()) }
    }

    pub(crate) fn spend_values(&self, count: usize) -> Outcome<()> {
        self.spend(count * STEPS_PER_VALUE)
    }

    /// Reads the clock and the stop flag now.
    pub(crate) fn check(&self) -> Outcome<()> {
        if self.breach.borrow().is_some() {
            return Err(Fault::Breach);
        }
        // Relaxed: the flag publishes no other data.
        if self.stop.borrow().as_ref().is_some_and(|stop| stop.load(Ordering::Relaxed)) {
            return Err(self.end(Failure::Stopped));
        }
        if Instant::now() >= self.deadline.get() {
            return Err(self.end(Failure::Time));
        }
        self.steps_left.set(STEPS_BETWEEN_CHECKS);
        Ok(())
    }

    /// Bounds a buffer outside Lua, whose memory Lua does not count.
    pub(crate) fn allow_bytes(&self, bytes: usize) -> Outcome<()> {
        if bytes.saturating_add(self.held_bytes.get()) > self.memory_bytes_max {
            Err(self.end(Failure::Memory))
        } else {
            Ok(())
        }
    }

    /// Counts a buffer while the script runs on, so that the buffers of nested calls share one bound.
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

    /// Collects garbage if Lua might otherwise have no room for so many bytes.
    pub(crate) fn make_room(&self, lua: &Lua, bytes: usize) -> Outcome<()> {
        if lua.used_memory() + bytes > self.collect_at_bytes.get() { self.collect(lua) } else { Ok(()) }
    }

    fn collect(&self, lua: &Lua) -> Outcome<()> {
        // The hook can interrupt the collector, and must not start it again.
        let due_at_bytes = self.collect_at_bytes.replace(usize::MAX);
        let collected = self.collector.call::<()>(());
        // A collection turns the automatic collector on again.
        lua.gc_stop();
        if matches!(collected, Err(Error::StackError)) {
            // The frame is full of arguments or results, so the collection waits for the next hook.
            self.collect_at_bytes.set(due_at_bytes);
            return self.check();
        }
        // Unless the run is over already, it has failed for lack of memory or stack.
        collected.map_err(|_| self.end(Failure::Memory))?;
        let live = lua.used_memory();
        let free = self.memory_bytes_max.saturating_sub(live);
        self.collect_at_bytes.set(live + (free / 4).max(self.memory_bytes_max / 64).min(live.max(GARBAGE_BYTES_MIN)));
        self.check()
    }

    /// Whether a recursive function must not go on at this depth.
    pub(crate) fn is_too_deep(&self, depth: usize) -> bool {
        depth > DEPTH_MAX || self.stack_start.get().abs_diff(stack_address()) > STACK_BYTES_MAX
    }
}

fn stack_address() -> usize {
    let local = 0_u8;
    (&raw const local).addr()
}
