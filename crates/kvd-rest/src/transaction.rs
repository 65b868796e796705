//! The IDs and modes of interactive transactions.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The header that identifies the open transaction in which a request runs.
pub const KVD_TX: &str = "kvd-tx";

/// The path for beginning a transaction. An open transaction is at this path followed by a slash and its ID.
pub const PATH: &str = "/v1/tx";

/// The ID of an open transaction, written as 32 lower-case hexadecimal digits. IDs are random so that they cannot be
/// guessed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TransactionId(pub u128);

impl fmt::Display for TransactionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl FromStr for TransactionId {
    type Err = ();

    /// Accepts only the exact format that [`Display`](fmt::Display) produces.
    fn from_str(text: &str) -> Result<Self, ()> {
        let id = TransactionId(u128::from_str_radix(text, 16).map_err(drop)?);
        if id.to_string() == text { Ok(id) } else { Err(()) }
    }
}

/// Whether a transaction may write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "&'static str", try_from = "String")]
pub enum Mode {
    /// The transaction reads a snapshot at one revision, and never conflicts with other commits.
    ReadOnly,
    /// The transaction reads a snapshot plus its own writes, and commits only if nothing that it read has changed.
    #[default]
    ReadWrite,
}

impl From<Mode> for &'static str {
    fn from(mode: Mode) -> Self {
        match mode {
            Mode::ReadOnly => "read-only",
            Mode::ReadWrite => "read-write",
        }
    }
}

impl TryFrom<String> for Mode {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let named = [Mode::ReadOnly, Mode::ReadWrite].into_iter().find(|mode| text == <&str>::from(*mode));
        named.ok_or("expected `read-only` or `read-write` as the mode")
    }
}
