//! Returns a proxied connection from a former leader to the member that the client is connected to.
//!
//! The proxying member does not parse the bytes that it relays. It sends a random *marker* when it connects, which no client
//! can know. After its last response, the former leader sends:
//!
//! 1. The marker.
//! 2. The connection's state as CBOR, or null if the state is still that of the proxying member.
//! 3. All requests that it has not executed, including those that arrive until the proxying member closes its side.

use std::io;

use kvd_types::output::Output;
use memchr::memmem;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::state::ConnectionState;
use crate::resp::session::Session;

/// The text that separates the responses from a returned connection. It is hexadecimal, so no complete response ends with a
/// part of it.
pub(super) struct Marker(pub(super) String);

impl Marker {
    pub(super) fn random() -> io::Result<Marker> {
        Ok(Marker(format!("{:016x}{:016x}", getrandom::u64()?, getrandom::u64()?)))
    }

    /// Returns the marker's offset in `bytes`.
    pub(super) fn find(&self, bytes: &[u8]) -> Option<usize> {
        memmem::find(bytes, self.0.as_bytes())
    }

    /// Returns the number of bytes at the end of `bytes` that may be the start of the marker.
    pub(super) fn incomplete_len(&self, bytes: &[u8]) -> usize {
        let marker = self.0.as_bytes();
        let may_continue = bytes.last().is_some_and(u8::is_ascii_hexdigit);

        (1..marker.len()).rfind(|len| may_continue && bytes.ends_with(&marker[..*len])).unwrap_or(0)
    }
}

/// Returns a connection, with the requests in `unexecuted`. `session` is `None` if no request has been read.
pub(crate) async fn hand_back(
    socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
    marker: &str,
    session: Option<&Session<'_>>,
    unexecuted: &[u8],
) -> io::Result<()> {
    let state = minicbor::to_vec(session.map(ConnectionState::of)).map_err(io::Error::other)?;
    let head = [marker.as_bytes(), &state].concat();

    let (reader, mut writer) = tokio::io::split(socket);
    let mut returned = head.as_slice().chain(unexecuted).chain(reader);
    tokio::io::copy(&mut returned, &mut writer).await?;
    writer.shutdown().await
}

/// Applies what has followed the marker to a session, and leaves the requests that have not been executed.
pub(super) fn take_back(session: &mut Session<'_>, returned: &mut Output) -> io::Result<()> {
    // The state is far shorter than the first piece.
    let mut decoder = minicbor::Decoder::new(bytes::Buf::chunk(returned));
    let state: Option<ConnectionState> = decoder.decode().map_err(io::Error::other)?;

    if let Some(state) = state {
        state.restore(session).map_err(io::Error::other)?;
    }
    let state_len = decoder.position();
    bytes::Buf::advance(returned, state_len);
    Ok(())
}
