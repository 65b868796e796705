//! Decodes text files saved by editors, shells and spreadsheets: UTF-8 with an optional byte order mark (BOM), and
//! UTF-16 with a BOM. Other recognized formats are reported by name.

/// The reason why input cannot be read as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotText {
    /// The input has a recognized but unsupported encoding.
    #[error("encoded in {0}: save it as UTF-8")]
    Encoding(&'static str),
    /// The input is an archive or is compressed.
    #[error("the file is {0}")]
    Packed(&'static str),
    /// The input has classic Mac OS line endings, and would be read as a single line.
    #[error("the lines end with CR only: save the file with LF or CRLF line endings")]
    OnlyCr,
    /// The input has a UTF-16 BOM, but is truncated or invalid.
    #[error("truncated or invalid UTF-16: save the file as UTF-8")]
    BrokenUtf16,
    /// The input is not valid UTF-8.
    #[error("line {line} is not UTF-8 (possibly Windows-1252): save the file as UTF-8")]
    NotUtf8 {
        /// The line number, starting at 1.
        line: usize,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Encoding {
    /// The input is UTF-8 or raw bytes, and is passed through unchanged.
    AsItIs,
    Utf16LittleEndian,
    Utf16BigEndian,
}

/// The recognized BOMs and magic numbers. A longer entry must precede any entry that is a prefix of it.
const MARKS: [(&[u8], Result<Encoding, NotText>); 7] = [
    (b"PK\x03\x04", Err(NotText::Packed("a ZIP archive, perhaps a spreadsheet: save it as CSV"))),
    (b"\x1f\x8b\x08", Err(NotText::Packed("compressed: decompress it with `gunzip`"))),
    (b"\xff\xfe\0\0", Err(NotText::Encoding("UTF-32"))),
    (b"\0\0\xfe\xff", Err(NotText::Encoding("UTF-32"))),
    (b"\xef\xbb\xbf", Ok(Encoding::AsItIs)),
    (b"\xff\xfe", Ok(Encoding::Utf16LittleEndian)),
    (b"\xfe\xff", Ok(Encoding::Utf16BigEndian)),
];

/// An incremental text decoder.
#[derive(Debug, Default)]
pub struct Decoder {
    /// The detected encoding, or `None` until enough bytes have arrived.
    encoding: Option<Encoding>,
    /// Buffered bytes that cannot be decoded without more input.
    rest: Vec<u8>,
}

impl Decoder {
    /// Decodes the next chunk and strips any BOM. `is_end` marks the last chunk. Fails for an unsupported encoding or
    /// invalid UTF-16.
    pub fn decode(&mut self, piece: &[u8], is_end: bool) -> Result<Vec<u8>, NotText> {
        self.rest.extend_from_slice(piece);
        let encoding = match self.encoding {
            Some(encoding) => encoding,
            None => {
                let is_open = |(mark, _): &(&[u8], _)| mark.len() > self.rest.len() && mark.starts_with(&self.rest);
                if !is_end && MARKS.iter().any(is_open) {
                    return Ok(Vec::new());
                }
                let (encoding, mark_bytes) = detect_encoding(&self.rest)?;
                self.rest.drain(..mark_bytes);
                *self.encoding.insert(encoding)
            }
        };

        let unit = match encoding {
            Encoding::AsItIs => return Ok(std::mem::take(&mut self.rest)),
            Encoding::Utf16LittleEndian => u16::from_le_bytes,
            Encoding::Utf16BigEndian => u16::from_be_bytes,
        };

        let mut units: Vec<u16> = self.rest.as_chunks().0.iter().map(|bytes| unit(*bytes)).collect();
        // Hold back a trailing high surrogate until the rest of the pair arrives.
        units.pop_if(|last| !is_end && (0xd800..0xdc00).contains(last));
        self.rest.drain(..units.len() * 2);

        if is_end && !self.rest.is_empty() {
            return Err(NotText::BrokenUtf16);
        }
        String::from_utf16(&units).map(String::into_bytes).map_err(|_| NotText::BrokenUtf16)
    }
}

/// Detects the encoding from the first bytes, and returns it with the length of its BOM.
fn detect_encoding(bytes: &[u8]) -> Result<(Encoding, usize), NotText> {
    if let Some((mark, encoding)) = MARKS.iter().find(|(mark, _)| bytes.starts_with(mark)) {
        return encoding.map(|encoding| (encoding, mark.len()));
    }
    match bytes {
        // This could be UTF-16 without a BOM, or short NUL-terminated keys. A wrong guess would change the keys, so
        // reject it.
        [1..=0xff, 0, 1..=0xff, 0, ..] | [0, 1..=0xff, 0, 1..=0xff, ..] => {
            Err(NotText::Encoding("UTF-16 without a byte order mark"))
        }
        _ => Ok((Encoding::AsItIs, 0)),
    }
}

/// Decodes a complete input with [`Decoder::decode`].
pub fn decode(bytes: &[u8]) -> Result<Vec<u8>, NotText> {
    Decoder::default().decode(bytes, true)
}

/// Strips a UTF-8 BOM without copying. Fails for other recognized encodings, including UTF-16.
pub fn strip_bom(bytes: &[u8]) -> Result<&[u8], NotText> {
    match detect_encoding(bytes)? {
        (Encoding::AsItIs, mark_bytes) => Ok(&bytes[mark_bytes..]),
        _ => Err(NotText::Encoding("UTF-16")),
    }
}

/// Decodes a complete input and requires the result to be valid UTF-8, as JSON, CSV and configuration files must be.
pub fn decode_utf8(bytes: &[u8]) -> Result<String, NotText> {
    String::from_utf8(decode(bytes)?).map_err(|error| {
        let before = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        NotText::NotUtf8 { line: before.iter().filter(|byte| **byte == b'\n').count() + 1 }
    })
}

/// Rejects text with CR-only line endings, which `lines` cannot split.
pub fn check_line_ends(text: &[u8]) -> Result<(), NotText> {
    let line = text.strip_suffix(b"\r").unwrap_or(text);
    if line.contains(&b'\r') && !text.contains(&b'\n') { Err(NotText::OnlyCr) } else { Ok(()) }
}

/// Splits text at LF or CRLF, ignoring trailing empty lines.
pub fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let end = text.iter().rposition(|byte| !matches!(byte, b'\r' | b'\n')).map_or(0, |last| last + 1);
    let count = text[..end].split(|byte| *byte == b'\n').count();
    let lines = text.split(|byte| *byte == b'\n').map(|line| line.strip_suffix(b"\r").unwrap_or(line));
    lines.take(if end == 0 { 0 } else { count })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, bytes_of: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes_of).collect()
    }

    #[test]
    fn decoding_is_independent_of_encoding_and_chunk_size() {
        let text = "grüße 🦀\r\n";
        for saved in [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            utf16(&format!("\u{feff}{text}"), u16::to_le_bytes),
            utf16(&format!("\u{feff}{text}"), u16::to_be_bytes),
        ] {
            assert_eq!(decode(&saved).unwrap(), text.as_bytes());
            for size in 1..5 {
                let mut decoder = Decoder::default();
                let mut read: Vec<u8> =
                    saved.chunks(size).flat_map(|piece| decoder.decode(piece, false).unwrap()).collect();
                read.extend(decoder.decode(b"", true).unwrap());
                assert_eq!(read, text.as_bytes(), "{size}");
            }
        }
    }

    #[test]
    fn input_without_bom_is_unchanged() {
        for bytes in [&b""[..], b"a\0", b"\xff", b"\xef\xbb", b"a\xef\xbb\xbf", b"\xe4\xf6", b"ab\0cd\0"] {
            assert_eq!(decode(bytes).unwrap(), bytes);
        }
        assert_eq!(decode(b"\xef\xbb\xbf\xef\xbb\xbfa").unwrap(), b"\xef\xbb\xbfa", "only the first BOM is stripped");
    }

    #[test]
    fn unsupported_formats_are_identified() {
        let utf32 = Err(NotText::Encoding("UTF-32"));
        let unmarked = Err(NotText::Encoding("UTF-16 without a byte order mark"));
        assert_eq!(decode(b"\xff\xfe\0\0a\0\0\0"), utf32);
        assert_eq!(decode(b"\0\0\xfe\xff\0\0\0a"), utf32);

        for text in ["ab", "\u{fc}ber"] {
            for bytes_of in [u16::to_le_bytes, u16::to_be_bytes] {
                assert_eq!(decode(&utf16(text, bytes_of)), unmarked);
            }
        }

        assert!(matches!(decode(b"PK\x03\x04.."), Err(NotText::Packed(_))));

        assert_eq!(check_line_ends(b"a\rb\r"), Err(NotText::OnlyCr));
        assert_eq!(
            [check_line_ends(b"a\r"), check_line_ends(b"a\rb\r\n"), check_line_ends(b"")],
            [Ok(()), Ok(()), Ok(())]
        );

        assert_eq!(strip_bom(b"\xef\xbb\xbf{}"), Ok(&b"{}"[..]));
        assert_eq!(strip_bom(b"\xff\xfe{\0}\0"), Err(NotText::Encoding("UTF-16")));

        assert_eq!(decode(b"\xff\xfea"), Err(NotText::BrokenUtf16));
        assert_eq!(decode(b"\xff\xfe\0\xd8"), Err(NotText::BrokenUtf16), "unpaired surrogate");
        assert_eq!(decode_utf8(b"a\nb\xe4"), Err(NotText::NotUtf8 { line: 2 }));
    }

    #[test]
    fn lines_split_at_lf_or_crlf_and_skip_trailing_blanks() {
        for (text, expected) in [
            ("a\nb", &["a", "b"][..]),
            ("a\r\nb\r\n", &["a", "b"]),
            ("a\n\n b\r\n\r\n\n", &["a", "", " b"]),
            ("\na\rb\n", &["", "a\rb"]),
            ("", &[]),
            ("\r\n\n", &[]),
        ] {
            assert_eq!(
                lines(text.as_bytes()).collect::<Vec<_>>(),
                expected.iter().map(|line| line.as_bytes()).collect::<Vec<_>>()
            );
        }
    }
}
