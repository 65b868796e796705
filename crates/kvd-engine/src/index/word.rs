//! The 64-bit tagged pointer in a slot. It is empty, points to a record, a version node or an overflow line, or encodes
//! a tombstone. The tag is 16 bits of the key's hash.
//!
//! ```text
//!   63          48 47                         3 2    0
//!  [ tag          | address / 8                | kind ]
//!  [ tag          | time, in ms       | reason | kind ]     a tombstone; times up to the year 2248
//! ```

use kvd_types::Reason;

use super::bucket::Bucket;
use super::record::Record;
use super::version::Node;
use crate::memory::reclaim::Guard;

/// The packed content of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Word(pub(super) u64);

const KIND_MASK: u64 = 0b111;
const ADDRESS_MASK: u64 = 0x0000_ffff_ffff_fff8;
const TAG_SHIFT: u32 = 48;

const RECORD: u64 = 1;
const NODE: u64 = 2;
const LINK: u64 = 3;
const TOMBSTONE: u64 = 4;
const DROPPED: u64 = 5;

const REASON_SHIFT: u32 = 3;
const REASON_MASK: u64 = 0b11;
const TIME_SHIFT: u32 = 5;
/// The largest deletion time that fits in a tombstone.
const TIME_MAX_MS: u64 = (1 << (TAG_SHIFT - TIME_SHIFT)) - 1;

/// The reason and time of a deletion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Removal {
    pub(crate) reason: Reason,
    /// The deletion time in milliseconds since the Unix epoch, if history records it.
    pub(crate) time_ms: Option<u64>,
}

