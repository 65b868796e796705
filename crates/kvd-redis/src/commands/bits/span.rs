//! The ranges in which BITCOUNT and BITPOS look for bits.

use kvd_types::Error;

use crate::arguments::{Arguments, SYNTAX, choice, integer};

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
    fn bits(self, string: &[u8]) -> Option<(usize, usize)> {
        let len = (string.len() * 8 / self.unit) as i64;
        let resolve = |index: i64| if index < 0 { (len + index).max(0) } else { index };

        let start = resolve(self.start);
        let end = resolve(self.end.unwrap_or(-1)).min(len - 1);
        (start <= end).then(|| (start as usize * self.unit, (end as usize + 1) * self.unit - 1))
    }

    /// Counts the set bits.
    pub(super) fn count(self, string: &[u8]) -> usize {
        if self.end.is_some_and(|end| end < self.start && self.start < 0) {
            return 0;
        }
        let Some((first, last)) = self.bits(string) else { return 0 };

        let ones = |word: u64| word.count_ones() as usize;
        let (words, rest) = string[first / 8..=last / 8].as_chunks::<8>();
        let in_words: usize = words.iter().map(|word| ones(u64::from_ne_bytes(*word))).sum();
        let in_rest: usize = rest.iter().map(|byte| ones(u64::from(*byte))).sum();

        // The first and the last byte can have bits outside the range.
        let before = u64::from(string[first / 8]) >> (8 - first % 8);
        let after = u64::from(string[last / 8]) & 0x7f >> (last % 8);
        in_words + in_rest - ones(before) - ones(after)
    }

    /// Returns the position of the first bit with the value `bit`, or -1.
    pub(super) fn position(self, string: &[u8], bit: bool) -> i64 {
        let Some((first, last)) = self.bits(string) else { return -1 };

        let flip = if bit { 0 } else { 0xff };
        let mut mask = 0xff >> (first % 8);
        let found = (first / 8..=last / 8).find_map(|index| {
            let matching = (string[index] ^ flip) & std::mem::replace(&mut mask, 0xff);
            (matching != 0).then(|| index * 8 + matching.leading_zeros() as usize)
        });

        match found {
            Some(found) if found <= last => found as i64,
            // If no end index was given, the implicit zeros after the string count as a match.
            _ if !bit && self.end.is_none() => last as i64 + 1,
            _ => -1,
        }
    }
}
