//! The records of an export: a header, one record per key, and a trailer. Key records have the format of mset items and
//! are encoded one at a time, so a file is never held in memory. `import` splits a file into records.

use kvd_types::{Command, Condition, Entry, KEY_BYTES_CEILING, Key, Now, Revision, Set, Ttl};
use serde::{Deserialize, Serialize};

use super::Format;
use super::change::{CHANGE_FIELD, decode_change};
use super::codec::{InvalidMessage, decode, decode_untracked, encode, encode_sized};
use super::field::{Object, RevisionDef, True, present};
use super::item::{ItemPosition, SetWire, database_of, is_long_as_text, item_error};
use super::libraries::Libraries;
use super::line::{LINE_FIELDS, decode_line};
use crate::code::INVALID_ITEM;
use crate::collections::Line;
use crate::database::shown;
use crate::problem::Problem;

/// The format version of an export that has only strings.
const STRINGS_VERSION: u64 = 1;

/// The format version of an export that may have collections, which older servers reject before they import anything.
const COLLECTIONS_VERSION: u64 = 2;

/// The format version of an export that has function libraries.
const VERSION: u64 = 3;

/// The response to an import.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportAnswer {
    /// The revision of the import's last commit, or the current revision if nothing was written.
    #[serde(with = "RevisionDef")]
    pub revision: Revision,
    /// The number of items in the file: the sum of `created`, `replaced` and `skipped`.
    pub items: u64,
    /// The number of keys that did not exist before.
    pub created: u64,
    /// The number of existing keys that were overwritten.
    pub replaced: u64,
    /// The number of items that were not written because of `skip`, the import mode, a failed `if` condition or a past
    /// expiry time.
    pub skipped: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct BeginWire {
    kvd_export: u64,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
    /// Whether items without an expiry get the store's default TTL.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    default_ttl: bool,
    /// Whether the file covers all databases. An import into a single database uses this flag to reject the file before
    /// writing anything.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    all_databases: bool,
    #[serde(default, skip_serializing_if = "Libraries::is_empty")]
    libraries: Libraries,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct EndWire {
    end: True,
    items: u64,
}

/// Encodes the header record.
pub(crate) fn encode_begin_record(
    format: Format,
    revision: Option<Revision>,
    all_databases: bool,
    has_collections: bool,
    libraries: Libraries,
) -> Vec<u8> {
    let revision = revision.map(|revision| revision.0);
    let kvd_export = if !libraries.is_empty() {
        VERSION
    } else if has_collections {
        COLLECTIONS_VERSION
    } else {
        STRINGS_VERSION
    };
    encode(format, &BeginWire { kvd_export, revision, default_ttl: false, all_databases, libraries })
}

/// Encodes the record for a key that holds a string.
pub(crate) fn encode_item(format: Format, key: Key<'_>, entry: Entry, now: Now) -> Vec<u8> {
    let Entry { value, content_type, expiry, .. } = entry;
    let ttl = expiry.map_or(Ttl::Default, |expiry| Ttl::At(now.wall_ms_at(expiry)));
    let set = Set { key, value, content_type, ttl, condition: Condition::Always };

    let mut wire = SetWire::of(&set, format).expect("an unconditional item is always encodable");
    wire.db = shown(set.key.database()).map(u64::from);
    if is_long_as_text(format, &set.value) {
        wire = wire.with_base64(&set.value);
    }
    encode_sized(format, &wire, set.key.len() + set.value.len())
}

/// Re-encodes an imported item as CBOR for [`decode_record`].
pub(crate) fn encode_set(set: &Set<'_>) -> Vec<u8> {
    let mut wire = SetWire::of(set, Format::Cbor).expect("a decoded item is always encodable");
    wire.db = shown(set.key.database()).map(u64::from);
    encode(Format::Cbor, &wire)
}

/// Encodes the trailer record.
pub(crate) fn encode_end_record(format: Format, items: u64) -> Vec<u8> {
    encode(format, &EndWire { end: True, items })
}

/// A record of an export, other than the header.
#[derive(Debug)]
#[non_exhaustive]
pub enum Record<'b> {
    /// A string.
    Item(Set<'b>),
    /// A collection, or a part of a large collection.
    Line(Line),
    /// A change record, as the transaction that applies it.
    Change(Command<'static>),
    /// The trailer, with the number of items in the file.
    End(u64),
}

/// Decodes the header record. Returns the TTL for items without an expiry, whether the file covers all databases, and its
/// function libraries.
pub(crate) fn decode_begin_record(format: Format, record: &[u8]) -> Result<(Ttl, bool, Libraries), Problem> {
    match decode_untracked::<Object<BeginWire>>(format, record) {
        Ok(Object(BeginWire {
            kvd_export: STRINGS_VERSION..=VERSION, default_ttl, all_databases, libraries, ..
        })) => Ok((if default_ttl { Ttl::Default } else { Ttl::None }, all_databases, libraries)),
        Ok(Object(BeginWire { kvd_export, .. })) => {
            let detail = format!(
                "the file has format version {kvd_export}, but this server supports only versions up to \
                 {VERSION}"
            );
            Err(Problem::new(INVALID_ITEM, detail))
        }
        Err(_) => {
            let detail = "not an export file: expected {\"kvd_export\":1} in UTF-8 as the first record; to load plain items, \
                          use /v1/mset or `kvcli set --from`";
            Err(Problem::new(INVALID_ITEM, detail))
        }
    }
}

/// Decodes the item at `index` in the file, or the trailer. An item without an expiry gets `ttl`.
pub fn decode_record(format: Format, record: &[u8], index: u64, ttl: Ttl) -> Result<Record<'_>, Problem> {
    let position = ItemPosition { array: "items", index: index as usize, key_bytes_max: KEY_BYTES_CEILING };
    let with_ttl =
        |line: Line| Record::Line(Line { ttl: if line.ttl == Ttl::Default { ttl } else { line.ttl }, ..line });

    // An exported collection ends with an array. Trying it as a string first would cost more than decoding a small collection.
    if format == Format::Json
        && record.trim_ascii_end().ends_with(b"]}")
        && let Ok(line) = decode_line(format, record, position)
    {
        return Ok(with_ttl(line));
    }

    match decode::<Object<SetWire<'_>>>(format, record) {
        Ok(Object(mut item)) => {
            let database = database_of(item.db.take(), position)?;
            let set = item.into_set(position)?;
            let ttl = if set.ttl == Ttl::Default { ttl } else { set.ttl };
            Ok(Record::Item(Set { key: set.key.in_database(database), ttl, ..set }))
        }
        Err(InvalidMessage::Invalid { pointer, .. }) if pointer == CHANGE_FIELD => {
            decode_change(format, record, position).map(Record::Change)
        }
        Err(InvalidMessage::Invalid { pointer, .. }) if LINE_FIELDS.contains(&&*pointer) => {
            decode_line(format, record, position).map(with_ttl)
        }
        Err(why) => match decode_untracked::<Object<EndWire>>(format, record) {
            Ok(Object(EndWire { items, .. })) => Ok(Record::End(items)),
            Err(_) => Err(item_error(why, position)),
        },
    }
}

/// Returns the file's item count if `record` is the trailer.
pub(crate) fn items_of_end(format: Format, record: &[u8]) -> Option<u64> {
    decode_untracked::<Object<EndWire>>(format, record).ok().map(|Object(end)| end.items)
}
