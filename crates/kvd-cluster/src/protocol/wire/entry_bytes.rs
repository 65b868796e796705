//! Encodes a log entry as a CBOR byte string without copying its large values.

use std::convert::Infallible;

use bytes::Bytes;
use kvd_journal::GatherBuffer;
use minicbor::encode::Write;
use minicbor::{Decoder, Encode, Encoder, decode as decoding, encode as encoding};

use crate::protocol::control::MESSAGE_BYTES;

pub(super) fn encode<C, W: Write>(
    entry: &GatherBuffer,
    encoder: &mut Encoder<W>,
    _: &mut C,
) -> Result<(), encoding::Error<W::Error>> {
    encoder.bytes_len(entry.len() as u64)?;
    entry.parts().try_for_each(|part| encoder.writer_mut().write_all(part).map_err(encoding::Error::write))
}

pub(super) fn decode<C>(decoder: &mut Decoder<'_>, _: &mut C) -> Result<GatherBuffer, decoding::Error> {
    Ok(decoder.bytes()?.to_vec().into())
}

/// Encodes `message` without copying the shared parts of its `entries`, which must be in the order of the encoding.
pub(super) fn gather<'a>(message: &impl Encode<()>, entries: impl Iterator<Item = &'a GatherBuffer>) -> GatherBuffer {
    let mut shared = Vec::new();
    let mut capacity = MESSAGE_BYTES;
    for entry in entries {
        shared.extend(entry.shared_parts());
        capacity += entry.len() - entry.shared_parts().map(Bytes::len).sum::<usize>();
    }

    let mut encoder = Encoder::new(GatherWriter { buffer: Vec::with_capacity(capacity).into(), shared: &shared });
    encoder.encode(message).expect("encoding into memory cannot fail");
    encoder.into_writer().buffer
}

/// minicbor passes only slices to a writer, so this writer recognizes the shared parts by their addresses.
struct GatherWriter<'a> {
    buffer: GatherBuffer,
    /// The shared parts that have not been written yet.
    shared: &'a [&'a Bytes],
}

impl Write for GatherWriter<'_> {
    type Error = Infallible;

    // Most writes have a constant length of a few bytes, which needs no call of `memcpy` once it is inlined.
    #[inline(always)]
    fn write_all(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        match self.shared {
            [part, rest @ ..] if std::ptr::eq(&part[..], bytes) => {
                self.buffer.push(part);
                self.shared = rest;
            }
            _ => self.buffer.tail().extend_from_slice(bytes),
        }
        Ok(())
    }
}
