//! Collects per-partition revisions in a [`RevisionLog`]. A cross-partition response carries one revision per
//! partition, but adding a field for them to the public response types would break programs that construct or match
//! those types.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kvd_types::Revision;
use kvd_wire::rest::body::{Message, decode_revisions};

use crate::answer::{self, ResponseError};
use crate::transport::{Incoming, Outgoing};
use crate::{Client, Error};

/// Collects the revision of each partition from the responses that a client receives. See
/// [`Client::logging_revisions`].
///
/// Clones share their contents. If several responses include the same partition, as the pages of a listing can, the
/// first revision is kept.
#[derive(Clone, Debug, Default)]
pub struct RevisionLog(Arc<Mutex<BTreeMap<u16, Revision>>>);

impl RevisionLog {
    /// Returns the revisions by partition number, and empties the log. A store without partitions reports none.
    pub fn take(&self) -> BTreeMap<u16, Revision> {
        std::mem::take(&mut *self.lock())
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u16, Revision>> {
        // The map is valid after every insertion, so a panic cannot corrupt it.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Client {
    /// Returns a client that records in `log` the per-partition revisions of batches, one-shot transactions, lists, imports and
    /// deletes by prefix. It parses each of these responses twice.
    #[must_use]
    pub fn logging_revisions(&self, log: &RevisionLog) -> Client {
        let mut client = self.clone();
        client.revisions = Some(log.clone());
        client
    }

    /// Sends a request that several partitions may execute.
    pub(crate) async fn call_merged<M: Message>(&self, outgoing: Outgoing) -> Result<M, Error> {
        self.call(outgoing, |response| self.read_merged(response)).await
    }

    /// Decodes a response that may come from several partitions, and logs its revisions.
    pub(crate) fn read_merged<M: Message>(&self, response: Incoming) -> Result<M, ResponseError> {
        let (Some(log), Some(format)) = (&self.revisions, answer::format_of(&response.headers)) else {
            return answer::document(response);
        };
        let body = response.body.clone();
        let message = answer::document(response)?;
        let revisions =
            decode_revisions(format, &body).map_err(|error| ResponseError::NotUnderstood(error.to_string()))?;
        let mut logged = log.lock();
        for (partition, revision) in revisions {
            logged.entry(partition).or_insert(revision);
        }
        Ok(message)
    }
}
