//! Describes the keys that one commit, or a group of commits, has deleted.
//!
//! A *position* is what a target names: a revision, or with partitions a time in ms. Every target from a deletion's `created`
//! position up to the one before its `start` has all of the deletion's keys.

use kvd_types::{Database, Effect, Reason};

use super::creations::Creations;
use super::family::Family;

/// The number of keys from which a deletion is large.
const KEYS_MIN: u64 = 10;

/// The ratio of sizes from which bursts of commits belong to different deletions.
const BURST_RATIO: u64 = 10;

/// The maximum number of families that a deletion records. A deletion with more also belongs to [`Family::MIXED`].
const FAMILIES_MAX: usize = 8;

/// The maximum length of a recorded prefix.
const PREFIX_BYTES_MAX: usize = 256;

/// A clear, or the deletion of some keys.
#[derive(Debug)]
pub(super) struct Deletion {
    /// The positions of the first and the last commit.
    pub(super) start: u64,
    pub(super) end: u64,
    /// The times of the first and the last commit.
    pub(super) start_ms: u64,
    pub(super) end_ms: u64,
    /// The position at which the newest of the keys was created. It is below `start`.
    pub(super) created: u64,
    /// Whether a key was created and deleted at the same position, so that no target has it.
    pub(super) has_unreachable_keys: bool,
    /// Whether this deletion directly precedes or follows a large one, and no target has the keys of both.
    pub(super) is_remainder: bool,
    /// The start of a small deletion that precedes this one and may be its slow beginning. Without one, this is `start`.
    pub(super) possible_start: u64,
    /// The number of pauses between the bursts of commits that form the deletion.
    pub(super) pauses: u64,
    pub(super) families: Vec<Family>,
    /// The database, or `None` if several are affected.
    database: Option<Database>,
    /// The number of keys and their common prefix, or `None` for a clear.
    keys: Option<(u64, Vec<u8>)>,
}

impl Deletion {
    /// Records a commit in `creations`, and returns what clients have deleted with it. `at` is its position and time.
    pub(super) fn of(effects: &[Effect<'_>], at: (u64, u64), creations: &mut Creations) -> Option<Deletion> {
        let (position, time_ms) = at;
        let mut deletion: Option<Deletion> = None;

        for effect in effects {
            let (database, family, created, keys) = match effect {
                Effect::Put { key, expires_at_ms, .. }
                | Effect::Patch { key, expires_at_ms, .. }
                | Effect::Delta { key, expires_at_ms, .. } => {
                    creations.write(key, effect.base().is_some(), *expires_at_ms, at);
                    continue;
                }
                Effect::Delete { key, reason: Reason::Asked } => {
                    let prefix = key.as_bytes().iter().copied().take(PREFIX_BYTES_MAX).collect();
                    (key.database(), Family::of(key), creations.remove(key), Some((1, prefix)))
                }
                Effect::Delete { key, .. } => {
                    creations.remove(key);
                    continue;
                }
                Effect::Clear(database) => (*database, Family::CLEAR, creations.clear(*database, position), None),
            };

            let part = Deletion {
                start: position,
                end: position,
                start_ms: time_ms,
                end_ms: time_ms,
                created: created.min(position.saturating_sub(1)),
                has_unreachable_keys: created >= position,
                is_remainder: false,
                possible_start: position,
                pauses: 0,
                families: vec![family],
                database: Some(database),
                keys,
            };
            match &mut deletion {
                Some(deletion) => deletion.absorb(part),
                None => deletion = Some(part),
            }
        }
        deletion
    }

    /// Returns whether one target has the keys of both deletions.
    pub(super) fn shares_target(&self, other: &Deletion) -> bool {
        self.created < other.start && other.created < self.start
    }

    /// Returns a start whose target has all keys of this deletion, and also those of the small deletion that precedes it.
    /// The target lacks the keys that were deleted before this deletion's newest key was created.
    pub(super) fn earlier_start(&self) -> Option<u64> {
        Some(self.possible_start.max(self.created + 1)).filter(|position| *position < self.start)
    }

    pub(super) fn absorb(&mut self, other: Deletion) {
        self.start = self.start.min(other.start);
        self.end = self.end.max(other.end);
        self.start_ms = self.start_ms.min(other.start_ms);
        self.end_ms = self.end_ms.max(other.end_ms);
        self.created = self.created.max(other.created);
        self.has_unreachable_keys |= other.has_unreachable_keys;
        self.is_remainder |= other.is_remainder;
        self.possible_start = self.possible_start.min(other.possible_start);
        self.pauses += other.pauses;
        self.database = self.database.filter(|database| other.database == Some(*database));

        for family in other.families {
            let is_full = self.families.len() >= FAMILIES_MAX;
            let family = if is_full && !self.families.contains(&family) { Family::MIXED } else { family };
            if !self.families.contains(&family) {
                self.families.push(family);
            }
        }

        if let (Some((count, prefix)), Some((more, other_prefix))) = (&mut self.keys, other.keys) {
            *count += more;
            prefix.truncate(prefix.iter().zip(&other_prefix).take_while(|(ours, theirs)| ours == theirs).count());
        }
    }

    /// Returns the number of keys. A clear counts as larger than any other deletion.
    pub(super) fn size(&self) -> u64 {
        self.keys.as_ref().map_or(u64::MAX, |(count, _)| *count)
    }

    pub(super) fn is_large(&self) -> bool {
        self.size() >= KEYS_MIN
    }

    /// Returns whether this deletion's bursts are far smaller than those of `other`, as are routine deletions around an accident.
    pub(super) fn has_smaller_bursts(&self, other: &Deletion) -> bool {
        let burst_size = |deletion: &Deletion| deletion.size() / (deletion.pauses + 1);
        burst_size(self) <= burst_size(other) / BURST_RATIO
    }

    pub(super) fn describe(&self) -> String {
        let database = self.database.map_or("several databases".to_owned(), |database| format!("database {database}"));
        match &self.keys {
            None => format!("all keys in {database}"),
            Some((count, prefix)) => {
                let noun = if *count == 1 { "key" } else { "keys" };
                if prefix.is_empty() {
                    format!("{count} {noun} in {database}")
                } else {
                    format!("{count} {noun} with prefix {} in {database}", crate::inspect::shown(prefix))
                }
            }
        }
    }
}
