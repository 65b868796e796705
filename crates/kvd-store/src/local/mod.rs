//! The local store: one engine, its open transactions and its background threads.
//!
//! | Module | Purpose |
//! |---|---|
//! | `handle` | One worker thread's handle, which executes requests |
//! | `storage` | The state that all threads share |
//! | `settings`, `recovery` | Configuring the engine, and loading it from disk |
//! | `transactions`, `optimistic` | Open transactions, and the transactions of scripts |
//! | `export`, `import`, `delete_prefix` | Bulk operations |
//! | `access_file`, `timeline_file` | The stored access mode and timelines of a standalone server |
//! | `tickets` | The blocked clients of a partition's replica |
//! | `barrier`, `lone_writer` | Waiting until a response may be sent, and who appends its commit |
//! | `wait_queue` | Waiting for a bucket, for memory or for the disk |
//! | `threads`, `helper` | Starting and stopping `appender`, `background`, `flusher` and `snapshots` |
//! | `clock`, `group_commit`, `priority_lock`, `snapshot_requests` | The policies and state of those threads |

pub(crate) mod access_file;
mod appender;
pub(crate) mod background;
mod barrier;
pub(crate) mod clock;
pub(crate) mod delete_prefix;
pub(crate) mod export;
pub(crate) mod flusher;
pub(crate) mod group_commit;
pub(crate) mod handle;
mod helper;
pub(crate) mod import;
mod indexer;
mod lone_writer;
pub(crate) mod optimistic;
mod priority_lock;
pub(crate) mod recovery;
pub(crate) mod settings;
pub(crate) mod shared_maintenance;
pub(crate) mod snapshot_requests;
pub(crate) mod snapshots;
pub(crate) mod storage;
pub(crate) mod threads;
pub(crate) mod tickets;
pub(crate) mod timeline_file;
pub(crate) mod transactions;
pub(crate) mod wait_queue;
mod watch_loader;
