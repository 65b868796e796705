//! Copies the bytes of a proxied connection in both directions.

use std::future::pending;
use std::io;

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tracing::debug;

use super::hand_back::Marker;

/// The buffer space reserved for each read, in bytes.
const READ_BYTES: usize = 8 << 10;

/// Relays `unsent` and the client's later requests to the leader, and its responses to the client. Once `stop` completes, no
/// more requests are relayed, but the responses to the earlier ones still are. `on_sent` is called when `unsent` has been sent.
///
/// Returns `None` when the leader closes the connection. If the leader hands the connection back, returns the bytes that
/// follow the marker, and then the requests that have not been sent.
pub(super) async fn relay(
    client: &mut (impl AsyncRead + AsyncWrite + Unpin),
    leader: &mut (impl AsyncRead + AsyncWrite + Unpin),
    marker: &Marker,
    (mut unsent, on_sent): (BytesMut, impl FnOnce()),
    stop: impl Future<Output = ()>,
) -> io::Result<Option<Vec<u8>>> {
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_leader, mut to_leader) = tokio::io::split(leader);

    let sending = async {
        let sent = tokio::select! {
            sent = relay_requests(&mut from_client, &mut to_leader, &mut unsent, on_sent) => sent,
            () = stop => Ok(()),
        };
        // The leader finishes the requests that it has received, and then closes its side.
        if let Err(error) = sent.and(to_leader.shutdown().await) {
            debug!(%error, "cannot relay a client's requests");
        }
        pending().await
    };
    let returned = tokio::select! {
        returned = relay_responses(&mut from_leader, &mut to_client, marker) => returned?,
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
) -> io::Result<()> {
    // The first request can be large, and an idle connection must not keep its memory.
    leader.write_all_buf(unsent).await?;
    *unsent = BytesMut::new();
    on_sent();

    loop {
        leader.write_all_buf(unsent).await?;
        leader.flush().await?;

        unsent.reserve(READ_BYTES);
        if client.read_buf(unsent).await? == 0 {
            return Ok(());
        }
    }
}

/// Copies responses until the leader closes its side or sends the marker. Returns the bytes that were read after the marker.
async fn relay_responses(
    leader: &mut (impl AsyncRead + Unpin),
    client: &mut (impl AsyncWrite + Unpin),
    marker: &Marker,
) -> io::Result<Option<Vec<u8>>> {
    let mut received = BytesMut::with_capacity(READ_BYTES);
    loop {
        received.reserve(READ_BYTES - received.len());
        if leader.read_buf(&mut received).await? == 0 {
            return Ok(None);
        }

        let marker_at = marker.find(&received);
        let response_len = marker_at.unwrap_or_else(|| received.len() - marker.incomplete_len(&received));
        client.write_all(&received[..response_len]).await?;
        client.flush().await?;
        received.advance(response_len);

        if marker_at.is_some() {
            return Ok(Some(received[marker.0.len()..].to_vec()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn marker_is_found_wherever_the_stream_is_split() {
        let marker = Marker::random().unwrap();
        // The value ends with the start of the marker.
        let responses = format!("+OK\r\n$20\r\n{}\r\n", &marker.0[..20]);
        let stream = format!("{responses}{}rest", marker.0).into_bytes();

        for split in 0..stream.len() {
            let mut leader = tokio::io::AsyncReadExt::chain(&stream[..split], &stream[split..]);
            let mut relayed = Vec::new();
            let mut returned = relay_responses(&mut leader, &mut relayed, &marker).await.unwrap().unwrap();
            leader.read_to_end(&mut returned).await.unwrap();

            assert_eq!(relayed, responses.as_bytes(), "split at {split}");
            assert_eq!(returned, b"rest", "split at {split}");
        }
    }
}
