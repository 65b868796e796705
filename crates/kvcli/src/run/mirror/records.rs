//! Reads the few fields of export and change records that the mirror needs, and assembles records into the body of an import.

use std::borrow::Cow;
use std::convert::Infallible;
use std::io;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvd_client::{Bytes, Exported, Format};
use kvd_rest::copies::MIRROR_KEY;
use minicbor::Encoder;
use serde::{Deserialize, Serialize};
use serde_json::json;
use serde_json::value::RawValue;

use crate::run::upload::trailer;

const INTERRUPTED: &str =
    "a store has interrupted its export, for example because it has stopped or is short of memory";

/// A key and its database.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "(u8, String)", try_from = "(u8, String)")]
pub(super) struct Name {
    pub(super) db: u8,
    pub(super) key: Vec<u8>,
}

impl Name {
    pub(super) fn is_state_key(&self) -> bool {
        self.db == 0 && self.key == MIRROR_KEY.as_bytes()
    }

    /// Returns whether the mirror assembles collections under this name.
    pub(super) fn is_staging_key(&self) -> bool {
        self.key.strip_prefix(MIRROR_KEY.as_bytes()).is_some_and(|tag| tag.starts_with(b"{"))
    }
}

impl From<Name> for (u8, String) {
    fn from(name: Name) -> (u8, String) {
        (name.db, STANDARD.encode(name.key))
    }
}

impl TryFrom<(u8, String)> for Name {
    type Error = base64::DecodeError;

    fn try_from((db, key): (u8, String)) -> Result<Name, Self::Error> {
        Ok(Name { db, key: STANDARD.decode(key)? })
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Change {
    Set,
    Delete,
    Create,
    Edit,
    Clear,
}

/// One line of the stream of changes.
#[derive(Deserialize)]
pub(super) struct Commit<'a> {
    #[serde(default)]
    pub(super) partition: u16,
    pub(super) revision: u64,
    #[serde(borrow)]
    events: Vec<&'a RawValue>,
}

impl<'a> Commit<'a> {
    pub(super) fn parse(line: &'a str) -> io::Result<Commit<'a>> {
        Ok(serde_json::from_str(line)?)
    }

    pub(super) fn records(&self) -> impl Iterator<Item = &'a [u8]> {
        self.events.iter().map(|event| event.get().as_bytes())
    }
}

/// A record without its value.
#[derive(Deserialize)]
pub(super) struct Head<'a> {
    pub(super) change: Option<Change>,
    #[serde(default)]
    pub(super) db: u8,
    #[serde(borrow)]
    key: Option<Cow<'a, str>>,
    key_b64: Option<String>,
    pub(super) expires_at_ms: Option<u64>,
    #[serde(default)]
    pub(super) part: u64,
    #[serde(default)]
    pub(super) more: bool,
}

impl<'a> Head<'a> {
    pub(super) fn parse(record: &'a [u8]) -> io::Result<Head<'a>> {
        Ok(serde_json::from_slice(record)?)
    }

    /// Returns the record's key, or `None` if it has none.
    pub(super) fn name(&self) -> io::Result<Option<Name>> {
        let decoded = self.key_b64.as_ref().map(|key| STANDARD.decode(key)).transpose().map_err(io::Error::other)?;
        let key = decoded.or_else(|| self.key.as_ref().map(|key| key.as_bytes().to_vec()));
        Ok(key.map(|key| Name { db: self.db, key }))
    }
}

/// Consecutive records of an import. They are lines of JSON, unless they were added with [`Lines::push_cbor`].
#[derive(Default)]
pub(super) struct Lines {
    text: Vec<u8>,
    /// The number of items that end in these lines.
    pub(super) items: u64,
    /// Whether another record of the last collection must follow these lines.
    pub(super) has_more: bool,
}

impl Lines {
    /// Adds a record that is a whole item.
    pub(super) fn push(&mut self, record: &[u8]) {
        self.text.extend_from_slice(record);
        self.text.push(b'\n');
        self.items += 1;
    }

