//! Reads, lists and restores old versions of a key. The server must be configured to retain them (`history.versions`).

use kvd_rest::body::{HistoryAnswer, SetItem};
use kvd_types::Revision;

use crate::client::named;
use crate::{Client, Error, Value, answer, verbs};

impl Client {
    /// Returns the value that `key` had at `revision`, or `None` if the key did not exist then.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with status 410 if the server no longer retains that revision.
    pub async fn get_at(&self, key: impl AsRef<[u8]>, revision: Revision) -> Result<Option<Value>, Error> {
        self.call(verbs::get_at(&named(&key)?, revision), answer::value).await
    }

    /// Returns the retained versions of `key`, newest first and including the current version. Returns `None` if the
    /// server has no record of the key.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with the code `history-off` if version history is disabled.
    pub async fn history(&self, key: impl AsRef<[u8]>) -> Result<Option<HistoryAnswer<'static>>, Error> {
        self.call(verbs::history(&named(&key)?), answer::document_if_found).await
    }

    /// Writes the value that `key` had at revision `to` as its newest version. An existing key keeps its current expiry.
    /// A missing key gets the expiry of the restored version, or the server's default TTL if that expiry has passed.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with status 404 if the key did not exist at that revision, or 410 if that version is
    /// no longer retained.
    pub async fn rollback(&self, key: impl AsRef<[u8]>, to: Revision) -> Result<SetItem<'static>, Error> {
        self.call(verbs::rollback(&named(&key)?, to), answer::document).await
    }
}
