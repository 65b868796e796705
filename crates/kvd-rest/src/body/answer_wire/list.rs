//! Serialization of key listings.

use std::borrow::Cow;

use kvd_types::{Key, Revision};

use super::item_ref::ItemRef;
use super::{AnswerWire, ItemWire, key_of};
use crate::body::codec::{InvalidMessage, decode_untracked, encode};
use crate::body::field::{Base64, Plain, pair};
use crate::body::{Format, ListAnswer, ListItem, Message};

impl Message for ListItem {
    fn encode(&self, format: Format, base64: bool) -> Vec<u8> {
        encode(format, &ItemWire::of(ItemRef::of_list(self), format, base64))
    }

    #[inline]
    fn decode(format: Format, body: &[u8]) -> Result<Self, InvalidMessage> {
        decode_untracked::<ItemWire<'_>>(format, body)?.into_list()
    }
}

impl Message for ListAnswer {
    fn encode(&self, format: Format, base64: bool) -> Vec<u8> {
        let cursor = self.cursor.as_deref().map(Cow::Borrowed);
        let (prefixes, prefixes_b64) =
            self.prefixes.as_ref().map(|prefixes| pairs(prefixes, format)).unwrap_or_default();
        let frame = AnswerWire { revision: self.revision.0, prefixes, prefixes_b64, cursor, ..AnswerWire::default() };
        frame.encode(format, base64, self.items.iter().map(ItemRef::of_list))
    }

    #[inline]
    fn decode(format: Format, body: &[u8]) -> Result<Self, InvalidMessage> {
        let wire: AnswerWire<'_> = decode_untracked(format, body)?;
        let items = wire.items.into_iter().map(ItemWire::into_list).collect::<Result<_, _>>()?;
        let prefixes = unpairs(wire.prefixes, wire.prefixes_b64)?;
        Ok(ListAnswer { revision: Revision(wire.revision), items, prefixes, cursor: wire.cursor.map(Cow::into_owned) })
    }
}

/// Splits keys into those that `format` can represent directly and those that need base64.
fn pairs<'a>(keys: &'a [Key<'_>], format: Format) -> (Option<Vec<Plain<'a>>>, Option<Vec<Base64<'a>>>) {
    let mut plain = Vec::new();
    let mut base64 = Vec::new();
    for key in keys {
        let (unencoded, encoded) = pair(key.as_bytes(), format, false);
        plain.extend(unencoded);
        base64.extend(encoded);
    }
    (Some(plain), (!base64.is_empty()).then_some(base64))
}

/// Merges the plain and base64 keys in sorted order. Returns `None` if both arrays are absent.
fn unpairs(
    plain: Option<Vec<Plain<'_>>>,
    base64: Option<Vec<Base64<'_>>>,
) -> Result<Option<Vec<Key<'static>>>, InvalidMessage> {
    if plain.is_none() && base64.is_none() {
        return Ok(None);
    }

    let plain = plain.into_iter().flatten().map(Plain::into_bytes);
    let all = plain.chain(base64.into_iter().flatten().map(Base64::into_bytes));
    let mut keys = all.map(|bytes| key_of(bytes, "#/prefixes")).collect::<Result<Vec<_>, _>>()?;
    keys.sort();
    Ok(Some(keys))
}
