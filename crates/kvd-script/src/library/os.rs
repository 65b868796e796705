//! The `os` library, which has only `clock`, as in Redis 7.4.

use std::sync::LazyLock;
use std::time::Instant;

use crate::native::Library;

/// The epoch of `os.clock`. All interpreters share it, so readings from different scripts are comparable.
static START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Installs `os.clock`, which measures elapsed time. Redis returns process CPU time, but in kvd that would include all
/// other threads.
pub(super) fn install(library: &Library<'_>) -> mlua::Result<()> {
    LazyLock::force(&START);
    library.add("clock", |_| Ok(START.elapsed().as_micros() as f64 / 1e6))
}
