//! Reads the few fields of export and change records that the mirror needs, and assembles records into the body of an import.

use std::borrow::Cow;
use std::io;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvd_client::{Bytes, Exported};
use serde::{Deserialize, Serialize};
use serde_json::json;

/// A key and its database.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "(u8, String)", try_from = "(u8, String)")]
pub(super) struct Name {
    pub(super) db: u8,
    pub(super) key: Vec<u8>,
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
    part: u64,
    #[serde(default)]
    more: bool,
    #[serde(default)]
    end: bool,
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

/// Consecutive lines of an import.
#[derive(Default)]
pub(super) struct Lines {
    text: Vec<u8>,
    /// The number of items that end in these lines.
    pub(super) items: u64,
}

impl Lines {
    /// Adds a record that is a whole item.
    pub(super) fn push(&mut self, record: &[u8]) {
        self.text.extend_from_slice(record);
        self.text.push(b'\n');
        self.items += 1;
    }

    pub(super) fn delete(&mut self, name: &Name) {
        // The server requires `change` to be the first field.
        self.push(
            json!({"change": "delete", "db": name.db, "key_b64": STANDARD.encode(&name.key)}).to_string().as_bytes(),
        );
    }

    pub(super) fn into_bytes(self) -> Bytes {
        self.text.into()
    }
}

/// Reads an export, and keeps the items that a filter accepts.
pub(super) struct ExportReader {
    export: Exported,
    accepts: Box<dyn Fn(&Name) -> bool + Send>,
    /// The start of a line whose end has not arrived yet.
    rest: Vec<u8>,
    has_ended: bool,
    /// Whether to delete a key before writing an item that expires. If the import skips the item because it has expired, the
    /// key would otherwise keep an older value.
    deletes_first: bool,
}

impl ExportReader {
    pub(super) fn new(export: Exported, deletes_first: bool, accepts: impl Fn(&Name) -> bool + Send + 'static) -> Self {
        ExportReader { export, accepts: Box::new(accepts), rest: Vec::new(), has_ended: false, deletes_first }
    }

    /// Returns the next lines, or `None` after the export's trailer.
    pub(super) async fn next(&mut self) -> io::Result<Option<Lines>> {
        let Some(piece) = self.export.next_piece().await.map_err(io::Error::other)? else {
            return if self.has_ended { Ok(None) } else { Err(io::Error::other("the source's export is incomplete")) };
        };
        let mut lines = Lines::default();
        for part in piece.split_inclusive(|byte| *byte == b'\n') {
            self.rest.extend_from_slice(part);
            let Some(record) = self.rest.strip_suffix(b"\n") else { break };
            let head = Head::parse(record)?;
            self.has_ended = head.end;
            if let Some(name) = head.name()?.filter(&self.accepts) {
                if self.deletes_first && head.part == 0 && head.expires_at_ms.is_some() {
                    lines.delete(&name);
                }
                lines.push(record);
                lines.items -= u64::from(head.more);
            }
            self.rest.clear();
        }
        // An import ignores empty lines, and would time out if the filter rejected all items for a while.
        if lines.text.is_empty() {
            lines.text.push(b'\n');
        }
        Ok(Some(lines))
    }
}
