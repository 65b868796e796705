//! Allocates a large future without copying it.

use std::pin::Pin;

/// Works like `Box::pin(create())`, which would build the future on the stack and then copy all of it, including the states that
/// it has not reached. Allocating first lets the compiler build it in place.
#[inline(always)]
pub(crate) fn boxed<F: Future>(create: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::into_pin(Box::write(Box::new_uninit(), create()))
}
