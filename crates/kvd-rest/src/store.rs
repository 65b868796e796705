//! The store's state as it appears in responses: revisions, entity tags and expiry times.

use http::HeaderName;
use kvd_types::{Entry, Epoch, Etag, Now, Revision};

/// The header with the revision that a response reflects.
pub(crate) const KVD_REVISION: HeaderName = HeaderName::from_static("kvd-revision");

/// The header with the store's epoch, which lets clients detect a different store.
pub(crate) const KVD_STORE: HeaderName = HeaderName::from_static("kvd-store");

/// The store's epoch and current time, as needed to build a response.
#[derive(Clone, Copy, Debug)]
pub struct StoreContext {
    /// The epoch that identifies the store.
    pub epoch: Epoch,
    /// The store's current time.
    pub now: Now,
}

impl StoreContext {
    /// Returns the entity tag for a revision, or `None` for revision 0, which marks an uncommitted write.
    pub(super) fn etag(self, revision: Revision) -> Option<Etag> {
        (revision != Revision(0)).then_some(Etag { epoch: self.epoch, revision })
    }

    /// Returns the expiry time in Unix milliseconds, or `None` if the entry does not expire.
    pub(super) fn expires_at_ms(self, entry: &Entry) -> Option<u64> {
        entry.expiry.map(|expiry| self.now.wall_ms_at(expiry))
    }

    /// Returns the remaining TTL in milliseconds, or `None` if the entry does not expire.
    pub(super) fn ttl_ms(self, entry: &Entry) -> Option<u64> {
        entry.expiry.map(|expiry| self.now.left_ms(expiry))
    }
}
