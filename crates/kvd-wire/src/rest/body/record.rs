//! What an export consists of: its first record, one for each key, and its last. The same items as an mset takes, each by itself,
//! so that a file is never held as a whole. Where one record ends and the next begins is `import`'s business.

use kvd_types::{Condition, Database, Entry, KEY_BYTES_CEILING, Key, Now, Revision, Set, Ttl, UnknownDatabase};
use serde::{Deserialize, Serialize};

use super::Format;
use super::codec::{InvalidMessage, decode, encode};
use super::field::{Object, RevisionDef, True, present};
use super::item::{Place, SetWire};
use crate::rest::code::{INVALID_ITEM, MALFORMED_BODY};
use crate::rest::database::shown;
use crate::rest::problem::Problem;
use crate::text;

/// The version of the format that is written, and the only one that is read.
const VERSION: u64 = 1;

/// The answer to an import.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportAnswer {
    /// The last commit's; where nothing was set, the newest one.
    #[serde(with = "RevisionDef")]
    pub revision: Revision,
    /// Items in the file: the sum of those that follow.
    pub items: u64,
    /// Keys that had no value before.
    pub created: u64,
    /// Keys that had one.
    pub replaced: u64,
    /// Items that changed nothing: by `skip`, by the mode, by their `if`, or since their time had passed.
    pub skipped: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct BeginWire {
    kvd_export: u64,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
    /// Items without an expiry get that of the store, as by a set.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    default_ttl: bool,
    /// Lets an import into one database refuse the file before it sets anything.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    all_databases: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct EndWire {
    end: True,
    items: u64,
}

/// The first record.
pub(in crate::rest) fn encode_begin_record(format: Format, revision: Option<Revision>, all_databases: bool) -> Vec<u8> {
    let revision = revision.map(|revision| revision.0);
    encode(format, &BeginWire { kvd_export: VERSION, revision, default_ttl: false, all_databases })
}

/// One key and what it holds.
pub(in crate::rest) fn encode_item(format: Format, key: Key<'_>, entry: Entry, now: Now) -> Vec<u8> {
    let Entry { value, content_type, expiry, revision: _ } = entry;
    let ttl = expiry.map_or(Ttl::Default, |expiry| Ttl::At(now.wall_ms_at(expiry)));
    let set = Set { key, value, content_type, ttl, condition: Condition::Always };
    let mut wire = SetWire::of(&set, format).expect("an item without a condition can be written");
    wire.db = shown(set.key.database()).map(u64::from);
    let is_long_as_text = format == Format::Json && text_bytes(&set.value) > base64_bytes(&set.value);
    encode(format, &if is_long_as_text { wire.with_base64(&set.value) } else { wire })
}

/// An item that was read from a file, as one that [`decode_record`] reads the same.
pub(in crate::rest) fn encode_set(set: &Set<'_>) -> Vec<u8> {
    let mut wire = SetWire::of(set, Format::Cbor).expect("what a file has said can be written");
    wire.db = shown(set.key.database()).map(u64::from);
    encode(Format::Cbor, &wire)
}

/// The last record.
pub(in crate::rest) fn encode_end_record(format: Format, items: u64) -> Vec<u8> {
    encode(format, &EndWire { end: True, items })
}

/// How long a value is as JSON text. One of zeros would be six times as long as it is, and no import could take it.
fn text_bytes(value: &[u8]) -> usize {
    let escaped = |byte: &u8| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' | 8 | 12 => 2,
        0..0x20 => 6,
        _ => 1,
    };
    value.iter().map(escaped).sum()
}

fn base64_bytes(value: &[u8]) -> usize {
    value.len().div_ceil(3) * 4
}

/// What a record behind the first one is.
pub(in crate::rest) enum Record<'b> {
    Item(Set<'b>),
    /// The last one: how many items there are.
    End(u64),
}

/// Reads the first record: what items get that have no expiry, and whether the file is an export of all databases.
pub(in crate::rest) fn decode_begin_record(format: Format, record: &[u8]) -> Result<(Ttl, bool), Problem> {
    match decode::<Object<BeginWire>>(format, record) {
        Ok(Object(BeginWire { kvd_export: VERSION, default_ttl, all_databases, .. })) => {
            Ok((if default_ttl { Ttl::Default } else { Ttl::None }, all_databases))
        }
        Ok(Object(BeginWire { kvd_export, .. })) => {
            let detail = format!("the file is of version {kvd_export}, and this server reads version {VERSION}");
            Err(Problem::new(INVALID_ITEM, detail))
        }
        Err(_) => {
            let detail = match text::without_mark(record) {
                Err(why) if format == Format::Json => why.to_string(),
                _ => "no export begins like this: its first record is {\"kvd_export\":1}. Items without that are taken by \
                      /v1/mset, and by `kvcli set --from`"
                    .to_owned(),
            };
            Err(Problem::new(INVALID_ITEM, detail))
        }
    }
}

/// Reads an item, the one with this `index` in the file, or the last record. An item without an expiry gets `ttl`.
pub(in crate::rest) fn decode_record(
    format: Format,
    record: &[u8],
    index: u64,
    ttl: Ttl,
) -> Result<Record<'_>, Problem> {
    let place = Place { array: "items", index: index as usize, key_bytes_max: KEY_BYTES_CEILING };
    match decode::<Object<SetWire<'_>>>(format, record) {
        Ok(Object(mut item)) => {
            let database = u8::try_from(item.db.take().unwrap_or(0)).ok().and_then(Database::new);
            let database =
                database.ok_or_else(|| Problem::invalid_item(place.pointer("/db"), UnknownDatabase.to_string()))?;
            let set = item.into_set(place)?;
            let ttl = if set.ttl == Ttl::Default { ttl } else { set.ttl };
            Ok(Record::Item(Set { key: set.key.in_database(database), ttl, ..set }))
        }
        Err(why) => match decode::<Object<EndWire>>(format, record) {
            Ok(Object(EndWire { items, .. })) => Ok(Record::End(items)),
            Err(_) => Err(refusal(why, place)),
        },
    }
}

/// How many items the file has, if this is its last record.
pub(in crate::rest) fn items_of_end(format: Format, record: &[u8]) -> Option<u64> {
    decode::<Object<EndWire>>(format, record).ok().map(|Object(end)| end.items)
}

fn refusal(why: InvalidMessage, place: Place) -> Problem {
    match why {
        InvalidMessage::Invalid { pointer, detail } => {
            Problem::invalid_item(place.pointer(pointer.trim_start_matches('#')), detail)
        }
        malformed @ InvalidMessage::Malformed { .. } => Problem::new(MALFORMED_BODY, malformed.to_string()),
    }
}
