//! Reads a collection in any of its encodings, one part at a time.

use std::vec;

use bytes::Bytes;
use kvd_types::Kind;

use crate::packed::{Block, Format, number};
use crate::stream::{self, Node};
use crate::{Input, Part, Result, damaged};

/// How a collection is stored.
#[derive(Clone, Copy)]
pub struct Encoding {
    pub kind: Kind,
    layout: Layout,
}

#[derive(Clone, Copy)]
enum Layout {
    /// A count, and one or two strings for each member.
    Strings,
    /// A count, and each member with its score as text.
    TextScores,
    /// A count, and each member with its score as a double.
    BinaryScores,
    /// One compact block.
    Block(Format),
    /// A count of ziplists.
    Ziplists,
    /// A count of nodes, each of which is a listpack or one large element.
    Nodes,
    /// Valkey's hash with expiring fields: a count, and each field with its value and expiry time.
    AbsoluteExpiries,
    /// Redis's hash with expiring fields: the earliest expiry time, a count, and each field with an offset from that time.
    RelativeExpiries,
    /// Redis's small hash with expiring fields: the earliest expiry time, and a listpack with three elements for each field.
    PackedExpiries,
    /// A stream, with the RDB type that determines its optional parts.
    Stream(u8),
}

impl Encoding {
    /// Returns the encoding of an RDB type, or `None` if the type is not a collection.
    pub fn of(rdb_type: u8, is_valkey: bool) -> Option<Encoding> {
        let (kind, layout) = match rdb_type {
            1 => (Kind::List, Layout::Strings),
            2 => (Kind::Set, Layout::Strings),
            3 => (Kind::SortedSet, Layout::TextScores),
            4 => (Kind::Hash, Layout::Strings),
            5 => (Kind::SortedSet, Layout::BinaryScores),
            9 => (Kind::Hash, Layout::Block(Format::Zipmap)),
            10 => (Kind::List, Layout::Block(Format::Ziplist)),
            11 => (Kind::Set, Layout::Block(Format::Intset)),
            12 => (Kind::SortedSet, Layout::Block(Format::Ziplist)),
            13 => (Kind::Hash, Layout::Block(Format::Ziplist)),
            14 => (Kind::List, Layout::Ziplists),
            16 => (Kind::Hash, Layout::Block(Format::Listpack)),
            17 => (Kind::SortedSet, Layout::Block(Format::Listpack)),
            18 => (Kind::List, Layout::Nodes),
            20 => (Kind::Set, Layout::Block(Format::Listpack)),
            15 | 19 | 21 => (Kind::Stream, Layout::Stream(rdb_type)),
            22 if is_valkey => (Kind::Hash, Layout::AbsoluteExpiries),
            24 if !is_valkey => (Kind::Hash, Layout::RelativeExpiries),
            25 if !is_valkey => (Kind::Hash, Layout::PackedExpiries),
            26 | 27 if !is_valkey => (Kind::Stream, Layout::Stream(rdb_type)),
            _ => return None,
        };
        Some(Encoding { kind, layout })
    }
}

/// A collection that is being read.
pub struct CollectionReader {
    encoding: Encoding,
    /// The number of members or blocks that are still to be read from the input.
    remaining: u64,
    earliest_expiry_ms: u64,
    block: Block,
    /// The header of the current block of a stream.
    node: Node,
    /// The records that follow a stream's entries, once they have been read.
    records: Option<vec::IntoIter<Part>>,
}

impl CollectionReader {
    pub fn begin(input: &mut impl Input, encoding: Encoding) -> Result<CollectionReader> {
        let earliest_expiry_ms = match encoding.layout {
            Layout::RelativeExpiries | Layout::PackedExpiries => u64::from_le_bytes(input.array()?),
            _ => 0,
        };
        let remaining =
            if matches!(encoding.layout, Layout::Block(_) | Layout::PackedExpiries) { 1 } else { input.number()? };
        Ok(CollectionReader {
            encoding,
            remaining,
            earliest_expiry_ms,
            block: Block::default(),
            node: Node::default(),
            records: None,
        })
    }

