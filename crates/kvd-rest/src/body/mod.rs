//! Request and response bodies, shared by the server and the client. One schema is encoded as either JSON or CBOR.
//!
//! | Module | Contents |
//! |---|---|
//! | `request` | Requests to `/v1/mget`, `/v1/mset` and `/v1/mdelete` |
//! | `plain` | A fast parser for batches that contain only keys and values, and the parser of Redis commands |
//! | `transaction` | Requests to `/v1/txn` and `/v1/tx` |
//! | `answer`, `answer_wire` | Batch and list responses |
//! | `transaction_answer`, `transaction_wire` | Transaction, TTL and increment responses |
//! | `history` | `/v1/history` and `/v1/rollback` |
//! | `member` | Members of collections, and the responses that contain them |
//! | `member_write` | Requests that add, remove and increment members |
//! | `record`, `line` | Records of `/v1/export` and `/v1/import` |
//! | `commit`, `patch` | Events of `/v1/watch` |
//! | `change` | Records that go from `/v1/watch` to `/v1/import` |
//! | `report`, `client_memory` | `/v1/stats`, `/v1/info` and `/v1/whoami` |
//! | `health` | `/v1/health` |
//! | `problem_wire` | Error responses |
//! | `item`, `field` | Batch items and individual fields |
//! | `bounded` | Arrays with a length limit |
//! | `json_text` | Scanning JSON strings, and formatting numbers |
//! | `codec`, `cbor` | Encoding, decoding and error locations |

mod answer;
mod answer_wire;
mod bounded;
mod cbor;
mod change;
mod client_memory;
mod codec;
mod commit;
mod field;
mod health;
mod history;
mod item;
pub(crate) mod json_text;
pub(crate) mod libraries;
mod line;
mod member;
mod member_write;
mod partitions;
mod patch;
mod plain;
mod problem_wire;
mod record;
mod report;
mod request;
mod transaction;
mod transaction_answer;
mod transaction_wire;

pub use answer::{
    Found, GetItem, ItemMeta, ListAnswer, ListItem, MultiDeleteAnswer, MultiGetAnswer, MultiSetAnswer, SetItem,
};
pub use client_memory::{ClientMemoryStats, MemoryHolder};
pub use codec::InvalidMessage;
pub use commit::{WatchCommit, WatchEvent, WatchLagged};
pub use field::NoBatchForm;
pub use health::{HealthAlarm, HealthAnswer};
pub use history::{HistoryAnswer, encode_rollback};
pub use member_write::{encode_add, encode_increment, encode_remove};
pub use partitions::{PartitionNode, PartitionPlace, PartitionsAnswer, decode_revisions};
pub use plain::commands::{Commands, InvalidCommand, Shape};
pub use record::{ImportAnswer, Record, decode_record};
pub use report::{
    BackupStats, ClockStats, ClusterAnswer, ClusterMember, DatabaseStats, DurabilityStats, InfoAnswer, InfoLimits,
    MemoryStats, OperationStats, ReloadAnswer, Restrictions, StatsAnswer, WatchStats, WhoamiAnswer,
};
pub use request::{BatchRequest, decode_mset, encode_request};
pub use transaction::{encode_begin, encode_transaction};
pub use transaction_answer::{
    BeginAnswer, CommitAnswer, DeletePrefixAnswer, IncrementAnswer, OpResult, TransactionAnswer, TtlAnswer,
};

pub(super) use answer_wire::encode_entries;
pub(super) use bounded::Bounds;
pub(super) use cbor::item_end;
pub(super) use change::{encode_change_head, pack_change};
pub(super) use codec::{encode, sized_bytes};
pub(super) use commit::EventWire;
pub(super) use history::decode_rollback;
pub(super) use item::Verb;
pub(super) use line::unpack_line;
pub(super) use member::{pack_member, unpack_member};
pub(super) use member_write::{decode_add, decode_increment, decode_remove};
pub(super) use record::{
    decode_begin_record, encode_begin_record, encode_end_record, encode_item, encode_set, items_of_end,
};
pub(super) use request::decode_request;
pub(super) use transaction::{CHECKS, ELSE, OPS, TransactionBody, decode_begin, decode_transaction};

/// The encoding of a request or response body.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Format {
    /// JSON. Keys and values that are not valid UTF-8 are encoded in base64.
    #[default]
    Json,
    /// CBOR. Keys and values are byte strings.
    Cbor,
}

impl Format {
    /// Returns the media type of a single document.
    pub const fn content_type(self) -> &'static str {
        match self {
            Format::Json => "application/json",
            Format::Cbor => "application/cbor",
        }
    }

    /// Returns the media type of a sequence of documents: newline-delimited JSON or a CBOR sequence (RFC 8742).
    pub const fn sequence_type(self) -> &'static str {
        match self {
            Format::Json => "application/x-ndjson",
            Format::Cbor => "application/cbor-seq",
        }
    }
}

/// A response body that the server encodes and the client decodes.
pub trait Message: Sized {
    /// Encodes the message. If `base64` is set (`?enc=base64`), values are always written as `value_b64`.
    fn encode(&self, format: Format, base64: bool) -> Vec<u8>;

    /// Decodes the output of [`encode`](Message::encode). Unknown fields are ignored, so that older clients work with
    /// newer servers.
    // The implementations are `#[inline]`, so that their callers compile them. `make run` optimises this crate for the server,
    // which needs almost none of the decoders.
    fn decode(format: Format, body: &[u8]) -> Result<Self, InvalidMessage>;
}
