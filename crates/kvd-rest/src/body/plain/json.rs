//! The JSON tokenizer of the fast batch parser. Strings with escapes are delegated to serde_json.

use std::borrow::Cow;

use serde::de::IgnoredAny;

use super::Syntax;
use crate::body::json_text::find_special;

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

    /// Skips whitespace, then consumes `byte` if it comes next.
    #[inline(always)]
    fn take(&mut self, byte: u8) -> bool {
        loop {
            match self.0 {
                [first, rest @ ..] if *first == byte => {
                    self.0 = rest;
                    return true;
                }
                [b' ' | b'\n' | b'\r' | b'\t', rest @ ..] => self.0 = rest,
                _ => return false,
            }
        }
    }

    /// Skips whitespace, then consumes `word` if it comes next.
    fn take_word(&mut self, word: &[u8]) -> bool {
        self.skip_space();
        self.0.strip_prefix(word).map(|rest| self.0 = rest).is_some()
    }

    /// Parses a comma-separated list between `open` and `close`.
    #[inline(always)]
    fn list(&mut self, [open, close]: [u8; 2], mut part: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.take(open).then_some(())?;
        if self.take(close) {
            return Some(());
        }
        loop {
            part(self)?;
            if !self.take(b',') {
                return self.take(close).then_some(());
            }
        }
    }

    #[inline(always)]
    fn string(&mut self) -> Option<Cow<'b, [u8]>> {
        self.skip_space();
        let [b'"', inside @ ..] = self.0 else { return None };
        let (text, rest) = inside.split_at(find_special(inside)?);
        if rest[0] != b'"' {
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
        let Some(([b'"', found @ .., b'"'], rest)) = self.0.split_at_checked(name.len() + 2) else { return false };
        let mut after_name = Json(rest);
        let is_named = found == name.as_bytes() && after_name.take(b':');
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
        if self.take_word(b"true") { Some(true) } else { self.take_word(b"false").then_some(false) }
    }

    fn is_at_end(&mut self) -> bool {
        self.skip_space();
        self.0.is_empty()
    }
}
