//! Recognizes and sizes the mutations that change only expiry times. A full store admits them, because an expiry is how clients
//! make it shrink.

use std::borrow::Cow;

use kvd_types::collections::{Edit, Section, decode};

use crate::commit::mutation::Mutation;
use crate::index::{Change, Record};
use crate::store::EngineState;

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

/// Returns the bytes by which the store grows. An expiry takes six bytes, but can move the record to a larger size class.
pub(super) fn growth(store: &EngineState, record: Record<'_>, mutation: &Mutation<'_>) -> i64 {
    let time_ms = store.version_time(store.sequencer.now(), None);
    let Change::Put(new_record) = mutation.change(record.key(), time_ms) else { return 0 };
    let freed_bytes = if store.keeps_history() { 0 } else { record.bytes() };

    let grown_node_bytes = match mutation {
        Mutation::Patch(patch) => patch.collection.node_bytes() as i64 - patch.base_bytes as i64,
        _ => 0,
    };
    new_record.record().bytes().cast_signed() - freed_bytes.cast_signed() + grown_node_bytes
}
