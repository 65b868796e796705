//! Lists, reads and verifies the backups in one location.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;
use std::sync::Arc;

use kvd_rest::body::Format;
use kvd_rest::import::{Import, ImportReader};
use kvd_types::{Command, Key};

use crate::directory::Directory;
use crate::manifest::{MANIFEST, PART_BYTES, part_name, sha256};
use crate::s3::S3;
use crate::storage::Storage;
use crate::{Error, Id, Manifest, MemoryEstimate, Origin, Writer};

/// The number of keys that verification decodes at a time.
const DECODED_KEYS_MAX: usize = 1_000;

/// A directory or an S3 prefix that contains backups. Clones share their connections.
#[derive(Clone)]
pub struct Repository {
    storage: Arc<dyn Storage>,
}

/// A backup in a listing.
#[derive(Debug)]
pub struct Entry {
    pub id: Id,
    pub state: State,
}

#[derive(Debug)]
pub enum State {
    /// The manifest is valid. The parts have not been checked.
    Complete(Manifest),
    /// There is no manifest, because the backup is still running or was interrupted.
    Incomplete,
    /// The manifest is damaged, is archived, or has a newer format.
    Unreadable(Error),
}

/// A string or one line of a collection, as an import would write it.
pub struct Record<'a> {
    pub key: &'a Key<'a>,
    pub command: &'a Command<'a>,
    /// Whether this is the key's first record.
    pub starts_key: bool,
}

impl<'a> Record<'a> {
    fn new(command: &'a Command<'a>, starts_key: bool) -> Option<Record<'a>> {
        let key = match command {
            Command::Set(set) => &set.key,
            Command::Transaction(line) => match line.commands.first()? {
                Command::Operation(operation) => &operation.keys.first()?.key,
                _ => return None,
            },
            _ => return None,
        };
        Some(Record { key, command, starts_key })
    }
}

impl Repository {
    /// Opens a directory or `s3://BUCKET/PREFIX`, without accessing it. `variable` looks up an environment variable.
    pub fn open(location: &Path, variable: &dyn Fn(&str) -> Option<OsString>) -> Result<Repository, Error> {
        let text = location.to_string_lossy();
        let storage: Arc<dyn Storage> = match text.split_once("://") {
            Some(("s3", path)) => Arc::new(S3::open(path, variable)?),
            // `s3:/bucket` is more likely a typing error than a directory.
            None if !text.is_empty() && !text.starts_with("s3:") => Arc::new(Directory(location.to_owned())),
            _ => return Err(Error::Settings("the location must be a directory or s3://BUCKET/PREFIX".to_owned())),
        };
        Ok(Repository { storage })
    }

    /// Creates the location if it is a missing directory, so that it can be listed.
    pub(crate) fn prepare(&self) -> Result<(), Error> {
        self.storage.prepare()
    }

    /// Starts a new backup.
    pub fn writer(&self, origin: Origin) -> Writer {
        Writer::new(Arc::clone(&self.storage), origin)
    }

    /// Returns the IDs of all backups, including incomplete ones.
    pub(crate) fn ids(&self) -> Result<BTreeSet<Id>, Error> {
        Ok(self.storage.ids()?.into_iter().collect())
    }

    /// Returns all backups, oldest first.
    pub fn list(&self) -> Result<Vec<Entry>, Error> {
        let mut entries = Vec::new();
        for id in self.ids()? {
            match self.state(&id)? {
                State::Incomplete if self.storage.is_deleted(&id)? => {}
                state => entries.push(Entry { id, state }),
            }
        }
        Ok(entries)
    }

    /// Reads a backup's manifest. A backup that does not exist counts as incomplete.
    pub fn state(&self, id: &Id) -> Result<State, Error> {
        match self.storage.read(id, MANIFEST) {
            Ok(None) => Ok(State::Incomplete),
            Ok(Some(file)) => Ok(Manifest::decode(id, &file).map_or_else(State::Unreadable, State::Complete)),
            Err(error @ Error::Archived { .. }) => Ok(State::Unreadable(error)),
            Err(error) => Err(error),
        }
    }

    /// Returns the export in a backup, one part at a time. Each part is checked before it is returned.
    pub fn parts(&self, manifest: &Manifest) -> impl Iterator<Item = Result<Vec<u8>, Error>> {
        manifest.parts.iter().enumerate().map(|(number, part)| {
            let name = part_name(number);
            let damaged = |what: &str| Error::damaged(&manifest.id, format!("{name} {what}"));

            let file = self.storage.read(&manifest.id, &name)?.ok_or_else(|| damaged("is missing"))?;
            if file.len() as u64 != part.bytes {
                return Err(damaged(&format!("has {} bytes instead of {}", file.len(), part.bytes)));
            }
            if sha256(&file) != part.sha256 {
                return Err(damaged("does not match its checksum"));
            }

            zstd::bulk::decompress(&file, PART_BYTES)
                .map_err(|error| damaged(&format!("cannot be decompressed: {error}")))
        })
    }

    /// Reads a whole backup, and decodes every key as an import would. Calls `progress` with the file size of each part, and
    /// adds the keys to `estimate`.
    pub fn verify(
        &self,
        manifest: &Manifest,
        progress: impl FnMut(u64),
        mut estimate: Option<&mut MemoryEstimate>,
    ) -> Result<(), Error> {
        self.read(manifest, progress, |record| {
            if let Some(estimate) = &mut estimate {
                estimate.add(record.command);
            }
            Ok(())
        })
    }

    /// Verifies a backup, and calls `visit` with each record. The backup can turn out to be damaged after some calls.
    pub fn read<E: From<Error>>(
        &self,
        manifest: &Manifest,
        mut progress: impl FnMut(u64),
        mut visit: impl FnMut(Record<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut reader = ImportReader::new(Import { format: Format::Cbor, ..Import::default() });
        let mut pending = Vec::new();

        let mut decode = |part: &[u8], is_end: bool| -> Result<(), E> {
            pending.extend_from_slice(part);
            let mut decoded_bytes = 0;
            loop {
                let chunk = reader.read(&pending[decoded_bytes..], is_end, DECODED_KEYS_MAX);
                if let Some(problem) = chunk.decode_error {
                    return Err(Error::damaged(&manifest.id, problem.detail()).into());
                }

                let whole_keys = chunk.commands.iter().map(|command| Record::new(command, true));
                let line = chunk.part.as_ref().map(|part| Record::new(&part.command, part.is_first));
                for record in whole_keys.chain(line) {
                    visit(record.ok_or_else(|| Error::damaged(&manifest.id, "it has a record that is not a key"))?)?;
                }
                match chunk.bytes {
                    0 => break,
                    bytes => decoded_bytes += bytes,
                }
            }
            pending.drain(..decoded_bytes);
            Ok(())
        };

        for (contents, part) in self.parts(manifest).zip(&manifest.parts) {
            decode(&contents?, false)?;
            progress(part.bytes);
        }
        decode(&[], true)?;

        match reader.items() {
            keys if keys == manifest.keys => Ok(()),
            keys => {
                Err(Error::damaged(&manifest.id, format!("it has {keys} keys instead of {}", manifest.keys)).into())
            }
        }
    }

    /// Deletes a backup. If this is interrupted, the backup is incomplete.
    pub fn remove(&self, id: &Id) -> Result<(), Error> {
        self.storage.remove(id)
    }
}
