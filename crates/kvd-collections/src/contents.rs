//! The bytes of one version of a collection. They are the same in the version's own allocation and in a key's record.
//!
//! ```text
//!  tag | number of packed members | optional field | packed members
//! ```
//!
//! The optional field has the address of the version's trees (8 bytes), or the result of [`Contents::member_bytes`] for a packed
//! sorted set (2 bytes). A stream has its [stamp](Contents::entries_stamp) in place of packed members. The layout exists only in
//! memory.

use std::ptr;

use kvd_tree::{Block, Format, request_lines};

use crate::Kind;
use crate::trees::{NO_TREES, Trees};

/// The longest name in a packed collection.
pub(crate) const PACKED_NAME_BYTES_MAX: usize = 255;

/// The size of the largest contents that are stored in their key's record. Each write copies them once more. Above this size,
/// the overhead of a separate allocation is less than the allocator's rounding.
const INLINE_BYTES_MAX: usize = 1 << 10;

/// The most packed bytes that are prefetched. The CPU continues by itself when a command reads further.
const PREFETCHED_BYTES_MAX: usize = 768;

/// The size of the tag and the number of members.
const FIXED_BYTES: usize = 2;

const IS_PACKED: u8 = 1;
/// The flags for the optional field. Each is also the size of that field.
const HAS_SIZE: u8 = size_of::<u16>() as u8;
const HAS_TREES: u8 = size_of::<u64>() as u8;
const KIND_SHIFT: u32 = 4;

/// The members of a [`Collection`](crate::Collection) or a [`Draft`](crate::Draft). A method for another kind of collection may
/// panic.
#[repr(C)]
pub struct Contents {
    tag: u8,
    count: u8,
    rest: [u8],
}

/// The part of new contents that precedes their packed members.
#[derive(Clone, Copy)]
pub(crate) struct Head {
    tag: u8,
    count: u8,
    member_bytes: u16,
}

impl Head {
    /// Returns the head of an empty collection.
    pub(crate) fn new(kind: Kind) -> Head {
        let flags = match kind {
            Kind::Hash | Kind::Set | Kind::List => IS_PACKED,
            Kind::SortedSet => IS_PACKED | HAS_SIZE,
            Kind::Stream | Kind::PagedString => 0,
        };
        Head { tag: (kind as u8) << KIND_SHIFT | flags, count: 0, member_bytes: 0 }
    }

    /// Returns this head for other packed members, which must be within the limits.
    #[inline]
    pub(crate) fn with_members(self, count: usize, member_bytes: usize) -> Head {
        Head { count: count as u8, member_bytes: member_bytes as u16, ..self }
    }

    /// Returns this head with space for the address of trees. A sorted set must leave the packed form first.
    pub(crate) fn with_trees(self) -> Head {
        assert!(self.tag & HAS_SIZE == 0, "expected no packed sorted set");
        Head { tag: self.tag | HAS_TREES, ..self }
    }

    pub(crate) fn unpacked(self) -> Head {
        Head { tag: self.tag & !(IS_PACKED | HAS_SIZE), count: 0, member_bytes: 0 }
    }

    #[inline]
    pub(crate) fn len(self) -> usize {
        FIXED_BYTES + optional_bytes(self.tag)
    }

    /// Writes the head without the address of the trees, and returns the space for the packed members.
    #[inline]
    pub(crate) fn write(self, to: &mut [u8]) -> &mut [u8] {
        to[..FIXED_BYTES].copy_from_slice(&[self.tag, self.count]);
        if self.tag & HAS_SIZE != 0 {
            to[FIXED_BYTES..][..size_of::<u16>()].copy_from_slice(&self.member_bytes.to_ne_bytes());
        }
        &mut to[self.len()..]
    }
}

#[inline]
fn optional_bytes(tag: u8) -> usize {
    usize::from(tag & (HAS_SIZE | HAS_TREES))
}

/// Returns whether the bytes of contents have space for the address of trees.
#[inline]
pub(crate) fn needs_trees(bytes: &[u8]) -> bool {
    bytes[0] & HAS_TREES != 0
}

#[inline]
pub(crate) fn write_address(bytes: &mut [u8], address: usize) {
    bytes[FIXED_BYTES..][..size_of::<u64>()].copy_from_slice(&(address as u64).to_ne_bytes());
}

impl Contents {
    /// Views the result of [`inline_bytes`](Contents::inline_bytes). Other bytes may cause a panic.
    #[inline]
    pub(crate) fn from_inline_bytes(bytes: &[u8]) -> &Contents {
        assert!(bytes.len() >= FIXED_BYTES && !needs_trees(bytes), "expected contents without trees");
        // SAFETY: the assertion has checked the length, and that there is no address.
        unsafe { Contents::from_bytes(bytes, None) }
    }

