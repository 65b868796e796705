//! Stores which bug is injected. This module exists only in test builds.

use std::cell::Cell;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU8, Ordering};

use crate::fault::Fault;

thread_local! {
    static IN_THREAD: Cell<Option<Fault>> = const { Cell::new(None) };
}

/// The code of the fault that is injected into all threads. A lock would synchronize the threads and could hide races.
static IN_PROCESS: LazyLock<AtomicU8> = LazyLock::new(|| AtomicU8::new(code(from_env())));

/// Injects `fault` into the current OS thread, or clears it with `None`. The model checkers run all threads of a model on
/// one OS thread.
pub fn inject(fault: Option<Fault>) {
    IN_THREAD.set(fault);
}

/// Injects `fault` into all threads, or clears it with `None`. Other tests in the same process are affected too.
pub fn inject_in_process(fault: Option<Fault>) {
    IN_PROCESS.store(code(fault), Ordering::Relaxed); // Relaxed: the code publishes no other data
}

/// Returns whether `fault` is injected into the current thread or the process.
#[inline(always)]
pub fn is_injected(fault: Fault) -> bool {
    let is_compiled = cfg!(feature = "hot-paths") || (fault as u8) < Fault::RevisionOutsideSeq as u8;
    // Relaxed: the code publishes no other data.
    is_compiled && (IN_THREAD.get() == Some(fault) || IN_PROCESS.load(Ordering::Relaxed) == code(Some(fault)))
}

fn code(fault: Option<Fault>) -> u8 {
    fault.map_or(u8::MAX, |fault| fault as u8)
}

#[cfg(feature = "from-env")]
fn from_env() -> Option<Fault> {
    Some(match std::env::var("KVD_PLANTED").ok()?.as_str() {
        "shown-before-majority" => Fault::VisibleBeforeQuorum,
        "nothing-taken-back" => Fault::UncommittedKept,
        "read-unconfirmed" => Fault::ReadUnconfirmed,
        "own-clock" => Fault::OwnClock,
        other => panic!("expected the name of an injected bug in KVD_PLANTED, found `{other}`"),
    })
}

#[cfg(not(feature = "from-env"))]
fn from_env() -> Option<Fault> {
    None
}
