//! Copies the intact data of a damaged directory to a new one: the newest intact snapshot, and the commits after it up
//! to the first damaged one. Files are validated as at startup, and the old directory is not modified.

mod member;

use std::io::IoSlice;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use kvd_types::Revision;

pub use self::member::{create_store, is_member, read_member};
use crate::disk::{Disk, DiskLock};
use crate::error::Error;
use crate::new_segment::{NewSegment, SegmentPosition};
use crate::read::{self, Source};
use crate::record::{ALIGN, HEAD_BYTES, Kind, RecordHeader};
use crate::recover::{lock, lock_shared, one_store};
use crate::segment::{self, HEADER_BYTES, Header};
use crate::snapshot::{self, Snapshot, Snapshots};

/// The chunk size for copying a file.
const COPIED_BYTES: u64 = 1 << 20;

/// The result of a salvage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Salvaged {
    /// The last revision that was saved.
    pub last: Revision,
    /// Whether later commits may have been lost.
    pub is_cut: bool,
    /// The damaged files, each with a description.
    pub damaged: Vec<(String, String)>,
}

/// Copies the intact data from `from` to the empty directory `to`, which is emptied again after an error. The new store
/// never reuses a revision that the damaged store may have assigned.
///
/// Fails if nothing usable is intact, a directory is in use, `from` belongs to a cluster member or mixes two stores, or
/// an I/O error occurs.
pub fn salvage(from: &dyn Disk, to: Arc<dyn Disk>, entropy: u64) -> Result<Salvaged, Error> {
    let _source_lock = lock_shared(from)?;
    let target_lock = lock(&*to)?;
    or_empty(&*to, save(from, &to, target_lock, entropy))
}

/// Empties the new directory if saving has failed.
fn or_empty<T>(to: &dyn Disk, saved: Result<T, Error>) -> Result<T, Error> {
    if saved.is_err() {
        for name in to.list().map_err(Error::io("list", &to.location()))? {
            to.remove(&name).map_err(Error::io("remove", &name))?;
        }
    }
    saved
}

fn save(from: &dyn Disk, to: &Arc<dyn Disk>, lock: Arc<dyn DiskLock>, entropy: u64) -> Result<Salvaged, Error> {
    let names = from.list().map_err(Error::io("list", &from.location()))?;
    let mut damaged = Vec::new();
    let snapshot = newest_intact(from, &names, &mut damaged)?;
    let start = snapshot.as_ref().map_or(Revision(0), Snapshot::revision);
    let headers = headers(from, &names, &mut damaged)?;
    one_store(&from.location(), &headers, snapshot.as_ref())?;

    let chain = chain(&headers, start);
    let Some(epoch) = snapshot.as_ref().map(Snapshot::epoch).or(chain.first().map(|header| header.epoch)) else {
        return Err(Error::NothingIntact { location: from.location() });
    };
    let format = headers.iter().map(|header| header.format).max().unwrap_or(crate::FORMAT_PLAIN);
    if format >= crate::FORMAT_REPLICATED {
        return Err(Error::Replicated { location: from.location() });
    }

    if let Some(snapshot) = &snapshot {
        copy(from, &**to, snapshot.name())?;
    }

    let size = HEADER_BYTES + chain.iter().map(|header| header.size).sum::<u64>() + HEAD_BYTES as u64;
    let position = SegmentPosition {
        epoch,
        number: 1,
        previous_end: 0,
        base: start,
        entropy,
        format,
        is_shared: false,
        hard_state: None,
    };
    let mut target = Target { draft: NewSegment::new(&**to, position, size)?, start, has_begun: false, now_ms: 0 };
    target.now_ms = snapshot.as_ref().map_or(0, Snapshot::now_ms);

    let mut take = |_: &Header, _, head: &RecordHeader, body: Bytes, (before, _)| target.take(head, &body, before);
    let (last, is_cut) = journal(from, chain, start, &mut take, &mut damaged)?;
    if last == Revision(0) && !damaged.is_empty() {
        return Err(Error::NothingIntact { location: from.location() });
    }

    // Each restart after a crash made revisions jump, and the damage hides how many restarts there were. Allow for
    // 65,536.
    let last_assigned = headers.iter().map(|header| header.base).fold(last, Revision::max);
    let next = Revision(last_assigned.0 + (crate::REVISION_JUMP << 16));
    let Target { mut draft, now_ms, .. } = target;
    draft.fill(RecordHeader::bare(Kind::Resume, 0, next, now_ms), &[])?;
    draft.finish(&Snapshots::new(Arc::clone(to), lock, epoch, entropy, None, last))?;

    Ok(Salvaged { last, is_cut: is_cut || last_assigned > last, damaged })
}

/// Returns the segments needed to replay the journal after the snapshot at revision `start`.
fn chain(headers: &[Header], start: Revision) -> &[Header] {
    headers.iter().rposition(|header| header.base <= start).map_or(&[], |first| &headers[first..])
}

/// A callback that receives each record with its segment and offset. The last argument holds the last revision before
/// the record, and the segment's last revision that no later segment has superseded.
type Take<'a> = dyn FnMut(&Header, u64, &RecordHeader, Bytes, (Revision, Revision)) -> Result<(), Error> + 'a;

/// The new journal, which is a single segment with the commits after the snapshot.
struct Target<'a> {
    draft: NewSegment<'a>,
    /// The snapshot's revision.
    start: Revision,
    has_begun: bool,
    now_ms: u64,
}

