//! The errors of this crate. No message contains a credential.

use crate::Id;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The location or the S3 settings are invalid.
    #[error("{0}")]
    Settings(String),
    /// The storage did not respond, or reported a temporary failure, in several attempts.
    #[error("{0}")]
    Unavailable(String),
    /// The storage rejected the credentials.
    #[error("{0}")]
    Denied(String),
    /// Any other failure of the storage.
    #[error("{0}")]
    Storage(String),
    #[error("backup {id} is damaged: {what}")]
    Damaged { id: Id, what: String },
    #[error("backup {id} has format version {version}, which needs a newer kvcli")]
    NewerFormat { id: Id, version: u32 },
    #[error("backup {id} is in an archive storage class; restore its objects in S3 before you use it")]
    Archived { id: Id },
    /// The store has only a part of its data, so it must not be backed up.
    #[error("the store is incomplete, because {0}")]
    IncompleteStore(&'static str),
    /// The store could not provide the data for a scheduled backup.
    #[error("cannot export the store: {0}")]
    Export(String),
    /// The data that was passed to a [`Writer`](crate::Writer) cannot become a backup.
    #[error("{0}")]
    Unfinished(&'static str),
}

impl Error {
    pub(crate) fn damaged(id: &Id, what: impl Into<String>) -> Error {
        Error::Damaged { id: id.clone(), what: what.into() }
    }
}