    /// # Safety
    /// `bytes` must start with a [`Head`]. If it has space for an address, that must be the address of `trees`.
    #[inline]
    pub(crate) unsafe fn from_bytes<'c>(bytes: &'c [u8], trees: Option<&'c Trees>) -> &'c Contents {
        let address = trees.map(|trees| ptr::from_ref(trees).expose_provenance());
        let pointer = ptr::slice_from_raw_parts(bytes.as_ptr(), bytes.len() - FIXED_BYTES) as *const Contents;
        // SAFETY: all fields are bytes, so the type has no padding and accepts any values. It covers exactly `bytes`.
        let contents = unsafe { &*pointer };

        debug_assert_eq!(contents.trees_address(), address);
        contents
    }

    #[inline]
    pub(crate) fn bytes(&self) -> &[u8] {
        // SAFETY: `from_bytes` has made this reference from exactly these bytes.
        unsafe { std::slice::from_raw_parts(ptr::from_ref(self).cast(), size_of_val(self)) }
    }

    /// Returns the bytes to store in a key's record, or `None` if the collection needs an allocation of its own.
    #[inline]
    pub fn inline_bytes(&self) -> Option<&[u8]> {
        (self.tag & (IS_PACKED | HAS_TREES) == IS_PACKED && size_of_val(self) <= INLINE_BYTES_MAX).then(|| self.bytes())
    }

    #[inline]
    pub fn kind(&self) -> Kind {
        match self.tag >> KIND_SHIFT {
            1 => Kind::Hash,
            2 => Kind::Set,
            3 => Kind::List,
            4 => Kind::SortedSet,
            5 => Kind::Stream,
            _ => Kind::PagedString,
        }
    }

    /// Returns whether the members are stored in one block. A collection that has outgrown this form does not return to it.
    #[inline]
    pub fn is_packed(&self) -> bool {
        self.tag & IS_PACKED != 0
    }

    #[inline]
    pub(crate) fn head(&self) -> Head {
        Head { tag: self.tag, count: self.count, member_bytes: self.stored_size().unwrap_or(0) }
    }

    #[inline]
    fn stored_size(&self) -> Option<u16> {
        (self.tag & HAS_SIZE != 0).then(|| u16::from_ne_bytes(*self.rest.first_chunk().expect("the head has a size")))
    }

    #[inline]
    pub(crate) fn has_trees(&self) -> bool {
        self.tag & HAS_TREES != 0
    }

    #[inline]
    fn trees_address(&self) -> Option<usize> {
        self.has_trees()
            .then(|| u64::from_ne_bytes(*self.rest.first_chunk().expect("the head has an address")) as usize)
    }

    #[inline]
    pub(crate) fn trees(&self) -> &Trees {
        // SAFETY: the caller of `from_bytes` has borrowed the trees at this address for as long as `self`.
        self.trees_address().map_or(&NO_TREES, |address| unsafe { &*ptr::with_exposed_provenance(address) })
    }

    /// Returns a number that identifies a stream's entries, or `None` for another kind. Creating a stream, and adding or removing
    /// entries, draws a new stamp. Changes to groups and to the header keep it. Other processes have other stamps.
    pub fn entries_stamp(&self) -> Option<u64> {
        (self.kind() == Kind::Stream)
            .then(|| u64::from_ne_bytes(*self.rest.last_chunk().expect("a stream has a stamp")))
    }

    /// Returns the encoded packed members.
    #[inline]
    pub(crate) fn block_bytes(&self) -> &[u8] {
        &self.rest[optional_bytes(self.tag)..]
    }

    #[inline]
    pub(crate) fn format(&self) -> Format {
        Format::unsorted(if self.kind() == Kind::List { 0 } else { PACKED_NAME_BYTES_MAX }, self.count)
    }

    /// Returns the packed members. A list's elements are values with empty names.
    #[inline]
    pub(crate) fn packed(&self) -> Block<'_> {
        Block::new(self.format(), self.block_bytes())
    }

    #[inline]
    pub(crate) fn packed_len(&self) -> usize {
        self.count.into()
    }

    /// Returns the total length of the packed names and values. A score counts as 8 bytes.
    #[inline]
    pub fn packed_bytes(&self) -> usize {
        self.stored_size().map_or_else(|| self.format().pair_bytes(self.block_bytes().len()), usize::from)
    }

    /// Prefetches the packed members, or the place of the trees' roots. This reads the head.
    #[inline]
    pub fn prefetch_top(&self, request: impl Fn(*const u8)) {
        let packed = self.block_bytes();
        request_lines(packed.as_ptr(), packed.len().min(PREFETCHED_BYTES_MAX), &request);
        if self.has_trees() {
            request_lines(ptr::from_ref(self.trees()).cast(), size_of::<Trees>(), &request);
        }
    }
}
