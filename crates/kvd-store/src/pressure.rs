//! Reports whether paused clients take memory that the data may need. While they do not, they may pause for any time.

use std::sync::Mutex;

use kvd_engine::Footprint;

use crate::util::locked;

/// Old versions below this size never count as pressure, so that a few writes to a full store do not end an export.
const PINNED_BYTES_MIN: u64 = 1 << 20;

/// Without `memory.max`, this many bytes plus half of the data count as spare.
const UNLIMITED_SPARE_BYTES: u64 = 256 << 20;

static LATEST: Mutex<Pressure> =
    Mutex::new(Pressure { spare_bytes: 0, has_excess_buffers: false, has_excess_versions: false });

/// A measurement of the memory that clients make the server keep.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pressure {
    /// The memory that slow clients may take from the data. It is half of the free part of `memory.max`, so that writes succeed
    /// until those clients have been closed.
    pub spare_bytes: u64,
    /// Whether requests and responses take more than the spare memory.
    pub has_excess_buffers: bool,
    /// Whether the old versions for readers, such as exports, take more than the spare memory.
    pub has_excess_versions: bool,
}

impl Pressure {
    /// Returns the heap thread's latest measurement.
    pub fn latest() -> Pressure {
        *locked(&LATEST)
    }

    /// `displacing_bytes` is the part of the requests and responses that counts towards `memory_max`.
    pub(crate) fn measure(
        memory_max: u64,
        resident_bytes: u64,
        stores: &[Footprint],
        displacing_bytes: u64,
    ) -> Pressure {
        let stored_bytes: u64 = stores.iter().map(|store| store.stored_bytes).sum();
        let pinned_bytes: u64 = stores.iter().map(|store| store.pinned_bytes).sum();
        let data_bytes = stored_bytes - pinned_bytes;

        let (spare_bytes, buffer_bytes) = if memory_max == u64::MAX {
            // A response can hold a deleted value without a charge, which only the resident memory shows.
            (
                UNLIMITED_SPARE_BYTES + data_bytes / 2,
                resident_bytes.saturating_sub(stored_bytes + UNLIMITED_SPARE_BYTES),
            )
        } else {
            (memory_max.saturating_sub(data_bytes) / 2, displacing_bytes)
        };

        Pressure {
            spare_bytes,
            has_excess_buffers: buffer_bytes > spare_bytes,
            has_excess_versions: pinned_bytes > spare_bytes.max(PINNED_BYTES_MIN),
        }
    }

    pub(crate) fn publish(self) {
        *locked(&LATEST) = self;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn store(data_mib: u64, pinned_mib: u64) -> [Footprint; 1] {
        [Footprint { stored_bytes: (data_mib + pinned_mib) * MIB, pinned_bytes: pinned_mib * MIB }]
    }

    #[test]
    fn slow_clients_may_take_half_of_the_free_memory() {
        let within = Pressure::measure(100 * MIB, 0, &store(80, 10), 10 * MIB);
        assert!(!within.has_excess_buffers && !within.has_excess_versions);

        let beyond = Pressure::measure(100 * MIB, 0, &store(80, 11), 11 * MIB);
        assert!(beyond.has_excess_buffers && beyond.has_excess_versions);
    }

    #[test]
    fn a_server_without_a_limit_has_a_bound_too() {
        let within = Pressure::measure(u64::MAX, 2_700 * MIB, &store(1_000, 750), 0);
        assert!(!within.has_excess_buffers && !within.has_excess_versions);

        assert!(Pressure::measure(u64::MAX, 0, &store(1_000, 760), 0).has_excess_versions);
        assert!(Pressure::measure(u64::MAX, 2_100 * MIB, &store(1_000, 0), 0).has_excess_buffers);
    }
}