    /// Adds a record in CBOR. `ends_item` is false if another record of the same collection follows.
    pub(super) fn push_cbor(&mut self, record: &[u8], ends_item: bool) {
        self.text.extend_from_slice(record);
        self.items += u64::from(ends_item);
        self.has_more = !ends_item;
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.text.len()
    }

    pub(super) fn delete(&mut self, name: &Name) {
        // The server requires `change` to be the first field.
        self.push(
            json!({"change": "delete", "db": name.db, "key_b64": STANDARD.encode(&name.key)}).to_string().as_bytes(),
        );
    }

    /// Adds an empty line if there is no other. An import ignores it, and would time out if it got nothing for a while.
    pub(super) fn kept_alive(mut self) -> Lines {
        if self.text.is_empty() {
            self.text.push(b'\n');
        }
        self
    }

    pub(super) fn into_bytes(self) -> Bytes {
        self.text.into()
    }
}

/// Returns the first record of an import.
pub(super) fn header(format: Format) -> Bytes {
    match format {
        Format::Json => Bytes::from_static(b"{\"kvd_export\":2}\n"),
        Format::Cbor => cbor(0, |encoder| encoder.map(1)?.str("kvd_export")?.u8(2).map(drop)).into(),
    }
}

/// Returns the last records of an import that has `items` other items. They replace the `previous` state, and count the items.
pub(super) fn ending(format: Format, state: &str, previous: Option<&str>, items: u64) -> Bytes {
    const CONTENT_TYPE: &str = "application/json";
    let trailer = trailer(format, items + 1);

    if format == Format::Json {
        let condition = previous.map_or(json!({"absent": true}), |previous| json!({"value": previous}));
        let item = json!({"key": MIRROR_KEY, "value": state, "content_type": CONTENT_TYPE, "if": condition});
        return [format!("{item}\n").as_bytes(), &trailer].concat().into();
    }

    let records = cbor(2 * state.len(), |encoder| {
        encoder.map(4)?.str("key")?.bytes(MIRROR_KEY.as_bytes())?.str("value")?.bytes(state.as_bytes())?;
        encoder.str("content_type")?.str(CONTENT_TYPE)?.str("if")?.map(1)?;
        match previous {
            Some(previous) => encoder.str("value")?.bytes(previous.as_bytes())?,
            None => encoder.str("absent")?.bool(true)?,
        };
        Ok(())
    });
    [&records[..], &trailer].concat().into()
}

/// Returns the CBOR that `encode` writes. `capacity_bytes` is an estimate of its size.
pub(super) fn cbor(
    capacity_bytes: usize,
    encode: impl FnOnce(&mut Encoder<Vec<u8>>) -> Result<(), minicbor::encode::Error<Infallible>>,
) -> Vec<u8> {
    let mut encoder = Encoder::new(Vec::with_capacity(capacity_bytes));
    encode(&mut encoder).expect("a vector accepts every write");
    encoder.into_writer()
}

/// Splits an export into records.
pub(super) struct RecordReader {
    export: Exported,
    /// The part of the latest piece that has not been returned yet.
    piece: Bytes,
    /// Whether the latest record was the export's trailer.
    has_ended: bool,
}

impl RecordReader {
    pub(super) fn new(export: Exported) -> RecordReader {
        RecordReader { export, piece: Bytes::new(), has_ended: false }
    }

    /// Returns the next record without its line break, or `None` after the trailer.
    pub(super) async fn next(&mut self) -> io::Result<Option<Bytes>> {
        let mut start = Vec::new();
        while !self.has_ended {
            if let Some(end) = self.piece.iter().position(|byte| *byte == b'\n') {
                let mut record = self.piece.split_to(end + 1).slice(..end);
                if !start.is_empty() {
                    start.extend_from_slice(&record);
                    record = start.into();
                }
                self.has_ended = record.starts_with(br#"{"end":true"#);
                return Ok(Some(record));
            }

            start.extend_from_slice(&self.piece);
            let piece =
                self.export.next_piece().await.map_err(|error| io::Error::other(format!("{INTERRUPTED}: {error}")))?;
            self.piece = piece.ok_or_else(|| io::Error::other(INTERRUPTED))?;
        }
        Ok(None)
    }
}
