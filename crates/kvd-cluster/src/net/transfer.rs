//! Transfers a snapshot in parts, to a follower that is far behind or to a member that joins. The receiver pulls the parts.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kvd_journal::{IncomingSnapshot, Snapshot, Snapshots};

use crate::net::peers::{Kind, Peers};
use crate::protocol::control::{ClusterMetadata, LogPosition, Peer, WireVote};
use crate::protocol::wire::{FilePart, Part, PeerRequest, ResponseBody};
use crate::runtime::offload::offload;

/// The size of the first part of a snapshot transfer.
const PART_BYTES_MIN: u64 = 256 << 10;

/// Parts grow up to this size on a link with a long round trip.
const PART_BYTES_MAX: u64 = 8 << 20;

const PART_TIMEOUT: Duration = Duration::from_secs(30);

/// The time that a follower may need to restart with a snapshot, in addition to loading it.
const RESTART_TIMEOUT: Duration = Duration::from_secs(30);

/// Requests the first part of a member's newest snapshot.
pub(crate) async fn first_part(peers: &Peers, from: (u64, &Peer)) -> io::Result<FilePart> {
    request(peers, from, Part { index: 0, offset: 0, bytes: None }).await
}

/// Downloads the rest of the snapshot that starts with `first` into a temporary file. `after_part` is called between
/// parts. Fails if the member stops responding or the disk is full.
pub(crate) async fn download(
    peers: &Peers,
    from: (u64, &Peer),
    first: FilePart,
    snapshots: &Snapshots,
    after_part: impl Fn(),
) -> io::Result<IncomingSnapshot> {
    let mut incoming = offload(|| snapshots.receive()).map_err(io::Error::other)?;
    let mut part = first;
    let mut offset = 0;
    let mut size = PART_BYTES_MIN;
    loop {
        offload(|| incoming.write(&part.bytes)).map_err(io::Error::other)?;
        offset += part.bytes.len() as u64;
        if offset >= part.file_bytes {
            return Ok(incoming);
        }

        after_part();
        let next = Part { index: part.at.index, offset, bytes: Some(size) };
        let started = Instant::now();
        part = loop {
            match request(peers, from, next).await {
                // Retry after a broken connection, to keep the parts that have already arrived.
                Err(error) if error.kind() != io::ErrorKind::Other && started.elapsed() < PART_TIMEOUT / 3 => {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                part => break part?,
            }
        };
        size = next_size(size, started.elapsed());
    }
}

/// Adapts the part size to the duration of the last request. Small parts disturb clients least, but each costs a round
/// trip.
fn next_size(size: u64, took: Duration) -> u64 {
    let next = match took.as_millis() {
        ..10 | 2_000.. => size / 2,
        20..1_000 => size * 2,
        _ => size,
    };
    next.clamp(PART_BYTES_MIN, PART_BYTES_MAX)
}

async fn request(peers: &Peers, from: (u64, &Peer), part: Part) -> io::Result<FilePart> {
    match peers.request(from, Kind::Snapshot, &PeerRequest::Part(part), PART_TIMEOUT).await? {
        ResponseBody::Part(part) => Ok(part),
        other => Err(other.into_error()),
    }
}

#[derive(Default)]
pub(crate) struct Download {
    /// The vote of the last leader that requested the running download, if any. The snapshot is also valid for any
    /// later leader.
    pub(crate) leader: Option<WireVote>,
    /// When and why the last download failed. Cleared when the member accepts entries again.
    pub(crate) failure: Option<(Instant, String)>,
}

/// The snapshots that other members are downloading, by their last index. Each file stays open, so a newer snapshot does not
/// interrupt its transfer.
#[derive(Default)]
pub(crate) struct Uploads(Mutex<BTreeMap<u64, Upload>>);

struct Upload {
    snapshot: Arc<Snapshot>,
    started: Instant,
    /// The deadline until which the receiver may still request more parts of the snapshot, or the log entries after it.
    needed_until: Instant,
}

impl Uploads {
    /// Reads the snapshot part that another member requests. Fails if the snapshot is gone or unreadable.
    pub(crate) fn part(&self, snapshots: &Snapshots, Part { index, offset, bytes }: Part) -> io::Result<FilePart> {
        let open = self.uploads().get(&index).map(|upload| Arc::clone(&upload.snapshot));
        let snapshot = match open {
            Some(snapshot) => snapshot,
            None => {
                let newest = snapshots.newest().map_err(io::Error::other)?;
                let snapshot = newest.filter(|newest| index == 0 || newest.revision().0 == index);
                Arc::new(snapshot.ok_or_else(|| io::Error::other("a newer snapshot has replaced the requested one"))?)
            }
        };

        let shared = snapshot.shared().ok_or_else(|| io::Error::other("the snapshot does not belong to a cluster"))?;
        let ClusterMetadata { term, term_ends, .. } = ClusterMetadata::from_bytes(&shared.note)?;
        let at = LogPosition { term, index: snapshot.revision().0 };

        let file_bytes = snapshot.file_bytes().map_err(io::Error::other)?;
        let size = bytes.unwrap_or(PART_BYTES_MIN).min(PART_BYTES_MAX);
        let mut bytes = vec![0; file_bytes.saturating_sub(offset).min(size) as usize];
        snapshot.read_file(offset, &mut bytes).map_err(io::Error::other)?;

        let now = Instant::now();
        let mut uploads = self.uploads();
        let upload = uploads.entry(at.index).or_insert(Upload { snapshot, started: now, needed_until: now });
        if offset == 0 {
            upload.started = now;
        }

        // After the last part, allow extra time, because verifying and loading a snapshot take longer than transferring
        // it over a fast link.
        let is_last = offset + size >= file_bytes;
        upload.needed_until = now + if is_last { 3 * (now - upload.started) } else { PART_TIMEOUT };
        Ok(FilePart { at, file_bytes, bytes, term_ends: if offset == 0 { term_ends } else { None } })
    }

    /// Returns the index of the oldest snapshot that a receiver still depends on. On the leader, `matched` is the last entry
    /// that all members have confirmed.
    pub(crate) fn oldest(&self, matched: Option<u64>) -> Option<u64> {
        let is_needed = |index: u64, upload: &Upload| {
            Instant::now() < upload.needed_until || matched.is_some_and(|matched| matched < index)
        };
        self.uploads().iter().find(|(index, upload)| is_needed(**index, upload)).map(|(index, _)| *index)
    }

    pub(crate) fn close_finished(&self) {
        self.uploads().retain(|_, upload| Instant::now() < upload.needed_until + RESTART_TIMEOUT);
    }

    /// Closes the snapshots before `index`, because a removed file uses disk space for as long as it is open.
    pub(crate) fn cancel_before(&self, index: u64) {
        self.uploads().retain(|snapshot, _| *snapshot >= index);
    }

    fn uploads(&self) -> MutexGuard<'_, BTreeMap<u64, Upload>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
