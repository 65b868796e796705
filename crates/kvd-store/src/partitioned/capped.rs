//! Limits the size of the response to a request that another node executes. The caller appends a size limit to the
//! request, which older versions ignore. If the response exceeds the limit, the node returns only its size, so that the
//! caller can reserve memory and retry. For a write, the estimated response size is checked before the write runs.

use std::convert::Infallible;

use minicbor::Encode;
use minicbor::encode::Write;

/// The size of a response beyond the data that its request has claimed.
pub(crate) const FRAMING_BYTES: usize = 8 << 10;

/// Encodes a response as CBOR, using at most `bytes_max` bytes. If the encoding does not fit, returns its full size as
/// the error.
pub(crate) fn encode(response: &impl Encode<()>, bytes_max: usize) -> Result<Vec<u8>, usize> {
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
