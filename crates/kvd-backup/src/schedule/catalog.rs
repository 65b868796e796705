//! Finds a store's newest backups. A manifest never changes, so each one is read only once.

use std::collections::BTreeMap;
use std::time::SystemTime;

use crate::{Error, Id, Repository, State};

/// The part of a manifest that the schedule needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Summary {
    pub(super) start: SystemTime,
    pub(super) keys: u64,
    store: String,
}

/// The manifests that have been read. `None` stands for an unreadable one.
#[derive(Default)]
pub(super) struct Catalog(BTreeMap<Id, Option<Summary>>);

impl Catalog {
    /// Returns up to `count` complete backups of a store, newest first. A backup that is dated in the future is ignored, because
    /// it would suspend the schedule.
    pub(super) fn newest(&mut self, repository: &Repository, store: &str, count: usize) -> Result<Vec<Summary>, Error> {
        let ids = repository.ids()?;
        self.0.retain(|id, _| ids.contains(id));

        let now = SystemTime::now();
        let mut newest = Vec::new();
        for id in ids.iter().rev().filter(|id| !id.is_in_future(now)) {
            newest.extend(self.summary(repository, id)?.filter(|summary| summary.store == store));
            if newest.len() == count {
                break;
            }
        }
        Ok(newest)
    }

    fn summary(&mut self, repository: &Repository, id: &Id) -> Result<Option<Summary>, Error> {
        if let Some(cached) = self.0.get(id) {
            return Ok(cached.clone());
        }

        let summary = match repository.state(id)? {
            State::Incomplete => return Ok(None),
            State::Unreadable(_) => None,
            State::Complete(manifest) => {
                Some(Summary { start: id.time(), keys: manifest.keys, store: manifest.origin.store })
            }
        };
        self.0.insert(id.clone(), summary.clone());
        Ok(summary)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::Duration;

    use kvd_rest::functions::Libraries;

    use super::*;
    use crate::manifest::MANIFEST;
    use crate::{Manifest, Origin};

    #[test]
    fn other_stores_incomplete_backups_and_future_dates_are_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let hour =
            |number: u64| SystemTime::now() - Duration::from_secs(5 * 3_600) + Duration::from_secs(number * 3_600);

        for (number, store) in [(1, Some("a")), (2, Some("a")), (3, Some("b")), (4, None), (9, Some("a"))] {
            let id = Id::new(hour(number));
            let path = directory.path().join(id.to_string());
            fs::create_dir(&path).unwrap();
            if let Some(store) = store {
                let origin =
                    Origin { store: store.to_owned(), revision: number, tokens: None, libraries: Libraries::default() };
                let manifest = Manifest { id, origin, keys: number, parts: Vec::new() };
                fs::write(path.join(MANIFEST), manifest.encode()).unwrap();
            }
        }

        let repository = Repository::open(directory.path(), &|_| None).unwrap();
        let mut catalog = Catalog::default();
        let mut keys = |store, count| {
            let newest = catalog.newest(&repository, store, count).unwrap();
            newest.iter().map(|summary| summary.keys).collect::<Vec<_>>()
        };
        assert_eq!(keys("a", 1), [2]);
        assert_eq!(keys("a", 3), [2, 1]);
        assert!(keys("c", 3).is_empty());
    }
}
