//! The one allocator of this process, chosen when it is built, and its name for the report. Knows nothing of its callers.

#[cfg(all(feature = "jemalloc", not(feature = "system")))]
#[global_allocator]
static GLOBAL: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

#[cfg(all(feature = "mimalloc", not(any(feature = "jemalloc", feature = "system"))))]
#[global_allocator]
static GLOBAL: kvd_alloc::Mimalloc = kvd_alloc::Mimalloc;

/// Has the calling thread reuse what it frees for as long as the result lives, as a server's worker does. For every side alike.
#[cfg(all(feature = "mimalloc", not(any(feature = "jemalloc", feature = "system"))))]
pub(crate) fn reuse() -> Option<kvd_alloc::Reuse> {
    Some(kvd_alloc::Reuse::begin())
}

/// Other allocators are measured as they are.
#[cfg(not(all(feature = "mimalloc", not(any(feature = "jemalloc", feature = "system")))))]
pub(crate) fn reuse() -> Option<()> {
    None
}

/// As the features of this crate call it.
pub(crate) const NAME: &str = if cfg!(feature = "system") {
    "system"
} else if cfg!(feature = "jemalloc") {
    "jemalloc"
} else if cfg!(feature = "mimalloc") {
    "mimalloc"
} else {
    "system"
};

/// Environments that ask an allocator for huge pages, or keep them from it, as (allocator, name, variable, value).
///
/// # Source
/// mimalloc's and jemalloc's manuals (the Rust build of jemalloc prefixes its variable), and glibc's on its tunables. Without
/// being asked, mimalloc 3 has huge pages where the kernel's setting is `madvise`; the others have none.
pub(crate) const VARIANTS: [(&str, &str, &str, &str); 4] = [
    ("mimalloc", "no huge pages", "MIMALLOC_ALLOW_THP", "0"),
    ("mimalloc", "large OS pages", "MIMALLOC_ALLOW_LARGE_OS_PAGES", "1"),
    ("jemalloc", "thp:always", "_RJEM_MALLOC_CONF", "thp:always,metadata_thp:always"),
    ("system", "hugetlb=1", "GLIBC_TUNABLES", "glibc.malloc.hugetlb=1"),
];
