//! Selects the global allocator at build time, using Cargo features.

#[cfg(all(feature = "mimalloc", not(feature = "system")))]
#[global_allocator]
static GLOBAL: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[cfg(all(feature = "jemalloc", not(any(feature = "mimalloc", feature = "system"))))]
#[global_allocator]
static GLOBAL: kvd_alloc::Jemalloc = kvd_alloc::Jemalloc;

/// Makes the calling thread reuse freed memory until the guard is dropped, as a server worker does. Applies to every
/// map under test.
#[cfg(all(feature = "jemalloc", not(any(feature = "mimalloc", feature = "system"))))]
pub(crate) fn reuse() -> Option<kvd_alloc::Reuse> {
    Some(kvd_alloc::Reuse::begin())
}

/// Does nothing, because only kvd's allocator supports the reuse guard.
#[cfg(not(all(feature = "jemalloc", not(any(feature = "mimalloc", feature = "system")))))]
pub(crate) fn reuse() -> Option<()> {
    None
}

pub(crate) const NAME: &str = if cfg!(feature = "system") {
    "system"
} else if cfg!(feature = "mimalloc") {
    "mimalloc"
} else if cfg!(feature = "jemalloc") {
    "jemalloc"
} else {
    "system"
};

/// Environment variables that turn huge pages on or off, as (allocator, label, variable, value).
///
/// The Rust build of jemalloc adds a prefix to its variable. By default, only the system allocator uses no huge pages
/// when the kernel setting is `madvise`.
pub(crate) const VARIANTS: [(&str, &str, &str, &str); 4] = [
    ("mimalloc", "no huge pages", "MIMALLOC_ALLOW_THP", "0"),
    ("mimalloc", "large OS pages", "MIMALLOC_ALLOW_LARGE_OS_PAGES", "1"),
    ("jemalloc", "no huge pages", "_RJEM_MALLOC_CONF", "thp:never"),
    ("system", "hugetlb=1", "GLIBC_TUNABLES", "glibc.malloc.hugetlb=1"),
];
