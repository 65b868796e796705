//! Keeps backups in a local directory, with one subdirectory for each.

use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kvd_files::{AtomicFile, make_dir, sync_dir};

use crate::manifest::MANIFEST;
use crate::storage::{FILE_BYTES_MAX, Storage};
use crate::{Error, Id};

pub(crate) struct Directory(pub(crate) PathBuf);

fn failed(verb: &str, path: &Path, error: &io::Error) -> Error {
    Error::Storage(format!("cannot {verb} {}: {error}", path.display()))
}

/// Converts the error for a missing file to `None`.
fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

impl Storage for Directory {
    fn prepare(&self) -> Result<(), Error> {
        make_dir(&self.0, 0o700).map_err(|error| failed("create", &self.0, &error))
    }

    fn ids(&self) -> Result<Vec<Id>, Error> {
        let names: io::Result<Vec<_>> =
            fs::read_dir(&self.0).and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
        let names = names.map_err(|error| failed("list", &self.0, &error))?;
        Ok(names.iter().filter_map(|name| name.to_str()?.parse().ok()).collect())
    }

    fn read(&self, id: &Id, file: &str) -> Result<Option<Bytes>, Error> {
        let path = self.0.join(id.to_string()).join(file);
        let read = || {
            if fs::metadata(&path)?.len() > FILE_BYTES_MAX as u64 {
                return Err(ErrorKind::FileTooLarge.into());
            }
            fs::read(&path).map(Bytes::from)
        };
        if_found(read()).map_err(|error| failed("read", &path, &error))
    }

    /// Only the owner can read the files, because they are not encrypted.
    fn write(&self, id: &Id, file: &str, contents: Bytes) -> Result<(), Error> {
        let directory = self.0.join(id.to_string());
        let path = directory.join(file);
        let write = || {
            make_dir(&directory, 0o700)?;
            let mut draft = AtomicFile::with_mode(&path, 0o600)?;
            draft.write_all(&contents)?;
            draft.replace()
        };
        write().map_err(|error| failed("write", &path, &error))
    }

    fn remove(&self, id: &Id) -> Result<(), Error> {
        let directory = self.0.join(id.to_string());
        let remove = || {
            if_found(fs::remove_file(directory.join(MANIFEST)))?;
            sync_dir(&directory)?;
            fs::remove_dir_all(&directory)
        };
        if_found(remove()).map(drop).map_err(|error| failed("delete", &directory, &error))
    }
}
