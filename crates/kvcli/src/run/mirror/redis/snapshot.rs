//! Receives the source's snapshot into a temporary file, which another thread reads while the file grows. The source buffers all
//! changes until it has sent the snapshot, so the transfer must not wait for the target.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::watch;

use super::connection::Incoming;
use super::damaged;
use super::reader::number;
use crate::run::mirror::Stopped;
use crate::run::mirror::spool::file_error;

const MARK_BYTES: usize = 40;

/// How the end of a snapshot is recognised.
enum Framing {
    /// The number of bytes, after `$`.
    Length(u64),
    /// The mark after `$EOF:`, which is repeated at the end.
    Mark(Bytes),
}

#[derive(Clone, Copy, Default)]
struct Progress {
    written_bytes: u64,
    is_complete: bool,
}

pub(super) struct SnapshotWriter {
    framing: Framing,
    file: Arc<File>,
    progress: watch::Sender<Progress>,
}

/// Blocks until the next bytes have arrived, so it must not be read on the mirror's main thread.
pub(super) struct SnapshotReader {
    file: Arc<File>,
    read_bytes: u64,
    progress: watch::Receiver<Progress>,
    runtime: tokio::runtime::Handle,
}

/// Shows whether a transfer has ended early.
pub(super) struct Transfer(watch::Receiver<Progress>);

/// Waits for the line that precedes the snapshot.
pub(super) async fn begin(incoming: &mut Incoming) -> Result<(SnapshotWriter, SnapshotReader), Stopped> {
    incoming.skip_newlines().await?;
    let (kind, text) = incoming.line().await?;
    let framing = match text.strip_prefix(b"EOF:") {
        _ if kind != b'$' => None,
        Some(mark) => (mark.len() == MARK_BYTES).then(|| Framing::Mark(Bytes::copy_from_slice(mark))),
        None => number(&text).map(Framing::Length),
    };
    let framing = framing.ok_or_else(|| damaged("expected the length or the end mark of a snapshot"))?;

    let file = Arc::new(tempfile::tempfile().map_err(file_error)?);
    let (sender, receiver) = watch::channel(Progress::default());
    let writer = SnapshotWriter { framing, file: Arc::clone(&file), progress: sender };
    Ok((writer, SnapshotReader { file, read_bytes: 0, progress: receiver, runtime: tokio::runtime::Handle::current() }))
}

impl SnapshotWriter {
    /// Receives the whole snapshot. An end mark is written too, because the RDB decoder allows it after the checksum.
    pub(super) async fn receive(self, incoming: &mut Incoming) -> Result<(), Stopped> {
        let mut written_bytes = 0;
        let mut tail = Vec::new();
        loop {
            let bytes_max = match &self.framing {
                Framing::Length(length) => usize::try_from(length - written_bytes).unwrap_or(usize::MAX),
                // The source sends nothing after the mark until it gets an acknowledgement.
                Framing::Mark(mark) if tail == *mark => 0,
                Framing::Mark(_) => usize::MAX,
            };
            self.progress.send_replace(Progress { written_bytes, is_complete: bytes_max == 0 });
            if bytes_max == 0 {
                return Ok(());
            }

            let chunk = incoming.chunk(bytes_max).await?;
            self.file.write_all_at(&chunk, written_bytes).map_err(file_error)?;
            written_bytes += chunk.len() as u64;

            tail.extend_from_slice(&chunk[chunk.len().saturating_sub(MARK_BYTES)..]);
            tail.drain(..tail.len().saturating_sub(MARK_BYTES));
            // The import runs on the same thread.
            tokio::task::yield_now().await;
        }
    }
}

impl SnapshotReader {
    pub(super) fn transfer(&self) -> Transfer {
        Transfer(self.progress.clone())
    }
}

impl Transfer {
    pub(super) fn was_interrupted(&self) -> bool {
        self.0.has_changed().is_err() && !self.0.borrow().is_complete
    }
}

impl Read for SnapshotReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read_bytes = self.read_bytes;
        let waiting = self.progress.wait_for(|progress| progress.is_complete || progress.written_bytes > read_bytes);
        let progress = *self.runtime.block_on(waiting).map_err(|_| io::Error::other("the transfer was interrupted"))?;

        let length = (progress.written_bytes - read_bytes).min(into.len() as u64) as usize;
        self.file.read_exact_at(&mut into[..length], read_bytes)?;
        self.read_bytes += length as u64;
        Ok(length)
    }
}
