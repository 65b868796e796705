//! The change that a commit makes to one key, its forms in the index and the journal, and the capacity that it needs.

use std::borrow::Cow;
use std::ops::Range;

use bytes::Bytes;
use kvd_journal::{BatchSize, Purpose};
use kvd_tree::allocated_bytes;
use kvd_types::collections::Contents;
use kvd_types::{
    CONTENT_TYPE_BYTES_MAX, Collection, CollectionRef, ContentType, Effect, Entry, Expiry, Key, Kind, Limits, Modify,
    Now, Operation, OperationKey, RECORD_OVERHEAD_BYTES, Reason, Revision, Rule, Set,
};

use crate::blocked::Wakeup;
use crate::command::modify;
use crate::command::moment::Moment;
use crate::commit::string_delta::{self, StringDelta};
use crate::index::{self, Change, OwnedRecord, Record, Removal, SHAREABLE_BYTES_MIN, SHARED_BYTES, Version};
use crate::stats::DatabaseDelta;
use crate::store::EngineState;

/// The size of the edits that an operation may record beyond its arguments, such as a stream's header.
const EDITS_SLACK_BYTES: usize = 128;

/// The memory that an edit may add beyond its member, by splitting nodes.
const GROWTH_SLACK_BYTES: usize = 1 << 10;

/// The lengths of the values whose demand includes the allocator's rounding. The overhead of a record covers the rounding of a
/// shorter value, and a longer value is rounded by less than a page.
const ROUNDED_VALUE_BYTES: Range<usize> = 256..SHARED_BYTES;

/// The smallest header of a record with such a value.
const ROUNDED_HEADER_BYTES: usize = 11;

/// The new state of a key.
pub(crate) enum Mutation<'c> {
    Put { value: Cow<'c, Bytes>, content_type: Option<Cow<'c, ContentType>>, expiry: Option<Expiry> },
    Patch(Patch<'c>),
    Delta(Box<StringDelta>),
    Delete(Reason),
}

/// A new version of a collection, and the edits that lead to it.
pub(crate) struct Patch<'c> {
    pub(crate) collection: Collection,
    /// The revision of the version that the edits change, or `None` if they build the collection from nothing.
    pub(crate) base: Option<Revision>,
    /// The memory of that version, in bytes.
    pub(crate) base_bytes: usize,
    pub(crate) edits: Cow<'c, [u8]>,
    pub(crate) expiry: Option<Expiry>,
    /// Whether the patch is refused when memory or disk is full.
    pub(crate) adds_data: bool,
}

impl<'c> Mutation<'c> {
    /// Builds the mutation for a set. `alive` is the key's current unexpired version.
    pub(crate) fn set(set: &'c Set<'_>, alive: Option<Version<'_>>, moment: Moment) -> Mutation<'c> {
        Mutation::Put {
            value: Cow::Borrowed(&set.value),
            content_type: set.content_type.as_ref().map(Cow::Borrowed),
            expiry: moment.expiry(set.ttl, alive.map(|version| version.record.expiry())),
        }
    }

    /// Builds the mutation that leaves the key holding the string in `entry`, or deletes the key for `None`.
    pub(crate) fn to(entry: Option<&Entry>) -> Mutation<'static> {
        match entry {
            Some(Entry { value, content_type, expiry, .. }) => Mutation::Put {
                value: Cow::Owned(value.clone()),
                content_type: content_type.clone().map(Cow::Owned),
                expiry: *expiry,
            },
            None => Mutation::Delete(Reason::Asked),
        }
    }

