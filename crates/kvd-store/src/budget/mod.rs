//! Bounds the memory that clients make the server hold. See `docs/decisions/0036-client-memory.md`.
//!
//! | Module | Purpose |
//! |---|---|
//! | `claims` | The memory of one attempt of a request, which is retried after a wait if it needs more |
//! | `account` | What one client holds |
//! | `ledger` | What all clients hold, and who may take more |
//! | `sizes` | The size of a budget, and how much memory the process has left |
//! | `counted` | The server's own tables, which count as stored data instead |

pub(crate) mod account;
pub mod claims;
pub(crate) mod counted;
pub(crate) mod ledger;
pub(crate) mod sizes;
#[cfg(test)]
mod tests;

use std::sync::{Arc, LazyLock};

use kvd_engine::Buffers;

use self::ledger::{Budget, Process};
use crate::heap;

static PROCESS: LazyLock<Arc<Process>> = LazyLock::new(|| Process::new(heap::resident_bytes_within));

/// The memory outside the stores of this process.
pub static BUFFERS: LazyLock<Buffers> = LazyLock::new(Buffers::default);

/// The budget for the requests and responses of this server's clients.
pub static CLIENTS: LazyLock<Budget> = LazyLock::new(|| Budget::new(BUFFERS.clone(), &PROCESS));

/// The budget for the requests that other nodes forward. Their senders can hold the loans of their own nodes, so two nodes would
/// wait for each other if these requests used [`CLIENTS`].
pub static PEERS: LazyLock<Budget> = LazyLock::new(|| Budget::new(BUFFERS.clone(), &PROCESS));

/// The budget for open transactions, which hold memory between requests. The engine counts them towards `memory.max`.
pub static TRANSACTIONS: LazyLock<Budget> = LazyLock::new(|| Budget::new(Buffers::default(), &PROCESS));

pub(crate) fn all() -> [&'static Budget; 3] {
    [&CLIENTS, &PEERS, &TRANSACTIONS]
}
