//! Decodes the collections of an RDB file into the lines of an export, one member or one compact block at a time.

use std::collections::VecDeque;
use std::io;

use kvd_client::{Bytes, Key, Member};
use kvd_rest::collections::{Line, LineBuilder, LinePart};
use kvd_types::{Kind, Ttl};

use super::input::{Input, damaged};
use super::packed::{self, MALFORMED, number};
use super::stream;

/// How a collection is stored.
#[derive(Clone, Copy)]
pub(super) struct Encoding {
    pub(super) kind: Kind,
    layout: Layout,
}

type Unpack = fn(Bytes) -> Option<Vec<Bytes>>;

#[derive(Clone, Copy)]
enum Layout {
    /// A count, and one or two strings for each member.
    Strings,
    /// A count, and each member with its score as text.
    TextScores,
    /// A count, and each member with its score as a double.
    BinaryScores,
    /// One compact block.
    Block(Unpack),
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
    pub(super) fn of(rdb_type: u8, is_valkey: bool) -> Option<Encoding> {
        let (kind, layout) = match rdb_type {
            1 => (Kind::List, Layout::Strings),
            2 => (Kind::Set, Layout::Strings),
            3 => (Kind::SortedSet, Layout::TextScores),
            4 => (Kind::Hash, Layout::Strings),
            5 => (Kind::SortedSet, Layout::BinaryScores),
            9 => (Kind::Hash, Layout::Block(packed::zipmap)),
            10 => (Kind::List, Layout::Block(packed::ziplist)),
            11 => (Kind::Set, Layout::Block(packed::intset)),
            12 => (Kind::SortedSet, Layout::Block(packed::ziplist)),
            13 => (Kind::Hash, Layout::Block(packed::ziplist)),
            14 => (Kind::List, Layout::Ziplists),
            16 => (Kind::Hash, Layout::Block(packed::listpack)),
            17 => (Kind::SortedSet, Layout::Block(packed::listpack)),
            18 => (Kind::List, Layout::Nodes),
            20 => (Kind::Set, Layout::Block(packed::listpack)),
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
pub(super) struct Collection {
    encoding: Encoding,
    /// The number of members or blocks that are still to be read.
    remaining: u64,
    earliest_expiry_ms: u64,
    /// `None` after the last line.
    builder: Option<LineBuilder>,
    /// The parts that were read and are not in a line yet.
    parts: VecDeque<LinePart>,
    has_read_all: bool,
}

impl Collection {
    pub(super) fn begin(input: &mut Input, encoding: Encoding, key: Key<'static>, ttl: Ttl) -> io::Result<Collection> {
        let earliest_expiry_ms = match encoding.layout {
            Layout::RelativeExpiries | Layout::PackedExpiries => u64::from_le_bytes(input.array()?),
            _ => 0,
        };
        let remaining =
            if matches!(encoding.layout, Layout::Block(_) | Layout::PackedExpiries) { 1 } else { input.number()? };
        let builder = Some(LineBuilder::new(key, encoding.kind, ttl));
        Ok(Collection { encoding, remaining, earliest_expiry_ms, builder, parts: VecDeque::new(), has_read_all: false })
    }

    /// Returns the next line, or `None` once the whole collection has been read.
    pub(super) fn next_line(&mut self, input: &mut Input) -> io::Result<Option<Line>> {
        while let Some(builder) = &mut self.builder {
            if let Some(part) = self.parts.pop_front() {
                if let Some(line) = builder.push(part) {
                    return Ok(Some(line));
                }
            } else if self.remaining > 0 {
                self.remaining -= 1;
                let members = self.read_members(input)?;
                self.parts.extend(members.into_iter().map(LinePart::Member));
            } else if let Layout::Stream(rdb_type) = self.encoding.layout
                && !self.has_read_all
            {
                self.has_read_all = true;
                self.parts.extend(stream::state(input, rdb_type)?.into_iter().map(LinePart::State));
            } else {
                break;
            }
        }
        Ok(self.builder.take().and_then(LineBuilder::finish))
    }

    /// Reads one member or one block.
    fn read_members(&self, input: &mut Input) -> io::Result<Vec<Member>> {
        let text = |input: &mut Input| input.text().map(Bytes::from);
        let block = |input: &mut Input, unpack: Unpack| unpack(text(input)?).ok_or_else(|| damaged(MALFORMED));

        let elements = match self.encoding.layout {
            Layout::Strings if self.encoding.kind == Kind::Hash => vec![text(input)?, text(input)?],
            Layout::Strings => vec![text(input)?],
            Layout::Block(unpack) => block(input, unpack)?,
            Layout::Ziplists => block(input, packed::ziplist)?,
            Layout::Nodes => match input.number()? {
                1 => vec![text(input)?],
                2 => block(input, packed::listpack)?,
                _ => return Err(damaged("found a list node of an unknown type")),
            },
            Layout::TextScores => {
                let value = text(input)?;
                let score = match input.byte()? {
                    253 => "nan".into(),
                    254 => "inf".into(),
                    255 => "-inf".into(),
                    length => input.bytes(length.into())?.into(),
                };
                vec![value, score]
            }
            Layout::BinaryScores => return Ok(vec![scored(text(input)?, f64::from_le_bytes(input.array()?))?]),
            Layout::AbsoluteExpiries => {
                let field = text(input)?;
                let value = text(input)?;
                let at_ms = i64::from_le_bytes(input.array()?);
                return Ok(vec![Member::Field { field, value, expires_at_ms: at_ms.try_into().ok() }]);
            }
            Layout::RelativeExpiries => {
                let expires_at_ms =
                    input.number()?.checked_sub(1).map(|after| self.earliest_expiry_ms.saturating_add(after));
                return Ok(vec![Member::Field { field: text(input)?, value: text(input)?, expires_at_ms }]);
            }
            Layout::PackedExpiries => {
                return grouped(&block(input, packed::listpack)?, |[field, value, at_ms]| {
                    Ok(Member::Field { field, value, expires_at_ms: Some(number(&at_ms)?).filter(|at_ms| *at_ms > 0) })
                });
            }
            Layout::Stream(_) => return stream::entries(&text(input)?, block(input, packed::listpack)?),
        };

        match self.encoding.kind {
            Kind::Hash => grouped(&elements, |[field, value]| Ok(Member::Field { field, value, expires_at_ms: None })),
            Kind::SortedSet => grouped(&elements, |[value, score]| scored(value, number(&score)?)),
            _ => Ok(elements.into_iter().map(Member::Value).collect()),
        }
    }
}

/// Converts each group of `N` elements to a member.
fn grouped<const N: usize>(
    elements: &[Bytes],
    member: impl Fn([Bytes; N]) -> io::Result<Member>,
) -> io::Result<Vec<Member>> {
    let (groups, []) = elements.as_chunks::<N>() else { return Err(damaged(MALFORMED)) };
    groups.iter().cloned().map(member).collect()
}

fn scored(value: Bytes, score: f64) -> io::Result<Member> {
    if score.is_nan() {
        Err(damaged("found a score that is not a number"))
    } else {
        Ok(Member::Scored { value, score })
    }
}
