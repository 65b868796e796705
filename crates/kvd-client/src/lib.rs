//! A client library for kvd, with an async API ([`Client`]) and a [`blocking`] API.
//!
//! Keys are byte strings of up to 64 KiB. Values are byte strings up to the server's limit (64 MiB by default). To
//! start a server for the examples, run `make run`.
//!
//! ```no_run
//! use kvd_client::blocking;
//! use kvd_client::{Client, Error};
//!
//! fn main() -> Result<(), Error> {
//!     let client = blocking::Client::new(Client::new("http://127.0.0.1:7480")?)?;
//!
//!     client.set("greeting", "hello")?;
//!     let value = client.get("greeting")?;
//!     assert_eq!(value.expect("just set").bytes, "hello");
//!     assert_eq!(client.get("no such key")?, None);
//!     Ok(())
//! }
//! ```
//!
//! The async client has the same methods and runs on Tokio:
//!
//! ```no_run
//! use kvd_client::{Client, Condition, Error, Key, Set, Txn};
//!
//! # async fn tour() -> Result<(), Error> {
//! let client = Client::new("http://127.0.0.1:7480")?;
//!
//! // Write only if the value has not changed since it was read.
//! let value = client.get("greeting").await?.expect("the key was set earlier");
//! let tag = value.meta.etag.expect("a committed value has an ETag");
//! let if_unchanged = Condition::AnyOf(vec![tag]);
//! let set = Set { condition: if_unchanged, ..Set::new(Key::new(b"greeting")?, "hello again") };
//! match client.set_with(set).await {
//!     Ok(written) => println!("new ETag: {}", written.etag.expect("the write is committed")),
//!     Err(error) if error.code() == Some("precondition-failed") => println!("the value has changed"),
//!     Err(error) => return Err(error),
//! }
//!
//! // Read several keys at a single revision.
//! let answer = client.get_many(&["greeting", "no such key"]).await?;
//! assert!(answer.items[0].found.is_some() && answer.items[1].found.is_none());
//!
//! // Increment a counter atomically.
//! println!("visit {}", client.increment("visits", 1).await?.value);
//!
//! // Apply several changes atomically in one request.
//! client.transaction(&Txn::new().increment("a", -5).increment("b", 5)).await?;
//!
//! // Read and write in an interactive transaction. The closure runs again after a conflict.
//! client
//!     .update(|tx| async move {
//!         let draft = tx.get("draft").await?;
//!         if let Some(draft) = draft {
//!             tx.set("published", draft.bytes).await?;
//!             tx.delete("draft").await?;
//!         }
//!         Ok::<_, Error>(())
//!     })
//!     .await?;
//! # Ok(())
//! # }
//! ```
//!
//! | Task | Methods |
//! |---|---|
//! | Read, write or delete | [`get`](Client::get), [`set`](Client::set), [`delete`](Client::delete), and their `_many` forms |
//! | Use a condition, TTL or content type | [`set_with`](Client::set_with), [`delete_with`](Client::delete_with) |
//! | Modify a value atomically | [`increment`](Client::increment), [`append`](Client::append) |
//! | Read a hash, set, list, sorted set or stream | [`members`](Client::members) |
//! | Change members | [`add_members`](Client::add_members), [`remove_members`](Client::remove_members), and `pop_members` |
//! | Copy or rename a key | [`copy`](Client::copy), [`rename`](Client::rename) |
//! | Run any Redis command or script | [`redis`](Client::redis) |
//! | Manage expiry | [`expire`](Client::expire), [`persist`](Client::persist), [`ttl`](Client::ttl) |
//! | Run a one-shot transaction | [`transaction`](Client::transaction) with a [`Txn`] |
//! | Run an interactive transaction | [`update`](Client::update) (read-write), [`view`](Client::view) (read-only) |
//! | Select a database | [`database`](Client::database), or [`all_databases`](Client::all_databases) for backups |
//! | Watch for changes | [`open_watch`](Client::open_watch) |
//! | Read the current keys, and then their changes | [`watch_with_initial`](Client::watch_with_initial) |
//! | List keys | [`pages`](Client::pages), or [`pages_after`](Client::pages_after) to start after a key |
//! | Back up and restore | [`export`](Client::export), [`import`](Client::import) |
//! | Use old versions | [`history`](Client::history), [`get_at`](Client::get_at), [`rollback`](Client::rollback) |
//! | Observe a server | [`samples`](Client::samples), [`hot_keys`](Client::hot_keys), [`slow_log`](Client::slow_log) |
//!
//! See `examples/tour.rs` for a complete program.
//!
//! # Several servers
//! Every member of a cluster accepts any request. Add more addresses with [`Builder::or`], and the client fails over
//! when a server is unreachable or temporarily unavailable.
//!
//! # Errors
//! An [`Error`] reports whether the request was sent, the server's error code ([`Error::code`]), and whether the call
//! is safe to retry ([`Error::is_retryable`]).
//!
//! # Server versions
//! The client needs a server of version 0.6 or later, so upgrade servers before clients. A call that an older server cannot
//! answer correctly fails with [`Error::OldServer`].
//!
//! # Retries
//! The client never causes a write to be applied twice: it fails over only if the first server did not execute the
//! request. If the connection is lost or the request times out, [`Error::outcome_is_unknown`] reports that the write
//! may have been applied. You can safely repeat a conditional write whose condition no longer holds once it is applied.
//!
//! The client retries automatically in these cases:
//! - [`update`](Client::update) runs again after a conflict, because none of its writes were applied.
//! - The commit of an interactive transaction is resent if the response is lost, because the server remembers the
//!   result.
//!
//! # Future additions
//! Later versions can add variants and fields to the types that are `#[non_exhaustive]`. They can also add options, so end the
//! literal of an options struct with `..Default::default()`.
//!
//! # Streams
//!
//! [`watch`](Client::watch), [`changes`](Client::changes) and [`subscribe`](Client::subscribe) reconnect in the same way. If
//! a connection breaks, or is silent for 30 seconds, the stream moves to the next server that is ready. It returns an error
//! after 16 failed attempts, whose pauses add up to about 30 seconds, and the next call tries again. An error on the first
//! connection is returned immediately.
//!
//! A stream never hides a gap. A watch reports [`Watched::Lagged`] and continues, a stream of changes ends, and a subscription
//! reports [`Delivery::Subscribed`] again.

