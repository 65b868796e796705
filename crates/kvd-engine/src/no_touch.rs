//! Hides a client's key accesses from the eviction policy, for CLIENT NO-TOUCH.
//!
//! The setting is local to a thread, so that no command has to pass it on. It belongs to the work that the thread currently does:
//! a task keeps its own value with [`scoped`], and passes it to another thread with [`with`].

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;

thread_local! {
    static IS_ON: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether the current work's key accesses are hidden.
#[inline]
pub fn is_on() -> bool {
    IS_ON.get()
}

/// Changes the setting of the current work. The caller must be inside [`scoped`] or [`with`] to turn it on.
pub fn set(is_on: bool) {
    IS_ON.set(is_on);
}

/// Calls `work` with this setting, and then restores the thread's setting, also after a panic.
#[inline]
pub fn with<T>(is_on: bool, work: impl FnOnce() -> T) -> T {
    struct Restore(bool);

    impl Drop for Restore {
        #[inline]
        fn drop(&mut self) {
            IS_ON.set(self.0);
        }
    }

    let _restore = Restore(IS_ON.replace(is_on));
    work()
}

/// Gives `future` a setting of its own, which is off at first and lasts from one poll to the next.
pub fn scoped<F: Future>(mut future: Pin<&mut F>) -> impl Future<Output = F::Output> + Unpin {
    let mut was_on = false;
    poll_fn(move |context| {
        with(was_on, || {
            let poll = future.as_mut().poll(context);
            was_on = is_on();
            poll
        })
    })
}