    #[inline]
    pub(crate) fn into_owned(self) -> Mutation<'static> {
        match self {
            Mutation::Put { value, content_type, expiry } => {
                let content_type = content_type.map(|content_type| Cow::Owned(content_type.into_owned()));
                Mutation::Put { value: Cow::Owned(value.into_owned()), content_type, expiry }
            }
            Mutation::Patch(Patch { collection, base, base_bytes, edits, expiry, adds_data }) => {
                let edits = Cow::Owned(edits.into_owned());
                Mutation::Patch(Patch { collection, base, base_bytes, edits, expiry, adds_data })
            }
            Mutation::Delta(delta) => Mutation::Delta(delta),
            Mutation::Delete(reason) => Mutation::Delete(reason),
        }
    }

    /// Turns a put whose value was computed from `base` into a delta, if that is much smaller. `changed` is the only range in
    /// which the values can differ apart from appended bytes, if the command knows it.
    #[inline]
    pub(crate) fn derived_from(
        self,
        store: &EngineState,
        base: Option<Version<'_>>,
        changed: Option<Range<usize>>,
    ) -> Mutation<'c> {
        let Mutation::Put { value, content_type, expiry } = self else { return self };
        if value.len() >= SHAREABLE_BYTES_MIN
            && let Some(base) = base
            && let old = base.record.value()
            && let Some(edits) = string_delta::edits(store, old, &value, changed)
            && base.record.content_type_text() == content_type.as_ref().map(|text| &text.as_bytes()[..])
        {
            return Mutation::Delta(Box::new(StringDelta {
                value: value.into_owned(),
                content_type: content_type.map(Cow::into_owned),
                expiry,
                base: base.revision,
                base_address: old.as_ptr().addr(),
                edits,
            }));
        }
        Mutation::Put { value, content_type, expiry }
    }

    /// Converts the mutation to an index change. `time_ms` is the commit time, if history records it.
    pub(crate) fn change(&self, key: &[u8], time_ms: Option<u64>) -> Change {
        match self {
            Mutation::Patch(Patch { collection, expiry, .. }) => {
                Change::Put(OwnedRecord::of_collection(key, collection, *expiry, time_ms))
            }
            Mutation::Put { value, content_type, expiry } => {
                Change::Put(OwnedRecord::new(key, value, content_type.as_deref(), *expiry, time_ms))
            }
            Mutation::Delta(delta) => Change::Put(delta.record(key, time_ms)),
            Mutation::Delete(reason) => Change::Delete(Removal { reason: *reason, time_ms }),
        }
    }

    /// Converts the mutation to an effect for the journal and watches, with the expiry as system time.
    pub(crate) fn effect(self, key: &'c Key<'_>, now: Now) -> Effect<'c> {
        let key = key.borrow();
        match self {
            Mutation::Put { value, content_type, expiry } => Effect::Put {
                key,
                value: value.into_owned(),
                content_type: content_type.map(Cow::into_owned),
                expires_at_ms: expiry.map(|expiry| now.wall_ms_at(expiry)),
            },
            Mutation::Patch(Patch { collection, base, edits, expiry, .. }) => Effect::Patch {
                key,
                kind: collection.kind(),
                base,
                edits: edits.into_owned().into(),
                expires_at_ms: expiry.map(|expiry| now.wall_ms_at(expiry)),
            },
            Mutation::Delta(delta) => delta.effect(key, now),
            Mutation::Delete(reason) => Effect::Delete { key, reason },
        }
    }

    pub(crate) fn expiry(&self) -> Option<Expiry> {
        match self {
            Mutation::Put { expiry, .. } | Mutation::Patch(Patch { expiry, .. }) => *expiry,
            Mutation::Delta(delta) => delta.expiry,
            Mutation::Delete(_) => None,
        }
    }

    /// Returns whether the mutation is a delta whose record will share the value of `version`.
    #[inline]
    pub(crate) fn shares_value_with(&self, version: Option<Version<'_>>) -> bool {
        let (Mutation::Delta(delta), Some(version)) = (self, version) else { return false };
        version.revision == delta.base && delta.value.as_ptr().addr() == delta.base_address
    }

    /// Returns which waiting clients the commit must wake. `was_stream` says whether the key held a stream.
    #[inline]
    pub(crate) fn wakeups(&self, store: &EngineState, was_stream: bool) -> Vec<Wakeup> {
        let Mutation::Patch(patch) = self else { return store.blocked.wakeups(None, None, was_stream) };
        let edits = patch.base.map(|_| &*patch.edits);
        store.blocked.wakeups(Some(&patch.collection), edits, was_stream)
    }

    /// Keeps the new version of a string for watches, if the journal gets only a part of it. Returns the put that the change feed
    /// must get instead of a delta, if any. `earlier` is the number of commits that precede this one in its pass.
    #[inline]
    pub(crate) fn keep_for_watches<'k>(
        &self,
        store: &EngineState,
        key: &'k Key<'_>,
        now: Now,
        earlier: u64,
    ) -> Option<Effect<'k>> {
        let previous = || Revision(store.sequencer.last().0 + earlier);
        match self {
            Mutation::Patch(Patch { collection, base: Some(base), .. }) if collection.kind() == Kind::PagedString => {
                store.recent_strings.add_pages(key, *base, collection.clone(), previous(), &store.changes);
                None
            }
            Mutation::Delta(delta) => delta.keep_for_watches(store, key.borrow(), now, previous()),
            _ => None,
        }
    }

    /// Returns when the expiry sweep must visit the key.
    #[inline]
    pub(crate) fn sweep_time(&self, now: Now) -> Option<Expiry> {
        match self {
            Mutation::Patch(patch) => index::sweep_time(patch.expiry, &patch.collection, now),
            _ => self.expiry(),
        }
    }
}

