//! `kvd rewind --list`: shows the range that can be rewound to, and the large deletions in it.

use kvd_cluster::Moment;
use kvd_types::{Database, Effect, Reason};

use super::{Stores, shown, time};
use crate::print_line;

/// The number of keys from which a deletion is listed.
const KEYS_MIN: u64 = 10;

/// The maximum number of deletions that are listed. The newest are chosen.
const LISTED_MAX: usize = 50;

/// Similar commits belong to one deletion if at most this many ms lie between them. The partitions of a store are assumed
/// to start a deletion within the same time.
const GAP_MS: u64 = 1_000;

/// A clear, or a series of commits that each delete several keys.
struct Deletion {
    first: Moment,
    last_ms: u64,
    /// The database, or `None` if several are affected.
    database: Option<Database>,
    /// The number of keys and their common prefix, or `None` for a clear.
    keys: Option<(u64, Vec<u8>)>,
}

impl Deletion {
    fn of(moment: Moment, effects: &[Effect<'_>]) -> Option<Deletion> {
        let mut parts = effects.iter().filter_map(|effect| {
            let (database, keys) = match effect {
                Effect::Clear(database) => (*database, None),
                Effect::Delete { key, reason: Reason::Asked } if effects.len() > 1 => {
                    (key.database(), Some((1, key.as_bytes().to_vec())))
                }
                _ => return None,
            };
            Some(Deletion { first: moment, last_ms: moment.time_ms, database: Some(database), keys })
        });

        let mut deletion = parts.next()?;
        for part in parts {
            deletion.extend(&part);
        }
        Some(deletion)
    }

    fn extend(&mut self, later: &Deletion) {
        self.last_ms = self.last_ms.max(later.last_ms);
        self.database = self.database.filter(|database| later.database == Some(*database));
        if let (Some((count, prefix)), Some((more, other))) = (&mut self.keys, &later.keys) {
            *count += more;
            prefix.truncate(prefix.iter().zip(other).take_while(|(ours, theirs)| ours == theirs).count());
        }
    }

    /// Returns whether both are clears, or their prefixes have the same first byte. The commits of one delete by prefix
    /// always do, although their common prefixes can differ in length.
    fn is_similar(&self, other: &Deletion) -> bool {
        match (&self.keys, &other.keys) {
            (Some((_, prefix)), Some((_, other_prefix))) => prefix.first() == other_prefix.first(),
            (None, None) => true,
            _ => false,
        }
    }

    /// Appends the deletion to `all`, or merges it into the last similar deletion if it continues that one. An
    /// application's routine deletions of other keys therefore do not hide a large deletion.
    fn add_to(self, all: &mut Vec<Deletion>) {
        let similar = all.iter_mut().rfind(|earlier| earlier.is_similar(&self));
        match similar {
            Some(earlier) if self.first.time_ms <= earlier.last_ms + GAP_MS => earlier.extend(&self),
            _ => all.push(self),
        }
    }

    fn describe(&self) -> String {
        let database = self.database.map_or("several databases".to_owned(), |database| format!("database {database}"));
        match &self.keys {
            None => format!("all keys in {database}"),
            Some((count, prefix)) if prefix.is_empty() => format!("{count} keys in {database}"),
            Some((count, prefix)) => {
                format!("{count} keys with prefix {} in {database}", crate::inspect::shown(prefix))
            }
        }
    }
}

pub(super) fn print(stores: &Stores) -> anyhow::Result<()> {
    let mut found = Vec::new();
    let mut ranges = Vec::new();
    stores.for_each(&mut |mut past, progress| {
        let mut of_store = Vec::new();
        ranges.push(past.scan(&mut |moment, effects| {
            progress.reached(moment);
            if let Some(deletion) = Deletion::of(moment, effects) {
                deletion.add_to(&mut of_store);
            }
        })?);
        found.append(&mut of_store);
        Ok(())
    })?;

    // Every partition must reach back to the target, but an idle partition does not limit how recent it may be.
    let first = ranges.iter().map(|range| range.0).max_by_key(|first| first.time_ms).expect("there is a store");
    let last = ranges.iter().map(|range| range.1).max_by_key(|last| last.time_ms).expect("there is a store");
    let show = |moment: Moment| if stores.is_partitioned() { time(moment.time_ms) } else { shown(moment) };
    print_line(&format!("oldest     {}", show(first)))?;
    print_line(&format!("newest     {}", show(last)))?;

    found.sort_by_key(|deletion| deletion.first.time_ms);
    let mut deletions = Vec::new();
    for deletion in found {
        deletion.add_to(&mut deletions);
    }
    deletions.retain(|deletion| {
        deletion.first.time_ms >= first.time_ms && deletion.keys.as_ref().is_none_or(|(count, _)| *count >= KEYS_MIN)
    });

    let omitted = deletions.len().saturating_sub(LISTED_MAX);
    if omitted > 0 {
        print_line(&format!("omitted    {omitted} earlier deletions"))?;
    }
    for deletion in &deletions[omitted..] {
        let Moment { revision, time_ms } = deletion.first;
        let target = if stores.is_partitioned() {
            format!("--to-time {}", time(time_ms.saturating_sub(GAP_MS).max(first.time_ms)))
        } else {
            format!("--to-revision {}", revision.0 - 1)
        };
        print_line(&format!("deleted    {} {}; to undo, use {target}", time(time_ms), deletion.describe()))?;
    }
    Ok(())
}
