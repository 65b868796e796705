//! Lets one connection between a follower and the leader carry the sessions of many clients in turn. To the code that uses it, a
//! session is a connection of its own, whose directions end separately. `tests/forwarding` has a model.
//!
//! Each direction consists of chunks with a little-endian length of 2 bytes. An empty chunk ends the direction.
//!
//! 1. The handshake describes the first client. A later session starts with a frame that has its [`Purpose`].
//! 2. Each side ends its direction, and discards its input up to the other side's end.
//! 3. The leader sends one byte outside any chunk if it is ready for another session, and otherwise closes the connection.

use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncBufRead, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::time::timeout;

use crate::net::frame::{BUFFER_BYTES, receive, send};
use crate::net::link::{GREETING_BYTES_MAX, Purpose};
use crate::protocol::control::{from_bytes, to_bytes};

/// The longest chunk. With its length, it fills three TLS records, which rustls accepts at once if its buffer is empty.
const CHUNK_BYTES_MAX: usize = 3 * BUFFER_BYTES - size_of::<u16>();

/// The most unread input behind which [`Sessions::has_input_ended`] finds the end of a session.
pub const READ_AHEAD_BYTES_MAX: usize = 64 << 10;

/// The most input that is discarded at the end of a session. Beyond that, a new connection costs less.
const DISCARDED_BYTES_MAX: usize = 256 << 10;

/// How long each step between two sessions may take.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);

const READY: u8 = b'+';

/// A TLS connection between two members, as the byte stream of its current session.
pub struct Sessions<S> {
    stream: S,
    /// `false` if the other member runs 0.6. The connection then has one session, and no chunks.
    is_reusable: bool,
    /// The input that precedes the rest of the current chunk.
    read_ahead: BytesMut,
    input: Input,
    has_output_ended: bool,
}

/// The meaning of the next byte of the connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Input {
    Length,
    /// The second byte of a length, after this first one.
    RestOfLength(u8),
    /// One of this many remaining bytes of a chunk.
    Chunk(u16),
    Ended,
}

impl<S: AsyncBufRead + AsyncWrite + Unpin> Sessions<S> {
    pub fn new(stream: S, is_reusable: bool) -> Sessions<S> {
        Sessions { stream, is_reusable, read_ahead: BytesMut::new(), input: Input::Length, has_output_ended: false }
    }

    pub fn get_ref(&self) -> &S {
        &self.stream
    }

    pub fn get_mut(&mut self) -> &mut S {
        &mut self.stream
    }

    pub fn is_reusable(&self) -> bool {
        self.is_reusable
    }

    /// Begins a further session on the follower, without waiting for the leader.
    pub async fn begin(&mut self, purpose: &Purpose) -> io::Result<()> {
        send(self, &to_bytes(purpose)).await
    }

    /// Reports to the follower that the leader is ready, and waits for the next session.
    pub async fn accept(&mut self) -> io::Result<Purpose> {
        self.stream.write_u8(READY).await?;
        self.stream.flush().await?;
        from_bytes(&receive(self, GREETING_BYTES_MAX).await?)
    }

    /// Waits on the follower until the leader is ready for another session.
    pub async fn wait_ready(&mut self) -> io::Result<()> {
        let byte = timeout(FINISH_TIMEOUT, self.stream.read_u8()).await??;
        if byte == READY { Ok(()) } else { Err(ErrorKind::InvalidData.into()) }
    }

    /// Ends the session in both directions, and discards its remaining input. The connection must be closed if this fails.
    pub async fn finish(&mut self) -> io::Result<()> {
        let finishing = async {
            self.shutdown().await?;
            let mut discarded_bytes = 0;
            while discarded_bytes <= DISCARDED_BYTES_MAX
                && let bytes @ 1.. = poll_fn(|context| self.poll_chunk(context).map_ok(<[u8]>::len)).await?
            {
                self.consume_chunk(bytes);
                discarded_bytes += bytes;
            }
            io::Result::Ok(())
        };
        timeout(FINISH_TIMEOUT, finishing).await??;
        if self.input != Input::Ended {
            return Err(ErrorKind::UnexpectedEof.into());
        }

        self.read_ahead = BytesMut::new();
        self.input = Input::Length;
        self.has_output_ended = false;
        Ok(())
    }

    /// Returns whether the end of the session's input has arrived, even if unread input precedes it.
    pub fn has_input_ended(&mut self) -> bool {
        let context = &mut Context::from_waker(Waker::noop());
        let mut read_ahead = std::mem::take(&mut self.read_ahead);
        while self.is_reusable
            && read_ahead.len() <= READ_AHEAD_BYTES_MAX
            && let Poll::Ready(Ok(chunk @ [_, ..])) = self.poll_chunk(context)
        {
            read_ahead.extend_from_slice(chunk);
            let bytes = chunk.len();
            self.consume_chunk(bytes);
        }

        self.read_ahead = read_ahead;
        self.input == Input::Ended
    }

