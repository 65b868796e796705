//! From what partitions have found to the keys of an attempt, and from its draft to their changes.
//!
//! Each partition has its own time. The attempt goes by the earliest, so every key that was found is alive there. A new time to
//! live counts from the time of its own partition.

use std::sync::Arc;

use kvd_atomic::cbor::SentKey;
use kvd_atomic::{Change, Found, Parts, Value, Version, Want};
use kvd_engine::{Draft, Given};
use kvd_types::{ContentType, Entry, Expiry, Key, Now, Partitions, Revision};
use kvd_wire::rest::partitions::Revisions;

use super::Ran;
use crate::server::member::wall_ms;

/// The keys of a request, by partition.
#[derive(Clone)]
pub(in crate::server) struct Wanted {
    partitions: Partitions,
    pub(in crate::server) parts: Parts<Want>,
}

/// What an attempt stands on.
pub(in crate::server) struct Ground {
    pub(in crate::server) given: Arc<Given>,
    partitions: Partitions,
    /// How far the time of each partition is ahead of the attempt's, in ms.
    ahead_ms: Parts<u64>,
    read: Revisions,
}

impl Wanted {
    pub(in crate::server) fn new(partitions: Partitions) -> Wanted {
        Wanted { partitions, parts: Parts::new() }
    }

    /// A key may be added again.
    pub(in crate::server) fn add(&mut self, key: &Key<'_>, needs_value: bool) {
        let want = self.parts.entry(self.partitions.of(key.as_bytes())).or_default();
        *want.keys.entry(SentKey(key.borrow().into_owned())).or_default() |= needs_value;
    }
}

/// As it goes to another node. Its expiry is by the time `now`.
pub(in crate::server) fn to_value(entry: Entry, now: Now) -> Value {
    Value {
        bytes: entry.value,
        content_type: entry.content_type.map(|text| text.as_str().to_owned()),
        expires_at_ms: entry.expiry.map(|expiry| now.wall_ms_at(expiry)),
    }
}

/// The same with its revision.
pub(in crate::server) fn to_version(entry: Entry, now: Now) -> Version {
    let revision = entry.revision.0;
    Version(to_value(entry, now), revision)
}

/// The type of a value that has come from another node.
pub(in crate::server) fn content_type(value: &Value) -> Option<ContentType> {
    value
        .content_type
        .as_ref()
        .map(|text| ContentType::new(text.as_bytes()).expect("it was checked when it was stored"))
}

impl Ground {
    pub(in crate::server) fn new(wanted: &Wanted, found: Parts<Found>) -> Ground {
        let now_ms = found.values().filter_map(|found| found.now_ms).min().unwrap_or_else(wall_ms);
        let (mut keys, mut ahead_ms, mut read) = (Vec::new(), Parts::new(), Revisions::default());
        for (partition, found) in found {
            ahead_ms.insert(partition, found.now_ms.map_or(0, |own_ms| own_ms - now_ms));
            read.0.insert(partition, Revision(found.revision));
            let entry = |Version(value, revision)| Entry {
                content_type: content_type(&value),
                value: value.bytes,
                expiry: value.expires_at_ms.map(Expiry::Wall),
                revision: Revision(revision),
            };
            let names = wanted.parts[&partition].keys.keys().map(|key| key.0.clone());
            keys.extend(names.zip(found.versions.into_iter().map(|version| version.map(entry))));
        }
        Ground { given: Arc::new(Given { now: Now::at(now_ms), keys }), partitions: wanted.partitions, ahead_ms, read }
    }

    pub(super) fn changes(&self, draft: &Draft) -> Parts<Change> {
        let mut changes = Parts::<Vec<_>>::new();
        for (key, entry) in &draft.writes {
            let partition = self.partitions.of(key.as_bytes());
            let now = Now { offset_ms: self.ahead_ms[&partition] as i64, ..self.given.now };
            changes
                .entry(partition)
                .or_default()
                .push((SentKey(key.clone()), entry.clone().map(|entry| to_value(entry, now))));
        }
        changes.into_iter().map(|(partition, keys)| (partition, Change::Keys(keys))).collect()
    }

    /// Before any commit.
    pub(in crate::server) fn ran<T>(self, outcome: T) -> Ran<T> {
        Ran { outcome, now: self.given.now, read: self.read, written: Revisions::default() }
    }
}
