//! The errors of opening a data directory, writing the journal and reserving disk space. Each has a stable code and a
//! message that says what to do.

use std::io;

use kvd_types::Revision;
use rustix::io::Errno;

/// Advice that is appended to errors about a damaged directory.
const RECOVERY_ADVICE: &str = "To recover, run kvd salvage, which copies the intact data to a new directory and reports how \
     much was saved. Alternatively, restore a backup or a kvcli export into an empty directory";

/// An error of the journal or its data directory.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{location} is in use by another kvd: stop that process, then try again")]
    InUse { location: String },
    /// A file was written by a newer version of kvd.
    #[error(
        "{file} has format {found}, but this kvd reads formats up to {}: use the newer kvd that wrote it",
        crate::FORMAT
    )]
    NewerFormat { file: String, found: u32 },
    /// A cluster member's directory was opened as a standalone server's.
    #[error(
        "{location} belongs to a cluster member and would lose its Raft vote if run standalone: start it as \
         that member"
    )]
    Replicated { location: String },
    /// A standalone server's directory was opened as a cluster member's.
    #[error("{location} belongs to a standalone server: start it standalone, or convert it with kvd cluster init")]
    NoMember { location: String },
    /// A file is corrupt in a way that a power failure cannot explain.
    #[error(
        "{file} is damaged at byte {offset}: {what}. Acknowledged writes may be lost, so kvd has stopped without \
         changing anything. {RECOVERY_ADVICE}. Use kvd dump to inspect the file"
    )]
    Damaged {
        file: String,
        /// The byte offset of the damage.
        offset: u64,
        what: String,
    },
    /// A file that recovery needs does not exist.
    #[error(
        "{file} is missing: {what}. Acknowledged writes may be lost, so kvd has stopped without changing anything. \
         If the file was moved, put it back. {RECOVERY_ADVICE}"
    )]
    Missing {
        file: String,
        /// The evidence that the file is missing.
        what: String,
    },
    /// The directory mixes files from two different stores.
    #[error(
        "{location} contains files of two stores: {newest} belongs to one, and {} to another. kvd has stopped \
         without changing anything. Move the files that do not belong there out of the directory",
        others.join(", ")
    )]
    TwoStores {
        location: String,
        /// The name of the newest segment.
        newest: String,
        /// The files whose epoch differs from the newest segment's.
        others: Vec<String>,
    },
    /// A damaged directory contains nothing from which a store could be salvaged.
    #[error(
        "nothing can be salvaged from {location}: it has no intact snapshot, and the start of its journal is \
         missing or damaged"
    )]
    NothingIntact { location: String },
    /// The requested commits have been purged from the journal.
    #[error(
        "the journal starts after revision {begins}, so the commits after {after} are no longer available: start \
         from a snapshot"
    )]
    Gone {
        /// The revision after which commits were requested.
        after: Revision,
        /// The revision after which the journal starts.
        begins: Revision,
    },
    /// A truncation would have removed committed entries.
    #[error("cannot truncate the log after entry {last}: the snapshot of revision {snapshot} includes later entries")]
    Committed {
        /// The last entry that the truncation would have kept.
        last: Revision,
        /// The revision of the newest snapshot.
        snapshot: Revision,
    },
    /// There is not enough disk space for a required file.
    #[error(
        "no space for {needed} bytes of {file}; nothing was changed. Free at least that much disk space and \
         retry"
    )]
    DiskFull {
        file: String,
        /// The required size in bytes.
        needed: u64,
    },
    /// The system is out of file descriptors or memory.
    #[error("cannot {action} {file}: {cause}; nothing was changed. {}, then retry", shortage_advice(cause))]
    Shortage {
        action: &'static str,
        file: String,
        /// The OS error. It is part of the message, so it is not also exposed as `source`.
        cause: io::Error,
    },
    /// A write to preallocated space failed for lack of space, as on an exhausted thin volume or a copy-on-write file
    /// system. The data is kept in memory and retried.
    #[error(
        "cannot write to {file}, although its space was preallocated: {cause}. The latest commits are only in \
         memory and can be lost until there is space. Free {needed} bytes on the disk or its volume, and kvd \
         resumes automatically"
    )]
    Unwritten {
        file: String,
        /// The number of bytes waiting to be written.
        needed: u64,
        cause: String,
    },
    /// The data does not fit within the memory limit while it is being loaded.
    #[error(
        "the data needs at least {needed} bytes of memory, but the limit is {max}; nothing was changed. Raise the \
         limit. If you are unsure how much is needed, make it several times larger, then check the actual usage \
         with kvcli stats"
    )]
    MemoryFull {
        /// A lower bound on the memory required, in bytes.
        needed: u64,
        /// The memory limit in bytes.
        max: u64,
    },
    /// Any other error from the operating system.
    #[error("cannot {action} {file}: {cause}{}", advice(cause))]
    Io {
        action: &'static str,
        file: String,
        /// The OS error. It is part of the message, so it is not also exposed as `source`, which would print it twice.
        cause: io::Error,
    },
    /// An earlier write or fsync failed. Pending writes have an unknown outcome, and new writes are rejected.
    #[error(
        "the journal has failed ({cause}): writes that are not yet on disk have an unknown outcome and can be lost; \
         fix the disk, then restart kvd"
    )]
    Failed {
        /// The message of the first failure.
        cause: String,
    },
    #[error("the journal is closed")]
    Closed,
    /// A batch's revision is not the next one in sequence.
    #[error("cannot append revision {found}: expected revision {expected}")]
    OutOfOrder { expected: Revision, found: Revision },
    /// A batch was appended without a sufficient disk space reservation.
    #[error("the batch of revision {revision} has no disk space reservation")]
    Unreserved { revision: Revision },
    /// A snapshot includes writes that were discarded after a leadership change.
    #[error("the cluster's leader changed while the snapshot was being taken: take it again")]
    LeadershipChanged,
    /// A snapshot cannot be finished because the journal has not yet fsynced its last commits.
    #[error("the snapshot ends at revision {end}, but the journal is only durable up to {durable}: sync it first")]
    NotDurable {
        /// The revision at which the snapshot ends.
        end: Revision,
        durable: Revision,
    },
}

