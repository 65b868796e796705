//! The `patch` events of a watch. The server writes them as JSON, one edit at a time.

use std::borrow::Cow;

use bytes::Bytes;
use kvd_types::collections::{Edit, Section, stream};
use kvd_types::{Database, Etag, Key, Kind};
use serde::{Deserialize, Serialize};

use super::Format;
use super::codec::{InvalidMessage, decode_untracked, encode};
use super::commit::PATCH;
use super::field::{Base64, EtagText, Object, Plain, pair, unpair};
use super::member::{MemberWire, bytes_of, unknown_member};
use crate::collections::{Member, MemberEdit, Patch, ValueType, page};
use crate::database::shown;

#[derive(Serialize, Deserialize)]
struct PatchWire<'a> {
    #[serde(borrow)]
    op: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    db: Option<u8>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    key: Option<Plain<'a>>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    key_b64: Option<Base64<'a>>,
    #[serde(rename = "type")]
    value_type: ValueType,
    etag: EtagText,
    #[serde(skip_serializing_if = "Option::is_none")]
    base: Option<EtagText>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    /// The edits are the last field, so that they can be streamed after the others.
    #[serde(borrow)]
    edits: Vec<EditWire<'a>>,
}

#[derive(Default, Serialize, Deserialize)]
struct EditWire<'a> {
    #[serde(borrow)]
    op: Cow<'a, str>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    name: Option<Plain<'a>>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    name_b64: Option<Base64<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rank: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    count: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    member: Option<Object<MemberWire<'a>>>,
}

impl MemberEdit {
    /// Converts a stored edit. Returns `None` for the edits of a stream's header and groups, which a watch omits.
    pub(crate) fn of(kind: Kind, edit: Edit<'_>) -> Option<MemberEdit> {
        let copy = Bytes::copy_from_slice;
        Some(match edit {
            Edit::Put { section: Section::Members, name, value } => MemberEdit::Put(match kind {
                Kind::Hash => Member::Field { field: copy(name), value: copy(value), expires_at_ms: None },
                Kind::SortedSet => {
                    Member::Scored { value: copy(name), score: f64::from_le_bytes(value.try_into().ok()?) }
                }
                _ => Member::Value(copy(name)),
            }),
            Edit::Put { section: Section::FieldExpiries, name, value } => MemberEdit::Expire {
                field: copy(name),
                expires_at_ms: Some(u64::from_le_bytes(value.try_into().ok()?)),
            },
            Edit::Put { section: Section::Entries, name, value } => {
                let (id, fields) = stream::decode_entry(name, value).ok()?;
                MemberEdit::Put(page::entry(id, fields))
            }
            Edit::Remove { section: Section::Members, name } => MemberEdit::Remove(copy(name)),
            Edit::Remove { section: Section::FieldExpiries, name } => {
                MemberEdit::Expire { field: copy(name), expires_at_ms: None }
            }
            Edit::Remove { section: Section::Entries, name } => {
                MemberEdit::Remove(stream::decode_entry(name, &[]).ok()?.0.to_string().into())
            }
            Edit::Insert { rank, value } => MemberEdit::Insert { rank: rank as u64, value: copy(value) },
            Edit::Cut { rank, count } => MemberEdit::Cut { rank: rank as u64, count: count as u64 },
            Edit::Event(name) => MemberEdit::Event(name.to_owned()),
            Edit::Put { section: Section::Metadata, .. }
            | Edit::Remove { section: Section::Metadata, .. }
            | Edit::Write { .. } => {
                return None;
            }
        })
    }

    /// Encodes the edit as a JSON object. If `base64` is set, the fields and values of members are encoded in base64.
    pub fn to_json(&self, base64: bool) -> Vec<u8> {
        let wire = |op: &'static str| EditWire { op: op.into(), ..EditWire::default() };
        let named = |op, name| {
            let (name, name_b64) = pair(name, Format::Json, false);
            EditWire { name, name_b64, ..wire(op) }
        };
        let with_member = |op, member| EditWire {
            member: Some(Object(MemberWire::new(member, &|bytes| pair(bytes, Format::Json, base64)))),
            ..wire(op)
        };

        let element;
        let wire = match self {
            MemberEdit::Put(member) => with_member("put", member),
            MemberEdit::Remove(name) => named("remove", name),
            MemberEdit::Expire { field, expires_at_ms } => {
                EditWire { expires_at_ms: *expires_at_ms, ..named("expire", field) }
            }
            MemberEdit::Insert { rank, value } => {
                element = Member::Value(value.clone());
                EditWire { rank: Some(*rank), ..with_member("insert", &element) }
            }
            MemberEdit::Cut { rank, count } => EditWire { rank: Some(*rank), count: Some(*count), ..wire("cut") },
            MemberEdit::Event(name) => named("event", name.as_bytes()),
        };
        encode(Format::Json, &wire)
    }
}

impl EditWire<'_> {
    fn into_edit(self) -> Option<MemberEdit> {
        let name = bytes_of((self.name, self.name_b64));
        let member = self.member.and_then(|Object(wire)| wire.into_member());

        Some(match (&*self.op, member) {
            ("put", Some(member)) => MemberEdit::Put(member),
            ("insert", Some(Member::Value(value))) => MemberEdit::Insert { rank: self.rank?, value },
            ("remove", _) => MemberEdit::Remove(name?),
            ("expire", _) => MemberEdit::Expire { field: name?, expires_at_ms: self.expires_at_ms },
            ("cut", _) => MemberEdit::Cut { rank: self.rank?, count: self.count? },
            ("event", _) => MemberEdit::Event(String::from_utf8(name?.into()).ok()?),
            _ => return None,
        })
    }
}

impl Patch {
    /// Encodes the event without its edits, up to the opening bracket of `edits`.
    pub(crate) fn begin_json(&self, database: Database) -> Vec<u8> {
        let (key, key_b64) = pair(self.key.as_bytes(), Format::Json, false);
        let wire = PatchWire {
            op: PATCH.into(),
            db: shown(database),
            key,
            key_b64,
            value_type: self.value_type,
            etag: EtagText(self.etag),
            base: self.base.map(|revision| EtagText(Etag { revision, ..self.etag })),
            expires_at_ms: self.expires_at_ms,
            edits: Vec::new(),
        };

        let mut text = encode(Format::Json, &wire);
        text.truncate(text.len() - "]}".len());
        text
    }

    pub(super) fn to_json(&self, database: Database, base64: bool) -> Vec<u8> {
        let edits: Vec<_> = self.edits.iter().map(|edit| edit.to_json(base64)).collect();
        [self.begin_json(database), edits.join(&b','), b"]}".to_vec()].concat()
    }

    #[inline]
    pub(super) fn from_json(text: &[u8]) -> Result<Patch, InvalidMessage> {
        let wire: PatchWire<'_> = decode_untracked(Format::Json, text)?;
        let key = unpair((wire.key, wire.key_b64)).and_then(|key| Key::new(key.into_owned()).ok());
        Ok(Patch {
            key: key.ok_or_else(|| InvalidMessage::invalid("#/events", "a patch has no valid key"))?,
            value_type: wire.value_type,
            etag: wire.etag.0,
            base: wire.base.map(|EtagText(base)| base.revision),
            expires_at_ms: wire.expires_at_ms,
            edits: wire.edits.into_iter().map(EditWire::into_edit).collect::<Option<_>>().ok_or_else(unknown_member)?,
        })
    }
}
