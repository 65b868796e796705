//! Writes the source's keys to the target. One thread decodes the keys and encodes them as CBOR, while the main thread uploads.
//!
//! An import commits each record of a large collection separately. If the target can have an older value, such a collection is
//! therefore written to a staging key, which is then renamed.

use std::io;
use std::sync::Arc;

use futures_util::stream;
use kvd_client::{Format, Key};
use kvd_rest::collections::{Line, PAGE_BYTES};
use kvd_types::{LIST_ITEMS_MAX, Ttl};
use tokio::sync::{Mutex, mpsc};

use super::normalize;
use crate::exit::Failure;
use crate::input::Record;
use crate::run::mirror::Stopped;
use crate::run::mirror::copy::{replace_with_staged, staging_key};
use crate::run::mirror::records::{Lines, Name, cbor};
use crate::run::mirror::target::Claim;

/// The size of a piece of an import's body, and the number of pieces that wait for the upload.
const PIECE_BYTES: usize = 256 << 10;
const PIECES_MAX: usize = 8;

pub(super) enum Write {
    Put(Record),
    Delete(Name),
}

enum Piece {
    Records(Lines),
    /// The following records build this key's staging key.
    Staging(Name),
    /// This key's staging key is complete.
    Staged(Name),
    Failed(Failure),
    End,
}

/// The uploader's end of the channel.
struct Pieces {
    receiver: mpsc::Receiver<Piece>,
    /// The piece that has ended the current import.
    boundary: Option<Piece>,
}

impl Pieces {
    async fn next_records(&mut self) -> io::Result<Option<Lines>> {
        let piece = self.receiver.recv().await.ok_or_else(|| io::Error::other("the decoder has panicked"))?;
        if let Piece::Records(records) = piece {
            return Ok(Some(records));
        }

        match self.boundary.insert(piece) {
            Piece::Failed(_) => Err(io::Error::other("the source's data cannot be decoded")),
            _ => Ok(None),
        }
    }
}

/// Applies `writes`, and reports the uploaded bytes to `progress`. `replaces` says whether the target may have older values.
pub(super) async fn import(
    writes: impl Iterator<Item = Result<Write, Failure>> + Send + 'static,
    replaces: bool,
    target: &mut Claim,
    progress: impl Fn(usize) + Clone + Send + 'static,
) -> Result<(), Stopped> {
    let (sender, receiver) = mpsc::channel(PIECES_MAX);
    let uses_staging = replaces && target.uses_staging.get();
    let producer =
        Producer { sender, records: Lines::default(), held: Vec::new(), held_bytes: 0, replaces, uses_staging };
    // The runtime waits for its own blocking threads when it stops, and this thread can be waiting for the source.
    std::thread::spawn(move || producer.run(writes));

    let pieces = Arc::new(Mutex::new(Pieces { receiver, boundary: None }));
    let mut was_uncertain = false;
    loop {
        let records = stream::try_unfold(Arc::clone(&pieces), |pieces| async move {
            let records = pieces.lock().await.next_records().await?;
            Ok(records.map(|records| (records, pieces)))
        });
        let written = target.write_all(Format::Cbor, records, progress.clone()).await;

        // After a failed upload, the body can still hold the lock while it waits for the next piece.
        let boundary = pieces.try_lock().ok().and_then(|mut pieces| pieces.boundary.take());
        if let Some(Piece::Failed(failure)) = boundary {
            let advice = failure.hint.clone().unwrap_or_else(|| "start the mirror again".to_owned());
            return Err(Stopped::Permanently(failure.hint(advice)));
        }
        written?;

        match boundary {
            Some(Piece::Staging(name)) => {
                // After a crash, the stored name leads to the staging key that must be deleted.
                was_uncertain = !target.state.uncertain.insert(name);
                if !was_uncertain {
                    target.save().await?;
                }
            }
            Some(Piece::Staged(name)) => {
                replace_with_staged(target, &name).await?;
                if !was_uncertain {
                    target.state.uncertain.remove(&name);
                }
            }
            Some(Piece::End) => return Ok(()),
            _ => unreachable!("a successful import has read its body up to a boundary"),
        }
    }
}

/// Encodes writes. Its methods return `None` once the uploader has stopped.
struct Producer {
    sender: mpsc::Sender<Piece>,
    records: Lines,
    /// The first lines of a collection, which may still fit into one record.
    held: Vec<Line>,
    held_bytes: usize,
    replaces: bool,
    uses_staging: bool,
}

