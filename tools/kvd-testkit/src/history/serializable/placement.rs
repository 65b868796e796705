//! Determines which version or absence each read observed, by assigning readers a position in the revision order. The
//! parent module describes the method.

use std::collections::HashMap;

use super::versions::{Absence, Observed, Versions};
use super::{Mode, Outcome, Record, Transaction, outcome, response};

/// The transaction that wrote the version that a read saw, and the transaction that overwrote that version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Seen {
    pub(super) key: u64,
    /// The transaction that wrote the version or deleted the key, or `None` for the initial state.
    pub(super) written_by: Option<usize>,
    /// The transaction that wrote the next version.
    pub(super) overwritten_by: Option<usize>,
}

/// Returns whether the transaction must appear in the serial order.
pub(super) fn takes_part(record: &Record<Transaction>, is_writer: bool) -> bool {
    let is_committed = is_writer || matches!(outcome(record), Outcome::Committed { .. });
    match record.operation.mode {
        Mode::Historic => false,
        Mode::Optimistic => is_committed,
        Mode::View | Mode::Update | Mode::OneShot => true,
    }
}

/// Returns the read dependencies of each transaction. They are empty for transactions outside the serial order.
pub(super) fn place(history: &[Record<Transaction>], versions: &Versions) -> Vec<Vec<Seen>> {
    let mut events = Vec::with_capacity(history.len() * 2);
    for (index, record) in history.iter().enumerate() {
        if takes_part(record, versions.is_writer(index)) {
            events.push((record.invoked, false, index));
            events.extend(response(record).map(|responded| (responded, true, index)));
        }
    }
    events.sort_unstable();

    let mut placement = Placement { history, versions, is_partial: is_partial(history, versions) };
    let mut seen = vec![Vec::new(); history.len()];
    let mut positions = vec![0; history.len()];
    let mut responded = 0;
    let mut processes: HashMap<u32, u64> = HashMap::new();
    for (_, is_response, index) in events {
        if is_response {
            responded = positions[index].max(responded);
            continue;
        }

        let process = processes.entry(history[index].process).or_default();
        (positions[index], seen[index]) = placement.place(index, responded.max(*process));
        if response(&history[index]).is_some() {
            *process = positions[index].max(*process);
        }
    }
    seen
}

/// Returns whether any read observed a version with an unknown revision. If so, positions are only lower bounds.
fn is_partial(history: &[Record<Transaction>], versions: &Versions) -> bool {
    history.iter().enumerate().any(|(reader, record)| {
        let mut hits = record.operation.reads.iter().filter_map(|&(key, found)| Some((key, found?.value)));
        hits.any(|(key, value)| matches!(versions.sight(reader, key, value), Observed::Unplaced(_)))
    })
}

struct Placement<'a> {
    history: &'a [Record<Transaction>],
    versions: &'a Versions,
    is_partial: bool,
}

impl<'a> Placement<'a> {
    /// Returns the transaction's position, which is at least `bound`, and its read dependencies.
    fn place(&mut self, reader: usize, bound: u64) -> (u64, Vec<Seen>) {
        let record = &self.history[reader];
        let mut seen = Vec::with_capacity(record.operation.reads.len());
        let mut absent: Vec<(u64, &'a [Absence])> = Vec::new();
        // The range of revisions in which all values that the transaction read were current.
        let mut begin = 0;
        let mut end = u64::MAX;
        for &(key, found) in &record.operation.reads {
            let chain = self.versions.chains().get(&key);
            match (found.map(|found| self.versions.sight(reader, key, found.value)), chain) {
                (Some(Observed::Placed(index)), Some(chain)) => {
                    let version = chain.versions[index];
                    let next = chain.versions.get(index + 1);
                    begin = version.revision.max(begin);
                    end = next.map_or(end, |next| next.revision.min(end));
                    let overwritten_by = next.map(|next| next.writer);
                    seen.push(Seen { key, written_by: Some(version.writer), overwritten_by });
                }
                (Some(Observed::Unplaced(writer)), _) => {
                    seen.push(Seen { key, written_by: Some(writer), overwritten_by: None });
                }
                (None, Some(chain)) if !chain.may_be_deleted(record) => absent.push((key, &chain.absences)),
                _ => {}
            }
        }

        // If the transaction's position in the revision order is known, it read the key as absent because of the last
        // deletion at or before that revision, or because the key had never been written.
        let fixed = match self.versions.revision(reader) {
            Some(revision) => Some(revision.saturating_sub(1)),
            None => record.operation.read_revision,
        };
        let lowest = fixed.unwrap_or(0).max(begin).max(bound);
        let position = if fixed.is_some() { None } else { lowest_common(lowest, end, &absent) };

        for (key, absences) in absent {
            let candidates = absences.iter().filter(|absence| absence.end > lowest && absence.begin < end);
            if self.is_partial && fixed.is_none() && candidates.count() > 1 {
                continue;
            }
            // If no position in the revision order explains the reads, every period in which the key was absent yields
            // a dependency cycle. Choose the latest period, which is what a stale read would see.
            let at = fixed.or(position).unwrap_or(lowest);
            let index = absences.partition_point(|absence| absence.begin <= at).saturating_sub(1);
            let Absence { deleted_by, written_by, .. } = absences[index];
            seen.push(Seen { key, written_by: deleted_by, overwritten_by: written_by });
        }

        let commit_revision = self.versions.revision(reader);
        (commit_revision.or(position).unwrap_or(lowest).max(bound), seen)
    }
}

/// Returns the lowest revision in `lowest..end` at which all the keys are absent.
fn lowest_common(lowest: u64, end: u64, absent: &[(u64, &[Absence])]) -> Option<u64> {
    let mut position = lowest;
    loop {
        let before = position;
        for (_, absences) in absent {
            let next = absences.get(absences.partition_point(|absence| absence.end <= position))?;
            position = next.begin.max(position);
        }
        if position >= end {
            return None;
        }
        if position == before {
            return Some(position);
        }
    }
}
