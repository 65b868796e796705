//! Core types shared by kvd's engine, protocol layers and client.
//!
//! | type | meaning | module |
//! |---|---|---|
//! | [`Command`] | a client's request | `command` |
//! | [`Effect`] | a committed change, deterministic and idempotent | `effect` |
//! | [`Reply`] | the result of a successful command | `reply` |
//!
//! Nothing in this crate does I/O, starts a thread, or reads a clock.
//!
//! This crate is internal to kvd. Only the items that `kvd-client` exports are stable.

#![warn(missing_docs)]

#[allow(missing_docs, reason = "the names of the methods say what they do")]
mod answer;
mod command;
mod command_limits;
mod database;
pub mod delta;
mod effect;
mod entry;
mod error;
pub mod fraction;
mod grant;
mod key;
mod key_list;
mod limits;
#[allow(missing_docs, reason = "the names of the accessors say what they do")]
mod operation;
#[allow(missing_docs)]
pub mod output;
mod partition;
mod read_only;
mod reply;
mod revision;
pub mod scratch;
#[allow(missing_docs)]
pub mod text;
mod time;
mod value;

pub use answer::{Answer, Item, Items, OpenItem, Wait};
pub use command::{
    Check, Command, Condition, Delete, ExpiryCondition, List, ListSorted, ListValues, Modify, OnFailure, Rollback,
    Rule, Set, Transaction, Transfer,
};
pub use database::{Database, Databases, UnknownDatabase};
pub use effect::{Effect, Reason};
pub use entry::{Entry, ValueRef};
pub use error::{Deferral, Error, ItemFailure};
pub use grant::{Forbidden, Grant, Part};
pub use key::{KEY_BYTES_CEILING, Key, KeyTooLong};
pub use key_list::{KeyList, KeyNames};
pub use kvd_collections::{self as collections, Collection, CollectionRef, Kind};
pub use limits::{
    KEY_HEAD_BYTES_MAX, LIST_ITEMS_DEFAULT, LIST_ITEMS_MAX, Limit, LimitExceeded, Limits, RECORD_OVERHEAD_BYTES,
    URL_BYTES_MAX,
};
pub use operation::{
    BRIEF_ANSWER_BYTES_MAX, Call, CountMemo, Environment, Lookup, Operands, Operation, OperationFn, OperationKey,
    Outcome, Properties,
};
pub use partition::{Partitions, SLOTS, slot, tag};
pub use read_only::ReadOnly;
pub use reply::{Cursor, EncodedSize, HistoryItem, Page, PageItem, Reply, ReplyEncoder, SortedPage, Transferred};
pub use revision::{ANY_COLLECTION, ANY_STRING, Epoch, Etag, Revision};
pub use time::{Expiry, Now, Ttl};
pub use value::{CONTENT_TYPE_BYTES_MAX, ContentType, InvalidContentType};

/// Request values of at least this many bytes get their own allocation. The store shares large values instead of copying
/// them, and a shared value must not keep an entire read buffer alive.
pub const LARGE_BYTES: usize = 16 << 10;
