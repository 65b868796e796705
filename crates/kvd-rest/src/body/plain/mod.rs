//! A single-pass parser for the common case: batches whose items have only a key and possibly a value. It bypasses
//! serde. All other bodies, including invalid ones, fall back to `request`, which reports the errors.

mod cbor;
pub(super) mod commands;
mod json;

use std::borrow::Cow;

use bytes::Bytes;
use kvd_types::{Command, Delete, Key, Set};

use super::Format;
use super::bounded::Bounds;
use super::item::{Verb, shared_or_owned};

/// A pull parser. Each method consumes what it reads, and returns `None` on unexpected input.
trait Syntax<'b> {
    /// Calls `field` for each entry of a map. The callback must consume the name and the value.
    fn map(&mut self, field: impl FnMut(&mut Self) -> Option<()>) -> Option<()>;

    /// Calls `item` for each item of an array.
    fn array(&mut self, item: impl FnMut(&mut Self) -> Option<()>) -> Option<()>;

    /// Consumes the next field name if it equals `name`, which must be at most 23 bytes long.
    fn is_named(&mut self, name: &str) -> bool;

    fn key(&mut self) -> Option<Cow<'b, [u8]>>;

    fn value(&mut self) -> Option<Cow<'b, [u8]>>;

    fn flag(&mut self) -> Option<bool>;

    fn is_at_end(&mut self) -> bool;
}

/// The initial capacity of the item vector, chosen to avoid reallocation.
const ITEMS_AT_FIRST: usize = 128;

/// Like `decode_request`, but returns `None` if the body needs the general parser.
pub(super) fn decode<'b>(
    verb: Verb,
    format: Format,
    body: &'b [u8],
    shared: Option<&Bytes>,
    bounds: Bounds,
) -> Option<(Command<'b>, &'static str)> {
    let value_of = |value| shared_or_owned(value, shared);

    match format {
        _ if verb == Verb::Transact => None,
        Format::Json => read(json::Json::new(body)?, verb, bounds.items_max, value_of),
        Format::Cbor => read(cbor::Cbor::new(body), verb, bounds.items_max, value_of),
    }
}

fn read<'b, S: Syntax<'b>>(
    mut body: S,
    verb: Verb,
    items_max: usize,
    value_of: impl Fn(Cow<'b, [u8]>) -> Bytes,
) -> Option<(Command<'b>, &'static str)> {
    let decoded = if verb == Verb::Set {
        let mut sets = None;
        body.map(|body| {
            (sets.is_none() && body.is_named("items")).then_some(())?;
            sets = Some(items(body, items_max, |body| {
                let (key, value) = item(body)?;
                Some(Set::new(key, value_of(value?)))
            })?);
            Some(())
        })?;
        (Command::MultiSet { sets: sets? }, "items")
    } else {
        let (array, keys, require_all) = keys(&mut body, items_max)?;
        match verb {
            Verb::Get => (Command::MultiGet { keys, require_all }, array),
            _ => (Command::MultiDelete { deletes: keys.into_iter().map(Delete::new).collect(), require_all }, array),
        }
    };

    body.is_at_end().then_some(decoded)
}

/// Returns the name of the array, its keys and the `require_all` flag.
fn keys<'b, S: Syntax<'b>>(body: &mut S, items_max: usize) -> Option<(&'static str, Vec<Key<'b>>, bool)> {
    let mut array = None;
    let mut require_all = None;
    body.map(|body| {
        if array.is_none() && body.is_named("keys") {
            array = Some(("keys", items(body, items_max, |body| Key::new(body.key()?).ok())?));
        } else if array.is_none() && body.is_named("items") {
            let key = |body: &mut S| item(body).and_then(|(key, value)| value.is_none().then_some(key));
            array = Some(("items", items(body, items_max, key)?));
        } else if require_all.is_none() && body.is_named("require_all") {
            require_all = Some(body.flag()?);
        } else {
            return None;
        }
        Some(())
    })?;

    array.map(|(name, keys)| (name, keys, require_all.unwrap_or(false)))
}

#[inline(always)]
fn items<'b, S: Syntax<'b>, T>(body: &mut S, items_max: usize, item: impl Fn(&mut S) -> Option<T>) -> Option<Vec<T>> {
    let mut items = Vec::with_capacity(ITEMS_AT_FIRST);
    body.array(|body| {
        (items.len() < items_max).then_some(())?;
        items.push(item(body)?);
        Some(())
    })?;
    Some(items)
}

type Item<'b> = (Key<'b>, Option<Cow<'b, [u8]>>);

#[inline(always)]
fn item<'b>(body: &mut impl Syntax<'b>) -> Option<Item<'b>> {
    let mut key = None;
    let mut value = None;
    body.map(|body| {
        if key.is_none() && body.is_named("key") {
            key = Some(body.key()?);
        } else if value.is_none() && body.is_named("value") {
            value = Some(body.value()?);
        } else {
            return None;
        }
        Some(())
    })?;

    Some((Key::new(key?).ok()?, value))
}

