//! Reads the lines of an NDJSON export, and changes their keys. All other fields keep their exact text.

use std::collections::BTreeMap;
use std::io::{self, BufRead, Cursor, Read};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvd_client::Format;
use kvd_client::blocking::Exported;
use kvd_rest::import::items_at_end;
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use crate::exit::{Exit, Failure};
use crate::input::Record;
use crate::render::json_field;

/// A line of an export that has a key. A large collection has several such lines.
pub(super) struct KeyLine {
    pub(super) key: Vec<u8>,
    fields: BTreeMap<String, Box<RawValue>>,
}

/// The lines of a complete export, without those that have no key.
pub(super) struct KeyLines<R> {
    export: R,
    number: u64,
    has_ended: bool,
    /// The number of function libraries in the header, once it has been read.
    pub(super) libraries: usize,
}

/// An export in which one prefix of the keys is replaced by another. It has no function libraries, because those would
/// affect the whole store.
pub(super) struct Renamed<R> {
    export: R,
    old_prefix_bytes: usize,
    new_prefix: Vec<u8>,
    line: Cursor<Vec<u8>>,
}

/// A download as a reader. An error of the client is the source of the I/O error.
pub(super) struct Download {
    export: Exported,
    piece: Cursor<kvd_client::Bytes>,
}

impl KeyLine {
    /// Returns `None` for a line without a valid key, such as the first and the last one.
    fn parse(line: &[u8]) -> Option<KeyLine> {
        let mut fields: BTreeMap<String, Box<RawValue>> = serde_json::from_slice(line).ok()?;
        let key = take_key(&mut fields)?;
        Some(KeyLine { key, fields })
    }

    /// Returns whether this is the first line of its key.
    pub(super) fn is_first(&self) -> bool {
        self.fields.get("part").is_none_or(|part| part.get() == "0")
    }

    fn encode(mut self) -> io::Result<Vec<u8>> {
        let (name, key) = json_field(("key", &self.key));
        self.fields.insert(name, serde_json::value::to_raw_value(&key)?);

        let mut line = serde_json::to_vec(&self.fields)?;
        line.push(b'\n');
        Ok(line)
    }
}

/// Removes the key, which is either text or base64.
fn take_key(fields: &mut BTreeMap<String, Box<RawValue>>) -> Option<Vec<u8>> {
    let mut take = |name: &str| serde_json::from_str::<String>(fields.remove(name)?.get()).ok();
    take("key").map(String::into_bytes).or_else(|| STANDARD.decode(take("key_b64")?).ok())
}

impl<R: BufRead> KeyLines<R> {
    pub(super) fn new(export: R) -> KeyLines<R> {
        KeyLines { export, number: 0, has_ended: false, libraries: 0 }
    }

    /// Returns the next line without decoding its value, or `None` at the end.
    pub(super) fn next(&mut self) -> io::Result<Option<KeyLine>> {
        self.next_with(|line| Ok(KeyLine::parse(line)))
    }

    /// Decodes the next line, or returns `None` at the end.
    pub(super) fn next_record(&mut self) -> io::Result<Option<Record>> {
        self.next_with(Record::decode)
    }

    /// Returns the next line in which `parse` finds a key. Fails if a line is invalid, or if the export is truncated.
    fn next_with<T>(&mut self, parse: fn(&[u8]) -> io::Result<Option<T>>) -> io::Result<Option<T>> {
        let mut line = Vec::new();
        loop {
            line.clear();
            self.number += 1;
            if self.export.read_until(b'\n', &mut line)? == 0 {
                let incomplete = || io::Error::other("the export lacks its final record, so it is incomplete");
                return if self.has_ended { Ok(None) } else { Err(incomplete()) };
            }

            match parse(&line) {
                _ if line.trim_ascii().is_empty() => {}
                _ if self.has_ended => {
                    return Err(io::Error::other(format!("line {} follows the final record", self.number)));
                }
                Ok(Some(line)) => return Ok(Some(line)),
                _ if self.number == 1 => {
                    let header: Value = serde_json::from_slice(&line)?;
                    self.libraries = header["libraries"]["sources_b64"].as_array().map_or(0, Vec::len);
                }
                _ if items_at_end(Format::Json, &line).is_some() => self.has_ended = true,
                Ok(None) => return Err(io::Error::other(format!("line {} is not an item of an export", self.number))),
                Err(error) => return Err(io::Error::other(format!("line {}: {error}", self.number))),
            }
        }
    }
}

impl<R> Renamed<R> {
    /// Every key of `export` must start with a prefix of `old_prefix_bytes`.
    pub(super) fn new(export: R, old_prefix_bytes: usize, new_prefix: Vec<u8>) -> Renamed<R> {
        Renamed { export, old_prefix_bytes, new_prefix, line: Cursor::default() }
    }
}

impl<R: BufRead> Read for Renamed<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.line.fill_buf()?.is_empty() {
            let mut text = Vec::new();
            self.export.read_until(b'\n', &mut text)?;

            // The server rejects an invalid line, and reports how many items precede it.
            if let Some(mut line) = KeyLine::parse(&text) {
                line.key.splice(..self.old_prefix_bytes.min(line.key.len()), self.new_prefix.iter().copied());
                text = line.encode()?;
            } else if let Ok(mut header) = serde_json::from_slice::<Map<String, Value>>(&text)
                && header.contains_key("kvd_export")
                && header.remove("libraries").is_some()
            {
                text = format!("{}\n", Value::Object(header)).into_bytes();
            }
            self.line = Cursor::new(text);
        }
        self.line.read(into)
    }
}

impl Download {
    pub(super) fn new(export: Exported) -> Download {
        Download { export, piece: Cursor::default() }
    }
}

impl Read for Download {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.piece.fill_buf()?.is_empty() {
            let Some(piece) = self.export.next() else { break };
            self.piece = Cursor::new(piece.map_err(io::Error::other)?);
        }
        self.piece.read(into)
    }
}

/// Returns the failure for a downloaded export that kvcli cannot decode.
pub(super) fn unreadable(error: anyhow::Error) -> Failure {
    Failure::new(Exit::Server, error.context("cannot read the server's export"))
        .hint("run the command again, with a kvcli that is at least as new as the server")
}
