//! The JSON tokenizer of the fast batch parser. Strings with escapes are delegated to serde_json.

use std::borrow::Cow;

use memchr::memchr2;
use serde::de::IgnoredAny;

use super::Syntax;

/// The unread remainder of a body that is known to be valid UTF-8.
#[derive(Clone, Copy)]
pub(super) struct Json<'b>(&'b [u8]);

impl<'b> Json<'b> {
    pub(super) fn new(body: &'b [u8]) -> Option<Json<'b>> {
        std::str::from_utf8(body).is_ok().then_some(Json(body))
    }

    #[inline(always)]
    fn skip_space(&mut self) {
        while let [b' ' | b'\n' | b'\r' | b'\t', rest @ ..] = self.0 {
            self.0 = rest;
        }
    }

    /// Skips whitespace, then consumes `bytes` if they come next.
    #[inline(always)]
    fn take(&mut self, bytes: &[u8]) -> bool {
        self.skip_space();
        self.0.strip_prefix(bytes).map(|rest| self.0 = rest).is_some()
    }

    /// Parses a comma-separated list between `open` and `close`.
    #[inline(always)]
    fn list(&mut self, [open, close]: [u8; 2], mut part: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.take(&[open]).then_some(())?;
        if self.take(&[close]) {
            return Some(());
        }
        loop {
            part(self)?;
            if !self.take(b",") {
                return self.take(&[close]).then_some(());
            }
        }
    }

    #[inline(always)]
    fn string(&mut self) -> Option<Cow<'b, [u8]>> {
        self.skip_space();
        let inside = self.0.strip_prefix(b"\"")?;
        let (text, rest) = inside.split_at(memchr2(b'"', b'\\', inside)?);
        // The loop has no early exit so that the compiler can vectorize it.
        if rest[0] != b'"' || text.iter().fold(false, |has_control, byte| has_control | (*byte < b' ')) {
            return self.escaped_string();
        }
        self.0 = &rest[1..];
        Some(Cow::Borrowed(text))
    }

    /// Skips whitespace, and returns the next byte without consuming it.
    #[inline(always)]
    pub(super) fn peek(&mut self) -> Option<u8> {
        self.skip_space();
        self.0.first().copied()
    }

    /// Returns the text of a number, which may be too long or too precise for a machine's types.
    pub(super) fn number(&mut self) -> Option<&'b [u8]> {
        self.skip_space();
        let len =
            self.0.iter().take_while(|byte| matches!(byte, b'0'..=b'9' | b'-' | b'+' | b'.' | b'e' | b'E')).count();
        let (text, rest) = self.0.split_at(len);
        serde_json::from_slice::<IgnoredAny>(text).ok()?;
        self.0 = rest;
        Some(text)
    }

    /// Skips a value of any type. Its strings may have lone surrogates.
    pub(super) fn skip_value(&mut self) -> Option<()> {
        let mut values = serde_json::Deserializer::from_slice(self.0).into_iter::<IgnoredAny>();
        values.next()?.ok()?;
        self.0 = &self.0[values.byte_offset()..];
        Some(())
    }

    #[inline(never)]
    fn escaped_string(&mut self) -> Option<Cow<'b, [u8]>> {
        let mut strings = serde_json::Deserializer::from_slice(self.0).into_iter::<String>();
        let text = strings.next()?.ok()?;
        self.0 = &self.0[strings.byte_offset()..];
        Some(Cow::Owned(text.into_bytes()))
    }
}

impl<'b> Syntax<'b> for Json<'b> {
    #[inline(always)]
    fn map(&mut self, field: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.list(*b"{}", field)
    }

    #[inline(always)]
    fn array(&mut self, item: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.list(*b"[]", item)
    }

    #[inline(always)]
    fn is_named(&mut self, name: &str) -> bool {
        self.skip_space();
        let after_name = || self.0.strip_prefix(b"\"")?.strip_prefix(name.as_bytes())?.strip_prefix(b"\"");
        let Some(mut after_name) = after_name().map(Json) else { return false };
        let is_named = after_name.take(b":");
        if is_named {
            *self = after_name;
        }
        is_named
    }

    #[inline(always)]
    fn key(&mut self) -> Option<Cow<'b, [u8]>> {
        self.string()
    }

    #[inline(always)]
    fn value(&mut self) -> Option<Cow<'b, [u8]>> {
        self.string()
    }

    fn flag(&mut self) -> Option<bool> {
        if self.take(b"true") { Some(true) } else { self.take(b"false").then_some(false) }
    }

    fn is_at_end(&mut self) -> bool {
        self.skip_space();
        self.0.is_empty()
    }
}