#[cfg(test)]
mod tests {
    use kvd_types::Limits;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::{Index, select};
    use proptest::test_runner::RngSeed;
    use serde_json::json;

    use super::*;
    use crate::body::encode_request;
    use crate::body::request::decode_any;

    const ITEMS_MAX: usize = 3;

    /// Returns the bodies that kvd's client sends, plus variants with bare keys and whitespace.
    fn bodies(pairs: &[(String, String)], require_all: bool) -> Vec<(Verb, Format, Vec<u8>)> {
        let keys: Vec<_> = pairs.iter().map(|(key, _)| Key::new(key.as_bytes()).unwrap()).collect();
        let sets = keys.iter().zip(pairs).map(|(key, (_, value))| Set::new(key.clone(), value.clone())).collect();
        let deletes = keys.iter().cloned().map(Delete::new).collect();
        let bare = json!({ "require_all": require_all, "keys": pairs.iter().map(|(key, _)| key).collect::<Vec<_>>() });
        let items: Vec<_> = pairs.iter().map(|(key, value)| json!({ "key": key, "value": value })).collect();

        let mut bodies = vec![
            (Verb::Get, Format::Cbor, minicbor_serde::to_vec(&bare).unwrap()),
            (Verb::Delete, Format::Json, serde_json::to_vec_pretty(&bare).unwrap()),
            (Verb::Set, Format::Json, serde_json::to_vec_pretty(&json!({ "items": items })).unwrap()),
        ];

        for (verb, command) in [
            (Verb::Set, Command::MultiSet { sets }),
            (Verb::Delete, Command::MultiDelete { deletes, require_all }),
            (Verb::Get, Command::MultiGet { keys, require_all }),
        ] {
            let body = |format| (verb, format, encode_request(&command, format).unwrap().body);
            bodies.extend([Format::Json, Format::Cbor].map(body));
        }
        bodies
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 3_000, rng_seed: RngSeed::Fixed(28), ..ProptestConfig::default() })]

        #[test]
        fn fast_parser_agrees_with_general_parser(
            pairs in vec(("[a-c\"\\\\\n\u{1}é𝄞]{0,6}", "[a\"\\\\]{0,3}|[a-z]{20,30}"), 0..ITEMS_MAX + 2),
            require_all: bool,
            damages in vec((any::<Index>(), 0..4, prop_oneof![any::<u8>(), select(&b"\"\\,:{}[] \n\x0c"[..])]), 1..4),
        ) {
            let bounds = Bounds::from(&Limits { batch_items_max: ITEMS_MAX, ..Limits::DEFAULT });
            for (verb, format, mut body) in bodies(&pairs, require_all) {
                prop_assert_eq!(decode(verb, format, &body, None, bounds).is_some(), pairs.len() <= ITEMS_MAX);
                for damage in damages.iter().map(Some).chain([None]) {
                    for verb in [Verb::Get, Verb::Set, Verb::Delete] {
                        if let Some(plain) = decode(verb, format, &body, None, bounds) {
                            prop_assert_eq!(Some(plain), decode_any(verb, format, &body, bounds).ok());
                        }
                    }

                    let Some((at, kind, byte)) = damage else { break };
                    let at = at.index(body.len());
                    match kind {
                        0 => body[at] = *byte,
                        1 => body.insert(at + 1, *byte),
                        2 => drop(body.remove(at)),
                        // Duplicate a range of bytes.
                        _ => body = [&body[..body.len().min(at + usize::from(byte % 24))], &body[at..]].concat(),
                    }
                }
            }
        }
    }
}
