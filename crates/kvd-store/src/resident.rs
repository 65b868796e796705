//! Measures the resident memory of the process.

use kvd_alloc::Usage;
use kvd_platform::ResidentMemory;

/// Returns the resident memory of the process, or the allocator's estimate if the system does not report it.
pub fn resident_memory() -> ResidentMemory {
    kvd_platform::resident_memory().unwrap_or_else(|| {
        let bytes = Usage::measure().total;
        ResidentMemory { bytes, anonymous_bytes: bytes }
    })
}

/// Returns the resident memory in bytes. If that exceeds `bytes_max`, first returns the free pages to the operating system.
pub(crate) fn bytes_within(bytes_max: usize) -> usize {
    let bytes = resident_memory().bytes as usize;
    if bytes <= bytes_max {
        return bytes;
    }

    kvd_alloc::release_all_unused();
    resident_memory().bytes as usize
}
