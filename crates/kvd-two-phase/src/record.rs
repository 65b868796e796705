//! Transaction records, which persist prepared locks and commit decisions in a partition's log. Keys and values are
//! CBOR; see `docs/internals/format.md`.

use std::collections::BTreeMap;

use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};

use crate::message::AttemptId;

/// Updates to transaction records, committed atomically with a change to keys. `None` deletes a record.
pub type RecordUpdates = BTreeMap<ByteVec, Option<ByteVec>>;

/// The key of a transaction record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum Record {
    /// A prepared lock. The record's value is its timestamp and lock set.
    #[n(0)]
    PreparedLock(#[n(0)] AttemptId),
    /// A commit decision. The record's value is the change for each participant.
    #[n(1)]
    Decision(#[n(0)] AttemptId),
}

impl Record {
    pub(crate) fn put(self, value: &impl Encode<()>) -> RecordUpdates {
        RecordUpdates::from([(to_bytes(&self), Some(to_bytes(value)))])
    }

    pub(crate) fn erase(self) -> RecordUpdates {
        RecordUpdates::from([(to_bytes(&self), None)])
    }
}

fn to_bytes(value: &impl Encode<()>) -> ByteVec {
    minicbor::to_vec(value).expect("encoding to a Vec cannot fail").into()
}

#[cfg(test)]
mod tests {
    use kvd_types::Key;

    use super::*;
    use crate::cbor::WireKey;
    use crate::{Change, LamportClock, LockSet, PerPartition, Value};

    #[test]
    fn record_encoding_is_stable() {
        let id = AttemptId { primary: 1, leadership: 2, number: 3 };
        let key = WireKey(Key::new(&b"k"[..]).unwrap());
        let value = Value { bytes: "v".into(), content_type: Some("t".to_owned()), expires_at_ms: Some(9), kind: None };
        let changes = PerPartition::from([
            (4, Change::Keys(vec![(key.clone(), Some(value)), (key.clone(), None)])),
            (5, Change::Clear(vec![0, 15])),
            (6, Change::DeletePrefix(key.clone())),
        ]);

        let text = |updates: RecordUpdates| {
            let hex = |bytes: &ByteVec| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
            updates
                .iter()
                .map(|(key, value)| format!("{} {}", hex(key), hex(value.as_ref().unwrap())))
                .collect::<String>()
        };
        let hold = |lock_set| text(Record::PreparedLock(id).put(&(LamportClock::new(7).next(), lock_set)));

        assert_eq!(hold(LockSet::of([&key.0])), "82008183010203 82820107820081811aaa326b08");
        assert_eq!(hold(LockSet::Whole), "82008183010203 82820107820180");
        assert_eq!(
            text(Record::Decision(id).put(&changes)),
            "82018183010203 a30482008182828200416b834176617409828200416bf60582018182000f068202818200416b"
        );
    }
}
