//! Copies the bytes of a proxied connection in both directions.

use std::future::{pending, poll_fn};
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Poll, ready};

use bytes::BytesMut;
use kvd_store::Charge;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tracing::debug;

use super::hand_back::Marker;
use crate::net::timeouts::ConnectionTimer;

/// The most that one read returns, in bytes.
const READ_BYTES: usize = 8 << 10;

/// Relays `unsent` and the client's later requests to the leader, and its responses to the client. Once `stop` completes, no
/// more requests are relayed, but the responses to the earlier ones still are. `on_sent` is called when `unsent` has been sent.
///
/// Returns `None` when the leader closes the connection. If the leader hands the connection back, returns the bytes that
/// follow the marker, and then the requests that have not been sent.
pub(super) async fn relay(
    client: &mut (impl AsyncRead + AsyncWrite + Unpin),
    leader: &mut (impl AsyncRead + AsyncWrite + Unpin),
    (marker, timer): (&Marker, &ConnectionTimer),
    (mut unsent, on_sent): (BytesMut, impl FnOnce()),
    stop: impl Future<Output = ()>,
) -> io::Result<Option<Vec<u8>>> {
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_leader, mut to_leader) = tokio::io::split(leader);

    let sending = async {
        let sent = tokio::select! {
            sent = relay_requests(&mut from_client, &mut to_leader, &mut unsent, on_sent, timer) => sent,
            () = stop => Ok(()),
        };
        // The leader finishes the requests that it has received, and then closes its side.
        if let Err(error) = sent.and(to_leader.shutdown().await) {
            debug!(%error, "cannot relay a client's requests");
        }
        pending().await
    };
    let returned = tokio::select! {
        returned = relay_responses(&mut from_leader, &mut to_client, marker, timer) => returned?,
        never = sending => never,
    };

    let Some(mut returned) = returned else {
        to_client.shutdown().await?;
        return Ok(None);
    };
    tokio::try_join!(to_leader.shutdown(), from_leader.read_to_end(&mut returned))?;
    returned.extend_from_slice(&unsent);
    Ok(Some(returned))
}

/// Copies requests until the client closes its side. If the future is dropped, `unsent` has the bytes that were read but not
/// written.
async fn relay_requests(
    client: &mut (impl AsyncRead + Unpin),
    leader: &mut (impl AsyncWrite + Unpin),
    unsent: &mut BytesMut,
    on_sent: impl FnOnce(),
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

        if read_charged(client, unsent, &mut charge).await? == 0 {
            return Ok(());
        }
    }
}

/// Copies responses until the leader closes its side or sends the marker. Returns the bytes that were read after the marker.
async fn relay_responses(
    leader: &mut (impl AsyncRead + Unpin),
    client: &mut (impl AsyncWrite + Unpin),
    marker: &Marker,
    timer: &ConnectionTimer,
) -> io::Result<Option<Vec<u8>>> {
    let mut received = BytesMut::new();
    let mut charge = timer.account.charge();
    loop {
        if read_charged(leader, &mut received, &mut charge).await? == 0 {
            return Ok(None);
        }

        let marker_at = marker.find(&received);
        let response_len = marker_at.unwrap_or_else(|| received.len() - marker.incomplete_len(&received));

        timer.reading_is_due();
        client.write_all(&received[..response_len]).await?;
        client.flush().await?;
        timer.has_moved(response_len);
        timer.request_begins();

        received = BytesMut::from(&received[response_len..]);
        charge.set(0);

        if marker_at.is_some() {
            return Ok(Some(received[marker.0.len()..].to_vec()));
        }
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
    use std::cell::Cell;
    use std::pin::pin;
    use std::rc::Rc;
    use std::sync::Arc;

    use futures_util::FutureExt as _;
    use kvd_types::Limits;
    use tokio::time::Instant;

    use super::*;
    use crate::net::timeouts::Timeouts;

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
        let mut relaying = pin!(relay_responses(&mut from_leader, &mut to_client, &marker, &timer));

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
            let mut returned = relay_responses(&mut leader, &mut relayed, &marker, &timer).await.unwrap().unwrap();
            leader.read_to_end(&mut returned).await.unwrap();

            assert_eq!(relayed, responses.as_bytes(), "split at {split}");
            assert_eq!(returned, b"rest", "split at {split}");
        }
    }
}
