//! Reads and writes values in RDB, the format of the snapshots and DUMP payloads of Redis and Valkey.
//!
//! | Module | Purpose |
//! |---|---|
//! | `input` | Lengths, strings and LZF compression, from any source of bytes |
//! | `collection`, `packed`, `stream` | Reading a collection in any of its encodings |
//! | `payload` | The version and checksum of a DUMP payload, and payloads of function libraries |
//! | `output`, `writer` | Writing values |
//!
//! The reader trusts no length or count. It does not look for repeated members or unordered IDs, because only the code that
//! stores the members can find those cheaply. The tests of RESTORE in `kvd-redis` cover this crate, and fuzz the reader.

mod collection;
mod input;
mod output;
mod packed;
mod payload;
mod stream;
mod writer;

use std::borrow::Cow;
use std::io;

use bytes::Bytes;
use kvd_types::collections::stream::{Consumer, Group, Header, Id};

pub use self::collection::{CollectionReader, Encoding};
pub use self::input::Input;
pub use self::payload::{Payload, dump_libraries, is_valkey_version, read_libraries, seal_payload, split_payload};
pub use self::writer::{dump_collection, dump_string, estimate_payload_bytes};

/// The RDB type of a string.
pub const STRING_TYPE: u8 = 0;

/// The latest expiry time of a hash's field that Redis loads, in Unix milliseconds.
pub const FIELD_EXPIRY_MS_MAX: u64 = (1 << 48) - 1;

/// Why data cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A payload is too short, has a wrong checksum, or has an unknown version. The text is that of Redis.
    #[error("DUMP payload version or checksum are wrong")]
    Footer,
    #[error("{0}")]
    Damaged(Cow<'static, str>),
    #[error("the payload expands to more than the limit of {bytes_max} bytes")]
    TooLarge { bytes_max: usize },
    /// The caller has refused to [reserve](Input::reserve) memory.
    #[error(transparent)]
    Refused(#[from] kvd_types::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Returns the error for malformed data.
pub fn damaged(reason: impl Into<Cow<'static, str>>) -> Error {
    Error::Damaged(reason.into())
}

/// A member of a collection, or a record of a stream. The entries of a stream precede its header. Each group then precedes its
/// consumers, and each consumer precedes its pending entries.
#[derive(Debug)]
pub enum Part {
    /// A member of a set, or an element of a list.
    Value(Bytes),
    Field {
        field: Bytes,
        value: Bytes,
        expires_at_ms: Option<u64>,
    },
    /// A member of a sorted set. The score is not NaN.
    Scored {
        value: Bytes,
        score: f64,
    },
    /// An entry of a stream. `strings` has each field and then its value.
    Entry {
        id: Id,
        strings: Vec<Bytes>,
    },
    /// The header of a stream, with the number of entries that the stream claims to have.
    Header {
        header: Header,
        len: u64,
    },
    Group {
        group: Bytes,
        state: Group,
    },
    Consumer {
        group: Bytes,
        consumer: Bytes,
        state: Consumer,
    },
    Pending {
        group: Bytes,
        consumer: Bytes,
        id: Id,
        delivered_at_ms: u64,
        delivery_count: u64,
    },
}
