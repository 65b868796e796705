//! The memory layout of one version of a key. A record is a single allocation. Once published it is immutable, except
//! for the revision, which its commit fills in.
//!
//! ```text
//!  bytes  8: revision << 8 | flags    1 or 4: key length    1, 2, 4 or 8: value length
//!         6: expiry (optional)        6: write time (optional)
//!         1 + n: content type (optional)    key    value
//! ```
//!
//! With a key and value of up to 255 bytes each, the overhead is 10 bytes, or 16 with an expiry. A value of
//! [`SHARED_BYTES`] or more is not copied: the record ends with an aligned `Bytes` that shares it with the writer and
//! readers. The result of a delta is shared from [`SHAREABLE_BYTES_MIN`] on.
//!
//! A small collection is stored *inline*, in the place of the value. The record of any other collection has an empty value, and
//! ends with an aligned [`CollectionTail`] instead.

mod owned;

use std::alloc::{Layout, dealloc};
use std::marker::PhantomData;
use std::ptr::NonNull;

use bytes::Bytes;
use kvd_tree::allocated_bytes;
use kvd_types::{CollectionRef, ContentType, Entry, Expiry, Now, Revision, ValueRef};

pub(crate) use self::owned::OwnedRecord;
use super::collection_tail::{CollectionTail, first_field_expiry};
use crate::memory::reclaim::{Garbage, Trash};
use crate::sync::{AtomicU64, Ordering};

/// The length in bytes from which a value is reference-counted instead of copied.
pub(crate) const SHARED_BYTES: usize = 16 << 10;

/// The length in bytes from which a value can be shared on request. The flags of a shorter one would be those of a collection.
pub(crate) const SHAREABLE_BYTES_MIN: usize = 0x100;

/// The block that holds the reference count of a shared value. It is negligible for a value of [`SHARED_BYTES`] or more.
const COUNTER_BYTES: usize = 32;

/// The largest expiry time that fits in 48 bits (the year 10889). Later times are clamped to it.
pub(crate) const EXPIRES_AT_MS_MAX: u64 = (1 << 48) - 1;

const EXPIRES: u64 = 1 << 0;
const TYPED: u64 = 1 << 1;
const SHARED: u64 = 1 << 2;
const LONG_KEY: u64 = 1 << 3;
/// The position of two flag bits that hold the log2 of the size of the value length field.
const VALUE_WIDTH_SHIFT: u32 = 4;
const TWO_BYTE_VALUE_LEN: u64 = 1 << VALUE_WIDTH_SHIFT;
/// Without `SHARED`, the upper bit of the width marks an inline collection. A string with such a wide length field is shared.
const INLINE_COLLECTION: u64 = 2 << VALUE_WIDTH_SHIFT;
/// A record has a [`CollectionTail`] if `SHARED` is the only one of these flags. A shared string needs a wider length field.
const COLLECTION_MASK: u64 = SHARED | 0b11 << VALUE_WIDTH_SHIFT;
const TIMED: u64 = 1 << 6;
/// Set if the expiry uses the monotonic clock instead of the system clock.
const ELAPSED: u64 = 1 << 7;
const REVISION_SHIFT: u32 = 8;
const FLAGS: u64 = (1 << REVISION_SHIFT) - 1;

const HEAD: usize = size_of::<AtomicU64>();
/// The size of the expiry and write time fields.
const TIME_BYTES: usize = 6;

/// A reference to a record that stays allocated for `'g`.
#[derive(Clone, Copy)]
pub(crate) struct Record<'g>(NonNull<u8>, PhantomData<&'g ()>);

/// The offsets and lengths of a record's fields.
struct Parts {
    written: usize,
    content_type: usize,
    content_type_len: usize,
    key: usize,
    key_len: usize,
    value: usize,
    value_len: usize,
}

impl<'g> Record<'g> {
    pub(super) fn address(self) -> usize {
        self.0.as_ptr().expose_provenance()
    }