#![warn(missing_docs)]

mod access;
mod activity;
mod address;
mod answer;
pub mod blocking;
mod builder;
mod changes;
mod client;
mod collections;
mod connector;
mod cursor;
mod database;
mod error;
mod exchange;
mod files;
mod functions;
mod initial;
mod members;
mod modify;
mod opening;
mod position;
mod probe;
mod progress;
mod queue;
mod redis;
mod request;
mod retry;
mod revisions;
mod scope;
mod server_version;
mod stream;
mod subscription;
mod tls;
mod tokens;
mod transport;
mod tx;
mod txn;
mod verbs;
mod versions;
mod watch;

pub use access::AccessMode;
pub use answer::{Deleted, Value, Written};
pub use builder::Builder;
pub use bytes::Bytes;
pub use changes::Changes;
pub use client::{Client, Pages};
pub use collections::{ChangeOptions, MemberOptions};
pub use error::{Cause, Error};
pub use files::{ExportOptions, Exported};
pub use http::StatusCode;
pub use initial::{InitialKey, InitialValue};
pub use kvd_rest::activity::{PopularAnswer, PopularKey, ReportedKey, Sample, SamplesAnswer, SlowAnswer, SlowEntry};
pub use kvd_rest::body::{
    BackupStats, BeginAnswer, ClientMemoryStats, ClockStats, ClusterAnswer, ClusterMember, DatabaseStats,
    DeletePrefixAnswer, DurabilityStats, Format, Found, GetItem, HealthAlarm, HealthAnswer, HistoryAnswer,
    ImportAnswer, IncrementAnswer, InfoAnswer, InfoLimits, InvalidMessage, ItemMeta, ListAnswer, ListItem,
    MemoryHolder, MemoryStats, MultiDeleteAnswer, MultiGetAnswer, MultiSetAnswer, NoBatchForm, OpResult,
    OperationStats, PartitionNode, PartitionPlace, PartitionsAnswer, SetItem, StatsAnswer, TransactionAnswer,
    TtlAnswer, WatchCommit, WatchEvent, WatchLagged, WatchStats, WhoamiAnswer,
};
pub use kvd_rest::clients::{ClientEntry, ClientsAnswer};
pub use kvd_rest::collections::{Amount, End, Member, MemberEdit, MemberPage, MembersChanged, Patch, ValueType};
pub use kvd_rest::functions::Libraries;
pub use kvd_rest::import::{Import, ImportMode};
pub use kvd_rest::problem::{ItemProblem, LimitHit, Problem};
pub use kvd_rest::reads::{Reads, UnknownRead};
pub use kvd_rest::redis::{Delivery, RedisReply};
pub use kvd_rest::transaction::Mode;
pub use kvd_types::collections::stream::Id as EntryId;
pub use kvd_types::{
    Command, Condition, ContentType, Database, Delete, Epoch, Etag, ExpiryCondition, HistoryItem, InvalidContentType,
    Key, KeyTooLong, Kind, ListValues, Modify, Reason, Revision, Rule, Set, Ttl, UnknownDatabase,
};
pub use position::Position;
pub use queue::PopOptions;
pub use request::ListOptions;
pub use revisions::RevisionLog;
pub use subscription::Subscriber;
pub use tokens::TokenList;
pub use tx::Tx;
pub use txn::Txn;
pub use watch::{Watch, WatchOptions, Watched};
