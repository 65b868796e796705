//! Encodes and decodes bodies as JSON or CBOR, and locates the invalid part of a rejected body.

use std::io;
use std::marker::PhantomData;

use percent_encoding::utf8_percent_encode;
use serde::de::DeserializeSeed;
use serde::{Deserialize, Serialize};
use serde_path_to_error::{Path, Segment, Track};

use super::Format;
use super::cbor::{check_shape, unmarked};
use crate::code::MALFORMED_BODY;
use crate::path::RESERVED;
use crate::problem::Problem;
use kvd_types::{scratch, text};

/// The maximum number of bytes of untrusted input quoted in an error.
const QUOTE_BYTES_MAX: usize = 400;

/// The space that a growing body keeps free for the fields that follow.
const TRAILER_BYTES: usize = 512;

/// The total length of names and values from which [`encode_sized`] allocates the whole body in advance.
const LONG_CONTENT_BYTES: usize = 64 << 10;

/// An error for a body that does not follow the protocol.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidMessage {
    /// The body is not well-formed JSON or CBOR.
    #[error("not {}: {detail}", .format.content_type())]
    Malformed {
        /// The expected format.
        format: Format,
        /// The parser's error message.
        detail: String,
    },
    /// The body is well-formed but does not match the schema.
    #[error("{detail} (at {pointer})")]
    Invalid {
        /// A JSON pointer to the invalid part, as a URI fragment.
        pointer: String,
        /// A description of the error.
        detail: String,
    },
}

impl InvalidMessage {
    pub(super) fn invalid(pointer: impl Into<String>, detail: impl Into<String>) -> InvalidMessage {
        InvalidMessage::Invalid { pointer: pointer.into(), detail: detail.into() }
    }
}

impl From<InvalidMessage> for Problem {
    fn from(why: InvalidMessage) -> Problem {
        match why {
            InvalidMessage::Malformed { .. } => Problem::new(MALFORMED_BODY, format!("the body is {why}")),
            InvalidMessage::Invalid { pointer, detail } => Problem::invalid_item(pointer, detail),
        }
    }
}

/// Encodes a message. If a [reservation](scratch::reserve) fails, the result is incomplete, and its request is run again.
pub(crate) fn encode(format: Format, message: &impl Serialize) -> Vec<u8> {
    encode_into(Body::new(), format, message)
}

/// Works like [`encode`], for a message whose names and values have this total length. A long body is allocated only once,
/// because a body that grows briefly needs the memory for two copies.
pub(super) fn encode_sized(format: Format, message: &impl Serialize, content_bytes: usize) -> Vec<u8> {
    let mut body = Body::new();
    if content_bytes >= LONG_CONTENT_BYTES && body.grow(sized_bytes(content_bytes)).is_err() {
        return body.bytes;
    }
    encode_into(body, format, message)
}

/// Estimates the length of a body with names and values of this total length. It allows for base64, which is used for a value
/// that escapes would make longer still, and for the syntax around the values.
pub(crate) fn sized_bytes(content_bytes: usize) -> usize {
    content_bytes + content_bytes / 3 + content_bytes / 24
}

fn encode_into(mut body: Body, format: Format, message: &impl Serialize) -> Vec<u8> {
    let is_complete = match format {
        Format::Json => serde_json::to_writer(&mut body, message).is_ok(),
        Format::Cbor => message.serialize(&mut minicbor_serde::Serializer::new(&mut body)).is_ok(),
    };
    assert!(is_complete || body.is_refused, "all messages can be encoded");
    body.bytes
}

/// A body that reserves its memory as it grows.
struct Body {
    bytes: Vec<u8>,
    is_refused: bool,
}

impl Body {
    #[inline]
    fn new() -> Body {
        Body { bytes: Vec::with_capacity(256), is_refused: false }
    }