/// The decoded form of a `Word`.
#[derive(Clone, Copy)]
pub(super) enum DecodedWord<'g> {
    Empty,
    /// A version that is stored without a node.
    Record(Record<'g>),
    /// A version chain, for a key that has several versions or a version that is not visible yet.
    Node(&'g Node),
    /// An overflow line of the same bucket.
    Link(&'g Bucket),
    /// A version that deletes the key.
    Tombstone(Removal),
    /// The end of a chain whose older versions were dropped.
    Dropped,
}

impl Word {
    pub(crate) const EMPTY: Word = Word(0);

    /// The marker that ends a chain whose older versions were dropped.
    pub(super) const DROPPED: Word = Word(DROPPED);

    /// Returns the tag for `hash`. It uses the low bits, because the high bits select the bucket.
    pub(super) fn tag_of(hash: u64) -> u16 {
        hash as u16
    }

    fn pack(address: usize, kind: u64, tag: u16) -> Word {
        let address = address as u64;
        assert_eq!(address & !ADDRESS_MASK, 0, "an allocation is aligned to 8 bytes and below 2^48");
        Word(address | kind | u64::from(tag) << TAG_SHIFT)
    }

    pub(super) fn record(record: Record<'_>, tag: u16) -> Word {
        Word::pack(record.address(), RECORD, tag)
    }

    pub(super) fn node(node: *mut Node, tag: u16) -> Word {
        Word::pack(node.expose_provenance(), NODE, tag)
    }

    pub(super) fn link(bucket: *mut Bucket) -> Word {
        Word::pack(bucket.expose_provenance(), LINK, 0)
    }

    pub(super) fn tombstone(removal: Removal, tag: u16) -> Word {
        let reason = match removal.reason {
            Reason::Asked => 0,
            Reason::Expired => 1,
            Reason::Evicted => 2,
        };
        // A time of 0 encodes `None`, since no deletion happens at the Unix epoch.
        let time = removal.time_ms.map_or(0, |time| time.min(TIME_MAX_MS));
        Word(u64::from(tag) << TAG_SHIFT | time << TIME_SHIFT | reason << REASON_SHIFT | TOMBSTONE)
    }

    /// Decodes a tombstone.
    fn removal(self) -> Removal {
        let reason = match self.0 >> REASON_SHIFT & REASON_MASK {
            0 => Reason::Asked,
            1 => Reason::Expired,
            _ => Reason::Evicted,
        };
        let time = self.0 >> TIME_SHIFT & TIME_MAX_MS;
        Removal { reason, time_ms: (time > 0).then_some(time) }
    }

    pub(super) fn tag(self) -> u16 {
        (self.0 >> TAG_SHIFT) as u16
    }

    pub(super) fn with_tag(self, tag: u16) -> Word {
        Word(self.0 & !(u64::from(u16::MAX) << TAG_SHIFT) | u64::from(tag) << TAG_SHIFT)
    }

    pub(crate) fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns whether the word ends a version chain.
    pub(super) fn is_end(self) -> bool {
        self == Word::EMPTY || self == Word::DROPPED
    }

    pub(super) fn is_node(self) -> bool {
        self.0 & KIND_MASK == NODE
    }

    pub(super) fn is_record(self) -> bool {
        self.0 & KIND_MASK == RECORD
    }

    pub(super) fn address(self) -> usize {
        (self.0 & ADDRESS_MASK) as usize
    }

    /// Prefetches the first two cache lines of the word's target.
    #[inline]
    pub(super) fn prefetch(self) {
        super::prefetch(std::ptr::without_provenance(self.address()));
        self.prefetch_rest();
    }

    /// Prefetches the target's second cache line. Most records need it, and the length is unknown until the first line
    /// arrives.
    #[inline]
    pub(super) fn prefetch_rest(self) {
        super::prefetch(std::ptr::without_provenance(self.address().wrapping_add(64)));
    }

    /// Returns the record if the word points directly to one and has this tag. The requirements of `view` apply.
    #[inline]
    pub(super) fn plain_record<'g>(self, tag: u16, _guard: &'g Guard<'_>) -> Option<Record<'g>> {
        let is_plain = self.0 & !ADDRESS_MASK == u64::from(tag) << TAG_SHIFT | RECORD;
        is_plain.then(|| Record::from_address(self.address()))
    }

    /// Decodes the word.
    ///
    /// The word must have been loaded from the index with Acquire while `_guard` was held, or under its bucket lock.
    /// Its target is then initialized and stays allocated for the lifetime of the guard.
    #[inline]
    pub(super) fn view<'g>(self, _guard: &'g Guard<'_>) -> DecodedWord<'g> {
        match self.0 & KIND_MASK {
            RECORD => DecodedWord::Record(Record::from_address(self.address())),
            // SAFETY: only `Word::node` creates this kind, from a live `Node`. An unlinked node is retired, not freed,
            // so the guard keeps it allocated. Its mutable fields are atomic.
            NODE => DecodedWord::Node(unsafe { &*std::ptr::with_exposed_provenance(self.address()) }),
            // SAFETY: only `Word::link` creates this kind, from a live `Bucket` that the guard keeps allocated. Its
            // fields are atomic.
            LINK => DecodedWord::Link(unsafe { &*std::ptr::with_exposed_provenance(self.address()) }),
            TOMBSTONE => DecodedWord::Tombstone(self.removal()),
            DROPPED => DecodedWord::Dropped,
            _ => DecodedWord::Empty,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tombstone_round_trips_reason_and_time() {
        for reason in [Reason::Asked, Reason::Expired, Reason::Evicted] {
            for time_ms in [None, Some(1), Some(1_700_000_000_000), Some(TIME_MAX_MS)] {
                let removal = Removal { reason, time_ms };
                let word = Word::tombstone(removal, 0xffff);
                assert_eq!((word.removal(), word.tag()), (removal, 0xffff));
                let found = Guard::unprotected(
                    |guard| matches!(word.view(guard), DecodedWord::Tombstone(decoded) if decoded == removal),
                );
                assert!(found && !word.is_end());
            }
        }

        let late = Word::tombstone(Removal { reason: Reason::Asked, time_ms: Some(u64::MAX) }, 0);
        assert_eq!((late.removal().time_ms, late.tag()), (Some(TIME_MAX_MS), 0));
    }
}
