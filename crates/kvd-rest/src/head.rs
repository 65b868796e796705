//! Interprets the request headers that several routes share, in a single pass.

use super::code::{BAD_HEADER, NOT_IMPLEMENTED};
use super::condition::TagList;
use super::headers::{FieldValue, Header, Headers};
use super::problem::Problem;

#[derive(Debug, Default)]
pub(crate) struct Head<'h> {
    pub(crate) content_type: Option<FieldValue<'h>>,
    /// Whether `Content-Encoding` is anything other than `identity`.
    pub(crate) is_encoded: bool,
    /// The `Content-Range` header. It indicates a partial PUT, which the server rejects.
    pub(crate) content_range: Option<FieldValue<'h>>,
    pub(crate) if_match: Option<TagList>,
    pub(crate) if_none_match: Option<TagList>,
    pub(crate) range: Option<FieldValue<'h>>,
    pub(crate) if_range: Option<FieldValue<'h>>,
    pub(crate) ttl: Option<FieldValue<'h>>,
    /// The open transaction that the request runs in.
    pub(crate) transaction: Option<FieldValue<'h>>,
    pub(crate) writer: Option<FieldValue<'h>>,
    /// Whether the request has `Prefer: return=representation`.
    pub(crate) wants_representation: bool,
    /// Whether the request may have a non-empty body.
    pub(crate) has_body: bool,
}

impl<'h> Head<'h> {
    #[inline]
    pub(crate) fn read(&mut self, headers: &Headers<'h>) -> Result<(), Problem> {
        let mut transfer_codings = 0;
        let mut only_chunked = true;
        for (name, value) in headers.iter() {
            match name {
                Header::IfMatch => self.if_match.get_or_insert_default().add_strong(value)?,
                Header::IfNoneMatch => self.if_none_match.get_or_insert_default().add_weak(value)?,
                Header::Range => once(&mut self.range, value, "Range")?,
                Header::IfRange => once(&mut self.if_range, value, "If-Range")?,
                Header::ContentType => once(&mut self.content_type, value, "Content-Type")?,
                Header::ContentEncoding => self.is_encoded |= codings(value).any(|coding| !is_identity(coding)),
                Header::ContentRange => self.content_range = Some(value),
                Header::ContentLength => self.has_body |= value.as_bytes().iter().any(|digit| *digit != b'0'),
                Header::TransferEncoding => {
                    self.has_body = true;
                    transfer_codings += codings(value).filter(|coding| !is_identity(coding)).count();
                    only_chunked &=
                        codings(value).all(|coding| is_identity(coding) || coding.eq_ignore_ascii_case(b"chunked"));
                }
                Header::KvdTtl => once(&mut self.ttl, value, "Kvd-TTL")?,
                Header::KvdTx => once(&mut self.transaction, value, "Kvd-Tx")?,
                Header::KvdWriter => once(&mut self.writer, value, "Kvd-Writer")?,
                Header::Prefer => self.wants_representation |= wants_representation(value),
                _ => {}
            }
        }

        if transfer_codings > 1 || !only_chunked {
            // The HTTP layer decodes only a single `chunked` coding. Any other coding would be mistaken for the body.
            let detail = "unsupported Transfer-Encoding: only chunked is supported";
            return Err(Problem::new(NOT_IMPLEMENTED, detail));
        }
        Ok(())
    }
}

/// Splits a header value into its comma-separated codings.
fn codings(value: FieldValue<'_>) -> impl Iterator<Item = &[u8]> {
    value.as_bytes().split(|byte| *byte == b',').map(<[u8]>::trim_ascii).filter(|coding| !coding.is_empty())
}

fn is_identity(coding: &[u8]) -> bool {
    coding.eq_ignore_ascii_case(b"identity")
}

fn once<'h>(slot: &mut Option<FieldValue<'h>>, value: FieldValue<'h>, header: &str) -> Result<(), Problem> {
    match slot.replace(value) {
        None => Ok(()),
        Some(_) => Err(Problem::new(BAD_HEADER, format!("duplicate {header} header"))),
    }
}

fn wants_representation(value: FieldValue<'_>) -> bool {
    let is_return = |preference: &str| {
        preference.split(';').next().and_then(|preference| preference.split_once('=')).is_some_and(|(name, value)| {
            name.trim().eq_ignore_ascii_case("return")
                && value.trim().trim_matches('"').eq_ignore_ascii_case("representation")
        })
    };
    value.to_str().is_some_and(|value| value.split(',').any(is_return))
}