    /// Returns the next part, or `None` once the whole collection has been read.
    pub fn next_part(&mut self, input: &mut impl Input) -> Result<Option<Part>> {
        while self.block.unread_bytes() > 0 || self.remaining > 0 {
            let part =
                if self.block.unread_bytes() > 0 { self.read_from_block(input)? } else { self.read_from_input(input)? };
            if part.is_some() {
                return Ok(part);
            }
        }

        if let (Layout::Stream(rdb_type), None) = (self.encoding.layout, &self.records) {
            self.records = Some(stream::records(input, rdb_type)?.into_iter());
        }
        Ok(self.records.as_mut().and_then(Iterator::next))
    }

    /// Reads one member, or opens the next block and returns `None`.
    fn read_from_input(&mut self, input: &mut impl Input) -> Result<Option<Part>> {
        self.remaining -= 1;
        let part = match self.encoding.layout {
            Layout::Strings if self.encoding.kind == Kind::Hash => {
                Part::Field { field: text(input)?, value: text(input)?, expires_at_ms: None }
            }
            Layout::Strings => Part::Value(text(input)?),
            Layout::Block(format) => return self.open_block(input, format),
            Layout::Ziplists => return self.open_block(input, Format::Ziplist),
            Layout::PackedExpiries => return self.open_block(input, Format::Listpack),
            Layout::Nodes => match input.number()? {
                1 => Part::Value(text(input)?),
                2 => return self.open_block(input, Format::Listpack),
                _ => return Err(damaged("found a list node of an unknown type")),
            },
            Layout::TextScores => {
                let value = text(input)?;
                let score = match input.byte()? {
                    253 => f64::NAN,
                    254 => f64::INFINITY,
                    255 => f64::NEG_INFINITY,
                    length => number(&input.bytes(length.into())?)?,
                };
                scored(value, score)?
            }
            Layout::BinaryScores => scored(text(input)?, f64::from_le_bytes(input.array()?))?,
            Layout::AbsoluteExpiries => {
                let field = text(input)?;
                let value = text(input)?;
                let at_ms = i64::from_le_bytes(input.array()?);
                Part::Field { field, value, expires_at_ms: at_ms.try_into().ok() }
            }
            Layout::RelativeExpiries => {
                let expires_at_ms =
                    input.number()?.checked_sub(1).map(|after| self.earliest_expiry_ms.saturating_add(after));
                Part::Field { field: text(input)?, value: text(input)?, expires_at_ms }
            }
            Layout::Stream(_) => {
                let base = input.text()?;
                self.open_block(input, Format::Listpack)?;
                self.node = Node::read(input, &base, &mut self.block)?;
                return Ok(None);
            }
        };
        Ok(Some(part))
    }

    fn open_block(&mut self, input: &mut impl Input, format: Format) -> Result<Option<Part>> {
        self.block = Block::new(format, input.text()?)?;
        Ok(None)
    }

    /// Reads one member of the current block. Returns `None` for a deleted entry of a stream.
    fn read_from_block(&mut self, input: &mut impl Input) -> Result<Option<Part>> {
        let block = &mut self.block;
        let part = match self.encoding.kind {
            Kind::Stream => return self.node.entry(input, block),
            Kind::SortedSet => scored(block.element()?, block.number()?)?,
            Kind::Hash => {
                let field = block.element()?;
                let value = block.element()?;
                let at_ms = if matches!(self.encoding.layout, Layout::PackedExpiries) { block.number()? } else { 0 };
                Part::Field { field, value, expires_at_ms: Some(at_ms).filter(|at_ms| *at_ms > 0) }
            }
            _ => Part::Value(block.element()?),
        };
        Ok(Some(part))
    }
}

fn text(input: &mut impl Input) -> Result<Bytes> {
    input.text().map(Bytes::from)
}

fn scored(value: Bytes, score: f64) -> Result<Part> {
    if score.is_nan() { Err(damaged("found a score that is not a number")) } else { Ok(Part::Scored { value, score }) }
}
