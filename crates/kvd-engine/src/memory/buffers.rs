//! Accounts for memory outside the store, such as network buffers, that counts toward its memory limit.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed; // Relaxed: the counters publish no other data

/// Shared byte counters for memory outside the store. Clones update the same counters.
#[derive(Clone, Debug, Default)]
pub struct Buffers(Arc<Counters>);

#[derive(Debug, Default)]
struct Counters {
    bytes: AtomicU64,
    /// The memory of requests and responses, which is not a part of `bytes`.
    request_bytes: AtomicU64,
    /// The part of `request_bytes` that may exceed the memory limit.
    exempt_bytes: AtomicU64,
}

impl Buffers {
    /// Counts memory that the store must leave free, as if it were stored data.
    pub fn add(&self, bytes: u64) {
        self.0.bytes.fetch_add(bytes, Relaxed);
    }

    pub fn remove(&self, bytes: u64) {
        self.0.bytes.fetch_sub(bytes, Relaxed);
    }

    /// Changes the memory of requests and responses.
    pub fn change_requests(&self, change: i64) {
        self.0.request_bytes.fetch_add(change.cast_unsigned(), Relaxed);
    }

    /// Lets requests and responses use this much memory without displacing stored data.
    pub fn exempt_requests(&self, bytes: u64) {
        self.0.exempt_bytes.store(bytes, Relaxed);
    }

    /// Returns the total.
    pub fn bytes(&self) -> u64 {
        self.0.bytes.load(Relaxed) + self.0.request_bytes.load(Relaxed)
    }

    /// Returns the part of the total that counts toward the memory limit.
    #[inline]
    pub fn limited_bytes(&self) -> u64 {
        self.0.bytes.load(Relaxed) + self.displacing_bytes()
    }

    /// Returns the part of the requests and responses that counts toward the memory limit.
    #[inline]
    pub fn displacing_bytes(&self) -> u64 {
        self.0.request_bytes.load(Relaxed).saturating_sub(self.0.exempt_bytes.load(Relaxed))
    }
}
