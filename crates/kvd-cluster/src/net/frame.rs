//! The framing of all messages between members.
//!
//! A frame consists of the body length (4 bytes), a call ID (8 bytes, only on a multiplexed connection) and the body.
//! Integers are little-endian.

use std::io::{self, ErrorKind};

use bytes::Bytes;
use kvd_journal::GatherBuffer;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufWriter};

/// The size of read and write buffers, which matches the maximum payload of one TLS record.
pub(crate) const BUFFER_BYTES: usize = 16 << 10;

const TOO_LONG: &str = "a message between members is too long";

/// The body of an outgoing frame.
pub(crate) trait Body {
    fn parts(&self) -> impl Iterator<Item = &[u8]> + Send;

    fn len(&self) -> usize {
        self.parts().map(<[u8]>::len).sum()
    }
}

/// A body in one slice.
pub(crate) struct Contiguous<B>(pub(crate) B);

impl<B: AsRef<[u8]>> Body for Contiguous<B> {
    fn parts(&self) -> impl Iterator<Item = &[u8]> + Send {
        std::iter::once(self.0.as_ref())
    }
}

impl Body for GatherBuffer {
    fn parts(&self) -> impl Iterator<Item = &[u8]> + Send {
        GatherBuffer::parts(self)
    }
}

/// Sends a frame without a call ID. A short frame is sent in a single write.
pub async fn send(stream: impl AsyncWrite + Unpin, body: &[u8]) -> io::Result<()> {
    send_body(stream, &Contiguous(body)).await
}

/// Like [`send`], for a body in any number of parts.
pub(crate) async fn send_body(stream: impl AsyncWrite + Unpin, body: &impl Body) -> io::Result<()> {
    let mut stream = BufWriter::with_capacity(BUFFER_BYTES.min(size_of::<u32>() + body.len()), stream);
    write(&mut stream, None, body).await?;
    stream.flush().await
}

/// Receives a frame without a call ID. Fails if its body is longer than `bytes_max`, which must be small until the peer
/// has authenticated.
pub async fn receive(mut stream: impl AsyncRead + Unpin, bytes_max: u32) -> io::Result<Bytes> {
    let len = stream.read_u32_le().await?;
    if len > bytes_max {
        return Err(io::Error::new(ErrorKind::InvalidData, TOO_LONG));
    }
    Ok(read_body(stream, len).await?.into())
}

/// Receives a frame from an authenticated peer, and returns its call ID and body.
pub(crate) async fn receive_with_id(mut stream: impl AsyncRead + Unpin) -> io::Result<(u64, Vec<u8>)> {
    let len = stream.read_u32_le().await?;
    let id = stream.read_u64_le().await?;
    Ok((id, read_body(stream, len).await?))
}

/// Writes a frame without flushing the buffer.
pub(crate) async fn write(
    to: &mut BufWriter<impl AsyncWrite + Unpin>,
    id: Option<u64>,
    body: &impl Body,
) -> io::Result<()> {
    to.write_u32_le(body.len().try_into().map_err(|_| io::Error::other(TOO_LONG))?).await?;
    if let Some(id) = id {
        to.write_u64_le(id).await?;
    }

    for part in body.parts() {
        to.write_all(part).await?;
    }
    Ok(())
}

async fn read_body(mut stream: impl AsyncRead + Unpin, len: u32) -> io::Result<Vec<u8>> {
    let mut body = vec![0; len as usize];
    stream.read_exact(&mut body).await?;
    Ok(body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn frames_without_an_id_are_length_prefixed_and_limited() {
        for len in [0, 2, BUFFER_BYTES as u32 - 1, 100_000] {
            let body = vec![7; len as usize];
            let mut frame = Vec::new();
            send(&mut frame, &body).await.unwrap();
            assert_eq!(frame, [&len.to_le_bytes()[..], &body].concat());
            assert_eq!(receive(&frame[..], len).await.unwrap(), body);
            assert_eq!(receive(&frame[..frame.len() - 1], len).await.unwrap_err().kind(), ErrorKind::UnexpectedEof);
        }

        assert_eq!(receive(&[2, 0, 0, 0, 7, 7][..], 1).await.unwrap_err().kind(), ErrorKind::InvalidData);
    }
}
