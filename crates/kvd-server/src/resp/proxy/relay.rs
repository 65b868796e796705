//! Copies the bytes of a proxied connection in both directions.
//!
//! While the leader stays the same, it keeps the backlog of a client that does not read. When the leader changes, this member
//! takes that backlog over.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use kvd_store::{Charge, SMALL_BYTES};
use kvd_types::output::{Output, PIECE_BYTES};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::time::{Instant, timeout};
use tracing::debug;

use super::hand_back::{Marker, Message};
use super::state::ConnectionState;
use crate::net::closings::Reason;
use crate::net::timeouts::ConnectionTimer;
use crate::resp::socket::{Socket, enqueue, read_step};

/// The most that one read returns, in bytes.
const READ_BYTES: usize = 8 << 10;

/// The bytes that are on their way between a client and the leader.
pub(super) struct Relay<'a> {
    timer: &'a ConnectionTimer,
    /// The requests that have been read but not written.
    unsent: BytesMut,
    /// The length of all requests that have been read for this connection to the leader.
    relayed_bytes: Cell<u64>,
    responses: Responses<'a>,
}

/// The bytes from the leader that the client has not got.
struct Responses<'a> {
    marker: &'a Marker,
    received: BytesMut,
    /// The length of the start of `received` that is certain to consist of responses.
    ready_len: usize,
    /// The served length in the latest notice, until it has been compared.
    served_bytes: Option<u64>,
    /// The greatest served length at which the last responses are kept instead of being sent.
    keeps_last_until: Option<u64>,
    /// The latest state that a notice has reported.
    state: Option<Vec<u8>>,
    charge: Charge,
    end: Option<End>,
}

/// The way in which the leader's responses end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Marker,
    Closed,
}

impl<'a> Relay<'a> {
    /// `earlier_bytes` is the length of the requests that the connection to the leader has carried before.
    pub(super) fn new(
        marker: &'a Marker,
        timer: &'a ConnectionTimer,
        unsent: BytesMut,
        earlier_bytes: u64,
    ) -> Relay<'a> {
        let relayed_bytes = Cell::new(earlier_bytes + unsent.len() as u64);
        Relay { timer, unsent, relayed_bytes, responses: Responses::new(marker, timer) }
    }

    pub(super) fn relayed_bytes(&self) -> u64 {
        self.relayed_bytes.get()
    }

    /// Makes [`Relay::run`] return before it sends the last responses, if at most `relayed_bytes_max` have been relayed by then.
    pub(super) fn keep_last_responses(&mut self, relayed_bytes_max: u64) {
        self.responses.keeps_last_until = Some(relayed_bytes_max);
    }

    /// Returns the responses that the caller must send, after [`Relay::run`] has returned `true`.
    pub(super) fn kept_responses(&self) -> Option<&[u8]> {
        Some(&self.responses.received[..]).filter(|responses| !responses.is_empty())
    }

    /// Returns the connection's state on the leader, if that has changed.
    pub(super) fn state(&self) -> io::Result<Option<ConnectionState>> {
        self.responses.state.as_deref().map(ConnectionState::decode).transpose()
    }

    /// Relays until the client has all its responses and the leader does not need the connection, and then returns `true`. Also
    /// stops if the responses end or the requests cannot be sent. [`Relay::finish`] must then follow, as it must if the future is
    /// dropped.
    ///
    /// Once `stop` completes, no more requests are relayed, but the responses to the earlier ones still are. `on_sent` is called
    /// when the first requests have been sent.
    pub(super) async fn run(
        &mut self,
        client: &mut Socket<'_>,
        leader: &mut (impl AsyncRead + AsyncWrite + Unpin),
        on_sent: impl FnOnce(),
        stop: impl Future<Output = ()>,
    ) -> io::Result<bool> {
        let (mut from_client, mut to_client) = tokio::io::split(client);
        let (mut from_leader, mut to_leader) = tokio::io::split(leader);

        let note_read = |bytes| self.relayed_bytes.update(|earlier| earlier + bytes as u64);
        let sending = async {
            let sent = tokio::select! {
                sent = relay_requests(&mut from_client, &mut to_leader, &mut self.unsent, on_sent, note_read, self.timer) => sent,
                () = stop => Ok(()),
            };
            // The leader finishes the requests that it has received, and then closes its side.
            match sent.and(to_leader.shutdown().await) {
                Ok(()) => pending().await,
                Err(error) => debug!(%error, "cannot relay a client's requests"),
            }
        };
        tokio::select! {
            is_served = self.responses.relay(&mut from_leader, &mut to_client, &self.relayed_bytes) => is_served,
            () = sending => Ok(false),
        }
    }

    /// Relays the remaining responses, for as long as the leader sends them without pausing for `grace`.
    ///
    /// If the leader hands the connection back, returns its state if that has changed, and all requests that have not been
    /// executed. Otherwise closes the connection.
    pub(super) async fn finish(
        self,
        client: &mut Socket<'_>,
        leader: &mut (impl AsyncRead + AsyncWrite + Unpin),
        grace: Duration,
        is_still_leader: impl Fn() -> bool,
    ) -> io::Result<Option<(Option<ConnectionState>, Output)>> {
        let Relay { timer, unsent, mut responses, .. } = self;

        // The leader has had its time. If it had to wait for the client, its next responses have already arrived.
        let mut remaining_grace = grace / 10;
        loop {
            let may_defer = responses.end != Some(End::Closed);
            client.send(&responses.received.split_to(std::mem::take(&mut responses.ready_len)), may_defer).await?;
            match responses.end {
                Some(End::Marker) => break,
                Some(End::Closed) => return client.shutdown().await.map(|()| None),
                None => {}
            }

            // No requests are relayed, so push messages must not keep the connection open.
            let start = Instant::now();
            match timeout(remaining_grace, responses.receive(leader)).await {
                Ok(Ok(SMALL_BYTES..)) if !is_still_leader() => remaining_grace = grace,
                Ok(Ok(_)) => remaining_grace = remaining_grace.saturating_sub(start.elapsed()),
                Ok(Err(_)) | Err(_) => responses.end = Some(End::Closed),
            }
        }

        let mut returned = Output::default();
        // The requests follow the marker and the byte that identifies a hand-back.
        enqueue(&mut returned, &responses.received[responses.marker.0.len() + 1..]);
        let (mut from_leader, mut to_leader) = tokio::io::split(leader);
        let receiving = async {
            while timeout(grace, read_step(&mut from_leader, &mut returned)).await?? > 0 {
                if responses.charge.reserve(returned.held_bytes() + PIECE_BYTES).await.is_err() {
                    timer.note_closing(Reason::Pipeline, "has a pipeline that is too long to move within memory.max");
                    return Err(io::ErrorKind::OutOfMemory.into());
                }
            }
            Ok(())
        };
        tokio::try_join!(to_leader.shutdown(), receiving)?;

        let state = responses.state.as_deref().map(ConnectionState::decode).transpose()?;
        returned.append(unsent.into());
        Ok(Some((state, returned)))
    }
}