impl Producer {
    fn run(mut self, writes: impl Iterator<Item = Result<Write, Failure>>) -> Option<()> {
        for write in writes {
            match write {
                Err(failure) => return self.sender.blocking_send(Piece::Failed(failure)).ok(),
                Ok(Write::Delete(name)) => self.delete(&name),
                Ok(Write::Put(record)) => match normalize::as_stored(record) {
                    Record::String(set) => self.put_string(&name_of(&set.key), &set.value, set.ttl),
                    Record::Line(line) => self.merge_line(line)?,
                },
            }
            if self.records.size_bytes() >= PIECE_BYTES {
                self.flush()?;
            }
        }
        self.send_boundary(Piece::End)
    }

    fn flush(&mut self) -> Option<()> {
        let records = std::mem::take(&mut self.records);
        if records.size_bytes() == 0 {
            return Some(());
        }
        self.sender.blocking_send(Piece::Records(records)).ok()
    }

    fn send_boundary(&mut self, piece: Piece) -> Option<()> {
        self.flush()?;
        self.sender.blocking_send(piece).ok()
    }

    fn delete(&mut self, name: &Name) {
        self.push(Some("delete"), name, None, None);
    }

    fn put_string(&mut self, name: &Name, value: &[u8], ttl: Ttl) {
        let expires_at_ms = if let Ttl::At(at_ms) = ttl { Some(at_ms) } else { None };
        // The import skips an ordinary item that has expired, and the key would then keep an older value.
        let change = (self.replaces && expires_at_ms.is_some()).then_some("set");
        self.push(change, name, Some(value), expires_at_ms);
    }

    fn push(&mut self, change: Option<&str>, name: &Name, value: Option<&[u8]>, expires_at_ms: Option<u64>) {
        if !name.is_state_key() {
            self.records.push_cbor(&encode(change, name, value, expires_at_ms), true);
        }
    }

    /// Merges a collection's lines if they fit into one record, which is much cheaper than a staging key.
    fn merge_line(&mut self, line: Line) -> Option<()> {
        let is_first = line.part == 0;
        let is_last = !line.has_more;
        if !self.uses_staging || (is_first && is_last) || (!is_first && self.held.is_empty()) {
            return self.put_line(line);
        }

        if is_first {
            self.held_bytes = 0;
        }
        self.held_bytes += line.encode(Format::Cbor).len();
        self.held.push(line);
        let parts: usize = self.held.iter().map(|line| line.members.len() + line.state.len()).sum();
        if parts > LIST_ITEMS_MAX || self.held_bytes > PAGE_BYTES {
            return std::mem::take(&mut self.held).into_iter().try_for_each(|line| self.put_line(line));
        }
        if !is_last {
            return Some(());
        }

        let mut merged = Line { has_more: false, ..self.held.remove(0) };
        for line in self.held.drain(..) {
            merged.members.extend(line.members);
            merged.state.extend(line.state);
        }
        self.put_line(merged)
    }

    fn put_line(&mut self, mut line: Line) -> Option<()> {
        let name = name_of(&line.key);
        if name.is_state_key() {
            return Some(());
        }

        let is_first = line.part == 0;
        let is_staged = self.uses_staging && (line.has_more || !is_first);
        if is_staged {
            let staging = staging_key(&name);
            if is_first {
                self.send_boundary(Piece::Staging(name.clone()))?;
                self.delete(&staging);
            }
            line.key = Key::new(staging.key).expect("a staging key is short").in_database(line.key.database());
        } else if self.replaces && is_first && matches!(line.ttl, Ttl::At(_)) {
            // The import skips a collection that has expired, and the key would then keep an older value.
            self.delete(&name);
        }

        self.records.push_cbor(&line.encode(Format::Cbor), !line.has_more);
        if is_staged && !line.has_more {
            self.send_boundary(Piece::Staged(name))?;
        }
        Some(())
    }
}

fn name_of(key: &Key<'_>) -> Name {
    Name { db: key.database().number(), key: key.as_bytes().to_vec() }
}

/// Encodes an item or a change record. The server requires `change` to be the first field.
fn encode(change: Option<&str>, name: &Name, value: Option<&[u8]>, expires_at_ms: Option<u64>) -> Vec<u8> {
    cbor(64 + name.key.len() + value.map_or(0, <[u8]>::len), |encoder| {
        encoder
            .map(2 + u64::from(change.is_some()) + u64::from(value.is_some()) + u64::from(expires_at_ms.is_some()))?;
        if let Some(change) = change {
            encoder.str("change")?.str(change)?;
        }
        encoder.str("db")?.u8(name.db)?.str("key")?.bytes(&name.key)?;
        if let Some(at_ms) = expires_at_ms {
            encoder.str("expires_at_ms")?.u64(at_ms)?;
        }
        if let Some(value) = value {
            encoder.str("value")?.bytes(value)?;
        }
        Ok(())
    })
}