/// The reason why a disk space reservation was rejected. Nothing has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReserveError {
    /// The flusher must allocate more space first. Retry after its next cycle, and once more if a larger request took
    /// precedence.
    #[error("waiting for {needed} bytes of space in the journal")]
    Wait {
        /// The size of the write in bytes.
        needed: u64,
    },
    /// The disk is full.
    #[error(
        "no space for {needed} bytes in addition to the next snapshot; nothing was changed. Free disk space, or \
         delete keys"
    )]
    DiskFull {
        /// The size of the write in bytes.
        needed: u64,
    },
    /// Too many revisions are not yet durable. Retry after an fsync.
    #[error("too much of the journal is waiting to be synced to disk; nothing was changed")]
    Behind,
    /// The journal has failed or is closed.
    #[error("the journal accepts no writes until kvd restarts; nothing was changed")]
    Failed,
}

impl Error {
    /// Returns a stable error code for use in scripts.
    pub fn code(&self) -> &'static str {
        match self {
            Error::InUse { .. } => "directory-in-use",
            Error::NewerFormat { .. } => "newer-format",
            Error::Replicated { .. } => "replicated",
            Error::NoMember { .. } => "no-member",
            Error::LeadershipChanged => "taken-back",
            Error::Damaged { .. } => "damaged",
            Error::Missing { .. } => "missing",
            Error::TwoStores { .. } => "two-stores",
            Error::NothingIntact { .. } => "nothing-whole",
            Error::Gone { .. } => "gone",
            Error::Committed { .. } => "committed",
            Error::DiskFull { .. } | Error::Unwritten { .. } => "disk-full",
            Error::Shortage { .. } => "shortage",
            Error::MemoryFull { .. } => "memory-full",
            Error::Io { cause, .. } => match cause.kind() {
                io::ErrorKind::ReadOnlyFilesystem => "read-only",
                io::ErrorKind::PermissionDenied => "permission-denied",
                _ => "io",
            },
            Error::Failed { .. } => "journal-failed",
            Error::Closed => "closed",
            Error::OutOfOrder { .. } => "out-of-order",
            Error::Unreserved { .. } => "unreserved",
            Error::NotDurable { .. } => "not-durable",
        }
    }

    /// Returns whether the error is transient: nothing was lost, and the operation can be retried.
    pub fn is_transient(&self) -> bool {
        matches!(self, Error::DiskFull { .. } | Error::Shortage { .. } | Error::Unwritten { .. })
    }

    pub(crate) fn damaged(file: &str, offset: u64, what: impl Into<String>) -> Error {
        Error::Damaged { file: file.to_owned(), offset, what: what.into() }
    }

    pub(crate) fn io(action: &'static str, file: &str) -> impl FnOnce(io::Error) -> Error {
        move |cause| Error::Io { action, file: file.to_owned(), cause }
    }

    /// Wraps the I/O error of an operation that has no effect if it fails. A lack of file descriptors or memory becomes
    /// `Shortage`.
    pub(crate) fn trying(action: &'static str, file: &str) -> impl FnOnce(io::Error) -> Error {
        move |cause| {
            if is_shortage(&cause) {
                return Error::Shortage { action, file: file.to_owned(), cause };
            }
            Error::io(action, file)(cause)
        }
    }

    /// Like [`trying`](Error::trying), but reports media errors and file system checksum errors as damage.
    pub(crate) fn reading(action: &'static str, file: &str, offset: u64) -> impl FnOnce(io::Error) -> Error {
        move |cause| match Errno::from_io_error(&cause) {
            Some(errno) if kvd_platform::DAMAGE_ERRORS.contains(&errno) => {
                Error::damaged(file, offset, format!("the disk cannot {action} it ({cause})"))
            }
            _ => Error::trying(action, file)(cause),
        }
    }

    /// Like [`trying`](Error::trying), but reports a full disk as `DiskFull`.
    pub(crate) fn growing(action: &'static str, file: &str, needed: u64) -> impl FnOnce(io::Error) -> Error {
        move |cause| {
            if is_full(&cause) {
                return Error::DiskFull { file: file.to_owned(), needed };
            }
            Error::trying(action, file)(cause)
        }
    }

    /// Wraps the I/O error of an append to preallocated space. A full disk leaves at most a torn record there, so the
    /// append can be retried.
    pub(crate) fn appending(file: &str, needed: u64) -> impl FnOnce(io::Error) -> Error {
        move |cause| {
            if is_full(&cause) {
                return Error::Unwritten { file: file.to_owned(), needed, cause: cause.to_string() };
            }
            Error::io("write", file)(cause)
        }
    }
}

