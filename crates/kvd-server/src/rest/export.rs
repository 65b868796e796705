//! Streams the export of one engine to its client, only as fast as the client reads.

use std::pin::pin;

use bytes::Bytes;
use kvd_store::{Charge, Chunk};
use tokio::time::{Instant, interval_at};

use super::channel_body::Writer;
use crate::net::timeouts::DISCONNECT_CHECK_PERIOD;

/// The number of bytes held back while the next chunk is built. They are sent one at a time to detect a disconnected
/// client, which only a write reveals.
const PROBE_BYTES: usize = 64;

/// The maximum frame size, about the size of a socket buffer.
const FRAME_BYTES_MAX: usize = 256 << 10;

/// Sends `chunk` and all that follow it. A chunk is built once the previous one has been sent.
pub(super) async fn run((mut chunk, mut charge): (Chunk, Charge), writer: Writer) {
    loop {
        let kept_bytes = charge.bytes().saturating_sub(chunk.text.len());
        let mut text = writer.account.track(chunk.text.into());
        charge.set(kept_bytes);

        while text.len() > PROBE_BYTES {
            writer.send(text.split_to((text.len() - PROBE_BYTES).min(FRAME_BYTES_MAX))).await;
        }

        // The remaining bytes must not keep the whole chunk.
        text = Bytes::copy_from_slice(&text);
        let Some(exporter) = chunk.rest else { return writer.send(text).await };
        let mut building = pin!(exporter.next_chunk_for(&writer.account));
        let mut probes = interval_at(Instant::now() + DISCONNECT_CHECK_PERIOD, DISCONNECT_CHECK_PERIOD);
        let built = loop {
            tokio::select! {
                biased;
                () = writer.disconnected() => return,
                built = &mut building => break built,
                _ = probes.tick(), if text.len() > 1 => writer.send(text.split_to(1)).await,
            }
        };

        writer.send(text).await;
        (chunk, charge) = match built {
            Ok(built) => built,
            Err(error) => return writer.abort(error).await,
        };
    }
}
