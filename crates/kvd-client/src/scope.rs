//! The state of an open transaction, which a client attaches to its requests and updates from the responses.

use std::sync::atomic::{AtomicBool, Ordering};

use http::HeaderValue;
use kvd_rest::transaction::TransactionId;

use crate::Error;

/// The transaction state that all clones of a transaction's client share.
#[derive(Debug)]
pub(crate) struct Scope {
    pub(crate) id: TransactionId,
    /// Set when the server rejects a request because of a conflict with another commit.
    pub(crate) conflicted: AtomicBool,
    /// Set when a response shows that the transaction has ended.
    pub(crate) ended: AtomicBool,
}

impl Scope {
    /// Returns the value of the `Kvd-Tx` header.
    pub(crate) fn header(&self) -> HeaderValue {
        HeaderValue::try_from(self.id.to_string()).expect("a transaction ID is hexadecimal")
    }

    /// Records whether `error` shows that the transaction has conflicted or ended.
    pub(crate) fn note(&self, error: &Error) {
        if error.is_conflict() {
            // Relaxed is sufficient: the flag is read only after this request has been awaited.
            self.conflicted.store(true, Ordering::Relaxed);
        }
        if error.code() == Some("transaction-ended") {
            self.end();
        }
    }

    pub(crate) fn end(&self) {
        // Relaxed is sufficient: the flag is read only after this request has been awaited.
        self.ended.store(true, Ordering::Relaxed);
    }
}
