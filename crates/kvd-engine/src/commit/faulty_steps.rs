//! Injected bugs in the commit path, which the tests must detect. They are inactive in normal builds.

use kvd_types::Reason;

use crate::commit::mutation::Mutation;
use crate::failpoints::{self, Fault};

/// Returns whether an injected bug omits this expiry or eviction from the journal.
pub(crate) fn is_forgotten(mutation: &Mutation<'_>) -> bool {
    match mutation {
        Mutation::Delete(Reason::Expired) => failpoints::is_at_disk(Fault::SweepNotJournalled),
        Mutation::Delete(Reason::Evicted) => failpoints::is_at_disk(Fault::EvictionNotJournalled),
        _ => false,
    }
}
