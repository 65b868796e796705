//! Determines which waiting clients a commit can serve.

use kvd_types::Kind;
use kvd_types::collections::{Contents, Edit, Section, decode, stream};

/// Selects the queues of a key that a commit wakes.
#[derive(Debug, PartialEq)]
pub(crate) enum Wakeup {
    /// All queues for this kind of collection.
    Kind(Kind),
    /// The queue of a stream's consumer group.
    Group(Vec<u8>),
}

/// Returns the wake-ups for `edits`, which have led to the stream `contents`. Acknowledgements, claims, new consumers and removed
/// entries serve nobody.
pub(super) fn of_stream(contents: &Contents, edits: &[u8]) -> Vec<Wakeup> {
    let mut wakeups = Vec::new();
    for edit in decode(edits) {
        match edit {
            Ok(
                Edit::Put { section: Section::Metadata, name, .. } | Edit::Remove { section: Section::Metadata, name },
            ) => {
                if let Some(group) = stream::group_of_pair(name)
                    && !is_caught_up(contents, group)
                {
                    wakeups.push(Wakeup::Group(group.to_vec()));
                }
            }
            Ok(Edit::Remove { .. } | Edit::Cut { .. } | Edit::Event(_)) => {}
            _ => return vec![Wakeup::Kind(Kind::Stream)],
        }
    }
    wakeups
}

/// Returns whether a group exists and has received all entries. Otherwise its consumers get entries or an error.
fn is_caught_up(contents: &Contents, group: &[u8]) -> bool {
    let Ok(Some(group)) = stream::group(contents, group) else { return false };
    group.last_delivered_id.next().is_none_or(|first| stream::entry_ranks(contents, first, stream::Id::MAX).is_empty())
}
