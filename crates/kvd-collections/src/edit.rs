//! The encoding of edits, which is part of the storage format.

use std::fmt;

/// The part of a collection that an edit changes. The numbers are part of the storage format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Section {
    /// The fields of a hash, the members of a set, or the members of a sorted set. The value of a sorted set's member is its
    /// score, as the 8 little-endian bytes of an `f64`.
    Members = 0,
    /// The expiry times of a hash's fields, as the 8 little-endian bytes of a Unix time in milliseconds.
    FieldExpiries = 1,
    /// The entries of a stream, by ID.
    Entries = 2,
    /// The header, groups, consumers and pending entries of a stream.
    Metadata = 3,
}

/// One change to a collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Edit<'e> {
    /// Adds or replaces a pair.
    Put { section: Section, name: &'e [u8], value: &'e [u8] },
    /// Removes a pair. Removing a hash's field also removes its expiry time.
    Remove { section: Section, name: &'e [u8] },
    /// Inserts an element into a list.
    Insert { rank: usize, value: &'e [u8] },
    /// Removes `count` elements of a list, members of a sorted set or entries of a stream, starting at a rank.
    Cut { rank: usize, count: usize },
    /// Writes to a paged string, which is first padded with zeros up to `offset`.
    Write { offset: usize, bytes: &'e [u8] },
    /// Names the keyspace notification for the preceding edits, such as `lpush`. It changes nothing.
    Event(&'e str),
}

/// The error for edits that are malformed, or that do not fit the collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Damaged(pub &'static str);

impl fmt::Display for Damaged {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl std::error::Error for Damaged {}

const SECTIONS: [Section; 4] = [Section::Members, Section::FieldExpiries, Section::Entries, Section::Metadata];

/// The space for an edit's code and numbers and for an event after it, so that most commands allocate their edits once.
const SPARE_BYTES: usize = 24;

/// The space for further edits that is added when the first allocation is full. It saves several small reallocations.
const GROWTH_BYTES: usize = 192;

impl Edit<'_> {
    /// Appends the edit: a byte with its code and section, and then its fields. Numbers and lengths are LEB128.
    #[inline(always)]
    pub fn encode(&self, to: &mut Vec<u8>) {
        let start = |to: &mut Vec<u8>, code: u8, string_bytes: usize| {
            if to.capacity() == 0 {
                *to = Vec::with_capacity(string_bytes + SPARE_BYTES);
            } else if to.capacity() - to.len() < string_bytes + SPARE_BYTES {
                to.reserve(string_bytes + GROWTH_BYTES);
            }
            to.push(code);
        };

        match *self {
            Edit::Put { section, name, value } => {
                start(to, 0x10 | section as u8, name.len() + value.len());
                put_string(to, name);
                put_string(to, value);
            }
            Edit::Remove { section, name } => {
                start(to, 0x20 | section as u8, name.len());
                put_string(to, name);
            }
            Edit::Insert { rank, value } => {
                start(to, 0x30, value.len());
                put_number(to, rank);
                put_string(to, value);
            }
            Edit::Cut { rank, count } => {
                start(to, 0x40, 0);
                put_number(to, rank);
                put_number(to, count);
            }
            Edit::Write { offset, bytes } => {
                start(to, 0x50, bytes.len());
                put_number(to, offset);
                put_string(to, bytes);
            }
            Edit::Event(name) => {
                to.push(0x60);
                put_string(to, name.as_bytes());
            }
        }
    }
}

#[inline(always)]
fn put_string(to: &mut Vec<u8>, string: &[u8]) {
    put_number(to, string.len());
    to.extend_from_slice(string);
}

#[inline(always)]
fn put_number(to: &mut Vec<u8>, mut number: usize) {
    while number >= 0x80 {
        to.push(number as u8 | 0x80);
        number >>= 7;
    }
    to.push(number as u8);
}

/// Decodes edits. The iteration ends after the first error.
pub fn decode(mut edits: &[u8]) -> impl Iterator<Item = Result<Edit<'_>, Damaged>> {
    std::iter::from_fn(move || {
        let code = *edits.split_off_first()?;
        Some(decode_one(code, &mut edits).inspect_err(|_| edits = &[]))
    })
}

fn decode_one<'e>(code: u8, from: &mut &'e [u8]) -> Result<Edit<'e>, Damaged> {
    let section = || SECTIONS[usize::from(code & 0x0f)];
    Ok(match code {
        0x10..=0x13 => Edit::Put { section: section(), name: take_string(from)?, value: take_string(from)? },
        0x20..=0x23 => Edit::Remove { section: section(), name: take_string(from)? },
        0x30 => Edit::Insert { rank: take_number(from)?, value: take_string(from)? },
        0x40 => Edit::Cut { rank: take_number(from)?, count: take_number(from)? },
        0x50 => Edit::Write { offset: take_number(from)?, bytes: take_string(from)? },
        0x60 => Edit::Event(str::from_utf8(take_string(from)?).map_err(|_| Damaged("an event name is not text"))?),
        _ => return Err(Damaged("an edit has an unknown code, which requires a newer kvd")),
    })
}

fn take_number(from: &mut &[u8]) -> Result<usize, Damaged> {
    let mut number = 0;
    for shift in (0..usize::BITS - 7).step_by(7) {
        let byte = *from.split_off_first().ok_or(Damaged("an edit is incomplete"))?;
        number |= usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(number);
        }
    }
    Err(Damaged("a number in an edit is too large"))
}

fn take_string<'e>(from: &mut &'e [u8]) -> Result<&'e [u8], Damaged> {
    let len = take_number(from)?;
    from.split_off(..len).ok_or(Damaged("an edit is incomplete"))
}
