//! A GET as client libraries write it, read without the parser. Most requests are such. Whatever is not surely one, or has not
//! arrived whole, is left to `parse`.

use super::number::short_line;

/// The key of the GET that `input` begins with, and the length of that request. Keys of up to 999 bytes.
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
