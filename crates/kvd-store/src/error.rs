//! The errors of the store. `render` converts them for each protocol.

pub(crate) mod render;

use kvd_rest::copies::OTHER_HISTORY;
use kvd_types::{Database, Error, Key, LimitExceeded, Revision};

use self::render::RemoteError;
use crate::auth::authorize::Denied;
use crate::budget::account::NoRoom;

/// The reason why the store did not complete a request.
#[derive(Clone, Debug)]
pub enum StoreError {
    /// The engine rejected the request.
    Engine(Error),
    Denied(Denied),
    /// The client's token has been revoked or has expired.
    InvalidToken,
    /// The store is still loading. The text describes the progress.
    Loading(String),
    /// No leader was reached, and nothing was done. The request may be routed again.
    NoLeader,
    /// This member did not reach the revision that a local read asked for.
    Behind(Revision),
    /// The clients' budget is exhausted, and nothing was done. The request runs again once memory is available.
    NoResponseMemory,
    /// The request does not fit in the process even alone, and nothing was done.
    NoRoom(NoRoom),
    /// A watch asked for commits that are no longer retained.
    CommitsNotKept(String),
    /// A bug in the server. The details are logged.
    Internal,

    /// Another request is using the transaction.
    TransactionBusy,
    TransactionEnded,
    /// Open transactions use too much memory.
    TransactionsFull(LimitExceeded),
    /// The transaction is restricted to the first database, but the request uses the second.
    OtherDatabase(Database, Database),

    /// Other cross-partition requests kept the keys locked for too long.
    KeysLocked,
    /// A cross-partition write may or may not have been committed.
    DecisionUnknown,
    /// A read-only transaction used these two keys, which are in different partitions.
    SecondPartition(Box<[(Key<'static>, u16); 2]>),
    /// A listing in a transaction spans partitions.
    ListAcrossPartitions,
    /// A read of several partitions asked for a minimum revision.
    ReadAcrossPartitions,
    /// A watch of several partitions asked for a starting revision.
    WatchAcrossPartitions,

    /// An administrative change of the cluster was rejected.
    MembersUnchanged(String),
    /// A change of the tokens is invalid.
    BadTokens(String),
    /// The request needs a data directory, but the store has none.
    InMemory,
    JournalFailed(String),
    SnapshotFailed(String),
    /// The journal cannot be written for lack of file descriptors or memory.
    Shortage(String),
    DiskFull(Option<String>),
    /// This member has an alarm.
    Unhealthy(String),

    /// An error with a more specific message.
    Explained(Box<StoreError>, String),
    /// An error that another node has already rendered.
    Remote(RemoteError),
}

impl StoreError {
    /// A write may or may not have taken effect.
    pub(crate) const OUTCOME_UNKNOWN: StoreError = StoreError::Engine(Error::OutcomeUnknown);

    /// Replaces the error's message.
    pub fn explained(self, message: impl Into<String>) -> StoreError {
        StoreError::Explained(Box::new(self), message.into())
    }

    /// Returns the error for a watch that resumes after a revision from another history.
    pub(crate) fn forked(revision: Revision) -> StoreError {
        StoreError::CommitsNotKept(format!(
            "revision {revision} {OTHER_HISTORY}, which has lost commits in a crash or was replaced by an older copy"
        ))
    }

    /// Names the partition in which the error occurred.
    pub(crate) fn in_partition(self, partition: u16) -> StoreError {
        let message = format!("partition {partition}: {self}");
        self.explained(message)
    }
}

impl From<Error> for StoreError {
    fn from(error: Error) -> StoreError {
        StoreError::Engine(error)
    }
}

impl From<LimitExceeded> for StoreError {
    fn from(exceeded: LimitExceeded) -> StoreError {
        StoreError::Engine(exceeded.into())
    }
}

impl From<Denied> for StoreError {
    fn from(denied: Denied) -> StoreError {
        StoreError::Denied(denied)
    }
}
