//! Works on the directory of a stopped member. This file reads it without changing it: to check it, or to save its data as a
//! standalone store.
//!
//! | Module | Contents |
//! |---|---|
//! | `bootstrap` | Creates a cluster from a standalone store or a surviving member |
//! | `past` | Rebuilds a past state |

pub(crate) mod bootstrap;
pub(crate) mod past;

use std::io;
use std::sync::Arc;

use kvd_engine::{Config, Engine, Worker};
use kvd_journal::{Checked, Disk, EntryCommit, Error, Group, Load, LogEntry, ReplayProgress, Salvaged, Snapshot};
use kvd_types::{Effect, Epoch, Revision};

use crate::protocol::control::{ClusterMetadata, ControlEntry, HardState, from_bytes};
use crate::protocol::halt::Halt;
use crate::protocol::libraries::apply_changes;
use crate::protocol::replicated::ReplicatedEntries;

/// The result of [`check`] for a member's directory.
#[non_exhaustive]
pub struct CheckedMember {
    /// The state of the member's files. Its revision fields are Raft log indexes.
    pub files: Checked,
    /// The member's ID.
    pub id: u64,
    /// The newest revision in its log, which may not be committed.
    pub revision: Revision,
    /// The number of partitions, if the member is a node of a partitioned store.
    pub partitions: Option<usize>,
    /// Why the member has left Raft, if it has.
    pub halt: Option<Halt>,
}

/// The result of [`salvage`].
#[non_exhaustive]
pub struct SalvagedMember {
    /// The damage, and the last revision that was saved.
    pub files: Salvaged,
    /// The number of keys.
    pub keys: u64,
    /// The cluster's replicated entries. The new store does not have them.
    pub entries: ReplicatedEntries,
}

/// Selects the commits of a log that take effect, like `LogApplier::apply_batch`. A batch from another leadership period or
/// with a revision gap is skipped.
#[derive(Default)]
pub(crate) struct Replay {
    pub(crate) metadata: ClusterMetadata,
    /// The newest revision. Unknown without a member's snapshot, until the first batch of commits.
    pub(crate) revision: Option<Revision>,
}

impl Replay {
    pub(crate) fn after(snapshot: Option<&Snapshot>) -> Result<Replay, Error> {
        let Some(shared) = snapshot.and_then(Snapshot::shared) else { return Ok(Replay::default()) };
        Ok(Replay {
            metadata: ClusterMetadata::from_bytes(&shared.note).map_err(unreadable)?,
            revision: Some(shared.revision),
        })
    }

    pub(crate) fn commits(&mut self, entry: &LogEntry) -> Result<Vec<EntryCommit>, Error> {
        match ControlEntry::of(&entry.encoded).map_err(unreadable)? {
            ControlEntry::StartLeadership(..) => self.metadata.leadership_id = entry.index.0,
            ControlEntry::ChangeEntries(changes) => apply_changes(&mut self.metadata.entries, changes),
            ControlEntry::Round(batch) | ControlEntry::MarkedBatch(batch, _)
                if batch.leadership_id == self.metadata.leadership_id
                    && self.revision.is_none_or(|last| batch.first == last.0 + 1) =>
            {
                self.revision = Some(Revision(batch.last));
                self.metadata.now_ms = batch.now_ms;
                self.metadata.until_ms = batch.until_ms;
                return Ok(entry.encoded.commits());
            }
            _ => {}
        }
        Ok(Vec::new())
    }
}

pub(crate) fn unreadable(error: io::Error) -> Error {
    Error::Damaged { file: "the log".to_owned(), offset: 0, what: error.to_string() }
}

/// A loader that decodes everything that startup would read, and forwards it to `target`.
struct Checking<'a> {
    target: &'a mut dyn Load,
    replay: Replay,
}

