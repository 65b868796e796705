//! Checks durability after a crash. `Oracle` records all attempted and acknowledged commits and verifies that the
//! recovered state is an allowed prefix of them. `Replica` is a minimal store that implements journal replay.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvd_journal::{Entry, Error, Group, Load, ReplayProgress, Snapshot};
use kvd_types::{ContentType, Effect, Epoch, Revision, delta};

/// The current entry of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    pub revision: Revision,
    pub value: Bytes,
    pub content_type: Option<ContentType>,
    /// The expiry deadline, in milliseconds.
    pub expires_at_ms: Option<u64>,
}

pub type State = BTreeMap<Vec<u8>, Version>;

/// A minimal store that is built by replaying the journal.
#[derive(Clone, Debug, Default)]
pub struct Replica {
    pub state: State,
}

/// Tracks which commits must survive a crash and which may survive it.
#[derive(Clone, Debug, Default)]
pub struct Oracle {
    /// The database contents when the database last resumed after a recovery. They are empty before the first recovery.
    base: State,
    /// The last revision found by each recovery since the store resumed.
    found: Vec<u64>,
    /// The commits attempted since the store resumed, excluding rejected ones.
    tried: BTreeMap<u64, Vec<Effect<'static>>>,
    /// The newest revision that was acknowledged as durable.
    acknowledged: u64,
    /// The highest revision ever assigned.
    assigned: u64,
}

impl Replica {
    /// Inserts an entry from a snapshot.
    pub fn load(&mut self, key: &[u8], version: Version) {
        self.state.insert(key.to_vec(), version);
    }

    /// Replays a commit. Each effect, including a clear, applies only to keys with an older revision.
    pub fn apply(&mut self, revision: Revision, effects: &[Effect<'_>]) {
        for effect in effects {
            match effect {
                Effect::Clear(_) => self.state.retain(|_, version| version.revision > revision),
                Effect::Put { key, .. } | Effect::Delete { key, .. } => {
                    if self.state.get(key.as_bytes()).is_none_or(|version| version.revision < revision) {
                        apply(&mut self.state, revision, effect);
                    }
                }
                // In a snapshot's tail, the key can already be newer or deleted.
                Effect::Delta { key, base, edits, expires_at_ms } => {
                    if let Some(version) =
                        self.state.get_mut(key.as_bytes()).filter(|version| version.revision == *base)
                    {
                        version.value = delta::apply(&version.value, edits).expect("the edits fit their base");
                        version.expires_at_ms = *expires_at_ms;
                        version.revision = revision;
                    }
                }
                Effect::Patch { .. } => unreachable!("these tests use only strings"),
            }
        }
    }
}

impl Load for Replica {
    fn begin(&mut self, _epoch: Epoch, snapshot: Option<&Snapshot>) -> Result<(), Error> {
        self.state.clear();
        let Some(snapshot) = snapshot else { return Ok(()) };
        for index in 0..snapshot.chunks_count() {
            for entry in snapshot.chunk(index)?.entries() {
                let Entry { key, value, content_type, expires_at_ms, revision } = entry?;
                self.load(key.as_bytes(), Version { revision, value, content_type, expires_at_ms });
            }
        }
        Ok(())
    }

    fn group(&mut self, group: Group, _replayed: ReplayProgress) -> Result<(), Error> {
        group.commits(&mut |commit| {
            self.apply(commit.revision, &commit.effects);
            Ok(())
        })
    }
}

impl Oracle {
    /// Records that a commit was assigned a revision, after which it may survive a crash. Panics if the revision is
    /// reused.
    pub fn tried(&mut self, revision: Revision, effects: Vec<Effect<'static>>) {
        assert!(revision.0 > self.assigned, "revision {revision} is given twice, {} was given already", self.assigned);
        self.assigned = revision.0;
        self.tried.insert(revision.0, effects);
    }

    /// Records that all commits up to this revision must survive a crash.
    pub fn acknowledged(&mut self, revision: Revision) {
        self.acknowledged = self.acknowledged.max(revision.0);
    }

    /// Returns the newest revision that must survive a crash.
    pub fn promised(&self) -> Revision {
        Revision(self.acknowledged)
    }

    /// Checks the recovered state, whose newest revision is `last`. Until the store resumes, another crash may still
    /// recover more or fewer commits.
    pub fn recovered(&mut self, last: Revision, found: &State) -> Result<(), String> {
        if last.0 < self.acknowledged {
            return Err(format!("the newest revision is {last}, but {} was acknowledged", self.acknowledged));
        }

        // A revision that was never assigned comes from a restart that was interrupted by a crash. The state must then
        // match an earlier recovery.
        let ends = if last.0 > self.assigned { self.found.clone() } else { vec![last.0] };
        let mut error = format!("revision {last} was never given");
        for end in ends {
            match difference(&self.state_at(end), found) {
                None => {
                    self.found.push(end);
                    return Ok(());
                }
                Some(difference) => error = format!("at revision {end} {difference}"),
            }
        }
        Err(error)
    }

