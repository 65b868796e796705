//! The function libraries of a Raft group. They are stored together in one replicated entry.
//!
//! A change is a compare-and-swap. The entry lists the IDs of its latest changes, newest first, and a new entry takes effect
//! only if its second ID is the first of the current entry. Any member can therefore propose a change without a lock, a delayed
//! proposal cannot undo a later change, and the proposer finds the outcome in the list.

use crate::protocol::replicated::{EntryKind, ReplicatedEntries};

/// The number of changes that an entry lists.
const HISTORY_MAX: usize = 64;

/// The IDs of the latest changes to the libraries, newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LibraryHistory(Vec<u64>);

impl LibraryHistory {
    /// Returns the change `id`, which stores `text` unless another change has followed this history.
    pub fn propose(&self, id: u64, text: &str) -> ReplicatedEntries {
        let ids = [id].into_iter().chain(self.0.iter().copied()).take(HISTORY_MAX);
        let ids: Vec<String> = ids.map(|id| format!("{id:x}")).collect();
        EntryKind::Libraries.encode(Some(&format!("{} {text}", ids.join(","))))
    }

    /// Returns whether the change `id`, which was proposed after `base`, has taken effect. Returns `None` if the history no
    /// longer reaches back to `base`.
    pub fn includes(&self, id: u64, base: &LibraryHistory) -> Option<bool> {
        let is_included = self.0.contains(&id);
        let reaches_base = self.0.len() < HISTORY_MAX || base.0.first().is_some_and(|newest| self.0.contains(newest));
        (is_included || reaches_base).then_some(is_included)
    }
}

/// Returns the history and the text of the libraries, if the replicated entries have any.
pub fn libraries_in(entries: &ReplicatedEntries) -> Option<(LibraryHistory, String)> {
    let value = EntryKind::Libraries.decode(entries)?;
    let (ids, text) = value.split_once(' ')?;
    let ids: Option<_> = ids.split(',').map(|id| u64::from_str_radix(id, 16).ok()).collect();
    Some((LibraryHistory(ids?), text.to_owned()))
}

/// Applies changes to the replicated entries, except for a change of the libraries that another has overtaken.
pub(crate) fn apply_changes(entries: &mut ReplicatedEntries, mut changes: ReplicatedEntries) {
    if let Some((proposed, _)) = libraries_in(&changes) {
        let newest = libraries_in(entries).and_then(|(history, _)| history.0.first().copied());
        if proposed.0.get(1).copied() != newest {
            changes.remove(&EntryKind::Libraries.name());
        }
    }
    entries.extend(changes);
}

#[cfg(test)]
mod tests {
    use kvd_testkit::scaled;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn state(entries: &ReplicatedEntries) -> (LibraryHistory, String) {
        libraries_in(entries).unwrap_or_default()
    }

    /// A model in which members append their IDs to the text. They read stale states, and the log delays, reorders and repeats
    /// their proposals.
    #[test]
    fn each_change_applies_at_most_once_and_its_proposer_learns_the_truth() {
        for seed in 0..scaled(200) as u64 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut entries = ReplicatedEntries::new();
            let mut states = vec![state(&entries)];
            let mut proposals = Vec::new();

            for id in 0..600 {
                let (base, text) =
                    states[states.len() - 1 - random.random_range(0..2_usize).min(states.len() - 1)].clone();
                proposals.push((id, base.propose(id, &format!("{text}<{id}>")), base));

                let delay = if random.random_ratio(1, 8) { random.random_range(0..proposals.len()) } else { 0 };
                let before = state(&entries).1;
                apply_changes(&mut entries, proposals[proposals.len() - 1 - delay].1.clone());
                let (history, text) = state(&entries);
                assert!(text.starts_with(&before), "seed {seed}: a change was lost");

                let (id, _, base) = &proposals[random.random_range(0..proposals.len())];
                let copies = text.matches(&format!("<{id}>")).count();
                assert!(copies <= 1, "seed {seed}");
                assert!(history.includes(*id, base).is_none_or(|has| has == (copies == 1)), "seed {seed}");
                states.push((history, text));
            }
            assert_eq!(state(&entries).0.0.len(), HISTORY_MAX);
        }
    }
}
