//! A fast path that recognizes a GET in the encoding that client libraries use, without the general parser. Any other
//! or incomplete request is left to `parse`.

use crate::number::short_line;

/// Returns the key and the request length if `input` starts with a complete GET whose key has at most 999 bytes.
#[inline]
pub fn read(input: &[u8]) -> Option<(&[u8], usize)> {
    let (begin, rest) = input.split_first_chunk()?;
    if begin != b"*2\r\n$3\r\nGET\r\n$" && begin != b"*2\r\n$3\r\nget\r\n$" {
        return None;
    }
    let (key_len, line_len) = short_line(rest)?;
    let (key, rest) = rest[line_len..].split_at_checked(key_len as usize)?;
    rest.starts_with(b"\r\n").then_some((key, begin.len() + line_len + key.len() + 2))
}
