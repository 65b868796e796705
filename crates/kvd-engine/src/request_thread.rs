//! Keeps the engine from blocking a *request thread*, which serves many clients.
//!
//! On such a thread, a command that would wait for a bucket, for memory, for the disk or for a last attempt *gives up*. It fails
//! with [`Deferral::Wait`] and has changed nothing, so its caller can repeat it later or on another thread. Cleanup that would
//! wait is left for a later commit or for maintenance. Debug builds assert this at every blocking wait.

use std::cell::Cell;
use std::time::Duration;

use kvd_types::{Deferral, Error};

/// The most bytes of a string that a command may copy on a request thread.
const COPIED_BYTES_MAX: usize = 256 << 10;

thread_local! {
    static IS_MARKED: Cell<bool> = const { Cell::new(false) };
}

/// Makes the current thread a request thread.
pub fn mark() {
    IS_MARKED.set(true);
}

pub(crate) fn is_current() -> bool {
    IS_MARKED.get()
}

#[cold]
pub(crate) fn give_up() -> Error {
    Error::Deferred(Deferral::Wait)
}

/// Gives up unless this thread may block.
pub(crate) fn check_wait() -> Result<(), Error> {
    if is_current() { Err(give_up()) } else { Ok(()) }
}

/// Fails if copying this many bytes takes too long for this thread.
#[inline]
pub(crate) fn check_copy(bytes: usize) -> Result<(), Error> {
    if bytes > COPIED_BYTES_MAX && is_current() { Err(Error::Deferred(Deferral::Work)) } else { Ok(()) }
}

/// Marks a place at which the engine can block.
#[track_caller]
pub(crate) fn assert_may_block() {
    debug_assert!(!is_current(), "the engine must not block a request thread");
}

#[track_caller]
pub(crate) fn pause(duration: Duration) {
    assert_may_block();
    std::thread::sleep(duration);
}
