//! A thread-local LIFO cache of small freed blocks.
//!
//! Overwritten records are scattered over the heap, so jemalloc would reuse one free block in each of many cold pages.
//! This cache reuses the most recently freed block first, while it is still in the CPU cache.

use std::alloc::Layout;
use std::cell::Cell;
use std::marker::PhantomData;
use std::ptr;

use kvd_platform::prefetch;
use tikv_jemalloc_sys::sdallocx;

use crate::is_aligned_by_size;

/// The size of the largest block that is cached, in bytes.
pub(crate) const BLOCK_BYTES_MAX: usize = 1 << 10;

/// The cache capacity per thread, in bytes: twice the amount that a thread writing single keys frees at once.
const KEPT_BYTES_MAX: usize = 512 << 10;

/// jemalloc rounds sizes up to whole words, so blocks with the same word count are interchangeable.
const WORD: usize = size_of::<usize>();

struct Lists {
    /// The head of an intrusive free list for each block size in words. Null means that the list is empty.
    newest: [Cell<*mut u8>; BLOCK_BYTES_MAX / WORD + 1],
    /// The remaining cache capacity in bytes. It is 0 on a thread without a [`Reuse`].
    capacity_left: Cell<usize>,
    is_on: Cell<bool>,
}

thread_local! {
    // `Lists` has no destructor, because registering one would allocate.
    static LISTS: Lists = const {
        Lists { newest: [const { Cell::new(ptr::null_mut()) }; _], capacity_left: Cell::new(0), is_on: Cell::new(false) }
    };
}

/// A guard that lets the current thread cache up to 512 KiB of small freed blocks. Create at most one per thread.
pub struct Reuse(PhantomData<*const ()>);

impl Reuse {
    /// Enables the cache on the current thread.
    pub fn begin() -> Reuse {
        release(true);
        Reuse(PhantomData)
    }

    /// Frees all cached blocks. Call this periodically, because a cached block prevents jemalloc from returning its
    /// page to the OS.
    pub fn release(&self) {
        release(true);
    }
}

impl Drop for Reuse {
    fn drop(&mut self) {
        release(false);
    }
}

/// Frees all cached blocks, then enables or disables the cache.
#[cold]
fn release(is_on: bool) {
    LISTS.with(|lists| {
        for (words, newest) in lists.newest.iter().enumerate() {
            let mut block = newest.replace(ptr::null_mut());
            while !block.is_null() {
                // SAFETY: `keep` took ownership of the block and stored the next pointer at its start.
                unsafe {
                    let next = block.cast::<*mut u8>().read();
                    sdallocx(block.cast(), words * WORD, 0);
                    block = next;
                }
            }
        }
        lists.capacity_left.set(if is_on { KEPT_BYTES_MAX } else { 0 });
        lists.is_on.set(is_on);
    });
}

/// Returns the block size in words, or `None` if blocks with this layout are not cached.
#[inline(always)]
fn words(layout: Layout) -> Option<usize> {
    (layout.size() <= BLOCK_BYTES_MAX && is_aligned_by_size(layout)).then(|| layout.size().div_ceil(WORD))
}

/// Takes a block for this layout from the cache.
#[inline(always)]
pub(crate) fn take(layout: Layout) -> Option<*mut u8> {
    let words = words(layout)?;
    LISTS.with(|lists| {
        let block = Some(lists.newest[words].get()).filter(|block| !block.is_null())?;
        // SAFETY: the cache owns the block, and `keep` wrote the pointer to the next block at its start.
        let next = unsafe { block.cast::<*mut u8>().read() };
        lists.newest[words].set(next);
        prefetch(next);
        prefetch(next.wrapping_add(layout.size() - 1));
        lists.capacity_left.set(lists.capacity_left.get() + words * WORD);
        Some(block)
    })
}

