//! Serves the other end of a connection of a [`PeerPool`](crate::PeerPool).

use std::io;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};

use crate::net::frame::{receive, send};
use crate::net::link::Incoming;
use crate::net::peers::APPENDS_MAX;

/// Serves another member's requests until the connection fails. It passes them to `handle` in order, and reads further requests
/// while earlier ones wait, for example for an fsync. If the other side closes the connection, the requests in progress still
/// finish, up to the first response that cannot be sent.
pub fn serve_peer(
    stream: Incoming,
    handle: &(dyn Fn(Bytes) -> BoxFuture<'static, Bytes> + Sync),
) -> BoxFuture<'_, io::Result<()>> {
    let (reader, mut writer) = tokio::io::split(stream);
    let requests = stream::try_unfold(reader, |mut reader| async move {
        let request = receive(&mut reader, u32::MAX).await?;
        io::Result::Ok(Some((request, reader)))
    });

    let responses = requests.map_ok(handle).map(|handling| async move { io::Result::Ok(handling?.await) });
    let mut responses = responses.buffered(APPENDS_MAX).boxed();
    Box::pin(async move {
        while let Some(response) = responses.try_next().await? {
            send(&mut writer, &response).await?;
        }
        Ok(())
    })
}
