//! Summarises a value, so that two stores can be compared without holding both values in memory.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};

use kvd_client::Member;
use kvd_rest::collections::StreamState;
use kvd_types::{Kind, Ttl};

use crate::input::Record;
use crate::run::mirror::comparison::{expire_together, is_expiring};

/// The default value stands for a missing key.
#[derive(Default, Hash)]
pub(super) struct Digest {
    /// `None` for a string.
    kind: Option<Kind>,
    expires_at_ms: Option<u64>,
    /// The number of parts that do not expire by themselves, and the sum of their hashes, which does not depend on their order.
    parts: u64,
    sum: u64,
    /// The expiry time of each expiring field, by the hash of its name and value.
    expiring_fields: BTreeMap<u64, u64>,
}

pub(super) fn hash_of(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl Digest {
    pub(super) fn add(&mut self, record: &Record) {
        let ttl = match record {
            Record::String(set) => {
                self.add_part(&set.value);
                set.ttl
            }
            Record::Line(line) => {
                self.kind = Some(line.kind);
                line.members.iter().for_each(|member| self.add_member(member));
                line.state.iter().for_each(|state| self.add_state(state));
                line.ttl
            }
        };
        self.expires_at_ms = if let Ttl::At(at_ms) = ttl { Some(at_ms) } else { None };
    }

    fn add_part(&mut self, part: impl Hash) {
        self.parts += 1;
        self.sum = self.sum.wrapping_add(hash_of(part));
    }

    fn add_member(&mut self, member: &Member) {
        match member {
            Member::Value(element) if self.kind == Some(Kind::List) => self.add_part((self.parts, element)),
            Member::Value(value) => self.add_part(value),
            Member::Field { field, value, expires_at_ms: None } => self.add_part((field, value)),
            Member::Field { field, value, expires_at_ms: Some(at_ms) } => {
                self.expiring_fields.insert(hash_of((field, value)), *at_ms);
            }
            // The addition turns a negative zero into a positive one, as some encodings of Redis do.
            Member::Scored { value, score } => self.add_part((value, (score + 0.0).to_bits())),
            Member::Entry { id, fields } => self.add_part((id, fields)),
            _ => unreachable!("kvcli creates no other members"),
        }
    }

    /// Leaves out the times and the estimate `entries-read`, which a server changes without replicating them.
    fn add_state(&mut self, state: &StreamState) {
        match state {
            StreamState::Header(header) => self.add_part((header.last_id, header.entries_added, header.max_deleted_id)),
            StreamState::Group { group, state } => self.add_part(("group", group, state.last_delivered_id)),
            StreamState::Consumer { group, consumer, .. } => self.add_part(("consumer", group, consumer)),
            StreamState::Pending { group, consumer, id, delivery_count, .. } => {
                self.add_part(("pending", group, consumer, id, delivery_count));
            }
        }
    }

    pub(super) fn exists(&self) -> bool {
        self.parts > 0 || !self.expiring_fields.is_empty()
    }

    /// Returns whether the key is missing, or may have expired in the other store.
    fn is_vanishing(&self) -> bool {
        let has_only_expiring_fields = self.parts == 0 && self.expiring_fields.values().copied().all(is_expiring);
        has_only_expiring_fields || self.expires_at_ms.is_some_and(is_expiring)
    }

    pub(super) fn matches(&self, other: &Digest) -> bool {
        let is_equal = (self.kind, self.parts, self.sum) == (other.kind, other.parts, other.sum)
            && expire_together(self.expires_at_ms, other.expires_at_ms)
            && self.has_lasting_fields_of(other)
            && other.has_lasting_fields_of(self);
        is_equal || self.is_vanishing() && other.is_vanishing()
    }

    fn has_lasting_fields_of(&self, other: &Digest) -> bool {
        other.expiring_fields.iter().all(|(field, at_ms)| {
            is_expiring(*at_ms) || expire_together(self.expiring_fields.get(field).copied(), Some(*at_ms))
        })
    }
}