    /// Returns the next bytes of the current chunk, or none at the end of the session or of the connection.
    fn poll_chunk(&mut self, context: &mut Context<'_>) -> Poll<io::Result<&[u8]>> {
        while self.is_reusable && matches!(self.input, Input::Length | Input::RestOfLength(_)) {
            let Some(&byte) = ready!(Pin::new(&mut self.stream).poll_fill_buf(context))?.first() else {
                return Poll::Ready(Ok(&[]));
            };
            Pin::new(&mut self.stream).consume(1);
            self.input = match self.input {
                Input::RestOfLength(0) if byte == 0 => Input::Ended,
                Input::RestOfLength(first) => Input::Chunk(u16::from_le_bytes([first, byte])),
                _ => Input::RestOfLength(byte),
            };
        }

        let bytes_max = match self.input {
            Input::Ended => return Poll::Ready(Ok(&[])),
            Input::Chunk(bytes) => bytes.into(),
            _ => usize::MAX,
        };
        Pin::new(&mut self.stream).poll_fill_buf(context).map_ok(|input| &input[..input.len().min(bytes_max)])
    }

    fn consume_chunk(&mut self, bytes: usize) {
        Pin::new(&mut self.stream).consume(bytes);
        if let Input::Chunk(remaining) = self.input {
            let remaining = remaining - bytes as u16;
            self.input = if remaining == 0 { Input::Length } else { Input::Chunk(remaining) };
        }
    }

    /// Writes the first `bytes` of `pieces` as one chunk. A chunk is never written partly, so a session can end after any write.
    fn poll_write_chunk(
        &mut self,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
        bytes: usize,
    ) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;

        let length = (bytes as u16).to_le_bytes();
        let mut chunk = Vec::with_capacity(1 + pieces.len());
        chunk.push(IoSlice::new(&length));
        let mut remaining = bytes;
        for piece in pieces {
            let taken = piece.len().min(remaining);
            chunk.push(IoSlice::new(&piece[..taken]));
            remaining -= taken;
        }

        if ready!(Pin::new(&mut self.stream).poll_write_vectored(context, &chunk))? < length.len() + bytes {
            self.has_output_ended = true;
            self.is_reusable = false;
            return Poll::Ready(Err(ErrorKind::WriteZero.into()));
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncBufRead + AsyncWrite + Unpin> AsyncBufRead for Sessions<S> {
    fn poll_fill_buf(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<&[u8]>> {
        let this = self.get_mut();
        if this.read_ahead.is_empty() { this.poll_chunk(context) } else { Poll::Ready(Ok(&this.read_ahead)) }
    }

    fn consume(mut self: Pin<&mut Self>, bytes: usize) {
        if self.read_ahead.is_empty() {
            self.consume_chunk(bytes);
        } else if bytes < self.read_ahead.len() {
            self.read_ahead.advance(bytes);
        } else {
            self.read_ahead = BytesMut::new();
        }
    }
}

impl<S: AsyncBufRead + AsyncWrite + Unpin> AsyncRead for Sessions<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let space = buffer.remaining();
        while buffer.remaining() > 0 {
            let input = match self.as_mut().poll_fill_buf(context) {
                Poll::Ready(Ok(input @ [_, ..])) => input,
                // A connection that has failed also fails the next read.
                _ if buffer.remaining() < space => break,
                ended => return ended.map_ok(drop),
            };
            let bytes = input.len().min(buffer.remaining());
            buffer.put_slice(&input[..bytes]);
            self.as_mut().consume(bytes);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncBufRead + AsyncWrite + Unpin> AsyncWrite for Sessions<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.has_output_ended {
            return Poll::Ready(Err(ErrorKind::BrokenPipe.into()));
        }

        let bytes = pieces.iter().map(|piece| piece.len()).sum::<usize>().min(CHUNK_BYTES_MAX);
        if !self.is_reusable || bytes == 0 {
            return Pin::new(&mut self.stream).poll_write_vectored(context, pieces);
        }
        self.poll_write_chunk(context, pieces, bytes).map_ok(|()| bytes)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_reusable {
            return Pin::new(&mut self.stream).poll_shutdown(context);
        }

        if !self.has_output_ended {
            ready!(self.poll_write_chunk(context, &[], 0))?;
            self.has_output_ended = true;
        }
        self.poll_flush(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{BufReader, join};

    use super::*;

    #[tokio::test]
    async fn a_session_gets_only_its_own_input_wherever_the_stream_is_split() {
        let long = [b'x'; 256];
        let stream = [&b"\x02\x00ab\x00\x01"[..], &long, b"\x00\x00", b"\x04\x00next\x00\x00"].concat();

        for split in 0..stream.len() {
            for (read_bytes, reads_ahead) in [(0, false), (3, false), (3, true), (258, false), (258, true)] {
                let input = BufReader::new(tokio::io::AsyncReadExt::chain(&stream[..split], &stream[split..]));
                let mut sessions = Sessions::new(join(input, Vec::new()), true);
                assert!(!reads_ahead || sessions.has_input_ended());

                let mut first = vec![0; read_bytes];
                sessions.read_exact(&mut first).await.unwrap();
                sessions.finish().await.unwrap();
                let mut second = Vec::new();
                sessions.read_to_end(&mut second).await.unwrap();

                assert_eq!(first, [&b"ab"[..], &long].concat()[..read_bytes], "split at {split}");
                assert_eq!(second, b"next", "split at {split}");
                assert_eq!(sessions.get_ref().writer(), b"\x00\x00");
            }
        }
    }

    #[tokio::test]
    async fn a_connection_that_closes_during_a_session_is_not_reused() {
        for stream in [&b""[..], b"\x00", b"\x02\x00a", b"\x01\x00a"] {
            let mut sessions = Sessions::new(join(stream, Vec::new()), true);
            assert_eq!(sessions.finish().await.unwrap_err().kind(), ErrorKind::UnexpectedEof);
        }
    }
}