/// Tries to cache a freed block, and returns whether it did.
///
/// # Safety
/// jemalloc must have allocated `block` with this layout, the size must not be 0, and the block must no longer be in
/// use.
#[inline(always)]
pub(crate) unsafe fn keep(block: *mut u8, layout: Layout) -> bool {
    let Some(words) = words(layout) else { return false };
    LISTS.with(|lists| {
        let Some(capacity_left) = lists.capacity_left.get().checked_sub(words * WORD) else {
            // Empty the cache when it is full. Otherwise, block sizes that are freed more often than allocated would
            // fill it permanently.
            if lists.is_on.get() {
                release(true);
            }
            return false;
        };

        lists.capacity_left.set(capacity_left);
        // SAFETY: the caller gives up the block, which is word-aligned and at least one word long.
        unsafe { block.cast::<*mut u8>().write(lists.newest[words].replace(block)) };
        true
    })
}

#[cfg(test)]
mod tests {
    use std::alloc::GlobalAlloc;

    use super::*;
    use crate::Jemalloc;

    struct Block(*mut u8, Layout);

    impl Block {
        fn aligned(bytes: usize, align: usize) -> Block {
            let layout = Layout::from_size_align(bytes, align).unwrap();
            // SAFETY: no test allocates 0 bytes.
            Block(unsafe { Jemalloc.alloc(layout) }, layout)
        }

        fn new(bytes: usize, byte: u8) -> Block {
            let block = Block::aligned(bytes, 1);
            // SAFETY: the write stays within the block.
            unsafe { block.0.write_bytes(byte, bytes) };
            block
        }

        fn is_all(&self, byte: u8) -> bool {
            // SAFETY: `new` initialized the whole block.
            unsafe { std::slice::from_raw_parts(self.0, self.1.size()) }.iter().all(|stored| *stored == byte)
        }
    }

    impl Drop for Block {
        fn drop(&mut self) {
            // SAFETY: allocated in `aligned`, with this layout.
            unsafe { Jemalloc.dealloc(self.0, self.1) }
        }
    }

    fn kept_bytes() -> usize {
        LISTS.with(|lists| KEPT_BYTES_MAX - lists.capacity_left.get())
    }

    #[test]
    fn cache_is_lifo_and_bounded() {
        let reuse = Reuse::begin();
        let blocks: Vec<_> = (0..3).map(|_| Block::new(90, 1)).collect();
        let last = blocks[2].0;
        drop(blocks);
        assert_eq!((kept_bytes(), Block::new(96, 2).0), (3 * 96, last));
        reuse.release();

        // The first block that does not fit flushes the cache and is freed too.
        let fit = KEPT_BYTES_MAX / BLOCK_BYTES_MAX;
        drop((0..fit + 3).map(|_| Block::new(BLOCK_BYTES_MAX, 3)).collect::<Vec<_>>());
        assert_eq!(kept_bytes(), 2 * BLOCK_BYTES_MAX);
        reuse.release();
        assert_eq!(kept_bytes(), 0);

        drop(reuse);
        drop(Block::new(90, 4));
        assert_eq!(take(Layout::new::<[u8; 90]>()), None);
    }

    #[test]
    fn blocks_have_the_requested_alignment() {
        let _reuse = Reuse::begin();
        for bytes in 1..=BLOCK_BYTES_MAX + WORD {
            for align in [1, 16, 32] {
                let blocks: Vec<_> = (0..8).map(|_| Block::aligned(bytes, align)).collect();
                assert!(blocks.iter().all(|block| block.0.addr().is_multiple_of(align)), "{bytes} bytes, {align}");
            }
        }
    }

    #[test]
    fn cached_block_fits_every_size_in_its_class() {
        let _reuse = Reuse::begin();
        for bytes in 1..=BLOCK_BYTES_MAX + WORD {
            drop((0..40).map(|byte| Block::new(bytes, byte)).collect::<Vec<_>>());
            let longer: Vec<_> = (0..40).map(|byte| Block::new(bytes.next_multiple_of(WORD), byte)).collect();
            assert!(longer.iter().zip(0..).all(|(block, byte)| block.is_all(byte)), "{bytes}");
        }
    }
}
