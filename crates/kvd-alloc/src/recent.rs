//! Small blocks that a thread has just freed, kept for its next allocations. Overwritten records lie all over the heap, so
//! mimalloc finds one free block in each of many cold pages. Here the block freed last is used first, while the processor still
//! has it. Knows nothing of what blocks hold.

use std::alloc::Layout;
use std::cell::Cell;
use std::marker::PhantomData;
use std::ptr;

use libmimalloc_sys::mi_free;

use crate::ALWAYS_ALIGNED;

/// Longest block that is kept, in bytes.
const BLOCK_BYTES_MAX: usize = 1 << 10;

/// Most that a thread keeps, in bytes: twice what a writer of single keys frees at once.
const KEPT_BYTES_MAX: usize = 512 << 10;

/// mimalloc rounds every size up to whole words, so blocks of as many words can stand in for each other.
const WORD: usize = size_of::<usize>();

struct Lists {
    /// For each number of words the newest block, which begins with the address of the next one; null for none.
    newest: [Cell<*mut u8>; BLOCK_BYTES_MAX / WORD + 1],
    /// Bytes that may still be kept; 0 on a thread without a [`Reuse`].
    room: Cell<usize>,
    is_on: Cell<bool>,
}

thread_local! {
    // Without a destructor: to register one would allocate.
    static LISTS: Lists = const {
        Lists { newest: [const { Cell::new(ptr::null_mut()) }; _], room: Cell::new(0), is_on: Cell::new(false) }
    };
}

/// While this lives, its thread keeps up to 512 KiB of small freed blocks for its own next allocations. One for each thread.
pub struct Reuse(PhantomData<*const ()>);

impl Reuse {
    /// Begins on this thread.
    pub fn begin() -> Reuse {
        release(true);
        Reuse(PhantomData)
    }

    /// Frees what is kept. Call it now and then: each kept block keeps mimalloc from giving its page back to the system.
    pub fn release(&self) {
        release(true);
    }
}

impl Drop for Reuse {
    fn drop(&mut self) {
        release(false);
    }
}

/// Frees all that is kept, and says whether the thread keeps blocks from now on.
#[cold]
fn release(is_on: bool) {
    LISTS.with(|lists| {
        for newest in &lists.newest {
            let mut block = newest.replace(ptr::null_mut());
            while !block.is_null() {
                // SAFETY: `keep` was given the block, and has written the address of the next one into it.
                unsafe {
                    let next = block.cast::<*mut u8>().read();
                    mi_free(block.cast());
                    block = next;
                }
            }
        }
        lists.room.set(if is_on { KEPT_BYTES_MAX } else { 0 });
        lists.is_on.set(is_on);
    });
}

/// The number of words of a block, if such blocks are kept.
#[inline(always)]
fn words(layout: Layout) -> Option<usize> {
    (layout.size() <= BLOCK_BYTES_MAX && layout.align() <= ALWAYS_ALIGNED).then(|| layout.size().div_ceil(WORD))
}

/// A kept block for this layout.
#[inline(always)]
pub(crate) fn take(layout: Layout) -> Option<*mut u8> {
    let words = words(layout)?;
    LISTS.with(|lists| {
        let block = Some(lists.newest[words].get()).filter(|block| !block.is_null())?;
        // SAFETY: as in `release`.
        lists.newest[words].set(unsafe { block.cast::<*mut u8>().read() });
        lists.room.set(lists.room.get() + words * WORD);
        Some(block)
    })
}

/// Returns whether the block is kept.
///
/// # Safety
/// mimalloc has allocated `block` for this layout, whose size is not 0, and nothing uses it any more.
#[inline(always)]
pub(crate) unsafe fn keep(block: *mut u8, layout: Layout) -> bool {
    let Some(words) = words(layout) else { return false };
    LISTS.with(|lists| {
        let Some(room) = lists.room.get().checked_sub(words * WORD) else {
            // Sizes that are freed more often than asked for would otherwise take all room for good.
            if lists.is_on.get() {
                release(true);
            }
            return false;
        };
        lists.room.set(room);
        // SAFETY: the caller's word; a block has a word at least, and is aligned to it.
        unsafe { block.cast::<*mut u8>().write(lists.newest[words].replace(block)) };
        true
    })
}

#[cfg(test)]
mod tests {
    use std::alloc::GlobalAlloc;

    use super::*;
    use crate::Mimalloc;

    /// A block that is filled with one byte.
    struct Block(*mut u8, Layout);

    impl Block {
        fn new(bytes: usize, byte: u8) -> Block {
            let layout = Layout::from_size_align(bytes, 1).unwrap();
            // SAFETY: no test asks for 0 bytes, and the block has as many as are written.
            unsafe {
                let block = Mimalloc.alloc(layout);
                block.write_bytes(byte, bytes);
                Block(block, layout)
            }
        }

        fn is_all(&self, byte: u8) -> bool {
            // SAFETY: `new` has filled it.
            unsafe { std::slice::from_raw_parts(self.0, self.1.size()) }.iter().all(|own| *own == byte)
        }
    }

    impl Drop for Block {
        fn drop(&mut self) {
            // SAFETY: allocated in `new`, with this layout.
            unsafe { Mimalloc.dealloc(self.0, self.1) }
        }
    }

    fn kept_bytes() -> usize {
        LISTS.with(|lists| KEPT_BYTES_MAX - lists.room.get())
    }

    #[test]
    fn the_block_freed_last_is_used_first_and_no_more_is_kept_than_the_bound() {
        let reuse = Reuse::begin();
        let blocks: Vec<_> = (0..3).map(|_| Block::new(90, 1)).collect();
        let last = blocks[2].0;
        drop(blocks);
        assert_eq!((kept_bytes(), Block::new(96, 2).0), (3 * 96, last));
        reuse.release();
        // One more than fit frees all before it, and is freed itself.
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
    fn a_kept_block_is_large_enough_for_each_size_that_gets_it() {
        let _reuse = Reuse::begin();
        for bytes in 1..=BLOCK_BYTES_MAX + WORD {
            drop((0..40).map(|byte| Block::new(bytes, byte)).collect::<Vec<_>>());
            let longer: Vec<_> = (0..40).map(|byte| Block::new(bytes.next_multiple_of(WORD), byte)).collect();
            assert!(longer.iter().zip(0..).all(|(block, byte)| block.is_all(byte)), "{bytes}");
        }
    }
}
