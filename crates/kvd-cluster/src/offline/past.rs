//! Rebuilds a past state of a standalone store or a member from its directory, while a server may be using it.
//!
//! The newest snapshot before the target is loaded, and the commits after it are replayed up to the target. A member's
//! log entries count only up to the commit index in its hard state.

use std::ops::ControlFlow;

use kvd_engine::{Config, Engine};
use kvd_journal::{Archive, Disk, Error, Snapshot};
use kvd_types::{Effect, Now, Revision};

use crate::clock::proposed_ms;
use crate::offline::{Rebuilt, Replay, unreadable};
use crate::protocol::control::{HardState, from_bytes};

/// The number of replayed commits between two runs of the engine's maintenance, which frees removed collections.
const MAINTENANCE_COMMITS: u64 = 1 << 16;

/// A point in a store's past.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moment {
    pub revision: Revision,
    /// The time in ms since the Unix epoch.
    pub time_ms: u64,
}

/// The last commit to include in a rebuilt state.
#[derive(Clone, Copy, Debug)]
pub enum RewindTarget {
    /// A time in ms since the Unix epoch.
    Time(u64),
    Revision(Revision),
}

impl RewindTarget {
    fn includes(self, moment: Moment) -> bool {
        match self {
            RewindTarget::Time(time_ms) => moment.time_ms <= time_ms,
            RewindTarget::Revision(revision) => moment.revision <= revision,
        }
    }
}

/// The result of [`Past::rewind`].
pub enum Rewound {
    /// The store at the target, and its last commit.
    Store(Engine, Moment),
    /// The files begin at this moment, which is after the target.
    BeginsAt(Moment),
    /// The files end at this moment, which is before the target revision.
    EndsAt(Moment),
    /// The log continues towards the target after this moment, but is not known to be committed.
    CommittedThrough(Moment),
}

/// The past of one store.
pub struct Past {
    archive: Archive,
    /// The states from which replay can start, oldest first: a snapshot's index in the archive, or `None` for the empty
    /// store. There is at least one.
    starts: Vec<(Option<usize>, Moment)>,
    /// A member's commit index, or `None` for a standalone store.
    committed: Option<u64>,
    partitions: Option<usize>,
}

/// A callback that receives each commit, and whether it is known to be committed.
type Visit<'a> = dyn FnMut(Moment, &[Effect<'_>], bool) -> Result<ControlFlow<()>, Error> + 'a;

impl Past {
    /// Opens all files of a directory. Fails if no state can be rebuilt from them.
    pub fn open(disk: &dyn Disk) -> Result<Past, Error> {
        let mut archive = Archive::open(disk)?;
        let mut starts = Vec::new();
        let mut committed = None;
        let mut partitions = None;
        if archive.is_replicated() {
            let state = archive.hard_state()?.map(|state| from_bytes::<HardState>(&state));
            let state = state.transpose().map_err(unreadable)?;
            committed = Some(state.and_then(|state| state.committed).map_or(0, |position| position.index));
        } else if let Some(time_ms) = archive.created_ms()? {
            starts.push((None, Moment { revision: Revision(0), time_ms }));
        }

        for (index, snapshot) in archive.snapshots.iter().enumerate() {
            let Replay { metadata, revision } = Replay::after(Some(snapshot))?;
            // Skip the snapshots from a member's time as a standalone server, because they have no cluster metadata.
            if committed.is_none() || revision.is_some() {
                let time_ms = snapshot.now_ms().max(proposed_ms(metadata.now_ms, metadata.until_ms));
                starts.push((Some(index), Moment { revision: revision.unwrap_or(snapshot.revision()), time_ms }));
                partitions = metadata.layout.map(|layout| layout.placement.len());
            }
        }

        if starts.is_empty() {
            let file = format!("a usable snapshot in {}", disk.location());
            return Err(Error::Missing { file, what: "the journal alone cannot be replayed".to_owned() });
        }
        Ok(Past { archive, starts, committed, partitions })
    }

    /// Returns the number of partitions, if the directory is that of a node. Its keys are then in the replicas.
    pub fn partitions(&self) -> Option<usize> {
        self.partitions
    }

    /// Returns the files that were left out because they are damaged, each with a description.
    pub fn damaged(&self) -> &[(String, String)] {
        &self.archive.damaged
    }

    /// Returns the first moment that the files describe. It can be rebuilt, unless the log has a gap after it.
    pub fn oldest(&self) -> Moment {
        self.starts[0].1
    }

