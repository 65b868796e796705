//! What is behind the door: the store, and control of the server. Clients come to it by `door` alone; the server's own threads
//! have it.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use kvd_engine::Engine;
use kvd_wire::rest::problem::Problem;
use tokio::sync::Notify;
use tokio::sync::mpsc::UnboundedSender;

use super::member::Member;
use super::partitions::Node;
use super::reloading::Asker;
use super::snapshots::Asked;
use super::store::Opened;
use super::transactions::Transactions;

/// The store, and control of the server.
pub(super) struct Inside {
    /// None while the store is loading.
    opened: OnceLock<Opened>,
    /// How far the loading is, for people.
    progress: Mutex<String>,
    /// Transactions that clients hold open.
    pub(super) transactions: Arc<Transactions>,
    /// Requests for snapshots, and what became of them.
    pub(super) snapshots: Asked,
    /// Requests to read the configuration again.
    pub(super) reload_askers: UnboundedSender<Asker>,
    /// A client has asked for the server's end.
    stop_asked: Notify,
}

impl Inside {
    /// Before the store is open.
    pub(super) fn new(transactions: Transactions, reload_askers: UnboundedSender<Asker>) -> Inside {
        Inside {
            opened: OnceLock::new(),
            progress: Mutex::new("the store is still loading".to_owned()),
            transactions: Arc::new(transactions),
            snapshots: Asked::new(),
            reload_askers,
            stop_asked: Notify::new(),
        }
    }

    /// The store is open.
    pub(super) fn set_opened(&self, opened: Opened) {
        assert!(self.opened.set(opened).is_ok(), "the store is opened once");
    }

    /// The store and what goes with it, for callers that come after it was opened.
    pub(super) fn opened(&self) -> &Opened {
        self.opened.get().expect("the store is open")
    }

    /// The store; none while it is loading.
    #[inline]
    pub(super) fn loaded(&self) -> Option<&Engine> {
        self.opened.get().map(|opened| &opened.engine)
    }

    /// This server's part in a cluster, if it has one.
    #[inline]
    pub(super) fn member(&self) -> Option<&Member> {
        self.opened.get()?.member.as_ref()
    }

    /// This server's part in a store with partitions, if it has one.
    #[inline]
    pub(super) fn node(&self) -> Option<&Arc<Node>> {
        self.opened.get()?.node.as_ref()
    }

    /// The store.
    ///
    /// # Errors
    /// It is still loading.
    pub(super) fn engine(&self) -> Result<&Engine, Problem> {
        self.loaded().ok_or_else(|| Problem::loading(self.progress()))
    }

    pub(super) fn set_progress(&self, progress: String) {
        *self.locked_progress() = progress;
    }

    pub(super) fn progress(&self) -> String {
        self.locked_progress().clone()
    }

    /// Has the server end in order.
    pub(super) fn ask_to_stop(&self) {
        self.stop_asked.notify_one();
    }

    /// Waits until a client has asked for that.
    pub(super) async fn stop_is_asked(&self) {
        self.stop_asked.notified().await;
    }

    /// It is whole between any two statements.
    fn locked_progress(&self) -> MutexGuard<'_, String> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
