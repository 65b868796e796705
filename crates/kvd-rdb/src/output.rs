//! Encodes the primitives of RDB: lengths, strings and listpacks. It never compresses.

use crate::packed::{END, LISTPACK_HEADER_BYTES, back_length_bytes};

/// The first byte of a length that has 32 bits.
const LENGTH_32: u8 = 0x80;

pub(crate) fn put_number(output: &mut Vec<u8>, number: u64) {
    match number {
        0..0x40 => output.push(number as u8),
        0x40..0x4000 => output.extend((0x4000 | number as u16).to_be_bytes()),
        0x4000..=0xffff_ffff => {
            output.push(LENGTH_32);
            output.extend((number as u32).to_be_bytes());
        }
        _ => {
            output.push(LENGTH_32 + 1);
            output.extend(number.to_be_bytes());
        }
    }
}

pub(crate) fn put_text(output: &mut Vec<u8>, text: &[u8]) {
    put_number(output, text.len() as u64);
    output.extend_from_slice(text);
}

/// The position of a number that is known only after the data that follows it.
pub(crate) struct Placeholder(usize);

impl Placeholder {
    pub(crate) fn put(output: &mut Vec<u8>) -> Placeholder {
        output.extend([LENGTH_32, 0, 0, 0, 0]);
        Placeholder(output.len())
    }

    pub(crate) fn fill(&self, output: &mut [u8], number: u32) {
        output[self.0 - 4..self.0].copy_from_slice(&number.to_be_bytes());
    }
}

/// A listpack that is being written as an RDB string. It must stay below 4 GiB.
pub(crate) struct Listpack<'o> {
    output: &'o mut Vec<u8>,
    length: Placeholder,
    elements: usize,
}

impl Listpack<'_> {
    /// Starts a listpack whose first element is a count that [`finish`](Listpack::finish) sets.
    pub(crate) fn with_count(output: &mut Vec<u8>) -> Listpack<'_> {
        let length = Placeholder::put(output);
        output.extend([0; LISTPACK_HEADER_BYTES]);
        let mut listpack = Listpack { output, length, elements: 0 };
        listpack.integer(0);
        listpack
    }

    pub(crate) fn bytes(&self) -> usize {
        self.output.len() - self.length.0
    }

    pub(crate) fn elements(&self) -> usize {
        self.elements
    }

    pub(crate) fn integer(&mut self, number: i64) {
        match number {
            0..0x80 => self.element(&[number as u8], &[]),
            -0x1000..0x1000 => self.element(&(0xc000 | (number as u16 & 0x1fff)).to_be_bytes(), &[]),
            -0x80_0000..0x80_0000 => self.element(&[0xf2], &number.to_le_bytes()[..3]),
            _ => self.element(&[0xf4], &number.to_le_bytes()),
        }
    }

    pub(crate) fn string(&mut self, string: &[u8]) {
        match string.len() {
            len @ 0..0x40 => self.element(&[0x80 | len as u8], string),
            len @ 0x40..0x1000 => self.element(&(0xe000 | len as u16).to_be_bytes(), string),
            len => self.element(&(0xf0 | (len as u64) << 8).to_le_bytes()[..5], string),
        }
    }

    fn element(&mut self, head: &[u8], data: &[u8]) {
        self.output.extend_from_slice(head);
        self.output.extend_from_slice(data);
        self.elements += 1;

        // The length is read backwards, so the high bit marks every byte but the first.
        let length = head.len() + data.len();
        let groups = back_length_bytes(length);
        for group in (0..groups).rev() {
            let mark = if group + 1 == groups { 0 } else { 0x80 };
            self.output.push(mark | ((length >> (7 * group)) as u8 & 0x7f));
        }
    }

    /// Ends the listpack. `count` must be below 128, so that it fits the space of the first element.
    pub(crate) fn finish(self, count: u8) {
        self.output.push(END);
        let bytes = self.bytes() as u32;
        self.length.fill(self.output, bytes);

        // The largest number of elements stands for an unknown number.
        let elements = u16::try_from(self.elements).unwrap_or(u16::MAX);
        let header = &mut self.output[self.length.0..];
        header[..4].copy_from_slice(&bytes.to_le_bytes());
        header[4..LISTPACK_HEADER_BYTES].copy_from_slice(&elements.to_le_bytes());
        header[LISTPACK_HEADER_BYTES] = count;
    }
}
