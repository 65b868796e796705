//! Writes a new backup from the chunks of an export.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kvd_rest::body::Format;
use kvd_rest::import::{END_BYTES, items_at_end};

use crate::id::UNFINISHED_AGE_MAX;
use crate::manifest::{MANIFEST, PART_BYTES, part_name, sha256};
use crate::storage::Storage;
use crate::{Error, Id, Manifest, Origin, Part};

/// The fastest regular level of zstd, so that compression keeps up with the export. `.cargo/config.toml` leaves out the
/// strategies of the higher levels.
const LEVEL: i32 = 1;

/// A backup must finish well before pruning may delete its parts.
const DURATION_MAX: Duration = Duration::from_secs(UNFINISHED_AGE_MAX.as_secs() / 2);

/// A backup that is being written. It stays incomplete unless [`finish`](Writer::finish) succeeds.
pub struct Writer {
    storage: Arc<dyn Storage>,
    manifest: Manifest,
    /// The data for the next part.
    pending: Vec<u8>,
    /// The last bytes of the export, which contain its trailer at the end.
    tail: Vec<u8>,
}

impl Writer {
    pub(crate) fn new(storage: Arc<dyn Storage>, origin: Origin) -> Writer {
        let manifest = Manifest { id: Id::new(SystemTime::now()), origin, keys: 0, parts: Vec::new() };
        Writer { storage, manifest, pending: Vec::new(), tail: Vec::new() }
    }

    pub fn id(&self) -> &Id {
        &self.manifest.id
    }

    /// Appends the next chunk of a CBOR export.
    pub fn write(&mut self, mut chunk: &[u8]) -> Result<(), Error> {
        self.tail.extend_from_slice(&chunk[chunk.len().saturating_sub(END_BYTES)..]);
        self.tail.drain(..self.tail.len().saturating_sub(END_BYTES));

        while !chunk.is_empty() {
            if self.pending.len() == PART_BYTES {
                self.write_part()?;
            }
            let (fitting, rest) = chunk.split_at(chunk.len().min(PART_BYTES - self.pending.len()));
            self.pending.extend_from_slice(fitting);
            chunk = rest;
        }
        Ok(())
    }

    /// Writes the last part and the manifest.
    pub fn finish(mut self) -> Result<Manifest, Error> {
        let keys = items_at_end(Format::Cbor, &self.tail);
        self.manifest.keys = keys.ok_or(Error::Unfinished("the export ended before its last record"))?;
        self.write_part()?;

        if self.id().time().elapsed().is_ok_and(|elapsed| elapsed > DURATION_MAX) {
            return Err(Error::Unfinished("the backup took more than a day; use a faster location"));
        }
        self.storage.write(self.id(), MANIFEST, self.manifest.encode().into())?;
        Ok(self.manifest)
    }

    fn write_part(&mut self) -> Result<(), Error> {
        let file = zstd::bulk::Compressor::new(LEVEL).and_then(|mut compressor| {
            // The frame's own checksum lets the `zstd` program detect damage without the manifest.
            compressor.include_checksum(true)?;
            compressor.compress(&self.pending)
        });
        let file = file.map_err(|error| Error::Storage(format!("cannot compress the export: {error}")))?;

        let part = Part { bytes: file.len() as u64, sha256: sha256(&file) };
        self.storage.write(self.id(), &part_name(self.manifest.parts.len()), file.into())?;
        self.manifest.parts.push(part);
        self.pending.clear();
        Ok(())
    }
}
