//! The kvd server: connections, and the two protocols that translate between clients and the store.
//!
//! | Module | Purpose |
//! |---|---|
//! | `lifecycle`, `shutdown`, `network_wait`, `reloading` | Starting, reloading and stopping the server |
//! | `worker` | The worker threads, which run the connections |
//! | `peer` | Connections from other members |
//! | `sentinel` | The port on which Redis Sentinel clients find the leader |
//! | `rest`, `resp` | REST and the Redis protocol |
//! | `status` | The process's share of statistics, and the task that samples them |
//! | `state`, `live_settings` | The state that all threads share, and each worker's view of it |
//! | `activity` | Request counts, latencies, hot keys and the slow log |
//! | `time_slice` | How long a connection may run before the others |
//! | `contention` | The queues in which writes wait for a script that keeps conflicting |
//! | `functions`, `script_log` | Compiling function libraries before they are stored; the log lines of Lua code |
//! | `backup` | The store's side of scheduled backups |
//! | `pubsub` | Subscriptions, key tracking and push messages |
//! | `net` | Listeners, TLS and timeouts |

// The futures that execute nested requests exceed the compiler's default recursion limit.
#![recursion_limit = "256"]

mod activity;
mod backup;
mod boxed;
mod contention;
mod functions;
mod lifecycle;
mod live_settings;
mod net;
mod network_wait;
mod peer;
mod pubsub;
mod reloading;
mod resp;
mod rest;
mod script_log;
mod sentinel;
mod shutdown;
mod state;
mod status;
mod time_slice;
mod worker;

pub use self::backup::check_backup_location;
pub use self::lifecycle::{OTHER_FILES, Show, Started, certificate_warnings, check_addresses, check_files, run};
pub use self::net::listener::{BACKLOG, CannotListen};
pub use self::net::socket_path::SocketPath;
pub use self::reloading::Supervisor;
pub use self::shutdown::raise_open_files_limit;
