//! A snapshot from another member, part by part: for one that is far behind, and for one that joins.

use std::io;
use std::time::Duration;

use kvd_journal::{Arriving, Snapshots};

use crate::note::{At, Known, Peer};
use crate::peers::{Kind, Peers};
use crate::wire::{Answered, FilePart, Part, Question};

/// Bytes that are sent at once.
const PART_BYTES: u64 = 256 << 10;

/// How long they may take.
const PART_TIMEOUT: Duration = Duration::from_secs(10);

/// Gets a member's newest snapshot. Returns it without its name, with the entry at its end. `after_part` is called between parts.
///
/// # Errors
/// The member was not reached, or there is no room.
pub(crate) async fn fetch(
    peers: &Peers,
    from: (u64, &Peer),
    snapshots: &Snapshots,
    after_part: impl Fn(),
) -> io::Result<(Arriving, At)> {
    let mut arriving = snapshots.receive().map_err(io::Error::other)?;
    let mut next = Part { index: 0, offset: 0 };
    loop {
        let asked = peers.ask(from, Kind::Snapshot, &Question::Part(next), PART_TIMEOUT).await?;
        let FilePart { at, file_bytes, bytes } = match asked {
            Answered::Part(part) => part,
            other => return Err(other.refused()),
        };
        arriving.write(&bytes).map_err(io::Error::other)?;
        next = Part { index: at.index, offset: next.offset + bytes.len() as u64 };
        if next.offset >= file_bytes {
            return Ok((arriving, at));
        }
        after_part();
    }
}

/// The part that another member asks for.
///
/// # Errors
/// A newer snapshot has taken its place, or it can't be read.
pub(crate) fn part(snapshots: &Snapshots, Part { index, offset }: Part) -> io::Result<FilePart> {
    let newest = snapshots.newest().map_err(io::Error::other)?;
    let snapshot = newest.filter(|newest| index == 0 || newest.revision().0 == index);
    let snapshot = snapshot.ok_or_else(|| io::Error::other("a newer snapshot has taken its place: begin again"))?;
    let shared = snapshot.shared().ok_or_else(|| io::Error::other("the snapshot is no member's"))?;
    let known = Known::from_bytes(&shared.note)?;
    let file_bytes = snapshot.file_bytes().map_err(io::Error::other)?;
    let mut bytes = vec![0; file_bytes.saturating_sub(offset).min(PART_BYTES) as usize];
    snapshot.read_file(offset, &mut bytes).map_err(io::Error::other)?;
    Ok(FilePart { at: At { term: known.term, index: snapshot.revision().0 }, file_bytes, bytes })
}
