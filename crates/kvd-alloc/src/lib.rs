//! The global allocator: jemalloc, behind a small cache for each worker thread.
//!
//! jemalloc places blocks below four pages in *slabs*, which are runs of pages with blocks of one size. A slab is freed only when
//! all of its blocks are. [`Usage`] shows how much memory that wastes, and [`Relocator`] finds the blocks that should move.

mod control;
mod mappings;
mod recent;
mod thread;

use std::alloc::{GlobalAlloc, Layout};
use std::ffi::c_int;

use tikv_jemalloc_sys::{MALLOCX_ALIGN, MALLOCX_ZERO, malloc, mallocx, rallocx, sdallocx};

pub use control::{Relocator, Usage, flush_thread_cache, release_all_unused, release_long_unused};
pub use mappings::keep_pages_mapped;
pub use recent::Reuse;
pub use thread::ThreadGrowth;

/// The alignment in bytes that jemalloc guarantees for blocks of any size, and for those of at least `QUANTUM` bytes.
const ALWAYS_ALIGNED: usize = 8;
const QUANTUM: usize = 16;

/// jemalloc's options, as a C string. Each arena and each thread's cache holds unused memory, so there is one arena per core
/// instead of four, and the caches hold blocks of up to 16 KiB instead of 32 KiB. They need that size, because each write to a
/// shorter string copies it. A cache is trimmed after 4 MiB of allocations instead of 64 KiB, which saves CPU time.
/// Freed pages return to the operating system after a second instead of ten.
macro_rules! options {
    ($further:literal) => {
        concat!("narenas_ratio:1,tcache_max:16384,tcache_gc_incr_bytes:4194304,dirty_decay_ms:1000", $further, "\0")
    };
}

/// Only Linux has transparent huge pages. Elsewhere, jemalloc would print a warning.
const OPTIONS_TEXT: &str = if kvd_platform::IS_LINUX { options!(",thp:always") } else { options!("") };

// SAFETY: jemalloc declares this symbol as a weak pointer to a C string, which programs may define.
#[unsafe(export_name = "_rjem_malloc_conf")]
static OPTIONS: &u8 = &OPTIONS_TEXT.as_bytes()[0];

pub struct Jemalloc;

/// Returns whether every block of this size has the layout's alignment. Lua asks for an alignment of 16 bytes.
#[inline(always)]
fn is_aligned_by_size(layout: Layout) -> bool {
    layout.align() <= ALWAYS_ALIGNED || layout.align() == QUANTUM && layout.size() >= QUANTUM
}

#[inline(always)]
fn flags(layout: Layout) -> c_int {
    if is_aligned_by_size(layout) { 0 } else { MALLOCX_ALIGN(layout.align()) }
}

// SAFETY: jemalloc meets the `GlobalAlloc` contract. Blocks are disjoint, aligned and at least as large as requested, and a
// failed allocation returns null.
unsafe impl GlobalAlloc for Jemalloc {
    // `alloc` and `dealloc` are not inlined, because that would add 1.2 MB to the server binary.
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if let Some(block) = recent::take(layout) {
            return block;
        }
        // SAFETY: the caller guarantees that the size is not 0, and `Layout` guarantees a power-of-2 alignment.
        unsafe {
            match flags(layout) {
                0 => malloc(layout.size()).cast(),
                flags => mallocx(layout.size(), flags).cast(),
            }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller guarantees that the size is not 0, and `Layout` guarantees a power-of-2 alignment.
        unsafe { mallocx(layout.size(), flags(layout) | MALLOCX_ZERO).cast() }
    }

    #[inline(never)]
    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller guarantees that this allocator allocated the block with this layout.
        unsafe {
            if !recent::keep(pointer, layout) {
                sdallocx(pointer.cast(), layout.size(), flags(layout));
            }
        }
    }

    #[inline(never)]
    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that this allocator allocated the block with this layout, and that `size` is valid for
        // its alignment. The copy stays within both blocks.
        unsafe {
            if size > recent::BLOCK_BYTES_MAX {
                return rallocx(pointer.cast(), size, flags(layout)).cast();
            }

            // Copying a small block through the cache is faster than `rallocx`.
            let resized = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
            if !resized.is_null() {
                resized.copy_from_nonoverlapping(pointer, size.min(layout.size()));
                self.dealloc(pointer, layout);
            }
            resized
        }
    }
}
