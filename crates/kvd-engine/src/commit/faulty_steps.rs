//! Steps of a commit with a mistake in them, which the tests must find (`planted` has their names). In other builds nobody calls
//! them.

use kvd_types::Reason;

use crate::commit::mutation::Mutation;
use crate::planted::{self, Bug};

/// Mistakes to be planted: the journal is not told of what the sweep removes, or of what makes room.
pub(crate) fn is_forgotten(mutation: &Mutation<'_>) -> bool {
    match mutation {
        Mutation::Delete(Reason::Expired) => planted::is_at_disk(Bug::SweepNotJournalled),
        Mutation::Delete(Reason::Evicted) => planted::is_at_disk(Bug::EvictionNotJournalled),
        _ => false,
    }
}
