//! Decodes the compact blocks in which RDB stores small collections. Elements are decoded one at a time, because a decoded
//! element can be many times larger than its encoding. Integers become decimal text.

use std::str::FromStr;

use bytes::{Buf as _, Bytes};

use crate::{Error, Result, damaged};

/// The byte that ends a listpack, a ziplist and a zipmap.
pub(crate) const END: u8 = 0xff;

/// The size of a listpack's header, which has its total length and its number of elements.
pub(crate) const LISTPACK_HEADER_BYTES: usize = 6;

pub(crate) fn malformed() -> Error {
    damaged("found a malformed block in a collection")
}

#[derive(Clone, Copy, Default)]
pub(crate) enum Format {
    #[default]
    Listpack,
    Ziplist,
    Zipmap,
    Intset,
}

/// The unread elements of a block.
#[derive(Default)]
pub(crate) struct Block {
    format: Format,
    rest: Bytes,
    /// The size of each element of an intset.
    width: u64,
    /// Whether the last element that was read from a zipmap is a field.
    is_after_field: bool,
}

impl Block {
    pub(crate) fn new(format: Format, data: Vec<u8>) -> Result<Block> {
        let mut block = Block { format, rest: data.into(), ..Block::default() };
        block.open().ok_or_else(malformed)?;
        Ok(block)
    }

    /// Removes the header and the end mark. The end mark makes the lengths in a header redundant.
    fn open(&mut self) -> Option<()> {
        let header_bytes = match self.format {
            Format::Listpack => LISTPACK_HEADER_BYTES as u64,
            Format::Ziplist => 10,
            Format::Zipmap => 1,
            Format::Intset => {
                self.width = self.unsigned(4).filter(|width| matches!(width, 2 | 4 | 8))?;
                return (self.width * self.unsigned(4)? == self.rest.len() as u64).then_some(());
            }
        };
        self.bytes(header_bytes)?;
        let len = self.rest.strip_suffix(&[END])?.len();
        self.rest.truncate(len);
        Some(())
    }

    /// Returns the size of the unread elements in their encoded form.
    pub(crate) fn unread_bytes(&self) -> usize {
        self.rest.len()
    }

    /// Reads the next element. Fails at the end of the block.
    pub(crate) fn element(&mut self) -> Result<Bytes> {
        let element = match self.format {
            Format::Listpack => self.listpack_element(),
            Format::Ziplist => self.ziplist_element(),
            Format::Zipmap => self.zipmap_element(),
            Format::Intset => self.integer(self.width),
        };
        element.ok_or_else(malformed)
    }

    /// Reads the next element as a number.
    pub(crate) fn number<T: FromStr>(&mut self) -> Result<T> {
        number(&self.element()?)
    }

    fn listpack_element(&mut self) -> Option<Bytes> {
        let before = self.rest.len();
        let first = self.byte()?;
        let high = u64::from(first);
        let element = match first {
            0x00..=0x7f => first.to_string().into(),
            0x80..=0xbf => self.bytes(high & 0x3f)?,
            0xc0..=0xdf => signed((high & 0x1f) << 8 | self.unsigned(1)?, 13),
            0xe0..=0xef => self.unsigned(1).and_then(|low| self.bytes((high & 0x0f) << 8 | low))?,
            0xf0 => self.unsigned(4).and_then(|length| self.bytes(length))?,
            0xf1..=0xf4 => self.integer([2, 3, 4, 8][usize::from(first - 0xf1)])?,
            _ => return None,
        };

        // Each element ends with its own length. Redis 7.4 and earlier start some lengths, such as 16,383, with a zero byte.
        let length_bytes = back_length_bytes(before - self.rest.len());
        self.unsigned((length_bytes + u32::from(self.rest.first() == Some(&0))).into())?;
        Some(element)
    }

    fn ziplist_element(&mut self) -> Option<Bytes> {
        // Skip the length of the previous element.
        self.zip_length()?;
        let first = self.byte()?;
        match first {
            0x00..=0x3f => self.bytes(first.into()),
            0x40..=0x7f => self.unsigned(1).and_then(|low| self.bytes(u64::from(first & 0x3f) << 8 | low)),
            0x80 => self.unsigned(4).and_then(|length| self.bytes((length as u32).swap_bytes().into())),
            0xc0 => self.integer(2),
            0xd0 => self.integer(4),
            0xe0 => self.integer(8),
            0xf0 => self.integer(3),
            0xfe => self.integer(1),
            0xf1..=0xfd => Some((first - 0xf1).to_string().into()),
            _ => None,
        }
    }

    fn zipmap_element(&mut self) -> Option<Bytes> {
        let length = self.zip_length()?;
        // A value is followed by unused bytes, whose number precedes it.
        let unused = if self.is_after_field { self.unsigned(1)? } else { 0 };
        self.is_after_field = !self.is_after_field;
        self.bytes(length).zip(self.bytes(unused)).map(|(element, _)| element)
    }

    /// Reads the length with which an element of a ziplist or a zipmap starts.
    fn zip_length(&mut self) -> Option<u64> {
        match self.byte()? {
            END => None,
            0xfe => self.unsigned(4),
            length => Some(length.into()),
        }
    }

    fn bytes(&mut self, length: u64) -> Option<Bytes> {
        let length = usize::try_from(length).ok().filter(|length| *length <= self.rest.len())?;
        Some(self.rest.split_to(length))
    }

    /// Reads a little-endian number of up to 8 bytes.
    fn unsigned(&mut self, width: u64) -> Option<u64> {
        let bytes = self.rest.get(..width as usize)?;
        let number = bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte));
        self.rest.advance(width as usize);
        Some(number)
    }

    fn byte(&mut self) -> Option<u8> {
        self.unsigned(1).map(|byte| byte as u8)
    }

    fn integer(&mut self, width: u64) -> Option<Bytes> {
        Some(signed(self.unsigned(width)?, 8 * width))
    }
}

/// Returns the size of the length that follows a listpack's element of `length` bytes. Each byte has 7 bits of the length.
pub(crate) fn back_length_bytes(length: usize) -> u32 {
    length.ilog2() / 7 + 1
}

/// Formats the two's complement number in the lowest `bits` bits.
fn signed(number: u64, bits: u64) -> Bytes {
    ((number << (64 - bits)).cast_signed() >> (64 - bits)).to_string().into()
}

/// Parses an element as a number.
pub(crate) fn number<T: FromStr>(text: &[u8]) -> Result<T> {
    str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or_else(malformed)
}