impl<'c> Patch<'c> {
    /// Creates a patch that adds data. `base` is the version that the edits change, unless they build `collection` from nothing.
    #[inline]
    pub(crate) fn new(
        base: Option<Version<'_>>,
        collection: Collection,
        edits: Cow<'c, [u8]>,
        expiry: Option<Expiry>,
    ) -> Self {
        let base_bytes = base.map_or(0, |Version { record, .. }| {
            record.collection().map_or_else(|| record.value_len(), CollectionRef::node_bytes)
        });
        Patch { collection, base: base.map(|version| version.revision), base_bytes, edits, expiry, adds_data: true }
    }
}

/// The capacity that a commit needs. It is estimated up front, because capacity is reserved before any key is locked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CapacityDemand {
    pub(crate) memory_bytes: u64,
    /// An upper bound on the size in the journal.
    pub(crate) journal: BatchSize,
    pub(crate) purpose: Purpose,
    /// An upper bound on the number of values written, for which the index grows in advance. A new expiry does not count.
    pub(crate) puts: usize,
}

impl Default for CapacityDemand {
    fn default() -> CapacityDemand {
        CapacityDemand::NONE
    }
}

impl CapacityDemand {
    pub(crate) const NONE: CapacityDemand =
        CapacityDemand { memory_bytes: 0, journal: BatchSize::EMPTY, purpose: Purpose::Delete, puts: 0 };

    pub(crate) fn set(self, set: &Set<'_>) -> CapacityDemand {
        self.put(&set.key, set.value.len(), set.content_type.as_ref())
    }

    pub(crate) fn put(self, key: &Key<'_>, value_len: usize, content_type: Option<&ContentType>) -> CapacityDemand {
        self.put_of(key.len(), value_len, content_type.map_or(0, |text| text.as_bytes().len()))
    }

    /// Adds a value of at most `value_len` bytes whose content type is not known yet.
    pub(crate) fn put_at_most(self, key: &Key<'_>, value_len: usize) -> CapacityDemand {
        self.put_of(key.len(), value_len, CONTENT_TYPE_BYTES_MAX)
    }