    /// Rebuilds a record reference from the result of `address`.
    #[inline]
    pub(super) fn from_address(address: usize) -> Record<'g> {
        let pointer: *mut u8 = std::ptr::with_exposed_provenance_mut(address);
        debug_assert!(!pointer.is_null(), "a record address is not null");
        // SAFETY: record words are only created by `Word::record`, from a non-null address. The check is skipped
        // because every lookup gets here.
        Record(unsafe { NonNull::new_unchecked(pointer) }, PhantomData)
    }

    pub(crate) fn is_same(self, other: Record<'_>) -> bool {
        self.0 == other.0
    }

    fn head(self) -> &'g AtomicU64 {
        // SAFETY: a record starts with its head word and stays allocated for `'g`.
        unsafe { self.0.cast::<AtomicU64>().as_ref() }
    }

    fn flags(self) -> u64 {
        self.head().load(Ordering::Relaxed) // the flags never change; the revision is published by the slot or the node
    }

    #[inline]
    fn bytes_at(self, at: usize, len: usize) -> &'g [u8] {
        // SAFETY: `at` and `len` come from `parts`, so they lie in memory that `OwnedRecord::new` initialized. The bytes
        // after the head are immutable.
        unsafe { std::slice::from_raw_parts(self.0.as_ptr().add(at), len) }
    }

    #[inline]
    fn byte_at(self, at: usize) -> usize {
        usize::from(self.bytes_at(at, 1)[0])
    }

    /// Reads a little-endian integer of 1 to 8 bytes.
    #[inline]
    fn number_at(self, at: usize, width: usize) -> usize {
        match width {
            1 => self.byte_at(at),
            2 => self.byte_at(at) | self.byte_at(at + 1) << 8,
            _ => self.bytes_at(at, width).iter().rev().fold(0, |number, byte| number << 8 | usize::from(*byte)),
        }
    }

    #[inline]
    fn time_at(self, at: usize) -> u64 {
        let mut bytes = [0; size_of::<u64>()];
        bytes[..TIME_BYTES].copy_from_slice(self.bytes_at(at, TIME_BYTES));
        u64::from_le_bytes(bytes)
    }

    #[inline]
    fn parts(self) -> Parts {
        let flags = self.flags();
        if flags & FLAGS == 0 { self.parts_short(0) } else { self.parts_by_flags(flags) }
    }

    /// Returns the layout in the common case: a short key and value, and `extra_bytes` between their lengths and the key.
    #[inline]
    fn parts_short(self, extra_bytes: usize) -> Parts {
        let key_len = self.byte_at(HEAD);
        let value_len = self.byte_at(HEAD + 1);
        let key = HEAD + 2 + extra_bytes;
        let value = key + key_len;
        Parts { written: key, content_type: key, content_type_len: 0, key, key_len, value, value_len }
    }

    #[inline(never)]
    fn parts_by_flags(self, flags: u64) -> Parts {
        self.with_parts(flags, |parts| parts)
    }

    /// Passes the layout of a record with any flags to `read`. Collections, expiring keys and medium values take a shortcut, on
    /// which the layout stays in registers.
    #[inline(always)]
    fn with_parts<R>(self, flags: u64, read: impl FnOnce(Parts) -> R) -> R {
        let has_wide_value_len = flags & (SHARED | INLINE_COLLECTION) == SHARED | INLINE_COLLECTION;
        if flags & (TYPED | TIMED | LONG_KEY) != 0 || has_wide_value_len {
            return self.with_long_parts(read);
        }

        let optional_bytes = if flags & EXPIRES == 0 { 0 } else { TIME_BYTES };
        let mut parts = self.parts_short(optional_bytes + usize::from(flags & TWO_BYTE_VALUE_LEN != 0));
        if flags & TWO_BYTE_VALUE_LEN != 0 {
            parts.value_len |= self.byte_at(HEAD + 2) << 8;
        }
        if flags & SHARED != 0 {
            parts.value = parts.value.next_multiple_of(align_of::<Bytes>());
        }
        read(parts)
    }

    /// This function is not inlined, so that the shortcut needs no stack frame.
    #[inline(never)]
    fn with_long_parts<R>(self, read: impl FnOnce(Parts) -> R) -> R {
        read(self.parts_long(self.flags()))
    }

    #[inline(never)]
    fn parts_long(self, flags: u64) -> Parts {
        let key_width = key_width(flags);
        let value_width = value_width(flags);
        let key_len = self.number_at(HEAD, key_width);
        let value_len = self.number_at(HEAD + key_width, value_width);

        let expiry = HEAD + key_width + value_width;
        let written = expiry + if flags & EXPIRES == 0 { 0 } else { TIME_BYTES };
        let mut key = written + if flags & TIMED == 0 { 0 } else { TIME_BYTES };
        let mut content_type = key;
        let mut content_type_len = 0;
        if flags & TYPED != 0 {
            content_type_len = self.byte_at(key);
            content_type = key + 1;
            key = content_type + content_type_len;
        }

        let value = key + key_len;
        let value = if flags & SHARED == 0 { value } else { value.next_multiple_of(align_of::<Bytes>()) };
        Parts { written, content_type, content_type_len, key, key_len, value, value_len }
    }

    fn layout(self) -> Layout {
        let parts = self.parts();
        let tail = if self.flags() & SHARED == 0 { parts.value_len } else { reference_bytes(self.flags()) };
        layout(parts.value + tail)
    }

    /// Returns the bytes that the allocator has handed out for the record, including a shared value but not a collection's nodes.
    #[inline]
    pub(crate) fn bytes(self) -> u64 {
        self.sizes().2
    }

    /// Returns the sizes of the key, the string and the whole record.
    #[inline(always)]
    pub(crate) fn sizes(self) -> (u64, u64, u64) {
        if self.flags() & FLAGS != 0 {
            return self.sizes_by_flags();
        }
        let parts = self.parts_short(0);
        (parts.key_len as u64, parts.value_len as u64, allocated_bytes(parts.value + parts.value_len) as u64)
    }

    #[inline(never)]
    fn sizes_by_flags(self) -> (u64, u64, u64) {
        let flags = self.flags();
        self.with_parts(
            flags,
            #[inline(always)]
            move |parts| {
                let record_bytes = if flags & SHARED == 0 {
                    allocated_bytes(parts.value + parts.value_len)
                } else if flags & COLLECTION_MASK == SHARED {
                    allocated_bytes(parts.value + size_of::<CollectionTail>())
                } else {
                    let counter_bytes = if (1..SHARED_BYTES).contains(&parts.value_len) { COUNTER_BYTES } else { 0 };
                    allocated_bytes(parts.value + size_of::<Bytes>()) + allocated_bytes(parts.value_len) + counter_bytes
                };
                let value_len = if has_inline_collection(flags) { 0 } else { parts.value_len };
                (parts.key_len as u64, value_len as u64, record_bytes as u64)
            },
        )
    }

    pub(crate) fn has_expiry(self) -> bool {
        self.flags() & EXPIRES != 0
    }

    #[inline]
    pub(crate) fn key(self) -> &'g [u8] {
        let flags = self.flags();
        if flags & FLAGS != 0 {
            return self.key_by_flags(flags);
        }
        let parts = self.parts_short(0);
        self.bytes_at(parts.key, parts.key_len)
    }

    #[inline(never)]
    fn key_by_flags(self, flags: u64) -> &'g [u8] {
        self.with_parts(flags, move |parts| self.bytes_at(parts.key, parts.key_len))
    }

    #[inline]
    pub(super) fn has_key(self, key: &[u8]) -> bool {
        let stored = self.key();
        if stored.len() != key.len() {
            return false;
        }
        // Most keys have 8 to 16 bytes, and comparing two words inline is cheaper than calling `memcmp`.
        if (8..=16).contains(&key.len()) {
            let last = key.len() - 8;
            return word_of(stored, 0) == word_of(key, 0) && word_of(stored, last) == word_of(key, last);
        }
        stored == key
    }

    /// Returns the string, which is empty if the record has a collection.
    #[inline]
    pub(crate) fn value(self) -> &'g [u8] {
        if self.flags() & FLAGS != 0 {
            return self.value_by_flags();
        }
        let parts = self.parts_short(0);
        self.bytes_at(parts.value, parts.value_len)
    }

    #[inline(never)]
    fn value_by_flags(self) -> &'g [u8] {
        let parts = self.parts();
        match self.shared(&parts) {
            None if has_inline_collection(self.flags()) => &[],
            None => self.bytes_at(parts.value, parts.value_len),
            Some(bytes) => bytes,
        }
    }

    /// Returns the value if it is reference-counted instead of stored inline.
    pub(crate) fn shared_value(self) -> Option<&'g Bytes> {
        self.shared(&self.parts())
    }

    fn shared(self, parts: &Parts) -> Option<&'g Bytes> {
        if self.flags() & SHARED == 0 || self.has_collection_tail() {
            return None;
        }
        // SAFETY: if the flag is set, `OwnedRecord::new` wrote an aligned `Bytes` at this offset. It lives as long as the
        // record.
        Some(unsafe { self.0.add(parts.value).cast::<Bytes>().as_ref() })
    }

    #[inline]
    fn has_collection_tail(self) -> bool {
        self.flags() & COLLECTION_MASK == SHARED
    }

    #[inline]
    pub(crate) fn collection_tail(self) -> Option<&'g CollectionTail> {
        let flags = self.flags();
        if flags & COLLECTION_MASK != SHARED {
            return None;
        }

        // SAFETY: `OwnedRecord::of_collection` wrote an aligned tail at this offset. It lives as long as the record.
        Some(self.with_parts(flags, move |parts| unsafe { self.0.add(parts.value).cast().as_ref() }))
    }

    #[inline(always)]
    pub(crate) fn collection(self) -> Option<CollectionRef<'g>> {
        let flags = self.flags();
        if has_inline_collection(flags) {
            let bytes = self.with_parts(flags, move |parts| self.bytes_at(parts.value, parts.value_len));
            return Some(CollectionRef::inline(bytes));
        }
        self.collection_tail().map(|tail| tail.collection().into())
    }

    /// Returns when the first field of a hash expires. An inline hash has no such fields.
    #[inline]
    pub(crate) fn first_field_expiry(self) -> Option<Expiry> {
        first_field_expiry(self.collection_tail()?.collection())
    }

    /// Returns the memory of a collection outside the record.
    #[inline]
    pub(crate) fn node_bytes(self) -> usize {
        self.collection_tail().map_or(0, |tail| tail.collection().node_bytes())
    }

    #[inline]
    pub(crate) fn value_ref(self) -> ValueRef<'g> {
        self.collection().map_or_else(|| ValueRef::String(self.value()), ValueRef::Collection)
    }

    /// Returns the length of the string, or the total length of the collection's names and values.
    pub(crate) fn value_size(self) -> usize {
        self.collection().map_or_else(|| self.value_len(), |collection| collection.member_bytes())
    }

    pub(crate) fn value_len(self) -> usize {
        if has_inline_collection(self.flags()) { 0 } else { self.parts().value_len }
    }

    #[inline]
    pub(crate) fn expiry(self) -> Option<Expiry> {
        let flags = self.flags();
        (flags & EXPIRES != 0).then(|| {
            let at_ms = self.time_at(HEAD + key_width(flags) + value_width(flags));
            if flags & ELAPSED == 0 { Expiry::Wall(at_ms) } else { Expiry::Elapsed(at_ms) }
        })
    }

    /// Returns the write time in milliseconds since the Unix epoch, if it was recorded.
    pub(crate) fn written_at_ms(self) -> Option<u64> {
        (self.flags() & TIMED != 0).then(|| self.time_at(self.parts().written))
    }

    #[inline]
    pub(crate) fn is_expired(self, now: Now) -> bool {
        self.expiry().is_some_and(|expiry| now.is_past(expiry))
    }

    /// Returns the content type, or `None` for the default type.
    #[inline]
    pub(crate) fn content_type_text(self) -> Option<&'g [u8]> {
        if self.flags() & TYPED == 0 {
            return None;
        }

        let parts = self.parts();
        let text = self.bytes_at(parts.content_type, parts.content_type_len);
        (!text.is_empty()).then_some(text)
    }

    #[inline]
    pub(crate) fn content_type(self) -> Option<ContentType> {
        let text = self.content_type_text()?;
        Some(ContentType::new(text).expect("the content type was validated when it was stored"))
    }

    /// Returns the revision of the commit that wrote the record. It is only valid once the record is stored without a
    /// version node.
    #[inline]
    pub(crate) fn revision(self) -> Revision {
        // Relaxed: the revision is written before the atomic Release store that puts the record directly in its slot.
        Revision(self.head().load(Ordering::Relaxed) >> REVISION_SHIFT)
    }

    /// Sets the revision. Called by a commit under the sequencer lock, or by pruning under the bucket lock.
    pub(super) fn set_revision(self, revision: Revision) {
        let flags = self.flags() & FLAGS;
        // Relaxed: the revision is published by the subsequent Release write to the record's slot.
        self.head().store(revision.0 << REVISION_SHIFT | flags, Ordering::Relaxed);
    }

    /// Converts the record to an [`Entry`], copying a small value and sharing a large one.
    pub(crate) fn entry(self, revision: Revision) -> Entry {
        let value = match self.shared(&self.parts()) {
            None => Bytes::copy_from_slice(self.value()),
            Some(bytes) => bytes.clone(),
        };
        self.entry_with(revision, value)
    }

    /// Converts the record to an [`Entry`], given a copy of its value.
    #[inline(always)]
    pub(crate) fn entry_with(self, revision: Revision, value: Bytes) -> Entry {
        let content_type = self.content_type();
        let expiry = self.expiry();
        Entry { value, content_type, expiry, revision, collection: self.collection().map(CollectionRef::to_collection) }
    }

    /// Retires the record. The caller must have unlinked it.
    #[inline(always)]
    pub(crate) fn retire(self, trash: &mut Trash) {
        if let Some(tail) = self.collection_tail() {
            trash.note_nodes(tail.released_bytes());
        }
        // SAFETY: the caller has unlinked the record, and `free` matches the allocation in `OwnedRecord::new`.
        trash.retire(unsafe { Garbage::new(self.0.as_ptr().cast(), free, self.bytes()) });
    }

    /// Retires a record whose successor shares its value, so that freeing it will not free the value.
    pub(crate) fn retire_without_value(self, trash: &mut Trash) {
        // An idle worker must not keep the record, because the successor can be deleted.
        trash.note_nodes(0);
        let bytes = allocated_bytes(self.layout().size()) as u64;
        // SAFETY: the caller has unlinked the record, and `free` matches the allocation in `OwnedRecord::new`.
        trash.retire(unsafe { Garbage::new(self.0.as_ptr().cast(), free, bytes) });
    }
}

