//! Atomic read-modify-write operations and TTL changes. The server executes them, so concurrent clients do not lose
//! updates.

use std::time::Duration;

use bytes::Bytes;
use kvd_rest::body::{IncrementAnswer, TtlAnswer};
use kvd_types::{Key, Rule, Set, Ttl};

use crate::client::named;
use crate::request::OneKey;
use crate::txn::ttl_of;
use crate::{Client, Error, answer, verbs};

impl Client {
    /// Adds `by` to a value that holds a 64-bit decimal integer. A missing key counts as 0.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with status 409 if the value is not such an integer or the sum overflows.
    pub async fn increment(&self, key: impl AsRef<[u8]>, by: i64) -> Result<IncrementAnswer<'static>, Error> {
        match verbs::increment(named(&key)?, by)? {
            OneKey::Direct(request) => self.call(request, answer::document).await,
            OneKey::Batch(request) => self.call(request, answer::incremented_of_batch).await,
        }
    }

    /// Appends `bytes` to a value and returns the new length. A missing key counts as empty. Inside an interactive
    /// transaction, the client reads the value and writes it back.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with status 413 if the value would exceed the size limit.
    pub async fn append(&self, key: impl AsRef<[u8]>, bytes: impl Into<Bytes>) -> Result<u64, Error> {
        if self.is_scoped() {
            return self.append_by_writing(named(&key)?, &bytes.into()).await;
        }
        let request = verbs::modify(named(&key)?, Rule::Append { bytes: bytes.into() })?;
        self.call(request, answer::appended_of_batch).await
    }

    /// Appends by reading the value and writing it back. The enclosing transaction makes the two steps atomic.
    async fn append_by_writing(&self, key: Key<'_>, bytes: &[u8]) -> Result<u64, Error> {
        let (mut value, content_type, ttl) = match self.get(&key).await? {
            Some(value) => (value.bytes.to_vec(), value.meta.content_type, Ttl::Keep),
            None => (Vec::new(), None, Ttl::Default),
        };
        value.extend_from_slice(bytes);

        let size = value.len() as u64;
        self.set_with(Set { content_type, ttl, ..Set::new(key, value) }).await?;
        Ok(size)
    }

    /// Returns the remaining TTL of `key`, or `None` if the key does not exist.
    pub async fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<TtlAnswer<'static>>, Error> {
        self.call(verbs::ttl(&named(&key)?), answer::document_if_found).await
    }

    /// Makes `key` expire after `ttl`, rounded down to milliseconds with a minimum of 1 ms. Returns `false` if the key
    /// does not exist.
    pub async fn expire(&self, key: impl AsRef<[u8]>, ttl: Duration) -> Result<bool, Error> {
        self.change_expiry(key, ttl_of(ttl)).await
    }

    /// Removes the expiry of `key`. Returns `false` if the key does not exist.
    pub async fn persist(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        self.change_expiry(key, Ttl::None).await
    }

    async fn change_expiry(&self, key: impl AsRef<[u8]>, ttl: Ttl) -> Result<bool, Error> {
        match verbs::expire(named(&key)?, ttl)? {
            OneKey::Direct(request) => self.call(request, answer::found).await,
            OneKey::Batch(request) => self.call(request, answer::found_of_batch).await,
        }
    }
}
