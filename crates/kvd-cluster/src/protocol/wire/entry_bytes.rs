//! Encodes a log entry as a CBOR byte string without copying its large values.

use std::convert::Infallible;
use std::iter::Peekable;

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

/// Encodes `message`. `shared` lists the parts of its entries that must not be copied, in the order of the encoding.
pub(super) fn gather<'a>(message: &impl Encode<()>, shared: impl Iterator<Item = &'a Bytes>) -> GatherBuffer {
    let mut writer = GatherWriter { buffer: Vec::with_capacity(MESSAGE_BYTES).into(), shared: shared.peekable() };
    minicbor::encode(message, &mut writer).expect("encoding into memory cannot fail");
    writer.buffer
}

/// minicbor passes only slices to a writer, so this writer recognizes the shared parts by their addresses.
struct GatherWriter<I: Iterator> {
    buffer: GatherBuffer,
    shared: Peekable<I>,
}

impl<'a, I: Iterator<Item = &'a Bytes>> Write for GatherWriter<I> {
    type Error = Infallible;

    fn write_all(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        match self.shared.next_if(|part| std::ptr::eq(&part[..], bytes)) {
            Some(part) => self.buffer.push(part),
            None => self.buffer.tail().extend_from_slice(bytes),
        }
        Ok(())
    }
}
