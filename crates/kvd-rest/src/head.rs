//! Extracts the request headers that kvd uses, in a single pass. Other headers are ignored.

use http::{HeaderMap, HeaderValue};

use super::code::{BAD_HEADER, NOT_IMPLEMENTED};
use super::condition::TagList;
use super::problem::Problem;

#[derive(Debug, Default)]
pub(crate) struct Head<'h> {
    pub(crate) content_type: Option<&'h HeaderValue>,
    /// Whether `Content-Encoding` is anything other than `identity`.
    pub(crate) is_encoded: bool,
    /// The `Content-Range` header. It indicates a partial PUT, which the server rejects.
    pub(crate) content_range: Option<&'h HeaderValue>,
    pub(crate) if_match: Option<TagList>,
    pub(crate) if_none_match: Option<TagList>,
    pub(crate) range: Option<&'h HeaderValue>,
    pub(crate) if_range: Option<&'h HeaderValue>,
    pub(crate) ttl: Option<&'h HeaderValue>,
    /// The open transaction that the request runs in.
    pub(crate) transaction: Option<&'h HeaderValue>,
    pub(crate) writer: Option<&'h HeaderValue>,
    /// Whether the request has `Prefer: return=representation`.
    pub(crate) wants_representation: bool,
    /// Whether the request may have a non-empty body.
    pub(crate) has_body: bool,
}

impl<'h> Head<'h> {
    pub(crate) fn read(headers: &'h HeaderMap) -> Result<Self, Problem> {
        let mut head = Head::default();
        let mut transfer_codings = 0;
        let mut only_chunked = true;
        for (name, value) in headers {
            match name.as_str() {
                "if-match" => head.if_match.get_or_insert_default().add_strong(value)?,
                "if-none-match" => head.if_none_match.get_or_insert_default().add_weak(value)?,
                "range" => once(&mut head.range, value, "Range")?,
                "if-range" => once(&mut head.if_range, value, "If-Range")?,
                "content-type" => once(&mut head.content_type, value, "Content-Type")?,
                "content-encoding" => head.is_encoded |= codings(value).any(|coding| !is_identity(coding)),
                "content-range" => head.content_range = Some(value),
                "content-length" => head.has_body |= value.as_bytes().iter().any(|digit| *digit != b'0'),
                "transfer-encoding" => {
                    head.has_body = true;
                    transfer_codings += codings(value).filter(|coding| !is_identity(coding)).count();
                    only_chunked &=
                        codings(value).all(|coding| is_identity(coding) || coding.eq_ignore_ascii_case(b"chunked"));
                }
                "kvd-ttl" => once(&mut head.ttl, value, "Kvd-TTL")?,
                "kvd-tx" => once(&mut head.transaction, value, "Kvd-Tx")?,
                "kvd-writer" => once(&mut head.writer, value, "Kvd-Writer")?,
                "prefer" => head.wants_representation |= wants_representation(value),
                _ => {}
            }
        }

        if transfer_codings > 1 || !only_chunked {
            // The HTTP layer decodes only a single `chunked` coding. Any other coding would be mistaken for the body.
            let detail = "unsupported Transfer-Encoding: only chunked is supported";
            return Err(Problem::new(NOT_IMPLEMENTED, detail));
        }
        Ok(head)
    }
}

/// Splits a header value into its comma-separated codings.
fn codings(value: &HeaderValue) -> impl Iterator<Item = &[u8]> {
    value.as_bytes().split(|byte| *byte == b',').map(<[u8]>::trim_ascii).filter(|coding| !coding.is_empty())
}

fn is_identity(coding: &[u8]) -> bool {
    coding.eq_ignore_ascii_case(b"identity")
}

fn once<'h>(slot: &mut Option<&'h HeaderValue>, value: &'h HeaderValue, header: &str) -> Result<(), Problem> {
    match slot.replace(value) {
        None => Ok(()),
        Some(_) => Err(Problem::new(BAD_HEADER, format!("duplicate {header} header"))),
    }
}

fn wants_representation(value: &HeaderValue) -> bool {
    let is_return = |preference: &str| {
        preference.split(';').next().and_then(|preference| preference.split_once('=')).is_some_and(|(name, value)| {
            name.trim().eq_ignore_ascii_case("return")
                && value.trim().trim_matches('"').eq_ignore_ascii_case("representation")
        })
    };
    value.to_str().is_ok_and(|value| value.split(',').any(is_return))
}
