//! Lets long-running work, such as a scan of all keys, detect that its caller has stopped waiting.

use std::sync::{Arc, Weak};

/// Held by the caller. Dropping it signals that the result is no longer needed.
#[derive(Debug, Default)]
pub struct Waiter(Arc<()>);

/// The handle through which the worker thread checks whether the `Waiter` still exists.
#[derive(Clone, Debug)]
pub struct Awaited(Weak<()>);

impl Waiter {
    pub fn awaited(&self) -> Awaited {
        Awaited(Arc::downgrade(&self.0))
    }
}

impl Awaited {
    pub fn is_awaited(&self) -> bool {
        self.0.strong_count() > 0
    }
}