    /// Records that the store resumed after revision `last`, which makes the recovered state durable. Fails if a later
    /// revision was already assigned. Must follow a call to `recovered`.
    pub fn resumed(&mut self, last: Revision) -> Result<(), String> {
        if last.0 < self.assigned {
            return Err(format!("revisions go on after {last}, but {} was given already", self.assigned));
        }

        self.base = self.state_at(*self.found.last().expect("a store recovers before it resumes"));
        self.tried.clear();
        self.found.clear();
        self.assigned = last.0;
        self.acknowledged = last.0;
        Ok(())
    }

    fn state_at(&self, end: u64) -> State {
        let mut state = self.base.clone();
        for (revision, effects) in self.tried.range(..=end) {
            for effect in effects.iter() {
                apply(&mut state, Revision(*revision), effect);
            }
        }
        state
    }
}

/// Applies an effect unconditionally. The caller must apply effects in revision order.
fn apply(state: &mut State, revision: Revision, effect: &Effect<'_>) {
    match effect {
        Effect::Put { key, value, content_type, expires_at_ms } => {
            let value = value.clone();
            let content_type = content_type.clone();
            let expires_at_ms = *expires_at_ms;
            state.insert(key.as_bytes().to_vec(), Version { revision, value, content_type, expires_at_ms });
        }
        Effect::Delete { key, .. } => {
            state.remove(key.as_bytes());
        }
        Effect::Clear(_) => state.clear(),
        Effect::Patch { .. } | Effect::Delta { .. } => unreachable!("these tests write only whole strings"),
    }
}

fn difference(expected: &State, found: &State) -> Option<String> {
    let keys = expected.keys().chain(found.keys());
    let key = keys.into_iter().find(|key| expected.get(*key) != found.get(*key))?;
    let describe = |state: &State| {
        state.get(key).map_or("absent".to_owned(), |version| {
            format!("revision {}, {} bytes, expires {:?}", version.revision, version.value.len(), version.expires_at_ms)
        })
    };
    Some(format!(
        "key {:?} is {}, and should be {}",
        key.escape_ascii().to_string(),
        describe(found),
        describe(expected)
    ))
}

#[cfg(test)]
mod tests {
    use kvd_types::{Key, Reason};

    use super::*;

    fn put(key: &'static str, value: &'static str) -> Effect<'static> {
        let key = Key::new(key.as_bytes()).unwrap();
        Effect::Put { key, value: value.into(), content_type: None, expires_at_ms: None }
    }

    fn delete(key: &'static str) -> Effect<'static> {
        Effect::Delete { key: Key::new(key.as_bytes()).unwrap(), reason: Reason::Asked }
    }

    fn state_of(batches: &[(u64, Effect<'static>)]) -> State {
        let mut replica = Replica::default();
        for (revision, effect) in batches.iter() {
            replica.apply(Revision(*revision), std::slice::from_ref(effect));
        }
        replica.state
    }

    #[test]
    fn replay_does_not_overwrite_newer_entries() {
        let newer = |key| (9, put(key, "new"));
        assert_eq!(state_of(&[newer("a"), (5, put("a", "old"))]), state_of(&[newer("a")]));
        assert_eq!(state_of(&[newer("a"), (5, delete("a"))]), state_of(&[newer("a")]));
        assert_eq!(
            state_of(&[newer("a"), (3, put("b", "old")), (5, Effect::Clear(kvd_types::Database::ZERO))]),
            state_of(&[newer("a")])
        );
    }

    #[test]
    fn oracle_accepts_any_prefix_with_all_acknowledged_commits() {
        let history = [put("a", "1"), put("b", "2"), delete("a")];
        for kept in 0..=3 {
            let mut oracle = Oracle::default();
            for (index, effect) in history.iter().enumerate() {
                oracle.tried(Revision(index as u64 + 1), vec![effect.clone()]);
            }
            oracle.acknowledged(Revision(1));

            let numbered: Vec<_> = (1..).zip(history[..kept].iter().cloned()).collect();
            let found = oracle.recovered(Revision(kept as u64), &state_of(&numbered));
            assert_eq!(found.is_ok(), kept >= 1, "{found:?}");
        }
    }

    #[test]
    fn oracle_detects_gaps_and_resurrected_commits() {
        let mut oracle = Oracle::default();
        oracle.tried(Revision(1), vec![put("a", "1")]);
        oracle.tried(Revision(2), vec![put("b", "2")]);
        assert!(oracle.clone().recovered(Revision(2), &state_of(&[(2, put("b", "2"))])).is_err());
        oracle.recovered(Revision(1), &state_of(&[(1, put("a", "1"))])).unwrap();
        assert!(oracle.clone().resumed(Revision(1)).is_err(), "revision 2 was given");
        oracle.resumed(Revision(10)).unwrap();
        let both = state_of(&[(1, put("a", "1")), (2, put("b", "2"))]);
        assert!(oracle.recovered(Revision(10), &both).is_err(), "a lost commit must not reappear");
    }
}
