//! Builds an optimistic transaction's input from the partitions' read results, and splits its write set into changes
//! per partition.
//!
//! Each partition has its own clock. The transaction uses the earliest time, so no key that was read appears expired. A
//! new TTL counts from the time of the key's own partition.
//!
//! The members of a collection stay in their partition. The transaction gets an empty collection of the same type in its place.

use std::cell::LazyCell;
use std::sync::Arc;

use kvd_engine::{SuppliedKeys, WriteSet};
use kvd_rest::partitions::Revisions;
use kvd_two_phase::cbor::WireKey;
use kvd_two_phase::{Change, KeyRequest, PerPartition, ReadResult, Value, Version};
use kvd_types::collections::{Draft, Kind, MemoryAccount};
use kvd_types::{ContentType, Entry, Error, Expiry, Key, Limits, Now, Partitions, Revision};

use super::CrossResult;
use crate::access::Access;
use crate::util::wall_ms;

/// The keys of a request, by partition.
#[derive(Clone)]
pub(crate) struct RequestedKeys {
    partitions: Partitions,
    pub parts: PerPartition<KeyRequest>,
}

/// The data that a cross-partition transaction has read.
pub(crate) struct ReadSet {
    pub supplied: Arc<SuppliedKeys>,
    partitions: Partitions,
    /// How far each partition's clock is ahead of the transaction's time.
    ahead_ms: PerPartition<u64>,
    read: Revisions,
}

impl RequestedKeys {
    pub(crate) fn new(partitions: Partitions) -> RequestedKeys {
        RequestedKeys { partitions, parts: PerPartition::new() }
    }

    /// Estimates the memory of the plan, the messages and the read set, without the values.
    pub(crate) fn working_bytes(&self) -> usize {
        /// The memory for each key, and the number of copies of its name.
        const KEY_BYTES: usize = 512;
        const KEY_COPIES: usize = 5;

        let keys = self.parts.values().flat_map(|request| request.keys.keys());
        keys.map(|WireKey(key)| KEY_BYTES + KEY_COPIES * key.len()).sum()
    }

    /// Adds the keys of a request. With `needs_values` off, the request only needs to know which keys exist.
    pub(crate) fn add(&mut self, access: &Access<'_>, needs_values: bool) {
        access.each_key(&mut |database, key, needs_value| {
            // A script may declare a key that is too long to exist.
            let Ok(key) = Key::new(key) else { return };
            let request = self.parts.entry(self.partitions.of(key.as_bytes())).or_default();
            request.accepts_collections = Some(true);
            *request.keys.entry(WireKey(key.in_database(database).into_owned())).or_default() |=
                needs_value && needs_values;
        });
    }
}

/// Converts an entry for sending to another node, with its expiry as an absolute time based on `now`. A paged string
/// becomes a plain string.
pub(crate) fn to_value(entry: Entry, now: Now) -> Value {
    let (bytes, kind) = match &entry.collection {
        None => (entry.value, None),
        Some(pages) if pages.kind() == Kind::PagedString => {
            (pages.slices(0..pages.len()).collect::<Vec<_>>().concat().into(), None)
        }
        Some(collection) => (entry.value, Some(collection.kind() as u8)),
    };
    Value {
        bytes,
        kind,
        content_type: entry.content_type.map(|text| text.as_str().to_owned()),
        expires_at_ms: entry.expiry.map(|expiry| now.wall_ms_at(expiry)),
    }
}

/// Converts the entries of `want`'s keys for sending to another node, or only measures them if they exceed its allowance.
/// Fails if the needed values exceed the size limit.
pub(crate) fn to_read_result(
    want: &KeyRequest,
    mut read: impl FnMut(&Key<'static>) -> Result<Option<Entry>, Error>,
    limits: &Limits,
    now: Now,
) -> Result<ReadResult, Error> {
    let allowed_bytes = want.allowed_bytes.unwrap_or(usize::MAX);
    let mut versions = Vec::with_capacity(want.keys.len());
    let mut bytes = 0;
    for (WireKey(key), needs_value) in &want.keys {
        let Some(mut entry) = read(key)? else {
            versions.push(None);
            continue;
        };

        let is_string = entry.collection.as_ref().is_none_or(|collection| collection.kind() == Kind::PagedString);
        if is_string && *needs_value {
            bytes += entry.size();
            limits.check_batch_bytes(bytes)?;
        } else if is_string {
            entry.value = Default::default();
            entry.collection = None;
        }

        if bytes <= allowed_bytes {
            let revision = entry.revision.0;
            versions.push(Some(Version(to_value(entry, now), revision)));
        }
    }

    if bytes > allowed_bytes {
        return Ok(ReadResult { withheld_bytes: Some(bytes), ..ReadResult::default() });
    }
    Ok(ReadResult { versions, ..ReadResult::default() })
}

/// Returns the type of a collection received from another node, or `None` for a string.
pub(crate) fn kind(value: &Value) -> Option<Kind> {
    value.kind.map(|number| Kind::from_number(number).expect("a type is used only once all nodes support it"))
}

/// Returns the content type of a value received from another node.
pub(crate) fn content_type(value: &Value) -> Option<ContentType> {
    value
        .content_type
        .as_ref()
        .map(|text| ContentType::new(text.as_bytes()).expect("it was checked when it was stored"))
}

impl ReadSet {
    pub(crate) fn new(wanted: &RequestedKeys, found: PerPartition<ReadResult>) -> ReadSet {
        let now_ms = found.values().filter_map(|found| found.now_ms).min().unwrap_or_else(wall_ms);
        let mut keys = Vec::with_capacity(found.values().map(|found| found.versions.len()).sum());
        let mut ahead_ms = PerPartition::new();
        let mut read = Revisions::default();
        let account = LazyCell::new(MemoryAccount::default);
        for (partition, found) in found {
            ahead_ms.insert(partition, found.now_ms.map_or(0, |partition_ms| partition_ms - now_ms));
            read.0.insert(partition, Revision(found.revision));

            let entry = |Version(value, revision)| Entry {
                content_type: content_type(&value),
                collection: kind(&value).map(|kind| Draft::new(kind, &account).finish().0),
                value: value.bytes,
                expiry: value.expires_at_ms.map(Expiry::Wall),
                revision: Revision(revision),
            };
            let names = wanted.parts[&partition].keys.keys().map(|key| key.0.clone());
            keys.extend(names.zip(found.versions.into_iter().map(|version| version.map(entry))));
        }

        ReadSet {
            supplied: Arc::new(SuppliedKeys { now: Now::at(now_ms), keys }),
            partitions: wanted.partitions,
            ahead_ms,
            read,
        }
    }

    pub(crate) fn changes(&self, write_set: &WriteSet) -> PerPartition<Change> {
        let mut changes = PerPartition::<Vec<_>>::new();
        for (key, entry) in &write_set.writes {
            let partition = self.partitions.of(key.as_bytes());
            let now = Now { offset_ms: self.ahead_ms[&partition] as i64, ..self.supplied.now };
            changes
                .entry(partition)
                .or_default()
                .push((WireKey(key.clone()), entry.clone().map(|entry| to_value(entry, now))));
        }
        changes.into_iter().map(|(partition, keys)| (partition, Change::Keys(keys))).collect()
    }

    /// Returns the result of a transaction that has not written anything yet.
    pub(crate) fn into_result<T>(self, outcome: T) -> CrossResult<T> {
        CrossResult { outcome, now: self.supplied.now, read: self.read, written: Revisions::default() }
    }
}
