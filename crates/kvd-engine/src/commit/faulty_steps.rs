//! Injected bugs in the commit path, which the tests must detect. They are inactive in normal builds.

use kvd_types::Reason;

use crate::commit::mutation::Mutation;
use crate::planted::{self, Bug};

/// Returns whether an injected bug omits this expiry or eviction from the journal.
pub(crate) fn is_forgotten(mutation: &Mutation<'_>) -> bool {
    match mutation {
        Mutation::Delete(Reason::Expired) => planted::is_at_disk(Bug::SweepNotJournalled),
        Mutation::Delete(Reason::Evicted) => planted::is_at_disk(Bug::EvictionNotJournalled),
        _ => false,
    }
}
