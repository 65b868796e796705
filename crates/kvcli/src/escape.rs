//! Converts between bytes and single-line text with backslash escapes. The [`EscapeStyle`] determines which escapes are valid.
//! Splitting at separators is left to the caller.

use std::fmt::Write as _;

/// The context of escaped text, which determines the valid escapes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EscapeStyle {
    /// A command-line argument.
    Argument,
    /// A field of a tab-separated line.
    Tsv,
}

/// An invalid escape sequence.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BadEscape {
    #[error("trailing backslash; write \\\\ for a literal backslash")]
    TrailingBackslash,
    #[error("\\x needs two hexadecimal digits")]
    NotHex,
    #[error(
        "unknown escape \\{letter}; expected one of {}; write \\\\ for a literal backslash",
        form.supported_escapes()
    )]
    Unknown { letter: String, form: EscapeStyle },
}

impl EscapeStyle {
    /// Returns the byte that the escape `\letter` represents, if the escape is valid.
    fn meaning(self, letter: u8) -> Option<u8> {
        match (self, letter) {
            (_, b'\\') => Some(b'\\'),
            (_, b'n') => Some(b'\n'),
            (_, b't') => Some(b'\t'),
            (EscapeStyle::Argument, b',' | b'=') => Some(letter),
            (_, b'r') => Some(b'\r'),
            _ => None,
        }
    }

    fn supported_escapes(self) -> &'static str {
        match self {
            EscapeStyle::Argument => r"\, \= \\ \n \r \t \xHH",
            EscapeStyle::Tsv => r"\t \n \r \\ \xHH",
        }
    }
}

/// Decodes the escape sequences in `text`.
pub(crate) fn unescape(text: &[u8], form: EscapeStyle) -> Result<Vec<u8>, BadEscape> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some(backslash) = memchr::memchr(b'\\', rest) {
        bytes.extend_from_slice(&rest[..backslash]);
        let (letter, after) = rest[backslash + 1..].split_first().ok_or(BadEscape::TrailingBackslash)?;
        rest = after;
        if *letter == b'x' {
            let (digits, after) = rest.split_first_chunk::<2>().ok_or(BadEscape::NotHex)?;
            bytes.push(hex(*digits).ok_or(BadEscape::NotHex)?);
            rest = after;
        } else {
            bytes.push(form.meaning(*letter).ok_or_else(|| unknown(*letter, after, form))?);
        }
    }

    bytes.extend_from_slice(rest);
    Ok(bytes)
}

fn hex([high, low]: [u8; 2]) -> Option<u8> {
    let digit = |byte: u8| (byte as char).to_digit(16);
    u8::try_from(digit(high)? * 16 + digit(low)?).ok()
}

/// Builds the error for an unknown escape. The character after the backslash may span several bytes.
fn unknown(letter: u8, after: &[u8], form: EscapeStyle) -> BadEscape {
    let text = [&[letter], after].concat();
    let letter = String::from_utf8_lossy(&text).chars().next().map(String::from).unwrap_or_default();
    BadEscape::Unknown { letter, form }
}

/// Encodes `bytes` as a single line without tabs, which [`unescape`] decodes with [`EscapeStyle::Tsv`].
///
/// Control characters and invalid UTF-8 are escaped, so that a terminal does not interpret them.
pub(crate) fn escape(bytes: &[u8]) -> String {
    escape_as(bytes, EscapeStyle::Tsv)
}

/// Escapes a key like [`escape`], and also escapes a leading byte order mark, which a reader would strip from the start
/// of a file.
pub(crate) fn escape_key(key: &[u8]) -> String {
    match key.strip_prefix("\u{feff}".as_bytes()) {
        Some(rest) => format!(r"\xef\xbb\xbf{}", escape(rest)),
        None => escape(key),
    }
}