impl Load for Checking<'_> {
    fn begin(&mut self, epoch: Epoch, snapshot: Option<&Snapshot>) -> Result<(), Error> {
        self.replay = Replay::after(snapshot)?;
        self.target.begin(epoch, snapshot)
    }

    fn group(&mut self, group: Group, replayed: ReplayProgress) -> Result<(), Error> {
        // Skip the groups in the snapshot's tail, for which `bytes_total` is 0. The snapshot's metadata already
        // accounts for them.
        if replayed.bytes_total > 0 && self.replay.revision.is_some() {
            group.entries(&mut |entry| self.replay.commits(&entry).map(drop))?;
        }
        self.target.group(group, replayed)
    }
}

/// Checks that a member could start from its directory. `target` receives the snapshot and the log.
///
/// Fails if the directory is damaged, in use or unreadable, and with [`Error::NoMember`] if it has no usable member
/// snapshot.
pub fn check(disk: Arc<dyn Disk>, target: &mut dyn Load) -> Result<CheckedMember, Error> {
    let location = disk.location();
    let mut checking = Checking { target, replay: Replay::default() };
    let files = kvd_journal::check_member(disk, &mut checking)?;
    let (Some(revision), Some(state)) = (checking.replay.revision, &files.hard_state) else {
        return Err(Error::NoMember { location });
    };

    let HardState { id, halt, .. } = from_bytes(state).map_err(unreadable)?;
    let partitions = checking.replay.metadata.layout.map(|layout| layout.placement.len());
    Ok(CheckedMember { files, id, revision, partitions, halt })
}

/// A store that is being rebuilt in memory.
pub(crate) struct Rebuilt {
    pub(crate) engine: Engine,
    pub(crate) worker: Worker,
    replay: Replay,
}

impl Rebuilt {
    pub(crate) fn new(config: Config, snapshot: Option<&Snapshot>) -> Result<Rebuilt, Error> {
        let engine = Engine::from_snapshot(config, snapshot)?;
        Ok(Rebuilt { worker: engine.worker(), engine, replay: Replay::after(snapshot)? })
    }

    fn add(&mut self, group: &Group) -> Result<(), Error> {
        // The first member may still have the commits from its time as a standalone server.
        if group.term() == 0 {
            return group.commits(&mut |commit| self.apply(commit.revision, &commit.effects));
        }
        group.entries(&mut |entry| {
            self.replay.commits(&entry)?.iter().try_for_each(|commit| self.apply(commit.revision, &commit.effects))
        })
    }

    pub(crate) fn apply(&mut self, revision: Revision, effects: &[Effect<'_>]) -> Result<(), Error> {
        self.engine.skip_revisions_through(Revision(revision.0 - 1));
        let applied = self.engine.apply(&mut self.worker, revision, effects);
        applied.map_err(|error| unreadable(io::Error::other(error)))
    }
}

/// Saves the keys of a member as a standalone store in the empty directory `to`: the newest intact snapshot, and the
/// log after it up to the first damage. That includes entries that were never committed. The store gets a new `epoch`
/// and no member ID, so it cannot take part in the old cluster.
///
/// Fails if no data is intact, a directory is in use, or `to` runs out of disk space. A failed salvage leaves `to`
/// empty.
pub fn salvage(
    from: &dyn Disk,
    to: &Arc<dyn Disk>,
    config: Config,
    entropy: u64,
    now_ms: u64,
) -> Result<SalvagedMember, Error> {
    let epoch = config.epoch;
    let begin = |snapshot: Option<&Snapshot>| Rebuilt::new(config, snapshot);
    let (rebuilt, files) = kvd_journal::read_member(from, begin, |rebuilt, group| rebuilt.add(&group))?;

    let Rebuilt { engine, mut worker, replay } = rebuilt;
    let last = engine.last();
    let keys = engine.stats().totals.keys;
    kvd_journal::create_store(to, (epoch, entropy), (last, now_ms), |writer| engine.copy_keys(&mut worker, writer))?;
    Ok(SalvagedMember { files: Salvaged { last, ..files }, keys, entries: replay.metadata.entries })
}
