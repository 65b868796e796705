//! Collects the changes of all primaries, from their replication streams or else from their keyspace notifications.

use std::collections::BTreeSet;
use std::time::Duration;

use super::changes::Change;
use super::primaries::Primaries;
use super::replication::{self, Position, Replication};
use super::snapshot::SnapshotReader;
use super::{history, notifications};
use crate::run::mirror::Stopped;
use crate::run::mirror::records::Name;
use crate::run::mirror::spool::Spool;
use crate::run::mirror::target::{History, State};

/// The stored position of a mirror that has copied all keys of a source without PSYNC.
const SCANNED: &str = "scanned";

/// How long one of several queues is waited for.
const SHARED_TIMEOUT: Duration = Duration::from_millis(1);

pub(super) struct Feeds {
    queues: Vec<Spool<Option<Position>>>,
    /// The position in each primary's replication stream. It is empty if the changes are only hints.
    positions: Vec<Position>,
}

/// The data that the target needs before the queued changes apply to it.
pub(super) enum Start {
    Nothing,
    /// The keys in this snapshot.
    Snapshot(SnapshotReader),
    /// The current value of every key.
    AllKeys,
}

/// The next changes of all primaries.
#[derive(Default)]
pub(super) struct Changes {
    pub(super) names: BTreeSet<Name>,
    pub(super) flushed: BTreeSet<u8>,
    pub(super) replaced: BTreeSet<u8>,
    /// Whether more changes are queued.
    pub(super) has_more: bool,
    /// The position after the changes, for each queue whose position has changed.
    positions: Vec<(usize, Position)>,
}

impl Feeds {
    /// Starts to queue the changes after the position in `state`, as far as the source still has them.
    pub(super) async fn start(source: &Primaries, state: &State) -> Result<(Feeds, Start), Stopped> {
        if replication::has_positions(source).await?
            && let Some(started) = Feeds::replicate(source, &Position::parse_all(state)).await?
        {
            return Ok(started);
        }

        let mut queues = Vec::new();
        for node in &source.nodes {
            queues.extend(notifications::start(&node.address).await?);
        }
        let start = if state.position.is_some() { Start::Nothing } else { Start::AllKeys };
        Ok((Feeds { queues, positions: Vec::new() }, start))
    }

    /// Returns `None` if a primary refuses replication.
    async fn replicate(source: &Primaries, stored: &[Position]) -> Result<Option<(Feeds, Start)>, Stopped> {
        // Keys can move between the snapshots of a cluster's primaries, so those are read key by key.
        let wants_snapshot = !source.is_cluster() && !source.has_hash_templates();

        let starting = source.nodes.iter().map(|node| {
            let resume_from = stored.iter().find(|position| history::has_id(&node.info, &position.id));
            replication::start(&node.address, resume_from, wants_snapshot)
        });
        let streams = futures_util::future::try_join_all(starting).await?;
        let Some(streams) = streams.into_iter().collect::<Option<Vec<_>>>() else { return Ok(None) };

        let mut feeds = Feeds { queues: Vec::new(), positions: Vec::new() };
        let mut start = if stored.len() == streams.len() { Start::Nothing } else { Start::AllKeys };
        for Replication { position, snapshot, changes } in streams {
            // The mirror reads keys ahead of its position, so the target can have writes that a promoted replica lacks.
            let has_new_history = !stored.iter().any(|stored| stored.id == position.id);
            match snapshot {
                Some(snapshot) if wants_snapshot => start = Start::Snapshot(snapshot),
                Some(_) => start = Start::AllKeys,
                None if has_new_history => start = Start::AllKeys,
                None => {}
            }

            feeds.queues.push(changes);
            feeds.positions.push(position);
        }
        Ok(Some((feeds, start)))
    }

    /// Returns whether every change of the source arrives here.
    pub(super) fn are_complete(&self) -> bool {
        !self.positions.is_empty()
    }

    /// Returns whether the streams belong to these histories.
    pub(super) fn belong_to(&self, histories: &[History]) -> bool {
        self.positions.iter().zip(histories).all(|(position, history)| *position.id == history.replication_id)
    }

    /// Returns the bytes of the streams that precede the ends of `histories`, and have not been applied.
    pub(super) fn bytes_behind(&self, histories: &[History]) -> u64 {
        self.positions.iter().zip(histories).map(|(position, end)| end.offset.saturating_sub(position.offset)).sum()
    }

    pub(super) fn stored_position(&self) -> String {
        let positions: Vec<String> = self.positions.iter().map(Position::to_string).collect();
        if self.are_complete() { positions.join(",") } else { SCANNED.to_owned() }
    }

    /// Takes the next changes, which are empty if none arrive within `timeout`.
    pub(super) async fn take(&self, timeout: Duration) -> Result<Changes, Stopped> {
        let timeout = if self.queues.len() > 1 { timeout.min(SHARED_TIMEOUT) } else { timeout };

        let mut changes = Changes::default();
        for (index, queue) in self.queues.iter().enumerate() {
            let batch = queue.take(timeout).await?.expect("a queue of changes ends only with an error");
            for line in batch.text.lines() {
                match Change::parse(line).expect("the queue has only the lines of changes") {
                    Change::Key(name) => changes.names.insert(name),
                    Change::Flushed(db) => changes.flushed.insert(db),
                    Change::Replaced(db) => changes.replaced.insert(db),
                };
            }
            changes.has_more |= !batch.is_last;
            changes.positions.extend(batch.position.flatten().map(|position| (index, position)));
        }
        Ok(changes)
    }

    /// Moves the positions past changes that have been applied.
    pub(super) fn advance(&mut self, applied: Changes) {
        for (index, position) in applied.positions {
            self.positions[index] = position;
        }
    }
}
