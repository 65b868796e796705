//! Limits the size of the response to a request that another node executes. The caller appends its limit to the request, where
//! older versions ignore it. A larger response is replaced by its size, so the caller can reserve memory and ask again. A write
//! is checked by an estimate before it runs.

use std::convert::Infallible;

use minicbor::Encode;
use minicbor::encode::Write;

/// The limit of a first request. It is above the size at which the responses to a RESP pipeline are split, so that only large
/// values cost a second request.
pub(super) const FIRST_BYTES_MAX: usize = (1 << 20) + (64 << 10);

/// Encodes a response without allocating more than `bytes_max` for it. If it is larger, the error is its size.
pub(super) fn encode(response: &impl Encode<()>, bytes_max: usize) -> Result<Vec<u8>, usize> {
    let mut capped = Capped { bytes: Vec::new(), len: 0, bytes_max };
    minicbor::encode(response, &mut capped).expect("writing to memory cannot fail");
    if capped.len <= bytes_max { Ok(capped.bytes) } else { Err(capped.len) }
}

struct Capped {
    bytes: Vec<u8>,
    len: usize,
    bytes_max: usize,
}

impl Write for Capped {
    type Error = Infallible;

    fn write_all(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        self.len += bytes.len();
        if self.len <= self.bytes_max {
            self.bytes.extend_from_slice(bytes);
        }
        Ok(())
    }
}
