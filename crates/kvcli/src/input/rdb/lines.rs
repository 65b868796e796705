//! Converts a collection of an RDB file to the lines of an export.

use kvd_client::{Key, Member};
use kvd_rdb::{CollectionReader, Encoding, Part, Result};
use kvd_rest::collections::{Line, LineBuilder, LinePart, StreamState};
use kvd_types::Ttl;

use super::file::FileInput;

/// A collection that is being read.
pub(super) struct Collection {
    reader: CollectionReader,
    /// `None` after the last line.
    builder: Option<LineBuilder>,
}

impl Collection {
    pub(super) fn begin(input: &mut FileInput, encoding: Encoding, key: Key<'static>, ttl: Ttl) -> Result<Collection> {
        let reader = CollectionReader::begin(input, encoding)?;
        Ok(Collection { reader, builder: Some(LineBuilder::new(key, encoding.kind, ttl)) })
    }

    /// Returns the next line, or `None` once the whole collection has been read.
    pub(super) fn next_line(&mut self, input: &mut FileInput) -> Result<Option<Line>> {
        while let Some(builder) = &mut self.builder
            && let Some(part) = self.reader.next_part(input)?
        {
            if let Some(line) = builder.push(line_part(part)) {
                return Ok(Some(line));
            }
        }
        Ok(self.builder.take().and_then(LineBuilder::finish))
    }
}

fn line_part(part: Part) -> LinePart {
    match part {
        Part::Value(value) => LinePart::Member(Member::Value(value)),
        Part::Field { field, value, expires_at_ms } => LinePart::Member(Member::Field { field, value, expires_at_ms }),
        Part::Scored { value, score } => LinePart::Member(Member::Scored { value, score }),
        Part::Entry { id, strings } => {
            let fields = strings.as_chunks::<2>().0.iter().cloned().map(Into::into).collect();
            LinePart::Member(Member::Entry { id: Some(id), fields })
        }
        Part::Header { header, .. } => LinePart::State(StreamState::Header(header)),
        Part::Group { group, state } => LinePart::State(StreamState::Group { group, state }),
        Part::Consumer { group, consumer, state } => LinePart::State(StreamState::Consumer { group, consumer, state }),
        Part::Pending { group, consumer, id, delivered_at_ms, delivery_count } => {
            LinePart::State(StreamState::Pending { group, consumer, id, delivered_at_ms, delivery_count })
        }
    }
}