    #[inline]
    fn extend(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.bytes.capacity() - self.bytes.len() < bytes.len() {
            self.grow(bytes.len())?;
        }
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    #[cold]
    fn grow(&mut self, bytes: usize) -> io::Result<()> {
        // A large string is usually followed by only a few short fields.
        let more = (bytes + TRAILER_BYTES).max(self.bytes.len() / 2);
        self.is_refused = scratch::reserve(self.bytes.len() + more).is_err();
        if self.is_refused {
            return Err(io::ErrorKind::OutOfMemory.into());
        }

        self.bytes.reserve_exact(more);
        Ok(())
    }
}

impl io::Write for Body {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.extend(bytes).map(|()| bytes.len())
    }

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.extend(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl minicbor::encode::Write for Body {
    type Error = io::Error;

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.extend(bytes)
    }
}

pub(super) fn decode<'b, T: Deserialize<'b>>(format: Format, body: &'b [u8]) -> Result<T, InvalidMessage> {
    decode_seed(format, body, || PhantomData)
}

/// Decodes a request body. On failure, a slower second pass locates the error, so valid bodies do not pay for path
/// tracking.
pub(super) fn decode_seed<'b, S: DeserializeSeed<'b>>(
    format: Format,
    body: &'b [u8],
    seed: impl Fn() -> S,
) -> Result<S::Value, InvalidMessage> {
    read(format, body, seed()).map_err(|why| match why {
        InvalidMessage::Invalid { detail, .. } => InvalidMessage::invalid(locate_error(format, body, seed()), detail),
        malformed @ InvalidMessage::Malformed { .. } => malformed,
    })
}

/// Decodes a response body, or other input whose errors need no location. Path tracking would double the compile time.
pub(super) fn decode_untracked<'b, T: Deserialize<'b>>(format: Format, body: &'b [u8]) -> Result<T, InvalidMessage> {
    read(format, body, PhantomData)
}

/// Decodes a body without locating errors. This function is instantiated for each type, so non-generic work belongs in
/// helpers.
fn read<'b, S: DeserializeSeed<'b>>(format: Format, body: &'b [u8], seed: S) -> Result<S::Value, InvalidMessage> {
    let body = check_format(format, body)?;
    match format {
        Format::Json => {
            let mut json = serde_json::Deserializer::from_slice(body);
            match seed.deserialize(&mut json) {
                Ok(value) => json.end().map(|()| value).map_err(|why| json_error(body, &why)),
                Err(why) => Err(json_error(body, &why)),
            }
        }
        Format::Cbor => match seed.deserialize(&mut minicbor_serde::Deserializer::new(body)) {
            Ok(value) => Ok(value),
            Err(why) => Err(InvalidMessage::invalid("#", brief(&why))),
        },
    }
}

/// Strips a leading byte order mark or CBOR tag, and validates the structure of CBOR.
fn check_format(format: Format, body: &[u8]) -> Result<&[u8], InvalidMessage> {
    match format {
        Format::Json => Ok(text::strip_bom(body)),
        Format::Cbor => {
            let body = unmarked(body);
            check_shape(body).map(|()| body).map_err(|why| malformed(format, &why))
        }
    }
}

fn json_error(body: &[u8], why: &serde_json::Error) -> InvalidMessage {
    match text::utf8(body) {
        _ if why.is_data() => InvalidMessage::invalid("#", brief(why)),
        Ok(_) => malformed(Format::Json, why),
        Err(why) => malformed(Format::Json, &why),
    }
}

fn malformed(format: Format, detail: &dyn std::fmt::Display) -> InvalidMessage {
    InvalidMessage::Malformed { format, detail: brief(detail) }
}

/// Returns a JSON pointer to the first schema error in a body that `read` rejected.
fn locate_error<'b, S: DeserializeSeed<'b>>(format: Format, body: &'b [u8], seed: S) -> String {
    let mut track = Track::new();
    match format {
        Format::Json => {
            let mut json = serde_json::Deserializer::from_slice(text::strip_bom(body));
            drop(seed.deserialize(serde_path_to_error::Deserializer::new(&mut json, &mut track)));
        }
        Format::Cbor => {
            let mut cbor = minicbor_serde::Deserializer::new(unmarked(body));
            drop(seed.deserialize(serde_path_to_error::Deserializer::new(&mut cbor, &mut track)));
        }
    }
    pointer(&track.path())
}

/// Formats a JSON pointer as a URI fragment (RFC 6901, section 6). The pointer stops before a name that is too long to
/// quote.
fn pointer(path: &Path) -> String {
    let mut pointer = String::from("#");
    for segment in path {
        let token = match segment {
            Segment::Seq { index } => index.to_string(),
            Segment::Map { key } => key.replace('~', "~0").replace('/', "~1"),
            Segment::Enum { variant } => variant.clone(),
            Segment::Unknown => break,
        };
        if token.len() > QUOTE_BYTES_MAX {
            break;
        }
        pointer.push('/');
        pointer.extend(utf8_percent_encode(&token, RESERVED));
    }
    pointer
}

/// Truncates an error message, which may quote untrusted input.
fn brief(why: &dyn std::fmt::Display) -> String {
    let mut text = why.to_string();
    if text.len() > QUOTE_BYTES_MAX {
        text.truncate(text.floor_char_boundary(QUOTE_BYTES_MAX));
        text.push_str(" ...");
    }
    text
}
