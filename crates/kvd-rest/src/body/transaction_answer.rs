//! Response types for transactions, prefix deletes, TTL queries and increments. Their serialization is in
//! `answer_wire` and `transaction_wire`.

use kvd_types::{Answer, Command, Entry, Etag, ExpiryCondition, Item, Key, Modify, Reply, Revision, Rule, Ttl};
use serde::{Deserialize, Serialize};

use super::answer::{GetItem, SetItem};
use super::field::RevisionDef;
use super::{Format, Message as _};
use crate::collections::MembersChanged;
use crate::store::StoreContext;
use crate::transaction::Mode;

/// The response to `POST /v1/tx`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BeginAnswer {
    /// The ID that identifies the transaction in later requests.
    pub id: String,
    /// Whether the transaction is read-only or read-write.
    pub mode: Mode,
    /// The revision at which the transaction reads.
    #[serde(with = "RevisionDef")]
    pub revision: Revision,
    /// The idle time after which the server aborts the transaction, in milliseconds.
    pub idle_timeout_ms: u64,
}

/// The response to committing a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitAnswer {
    /// The revision of the commit, or the revision that was read if the transaction wrote nothing.
    #[serde(with = "RevisionDef")]
    pub revision: Revision,
}

/// The response to `DELETE /v1/keys`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletePrefixAnswer {
    /// The number of keys deleted.
    pub deleted: u64,
    /// The revision of the last commit, or the revision that was read if nothing was deleted.
    #[serde(with = "RevisionDef")]
    pub revision: Revision,
}

/// The response to `/v1/ttl`. Both time fields are `None` if the key does not expire.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TtlAnswer<'a> {
    /// The key.
    pub key: Key<'a>,
    /// The remaining TTL in milliseconds.
    pub ttl_ms: Option<u64>,
    /// The expiry time in Unix milliseconds, according to the server's system clock.
    pub expires_at_ms: Option<u64>,
}

/// The response to `/v1/incr`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IncrementAnswer<'a> {
    /// The key.
    pub key: Key<'a>,
    /// The value after the increment.
    pub value: i64,
    /// The new entity tag, or `None` inside a transaction, where the write has no revision yet.
    pub etag: Option<Etag>,
}

/// The response to `/v1/txn`.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct TransactionAnswer<'a> {
    /// The revision of the commit, or the revision that was read if the transaction wrote nothing.
    pub revision: Revision,
    /// The indexes of the checks that failed. If any check failed, `else` was executed instead of `ops`.
    pub failed_checks: Vec<u64>,
    /// The result of each operation, in request order.
    pub results: Vec<OpResult<'a>>,
}

impl TransactionAnswer<'_> {
    /// Returns whether all checks passed, in which case `ops` was executed.
    pub fn is_committed(&self) -> bool {
        self.failed_checks.is_empty()
    }
}

/// The result of one operation in a transaction.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum OpResult<'a> {
    /// The result of `get`.
    Got(GetItem<'a>),
    /// The result of `set`.
    Set(SetItem<'a>),
    /// The result of `delete`.
    Deleted {
        /// The key.
        key: Key<'a>,
        /// Whether the key existed.
        deleted: bool,
    },
    /// The result of `incr`.
    Incremented(IncrementAnswer<'a>),
    /// The result of `append`.
    Appended {
        /// The key.
        key: Key<'a>,
        /// The value's new length in bytes.
        size: u64,
    },
    /// The result of `expire`.
    Expired {
        /// The key.
        key: Key<'a>,
        /// Whether the key exists.
        found: bool,
        /// The remaining TTL in milliseconds, or `None` if the key does not expire.
        ttl_ms: Option<u64>,
    },
    /// The result of a write to the members of a collection.
    Members {
        /// The key.
        key: Key<'a>,
        /// The counts and the values that the write returns.
        changed: MembersChanged,
    },
}

impl<'a> TtlAnswer<'a> {
    pub(crate) fn new(store: StoreContext, key: &'a Key<'_>, entry: &Entry) -> TtlAnswer<'a> {
        TtlAnswer { key: key.borrow(), ttl_ms: store.ttl_ms(entry), expires_at_ms: store.expires_at_ms(entry) }
    }
}

impl<'a> IncrementAnswer<'a> {
    /// Builds the response to an increment. Returns `None` if the stored value is not an integer.
    pub(crate) fn new(store: StoreContext, key: &'a Key<'_>, entry: &Entry) -> Option<IncrementAnswer<'a>> {
        let value = std::str::from_utf8(&entry.value).ok()?.parse().ok()?;
        Some(IncrementAnswer { key: key.borrow(), value, etag: store.etag(entry.revision) })
    }
}

impl MembersChanged {
    /// Decodes the answer of an operation in `member_writes`. The result has `etag` unless the operation has deleted the key.
    pub(crate) fn of_answer(answer: &Answer, etag: Option<Etag>) -> Option<MembersChanged> {
        let mut items = answer.items();
        let Item::Integer(exists) = items.next()? else { return None };
        let Item::Bytes(encoded) = items.next()? else { return None };

        let etag = if exists == 1 { etag } else { None };
        Some(MembersChanged { etag, ..MembersChanged::decode(Format::Cbor, encoded).ok()? })
    }
}

impl<'a> OpResult<'a> {
    /// Builds the result of one transaction operation. Returns `None` if the reply does not match the command.
    pub(crate) fn new(store: StoreContext, command: &'a Command<'_>, reply: Reply) -> Option<OpResult<'a>> {
        match (command, reply) {
            (Command::Get { key }, Reply::Got { mut entry, .. }) => {
                if let Some(entry) = &mut entry {
                    entry.join_pages();
                }
                let is_string = entry.as_ref().is_none_or(|entry| entry.collection.is_none());
                is_string.then(|| OpResult::Got(GetItem::new(store, key, entry)))
            }
            (Command::Set(set), Reply::Set { revision, .. }) => {
                Some(OpResult::Set(SetItem { key: set.key.borrow(), etag: store.etag(revision) }))
            }
            (Command::Delete(delete), Reply::Deleted { found, .. }) => {
                Some(OpResult::Deleted { key: delete.key.borrow(), deleted: found })
            }
            (Command::Modify(Modify { key, rule, .. }), Reply::Modified { entry, .. }) => match (rule, entry) {
                (Rule::Increment { .. }, Some(entry)) => {
                    IncrementAnswer::new(store, key, &entry).map(OpResult::Incremented)
                }
                (Rule::Append { .. }, Some(entry)) => {
                    Some(OpResult::Appended { key: key.borrow(), size: entry.size() as u64 })
                }
                // The store's clock may have advanced since the commit, so report a new TTL as it was given.
                (Rule::Expire { ttl: Ttl::Ms(ttl_ms), only: ExpiryCondition::Always }, Some(_)) => {
                    Some(OpResult::Expired { key: key.borrow(), found: true, ttl_ms: Some(*ttl_ms) })
                }
                (Rule::Expire { .. }, entry) => {
                    let ttl_ms = entry.as_ref().and_then(|entry| store.ttl_ms(entry));
                    Some(OpResult::Expired { key: key.borrow(), found: entry.is_some(), ttl_ms })
                }
                _ => None,
            },
            (command, Reply::Answered { revision, answer, changed }) => {
                let etag = if changed { store.etag(revision) } else { None };
                let changed = MembersChanged::of_answer(&answer, etag)?;
                Some(OpResult::Members { key: command.single_key()?.borrow(), changed })
            }
            _ => None,
        }
    }
}
