//! Scans JSON strings and formats numbers, eight bytes at a time (SWAR). Most keys, values and numbers are so short that
//! `memchr`, `from_utf8` and `itoa` would spend most of their time on setup and on the last bytes.

/// The size of the vector registers that every x86-64 and AArch64 processor has.
const BLOCK: usize = 16;

/// The length of the longest escape, such as `\u0000`.
pub(crate) const ESCAPE_BYTES_MAX: usize = 6;

const ONES: u64 = u64::from_ne_bytes([1; 8]);
const HIGH_BITS: u64 = 0x80 * ONES;
const ZEROS: u64 = b'0' as u64 * ONES;

/// The smallest number whose digits do not fit in a word.
const WORD_LIMIT: u64 = 100_000_000;

/// Returns the position of the first quote, backslash or control character.
#[inline(always)]
pub(super) fn find_special(bytes: &[u8]) -> Option<usize> {
    let mut start = 0;
    for block in bytes.as_chunks().0 {
        if has_special(block) {
            break;
        }
        start += BLOCK;
    }

    let Some(last) = bytes.len().checked_sub(8) else {
        return bytes.iter().position(|byte| is_special(*byte));
    };
    // At most two words remain to be searched. The last word may overlap bytes that are known to be plain.
    match find_in_word(bytes, start.min(last)) {
        None => find_in_word(bytes, (start + 8).min(last)),
        found => found,
    }
}

#[inline(always)]
fn has_special(block: &[u8; BLOCK]) -> bool {
    // The loop has no early exit so that the compiler can vectorize it.
    let mut found = false;
    for byte in block {
        found |= is_special(*byte);
    }
    found
}

#[inline(always)]
fn is_special(byte: u8) -> bool {
    // Flipping bit 1 swaps the quote with the space, so that it directly follows the control characters.
    ((byte ^ 0x02) <= b' ') | (byte == b'\\')
}

/// Applies [`is_special`] to eight bytes at once, and sets the high bit of those that match. The bit is meaningless for a byte
/// that is not ASCII, and for the bytes after a match.
#[inline(always)]
fn mark_special(word: u64) -> u64 {
    let controls_and_quotes = (word ^ (0x02 * ONES)).wrapping_sub(0x21 * ONES);
    let backslashes = (word ^ (u64::from(b'\\') * ONES)).wrapping_sub(ONES);
    controls_and_quotes | backslashes
}

#[inline(always)]
fn find_in_word(bytes: &[u8], start: usize) -> Option<usize> {
    let word = u64::from_le_bytes(*bytes[start..].first_chunk()?);
    let marks = mark_special(word) & !word & HIGH_BITS;
    (marks != 0).then(|| start + marks.trailing_zeros() as usize / 8)
}

/// Returns whether all bytes are ASCII characters that need no escape.
#[inline(always)]
pub(super) fn is_plain_ascii(bytes: &[u8]) -> bool {
    let Some(last) = bytes.last_chunk() else {
        return bytes.iter().all(|byte| byte.is_ascii() && !is_special(*byte));
    };

    let mark = |word: &[u8; 8]| mark_special(u64::from_le_bytes(*word)) | u64::from_le_bytes(*word);
    let mut marks = mark(last);
    for word in bytes.as_chunks().0 {
        marks |= mark(word);
    }
    marks & HIGH_BITS == 0
}

/// Returns the length of `text` in a JSON string, without the quotes.
pub(crate) fn escaped_len(text: &[u8]) -> usize {
    let escaped_bytes = |byte| match byte {
        b'"' | b'\\' | b'\x08' | b'\t' | b'\n' | b'\x0c' | b'\r' => 2,
        ..b' ' => ESCAPE_BYTES_MAX,
        _ => 1,
    };

    let mut len = 0;
    for chunk in text.utf8_chunks() {
        len += chunk.valid().bytes().map(escaped_bytes).sum::<usize>();
        if !chunk.invalid().is_empty() {
            len += char::REPLACEMENT_CHARACTER.len_utf8();
        }
    }
    len
}

/// Appends a number in decimal.
#[inline(always)]
pub(super) fn write_decimal(number: u64, to: &mut Vec<u8>) {
    if number >= WORD_LIMIT {
        return write_long_decimal(number, to);
    }

    // Appending a whole word and truncating is cheaper than a copy of variable length.
    let digits = eight_digits(number);
    let zeros = (digits | 1 << 56).trailing_zeros() as usize / 8;
    to.extend_from_slice(&((digits | ZEROS) >> (8 * zeros)).to_le_bytes());
    to.truncate(to.len() - zeros);
}

#[inline(never)]
fn write_long_decimal(number: u64, to: &mut Vec<u8>) {
    write_decimal(number / WORD_LIMIT, to);
    to.extend_from_slice(&(eight_digits(number % WORD_LIMIT) | ZEROS).to_le_bytes());
}

/// Returns the digits of a number below [`WORD_LIMIT`], one in each byte and the first in the lowest. Each step halves all
/// groups of digits at once. Multiplying and shifting divides exactly in these ranges.
#[inline(always)]
fn eight_digits(number: u64) -> u64 {
    let fours = (number / 10_000) | (number % 10_000) << 32;
    let hundreds = ((fours * 10_486) >> 20) & 0x0000_007f_0000_007f;
    let twos = hundreds | (fours - 100 * hundreds) << 16;
    let tens = ((twos * 103) >> 10) & 0x000f_000f_000f_000f;
    tens | (twos - 10 * tens) << 8
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_is_classified_at_every_position() {
        for filler in [b' ', b'#', b']', 0x7f, 0xa2] {
            for len in 1..=2 * BLOCK + 9 {
                for (at, byte) in (0..len).flat_map(|at| (0..=u8::MAX).map(move |byte| (at, byte))) {
                    let mut bytes = vec![filler; len];
                    bytes[at] = byte;

                    let needs_escape = matches!(byte, ..b' ' | b'"' | b'\\');
                    assert_eq!(find_special(&bytes), needs_escape.then_some(at), "{bytes:?}");
                    assert_eq!(is_plain_ascii(&bytes), bytes.is_ascii() && !needs_escape, "{bytes:?}");
                }
            }
        }
    }

    #[test]
    fn numbers_are_formatted_in_decimal() {
        let groups = (0..10_000).flat_map(|group| [group, group * 10_000, group * 10_001]);
        let powers = (0..20).flat_map(|exponent| [10_u64.pow(exponent) - 1, 10_u64.pow(exponent)]);
        for number in groups.chain(powers).chain([u64::MAX]) {
            let mut text = b":".to_vec();
            write_decimal(number, &mut text);
            assert_eq!(text, format!(":{number}").as_bytes());
        }
    }

    #[test]
    fn first_of_several_special_bytes_is_found() {
        assert_eq!(find_special(b""), None);
        for at in 0..3 * BLOCK {
            let bytes = [&vec![b'a'; at][..], b"\"\0\\"].concat();
            assert_eq!(find_special(&bytes), Some(at));
        }
    }
}
