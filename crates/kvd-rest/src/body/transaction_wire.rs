//! Serialization of the response to `/v1/txn`. The fields are documented in `transaction_answer`.

use kvd_types::Revision;
use serde::{Deserialize, Serialize};

use super::answer::SetItem;
use super::answer_wire::ItemWire;
use super::codec::{InvalidMessage, decode_untracked, encode};
use super::field::{Base64, EtagText, Object, Plain, pair};
use super::member::{IdText, MemberWire, members_of, wires};
use super::transaction_answer::{OpResult, TransactionAnswer};
use super::{Format, Message};
use crate::collections::MembersChanged;

#[derive(Serialize, Deserialize)]
struct TransactionWire<T> {
    committed: bool,
    branch: Branch,
    revision: u64,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    failed_checks: Vec<u64>,
    results: Vec<T>,
}

/// The branch of a transaction that was executed.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Branch {
    Ops,
    Else,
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
    fn new(result: &'a OpResult<'_>, format: Format, base64: bool) -> ResultWire<'a> {
        let OpResult::Members { key, changed } = result else {
            return ResultWire::Key(ItemWire::of_op(result, format, base64));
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

impl Message for TransactionAnswer<'_> {
    fn encode(&self, format: Format, base64: bool) -> Vec<u8> {
        let committed = self.is_committed();
        let branch = if committed { Branch::Ops } else { Branch::Else };
        let failed_checks = self.failed_checks.clone();
        let results = self.results.iter().map(|result| ResultWire::new(result, format, base64)).collect();
        encode(format, &TransactionWire { committed, branch, revision: self.revision.0, failed_checks, results })
    }

    #[inline]
    fn decode(format: Format, body: &[u8]) -> Result<Self, InvalidMessage> {
        let wire: TransactionWire<ItemWire<'_>> = decode_untracked(format, body)?;
        if wire.committed != wire.failed_checks.is_empty() || wire.committed != (wire.branch == Branch::Ops) {
            return Err(InvalidMessage::invalid(
                "#/branch",
                "`committed`, `branch` and `failed_checks` are inconsistent",
            ));
        }

        // `ItemWire` stays small for large batches, so it reads a write to members as a set. A second pass reads the rest.
        let ChangesWire { results: changes } = decode_untracked(format, body)?;
        let combine = |(item, wire): (ItemWire<'_>, ChangedWire<'_>)| match (item.into_op()?, wire.count) {
            (OpResult::Set(SetItem { key, etag }), Some(count)) => {
                let members = members_of(wire.members)?;
                let ids = wire.ids.into_iter().map(|IdText(id)| id).collect();
                Ok(OpResult::Members {
                    key,
                    changed: MembersChanged { count, length: wire.length, etag, members, ids },
                })
            }
            (result, _) => Ok(result),
        };

        let results = wire.results.into_iter().zip(changes).map(combine).collect::<Result<_, InvalidMessage>>()?;
        Ok(TransactionAnswer { revision: Revision(wire.revision), failed_checks: wire.failed_checks, results })
    }
}
