//! Removes the differences between two copies of a value that copying it again would not remove.

use std::ops::Range;

use kvd_client::Member;
use kvd_types::Ttl;

use crate::input::Record;

/// The latest expiry time that kvd stores, which is in the year 10889.
const EXPIRES_AT_MS_MAX: u64 = (1 << 48) - 1;

/// The bytes of a HyperLogLog that cache its count.
const CACHED_COUNT: Range<usize> = 8..16;

/// Caps the expiry times of a key and its fields.
pub(super) fn as_stored(mut record: Record) -> Record {
    let (ttl, members) = match &mut record {
        Record::String(set) => (&mut set.ttl, &mut [][..]),
        Record::Line(line) => (&mut line.ttl, &mut line.members[..]),
    };

    if let Ttl::At(at_ms) = ttl {
        *at_ms = EXPIRES_AT_MS_MAX.min(*at_ms);
    }
    for member in members {
        if let Member::Field { expires_at_ms: Some(at_ms), .. } = member {
            *at_ms = EXPIRES_AT_MS_MAX.min(*at_ms);
        }
    }
    record
}

/// Works like [`as_stored`], and clears the cached count of a HyperLogLog, which PFCOUNT updates in Redis but not in kvd.
pub(super) fn as_compared(mut record: Record) -> Record {
    if let Record::String(set) = &mut record
        && is_hyperloglog(&set.value)
    {
        let mut value = set.value.to_vec();
        value[CACHED_COUNT].fill(0);
        set.value = value.into();
    }
    as_stored(record)
}

/// Checks the magic bytes, the encoding (dense or sparse) and the three unused bytes of the header.
fn is_hyperloglog(value: &[u8]) -> bool {
    value.len() > CACHED_COUNT.end && matches!(value, [b'H', b'Y', b'L', b'L', 0 | 1, 0, 0, 0, ..])
}
