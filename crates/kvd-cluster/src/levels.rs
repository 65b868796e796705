//! What the members understand of each other: a new kind of entry is written only once all of them can read it, also those that
//! are gone for the moment. The leader has them agree on how far they have come.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tracing::warn;

use crate::helm::Helm;
use crate::note::{LEVEL, Note};
use crate::types::{Proposal, Raft};

/// How often the leader looks by itself.
const LOOK: Duration = Duration::from_secs(5);

/// What each member has said that has answered.
#[derive(Default)]
pub(crate) struct Levels(watch::Sender<BTreeMap<u64, u32>>);

impl Levels {
    pub(crate) fn note(&self, member: u64, level: u32) {
        self.0.send_if_modified(|levels| levels.insert(member, level) != Some(level));
    }

    pub(crate) fn of(&self, member: u64) -> Option<u32> {
        self.0.borrow().get(&member).copied()
    }

    /// Those of these members that have said that they understand less.
    fn below(&self, members: impl Iterator<Item = u64>, level: u32) -> Vec<u64> {
        members.filter(|member| self.of(*member).is_some_and(|its| its < level)).collect()
    }

    /// What all of these understand; 0 where one has not said it.
    fn of_all(&self, mut members: impl Iterator<Item = u64>) -> u32 {
        let levels = self.0.borrow();
        members.try_fold(LEVEL, |least, member| Some(least.min(*levels.get(&member)?))).unwrap_or(0)
    }
}

/// Has the members agree on more whenever this one leads and all others have come further. Ends with the member.
pub(crate) async fn agree(helm: Arc<Helm>, raft: Raft, levels: Arc<Levels>, own: u64) {
    let (mut reigns, mut said) = (helm.reigns(), levels.0.subscribe());
    let mut told = Vec::new();
    loop {
        let known = helm.known().1;
        let older = levels.below(known.members.ids(), known.level);
        if older != told && !older.is_empty() {
            warn!(
                ?older,
                "these members were put back on an older kvd, and may stop following: install this version there"
            );
        }
        told = older;
        let all = levels.of_all(known.members.ids().filter(|id| *id != own));
        if reigns.borrow_and_update().is_some() && all > known.level {
            for note in notes(all) {
                if let Err(error) = raft.client_write(Proposal::new(note.entry([]), None)).await {
                    // The next leader does it.
                    warn!("the members don't agree on what they understand: {error}");
                }
            }
        }
        let changed = tokio::select! {
            changed = reigns.changed() => changed.is_ok(),
            changed = said.changed() => changed.is_ok(),
            // Members may have left, or nobody has led for a moment.
            _ = tokio::time::timeout(LOOK, pending::<()>()) => true,
        };
        if !changed || helm.is_ending() {
            return;
        }
    }
}

#[cfg(not(feature = "next"))]
fn notes(level: u32) -> [Note; 1] {
    [Note::Level(level)]
}

#[cfg(feature = "next")]
fn notes(level: u32) -> Vec<Note> {
    let made_up = (level == LEVEL).then_some(Note::MadeUp);
    [Note::Level(level)].into_iter().chain(made_up).collect()
}

#[cfg(test)]
mod tests {
    use kvd_engine::{Config, Engine};
    use kvd_journal::{LogEntry, SharedState};
    use kvd_types::{Command, Database, Error, Key, Revision, Set};

    use super::*;
    use crate::entry::from_log;
    use crate::note::{DATABASES_LEVEL, Known};

    #[test]
    fn other_databases_take_writes_once_all_members_know_them() {
        let engine = Engine::open(Config::default());
        let shared = SharedState { revision: Revision(0), note: Known::default().to_bytes() };
        let helm = Helm::new(engine.clone(), Arc::default(), Revision(0), &shared, Known::default(), Box::new(|_| {}));
        let set = Command::Set(Set::new(Key::empty().in_database(Database::new(1).unwrap()), "v"));
        for level in 1..=DATABASES_LEVEL {
            assert_eq!(engine.execute(&mut engine.worker(), &set), Err(Error::OlderMember));
            let entry = LogEntry { index: Revision(level.into()), term: 1, encoded: Note::Level(level).entry([]) };
            helm.apply(&from_log(entry).unwrap()).unwrap();
        }
        engine.execute(&mut engine.worker(), &set).unwrap();
    }
}
