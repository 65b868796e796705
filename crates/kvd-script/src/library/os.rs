//! The `os` library, which has only `clock`, as in Redis 7.4.

use std::sync::LazyLock;
use std::time::Instant;

use crate::native::Library;

/// The moment at which `os.clock` is 0. All interpreters share it, so readings of different scripts can be compared.
static START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Redis returns the CPU time of its process. Here that would include all other threads, so the clock measures elapsed time.
pub(super) fn install(library: &Library<'_>) -> mlua::Result<()> {
    LazyLock::force(&START);
    library.add("clock", |_| Ok(START.elapsed().as_micros() as f64 / 1e6))
}
