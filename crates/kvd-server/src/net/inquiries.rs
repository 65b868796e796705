//! Lets any thread list or close HTTP connections. Only a connection's own worker knows it, so requests cost no shared write.

use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use kvd_rest::clients::ClientEntry;
use kvd_store::locked;
use tokio::sync::{mpsc, oneshot};

/// The size of each cluster member's range of client IDs. Ranges are disjoint so that a REDIRECT to an ID from another
/// member cannot reach an unrelated client. Redis clients get the lower half of a range, and HTTP clients the upper half.
const IDS_OF_MEMBER: u64 = 1_000_000_000_000;

/// The number of ID ranges that fit in JavaScript's safe integers.
const ID_RANGES: u64 = 9_000;

/// The number of inquiries that can wait for one worker.
const QUEUED_MAX: usize = 16;

/// A question to a worker about its HTTP connections.
pub(crate) enum Inquiry {
    List(oneshot::Sender<Vec<ClientEntry>>),
    /// Closes the connection with this ID, and returns whether the worker has it.
    Close(u64, oneshot::Sender<bool>),
}

/// The channels to all workers.
#[derive(Default)]
pub(crate) struct Inquiries {
    workers: Mutex<Vec<mpsc::Sender<Inquiry>>>,
    connections: AtomicU64,
}

/// Returns the ID that precedes those of a member's clients. A standalone server is member 0.
pub(crate) fn first_client_id(member: u64) -> u64 {
    member % ID_RANGES * IDS_OF_MEMBER
}

/// Formats a client's address as CLIENT LIST does.
pub(crate) fn shown(address: Option<SocketAddr>) -> String {
    address.map_or("unix:0".to_owned(), |address| address.to_string())
}

impl Inquiries {
    /// Adds a worker, which must answer the inquiries that it receives.
    pub(crate) fn join(&self) -> mpsc::Receiver<Inquiry> {
        let (sender, receiver) = mpsc::channel(QUEUED_MAX);
        locked(&self.workers).push(sender);
        receiver
    }

    /// Returns the ID for a new HTTP connection.
    pub(crate) fn next_id(&self, member: u64) -> u64 {
        let number = self.connections.fetch_add(1, Ordering::Relaxed) + 1; // Relaxed: IDs only need to be unique
        first_client_id(member) + IDS_OF_MEMBER / 2 + number
    }

    pub(crate) async fn list(&self) -> Vec<ClientEntry> {
        self.ask(Inquiry::List).await.into_iter().flatten().collect()
    }

    /// Closes a connection, and returns whether it was open.
    pub(crate) async fn close(&self, id: u64) -> bool {
        self.ask(|answer| Inquiry::Close(id, answer)).await.contains(&true)
    }

    /// Returns the answers of all workers, except those that are stopping.
    async fn ask<T>(&self, inquiry: impl Fn(oneshot::Sender<T>) -> Inquiry) -> Vec<T> {
        let workers = locked(&self.workers).clone();
        let mut answers = Vec::new();

        for worker in workers {
            let (answer, answered) = oneshot::channel();
            if worker.send(inquiry(answer)).await.is_ok() {
                answers.extend(answered.await);
            }
        }
        answers
    }
}