impl ReserveError {
    /// Returns a stable error code for use in scripts.
    pub fn code(&self) -> &'static str {
        match self {
            ReserveError::Wait { .. } => "wait",
            ReserveError::DiskFull { .. } => "disk-full",
            ReserveError::Behind => "behind",
            ReserveError::Failed => "journal-failed",
        }
    }
}

fn is_full(cause: &io::Error) -> bool {
    matches!(cause.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn is_shortage(cause: &io::Error) -> bool {
    matches!(Errno::from_io_error(cause), Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM))
}

/// Returns advice for a shortage of file descriptors or memory.
fn shortage_advice(cause: &io::Error) -> &'static str {
    match Errno::from_io_error(cause) {
        Some(Errno::MFILE) => {
            "Raise kvd's open file limit (`ulimit -n`, or LimitNOFILE in systemd), or close \
             connections"
        }
        Some(Errno::NFILE) => "Raise the system's open file limit (`sysctl fs.file-max`)",
        _ => "Free memory",
    }
}

fn advice(source: &io::Error) -> &'static str {
    match source.kind() {
        io::ErrorKind::ReadOnlyFilesystem => ". Mount the file system read-write, or use another directory",
        io::ErrorKind::PermissionDenied => ". Make the user that runs kvd the owner of the directory and its files",
        io::ErrorKind::NotFound => ". Create the directory first, and do not move or delete its files",
        _ => "",
    }
}