#[inline]
fn has_inline_collection(flags: u64) -> bool {
    flags & (SHARED | INLINE_COLLECTION) == INLINE_COLLECTION
}

/// Returns the size of the key length field.
#[inline]
fn key_width(flags: u64) -> usize {
    if flags & LONG_KEY == 0 { 1 } else { 4 }
}

/// Returns the size of the value length field.
#[inline]
fn value_width(flags: u64) -> usize {
    let log2_mask = if flags & SHARED == 0 { 0b01 } else { 0b11 };
    1 << (flags >> VALUE_WIDTH_SHIFT & log2_mask)
}

/// Returns the size of the reference at the end of a record whose value is not inline.
#[inline]
fn reference_bytes(flags: u64) -> usize {
    if flags & COLLECTION_MASK == SHARED { size_of::<CollectionTail>() } else { size_of::<Bytes>() }
}

#[inline]
fn word_of(bytes: &[u8], at: usize) -> u64 {
    u64::from_ne_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

fn layout(bytes: usize) -> Layout {
    Layout::from_size_align(bytes, align_of::<AtomicU64>()).expect("a record is smaller than the address space")
}

/// # Safety
/// `pointer` must be an unreachable record allocated by `OwnedRecord::new`.
unsafe fn free(pointer: *mut ()) -> Option<u64> {
    let record = Record::<'static>(NonNull::new(pointer.cast()).expect("a record has an address"), PhantomData);
    let layout = record.layout();
    let parts = record.parts();

    if record.flags() & SHARED != 0 {
        // SAFETY: `OwnedRecord::with_tail` wrote the reference that the flags describe, and it is dropped only here.
        unsafe {
            let reference = record.0.add(parts.value);
            if record.has_collection_tail() {
                reference.cast::<CollectionTail>().drop_in_place();
            } else {
                reference.cast::<Bytes>().drop_in_place();
            }
        }
    }

    // SAFETY: `layout` is recomputed from the record's immutable lengths, so it matches the allocation.
    unsafe {
        record.0.cast::<AtomicU64>().drop_in_place();
        dealloc(record.0.as_ptr(), layout);
    }
    None
}

/// Frees a record of an index that is being destroyed.
///
/// # Safety
/// The record must be unreachable.
pub(super) unsafe fn free_record(record: Record<'_>) {
    // SAFETY: the caller guarantees that the record is unreachable.
    unsafe { free(record.0.as_ptr().cast()) };
}
