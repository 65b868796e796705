//! Splits a key that has collections into the pieces that a snapshot stores. Collections are immutable, so all pieces of a
//! version show the same revision, however long the snapshot takes.

use bytes::Bytes;
use kvd_journal::{Piece, Stamp};
use kvd_types::collections::Collection;
use kvd_types::{Effect, Entry, Key, Now, Reason};

use super::diff;

/// The size of the edits in one piece.
pub(super) const PIECE_BYTES: usize = 1 << 20;

/// A version of a key that the scan has captured: a value, or the reason for a deletion.
pub(super) type Captured = (Stamp, Result<Entry, Reason>);

/// The pieces of one key. It releases each version once the next version is written.
pub(super) struct KeyPieces {
    key: Key<'static>,
    now: Now,
    /// The versions that have not been started, newest first.
    waiting: Vec<Captured>,
    /// The version of the previous piece.
    current: Option<Captured>,
    /// The edits of the remaining pieces of `current`.
    rest: Option<Box<dyn Iterator<Item = Vec<u8>> + Send>>,
    is_truncated: bool,
}

impl KeyPieces {
    /// Takes a key's versions, newest first. `now` converts their expiries to system time.
    pub(super) fn new(key: Key<'static>, versions: Vec<Captured>, is_truncated: bool, now: Now) -> KeyPieces {
        KeyPieces { key, now, waiting: versions, current: None, rest: None, is_truncated }
    }

    /// Returns the next piece, or `None` after the last one.
    pub(super) fn next_piece(&mut self) -> Option<Piece<'_>> {
        let is_first = self.current.is_none();
        let (base, edits) = match self.rest.as_mut().and_then(Iterator::next) {
            Some(edits) => (self.current.as_ref().map(|(stamp, _)| stamp.revision), edits),
            None => {
                let next = self.waiting.pop()?;
                let previous = self.current.replace(next);
                let old = collection_of(&previous);
                let new = collection_of(&self.current);
                self.rest = None;
                match old.zip(new).and_then(|(old, new)| diff::between(old, new)) {
                    Some(edits) => (previous.map(|(stamp, _)| stamp.revision), edits),
                    None => {
                        self.rest = new.map(|new| Box::new(new.exact_pieces(PIECE_BYTES)) as _);
                        (None, self.rest.as_mut().and_then(Iterator::next).unwrap_or_default())
                    }
                }
            }
        };

        let (stamp, content) = self.current.as_ref()?;
        let key = self.key.borrow();
        let effect = match content {
            Err(reason) => Effect::Delete { key, reason: *reason },
            Ok(Entry { value, content_type, expiry, collection, .. }) => {
                let expires_at_ms = expiry.map(|expiry| self.now.wall_ms_at(expiry));
                match collection {
                    Some(collection) => {
                        Effect::Patch { key, kind: collection.kind(), base, edits: Bytes::from(edits), expires_at_ms }
                    }
                    None => {
                        Effect::Put { key, value: value.clone(), content_type: content_type.clone(), expires_at_ms }
                    }
                }
            }
        };
        Some(Piece { stamp: *stamp, is_first, is_truncated: is_first && self.is_truncated, effect })
    }
}

fn collection_of(version: &Option<Captured>) -> Option<&Collection> {
    version.as_ref()?.1.as_ref().ok()?.collection.as_ref()
}