impl Target<'_> {
    /// Copies a record unless the snapshot covers it. `last` is the last revision before the record.
    fn take(&mut self, head: &RecordHeader, body: &[u8], last: Revision) -> Result<(), Error> {
        self.now_ms = head.now_ms;
        let newest = head.revision.0 + u64::from(head.count.saturating_sub(1));
        if newest <= self.start.0 || !matches!(head.kind, Kind::Group | Kind::Resume) {
            return Ok(());
        }

        if !std::mem::replace(&mut self.has_begun, true) {
            self.draft.set_base(last.min(self.start));
        }
        self.draft.fill(*head, body)
    }
}

/// Reads the journal up to the first damaged commit that the snapshot does not cover. Returns the last revision, and
/// whether later ones may have been lost.
fn journal(
    disk: &dyn Disk,
    chain: &[Header],
    start: Revision,
    take: &mut Take<'_>,
    damaged: &mut Vec<(String, String)>,
) -> Result<(Revision, bool), Error> {
    let mut last = chain.first().map_or(start, |header| header.base);
    let mut is_cut = false;

    for ((index, header), last_valid) in chain.iter().enumerate().zip(read::valid_through(chain.iter())) {
        if header.base > last_valid {
            continue;
        }

        let next = chain.get(index + 1);
        let until = next.filter(|next| next.number == header.number + 1).map(|next| next.previous_end);
        let mut source = Source::open(disk, &header.name())?;
        let mut at = HEADER_BYTES;
        let mut cut_bytes = 0;

        loop {
            let mut before = last;
            let read = read::segment(&mut source, header, at, until, &mut last, &mut |offset, head, body| {
                take(header, offset, head, body, (before, last_valid))?;
                before = before.max(Revision(head.revision.0 + u64::from(head.count.saturating_sub(1))));
                Ok(ControlFlow::Continue(()))
            });
            let checked = read.and_then(|end| {
                cut_bytes = end.cut_bytes;
                if until.is_none() { header.check_end(source.len()) } else { Ok(()) }
            });

            let Err(Error::Damaged { file, offset, what }) = checked else {
                checked?;
                break;
            };
            damaged.push((file, format!("at byte {offset}: {what}")));
            if last >= last_valid {
                // The damage affects only entries that a later segment has superseded.
                break;
            }

            // Look for a later group that continues without a gap from the last revision read or from the snapshot.
            let continues = |at, head: &RecordHeader| {
                until.is_none_or(|until| at < until)
                    && head.kind == Kind::Group
                    && (last.0 + 1..=last.max(start).0 + 1).contains(&head.revision.0)
            };
            let Some(found) = source.search(header.salt(), offset + ALIGN, continues)?.0 else {
                return Ok((last.max(start), true));
            };
            let head = source.head(header.salt(), found)?.expect("the search found a header here");
            at = found;
            last = Revision(head.revision.0 - 1);
        }

        last = last.min(last_valid);
        match next {
            // Even a tail that startup would discard as torn may have been acknowledged and damaged later.
            None => is_cut = cut_bytes > 0,
            Some(next) if until.is_none() || next.base.min(last_valid) != last => {
                let missing = segment::name(next.number - 1);
                if until.is_some() {
                    let what =
                        format!("it starts after revision {}, but the previous segment ends at {last}", next.base);
                    damaged.push((next.name(), what));
                } else if damaged.iter().all(|(file, _)| *file != missing) {
                    damaged.push((missing, format!("some of the revisions up to {} are missing", next.base)));
                }
                return Ok((last.max(start), true));
            }
            _ => {}
        }
    }

    // The log of a member may end before a snapshot that it has received.
    let is_behind = chain.last().is_none_or(|newest| last < start && newest.format < crate::FORMAT_REPLICATED);
    if is_behind {
        damaged.push(("the journal".to_owned(), format!("it does not reach the snapshot of revision {start}")));
    }
    Ok((last.max(start), is_behind || is_cut))
}

fn newest_intact(
    disk: &dyn Disk,
    names: &[String],
    damaged: &mut Vec<(String, String)>,
) -> Result<Option<Snapshot>, Error> {
    for revision in snapshot::revisions(names).into_iter().rev() {
        match Snapshot::open(disk, revision).and_then(|snapshot| snapshot.check().map(|()| snapshot)) {
            Err(Error::Damaged { file, what, .. }) => damaged.push((file, what)),
            snapshot => return snapshot.map(Some),
        }
    }
    Ok(None)
}

/// Returns the headers of all segments whose header is valid, oldest first.
fn headers(disk: &dyn Disk, names: &[String], damaged: &mut Vec<(String, String)>) -> Result<Vec<Header>, Error> {
    let mut headers = Vec::new();
    for number in segment::numbers(names) {
        let name = segment::name(number);
        let file = disk.open(&name).map_err(Error::reading("open", &name, 0))?;
        match Header::read(&*file, number) {
            Err(Error::Damaged { file, what, .. }) => damaged.push((file, what)),
            header => headers.push(header?),
        }
    }
    Ok(headers)
}

/// Copies and fsyncs a file. Its directory entry becomes durable with the next directory fsync.
fn copy(from: &dyn Disk, to: &dyn Disk, name: &str) -> Result<(), Error> {
    let mut source = Source::open(from, name)?;
    let len = source.len();
    let file = to.create(name).map_err(Error::growing("create", name, len))?;

    for offset in (0..len).step_by(COPIED_BYTES as usize) {
        let bytes = source.bytes(offset, COPIED_BYTES.min(len - offset))?.unwrap_or_default();
        file.write_at(offset, &mut [IoSlice::new(bytes)]).map_err(Error::growing("write", name, len))?;
    }
    file.sync().map_err(Error::growing("sync", name, len))
}