/// Escapes `bytes` using the escape sequences that are valid in the given style.
pub(crate) fn escape_as(bytes: &[u8], form: EscapeStyle) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            match letter {
                '\\' => text.push_str(r"\\"),
                '\n' => text.push_str(r"\n"),
                '\r' => text.push_str(r"\r"),
                ',' | '=' if form == EscapeStyle::Argument => text.extend(['\\', letter]),
                '\t' => text.push_str(r"\t"),
                _ if letter.is_control() => push_hex(&mut text, letter.encode_utf8(&mut [0; 4]).as_bytes()),
                _ => text.push(letter),
            }
        }
        push_hex(&mut text, chunk.invalid());
    }
    text
}

fn push_hex(text: &mut String, bytes: &[u8]) {
    for byte in bytes {
        write!(text, "\\x{byte:02x}").expect("writing to a String cannot fail");
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn text_stays_readable_and_everything_else_is_escaped() {
        for (bytes, text) in [
            (&b"plain text, a=b"[..], "plain text, a=b"),
            (b"", ""),
            (b"a\tb\nc\rd\\e", r"a\tb\nc\rd\\e"),
            ("grüße 🦀".as_bytes(), "grüße 🦀"),
            (b"\0\x1b[2J\x7f", r"\x00\x1b[2J\x7f"),
            ("\u{9b}2J".as_bytes(), r"\xc2\x9b2J"),
            (b"\xff\xfe ok \xe2\x82", r"\xff\xfe ok \xe2\x82"),
        ] {
            assert_eq!(escape(bytes), text);
            assert_eq!(unescape(text.as_bytes(), EscapeStyle::Tsv).unwrap(), bytes);
        }
    }

    #[test]
    fn leading_byte_order_mark_in_a_key_is_escaped() {
        for (key, text) in [("\u{feff}a\u{feff}", "\\xef\\xbb\\xbfa\u{feff}"), ("a\u{feff}", "a\u{feff}")] {
            assert_eq!(escape_key(key.as_bytes()), text);
            assert_eq!(unescape(text.as_bytes(), EscapeStyle::Tsv).unwrap(), key.as_bytes());
        }
    }

    #[test]
    fn each_form_has_its_own_escapes() {
        let both = |text: &str| [EscapeStyle::Argument, EscapeStyle::Tsv].map(|form| unescape(text.as_bytes(), form));
        assert_eq!(both(r"\\\n\t\x00\xfF"), [Ok(b"\\\n\t\x00\xff".to_vec()), Ok(b"\\\n\t\x00\xff".to_vec())]);
        assert!(matches!(both(r"\,"), [Ok(_), Err(BadEscape::Unknown { .. })]));
        assert!(matches!(both(r"\="), [Ok(_), Err(BadEscape::Unknown { .. })]));
    }

    #[test]
    fn invalid_escapes_are_reported() {
        for (text, message) in [
            ("a\\", r"trailing backslash; write \\ for a literal backslash"),
            (r"\x1", r"\x needs two hexadecimal digits"),
            (r"\x1g", r"\x needs two hexadecimal digits"),
            (r"\x+1", r"\x needs two hexadecimal digits"),
            (r"\q", r"unknown escape \q; expected one of \, \= \\ \n \r \t \xHH; write \\ for a literal backslash"),
            (r"\ü", r"unknown escape \ü; expected one of \, \= \\ \n \r \t \xHH; write \\ for a literal backslash"),
        ] {
            assert_eq!(unescape(text.as_bytes(), EscapeStyle::Argument).unwrap_err().to_string(), message);
        }
    }

    proptest! {
        #[test]
        fn escaping_round_trips(bytes: Vec<u8>) {
            let text = escape(&bytes);
            prop_assert!(!text.contains(char::is_control));
            prop_assert_eq!(&unescape(text.as_bytes(), EscapeStyle::Tsv).unwrap(), &bytes);
            let argument = escape_as(&bytes, EscapeStyle::Argument);
            prop_assert_eq!(unescape(argument.as_bytes(), EscapeStyle::Argument).unwrap(), bytes);
        }

        #[test]
        fn unescape_never_panics(text: Vec<u8>) {
            let _ = unescape(&text, EscapeStyle::Argument);
            let _ = unescape(&text, EscapeStyle::Tsv);
        }
    }
}
