//! Summarises a key as the digest of its value and its expiry times. The times are not hashed, because they need a tolerance.

use std::collections::BTreeMap;

use kvd_client::Member;

use crate::input::Record;
pub(super) use crate::run::digest::hash_of;
use crate::run::digest::{Scope, ValueDigest};
use crate::run::mirror::comparison::{expire_together, is_expiring};

/// The default value stands for a missing key.
#[derive(Default, Hash)]
pub(super) struct Digest {
    /// The parts of the value that have no expiry of their own.
    value: ValueDigest,
    expires_at_ms: Option<u64>,
    /// The expiry time of each expiring field, by the hash of its name and value.
    expiring_fields: BTreeMap<u64, u64>,
}

impl Digest {
    pub(super) fn add(&mut self, record: &Record) {
        self.value.add(record, Scope::Redis);
        self.expires_at_ms = record.expires_at_ms();

        let Record::Line(line) = record else { return };
        for member in &line.members {
            if let Member::Field { field, value, expires_at_ms: Some(at_ms) } = member {
                self.expiring_fields.insert(hash_of((field, value)), *at_ms);
            }
        }
    }

    pub(super) fn exists(&self) -> bool {
        !self.value.is_empty() || !self.expiring_fields.is_empty()
    }

    /// Returns whether the key is missing, or may have expired in the other store.
    fn is_vanishing(&self) -> bool {
        let has_only_expiring_fields = self.value.is_empty() && self.expiring_fields.values().copied().all(is_expiring);
        has_only_expiring_fields || self.expires_at_ms.is_some_and(is_expiring)
    }

    pub(super) fn matches(&self, other: &Digest) -> bool {
        let is_equal = self.value == other.value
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
