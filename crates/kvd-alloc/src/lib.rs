//! A global allocator that calls mimalloc directly.
//!
//! The `mimalloc` crate requests an explicit alignment for every allocation. mimalloc 3 then returns a larger block
//! unless the size is a power of 2, for example 112 bytes instead of 96 (see its `src/alloc-aligned.c`).

mod recent;

use std::alloc::{GlobalAlloc, Layout};

use libmimalloc_sys::{
    mi_collect, mi_free, mi_malloc, mi_malloc_aligned, mi_realloc, mi_realloc_aligned, mi_zalloc, mi_zalloc_aligned,
};

pub use recent::Reuse;

/// The alignment in bytes that mimalloc guarantees for blocks of any size.
const ALWAYS_ALIGNED: usize = 8;

pub struct Mimalloc;

/// Gives up the current thread's empty pages, and returns unused memory to the operating system. Memory that was freed within
/// the last second is only returned with `includes_recent`.
///
/// mimalloc only does this while it allocates. Call it about once a second on threads that allocate much, so that an idle server
/// does not keep the buffers of its last load.
pub fn release_unused(includes_recent: bool) {
    // SAFETY: the function has no preconditions.
    unsafe { mi_collect(includes_recent) }
}

// SAFETY: mimalloc meets the `GlobalAlloc` contract. Blocks are disjoint, aligned and at least as large as requested, a
// failed allocation returns null, and freeing or resizing needs only the address. Every block is word-aligned by
// default.
unsafe impl GlobalAlloc for Mimalloc {
    // `alloc` and `dealloc` are not inlined, because that would add 1.2 MB to the server binary.
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if let Some(block) = recent::take(layout) {
            return block;
        }
        // SAFETY: both functions accept any size, and `Layout` guarantees a power-of-2 alignment.
        unsafe {
            if layout.align() <= ALWAYS_ALIGNED {
                mi_malloc(layout.size()).cast()
            } else {
                mi_malloc_aligned(layout.size(), layout.align()).cast()
            }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: both functions accept any size, and `Layout` guarantees a power-of-2 alignment.
        unsafe {
            if layout.align() <= ALWAYS_ALIGNED {
                mi_zalloc(layout.size()).cast()
            } else {
                mi_zalloc_aligned(layout.size(), layout.align()).cast()
            }
        }
    }

    #[inline(never)]
    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller guarantees that this allocator allocated the block with this layout.
        unsafe {
            if !recent::keep(pointer, layout) {
                mi_free(pointer.cast());
            }
        }
    }

    #[inline]
    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that this allocator allocated the block with this alignment.
        unsafe {
            if layout.align() <= ALWAYS_ALIGNED {
                mi_realloc(pointer.cast(), size).cast()
            } else {
                mi_realloc_aligned(pointer.cast(), size, layout.align()).cast()
            }
        }
    }
}
