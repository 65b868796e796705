//! Measures the memory that one thread allocates.

use std::marker::PhantomData;

use crate::control::Control;

/// The growth of the heap that the current thread has caused since a point in time. Reading it costs two loads, because jemalloc
/// maintains the counters anyway.
pub struct ThreadGrowth {
    /// The addresses of the thread's counters.
    allocated: usize,
    freed: usize,
    start: u64,
    same_thread: PhantomData<*const ()>,
}

impl ThreadGrowth {
    pub fn begin() -> ThreadGrowth {
        let address = |name| Control::<(), usize>::named(name).call(());
        let allocated = address(c"thread.allocatedp");
        let freed = address(c"thread.deallocatedp");

        let mut growth = ThreadGrowth { allocated, freed, start: 0, same_thread: PhantomData };
        growth.start = growth.balance();
        growth
    }

    fn balance(&self) -> u64 {
        // SAFETY: the counters live as long as their thread, which this value cannot leave, and only that thread writes them.
        let read = |address| unsafe { std::ptr::with_exposed_provenance::<u64>(address).read_volatile() };
        read(self.allocated).wrapping_sub(read(self.freed))
    }

    /// Returns the bytes that the thread has allocated minus those that it has freed, or 0 if it has freed more.
    pub fn bytes(&self) -> usize {
        self.balance().wrapping_sub(self.start).cast_signed().max(0) as usize
    }
}

#[cfg(test)]
mod tests {
    use std::alloc::{GlobalAlloc, Layout};

    use super::*;
    use crate::Jemalloc;

    #[test]
    fn growth_follows_the_blocks_of_this_thread() {
        let layout = Layout::new::<[u8; 1 << 20]>();
        let growth = ThreadGrowth::begin();

        // SAFETY: the size is not 0.
        let block = unsafe { Jemalloc.alloc(layout) };
        assert_eq!(growth.bytes(), 1 << 20);

        // SAFETY: the block was allocated with this layout.
        unsafe { Jemalloc.dealloc(block, layout) };
        assert_eq!(growth.bytes(), 0);
    }
}
