//! Access to per-key version history: listing it, restoring it during recovery and scanning it for all keys.
//!
//! History is always read under the bucket lock. Otherwise concurrent pruning could unlink a version and make the
//! reader skip it.

use kvd_failpoints::failpoint;
use kvd_types::{Error, Revision};

use super::record::Record;
use super::scan::Reordered;
use super::version::{self, At, Change, Newest, Node};
use super::word::{DecodedWord, Removal, Word};
use super::{Hashed, HomeBucket, Index, Root, Target, root};
use crate::memory::reclaim::{Guard, Trash};
use crate::request_thread;

/// The limits on a key's history.
#[derive(Clone, Copy, Default)]
pub(crate) struct HistoryLimits {
    /// The number of versions kept in addition to the newest.
    pub(crate) older: usize,
    /// The revision up to which deletions are forgotten. A key's history ends at such a deletion.
    pub(crate) forgotten: u64,
}

/// The retained history of a key.
#[derive(Default)]
pub(crate) struct KeyHistory<'g> {
    /// Consecutive versions, newest first.
    pub(crate) versions: Vec<HistoryVersion<'g>>,
    /// Whether older versions were dropped.
    pub(crate) is_truncated: bool,
    pub(crate) depth: HistoryLimits,
}

/// One version in a key's history.
#[derive(Clone, Copy)]
pub(crate) struct HistoryVersion<'g> {
    pub(crate) revision: Revision,
    pub(crate) content: Content<'g>,
}

/// The content of a version: a value or a deletion.
#[derive(Clone, Copy)]
pub(crate) enum Content<'g> {
    Value(Record<'g>),
    Deleted(Removal),
}

impl<'g> KeyHistory<'g> {
    /// Collects the versions at or below `visible` from the chain at `head`. Requires the bucket lock, under which
    /// every node has its revision.
    fn of(head: Word, visible: Revision, depth: HistoryLimits, guard: &'g Guard<'_>) -> KeyHistory<'g> {
        let mut past = KeyHistory { depth, ..KeyHistory::default() };
        let mut next = head;
        loop {
            let (revision, content, old) = match next.view(guard) {
                DecodedWord::Record(record) => (record.revision(), Content::Value(record), Word::EMPTY),
                DecodedWord::Node(node) => {
                    let content = match node.new.view(guard) {
                        DecodedWord::Record(record) => Content::Value(record),
                        DecodedWord::Tombstone(removal) => Content::Deleted(removal),
                        _ => unreachable!("a node holds a record or a tombstone"),
                    };
                    (Revision(node.revision()), content, node.old())
                }
                DecodedWord::Dropped => {
                    past.is_truncated = true;
                    return past;
                }
                DecodedWord::Empty | DecodedWord::Tombstone(_) | DecodedWord::Link(_) => return past,
            };

            if revision <= visible {
                // Check the depth first. Beyond it, the chain may have gaps, so a deletion there does not prove that the
                // key was absent until the oldest retained version.
                if past.versions.len() > depth.older {
                    past.is_truncated = true;
                    return past;
                }
                if matches!(content, Content::Deleted(_)) && revision.0 <= depth.forgotten {
                    return past;
                }
                past.versions.push(HistoryVersion { revision, content });
            }
            next = old;
        }
    }

    /// Returns the version that was current at `revision`, or `None` if all retained versions are newer.
    pub(crate) fn at(&self, revision: Revision) -> Option<&HistoryVersion<'g>> {
        self.versions.iter().find(|version| version.revision <= revision)
    }
}

