//! Failpoints inject known bugs into the product, to prove that the tests detect them.
//!
//! The product marks the place of each [`Fault`] with [`failpoint!`], and a test turns one fault on with `inject` or
//! `inject_in_process`. Without the cargo feature `failpoints`, every failpoint is the constant `false`.
//!
//! The failpoints in the engine's hot paths also need the feature `hot-paths`, which only model checker builds enable.
//! Other tests therefore run the same hot paths as a release.

mod fault;
#[cfg(feature = "failpoints")]
mod injection;

pub use fault::Fault;
#[cfg(feature = "failpoints")]
pub use injection::{inject, inject_in_process, is_injected};

/// Marks the place of an injected bug.
///
/// - `failpoint!(Name)` returns whether `Fault::Name` is injected, and `failpoint!(A | B)` whether either fault is.
/// - `failpoint!(Name, action)` runs `action` if the fault is injected. The action may be a `return` or a `break`.
#[macro_export]
macro_rules! failpoint {
    ($($fault:ident)|+) => {
        $($crate::is_injected($crate::Fault::$fault))||+
    };
    ($fault:ident, $action:expr) => {
        if $crate::failpoint!($fault) {
            $action;
        }
    };
}

/// Returns `false`, because this build has no failpoints.
#[cfg(not(feature = "failpoints"))]
#[inline(always)]
pub fn is_injected(_: Fault) -> bool {
    false
}
