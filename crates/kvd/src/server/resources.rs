//! The store and the server's controls. Client requests reach them only through authorization, while internal threads
//! use them directly.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use kvd_engine::Engine;
use kvd_wire::rest::problem::Problem;
use tokio::sync::Notify;
use tokio::sync::mpsc::UnboundedSender;

use super::member::Member;
use super::partitions::Node;
use super::reloading::ReloadResponder;
use super::snapshots::SnapshotRequests;
use super::store::Opened;
use super::transactions::Transactions;

/// The state that a client can access once it is authorized.
pub(super) struct Resources {
    /// The opened store. It is unset while the store is loading.
    opened: OnceLock<Opened>,
    /// A human-readable description of the loading progress.
    progress: Mutex<String>,
    /// The open interactive transactions.
    pub(super) transactions: Arc<Transactions>,
    /// Snapshot requests and their results.
    pub(super) snapshots: SnapshotRequests,
    /// Requests to reload the configuration.
    pub(super) reload_requests: UnboundedSender<ReloadResponder>,
    /// Notified when a client requests a shutdown.
    stop_asked: Notify,
}

impl Resources {
    pub(super) fn new(transactions: Transactions, reload_requests: UnboundedSender<ReloadResponder>) -> Resources {
        Resources {
            opened: OnceLock::new(),
            progress: Mutex::new("the store is still loading".to_owned()),
            transactions: Arc::new(transactions),
            snapshots: SnapshotRequests::new(),
            reload_requests,
            stop_asked: Notify::new(),
        }
    }

    pub(super) fn set_opened(&self, opened: Opened) {
        assert!(self.opened.set(opened).is_ok(), "the store is opened once");
    }

    /// Returns the opened store. Panics while it is still loading.
    pub(super) fn opened(&self) -> &Opened {
        self.opened.get().expect("the store is open")
    }

    /// Returns the engine, or `None` while the store is loading.
    #[inline]
    pub(super) fn loaded(&self) -> Option<&Engine> {
        self.opened.get().map(|opened| &opened.engine)
    }

    /// Returns this server's cluster member, or `None` on a standalone server.
    #[inline]
    pub(super) fn member(&self) -> Option<&Member> {
        self.opened.get()?.member.as_ref()
    }

    /// Returns this server's node, or `None` unless the store is partitioned.
    #[inline]
    pub(super) fn node(&self) -> Option<&Arc<Node>> {
        self.opened.get()?.node.as_ref()
    }

    /// Returns the engine, or an error with the progress while the store is loading.
    pub(super) fn engine(&self) -> Result<&Engine, Problem> {
        self.loaded().ok_or_else(|| Problem::loading(self.progress()))
    }

    pub(super) fn set_progress(&self, progress: String) {
        *self.locked_progress() = progress;
    }

    pub(super) fn progress(&self) -> String {
        self.locked_progress().clone()
    }

    /// Requests a graceful shutdown.
    pub(super) fn request_stop(&self) {
        self.stop_asked.notify_one();
    }

    /// Waits until a client requests a shutdown.
    pub(super) async fn stop_requested(&self) {
        self.stop_asked.notified().await;
    }

    /// Locks the progress text. Poisoning is ignored because the text is always valid.
    fn locked_progress(&self) -> MutexGuard<'_, String> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
