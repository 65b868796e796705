//! The end of a record that refers to a collection, and the expiry times that the collection adds to its key.

// This is a standard atomic even in model checker builds, because it synchronizes no other data.
use std::sync::atomic::{AtomicUsize, Ordering};

use kvd_types::collections::Contents;
use kvd_types::{Collection, Expiry, Now};

pub(crate) struct CollectionTail {
    collection: Collection,
    /// An estimate of the node bytes that the next version shares with this one.
    shared_bytes: AtomicUsize,
}

impl CollectionTail {
    pub(super) fn new(collection: Collection) -> CollectionTail {
        CollectionTail { collection, shared_bytes: AtomicUsize::new(0) }
    }

    pub(crate) fn collection(&self) -> &Collection {
        &self.collection
    }

    /// Notes the collection that replaces this one, if any. The bucket must be locked.
    #[inline(never)]
    pub(crate) fn note_successor(&self, successor: Option<&CollectionTail>) {
        let shared_bytes =
            successor.map_or(0, |next| next.collection.inherited_bytes().min(self.collection.node_bytes()));
        self.shared_bytes.store(shared_bytes, Ordering::Relaxed); // Relaxed: the value is only an estimate
    }

    /// Estimates the node bytes that freeing this version releases. It decides only how soon the version is freed.
    #[inline(never)]
    pub(crate) fn released_bytes(&self) -> u64 {
        let shared_bytes = self.shared_bytes.load(Ordering::Relaxed); // Relaxed: the value is only an estimate
        (self.collection.node_bytes() - shared_bytes) as u64
    }
}

/// Returns when the first field of a hash expires.
pub(crate) fn first_field_expiry(collection: &Contents) -> Option<Expiry> {
    let first = collection.fields_expired_by(u64::MAX).min(1);
    (first > 0).then(|| collection.fields_by_expiry(0..first).next_pair().map(|(_, at_ms)| Expiry::Wall(at_ms)))?
}

/// Returns when the expiry sweep must visit a collection whose key has `expiry`.
pub(crate) fn sweep_time(expiry: Option<Expiry>, collection: &Contents, now: Now) -> Option<Expiry> {
    expiry.into_iter().chain(first_field_expiry(collection)).min_by_key(|expiry| now.wall_ms_at(*expiry))
}
