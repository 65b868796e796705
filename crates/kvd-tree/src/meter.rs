//! Measures the memory that nodes allocate and free.
//!
//! Clones of a tree share nodes, and only the thread that drops the last reference knows that a node is freed. Each node
//! therefore reports its allocation and its release to a thread-local counter, which [`measure`] reads.

use std::cell::Cell;

/// jemalloc's page size, which is fixed when it is built. For Linux on arm64, it is the largest size that a kernel can use.
const PAGE_BYTES: usize = if cfg!(all(target_arch = "aarch64", target_os = "linux")) {
    64 << 10
} else if cfg!(all(target_arch = "aarch64", target_os = "macos")) {
    16 << 10
} else {
    4 << 10
};

thread_local! {
    static ALLOCATED_BYTES: Cell<isize> = const { Cell::new(0) };
}

/// Runs `work`, and also returns the size of the nodes that it allocated minus the size of those that it freed. The result
/// excludes whatever a nested call has measured.
#[inline]
pub fn measure<R>(work: impl FnOnce() -> R) -> (R, isize) {
    let outer = ALLOCATED_BYTES.replace(0);
    let result = work();
    (result, ALLOCATED_BYTES.replace(outer))
}

/// Returns the size of the block that the allocator hands out for `bytes`.
///
/// jemalloc's sizes are multiples of 16 up to 128 bytes. Above that, there are four sizes per doubling, at most a page apart.
#[inline(always)]
pub const fn allocated_bytes(bytes: usize) -> usize {
    block_bytes::<PAGE_BYTES>(bytes)
}

#[inline(always)]
const fn block_bytes<const PAGE: usize>(bytes: usize) -> usize {
    let step = match bytes {
        0..=128 => 16,
        _ if bytes <= 4 * PAGE => 1 << ((bytes - 1).ilog2() - 2),
        _ => PAGE,
    };
    (bytes + step - 1) & !(step - 1)
}

/// A field of a node that counts the node's size for as long as the node exists.
pub(crate) struct Meter(u32);

impl Meter {
    /// Counts an allocation. A single allocation counts as at most 4 GiB.
    #[inline]
    pub(crate) fn new(bytes: usize) -> Meter {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        ALLOCATED_BYTES.set(ALLOCATED_BYTES.get().wrapping_add_unsigned(bytes as usize));
        Meter(bytes)
    }

    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.0 as usize
    }
}

impl Clone for Meter {
    #[inline]
    fn clone(&self) -> Meter {
        Meter::new(self.bytes())
    }
}

impl Drop for Meter {
    #[inline]
    fn drop(&mut self) {
        ALLOCATED_BYTES.set(ALLOCATED_BYTES.get().wrapping_sub_unsigned(self.bytes()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A test in `kvd-alloc` compares the sizes with jemalloc, but only for the page size of the machine that runs it.
    #[test]
    fn large_blocks_depend_on_the_page_size() {
        for (bytes, expected_kib) in [
            (16_384, [16, 16, 16]),
            (16_385, [20, 20, 20]),
            (32_769, [36, 40, 40]),
            (65_537, [68, 80, 80]),
            (131_073, [132, 144, 160]),
            (262_145, [260, 272, 320]),
            (1_048_577, [1_028, 1_040, 1_088]),
        ] {
            let found = [block_bytes::<4_096>(bytes), block_bytes::<16_384>(bytes), block_bytes::<65_536>(bytes)];
            assert_eq!(found, expected_kib.map(|kib| kib << 10), "{bytes}");
        }
    }
}
