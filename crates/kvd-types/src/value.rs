//! The content type stored with a value. Values themselves are `bytes::Bytes`, so they can be sent without copying.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

/// Longest content type that is stored, in bytes.
pub const CONTENT_TYPE_BYTES_MAX: usize = 255;

/// The media type that a client stored with a value. It is returned unchanged and never interpreted.
///
/// It consists of 1 to [`CONTENT_TYPE_BYTES_MAX`] printable ASCII characters with no leading or trailing space, so it
/// fits in an HTTP header without quoting.
#[derive(Clone, PartialEq, Eq)]
pub struct ContentType(
    // Most values have no content type, so a pointer keeps every command, entry and mutation small.
    Arc<Bytes>,
);

/// The error returned for a content type that cannot be sent in an HTTP header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a content type must be 1 to {CONTENT_TYPE_BYTES_MAX} visible ASCII characters, with spaces only between \
     them"
)]
pub struct InvalidContentType;

impl ContentType {
    /// The content type of a value stored without one. It uses no memory in the store.
    pub const DEFAULT: &'static str = "application/octet-stream";

    /// Validates `text` as a content type.
    ///
    /// # Errors
    /// Returns [`InvalidContentType`] if `text` is empty, too long, or not valid in an HTTP header.
    pub fn new(text: &[u8]) -> Result<Self, InvalidContentType> {
        // Unlike `all`, a fold has no early exit, so the compiler checks many bytes at once.
        let sendable = text.iter().fold(true, |sendable, byte| sendable & (b' '..=b'~').contains(byte));
        let trimmed = text.first() != Some(&b' ') && text.last() != Some(&b' ');
        if text.is_empty() || text.len() > CONTENT_TYPE_BYTES_MAX || !sendable || !trimmed {
            return Err(InvalidContentType);
        }
        Ok(ContentType(Arc::new(Bytes::copy_from_slice(text))))
    }

    /// Returns the content type as text.
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).expect("`new` accepts only ASCII")
    }

    /// Returns the content type as shared bytes.
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }
}

impl fmt::Debug for ContentType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_type_must_be_valid_in_a_header() {
        for good in ["text/plain", "text/plain; charset=utf-8", "x"] {
            assert_eq!(ContentType::new(good.as_bytes()).unwrap().as_str(), good);
        }

        for bad in ["", " text/plain", "text/plain ", "a\nb", "a\u{7f}", "\u{e4}", &"x".repeat(256)] {
            assert_eq!(ContentType::new(bad.as_bytes()), Err(InvalidContentType), "{bad:?}");
        }
    }
}
