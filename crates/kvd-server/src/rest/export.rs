//! Streams the export of one engine to its client, only as fast as the client reads.

use std::pin::pin;

use kvd_engine::Buffers;
use kvd_store::{Chunk, blocking, counted_bytes};
use tokio::time::{Instant, interval_at};

use super::channel_body::Writer;
use crate::net::timeouts::DISCONNECT_CHECK_PERIOD;

/// The number of bytes held back while the next chunk is built. They are sent one at a time to detect a disconnected
/// client, which only a write reveals.
const PROBE_BYTES: usize = 64;

/// The maximum frame size, about the size of a socket buffer.
const FRAME_BYTES_MAX: usize = 256 << 10;

/// Sends `chunk` and all that follow it. A chunk is built once the previous one has been sent.
pub(super) async fn run(mut chunk: Chunk, buffers: Buffers, writer: Writer) {
    loop {
        let mut text = counted_bytes(chunk.text, &buffers);
        while text.len() > PROBE_BYTES {
            writer.send(text.split_to((text.len() - PROBE_BYTES).min(FRAME_BYTES_MAX))).await;
        }

        let Some(exporter) = chunk.rest else { return writer.send(text).await };
        let mut building = pin!(blocking::run(move |awaited| exporter.next_chunk(&awaited)));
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
        chunk = match built.and_then(|built| Ok(built?)) {
            Ok(chunk) => chunk,
            Err(error) => return writer.abort(error).await,
        };
    }
}
