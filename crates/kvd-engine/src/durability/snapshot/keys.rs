//! Scans the keys of a store and adds them to a snapshot, in small steps. A bucket's records are copied during an epoch pin, and
//! written after it, because a pin blocks memory reclamation.

use kvd_failpoints::failpoint;
use kvd_journal::{Content, EntryRef, Error, History, Piece, SnapshotWriter, Stamp, Version};
use kvd_types::{Database, Effect, Key, Now};

use super::pieces::{KeyPieces, PIECE_BYTES};
use crate::command::read;
use crate::command::scan::Scan;
use crate::index::{self, KeyHistory};
use crate::store::{EngineState, Worker};

/// The result of [`KeyScan::advance`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    More,
    Done,
    /// The index was rehashed. The snapshot must start again, or it could contain a key twice.
    Rehashed,
}

/// The position of a snapshot's scan.
pub(super) struct KeyScan {
    /// The next bucket, or `None` after the last one.
    scan: Option<Scan>,
    /// The keys with collections that were found and are not completely written. The last key is written first.
    unwritten: Vec<KeyPieces>,
}

impl KeyScan {
    pub(super) fn new(store: &EngineState, worker: &mut Worker) -> KeyScan {
        KeyScan { scan: Some(Scan::new(store, worker, Database::ZERO)), unwritten: Vec::new() }
    }

    /// Adds the keys of up to `buckets` buckets, and stops early after about one piece's worth of collections.
    pub(super) fn advance(
        &mut self,
        store: &EngineState,
        worker: &mut Worker,
        writer: &mut SnapshotWriter,
        buckets: usize,
    ) -> Result<Progress, Error> {
        let mut histories = Vec::new();
        let mut bytes = 0;

        for _ in 0..buckets {
            if self.unwritten.is_empty()
                && let Some(scan) = &mut self.scan
            {
                let now = store.sequencer.now();
                let database = scan.database;
                let scanned = if store.keeps_history() {
                    scan.histories(store, worker, store.depth(), |key, past| {
                        if has_collection(past) {
                            self.unwritten.push(history_pieces(key_of(database, key), past, now));
                        } else {
                            histories.extend(history(database, key, past, now));
                        }
                    })
                } else {
                    scan.bucket(store, worker, |version| match version.record.collection() {
                        Some(_) => self.unwritten.push(pieces(database, version, now)),
                        None => writer.stage(&entry(database, version, now)),
                    })
                };
                let Ok(has_more) = scanned else { return Ok(Progress::Rehashed) };

                writer.write_staged()?;
                histories.drain(..).try_for_each(|history| writer.add_history(&history))?;
                if !has_more && !scan.next_database(store, worker) {
                    self.scan = None;
                }
            }

            while let Some(key) = self.unwritten.last_mut() {
                let Some(mut piece) = key.next_piece() else {
                    self.unwritten.pop();
                    continue;
                };
                failpoint!(PieceFromNewRoot, reread(store, worker, &mut piece));
                writer.add_piece(&piece)?;
                bytes += if let Effect::Patch { edits, .. } = &piece.effect { edits.len() } else { 0 };
                // A piece can be slightly smaller than its nominal size.
                if bytes >= PIECE_BYTES / 2 {
                    return Ok(Progress::More);
                }
            }

            if self.scan.is_none() {
                return Ok(Progress::Done);
            }
        }
        Ok(Progress::More)
    }
}

/// Replaces the edits of a later piece with the second piece of the key's newest version. Used only by an injected bug.
fn reread(store: &EngineState, worker: &mut Worker, piece: &mut Piece<'_>) {
    if let Effect::Patch { key, base: Some(_), edits, .. } = &mut piece.effect
        && let Some(newest) = read::read_unlocked(store, worker, key).and_then(|entry| entry.collection)
    {
        *edits = newest.pieces(PIECE_BYTES).nth(1).unwrap_or_default().into();
    }
}

fn key_of(database: Database, bytes: &[u8]) -> Key<'static> {
    Key::new(bytes.to_vec()).expect("stored keys are valid").in_database(database)
}

fn entry(database: Database, index::Version { record, revision, .. }: index::Version<'_>, now: Now) -> EntryRef<'_> {
    EntryRef {
        key: Key::new(record.key()).expect("stored keys are valid").in_database(database),
        value: record.value(),
        shared_value: record.shared_value(),
        content_type: record.content_type_text().unwrap_or_default(),
        expires_at_ms: record.expiry().map(|expiry| now.wall_ms_at(expiry)),
        revision,
    }
}

fn pieces(database: Database, index::Version { record, revision, .. }: index::Version<'_>, now: Now) -> KeyPieces {
    let newest = (Stamp { revision, time_ms: None }, Ok(record.entry(revision)));
    KeyPieces::new(key_of(database, record.key()), vec![newest], false, now)
}

fn has_collection(past: &KeyHistory<'_>) -> bool {
    past.versions
        .iter()
        .any(|version| matches!(version.content, index::Content::Value(record) if record.collection().is_some()))
}

fn history_pieces(key: Key<'static>, past: &KeyHistory<'_>, now: Now) -> KeyPieces {
    let capture = |&index::HistoryVersion { revision, content }: &index::HistoryVersion<'_>| match content {
        index::Content::Deleted(removal) => (Stamp { revision, time_ms: removal.time_ms }, Err(removal.reason)),
        index::Content::Value(record) => {
            (Stamp { revision, time_ms: record.written_at_ms() }, Ok(record.entry(revision)))
        }
    };
    KeyPieces::new(key, past.versions.iter().map(capture).collect(), past.is_truncated, now)
}

/// Converts a key's history to the snapshot format. Returns `None` if no version is retained.
fn history(database: Database, key: &[u8], past: &KeyHistory<'_>, now: Now) -> Option<History<'static>> {
    let version = |stored: &index::HistoryVersion<'_>| {
        let (time_ms, content) = match stored.content {
            index::Content::Deleted(removal) => (removal.time_ms, Content::Deleted(removal.reason)),
            index::Content::Value(record) => {
                let entry = record.entry(stored.revision);
                let expires_at_ms = entry.expiry.map(|expiry| now.wall_ms_at(expiry));
                let content = Content::Put { value: entry.value, content_type: entry.content_type, expires_at_ms };
                (record.written_at_ms(), content)
            }
        };
        Version { revision: stored.revision, time_ms, content }
    };

    let mut versions: Vec<Version> = past.versions.iter().map(version).collect();
    failpoint!(SnapshotWithoutPast, versions.truncate(1));
    (!versions.is_empty()).then(|| History { key: key_of(database, key), versions, is_cut: past.is_truncated })
}
