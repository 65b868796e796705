//! The vocabulary of kvd, shared by the engine, the wire and the client.
//!
//! Three words run through every layer, and each has one home here:
//!
//! | word | what it is | file |
//! |---|---|---|
//! | [`Command`] | what a client asks | `command` |
//! | [`Effect`] | what the store decided, deterministic and idempotent | `effect` |
//! | [`Reply`] | what the client is told | `reply` |
//!
//! Nothing in this crate does I/O, starts a thread, or reads a clock.

mod command;
mod database;
mod effect;
mod error;
mod grant;
mod key;
mod limits;
mod partition;
mod reply;
mod revision;
mod time;
mod value;

pub use command::{
    Check, Command, Condition, Cursor, Delete, ExpiryCondition, List, ListSorted, ListValues, Modify, OnFailure,
    Rollback, Rule, Set, Transaction, Transfer, Ttl,
};
pub use database::{Database, Databases, UnknownDatabase};
pub use effect::{Effect, Reason};
pub use error::{Error, ItemFailure};
pub use grant::{Forbidden, Grant, Part};
pub use key::{Key, KeyTooLong};
pub use limits::{
    KEY_BYTES_CEILING, KEY_HEAD_BYTES_MAX, LIST_ITEMS_DEFAULT, LIST_ITEMS_MAX, Limit, LimitExceeded, Limits,
    RECORD_OVERHEAD_BYTES, URL_BYTES_MAX,
};
pub use partition::{Partitions, SLOTS, slot, tag};
pub use reply::{Entry, HistoryItem, Page, PageItem, Reply, SortedPage, Transferred};
pub use revision::{Epoch, Etag, Revision};
pub use time::{Expiry, Now};
pub use value::{CONTENT_TYPE_BYTES_MAX, ContentType, InvalidContentType};
