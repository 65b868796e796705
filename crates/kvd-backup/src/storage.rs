//! The interface to the place where backups are kept.

use bytes::Bytes;

use crate::{Error, Id};

/// Stores files under the names `ID/FILE`. It ignores all names that do not start with the ID of a backup.
pub(crate) trait Storage: Send + Sync {
    /// Creates the location if it is missing and can be created.
    fn prepare(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Returns the IDs of all backups, including incomplete ones, in any order and possibly repeated.
    fn ids(&self) -> Result<Vec<Id>, Error>;

    /// Returns whether an ID from [`ids`](Storage::ids) is only the trace of a deleted backup.
    fn is_deleted(&self, _id: &Id) -> Result<bool, Error> {
        Ok(false)
    }

    /// Returns a file's contents, or `None` if it does not exist.
    fn read(&self, id: &Id, file: &str) -> Result<Option<Bytes>, Error>;

    /// Writes a file atomically and durably.
    fn write(&self, id: &Id, file: &str, contents: Bytes) -> Result<(), Error>;

    /// Deletes a backup, starting with its manifest. Succeeds if the backup does not exist.
    fn remove(&self, id: &Id) -> Result<(), Error>;
}

/// The size limit of a file or a listing, which protects against loading a foreign file into memory.
pub(crate) const FILE_BYTES_MAX: usize = 128 << 20;
