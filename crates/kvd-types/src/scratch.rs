//! Bounds the temporary memory of a command.
//!
//! Code that is about to allocate in proportion to the stored data calls [`reserve`] first. The thread's caller decides the
//! result:
//!
//! | Caller | A reservation succeeds |
//! |---|---|
//! | [`briefly`], on a thread that serves other clients | If it is below a fixed size |
//! | [`briefly_checked`], on such a thread | Likewise, and the reply of a write must also pass a [`ReplyCheck`] |
//! | [`metered`], on a thread of the command's own | If a [`Meter`] grants it |
//! | None of these, as in background work | Always |
//!
//! A command that fails with [`Deferral::Memory`] has changed nothing, so its caller can run it again with more memory.

use std::cell::{Cell, RefCell};

use crate::{Deferral, Error};

/// Grants memory to the command that runs on the current thread.
pub trait Meter {
    /// Returns whether the command may allocate `bytes` in addition to what it has allocated so far. After a refusal, it must
    /// refuse all further reservations.
    fn reserve(&self, bytes: usize) -> bool;

    /// Returns whether a write may commit although its reply has this size.
    fn admit_reply(&self, bytes: usize) -> bool;
}

thread_local! {
    /// The size below which a reservation needs no meter. It is 0 exactly if the thread has one.
    static BYTES_MAX: Cell<usize> = const { Cell::new(usize::MAX) };
    static METER: RefCell<Option<Box<dyn Meter>>> = const { RefCell::new(None) };
    static REPLY_CHECK: Cell<Option<ReplyCheck>> = const { Cell::new(None) };
}

/// Returns whether a brief write may commit although its reply has this size.
pub type ReplyCheck = fn(usize) -> bool;

/// Restores the thread's previous limit, also after a panic.
struct Scope {
    outer_bytes_max: usize,
}

impl Drop for Scope {
    #[inline]
    fn drop(&mut self) {
        if BYTES_MAX.replace(self.outer_bytes_max) == 0 {
            METER.take();
        }
    }
}

/// Runs `work`, whose reservations must be below `bytes_max`, which is not 0.
#[inline]
pub fn briefly<T>(bytes_max: usize, work: impl FnOnce() -> T) -> T {
    let _scope = Scope { outer_bytes_max: BYTES_MAX.replace(bytes_max) };
    work()
}

/// Removes the thread's [`ReplyCheck`], also after a panic.
struct ReplyScope;

impl Drop for ReplyScope {
    #[inline]
    fn drop(&mut self) {
        REPLY_CHECK.set(None);
    }
}

/// Works like [`briefly`], and also refuses a write whose reply does not pass `check`. Calls must not be nested.
#[inline]
pub fn briefly_checked<T>(bytes_max: usize, check: Option<ReplyCheck>, work: impl FnOnce() -> T) -> T {
    REPLY_CHECK.set(check);
    let _scope = ReplyScope;
    briefly(bytes_max, work)
}

/// Runs `work`, and passes its reservations to `meter`.
pub fn metered<T>(meter: Box<dyn Meter>, work: impl FnOnce() -> T) -> T {
    METER.set(Some(meter));
    let _scope = Scope { outer_bytes_max: BYTES_MAX.replace(0) };
    work()
}

/// Announces an allocation of about `bytes`. With 0, it only checks what the command has already allocated.
///
/// # Errors
/// [`Deferral::Memory`] if the command must stop, and run again once it has more memory.
#[inline]
pub fn reserve(bytes: usize) -> Result<(), Error> {
    if bytes < BYTES_MAX.get() { Ok(()) } else { ask(&|meter| meter.reserve(bytes)) }
}

/// Checks a result that grows in small steps, and has `bytes` so far. It fails like [`reserve`].
#[inline]
pub fn check(bytes: usize) -> Result<(), Error> {
    if bytes < BYTES_MAX.get() { Ok(()) } else { ask(&|meter| meter.reserve(0)) }
}

/// Fails if an earlier reservation has failed. Call this before committing the result of code that cannot return errors.
#[inline]
pub fn confirm() -> Result<(), Error> {
    reserve(1)
}

/// Announces the reply of a write that has not committed yet. It fails like [`reserve`].
#[inline]
pub fn admit_reply(bytes: usize) -> Result<(), Error> {
    let is_admitted = bytes < BYTES_MAX.get() && REPLY_CHECK.get().is_none_or(|check| check(bytes));
    if is_admitted { Ok(()) } else { ask(&|meter| meter.admit_reply(bytes)) }
}

/// Returns the limit that [`briefly`] has set, or `usize::MAX` if there is none.
#[inline]
pub(crate) fn brief_bytes_max() -> usize {
    BYTES_MAX.get().wrapping_sub(1)
}

#[inline(never)]
fn ask(question: &dyn Fn(&dyn Meter) -> bool) -> Result<(), Error> {
    let is_granted = METER.with_borrow(|meter| meter.as_deref().is_some_and(question));
    if !is_granted {
        // Later reservations must fail too. A meter ensures that by itself.
        BYTES_MAX.set(BYTES_MAX.get().min(1));
    }
    if is_granted { Ok(()) } else { Err(Error::Deferred(Deferral::Memory)) }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    const REFUSED: Result<(), Error> = Err(Error::Deferred(Deferral::Memory));

    /// A meter that grants a total number of bytes.
    pub(crate) struct Total(pub(crate) Cell<usize>);

    impl Meter for Total {
        fn reserve(&self, bytes: usize) -> bool {
            self.0.get().checked_sub(bytes).map(|rest| self.0.set(rest)).is_some()
        }

        fn admit_reply(&self, bytes: usize) -> bool {
            bytes <= self.0.get()
        }
    }

    #[test]
    fn the_caller_decides_and_only_for_its_own_work() {
        assert_eq!(briefly(100, || [reserve(99), reserve(99), reserve(100)]), [Ok(()), Ok(()), REFUSED]);

        let results = metered(Box::new(Total(100.into())), || [reserve(60), admit_reply(41), reserve(60)]);
        assert_eq!(results, [Ok(()), REFUSED, REFUSED]);

        assert_eq!(reserve(1 << 30), Ok(()));
        assert_eq!(briefly(100, || [confirm(), reserve(100), confirm()]), [Ok(()), REFUSED, REFUSED]);
    }

    #[test]
    fn a_reply_check_applies_only_to_the_replies_of_its_own_work() {
        let results =
            briefly_checked(100, Some(|bytes| bytes <= 10), || [reserve(99), admit_reply(10), admit_reply(11)]);
        assert_eq!(results, [Ok(()), Ok(()), REFUSED]);

        assert_eq!(briefly(100, || admit_reply(11)), Ok(()));
    }
}
