//! The response to `/v1/txn` with the results of writes to members, for which [`OpResult`] has no variant.

use kvd_types::{Answer, Command, Etag, Item, Key, Reply, Revision};
use serde::{Deserialize, Serialize};

use super::answer::SetItem;
use super::answer_wire::{ItemWire, TransactionWire};
use super::codec::{InvalidMessage, decode_untracked, encode};
use super::field::{Base64, EtagText, Object, Plain, pair};
use super::member::{IdText, MemberWire, members_of, wires};
use super::transaction_answer::{OpResult, TransactionAnswer};
use super::{Format, Message};
use crate::collections::MembersChanged;
use crate::store::StoreContext;

/// The response to a transaction that may change the members of collections.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct TypedTransactionAnswer<'a> {
    /// The revision of the commit, or the revision that was read if the transaction wrote nothing.
    pub revision: Revision,
    /// The indexes of the checks that failed. If any check failed, `else` was executed instead of `ops`.
    pub failed_checks: Vec<u64>,
    /// The result of each operation, in request order.
    pub results: Vec<TypedResult<'a>>,
}

impl TypedTransactionAnswer<'_> {
    /// Returns whether all checks passed, in which case `ops` was executed.
    pub fn is_committed(&self) -> bool {
        self.failed_checks.is_empty()
    }
}

/// The result of one operation in a transaction.
#[derive(Clone, Debug, PartialEq)]
pub enum TypedResult<'a> {
    /// The result of an operation on a string, or on a whole key of any type.
    Key(OpResult<'a>),
    /// The result of a write to the members of this key.
    Members(Key<'a>, MembersChanged),
}

impl<'a> TypedResult<'a> {
    /// Builds the result of one operation. Returns `None` if the reply does not match the command.
    pub(crate) fn new(store: StoreContext, command: &'a Command<'_>, reply: Reply) -> Option<TypedResult<'a>> {
        let Reply::Answered { revision, answer, changed } = reply else {
            return OpResult::new(store, command, reply).map(TypedResult::Key);
        };

        let etag = if changed { store.etag(revision) } else { None };
        Some(TypedResult::Members(command.single_key()?.borrow(), MembersChanged::of_answer(&answer, etag)?))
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

#[derive(Serialize)]
#[serde(untagged)]
enum ResultWire<'a> {
    Key(ItemWire<'a>),
    Members(ChangedWire<'a>),
}

/// The result of a write to members. No other result has a `count`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct ChangedWire<'a> {
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    key: Option<Plain<'a>>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    key_b64: Option<Base64<'a>>,
    count: Option<u64>,
    length: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    etag: Option<EtagText>,
    #[serde(borrow)]
    members: Vec<Object<MemberWire<'a>>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    ids: Vec<IdText>,
}

#[derive(Deserialize)]
struct ChangesWire<'a> {
    #[serde(borrow)]
    results: Vec<ChangedWire<'a>>,
}

impl<'a> ResultWire<'a> {
    fn new(result: &'a TypedResult<'_>, format: Format, base64: bool) -> ResultWire<'a> {
        let (key, changed) = match result {
            TypedResult::Key(result) => return ResultWire::Key(ItemWire::of_op(result, format, base64)),
            TypedResult::Members(key, changed) => (key, changed),
        };

        let (key, key_b64) = pair(key.as_bytes(), format, false);
        ResultWire::Members(ChangedWire {
            key,
            key_b64,
            count: Some(changed.count),
            length: changed.length,
            revision: changed.etag.map(|etag| etag.revision.0),
            etag: changed.etag.map(EtagText),
            members: wires(&changed.members, &|bytes| pair(bytes, format, base64)),
            ids: changed.ids.iter().copied().map(IdText).collect(),
        })
    }
}

impl Message for TypedTransactionAnswer<'_> {
    fn encode(&self, format: Format, base64: bool) -> Vec<u8> {
        let results = self.results.iter().map(|result| ResultWire::new(result, format, base64)).collect();
        encode(format, &TransactionWire::new(self.revision, &self.failed_checks, results))
    }

    #[inline]
    fn decode(format: Format, body: &[u8]) -> Result<Self, InvalidMessage> {
        // `TransactionAnswer` reads a write to members as a set. A second pass reads the other fields of such a result.
        let TransactionAnswer { revision, failed_checks, results } = TransactionAnswer::decode(format, body)?;
        let ChangesWire { results: changes } = decode_untracked(format, body)?;

        let typed = |(result, wire): (OpResult<'static>, ChangedWire<'_>)| match (result, wire.count) {
            (OpResult::Set(SetItem { key, etag }), Some(count)) => {
                let members = members_of(wire.members)?;
                let ids = wire.ids.into_iter().map(|IdText(id)| id).collect();
                Ok(TypedResult::Members(key, MembersChanged { count, length: wire.length, etag, members, ids }))
            }
            (result, _) => Ok(TypedResult::Key(result)),
        };
        let results = results.into_iter().zip(changes).map(typed).collect::<Result<_, InvalidMessage>>()?;
        Ok(TypedTransactionAnswer { revision, failed_checks, results })
    }
}
