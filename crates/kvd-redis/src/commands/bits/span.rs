//! The ranges in which BITCOUNT and BITPOS look for bits.

use std::array;

use kvd_types::{Error, Operands, ValueRef};

use super::slices;
use crate::arguments::{Arguments, SYNTAX, choice, integer};
use crate::members::charge_bytes;

/// The number of bytes that BITPOS accounts for at a time, because it may stop early.
const CHARGED_BYTES: usize = 16 << 10;

/// An inclusive range within a string. Negative indexes count from the end of the string.
#[derive(Clone, Copy)]
pub(super) struct Span {
    start: i64,
    end: Option<i64>,
    /// The number of bits that one index covers.
    unit: usize,
}

impl Span {
    /// Parses `[start [end [BYTE|BIT]]]`.
    pub(super) fn parse(arguments: Arguments) -> Result<Span, Error> {
        if arguments.len() > 3 {
            return Err(SYNTAX);
        }

        let index_at = |position: usize| arguments.get(position).map(|text| integer(text)).transpose();
        let start = index_at(0)?.unwrap_or(0);
        let end = index_at(1)?;
        let unit = match arguments.get(2) {
            Some(word) => choice(word, &[("bit", 1), ("byte", 8)]).ok_or(SYNTAX)?,
            None => 8,
        };
        Ok(Span { start, end, unit })
    }

    /// Returns the positions of the range's first and last bits in `string`, or `None` if the range is empty.
    fn bits(self, string: ValueRef) -> Option<(usize, usize)> {
        let len = (string.string_len()? * 8 / self.unit) as i64;
        let resolve = |index: i64| if index < 0 { (len + index).max(0) } else { index };

        let start = resolve(self.start);
        let end = resolve(self.end.unwrap_or(-1)).min(len - 1);
        (start <= end).then(|| (start as usize * self.unit, (end as usize + 1) * self.unit - 1))
    }

    /// Counts the set bits.
    pub(super) fn count(self, keys: &Operands, string: ValueRef) -> Result<usize, Error> {
        if self.end.is_some_and(|end| end < self.start && self.start < 0) {
            return Ok(0);
        }
        let Some((first, last)) = self.bits(string) else { return Ok(0) };

        let bytes = first / 8..last / 8 + 1;
        charge_bytes(keys, bytes.len())?;
        let in_bytes: usize = slices(string, bytes).map(count_ones).sum();

        // The first and the last byte can have bits outside the range.
        let before = byte_at(string, first / 8) & !(0xff >> (first % 8));
        let after = byte_at(string, last / 8) & 0x7f >> (last % 8);
        Ok(in_bytes - (before.count_ones() + after.count_ones()) as usize)
    }

    /// Returns the position of the first bit with the value `bit`, or -1.
    pub(super) fn position(self, keys: &Operands, string: ValueRef, bit: bool) -> Result<i64, Error> {
        let Some((first, last)) = self.bits(string) else { return Ok(-1) };

        // `matching` has the wanted bits of the byte at `index`.
        let flip = if bit { 0 } else { 0xff };
        let mut index = first / 8;
        let mut matching = (byte_at(string, index) ^ flip) & 0xff >> (first % 8);
        let mut rest = slices(string, index + 1..last / 8 + 1).flat_map(|slice| slice.chunks(CHARGED_BYTES));
        while matching == 0
            && let Some(slice) = rest.next()
        {
            charge_bytes(keys, slice.len())?;
            let offset = count_leading(slice, flip).min(slice.len() - 1);
            index += offset + 1;
            matching = slice[offset] ^ flip;
        }

        Ok(match index * 8 + matching.leading_zeros() as usize {
            found if found <= last => found as i64,
            // If no end index was given, the implicit zeros after the string count as a match.
            _ if !bit && self.end.is_none() => last as i64 + 1,
            _ => -1,
        })
    }
}

fn byte_at(string: ValueRef, index: usize) -> u8 {
    slices(string, index..index + 1).next().expect("the index is in the string")[0]
}

/// Counts the bytes at the start of `bytes` that equal `skipped`.
fn count_leading(bytes: &[u8], skipped: u8) -> usize {
    const BLOCK_BYTES: usize = 64;

    let is_skipped = |block: &&[u8; BLOCK_BYTES]| block.iter().fold(0, |bits, byte| bits | byte ^ skipped) == 0;
    let start = bytes.as_chunks().0.iter().take_while(is_skipped).count() * BLOCK_BYTES;
    start + bytes[start..].iter().take_while(|byte| **byte == skipped).count()
}

/// Counts the set bits with carry-save adders, as in the Harley-Seal algorithm. They reduce seven words to three, which pays
/// because the baseline of x86-64 has no instruction for counting.
fn count_ones(bytes: &[u8]) -> usize {
    let add = |a: u64, b: u64, c: u64| (a ^ b ^ c, a & b | (a ^ b) & c);

    // Taking one word from each of seven rows lets the compiler vectorize the loop.
    let (words, last_bytes) = bytes.as_chunks::<8>();
    let row_len = words.len() / 7;
    let rows: [_; 7] = array::from_fn(|row| &words[row * row_len..][..row_len]);
    let count_column = |column: usize| {
        let word = |row: usize| u64::from_ne_bytes(rows[row][column]);
        let (ones, first_twos) = add(word(0), word(1), word(2));
        let (ones, second_twos) = add(ones, word(3), word(4));
        let (ones, third_twos) = add(ones, word(5), word(6));
        let (twos, fours) = add(first_twos, second_twos, third_twos);
        ones.count_ones() as usize + 2 * twos.count_ones() as usize + 4 * fours.count_ones() as usize
    };

    let in_rows: usize = (0..row_len).map(count_column).sum();
    let in_words: u32 = words[7 * row_len..].iter().map(|word| u64::from_ne_bytes(*word).count_ones()).sum();
    let in_bytes: u32 = last_bytes.iter().map(|byte| byte.count_ones()).sum();
    in_rows + (in_words + in_bytes) as usize
}
