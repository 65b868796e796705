//! Chooses the backups that pruning deletes.

use std::collections::BTreeMap;
use std::time::SystemTime;

use crate::id::UNFINISHED_AGE_MAX;
use crate::{Entry, Id, Manifest, State};

/// The backups to keep.
pub struct Retention<'a> {
    /// The number of complete backups to keep of each store. Stores are counted separately, so that the backups of a new, empty
    /// store cannot displace those of the store that it replaced.
    pub keep: usize,
    /// The only store whose backups may be deleted, or `None` for all stores.
    pub store: Option<&'a str>,
}

/// The work of one pruning run.
#[derive(Debug, Default)]
pub struct Prune<'e> {
    /// The newest backup of each store that loses a backup. These must be verified before anything is deleted.
    pub verify: Vec<&'e Manifest>,
    /// The backups to delete, oldest first.
    pub delete: Vec<&'e Id>,
}

impl Retention<'_> {
    /// Plans the pruning of `entries`, which are sorted by ID.
    ///
    /// A backup with an unreadable manifest is kept, because its store is unknown. A backup that is dated in the future is kept
    /// but not counted, because a wrong clock would otherwise make it displace every later backup.
    pub fn plan<'e>(&self, entries: &'e [Entry], now: SystemTime) -> Prune<'e> {
        let mut plan = Prune::default();
        let mut by_store = BTreeMap::<_, Vec<_>>::new();
        for Entry { id, state } in entries.iter().filter(|entry| !entry.id.is_in_future(now)) {
            match (state, now.duration_since(id.time())) {
                (State::Complete(manifest), _) if self.store.is_none_or(|store| store == manifest.origin.store) => {
                    by_store.entry(&manifest.origin.store).or_default().push(manifest);
                }
                (State::Incomplete, Ok(age)) if age > UNFINISHED_AGE_MAX && self.store.is_none() => {
                    plan.delete.push(id)
                }
                _ => {}
            }
        }

        for backups in by_store.values().filter(|backups| backups.len() > self.keep) {
            let (old, kept) = backups.split_at(backups.len() - self.keep);
            plan.verify.extend(kept.last().copied());
            plan.delete.extend(old.iter().map(|manifest| &manifest.id));
        }
        plan.delete.sort();
        plan
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kvd_rest::functions::Libraries;

    use super::*;
    use crate::{Error, Origin};

    fn day(number: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(number * 86_400)
    }

    /// Each letter is one day's backup: a store's name, `-` if incomplete, or `?` if unreadable.
    fn entries(letters: &str) -> Vec<Entry> {
        let entry = |(letter, number): (char, u64)| {
            let id = Id::new(day(number));
            let origin =
                Origin { store: letter.into(), revision: number, tokens: None, libraries: Libraries::default() };
            let state = match letter {
                '-' => State::Incomplete,
                '?' => State::Unreadable(Error::damaged(&id, "a test")),
                _ => State::Complete(Manifest { id: id.clone(), origin, keys: 0, parts: Vec::new() }),
            };
            Entry { id, state }
        };
        letters.chars().zip(0..).map(entry).collect()
    }

    #[test]
    fn each_store_keeps_its_newest_backups() {
        // The result marks each backup as deleted (x), verified (v) or ignored (.).
        for (letters, today, keep, store, expected) in [
            ("aaaa", 9, 2, None, "xx.v"),
            ("aabbbb", 9, 2, None, "..xx.v"),
            ("abab", 9, 1, Some("a"), "x.v."),
            ("-aab", 9, 0, Some("a"), ".xx."),
            ("-a?a-", 4, 1, None, "xx.v."),
            ("aaaa", 1, 1, None, "xv.."),
        ] {
            let entries = entries(letters);
            let plan = Retention { keep, store }.plan(&entries, day(today));

            let mark = |entry: &Entry| {
                if plan.verify.iter().any(|manifest| manifest.id == entry.id) {
                    'v'
                } else if plan.delete.contains(&&entry.id) {
                    'x'
                } else {
                    '.'
                }
            };
            assert_eq!(entries.iter().map(mark).collect::<String>(), expected, "{letters}");
        }
    }
}
