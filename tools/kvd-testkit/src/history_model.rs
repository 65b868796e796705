//! A reference model of key history. It records every commit and computes the versions that a store with a given
//! history depth must retain, so that tests can compare the store's responses with it.

use std::collections::BTreeMap;

use kvd_types::{Effect, Entry, Error, Expiry, HistoryItem, Key, Reason, Revision};

/// All commits of a store, except those lost in crashes.
#[derive(Clone, Debug, Default)]
pub struct HistoryModel {
    commits: BTreeMap<u64, Commit>,
    /// The ranges of revisions that were skipped at restarts. Both bounds are exclusive.
    jumps: Vec<(u64, u64)>,
}

#[derive(Clone, Debug)]
struct Commit {
    time_ms: u64,
    effects: Vec<Effect<'static>>,
}

/// The retention limits of key history.
#[derive(Clone, Copy, Debug)]
pub struct Depth {
    /// The number of versions retained per key, in addition to the newest.
    pub older: usize,
    /// The number of recent deletions that are retained.
    pub deletions: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Version {
    revision: Revision,
    time_ms: u64,
    /// The entry, or the reason why the key was deleted.
    content: Result<Entry, Reason>,
}

/// The retained history of a key.
struct Kept {
    versions: Vec<Version>,
    /// Whether older versions were dropped because of the depth limit.
    is_cut: bool,
    /// The oldest revision at which a key without retained versions is known to have been absent.
    begin: u64,
}

impl HistoryModel {
    /// Records a commit. `time_ms` is 0 if the commit time is not stored.
    pub fn commit(&mut self, revision: Revision, time_ms: u64, effects: Vec<Effect<'static>>) {
        self.commits.insert(revision.0, Commit { time_ms, effects });
    }

    /// Records a restart that recovered the commits up to `last` and resumed after revision `next`. The call is
    /// idempotent.
    pub fn resume(&mut self, last: Revision, next: Revision) {
        let is_lost = |revision: u64| last.0 < revision && revision <= next.0;
        self.commits.retain(|revision, _| !is_lost(*revision));
        if !self.jumps.contains(&(last.0, next.0)) {
            self.jumps.push((last.0, next.0));
        }
    }

    fn kept(&self, key: &Key<'_>, depth: Depth, newest: Revision) -> Kept {
        // A deletion cannot be dropped from the history before it is visible to readers.
        let forgotten = self.forgotten(depth).min(newest.0);
        let cleared = self.cleared(newest);

        let mut kept = Kept { versions: Vec::new(), is_cut: false, begin: forgotten.max(cleared) };
        for version in self.versions(key, cleared, newest) {
            if version.content.is_err() && version.revision.0 <= forgotten {
                break;
            }
            if kept.versions.len() > depth.older {
                kept.is_cut = true;
                break;
            }
            kept.versions.push(version);
        }
        kept
    }

    /// Returns all versions of a key since revision `cleared`, newest first.
    fn versions(&self, key: &Key<'_>, cleared: u64, newest: Revision) -> impl Iterator<Item = Version> {
        self.commits.range(cleared..=newest.0).rev().flat_map(move |(revision, commit)| {
            let revision = Revision(*revision);
            let content = |effect: &Effect<'static>| match effect {
                Effect::Put { key: put, value, content_type, expires_at_ms } if put == key => Some(Ok(Entry {
                    value: value.clone(),
                    collection: None,
                    content_type: content_type.clone(),
                    expiry: expires_at_ms.map(Expiry::Wall),
                    revision,
                })),
                Effect::Delete { key: deleted, reason } if deleted == key => Some(Err(*reason)),
                _ => None,
            };
            let contents: Vec<_> = commit.effects.iter().filter_map(content).collect();
            contents.into_iter().map(move |content| Version { revision, time_ms: commit.time_ms, content })
        })
    }

    /// Returns the revision of the newest deletion that is no longer retained.
    fn forgotten(&self, depth: Depth) -> u64 {
        let is_deletion = |effect: &&Effect<'_>| matches!(effect, Effect::Delete { .. });
        let deletions: Vec<u64> = self
            .commits
            .iter()
            .flat_map(|(revision, commit)| commit.effects.iter().filter(is_deletion).map(|_| *revision))
            .collect();
        deletions.len().checked_sub(depth.deletions + 1).map_or(0, |at| deletions[at])
    }

    /// Returns the revision of the most recent clear.
    fn cleared(&self, newest: Revision) -> u64 {
        let clears = self
            .commits
            .range(..=newest.0)
            .filter(|(_, commit)| commit.effects.contains(&Effect::Clear(kvd_types::Database::ZERO)));
        clears.map(|(revision, _)| *revision).max().unwrap_or(0)
    }

