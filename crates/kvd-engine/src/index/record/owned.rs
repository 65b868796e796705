//! Allocates a record, and owns it until it is published.

use std::alloc::{alloc, handle_alloc_error};
use std::marker::PhantomData;
use std::ptr::NonNull;

use bytes::Bytes;
use kvd_tree::{Relocation, allocated_bytes};
use kvd_types::{Collection, ContentType, Expiry};

use super::{
    CollectionTail, ELAPSED, EXPIRES, EXPIRES_AT_MS_MAX, HEAD, INLINE_COLLECTION, LONG_KEY, Record,
    SHAREABLE_BYTES_MIN, SHARED, SHARED_BYTES, TIME_BYTES, TIMED, TYPED, VALUE_WIDTH_SHIFT, free, layout,
    reference_bytes, value_width,
};
use crate::sync::AtomicU64;

/// An owned record that is not published yet.
pub(crate) struct OwnedRecord(Record<'static>);

// SAFETY: an `OwnedRecord` exclusively owns plain memory and possibly a `Bytes`, which is `Send`.
unsafe impl Send for OwnedRecord {}

/// The value of a new record.
enum Tail<'v> {
    /// A string, and the length from which it is shared.
    String(&'v Bytes, usize),
    Collection(Collection),
    /// The bytes of a small collection.
    Inline(&'v [u8]),
}

const _: () = assert!(align_of::<CollectionTail>() == align_of::<Bytes>());

/// Up to this size, the allocator's size classes are closer together than the overhead of a separate allocation.
const ALWAYS_INLINE_BYTES: usize = 512;

/// Returns whether one record needs no more memory than two allocations, which can be rounded up less.
///
/// The optional fields do not count. A new expiry therefore keeps a collection inline, and its copy needs no memory account.
#[inline]
fn is_smaller_inline(key: &[u8], bytes: &[u8], collection: &Collection) -> bool {
    let start_bytes = HEAD + 3 + key.len();
    let inline_bytes = start_bytes + bytes.len();
    inline_bytes <= ALWAYS_INLINE_BYTES
        || allocated_bytes(inline_bytes)
            <= allocated_bytes(start_bytes + size_of::<CollectionTail>()) + collection.node_bytes()
}

impl OwnedRecord {
    pub(crate) fn new(
        key: &[u8],
        value: &Bytes,
        content_type: Option<&ContentType>,
        expiry: Option<Expiry>,
        written_at_ms: Option<u64>,
    ) -> OwnedRecord {
        OwnedRecord::with_tail(key, Tail::String(value, SHARED_BYTES), content_type, expiry, written_at_ms)
    }

    /// Like `new`, but shares the value from [`SHAREABLE_BYTES_MIN`] on.
    pub(crate) fn sharing(
        key: &[u8],
        value: &Bytes,
        content_type: Option<&ContentType>,
        expiry: Option<Expiry>,
        written_at_ms: Option<u64>,
    ) -> OwnedRecord {
        OwnedRecord::with_tail(key, Tail::String(value, SHAREABLE_BYTES_MIN), content_type, expiry, written_at_ms)
    }

    pub(crate) fn of_collection(
        key: &[u8],
        collection: &Collection,
        expiry: Option<Expiry>,
        written_at_ms: Option<u64>,
    ) -> OwnedRecord {
        // Each call is compiled for its own kind of tail.
        match collection.inline_bytes() {
            Some(bytes) if is_smaller_inline(key, bytes, collection) => {
                OwnedRecord::with_tail(key, Tail::Inline(bytes), None, expiry, written_at_ms)
            }
            _ => OwnedRecord::with_tail(key, Tail::Collection(collection.clone()), None, expiry, written_at_ms),
        }
    }

    #[inline(always)]
    fn with_tail(
        key: &[u8],
        tail: Tail<'_>,
        content_type: Option<&ContentType>,
        expiry: Option<Expiry>,
        written_at_ms: Option<u64>,
    ) -> OwnedRecord {
        let (value, is_shared, value_width_log2): (&[u8], _, _) = match tail {
            Tail::Collection(_) => (&[], true, 0),
            Tail::Inline(bytes) => (bytes, false, u64::from(bytes.len() > 0xff)),
            Tail::String(value, shared_bytes_min) => match value.len() {
                0..=0xff => (value, false, 0),
                0x100..=0xffff => (value, value.len() >= shared_bytes_min, 1),
                0x1_0000..=0xffff_ffff => (value, true, 2),
                _ => (value, true, 3),
            },
        };
        let key_width = if key.len() <= 0xff { 1 } else { 4 };
        let (expires, expires_at_ms) = match expiry {
            None => (0, None),
            Some(Expiry::Elapsed(at_ms)) => (EXPIRES | ELAPSED, Some(at_ms)),
            Some(Expiry::Wall(at_ms)) => (EXPIRES, Some(at_ms)),
        };
        let flags = expires
            | if written_at_ms.is_some() { TIMED } else { 0 }
            | if content_type.is_some() { TYPED } else { 0 }
            | if is_shared { SHARED } else { 0 }
            | if matches!(tail, Tail::Inline(_)) { INLINE_COLLECTION } else { 0 }
            | if key_width == 1 { 0 } else { LONG_KEY }
            | value_width_log2 << VALUE_WIDTH_SHIFT;

        // Compute the offset of each field.
        let expiry_at = HEAD + key_width + value_width(flags);
        let written_at = expiry_at + if expires_at_ms.is_some() { TIME_BYTES } else { 0 };
        let content_type_at = written_at + if written_at_ms.is_some() { TIME_BYTES } else { 0 };
        let key_at = content_type_at + content_type.map_or(0, |text| 1 + text.as_bytes().len());
        let mut value_at = key_at + key.len();
        if is_shared {
            value_at = value_at.next_multiple_of(align_of::<Bytes>());
        }

        let layout = layout(value_at + if is_shared { reference_bytes(flags) } else { value.len() });
        // SAFETY: the layout's size is not zero.
        let pointer = NonNull::new(unsafe { alloc(layout) }).unwrap_or_else(|| handle_alloc_error(layout));
        let write = |at: usize, bytes: &[u8]| {
            // SAFETY: every field lies within the layout, which was computed from the field lengths.
            unsafe { pointer.add(at).copy_from_nonoverlapping(NonNull::from(bytes).cast(), bytes.len()) }
        };

        // SAFETY: the head is at offset 0, and the layout aligns it to 8 bytes.
        unsafe { pointer.cast::<AtomicU64>().write(AtomicU64::new(flags)) };
        if let Ok(key_len) = u8::try_from(key.len())
            && let Ok(value_len) = u8::try_from(value.len())
        {
            // A copy of a constant size needs no call to `memcpy`.
            write(HEAD, &[key_len, value_len]);
        } else {
            write(HEAD, &(key.len() as u64).to_le_bytes()[..key_width]);
            write(HEAD + key_width, &(value.len() as u64).to_le_bytes()[..value_width(flags)]);
        }
        for (offset, time) in [(expiry_at, expires_at_ms), (written_at, written_at_ms)] {
            if let Some(time_ms) = time {
                // Clamp the time to 48 bits. The maximum is thousands of years away, so it is equivalent to never.
                write(offset, &time_ms.min(EXPIRES_AT_MS_MAX).to_le_bytes()[..TIME_BYTES]);
            }
        }
        if let Some(text) = content_type {
            let text = text.as_bytes();
            write(content_type_at, &[u8::try_from(text.len()).expect("a content type has at most 255 bytes")]);
            write(content_type_at + 1, text);
        }

        write(key_at, key);
        match tail {
            Tail::String(..) if !is_shared => write(value_at, value),
            Tail::Inline(bytes) => write(value_at, bytes),
            // SAFETY: `value_at` is aligned for `Bytes`, and the layout has space for one there.
            Tail::String(value, _) => unsafe { pointer.add(value_at).cast().write(Bytes::clone(value)) },
            // SAFETY: a tail has the alignment of `Bytes`, and the layout has space for one.
            Tail::Collection(collection) => unsafe {
                pointer.add(value_at).cast().write(CollectionTail::new(collection))
            },
        }

        OwnedRecord(Record(pointer, PhantomData))
    }

    /// Returns a copy of `record` with the same revision, if the record or a part of its value should move.
    pub(in crate::index) fn relocated(record: Record<'_>, relocation: &mut Relocation<'_>) -> Option<OwnedRecord> {
        let collection = record.collection_tail().map(CollectionTail::collection);
        let moved_collection = collection.and_then(|collection| collection.relocated(relocation));
        let moved_value = record
            .shared_value()
            .filter(|value| value.len() < SHARED_BYTES && relocation.should_move(&value[0]))
            .map(|value| Bytes::copy_from_slice(value));
        if !relocation.should_move(record.head()) && moved_collection.is_none() && moved_value.is_none() {
            return None;
        }

        let layout = record.layout();
        // SAFETY: the layout's size is not zero.
        let pointer = NonNull::new(unsafe { alloc(layout) }).unwrap_or_else(|| handle_alloc_error(layout));
        let value_at = record.parts().value;
        // SAFETY: both records have the same layout. Only immutable bytes are copied, and the reference at the end, if there is
        // one, is cloned.
        unsafe {
            pointer.cast::<AtomicU64>().write(AtomicU64::new(record.flags()));
            pointer.add(HEAD).copy_from_nonoverlapping(record.0.add(HEAD), value_at - HEAD);
            let value = pointer.add(value_at);
            if let Some(collection) = moved_collection.or_else(|| collection.cloned()) {
                value.cast().write(CollectionTail::new(collection));
            } else if let Some(shared) = moved_value.or_else(|| record.shared_value().cloned()) {
                value.cast().write(shared);
            } else {
                value.copy_from_nonoverlapping(record.0.add(value_at), layout.size() - value_at);
            }
        }
        Some(OwnedRecord(Record(pointer, PhantomData)))
    }

    pub(crate) fn record(&self) -> Record<'_> {
        self.0
    }

    /// Gives up ownership of the record. The thread that later unlinks it must retire it.
    pub(in crate::index) fn publish(self) -> Record<'static> {
        let record = self.0;
        std::mem::forget(self);
        record
    }
}

impl Drop for OwnedRecord {
    fn drop(&mut self) {
        // SAFETY: the record was never published.
        unsafe { free(self.0.0.as_ptr().cast()) };
    }
}
