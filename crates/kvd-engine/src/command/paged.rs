//! Writes to a part of a large string without copying the rest.
//!
//! The first such write splits the string into pages, which later versions share. The journal records only the written bytes. A
//! set makes the string plain again. A string with a content type always stays plain, because a patch has no content type.

use kvd_types::collections::Draft;
use kvd_types::{Collection, Entry, Error, Kind, Modify, Rule, ValueRef};

use crate::commit::mutation::CapacityDemand;
use crate::index::{Newest, Record, SHARED_BYTES};
use crate::request_thread;
use crate::store::{EngineState, Worker};

/// The length from which a partial write splits a string into pages.
const PAGED_BYTES_MIN: usize = SHARED_BYTES;

/// An upper bound on the size of a write's edit, apart from the written bytes.
const EDIT_BYTES: usize = 32;

/// A write of `bytes` at `offset` to a string of `len` bytes.
pub(crate) struct PartialWrite<'w> {
    string: ValueRef<'w>,
    len: usize,
    offset: usize,
    bytes: &'w [u8],
}

/// The paged string that a write starts from, the new version, and the edits in between.
pub(crate) struct Edited {
    pub(crate) before: Collection,
    pub(crate) after: Collection,
    pub(crate) edits: Vec<u8>,
}

impl<'w> PartialWrite<'w> {
    /// Returns the write that `rule` makes to a stored string without a content type, if pages are the better way to do it.
    #[inline]
    pub(crate) fn of(rule: &'w Rule, string: ValueRef<'w>) -> Option<PartialWrite<'w>> {
        match rule {
            Rule::Append { bytes } => PartialWrite::at(string, None, bytes),
            Rule::SetRange { offset, bytes } => PartialWrite::at(string, Some(*offset), bytes),
            _ => None,
        }
    }

    /// Like [`of`](Self::of), for a write at `offset`, or else at the end.
    #[inline]
    pub(crate) fn at(string: ValueRef<'w>, offset: Option<usize>, bytes: &'w [u8]) -> Option<PartialWrite<'w>> {
        let len = match string {
            ValueRef::Collection(pages) if pages.kind() == Kind::PagedString => pages.len(),
            ValueRef::String(plain) if plain.len() >= PAGED_BYTES_MIN => plain.len(),
            _ => return None,
        };
        Some(PartialWrite { string, len, offset: offset.unwrap_or(len), bytes })
    }

    #[inline]
    pub(crate) fn of_record(rule: &'w Rule, record: Record<'w>) -> Option<PartialWrite<'w>> {
        let write = PartialWrite::of(rule, record.value_ref())?;
        record.content_type_text().is_none().then_some(write)
    }

    fn end(&self) -> usize {
        self.offset.saturating_add(self.bytes.len())
    }

    /// Performs the write. Returns `None` if it changes nothing.
    pub(crate) fn apply(&self, store: &EngineState) -> Result<Option<Edited>, Error> {
        if self.bytes.is_empty() {
            return Ok(None);
        }
        store.limits.check_value_bytes(self.end(), self.len)?;
        if self.end() <= self.len && *self.string.string_range(self.offset..self.end()) == *self.bytes {
            return Ok(None);
        }
        self.write(store).map(Some)
    }

    /// Performs a write that is within the limits.
    pub(crate) fn write(&self, store: &EngineState) -> Result<Edited, Error> {
        let split_bytes = if matches!(self.string, ValueRef::String(_)) { self.len } else { 0 };
        request_thread::check_copy(split_bytes + self.offset.saturating_sub(self.len) + self.bytes.len())?;

        let before = match self.string {
            ValueRef::Collection(pages) => pages.to_collection(),
            ValueRef::String(plain) => split(store, plain),
        };
        let mut draft = Draft::after(&before, &store.account);
        draft.write(self.offset, self.bytes);
        let (after, edits) = draft.finish();
        Ok(Edited { before, after, edits })
    }
}

/// Converts a plain string to pages.
pub(crate) fn split(store: &EngineState, plain: &[u8]) -> Collection {
    let mut draft = Draft::new(Kind::PagedString, &store.account);
    draft.write(0, plain);
    draft.finish().0
}

/// Adds the estimated capacity for `modify` to `demand`, if it is a partial write of a large string.
pub(crate) fn demand(
    store: &EngineState,
    worker: &mut Worker,
    demand: CapacityDemand,
    modify: &Modify<'_>,
) -> Option<CapacityDemand> {
    if !matches!(modify.rule, Rule::Append { .. } | Rule::SetRange { .. }) {
        return None;
    }

    let guard = worker.reader.pin();
    let newest = store.index_of(modify.key.database()).get(store.hash(&modify.key), Newest, &guard)?;
    let write = PartialWrite::of_record(&modify.rule, newest.record)?;
    let len = write.bytes.len();
    let end = write.end();

    // A string that would outgrow the whole store demands its full length, so that the error says that it can never fit.
    let never_fits = end > write.len && end as u64 > store.total_memory_max() && end <= store.limits.value_bytes_max;
    let grown_bytes = if never_fits { end } else { len + PAGED_BYTES_MIN / 2 };
    Some(demand.patch(&modify.key, len + EDIT_BYTES, grown_bytes, true))
}

/// Turns a paged string into a plain one, for a reply that must contain the whole value.
#[inline]
pub(crate) fn joined(mut entry: Entry) -> Entry {
    entry.join_pages();
    entry
}
