//! Gives the system what is to be sent, for both protocols. Knows nothing of how a connection waits when it takes no more.

use std::io::{self, ErrorKind, IoSlice};

use bytes::Buf;
use kvd_wire::output::Output;

use super::stream::Stream;

/// Parts of an output given to the system at once.
const SLICES: usize = 32;

/// Whether there is something to be written, or to be put on its way.
#[inline]
pub(super) fn is_left(stream: &Stream, output: &Output) -> bool {
    output.has_remaining() || stream.holds_back()
}

/// Writes as much of an output as the system takes at once, and takes it out. Returns how many bytes; none while it is full.
///
/// # Errors
/// The system's.
pub(super) fn write(stream: &mut Stream, output: &mut Output) -> io::Result<Option<usize>> {
    let written = match output.as_one() {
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
