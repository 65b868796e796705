//! The CBOR tokenizer of the fast batch parser. It accepts only definite lengths.

use std::borrow::Cow;

use minicbor::Decoder;

use super::Syntax;

/// The initial byte of an empty text string (RFC 8949, section 3.1).
const TEXT: u8 = 0x60;

pub(super) struct Cbor<'b>(Decoder<'b>);

impl<'b> Cbor<'b> {
    pub(super) fn new(body: &'b [u8]) -> Cbor<'b> {
        Cbor(Decoder::new(body))
    }

    #[inline(always)]
    fn rest(&self) -> &'b [u8] {
        &self.0.input()[self.0.position()..]
    }
}

impl<'b> Syntax<'b> for Cbor<'b> {
    #[inline(always)]
    fn map(&mut self, mut field: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        (0..self.0.map().ok()??).try_for_each(|_| field(self))
    }

    #[inline(always)]
    fn array(&mut self, mut item: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        (0..self.0.array().ok()??).try_for_each(|_| item(self))
    }

    #[inline(always)]
    fn is_named(&mut self, name: &str) -> bool {
        let after_head = self.rest().strip_prefix(&[TEXT | name.len() as u8]);
        let is_named = after_head.is_some_and(|rest| rest.starts_with(name.as_bytes()));
        if is_named {
            self.0.set_position(self.0.position() + 1 + name.len());
        }
        is_named
    }

    /// Reads a byte string or a text string.
    #[inline(always)]
    fn key(&mut self) -> Option<Cow<'b, [u8]>> {
        let is_text = self.rest().first()? & 0xe0 == TEXT;
        if is_text { Some(Cow::Borrowed(self.0.str().ok()?.as_bytes())) } else { self.value() }
    }

    #[inline(always)]
    fn value(&mut self) -> Option<Cow<'b, [u8]>> {
        self.0.bytes().ok().map(Cow::Borrowed)
    }

    fn flag(&mut self) -> Option<bool> {
        self.0.bool().ok()
    }

    fn is_at_end(&mut self) -> bool {
        self.rest().is_empty()
    }
}
