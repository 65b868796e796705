//! The store beneath both of kvd's protocols.
//!
//! A protocol parses a request, describes it with an [`Access`], and calls the worker thread's [`Store`]. The store
//! authorizes, routes and executes the request, and returns a reply or a [`StoreError`].
//!
//! | Module | Purpose |
//! |---|---|
//! | `store` | The interface for requests, which dispatches to one of the next three modules |
//! | `partitioned` | Many Raft groups: routing, key latches and cross-partition requests |
//! | `replicated` | One Raft group: a local store whose responses wait for a quorum |
//! | `local` | One engine, its open transactions and its background threads |
//! | `backend` | The state that all threads share: opening, status, Sentinel discovery and shutdown |
//! | `waiting` | The queueing of clients that wait for members |
//! | `access`, `context`, `error` | What a request accesses, who sends it, and why it fails |
//! | `auth`, `token_admin`, `watch_guard`, `audit` | Tokens, permissions and the audit log |
//! | `libraries`, `library_admin` | Function libraries, and their changes |
//! | `overrides` | The stored settings from CONFIG SET of a standalone server |
//! | `budget` | The memory that clients make the server hold |
//! | `timing` | Histograms, and the durations of fsyncs, Raft commits and snapshots |
//! | `data_dir`, `damage` | File names in the data directory, and advice on damaged files |

// The futures that execute nested requests exceed the compiler's default recursion limit.
#![recursion_limit = "256"]

mod access;
mod audit;
mod auth;
mod backend;
pub mod blocking;
mod budget;
mod connections;
mod context;
mod damage;
mod data_dir;
mod error;
mod file_changes;
pub mod heap;
mod libraries;
mod library_admin;
mod local;
mod offline;
mod offline_export;
mod overrides;
mod partitioned;
mod pressure;
mod replicated;
mod resident;
mod store;
pub mod timing;
mod token_admin;
mod util;
mod waiting;
mod watch_guard;

pub use self::access::{Access, Route};
pub use self::audit::{AUDIT, AuditSubject};
pub use self::auth::authenticate::{Auth, AuthCache, Authentication, Authenticator};
pub use self::auth::authorize::{AuthenticatedUser, Principal};
pub use self::auth::failures::RepeatedFailure;
pub use self::auth::tokens;
pub use self::auth::tokens::file::{check_name, parse_tokens};
pub use self::auth::tokens::secret::constant_time_eq;
pub use self::backend::Backend;
pub use self::backend::addresses::{ClientAddresses, ClientOrigin};
pub use self::backend::discovery::{Discovery, DiscoveryError, Located};
pub use self::backend::open::{OpenHooks, check_standalone_data};
pub use self::backend::status::{RequestedSnapshots, StoreInfo};
pub use self::budget::account::{Account, Allowance, Charge, NoRoom};
pub use self::budget::claims::{self, Claims, Refusal};
pub use self::budget::counted::Counted;
pub use self::budget::sizes::{self, SMALL_BYTES, TURN_BYTES_MAX};
pub use self::budget::{BUFFERS, CLIENTS, PEERS, TRANSACTIONS};
pub use self::budget::{Budget, BudgetStats, STALLED_TIMEOUT};
pub use self::connections::Connections;
pub use self::context::{BeforeLongRun, CommandRef, Context, Executed, Receipt, StoreRevision, replica_epoch};
pub use self::damage::explain_damage;
pub use self::data_dir::{
    PARTITIONS_DIR, SECRET_FILE, TOKENS_REQUIRED_FILE, expects_cluster, has_data, replica_of, secret_file,
};
pub use self::error::StoreError;
pub use self::file_changes::{Changed, FileChanges};
pub use self::libraries::Libraries;
pub use self::libraries::catalog::{Catalog, Function, Library, LibraryChange, LibraryPolicy};
pub use self::libraries::stored::{read_libraries, replicated_libraries, write_libraries};
pub use self::library_admin::{
    LibraryError, LibraryOrigin, change_libraries, confirm_libraries, list_libraries, loaded_libraries,
    must_confirm_function,
};
pub use self::local::export::Chunk;
pub use self::local::optimistic::Optimistic;
pub use self::local::snapshot_requests::{SnapshotRequests, SnapshotStatus};
pub use self::local::storage::{CLUSTER, Partition};
pub use self::local::transactions::{Arrival, Reservation};
pub use self::local::wait_queue::{QueuedRequest, WaitQueue};
pub use self::offline::OfflineDir;
pub use self::offline_export::OfflineExport;
pub use self::overrides::{overrides_memory, read_overrides, write_overrides};
pub use self::partitioned::codec::forwarded::{Forwarded, ForwardedResponse};
pub use self::partitioned::codec::resp_batch::{
    BatchEntry, BatchResponse, Published, RespBatch, ScriptCommand, WatchedKey,
};
pub use self::partitioned::commits::{MergedWatch, Polled};
pub use self::partitioned::directory::{init_first_node, is_replica_complete};
pub use self::partitioned::endpoints::Viewpoint;
pub use self::partitioned::export::MergedExport;
pub use self::partitioned::gets::KEYS_MAX as GETS_MAX;
pub use self::partitioned::map::{Map, Report};
pub use self::partitioned::node::Node;
pub use self::partitioned::rpc::{Group, Rpc, RpcTarget};
pub use self::partitioned::stats::add_counters;
pub use self::partitioned::survivor::{RecoveredNode, recover_node};
pub use self::partitioned::tickets::Ticket;
pub use self::pressure::Pressure;
pub use self::replicated::bootstrap::{init_cluster, recover_cluster};
pub use self::replicated::cluster_secret::links as cluster_links;
pub use self::replicated::departure::{Departure, End};
pub use self::replicated::formation::probe;
pub use self::replicated::leader_pool::Destination;
pub use self::replicated::leader_stream::LeaderStream;
pub use self::replicated::member::{LEADER_TIMEOUT, Member, own_address};
pub use self::replicated::rejoin::{is_rejoining, may_succeed_later, resume_rejoin};
pub use self::replicated::transfer::Admission;
pub use self::resident::resident_memory;
pub use self::store::Store;
pub use self::store::bulk::{Exporting, Importing, Watching};
pub use self::store::routing::Protocols;
pub use self::token_admin::{check_token_file, create_tokens, list_tokens, revoke_token};
pub use self::util::{every, locked};
pub use self::waiting::{AttemptSite, Turn, Waiter};
pub use self::watch_guard::{Guard, Guards, STOPPING};