impl Index {
    /// Returns the visible revision, the key's visible history and the revision of the latest clear. `horizon` supplies
    /// the visible revision and the history limits, and is called again under the bucket lock.
    pub(crate) fn history<'g>(
        &self,
        key: Hashed<'_>,
        horizon: impl Fn() -> (Revision, HistoryLimits),
        guard: &'g Guard<'_>,
    ) -> Result<(Revision, KeyHistory<'g>, Revision), Error> {
        loop {
            let (visible, _) = horizon();
            let root = root::resolve(&self.root, At(visible), guard);
            let bucket = self.lock_or_give_up(root, key, guard).ok_or_else(request_thread::give_up)?;

            // Read the visible revision again under the bucket lock, because newer commits may have displaced old
            // versions. All commits to the key up to this revision are now complete.
            let (visible, depth) = horizon();
            if !std::ptr::eq(root, root::resolve(&self.root, At(visible), guard)) {
                continue; // a clear or a finished rehash replaced the root
            }

            let head = bucket.find(self, key, guard).0.map_or(Word::EMPTY, |target| target.slot.word());
            failpoint!(PastUnlocked, drop(bucket));
            return Ok((visible, KeyHistory::of(head, visible, depth, guard), root.since()));
        }
    }

    /// Scans one bucket like `scan`, but returns each key's history. Includes deleted keys and commits that are not
    /// visible yet.
    pub(crate) fn scan_histories<'g>(
        &self,
        from: u64,
        is_keyed: bool,
        depth: HistoryLimits,
        found: &mut Vec<(&'g [u8], KeyHistory<'g>)>,
        guard: &'g Guard<'_>,
    ) -> Result<Option<u64>, Reordered> {
        let root = self.root_to_scan(Newest, guard);
        if root.is_keyed != is_keyed {
            return Err(Reordered);
        }

        let (segment, locked) = root.table.lock(from, guard).ok_or(Reordered)?;
        locked.bucket.for_each_word(guard, |word| {
            let Some(record) = version::any_record(word, guard) else { return };
            let hash = self.hashing.hash_for(self.hash(record.key()), is_keyed);
            // After a resize, the bucket may also hold hashes below `from`.
            if hash >= from {
                found.push((record.key(), KeyHistory::of(word, Revision(u64::MAX), depth, guard)));
            }
        });
        Ok(segment.next_hash(segment.index_of(from), guard))
    }
}

impl<'g> HomeBucket<'g> {
    /// Returns the root in which the key was looked up.
    pub(crate) fn root(&self) -> &'g Root {
        self.root
    }
}

impl<'g> Target<'g> {
    /// Returns the key's history before this commit, including versions that are not visible yet.
    pub(crate) fn past(&self, depth: HistoryLimits, guard: &'g Guard<'_>) -> KeyHistory<'g> {
        KeyHistory::of(self.before, Revision(u64::MAX), depth, guard)
    }

    /// Returns the revision of the key's newest version, or 0 for a new key.
    pub(crate) fn head_revision(&self, guard: &Guard<'_>) -> Revision {
        Revision(version::head_revision(self.before, guard))
    }

    /// Returns the revision of the key's newest version after the commit, if that version is a deletion.
    pub(crate) fn deleted_at(&self, guard: &Guard<'_>) -> Option<Revision> {
        version::deleted_at(self.slot.word(), guard)
    }

    /// Fills an empty slot with a key's versions, oldest first. The store must not be shared yet.
    pub(crate) fn fill(
        &self,
        versions: impl Iterator<Item = (Revision, Change)>,
        is_truncated: bool,
        guard: &Guard<'_>,
    ) {
        let mut word = if is_truncated { Word::DROPPED } else { Word::EMPTY };
        let mut bytes = 0;
        for (revision, change) in versions {
            let new = change.word(self.tag());
            if let Change::Put(owned) = change {
                let record = owned.publish();
                record.set_revision(revision);
                bytes += record.bytes();
            }

            if word.is_empty() && new.is_record() {
                word = new;
                continue;
            }
            let node = Node::new(new, word, None);
            word = Word::node(node, self.tag());
            version::set_head_revision(word, revision, guard);
            bytes += size_of::<Node>() as u64;
        }

        self.slot.store(word);
        self.root.count_held(bytes - version::newest_bytes(word, guard), 0);
    }

    /// Removes the key and all its versions immediately. The store must not be shared yet.
    pub(crate) fn erase(&self, guard: &Guard<'_>, trash: &mut Trash) {
        let newest_bytes = version::newest_bytes(self.before, guard);
        self.slot.store(Word::EMPTY);
        let freed_bytes = version::retire_all(self.before, guard, trash);
        self.root.count_held(0, freed_bytes - newest_bytes);
    }

    /// Returns a function that puts an older record with the value of `change` back into the slot, with its old
    /// revision. Used only by an injected bug.
    pub(crate) fn reinstall_older(&self, change: &Change, guard: &'g Guard<'_>) -> Option<impl FnOnce(Revision)> {
        let Change::Put(owned) = change else { return None };
        let history = self.past(HistoryLimits { older: usize::MAX, forgotten: 0 }, guard);
        history.versions.into_iter().skip(1).find_map(|older| match older.content {
            Content::Value(record) if record.value() == owned.record().value() => Some(move |_| {
                record.set_revision(older.revision);
                self.slot.store(Word::record(record, self.tag()));
            }),
            _ => None,
        })
    }
}
