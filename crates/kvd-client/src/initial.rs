//! Decodes an export into the current keys with which a watch starts. It holds only one key in memory at a time.

use bytes::{Bytes, BytesMut};
use kvd_rest::body::{Format, Record, decode_record};
use kvd_rest::collections::{Member, ValueType};
use kvd_types::{ContentType, Key, Kind, Revision, Set, Ttl};

use crate::{Error, Exported};

/// A key as it was when a watch started; see [`Client::watch_with_initial`](crate::Client::watch_with_initial).
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct InitialKey {
    /// The key.
    pub key: Key<'static>,
    /// The revision at which the key was read. Its last change can be older, so this is not the revision of its ETag.
    pub revision: Revision,
    /// The expiry time in Unix milliseconds, or `None` if the key does not expire.
    pub expires_at_ms: Option<u64>,
    /// The entire value.
    pub value: InitialValue,
}

/// The value of an [`InitialKey`].
#[derive(Clone, Debug, PartialEq)]
pub enum InitialValue {
    /// A string.
    String {
        /// The bytes of the string.
        value: Bytes,
        /// The content type. `None` means [`ContentType::DEFAULT`].
        content_type: Option<ContentType>,
    },
    /// A hash, set, list, sorted set or stream.
    Collection {
        /// The type of the collection.
        value_type: ValueType,
        /// All members. Those of a list, a sorted set or a stream are in order.
        members: Vec<Member>,
    },
}

/// The keys of an export in JSON.
#[derive(Debug)]
pub(crate) struct InitialKeys {
    exported: Exported,
    /// The received bytes that have not been decoded.
    buffer: BytesMut,
    /// The length of the buffer's start that is known to contain no newline.
    searched_bytes: usize,
    has_header: bool,
    /// The members in the earlier lines of the current collection.
    members: Vec<Member>,
    keys: u64,
}

impl InitialKeys {
    pub(crate) fn new(exported: Exported) -> InitialKeys {
        let buffer = BytesMut::new();
        InitialKeys { exported, buffer, searched_bytes: 0, has_header: false, members: Vec::new(), keys: 0 }
    }

    pub(crate) fn revision(&self) -> Revision {
        self.exported.revision()
    }

    /// Returns the next key, or `None` after the last. This method is cancel safe. After an error, every call fails.
    pub(crate) async fn next(&mut self) -> Result<Option<InitialKey>, Error> {
        loop {
            let line_bytes = self.receive_line().await?;

            let mut key = None;
            if self.has_header {
                let record = decode_record(Format::Json, &self.buffer[..line_bytes], self.keys, Ttl::None);
                match record.map_err(|problem| self.exported.not_understood(problem.detail()))? {
                    Record::Item(Set { key: name, value, content_type, ttl, .. }) => {
                        key = Some(self.key(name.as_bytes(), ttl, InitialValue::String { value, content_type })?);
                    }
                    Record::Line(line) if line.has_more => self.members.extend(line.members),
                    Record::Line(line) => {
                        let mut members = std::mem::take(&mut self.members);
                        members.extend(line.members);
                        let value = InitialValue::Collection { value_type: value_type(line.kind), members };
                        key = Some(self.key(line.key.as_bytes(), line.ttl, value)?);
                    }
                    Record::End(keys) if keys == self.keys => return Ok(None),
                    _ => return Err(self.exported.not_understood("the export has an unexpected record")),
                }
            }

            drop(self.buffer.split_to(line_bytes + 1));
            self.searched_bytes = 0;
            self.has_header = true;
            if key.is_some() {
                self.keys += 1;
                return Ok(key);
            }
        }
    }

    /// Waits until the buffer starts with a complete line, and returns its length without the newline.
    async fn receive_line(&mut self) -> Result<usize, Error> {
        loop {
            if let Some(offset) = self.buffer[self.searched_bytes..].iter().position(|byte| *byte == b'\n') {
                return Ok(self.searched_bytes + offset);
            }
            self.searched_bytes = self.buffer.len();

            let piece = self.exported.next_piece().await?.ok_or_else(|| self.exported.cut_short())?;
            self.buffer.extend_from_slice(&piece);
        }
    }

    /// Builds a key without the export's database number, because the events of a watch have none either.
    fn key(&self, name: &[u8], ttl: Ttl, value: InitialValue) -> Result<InitialKey, Error> {
        let revision = self.exported.position().revision_of(name);
        let expires_at_ms = if let Ttl::At(at_ms) = ttl { Some(at_ms) } else { None };
        Ok(InitialKey { key: Key::new(name.to_vec())?, revision, expires_at_ms, value })
    }
}

fn value_type(kind: Kind) -> ValueType {
    match kind {
        Kind::PagedString => ValueType::String,
        Kind::Hash => ValueType::Hash,
        Kind::Set => ValueType::Set,
        Kind::List => ValueType::List,
        Kind::SortedSet => ValueType::SortedSet,
        Kind::Stream => ValueType::Stream,
    }
}
