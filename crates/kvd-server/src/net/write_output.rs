//! Non-blocking writes of buffered output to a socket, for both protocols.

use std::io::{self, ErrorKind, IoSlice};

use bytes::Buf;
use kvd_types::output::Output;

use super::stream::Stream;

/// The maximum number of slices in one vectored write.
const SLICES: usize = 32;

/// Returns whether any output remains, in `output` or in the TLS layer.
#[inline]
pub(crate) fn has_unsent(stream: &Stream, output: &Output) -> bool {
    output.has_remaining() || stream.has_buffered_output()
}

/// Writes as much of `output` as the socket accepts, and consumes it. Returns the number of bytes written, or `None` if
/// the socket is full.
pub(crate) fn write(stream: &mut Stream, output: &mut Output) -> io::Result<Option<usize>> {
    let written = match output.as_contiguous() {
        Some(bytes) => stream.try_write(bytes),
        None => {
            let mut slices = [IoSlice::new(&[]); SLICES];
            let filled = output.chunks_vectored(&mut slices);
            stream.try_write_vectored(&slices[..filled])
        }
    };
    match written {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
        written => {
            let bytes = written?;
            output.advance(bytes);
            Ok(Some(bytes))
        }
    }
}
