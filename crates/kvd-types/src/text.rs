//! Decodes text files saved by editors, shells and spreadsheets: UTF-8 with an optional byte order mark (BOM), and
//! UTF-16 with a BOM.

use encoding_rs::{Encoding, UTF_8};

/// The reason why input cannot be read as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotText {
    /// The input has a NUL byte, as binary files and UTF-16 without a BOM do.
    #[error("expected text, found a NUL byte: save the file as UTF-8")]
    Nul,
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

/// Converts UTF-16 to UTF-8, and strips the BOM. All other bytes are unchanged, even if they are not UTF-8.
pub fn decode(bytes: &[u8]) -> Result<Vec<u8>, NotText> {
    match Encoding::for_bom(bytes) {
        Some((utf16, bom_bytes)) if utf16 != UTF_8 => {
            let text = utf16.decode_without_bom_handling_and_without_replacement(&bytes[bom_bytes..]);
            Ok(text.ok_or(NotText::BrokenUtf16)?.into_owned().into_bytes())
        }
        _ => Ok(strip_bom(bytes).to_vec()),
    }
}

/// Strips a UTF-8 BOM.
pub fn strip_bom(bytes: &[u8]) -> &[u8] {
    bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes)
}

/// Checks that the bytes are UTF-8.
pub fn utf8(bytes: &[u8]) -> Result<&str, NotText> {
    str::from_utf8(bytes)
        .map_err(|error| NotText::NotUtf8 { line: bytes[..error.valid_up_to()].split(|byte| *byte == b'\n').count() })
}

/// Decodes a complete input and requires the result to be valid UTF-8, as JSON, CSV and configuration files must be.
pub fn decode_utf8(bytes: &[u8]) -> Result<String, NotText> {
    utf8(&decode(bytes)?).map(str::to_owned)
}

/// Rejects input that [`lines`] would split without noticing that it is not a list of lines.
pub fn check_lines(text: &[u8]) -> Result<(), NotText> {
    if text.contains(&0) {
        return Err(NotText::Nul);
    }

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
    fn decoding_is_independent_of_the_encoding() {
        let text = "grüße 🦀\r\n";
        for saved in [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            utf16(&format!("\u{feff}{text}"), u16::to_le_bytes),
            utf16(&format!("\u{feff}{text}"), u16::to_be_bytes),
        ] {
            assert_eq!(decode(&saved).unwrap(), text.as_bytes());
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
    fn invalid_text_is_rejected() {
        assert_eq!(check_lines(&utf16("ab", u16::to_le_bytes)), Err(NotText::Nul));
        assert_eq!(check_lines(b"a\rb\r"), Err(NotText::OnlyCr));
        assert_eq!([check_lines(b"a\r"), check_lines(b"a\rb\r\n"), check_lines(b"")], [Ok(()), Ok(()), Ok(())]);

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
