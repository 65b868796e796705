//! Recognizes and sizes the mutations that change only expiry times. A full store admits them, because an expiry is how clients
//! make it shrink.

use std::borrow::Cow;

use kvd_types::Error;
use kvd_types::collections::{Edit, Section, decode};

use crate::commit::mutation::Mutation;
use crate::index::{Change, Record};
use crate::memory::limit;
use crate::store::EngineState;

/// Changes of expiries may exceed the memory limit by the limit divided by this number.
const EXCESS_SHARE: u64 = 16;

/// Changes of the expiries of keys may exceed a small limit by this many bytes. They come from the 64 MiB in the process's bound.
const RECORD_EXCESS_BYTES: u64 = 16 << 20;

/// Returns whether `mutation` changes nothing in `record` except its expiry, or the expiries of its fields.
pub(super) fn is_only_change(record: Record<'_>, mutation: &Mutation<'_>) -> bool {
    match mutation {
        Mutation::Put { value, content_type, expiry } => {
            (expiry.is_some() || record.has_expiry())
                && record.collection().is_none()
                && record.content_type_text() == content_type.as_deref().map(|text| &text.as_bytes()[..])
                && record.value() == &value[..]
        }
        Mutation::Delta(delta) => delta.edits.is_empty(),
        Mutation::Patch(patch) => {
            patch.base.is_some() && decode(&patch.edits).all(|edit| edit.is_ok_and(|edit| keeps_members(&edit)))
        }
        Mutation::Delete(_) => false,
    }
}

fn keeps_members(edit: &Edit<'_>) -> bool {
    match edit {
        Edit::Put { section, .. } | Edit::Remove { section, .. } => *section == Section::FieldExpiries,
        Edit::Event(_) => true,
        Edit::Insert { .. } | Edit::Cut { .. } | Edit::Write { .. } => false,
    }
}

/// Replaces a delta by the whole value unless `record` already shares its value, and returns whether it did. The record of a
/// delta shares its value, which takes more memory.
pub(super) fn keep_unshared(record: Record<'_>, mutation: &mut Mutation<'_>) -> bool {
    let (Mutation::Delta(delta), None) = (&*mutation, record.shared_value()) else { return false };

    let value = Cow::Owned(delta.value.clone());
    let content_type = delta.content_type.clone().map(Cow::Owned);
    *mutation = Mutation::Put { value, content_type, expiry: delta.expiry };
    true
}

/// The bytes by which changes of expiries grow the store.
#[derive(Default)]
pub(super) struct ExpiryGrowth {
    /// A key's expiry takes six bytes, but can move its record to a larger size class. With history, the old record stays.
    record_bytes: i64,
    /// The expiries of fields are stored in the nodes of their hash.
    node_bytes: i64,
}

impl ExpiryGrowth {
    pub(super) fn add(&mut self, store: &EngineState, record: Record<'_>, mutation: &Mutation<'_>) {
        let time_ms = store.version_time(store.sequencer.now(), None);
        let Change::Put(new_record) = mutation.change(record.key(), time_ms) else { return };
        let freed_bytes = if store.keeps_history() { 0 } else { record.bytes() };
        self.record_bytes += new_record.record().bytes().cast_signed() - freed_bytes.cast_signed();
        self.node_bytes += new_record.record().node_bytes() as i64 - record.node_bytes() as i64;
    }

    /// Checks that a full store, which uses `used` bytes, may grow by this much.
    ///
    /// Recovery counts neither the overhead of records nor history, so only the process's bound limits their growth. It does
    /// count nodes, so their growth stays within the excess that it tolerates.
    pub(super) fn check(&self, store: &EngineState, used: u64) -> Result<(), Error> {
        let max = store.total_memory_max();
        let mut excess_max = max / EXCESS_SHARE;
        if self.node_bytes <= 0 {
            excess_max = excess_max.max(RECORD_EXCESS_BYTES);
        }

        let needed = (self.record_bytes + self.node_bytes).max(0).cast_unsigned();
        let fits = used + limit::used_by_other_stores(store) + needed <= max.saturating_add(excess_max);
        if needed == 0 || fits { Ok(()) } else { Err(limit::refuse(store, needed, used)) }
    }
}