    /// Returns the versions of a key as of revision `newest`, newest first.
    pub fn history(&self, key: &Key<'_>, depth: Depth, newest: Revision) -> Vec<HistoryItem> {
        let item = |version: Version| HistoryItem {
            revision: version.revision,
            gone: version.content.as_ref().err().copied(),
            kind: None,
            size: version.content.as_ref().map_or(0, |entry| entry.value.len() as u64),
            time_ms: (version.time_ms > 0).then_some(version.time_ms),
        };
        self.kept(key, depth, newest).versions.into_iter().map(item).collect()
    }

    /// Returns the key's entry at `revision`, as seen by a reader at `newest`. Fails if that revision is in the future
    /// or is no longer retained.
    pub fn at(
        &self,
        key: &Key<'_>,
        revision: Revision,
        depth: Depth,
        newest: Revision,
    ) -> Result<Option<Entry>, Error> {
        if revision > newest {
            return Err(Error::FutureRevision { revision, newest });
        }

        let kept = self.kept(key, depth, newest);
        let is_passed_over = self.jumps.iter().any(|(from, to)| *from < revision.0 && revision.0 < *to);
        match kept.versions.iter().find(|version| version.revision <= revision) {
            _ if is_passed_over => Err(Error::VersionDropped { revision }),
            Some(version) => Ok(version.content.clone().ok()),
            None if kept.is_cut || revision.0 < kept.begin => Err(Error::VersionDropped { revision }),
            None => Ok(None),
        }
    }
}

impl HistoryModel {
    /// Returns whether the key's retained history is at the depth limit. In that case a store may be unable to prove
    /// that the key was absent before its oldest retained version.
    pub fn may_be_cut(&self, key: &Key<'_>, depth: Depth, newest: Revision) -> bool {
        self.kept(key, depth, newest).versions.len() > depth.older
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEEP: Depth = Depth { older: 2, deletions: 1 };

    fn key(name: &'static str) -> Key<'static> {
        Key::new(name.as_bytes()).unwrap()
    }

    fn put(name: &'static str) -> Effect<'static> {
        Effect::Put { key: key(name), value: name.into(), content_type: None, expires_at_ms: None }
    }

    fn delete(name: &'static str) -> Effect<'static> {
        Effect::Delete { key: key(name), reason: Reason::Asked }
    }

    fn revisions(chronicle: &HistoryModel, name: &'static str, newest: u64) -> Vec<u64> {
        let items = chronicle.history(&key(name), DEEP, Revision(newest));
        items.into_iter().map(|item| item.revision.0).collect()
    }

    #[test]
    fn model_tracks_dropped_versions_clears_and_skipped_revisions() {
        let mut model = HistoryModel::default();
        let history = [
            put("a"),
            put("a"),
            delete("a"),
            put("b"),
            put("a"),
            delete("b"),
            Effect::Clear(kvd_types::Database::ZERO),
            put("a"),
        ];
        let at = |model: &HistoryModel, name, revision, newest| {
            let found = model.at(&key(name), Revision(revision), DEEP, Revision(newest));
            found.map(|entry| entry.map(|entry| entry.revision.0))
        };
        let dropped = |revision| Err(Error::VersionDropped { revision: Revision(revision) });

        for (revision, effect) in (1..).zip(history) {
            model.commit(Revision(revision), 7, vec![effect]);
            match revision {
                3 => assert_eq!(revisions(&model, "a", 3), [3, 2, 1]),
                5 => {
                    assert_eq!(revisions(&model, "a", 5), [5, 3, 2], "the oldest version is dropped");
                    assert_eq!((at(&model, "a", 4, 5), at(&model, "a", 1, 5)), (Ok(None), dropped(1)));
                    assert_eq!(at(&model, "b", 3, 5), Ok(None));
                }
                6 => {
                    assert_eq!(revisions(&model, "a", 6), [5], "the deletion at revision 3 is dropped");
                    assert_eq!((at(&model, "a", 2, 6), at(&model, "a", 4, 6)), (dropped(2), Ok(None)));
                    assert_eq!(at(&model, "b", 1, 6), dropped(1));
                }
                _ => {}
            }
        }

        assert_eq!(revisions(&model, "a", 8), [8]);
        assert_eq!((at(&model, "a", 6, 8), at(&model, "a", 7, 8)), (dropped(6), Ok(None)));
        assert_eq!(at(&model, "a", 8, 8), Ok(Some(8)));
        let future = Error::FutureRevision { revision: Revision(9), newest: Revision(8) };
        assert_eq!(at(&model, "a", 9, 8), Err(future));

        model.resume(Revision(7), Revision(20));
        assert_eq!(revisions(&model, "a", 20), [0u64; 0]);
        assert_eq!((at(&model, "a", 8, 20), at(&model, "a", 20, 20)), (dropped(8), Ok(None)));
    }
}