    /// Adds an estimate for the result of `modify`. Calls `value_len` only if the result depends on the current
    /// length.
    pub(crate) fn modify(
        self,
        modify: &Modify<'_>,
        value_len: impl FnOnce() -> usize,
        limits: &Limits,
    ) -> CapacityDemand {
        let len = modify::result_bytes_max(&modify.rule, value_len, limits);
        // Changing the expiry of a large value does not copy the value.
        let is_shared = matches!(modify.rule, Rule::Expire { .. }) && len >= SHARED_BYTES;
        let whole = self.put_at_most(&modify.key, len).without(if is_shared { len } else { 0 });

        // The journal usually gets a delta instead of a long value.
        let journal_len = match &modify.rule {
            Rule::Expire { .. } => SHAREABLE_BYTES_MIN,
            Rule::Append { bytes } | Rule::SetRange { bytes, .. } if len < SHARED_BYTES => {
                SHAREABLE_BYTES_MIN + bytes.len()
            }
            _ => len,
        };
        let puts = if matches!(modify.rule, Rule::Expire { .. }) { self.puts } else { whole.puts };
        CapacityDemand { journal: self.put_at_most(&modify.key, len.min(journal_len)).journal, puts, ..whole }
    }

    /// Subtracts the size of a value that is already in memory from the memory demand.
    fn without(self, value_len: usize) -> CapacityDemand {
        CapacityDemand { memory_bytes: self.memory_bytes.saturating_sub(value_len as u64), ..self }
    }

    fn put_of(self, key_len: usize, value_len: usize, content_type_len: usize) -> CapacityDemand {
        let mut record_bytes = (key_len as u64 + RECORD_OVERHEAD_BYTES).saturating_add(value_len as u64);
        if ROUNDED_VALUE_BYTES.contains(&value_len) {
            let block_bytes = allocated_bytes(ROUNDED_HEADER_BYTES + key_len + value_len);
            record_bytes = record_bytes.max(block_bytes as u64);
        }

        CapacityDemand {
            memory_bytes: self.memory_bytes.saturating_add(record_bytes),
            journal: self.journal.put(key_len, value_len, content_type_len),
            purpose: Purpose::Write,
            puts: self.puts + 1,
        }
    }

    /// Adds a patch with `edits_len` bytes of edits, whose collection grows by `grown_bytes`. A patch that adds no data needs no
    /// memory, and may use the disk space that is reserved for deletes.
    pub(crate) fn patch(self, key: &Key<'_>, edits_len: usize, grown_bytes: usize, adds_data: bool) -> CapacityDemand {
        let journal = self.journal.patch(key.len(), edits_len);
        CapacityDemand { journal, ..if adds_data { self.put_of(key.len(), grown_bytes, 0) } else { self } }
    }

    /// Adds an estimate for the writes of an operation. It suffices unless the operation writes members that it has read.
    pub(crate) fn operation(self, operation: &Operation<'_>) -> CapacityDemand {
        // Each argument is written to at most one of the keys.
        let mut argument_bytes: usize = operation.arguments.iter().map(|argument| argument.len() + 16).sum();
        let add = |demand: CapacityDemand, operand: &OperationKey<'_>| {
            let edits_len = EDITS_SLACK_BYTES + std::mem::take(&mut argument_bytes);
            demand.patch(&operand.key, edits_len, edits_len + GROWTH_SLACK_BYTES, operation.adds_data)
        };
        operation.keys.iter().filter(|operand| operand.is_written).fold(self, add)
    }

    pub(crate) fn delete(self, key: &Key<'_>) -> CapacityDemand {
        CapacityDemand { journal: self.journal.delete(key.len()), ..self }
    }

    /// Adds the exact size of `mutation`. `replaced` is the replaced version, if nothing will retain it.
    #[inline]
    pub(crate) fn mutation(
        self,
        key: &Key<'_>,
        mutation: &Mutation<'_>,
        replaced: Option<Version<'_>>,
    ) -> CapacityDemand {
        match mutation {
            Mutation::Put { value, content_type, .. } => {
                let is_shared = replaced.is_some_and(|version| version.record.value().as_ptr() == value.as_ptr());
                self.put(key, value.len(), content_type.as_deref()).without(if is_shared { value.len() } else { 0 })
            }
            Mutation::Patch(patch) => {
                let grown_bytes = patch.collection.node_bytes().saturating_sub(patch.base_bytes);
                // A version that is retained keeps what the edits replace.
                let kept_bytes = if replaced.is_some() { 0 } else { patch.edits.len() };
                self.patch(key, patch.edits.len(), grown_bytes.max(kept_bytes), patch.adds_data)
            }
            Mutation::Delta(delta) => {
                let is_shared = mutation.shares_value_with(replaced);
                self.patch(key, delta.edits.len(), if is_shared { 0 } else { delta.value.len() }, true)
            }
            Mutation::Delete(_) => self.delete(key),
        }
    }

    /// Returns a demand that is a quarter larger.
    pub(crate) fn with_headroom(self) -> CapacityDemand {
        let journal = self.journal.patch(0, self.journal.bytes() / 4);
        CapacityDemand { memory_bytes: self.memory_bytes.saturating_add(self.memory_bytes / 4), journal, ..self }
    }

    /// Returns whether a reservation for `self` is sufficient for `other`.
    pub(crate) fn covers(&self, other: &CapacityDemand) -> bool {
        other.memory_bytes <= self.memory_bytes
            && other.journal.bytes() <= self.journal.bytes()
            && (other.purpose == Purpose::Delete || self.purpose == Purpose::Write)
    }
}