impl<'a> Responses<'a> {
    fn new(marker: &'a Marker, timer: &ConnectionTimer) -> Responses<'a> {
        Responses {
            marker,
            received: BytesMut::new(),
            ready_len: 0,
            served_bytes: None,
            keeps_last_until: None,
            state: None,
            charge: timer.account.charge(),
            end: None,
        }
    }

    /// Reads from the leader once, and returns the number of bytes.
    async fn receive(&mut self, leader: &mut (impl AsyncRead + Unpin)) -> io::Result<usize> {
        let bytes = read_charged(leader, &mut self.received, &mut self.charge).await?;
        self.end = if bytes == 0 { Some(End::Closed) } else { self.take_notices() };
        Ok(bytes)
    }

    /// Removes the complete notices from the received bytes, and finds the end of the responses among the rest.
    fn take_notices(&mut self) -> Option<End> {
        loop {
            let unchecked = &self.received[self.ready_len..];
            let Some(marker_at) = self.marker.find(unchecked) else {
                self.ready_len = self.received.len() - self.marker.incomplete_len(unchecked);
                return None;
            };

            self.ready_len += marker_at;
            let message_at = self.ready_len + self.marker.0.len();
            let (served_bytes, state, len) = match Message::parse(&self.received[message_at..]) {
                Message::Incomplete => return None,
                Message::HandBack => return Some(End::Marker),
                Message::Notice { served_bytes, state, len } => (served_bytes, state, len),
            };
            self.served_bytes = Some(served_bytes);
            if !state.is_empty() {
                self.state = Some(state.to_vec());
            }

            let later_len = self.received.len() - (message_at + len);
            self.received.copy_within(message_at + len.., self.ready_len);
            self.received.truncate(self.ready_len + later_len);
        }
    }

    /// Copies responses until the leader has served all `relayed_bytes`, and then returns `true`. Also stops when the end of the
    /// responses has been received, of which the last can remain.
    async fn relay(
        &mut self,
        leader: &mut (impl AsyncRead + Unpin),
        client: &mut (impl AsyncWrite + Unpin),
        relayed_bytes: &Cell<u64>,
    ) -> io::Result<bool> {
        while self.end.is_none() {
            if self.keeps_last_until.is_some_and(|bytes_max| relayed_bytes.get() <= bytes_max)
                && self.served_bytes == Some(relayed_bytes.get())
                && (self.ready_len > 0 && self.ready_len == self.received.len())
            {
                return Ok(true);
            }

            while self.ready_len > 0 {
                let bytes = client.write(&self.received[..self.ready_len]).await?;
                if bytes == 0 {
                    return Err(io::ErrorKind::WriteZero.into());
                }
                self.received.advance(bytes);
                self.ready_len -= bytes;
            }
            client.flush().await?;
            if self.served_bytes.take() == Some(relayed_bytes.get()) && self.received.is_empty() {
                return Ok(true);
            }

            self.received = BytesMut::from(&self.received[..]);
            self.charge.set(0);
            self.receive(leader).await?;
        }
        Ok(false)
    }
}

/// Copies requests until the client closes its side. If the future is dropped, `unsent` has the bytes that were read but not
/// written.
async fn relay_requests(
    client: &mut (impl AsyncRead + Unpin),
    leader: &mut (impl AsyncWrite + Unpin),
    unsent: &mut BytesMut,
    on_sent: impl FnOnce(),
    on_read: impl Fn(usize),
    timer: &ConnectionTimer,
) -> io::Result<()> {
    leader.write_all_buf(unsent).await?;
    on_sent();

    let mut charge = timer.account.charge();
    loop {
        leader.write_all_buf(unsent).await?;
        *unsent = BytesMut::new();
        charge.set(0);
        leader.flush().await?;

        let bytes = read_charged(client, unsent, &mut charge).await?;
        if bytes == 0 {
            return Ok(());
        }
        on_read(bytes);
        timer.has_progressed(bytes);
    }
}

/// Appends the next bytes of `source` to `buffer`, charges the buffer, and returns the number of bytes. It allocates only after
/// they have arrived, so an idle connection needs no buffer.
async fn read_charged(
    source: &mut (impl AsyncRead + Unpin),
    buffer: &mut BytesMut,
    charge: &mut Charge,
) -> io::Result<usize> {
    poll_fn(|context| {
        let mut space = [MaybeUninit::uninit(); READ_BYTES];
        let mut read = ReadBuf::uninit(&mut space[..READ_BYTES.min(charge.account().turn_bytes())]);
        ready!(Pin::new(&mut *source).poll_read(context, &mut read))?;

        buffer.extend_from_slice(read.filled());
        charge.set(buffer.capacity());
        Poll::Ready(Ok(read.filled().len()))
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::rc::Rc;
    use std::sync::Arc;

    use futures_util::FutureExt as _;
    use kvd_types::Limits;
    use tokio::io::AsyncReadExt as _;

    use super::*;
    use crate::net::timeouts::Timeouts;
    use crate::resp::proxy::hand_back::notice;

    fn new_timer() -> Rc<ConnectionTimer> {
        let clock = Rc::new(Cell::new(Instant::now()));
        Timeouts::new(&Limits::default(), 1, clock, &Arc::default()).begin()
    }

    #[tokio::test]
    async fn a_response_is_charged_until_the_client_has_read_it() {
        let timer = new_timer();
        let marker = Marker::random().unwrap();
        let (mut leader, mut from_leader) = tokio::io::duplex(READ_BYTES);
        let (mut client, mut to_client) = tokio::io::duplex(READ_BYTES / 2);
        let mut responses = Responses::new(&marker, &timer);
        let relayed_bytes = Cell::new(0);
        let mut relaying = pin!(responses.relay(&mut from_leader, &mut to_client, &relayed_bytes));

        leader.write_all(&[b'\n'; READ_BYTES]).await.unwrap();
        assert!(relaying.as_mut().now_or_never().is_none());
        assert_eq!(timer.account.held_bytes(), READ_BYTES);

        client.read_exact(&mut [0; READ_BYTES / 2]).await.unwrap();
        assert!(relaying.as_mut().now_or_never().is_none());
        assert_eq!(timer.account.held_bytes(), 0);
    }

    #[tokio::test]
    async fn marker_is_found_wherever_the_stream_is_split() {
        let timer = new_timer();
        let marker = Marker::random().unwrap();
        // The value ends with the start of the marker.
        let responses = format!("+OK\r\n$20\r\n{}\r\n", &marker.0[..20]);
        let stream = format!("{responses}{}rest", marker.0).into_bytes();

        for split in 0..stream.len() {
            let mut leader = tokio::io::AsyncReadExt::chain(&stream[..split], &stream[split..]);
            let mut relayed = Vec::new();
            let mut rest = Responses::new(&marker, &timer);
            assert!(!rest.relay(&mut leader, &mut relayed, &Cell::new(0)).await.unwrap());
            assert_eq!(rest.end, Some(End::Marker));

            relayed.extend_from_slice(&rest.received[..rest.ready_len]);
            let mut returned = rest.received[rest.ready_len + marker.0.len()..].to_vec();
            leader.read_to_end(&mut returned).await.unwrap();

            assert_eq!(relayed, responses.as_bytes(), "split at {split}");
            assert_eq!(returned, b"rest", "split at {split}");
        }
    }

    #[tokio::test]
    async fn only_the_notice_for_all_requests_ends_the_relay_wherever_the_stream_is_split() {
        let timer = new_timer();
        let marker = Marker::random().unwrap();
        let notices = [notice(&marker.0, 10, b"state"), notice(&marker.0, 20, b"")];
        let stream = [b"+OK\r\n", &notices[0][..], b":1\r\n", &notices[1]].concat();

        for split in 0..stream.len() {
            let mut leader = tokio::io::AsyncReadExt::chain(&stream[..split], &stream[split..]);
            let mut relayed = Vec::new();
            let mut responses = Responses::new(&marker, &timer);

            assert!(responses.relay(&mut leader, &mut relayed, &Cell::new(20)).await.unwrap(), "split at {split}");
            assert_eq!(relayed, b"+OK\r\n:1\r\n", "split at {split}");
            assert_eq!(responses.state.as_deref(), Some(&b"state"[..]), "split at {split}");
        }
    }
}
