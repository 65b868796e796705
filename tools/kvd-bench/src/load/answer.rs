//! Answers of a known shape, counted and not parsed: how one begins, where it ends, and whose value it brings. Knows nothing of
//! connections, nor of how requests are written.

use anyhow::{Context, bail, ensure};
use memchr::memmem;

use super::request::DIGITS;

/// Of a head: more is no answer.
const HEAD_BYTES_MAX: usize = 8 << 10;

/// What an answer has to be.
#[derive(Debug)]
pub(super) struct Answer {
    /// Its first bytes, always the same.
    pub(super) start: Vec<u8>,
    pub(super) rest: Rest,
    /// Where, behind the start or the head, the first value's digits are.
    pub(super) value_at: Option<usize>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Rest {
    /// So many bytes behind the start.
    Bytes(usize),
    /// An HTTP head and a body, whose length is known beforehand or stands in the head.
    Body(Option<usize>),
}

impl Answer {
    /// The length of the answer that `bytes` begins with; none while too little has come to tell. With `digits` the value must be
    /// that of this key; with `is_new` nothing that the head says is taken for granted.
    ///
    /// # Errors
    /// It is another answer.
    #[inline]
    pub(super) fn measure(
        &self,
        bytes: &[u8],
        digits: Option<[u8; DIGITS]>,
        is_new: bool,
    ) -> anyhow::Result<Option<usize>> {
        let known = bytes.len().min(self.start.len());
        if bytes[..known] != self.start[..known] {
            return refused(bytes);
        }
        if known < self.start.len() {
            return Ok(None);
        }
        let (begin, length) = match self.rest {
            Rest::Bytes(rest) => (known, known + rest),
            Rest::Body(body) => {
                let Some(end) = memmem::find(bytes, b"\r\n\r\n") else {
                    ensure!(bytes.len() <= HEAD_BYTES_MAX, "an HTTP head of more than {HEAD_BYTES_MAX} bytes");
                    return Ok(None);
                };
                let end = end + 4;
                let said = if is_new || body.is_none() { body_bytes(&bytes[..end])? } else { body.unwrap_or(0) };
                ensure!(body.is_none_or(|body| body == said), "a body of {said} bytes, not as many as were set");
                (end, end + said)
            }
        };
        if let (Some(at), Some(digits)) = (self.value_at, digits) {
            let Some(found) = bytes.get(begin + at..begin + at + DIGITS) else { return Ok(None) };
            ensure!(found == digits, "the value of another key: {}", String::from_utf8_lossy(found));
        }
        Ok(Some(length))
    }
}

#[cold]
fn refused(bytes: &[u8]) -> anyhow::Result<Option<usize>> {
    bail!("the server answers {:?}", String::from_utf8_lossy(&bytes[..bytes.len().min(300)]))
}

fn body_bytes(head: &[u8]) -> anyhow::Result<usize> {
    let mut headers = [httparse::EMPTY_HEADER; 32];
    let mut response = httparse::Response::new(&mut headers);
    ensure!(response.parse(head)?.is_complete(), "half a head");
    let length = response.headers.iter().find(|header| header.name.eq_ignore_ascii_case("content-length"));
    let Some(length) = length else {
        ensure!(response.code == Some(204), "an answer without Content-Length");
        return Ok(0);
    };
    std::str::from_utf8(length.value)?.parse().context("a Content-Length that is no number")
}
