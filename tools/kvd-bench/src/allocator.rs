//! All maps under test use kvd's allocator.

#[global_allocator]
static GLOBAL: kvd_alloc::Jemalloc = kvd_alloc::Jemalloc;

pub(crate) const NAME: &str = "jemalloc";

/// Makes the calling thread reuse freed memory until the guard is dropped, as a server worker does. Applies to every
/// map under test.
pub(crate) fn reuse() -> kvd_alloc::Reuse {
    kvd_alloc::Reuse::begin()
}
