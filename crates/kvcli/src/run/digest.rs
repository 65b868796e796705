//! A hash of a collection's members that does not depend on how an export divides them into lines.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use serde_json::Value;

#[derive(Default)]
pub(super) struct MemberDigest {
    ordered: DefaultHasher,
    /// The sum of the hashes of the members whose order in a file is arbitrary.
    unordered: u64,
}

impl MemberDigest {
    pub(super) fn add(&mut self, value_type: &str, members: &[Value]) {
        let is_unordered = matches!(value_type, "hash" | "set" | "zset");

        for member in members {
            if is_unordered {
                let mut hasher = DefaultHasher::new();
                member.hash(&mut hasher);
                self.unordered = self.unordered.wrapping_add(hasher.finish());
            } else {
                member.hash(&mut self.ordered);
            }
        }
    }

    pub(super) fn finish(&self) -> (u64, u64) {
        (self.ordered.finish(), self.unordered)
    }
}
