//! Lists the records of one file for `kvd dump`, continuing past damage. It changes nothing, and the caller is
//! responsible for locking. Only recovery can decide whether a directory as a whole is usable.

use bytes::Bytes;
use kvd_types::Revision;

use crate::disk::Disk;
use crate::error::Error;
use crate::group::{Commit, Group};
use crate::read::Source;
use crate::record::{ALIGN, Kind, RecordHeader, Salt};
use crate::segment::{self, HEADER_BYTES, Header};
use crate::snapshot::{self, Entry, History, HistoryMetadata, Piece, Pieces, Totals};

/// A byte range of a file and its contents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inspected {
    pub offset: u64,
    pub bytes: u64,
    pub what: PartContents,
}

/// The contents of a byte range of a segment or snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PartContents {
    /// The header of a segment.
    Segment {
        number: u64,
        /// The size of the file in bytes.
        size: u64,
        /// The end of the data that was written and fsynced before the file got its final name.
        filled: u64,
        /// The offset at which the previous segment ends.
        previous_end: u64,
        /// The last revision before this segment.
        base: Revision,
    },
    /// The header of a snapshot.
    Snapshot {
        /// The revision at which the snapshot's scan started (R0).
        begin: Revision,
    },
    /// A group of commits.
    Group {
        /// The offset up to which the segment was durable when this record was written.
        synced: u64,
        /// The wall-clock time in ms since the Unix epoch.
        now_ms: u64,
        batches: Vec<Commit>,
    },
    /// A record that only reports how much of the segment is durable.
    Mark {
        /// The offset up to which the segment was durable when this record was written.
        synced: u64,
        /// The wall-clock time in ms since the Unix epoch.
        now_ms: u64,
        /// The last revision before this record.
        last: Revision,
        /// Whether the record marks a clean shutdown.
        clean: bool,
    },
    /// A cluster member's Raft hard state.
    HardState(Bytes),
    /// The record written at each startup.
    Resume {
        /// The wall-clock time in ms since the Unix epoch.
        now_ms: u64,
        /// The revision after which new commits continue.
        last: Revision,
    },
    /// A snapshot chunk of keys and values.
    Entries(Vec<Entry<'static>>),
    /// A snapshot chunk of keys with their older versions.
    Histories(Vec<History<'static>>),
    /// Pieces of a snapshot's keys that have collections.
    Pieces(Vec<Piece<'static>>),
    /// The revision metadata of a snapshot with history.
    Past(HistoryMetadata),
    /// The last record of a snapshot.
    Trailer {
        /// The revision at which the snapshot ends (R1).
        end: Revision,
        /// The wall-clock time in ms since the Unix epoch.
        now_ms: u64,
        /// The number of keys in the snapshot.
        entries: u64,
        /// The number of batches in the snapshot's tail.
        batches: u64,
    },
    /// Invalid bytes, up to the next valid record or the end of the written data.
    Bad(String),
    /// Preallocated zeros up to the end of the file.
    Unused,
}

/// Calls `visit` for every part of the segment or snapshot `name`, in file order. Whether an invalid part is a torn
/// write or damage follows from the `synced` field of later records; see [`Recovery`](crate::Recovery).
///
/// Fails if the file is unreadable, has no valid header, or has a newer format.
pub fn inspect(disk: &dyn Disk, name: &str, visit: &mut dyn FnMut(Inspected)) -> Result<(), Error> {
    let mut source = Source::open(disk, name)?;
    let (salt, mut offset, what) = if let Some(number) = segment::number_in(name, ".journal") {
        let header = Header::read(source.file(), number)?;
        let Header { number, size, filled, previous_end, base, .. } = header;
        (header.salt(), HEADER_BYTES, PartContents::Segment { number, size, filled, previous_end, base })
    } else if segment::number_in(name, ".snapshot").is_some() {
        let (salt, begin) = snapshot::Header::read(source.file(), name)?.describe();
        (salt, snapshot::HEADER_BYTES, PartContents::Snapshot { begin })
    } else {
        return Err(Error::damaged(name, 0, "the name is not that of a segment or a snapshot"));
    };
    visit(Inspected { offset: 0, bytes: offset, what });

    while offset < source.len() {
        let inspected = part(&mut source, salt, offset)?;
        offset += inspected.bytes;
        visit(inspected);
    }
    Ok(())
}

/// Decodes the part of the file that starts at `offset`.
fn part(source: &mut Source, salt: Salt, offset: u64) -> Result<Inspected, Error> {
    let flaw = match source.record(salt, offset) {
        Ok(Ok((head, body))) => {
            let what = decode(&head, body).unwrap_or_else(PartContents::Bad);
            return Ok(Inspected { offset, bytes: head.record_bytes(), what });
        }
        Ok(Err(flaw)) => flaw.to_owned(),
        Err(Error::Damaged { what, .. }) => what,
        Err(error) => return Err(error),
    };

    let (next, used_end) = source.search(salt, offset, |at, _| at > offset)?;
    Ok(match next {
        Some(next) => Inspected { offset, bytes: next - offset, what: PartContents::Bad(flaw) },
        None if used_end == offset => Inspected { offset, bytes: source.len() - offset, what: PartContents::Unused },
        None => Inspected { offset, bytes: used_end - offset, what: PartContents::Bad(flaw) },
    })
}

fn decode(head: &RecordHeader, body: Bytes) -> Result<PartContents, String> {
    let RecordHeader { synced, now_ms, revision: last, clean, .. } = *head;

    Ok(match head.kind {
        Kind::Group => {
            let mut batches = Vec::new();
            let group = Group::new(&"".into(), 0, head, Revision(0)..=Revision(u64::MAX), body);
            let decoded = group.commits(&mut |commit| {
                batches.push(commit);
                Ok(())
            });
            decoded.map_err(describe)?;
            PartContents::Group { synced, now_ms, batches }
        }
        Kind::Mark => PartContents::Mark { synced, now_ms, last, clean },
        Kind::HardState => PartContents::HardState(body),
        Kind::Resume => PartContents::Resume { now_ms, last },
        Kind::Entries => {
            let entries = snapshot::decode_entries(&body, head.count).map(|entry| entry.map(Entry::into_owned));
            PartContents::Entries(entries.collect::<Result<_, _>>()?)
        }
        Kind::Histories => PartContents::Histories(snapshot::decode_histories(&body, head.count)?),
        Kind::Pieces => {
            let record = Pieces { file: "".into(), offset: 0, keys: head.count, body };
            let mut pieces = Vec::new();
            let decoded = record.each(&mut |piece| {
                pieces.push(piece.into_owned());
                Ok(())
            });
            decoded.map_err(describe)?;
            PartContents::Pieces(pieces)
        }
        Kind::Past => PartContents::Past(HistoryMetadata::parse(&body, head.count)?),
        Kind::Trailer => {
            let Totals { entries, batches } = Totals::parse(&body).ok_or("the trailer has the wrong length")?;
            PartContents::Trailer { end: last, now_ms, entries, batches }
        }
    })
}

fn describe(error: Error) -> String {
    match error {
        Error::Damaged { what, .. } => what,
        other => other.to_string(),
    }
}

const _: () = assert!(HEADER_BYTES.is_multiple_of(ALIGN) && snapshot::HEADER_BYTES.is_multiple_of(ALIGN));