/// Returns the nominal size of a key and its value in bytes, for comparing the memory that a commit frees with the
/// memory that it uses.
pub(crate) fn nominal_bytes(key: &Key<'_>, value_len: usize) -> i64 {
    (key.len() + value_len) as i64 + RECORD_OVERHEAD_BYTES as i64
}

impl DatabaseDelta {
    /// Accounts for replacing the record `replaced` with `change`.
    pub(crate) fn replace(&mut self, replaced: Option<Record<'_>>, change: &Change) {
        if let Some(record) = replaced {
            self.count(record, -1);
            if let Some(tail) = record.collection_tail() {
                tail.note_successor(if let Change::Put(new_record) = change {
                    new_record.record().collection_tail()
                } else {
                    None
                });
            }
        }
        if let Change::Put(new_record) = change {
            self.count(new_record.record(), 1);
        }
    }

    /// Accounts for discarding the record `discarded` and restoring the earlier record `restored`.
    pub(crate) fn restore(&mut self, discarded: Option<Record<'_>>, restored: Option<Record<'_>>) {
        for (record, sign) in [(discarded, -1), (restored, 1)] {
            if let Some(record) = record {
                self.count(record, sign);
            }
        }
    }

    /// Adds (`sign` = 1) or subtracts (`sign` = -1) the sizes of a record.
    #[inline(always)]
    fn count(&mut self, record: Record<'_>, sign: i64) {
        let (key_len, value_len, bytes) = record.sizes();
        let key_bytes = key_len as i64;
        let value_bytes = value_len as i64;

        self.keys += sign;
        self.expiring += sign * i64::from(record.has_expiry());
        self.key_bytes += sign * key_bytes;
        self.value_bytes += sign * value_bytes;
        self.record_bytes += sign * (bytes as i64 - key_bytes - value_bytes);
        match record.collection() {
            Some(CollectionRef::Allocated(collection)) => self.count_collection(collection, sign),
            Some(inline) => self.count_inline(inline.contents(), sign),
            None => {}
        }
    }

    /// This function and the next are not inlined, so that they add no instructions to the write of a string.
    #[inline(never)]
    fn count_collection(&mut self, collection: &Collection, sign: i64) {
        self.collections += sign * i64::from(collection.kind() != Kind::PagedString);
        self.member_bytes += sign * collection.member_bytes() as i64;
        self.node_bytes += sign * collection.node_bytes() as i64;
    }

    #[inline(never)]
    fn count_inline(&mut self, contents: &Contents, sign: i64) {
        self.collections += sign;
        self.member_bytes += sign * contents.packed_bytes() as i64;
        self.inline_bytes += sign * size_of_val(contents) as i64;
    }
}