    /// Calls `visit` for each committed change, and returns the first and the last moment that can be rebuilt. If the
    /// log has a gap, the range starts after it, but `visit` has also received the changes before it.
    pub fn scan(&mut self, visit: &mut dyn FnMut(Moment, &[Effect<'_>])) -> Result<(Moment, Moment), Error> {
        let mut start = self.starts[0];
        loop {
            let mut last = start.1;
            let read = self.commits(start.0, &mut |moment, effects, is_committed| {
                if !is_committed {
                    return Ok(ControlFlow::Break(()));
                }
                last = moment;
                visit(moment, effects);
                Ok(ControlFlow::Continue(()))
            });
            match read {
                Ok(_) => return Ok((start.1, last)),
                Err(error) => start = self.start_after_gap(error)?,
            }
        }
    }

    /// Rebuilds the store at `target`. Its clock is set to that time, so it hides the keys that had expired by then.
    pub fn rewind(
        &mut self,
        target: RewindTarget,
        config: Config,
        progress: &mut dyn FnMut(Moment),
    ) -> Result<Rewound, Error> {
        let Some((start, mut last)) = self.starts.iter().copied().rfind(|(_, moment)| target.includes(*moment)) else {
            return Ok(Rewound::BeginsAt(self.starts[0].1));
        };

        let mut store = Rebuilt::new(config, self.snapshot(start))?;
        let mut is_proven = true;
        let read = self.commits(start, &mut |moment, effects, is_committed| {
            if !target.includes(moment) {
                return Ok(ControlFlow::Break(()));
            }
            if !is_committed {
                is_proven = false;
                return Ok(ControlFlow::Break(()));
            }
            store.apply(moment.revision, effects)?;
            if moment.revision.0.is_multiple_of(MAINTENANCE_COMMITS) {
                store.engine.maintain(&mut store.worker);
            }
            last = moment;
            progress(moment);
            Ok(ControlFlow::Continue(()))
        });

        let reached = match read {
            Ok(reached) => reached.max(last.revision),
            Err(error) => return Ok(Rewound::BeginsAt(self.start_after_gap(error)?.1)),
        };
        let time_ms = match target {
            _ if !is_proven => return Ok(Rewound::CommittedThrough(last)),
            RewindTarget::Revision(revision) if revision > reached => return Ok(Rewound::EndsAt(last)),
            RewindTarget::Revision(_) => last.time_ms,
            RewindTarget::Time(time_ms) => time_ms,
        };
        store.engine.tick_to(Now::at(time_ms));
        Ok(Rewound::Store(store.engine, last))
    }

    fn snapshot(&self, start: Option<usize>) -> Option<&Snapshot> {
        start.map(|index| &self.archive.snapshots[index])
    }

    /// Returns the first start after the gap that `error` reports. Any other error is passed on.
    fn start_after_gap(&self, error: Error) -> Result<(Option<usize>, Moment), Error> {
        let Error::Gone { begins, .. } = error else { return Err(error) };
        let is_after = |start: Option<usize>| self.snapshot(start).is_some_and(|found| found.revision() >= begins);
        self.starts.iter().copied().find(|(start, _)| is_after(*start)).ok_or(error)
    }

    /// Calls `visit` for each commit after a start, until it breaks. Returns the last revision that was read, which
    /// includes the revisions that a standalone server skipped after a crash.
    fn commits(&mut self, start: Option<usize>, visit: &mut Visit<'_>) -> Result<Revision, Error> {
        let snapshot = self.snapshot(start);
        let committed = self.committed;
        let mut replay = Replay::after(snapshot)?;
        let after = snapshot.map_or(Revision(0), Snapshot::revision);
        let mut flow = ControlFlow::Continue(());

        let last = self.archive.groups(after, &mut |written_ms, group| {
            let mut visit_commit = |revision, time_ms, effects: &[Effect<'_>], is_committed| {
                if flow.is_continue() {
                    flow = visit(Moment { revision, time_ms }, effects, is_committed)?;
                }
                Ok(())
            };
            match committed {
                None => {
                    group.commits(&mut |commit| visit_commit(commit.revision, written_ms, &commit.effects, true))?
                }
                Some(committed) => group.entries(&mut |entry| {
                    let commits = replay.commits(&entry)?;
                    let time_ms = proposed_ms(replay.metadata.now_ms, replay.metadata.until_ms);
                    let is_committed = entry.index.0 <= committed;
                    commits
                        .iter()
                        .try_for_each(|commit| visit_commit(commit.revision, time_ms, &commit.effects, is_committed))
                })?,
            }
            Ok(flow)
        })?;
        Ok(if committed.is_some() { replay.revision.unwrap_or_default() } else { last })
    }
}
