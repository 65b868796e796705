//! Measures the resident memory of the process.

use kvd_alloc::Usage;
use kvd_platform::ResidentMemory;

/// The resident code of a release build. An unoptimised build has more, by an amount that depends on the kernel.
const CODE_BYTES_MAX: u64 = 24 << 20;

/// Returns the resident memory of the process, or the allocator's estimate if the system does not report it.
pub fn resident_memory() -> ResidentMemory {
    kvd_platform::resident_memory().unwrap_or_else(|| {
        let bytes = Usage::measure().total;
        ResidentMemory { bytes, anonymous_bytes: bytes }
    })
}

/// Returns the resident memory that counts towards the bound. Code beyond the size of a release is left out, because the kernel
/// can reclaim it, and it would leave a small server no memory for requests.
pub(crate) fn counted_memory() -> ResidentMemory {
    let resident = resident_memory();
    ResidentMemory { bytes: resident.bytes.min(resident.anonymous_bytes + CODE_BYTES_MAX), ..resident }
}

/// Returns the counted memory in bytes. If that exceeds `bytes_max`, first returns the free pages to the operating system.
pub(crate) fn bytes_within(bytes_max: usize) -> usize {
    let bytes = counted_memory().bytes as usize;
    if bytes <= bytes_max {
        return bytes;
    }

    kvd_alloc::release_all_unused();
    counted_memory().bytes as usize
}
