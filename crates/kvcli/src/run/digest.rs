//! Hashes a value in constant memory, for `diff` and the mirror. The result does not depend on how a file spells the value, or
//! on how the value is divided into records.

use std::hash::{DefaultHasher, Hash, Hasher as _};

use kvd_client::Member;
use kvd_rest::collections::StreamState;
use kvd_types::{ContentType, Kind};

use crate::input::Record;

/// Selects what a digest covers. No scope covers the key's name or expiry.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// Everything that kvd stores.
    Everything,
    /// Leaves out content types, and everything in a stream except its entries.
    Values,
    /// Leaves out what can differ in a correct copy from Redis: content types, fields that expire, and a stream's times and
    /// `entries-read`, which a server changes without replicating them.
    Redis,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct ValueDigest {
    /// `None` for a string.
    kind: Option<Kind>,
    parts: u64,
    /// The sum of the parts' hashes, which does not depend on their order.
    sum: u64,
}

pub(super) fn hash_of(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl ValueDigest {
    /// Adds the next record of a key.
    pub(super) fn add(&mut self, record: &Record, scope: Scope) {
        match record {
            Record::String(set) if scope == Scope::Everything => {
                self.add_part((&set.value, set.content_type.as_ref().map(ContentType::as_str)));
            }
            Record::String(set) => self.add_part(&set.value),
            Record::Line(line) => {
                self.kind = Some(line.kind);
                for member in &line.members {
                    self.add_member(member, scope);
                }
                for state in &line.state {
                    self.add_state(state, scope);
                }
            }
        }
    }

    /// Returns whether nothing within the scope has been added.
    pub(super) fn is_empty(&self) -> bool {
        self.parts == 0
    }

    fn add_part(&mut self, part: impl Hash) {
        self.parts += 1;
        self.sum = self.sum.wrapping_add(hash_of(part));
    }

    fn add_member(&mut self, member: &Member, scope: Scope) {
        match member {
            Member::Value(element) if self.kind == Some(Kind::List) => self.add_part((self.parts, element)),
            Member::Value(value) => self.add_part(value),
            Member::Field { field, value, expires_at_ms: None } => self.add_part((field, value)),
            Member::Field { .. } if scope == Scope::Redis => {}
            Member::Field { field, value, expires_at_ms: Some(at_ms) } => self.add_part((field, value, at_ms)),
            // The addition turns a negative zero into a positive one, as some encodings of Redis do.
            Member::Scored { value, score } => self.add_part((value, (score + 0.0).to_bits())),
            Member::Entry { id, fields } => self.add_part((id, fields)),
            _ => unreachable!("a record has no other members"),
        }
    }

    fn add_state(&mut self, state: &StreamState, scope: Scope) {
        if scope == Scope::Values {
            return;
        }

        let is_exact = scope == Scope::Everything;
        match state {
            StreamState::Header(header) => self.add_part((header.last_id, header.entries_added, header.max_deleted_id)),
            StreamState::Group { group, state } => {
                let entries_read = is_exact.then_some(state.entries_read);
                self.add_part(("group", group, state.last_delivered_id, entries_read));
            }
            StreamState::Consumer { group, consumer, state } => {
                let times_ms = is_exact.then_some((state.seen_at_ms, state.active_at_ms));
                self.add_part(("consumer", group, consumer, times_ms));
            }
            StreamState::Pending { group, consumer, id, delivered_at_ms, delivery_count } => {
                let time_ms = is_exact.then_some(delivered_at_ms);
                self.add_part(("pending", group, consumer, id, delivery_count, time_ms));
            }
        }
    }
}
