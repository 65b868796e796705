//! Journals a small change to a plain string as a delta, instead of the whole value.
//!
//! The record of such a string shares its value, so a later change of the expiry copies nothing. Watches deliver whole values,
//! which they take from the change feed if that is in memory, and otherwise from `recent_strings`.

use std::ops::Range;

use bytes::Bytes;
use kvd_types::collections::Damaged;
use kvd_types::{ContentType, Effect, Expiry, Key, Now, Revision, delta};

use crate::commit::recent_strings::DeltaResult;
use crate::index::{OwnedRecord, SHAREABLE_BYTES_MIN, SHARED_BYTES, Version};
use crate::store::EngineState;

/// A new version of a plain string, and the edits that lead to it.
pub(crate) struct StringDelta {
    /// The new value. It must fill its allocation, because the record shares it and counts only its length.
    pub(crate) value: Bytes,
    pub(crate) content_type: Option<ContentType>,
    pub(crate) expiry: Option<Expiry>,
    /// The revision of the version that the edits change.
    pub(crate) base: Revision,
    /// The address of that version's value.
    pub(crate) base_address: usize,
    pub(crate) edits: Bytes,
}

impl StringDelta {
    /// Applies journaled edits to their base.
    pub(crate) fn replayed(
        base: Version<'_>,
        edits: &Bytes,
        expires_at_ms: Option<u64>,
    ) -> Result<StringDelta, Damaged> {
        if base.record.collection().is_some() {
            return Err(Damaged("a delta changes a value that is not a plain string"));
        }

        let value = match base.record.shared_value() {
            Some(shared) if edits.is_empty() => shared.clone(),
            _ => delta::apply(base.record.value(), edits)?,
        };
        Ok(StringDelta {
            value,
            content_type: base.record.content_type(),
            expiry: expires_at_ms.map(Expiry::Wall),
            base: base.revision,
            base_address: base.record.value().as_ptr().addr(),
            edits: edits.clone(),
        })
    }

    pub(crate) fn record(&self, key: &[u8], time_ms: Option<u64>) -> OwnedRecord {
        OwnedRecord::sharing(key, &self.value, self.content_type.as_ref(), self.expiry, time_ms)
    }

    /// Keeps the whole value for watches, or returns the put that the change feed must get instead of the delta. `previous` is
    /// the revision that the commit is expected to follow.
    pub(crate) fn keep_for_watches<'k>(
        &self,
        store: &EngineState,
        key: Key<'k>,
        now: Now,
        previous: Revision,
    ) -> Option<Effect<'k>> {
        let value = self.value.clone();
        let content_type = self.content_type.clone();
        if has_feed_on_disk(store) {
            let StringDelta { base, base_address, .. } = *self;
            let result = DeltaResult { value, content_type, base, base_address, edits: &self.edits };
            store.recent_strings.add_delta(&key, result, previous, &store.changes);
            return None;
        }

        let expires_at_ms = self.expiry.map(|expiry| now.wall_ms_at(expiry));
        Some(Effect::Put { key, value, content_type, expires_at_ms })
    }

    pub(crate) fn effect<'k>(self, key: Key<'k>, now: Now) -> Effect<'k> {
        let expires_at_ms = self.expiry.map(|expiry| now.wall_ms_at(expiry));
        Effect::Delta { key, base: self.base, edits: self.edits, expires_at_ms }
    }
}

/// Returns the edits that turn the stored string `old` into `new`, or `None` if the whole value must be journaled. Without the
/// range that has `changed`, the whole strings are compared.
pub(crate) fn edits(store: &EngineState, old: &[u8], new: &[u8], changed: Option<Range<usize>>) -> Option<Bytes> {
    if old.len() < SHAREABLE_BYTES_MIN
        || has_feed_on_disk(store) && !store.recent_strings.accepts(new.len(), &store.changes)
    {
        return None;
    }
    if std::ptr::eq(old, new) {
        return Some(Bytes::new());
    }
    // Replaying edits copies the string, so a short journal of them could take arbitrarily long to recover.
    if new.len() >= SHARED_BYTES {
        return None;
    }

    let edits = match changed {
        Some(changed) => delta::within(old, new, changed, new.len() / 2),
        None => delta::between(old, new, new.len() / 2),
    };
    edits.map(Bytes::from)
}

pub(crate) fn has_feed_on_disk(store: &EngineState) -> bool {
    store.durable.get().is_some_and(|journal| !journal.is_member())
}

/// Drops the spare capacity of a string that an operation has built, so that a delta can share it.
pub(crate) fn shrunk(value: Bytes) -> Bytes {
    Vec::from(value).into_boxed_slice().into()
}
