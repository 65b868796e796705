//! Decodes the compact encodings in which an RDB file stores small collections. Each decoder returns the elements in order,
//! with integers as decimal text, or `None` if the data is malformed.

use std::io;
use std::str::FromStr;

use kvd_client::Bytes;

use super::input::damaged;

pub(super) const MALFORMED: &str = "found a malformed block in a collection";

/// The byte that ends a listpack, a ziplist and a zipmap.
const END: u8 = 0xff;

struct Reader(Bytes);

impl Reader {
    fn bytes(&mut self, length: u64) -> Option<Bytes> {
        let length = usize::try_from(length).ok().filter(|length| *length <= self.0.len())?;
        Some(self.0.split_to(length))
    }

    /// Reads a little-endian number of up to 8 bytes.
    fn unsigned(&mut self, width: u64) -> Option<u64> {
        Some(self.bytes(width)?.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    fn byte(&mut self) -> Option<u8> {
        self.unsigned(1).map(|byte| byte as u8)
    }

    fn integer(&mut self, width: u64) -> Option<Bytes> {
        Some(signed(self.unsigned(width)?, 8 * width))
    }

    /// Calls `element` with the first byte of each element, up to the end mark.
    fn until_end(mut self, mut element: impl FnMut(&mut Reader, u8) -> Option<Bytes>) -> Option<Vec<Bytes>> {
        let mut elements = Vec::new();
        loop {
            match self.byte()? {
                END => return self.0.is_empty().then_some(elements),
                first => elements.push(element(&mut self, first)?),
            }
        }
    }
}

/// Formats the two's complement number in the lowest `bits` bits.
fn signed(number: u64, bits: u64) -> Bytes {
    ((number << (64 - bits)).cast_signed() >> (64 - bits)).to_string().into()
}

pub(super) fn listpack(data: Bytes) -> Option<Vec<Bytes>> {
    let mut reader = Reader(data);
    // The header has the total length and the number of elements, which the end mark makes redundant.
    reader.bytes(6)?;

    reader.until_end(|reader, first| {
        let before = reader.0.len() + 1;
        let high = u64::from(first);
        let element = match first {
            0x00..=0x7f => first.to_string().into(),
            0x80..=0xbf => reader.bytes(high & 0x3f)?,
            0xc0..=0xdf => signed((high & 0x1f) << 8 | reader.unsigned(1)?, 13),
            0xe0..=0xef => reader.unsigned(1).and_then(|low| reader.bytes((high & 0x0f) << 8 | low))?,
            0xf0 => reader.unsigned(4).and_then(|length| reader.bytes(length))?,
            0xf1..=0xf4 => reader.integer([2, 3, 4, 8][usize::from(first - 0xf1)])?,
            _ => return None,
        };

        // Each element ends with its own length, in groups of 7 bits.
        let length = before - reader.0.len();
        let groups = 1 + [128, 16_383, 2_097_151, 268_435_455].iter().filter(|bound| length >= **bound).count();
        reader.bytes(groups as u64)?;
        Some(element)
    })
}

pub(super) fn ziplist(data: Bytes) -> Option<Vec<Bytes>> {
    let mut reader = Reader(data);
    reader.bytes(10)?;
    reader.until_end(|reader, previous_length| {
        reader.bytes(if previous_length == 0xfe { 4 } else { 0 })?;
        let first = reader.byte()?;
        match first {
            0x00..=0x3f => reader.bytes(first.into()),
            0x40..=0x7f => reader.unsigned(1).and_then(|low| reader.bytes(u64::from(first & 0x3f) << 8 | low)),
            0x80 => reader.unsigned(4).and_then(|length| reader.bytes((length as u32).swap_bytes().into())),
            0xc0 => reader.integer(2),
            0xd0 => reader.integer(4),
            0xe0 => reader.integer(8),
            0xf0 => reader.integer(3),
            0xfe => reader.integer(1),
            0xf1..=0xfd => Some((first - 0xf1).to_string().into()),
            _ => None,
        }
    })
}

pub(super) fn zipmap(data: Bytes) -> Option<Vec<Bytes>> {
    let mut reader = Reader(data);
    let mut is_value = true;
    reader.byte()?;
    reader.until_end(|reader, first| {
        is_value = !is_value;
        let length = if first == 0xfe { reader.unsigned(4)? } else { first.into() };
        // A value is followed by unused bytes, whose number precedes it.
        let unused = if is_value { reader.unsigned(1)? } else { 0 };
        reader.bytes(length).zip(reader.bytes(unused)).map(|(element, _)| element)
    })
}

pub(super) fn intset(data: Bytes) -> Option<Vec<Bytes>> {
    let mut reader = Reader(data);
    let width = reader.unsigned(4)?;
    let count = reader.unsigned(4)?;
    let is_valid = matches!(width, 2 | 4 | 8) && width * count == reader.0.len() as u64;
    is_valid.then(|| (0..count).map(|_| reader.integer(width)).collect())?
}

/// Parses an element as a number.
pub(super) fn number<T: FromStr>(text: &[u8]) -> io::Result<T> {
    str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or_else(|| damaged(MALFORMED))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// No supported server writes ziplists or zipmaps any more, so these samples follow the description of the formats.
    #[test]
    fn the_encodings_of_old_servers_are_decoded() {
        let entries: [&[u8]; 9] = [
            b"\0\x02ab",
            b"\x04\x40\x01c",
            b"\xfe\x04\0\0\0\x80\0\0\0\x01d",
            b"\x0b\xf3",
            b"\x02\xfe\xff",
            b"\x03\xc0\0\x80",
            b"\x04\xf0\0\0\x80",
            b"\x05\xd0\0\0\0\x40",
            b"\x06\xe0\0\0\0\0\x01\0\0\0",
        ];
        let data = Bytes::from([&[0; 10], &entries.concat()[..], b"\xff"].concat());
        let expected = ["ab", "c", "d", "2", "-1", "-32768", "-8388608", "1073741824", "4294967296"];
        assert_eq!(ziplist(data.clone()).unwrap(), expected);
        assert!((0..data.len()).all(|length| ziplist(data.slice(..length)).is_none()));
        assert_eq!(
            zipmap(Bytes::from_static(b"\x02\x01a\x01\x02b..\xfe\x01\0\0\0c\0\0\xff")).unwrap(),
            ["a", "b", "c", ""]
        );
    }
}
