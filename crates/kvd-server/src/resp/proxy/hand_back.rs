//! The messages with which the leader returns a proxied connection to the member that the client is connected to.
//!
//! The proxying member does not parse the bytes that it relays. It sends a random *marker* when it connects, which no client can
//! know, and each of the leader's own messages starts with it.
//!
//! A *notice* lets the proxying member take the connection back, unless it has relayed further requests. Integers are
//! little-endian.
//!
//! 1. The marker, and `!`.
//! 2. The length of all requests that the leader has served (8 bytes).
//! 3. The length of the connection's state (4 bytes), which is 0 if it has not changed since the last notice.
//! 4. That state as CBOR.
//!
//! A former leader *hands the connection back* after its last response:
//!
//! 1. A notice with the connection's state, unless it has read no request.
//! 2. The marker, and a CBOR null.
//! 3. All requests that it has not executed, including those that arrive until the proxying member closes its side.

use std::io;

use kvd_engine::Position;
use kvd_rest::reads::Reads;
use memchr::memmem;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::state::ConnectionState;
use crate::resp::session::Session;

/// The byte after the marker of a notice.
const NOTICE_TAG: u8 = b'!';

/// The byte after the marker of a hand-back.
const CBOR_NULL: u8 = 0xf6;

/// The served length in a notice that only reports the state, because requests remain.
const NOT_SERVED: u64 = u64::MAX;

/// The text that separates the responses from the leader's own messages. It is hexadecimal, so no complete response ends with a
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

/// What follows a marker.
#[derive(Debug, PartialEq)]
pub(super) enum Message<'a> {
    Incomplete,
    HandBack,
    Notice {
        served_bytes: u64,
        /// Empty if the state has not changed.
        state: &'a [u8],
        /// The length of the notice without its marker.
        len: usize,
    },
}

impl Message<'_> {
    pub(super) fn parse(bytes: &[u8]) -> Message<'_> {
        let notice = |rest| {
            let (served_bytes, rest) = <[u8]>::split_first_chunk(rest)?;
            let (state_len, rest) = rest.split_first_chunk()?;
            let (state, rest) = rest.split_at_checked(u32::from_le_bytes(*state_len) as usize)?;
            Some(Message::Notice {
                served_bytes: u64::from_le_bytes(*served_bytes),
                state,
                len: bytes.len() - rest.len(),
            })
        };

        match bytes {
            [] => Message::Incomplete,
            [NOTICE_TAG, rest @ ..] => notice(rest).unwrap_or(Message::Incomplete),
            _ => Message::HandBack,
        }
    }
}

pub(super) fn notice(marker: &str, served_bytes: u64, state: &[u8]) -> Vec<u8> {
    let state_len = u32::try_from(state.len()).expect("a state is smaller than a request");
    [marker.as_bytes(), &[NOTICE_TAG], &served_bytes.to_le_bytes(), &state_len.to_le_bytes(), state].concat()
}

/// What the leader has to remember for the notices of a connection.
#[derive(Default)]
pub(crate) struct Notices {
    pub(crate) received_bytes: u64,
    last_state: Vec<u8>,
}

impl Notices {
    /// Appends a notice to a session's output. All received requests must have their responses.
    pub(crate) fn write(&mut self, marker: &str, session: &mut Session<'_>) {
        let state = ConnectionState::encode(session);
        let changed_state = if state == self.last_state { &[] } else { &state[..] };

        session.output.extend(&notice(marker, self.received_bytes, changed_state));
        self.last_state = state;
    }
}

/// Hands a connection back, with the requests in `unexecuted`. `session` is `None` if no request has been read.
pub(crate) async fn hand_back(
    socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
    marker: &str,
    session: Option<&Session<'_>>,
    unexecuted: &[u8],
) -> io::Result<()> {
    let state_notice = session.map_or_default(|session| notice(marker, NOT_SERVED, &ConnectionState::encode(session)));
    let head = [&state_notice, marker.as_bytes(), &[CBOR_NULL]].concat();

    let (reader, mut writer) = tokio::io::split(socket);
    let mut returned = head.as_slice().chain(unexecuted).chain(reader);
    tokio::io::copy(&mut returned, &mut writer).await?;
    writer.shutdown().await
}

/// Lets a session continue where the leader has stopped. `state` is `None` if it has not changed.
pub(super) fn take_back(session: &mut Session<'_>, state: Option<ConnectionState>) -> io::Result<()> {
    if let Some(state) = state {
        state.restore(session).map_err(io::Error::other)?;
    }

    // The client may have written through the leader, so it must not read older data here.
    if session.receipt.reads.is_local() {
        session.receipt.reads = Reads::Linearizable;
    }
    session.receipt.position = Position::NONE;
    Ok(())
}
