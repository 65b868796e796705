//! Reads records sequentially, from one segment or from a journal that is in use. This module decides whether an
//! invalid record is a torn write or damage.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use kvd_failpoints::failpoint;
use kvd_types::Revision;

use crate::disk::{Disk, DiskFile};
use crate::entry::LogEntry;
use crate::error::Error;
use crate::group::{Commit, Group};
use crate::record::{ALIGN, HEAD_BYTES, Kind, RecordHeader, Salt};
use crate::segment::{self, HEADER_BYTES, Header};

/// The maximum size of the read buffer. Small files use less, because a node reads one file per replica and the memory
/// stays allocated.
const WINDOW_BYTES: u64 = 1 << 20;

/// The granularity of read errors, which is one kernel page.
const UNREADABLE_BYTES: u64 = 4 << 10;

/// A block to compare against when skipping unwritten space.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// A buffered sequential file reader.
pub(crate) struct Source {
    file: Box<dyn DiskFile>,
    name: String,
    len: u64,
    /// The read buffer, shared with the record bodies that were sliced from it.
    window: Bytes,
    /// The file offset of the buffer.
    window_at: u64,
    /// Read-ahead is disabled up to this offset after a read error, so that only the unreadable bytes are lost.
    narrow_until: u64,
}

impl Source {
    pub(crate) fn open(disk: &dyn Disk, name: &str) -> Result<Source, Error> {
        let file = disk.open(name).map_err(Error::reading("open", name, 0))?;
        let len = file.size().map_err(Error::reading("measure", name, 0))?;
        Ok(Source { file, name: name.to_owned(), len, window: Bytes::new(), window_at: 0, narrow_until: 0 })
    }

    pub(crate) fn file(&self) -> &dyn DiskFile {
        &*self.file
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Frees the read buffer, so that the next read sees the file's current contents.
    pub(crate) fn drop_buffer(&mut self) {
        self.window = Bytes::new();
    }

    /// Returns `count` bytes at `offset`, or `None` if the file is too short.
    pub(crate) fn bytes(&mut self, offset: u64, count: u64) -> Result<Option<&[u8]>, Error> {
        if offset.checked_add(count).is_none_or(|end| end > self.len) {
            return Ok(None);
        }

        let window_end = self.window_at + self.window.len() as u64;
        if offset < self.window_at || offset + count > window_end {
            let ahead =
                if offset < self.narrow_until { 0 } else { (self.len / 32).clamp(WINDOW_BYTES / 32, WINDOW_BYTES) };
            let wanted = count.max(ahead).min(self.len - offset);

            self.drop_buffer();
            let mut window = vec![0; wanted as usize];
            if let Err(error) = self.file.read_at(offset, &mut window) {
                let len = self.file.size().map_err(Error::trying("measure", &self.name))?;
                // The active segment is truncated to its used length when the next one starts.
                if error.kind() == ErrorKind::UnexpectedEof && len < self.len {
                    self.len = len;
                    return self.bytes(offset, count);
                }

                let error = Error::reading("read", &self.name, offset)(error);
                if matches!(error, Error::Damaged { .. }) && wanted > count {
                    self.narrow_until = offset + wanted;
                    return self.bytes(offset, count);
                }
                return Err(error);
            }

            self.window = window.into();
            self.window_at = offset;
        }

        let at = (offset - self.window_at) as usize;
        Ok(Some(&self.window[at..at + count as usize]))
    }

    /// Returns the record header at `offset`, or `None` if there is no valid one.
    pub(crate) fn head(&mut self, salt: Salt, offset: u64) -> Result<Option<RecordHeader>, Error> {
        let bytes = self.bytes(offset, HEAD_BYTES as u64)?;
        Ok(bytes.and_then(|bytes| {
            RecordHeader::parse(bytes.try_into().expect("the slice has the requested length"), salt, offset)
        }))
    }

    /// Returns the record at `offset`, or a description of why it is invalid.
    pub(crate) fn record(
        &mut self,
        salt: Salt,
        offset: u64,
    ) -> Result<Result<(RecordHeader, Bytes), &'static str>, Error> {
        let Some(head) = self.head(salt, offset)? else {
            return Ok(Err("a record's header has an invalid checksum"));
        };

        let body_at = offset + HEAD_BYTES as u64;
        let padded = head.record_bytes() - HEAD_BYTES as u64;
        Ok(match self.bytes(body_at, padded)? {
            None => Err("a record extends past the end of the file"),
            Some(body) if salt.sum(offset, [body]) != head.body_sum => Err("a record's body has an invalid checksum"),
            Some(_) => {
                let at = (body_at - self.window_at) as usize;
                Ok((head, self.window.slice(at..at + head.body_len as usize)))
            }
        })
    }

    /// Returns whether the body of the record at `offset` matches its checksum. It is read one buffer at a time.
    fn has_valid_body(&mut self, salt: Salt, offset: u64, head: &RecordHeader) -> Result<bool, Error> {
        let end = offset + head.record_bytes();
        let mut sum = salt.sum(offset, []);

        for start in (offset + HEAD_BYTES as u64..end).step_by(WINDOW_BYTES as usize) {
            let Some(part) = self.bytes(start, WINDOW_BYTES.min(end - start))? else { return Ok(false) };
            sum = crc32c::crc32c_append(sum, part);
        }
        Ok(sum == head.body_sum)
    }

    /// Returns the number of zero bytes at `at`, in aligned words and at most one block. This skips the unwritten part
    /// of a segment quickly.
    fn zeros(&mut self, at: u64) -> Result<u64, Error> {
        let count = (ZEROS.len() as u64).min(self.len - at);
        let Some(bytes) = readable(self.bytes(at, count))?.flatten() else { return Ok(0) };
        if bytes == &ZEROS[..bytes.len()] {
            return Ok(count);
        }
        Ok(bytes.iter().position(|byte| *byte != 0).map_or(0, |first| first as u64 / ALIGN * ALIGN))
    }

    /// Scans from `from` to the end of the file. Returns the offset of the first header that `wanted` accepts, and the
    /// end of the nonzero data.
    pub(crate) fn search(
        &mut self,
        salt: Salt,
        from: u64,
        wanted: impl Fn(u64, &RecordHeader) -> bool,
    ) -> Result<(Option<u64>, u64), Error> {
        let mut found = None;
        let mut used_end = from;
        let mut at = from;

        while at < self.len {
            let count = ALIGN.min(self.len - at);
            let Some(word) = readable(self.bytes(at, count))? else {
                // Skip the whole page, because each failed read can take seconds.
                at = (at + 1).next_multiple_of(UNREADABLE_BYTES);
                used_end = at.min(self.len);
                continue;
            };

            if word.expect("inside the file").iter().any(|byte| *byte != 0) {
                used_end = at + count;
                // A header's first word contains its kind, so it is never zero.
                if found.is_none() && readable(self.head(salt, at))?.flatten().is_some_and(|head| wanted(at, &head)) {
                    found = Some(at);
                }
                at += ALIGN;
            } else {
                at += ALIGN.max(self.zeros(at)?);
            }
        }

        Ok((found, used_end))
    }
}

/// Maps a media error to `None`.
fn readable<T>(read: Result<T, Error>) -> Result<Option<T>, Error> {
    match read {
        Err(Error::Damaged { .. }) => Ok(None),
        read => read.map(Some),
    }
}

/// The state of the end of a segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentEnd {
    /// The offset after the last valid record.
    pub(crate) offset: u64,
    /// The offset after the last record known to be durable, and the last revision at that point.
    pub(crate) durable: (u64, Revision),
    /// The number of written bytes after the last valid record, which are discarded.
    pub(crate) cut_bytes: u64,
    /// Whether the last record marks a clean shutdown.
    pub(crate) clean: bool,
}

impl SegmentEnd {
    /// Returns whether nothing was appended to the segment after it was created.
    pub(crate) fn is_as_made(&self, header: &Header) -> bool {
        self.offset == header.filled && self.cut_bytes == 0
    }
}

/// A callback that receives each record with its offset, and can stop the scan.
type Visit<'a> = dyn FnMut(u64, &RecordHeader, Bytes) -> Result<ControlFlow<()>, Error> + 'a;

/// Reads a segment's records, starting at offset `from`. `last` is the last revision before that offset, and is
/// advanced as records are read. `until` is the end offset recorded by the next segment, if there is one.
pub(crate) fn segment(
    source: &mut Source,
    header: &Header,
    from: u64,
    until: Option<u64>,
    last: &mut Revision,
    visit: &mut Visit<'_>,
) -> Result<SegmentEnd, Error> {
    let salt = header.salt();
    let name = source.name().to_owned();
    let mut end = SegmentEnd { offset: from, durable: (from, *last), cut_bytes: 0, clean: false };

    // The end offset and last revision of each record that is not yet proven durable.
    let mut unproven = VecDeque::new();
    let mut synced = header.filled;

    while until.is_none_or(|until| end.offset < until) {
        let (head, body) = match source.record(salt, end.offset)? {
            Ok(record) => record,
            Err(flaw) if until.is_some() || end.offset < header.filled => {
                return Err(Error::damaged(&name, end.offset, flaw));
            }
            Err(flaw) => {
                end.cut_bytes = cut(source, salt, end.offset, flaw)?;
                break;
            }
        };

        let newest = follow(&head, *last).map_err(|what| Error::damaged(&name, end.offset, what))?;
        let flow = visit(end.offset, &head, body)?;

        *last = newest;
        end.offset += head.record_bytes();

        unproven.push_back((end.offset, newest));
        synced = synced.max(head.synced);
        while let Some(proven) = unproven.pop_front_if(|(offset, _)| *offset <= synced) {
            end.durable = proven;
        }

        end.clean = head.kind == Kind::Mark && head.clean;
        if flow.is_break() {
            break;
        }
    }

    match until {
        Some(until) if end.offset > until => {
            Err(Error::damaged(&name, until, "a record extends past the end offset recorded by the next segment"))
        }
        _ => Ok(end),
    }
}

/// Checks that a record may follow revision `last`, and returns the last revision after it.
fn follow(head: &RecordHeader, last: Revision) -> Result<Revision, String> {
    let expected = match head.kind {
        Kind::Group => Revision(last.0 + 1),
        Kind::Mark | Kind::HardState => last,
        Kind::Resume if head.revision >= last => return Ok(head.revision),
        Kind::Resume | Kind::Entries | Kind::Trailer | Kind::Histories | Kind::Pieces | Kind::Past => {
            return Err(format!("unexpected {:?} record", head.kind));
        }
    };

    if head.revision != expected {
        return Err(format!("expected a record of revision {expected}, found revision {}", head.revision));
    }
    if head.kind == Kind::Group { Ok(Revision(last.0 + u64::from(head.count))) } else { Ok(last) }
}

/// Returns the length of the torn tail that starts with the invalid record at `offset`. Fails with damage if a later
/// record proves that this one was durable.
fn cut(source: &mut Source, salt: Salt, offset: u64, flaw: &str) -> Result<u64, Error> {
    // A valid header is proof enough, even if its body is torn: it was written after `offset` became durable.
    let proves_durable = |_, head: &RecordHeader| head.synced > offset || failpoint!(NaiveTail);
    let (evidence, used_end) = source.search(salt, offset + ALIGN, proves_durable)?;

    match evidence {
        Some(at) if !failpoint!(CutAnyway) => {
            let what = format!("{flaw}, and the record at byte {at} shows that the damaged data had been fsynced");
            Err(Error::damaged(source.name(), offset, what))
        }
        _ if used_end > offset + ALIGN => Ok(used_end - offset),
        _ => {
            let word = source.bytes(offset, ALIGN)?.unwrap_or_default();
            Ok(if word.iter().any(|byte| *byte != 0) { ALIGN } else { 0 })
        }
    }
}

/// Returns the last valid revision for each segment. After a Raft log is truncated, the next segment starts at a lower
/// revision, which invalidates all higher revisions in earlier segments.
pub(crate) fn valid_through<'a>(chain: impl DoubleEndedIterator<Item = &'a Header>) -> Vec<Revision> {
    let mut limits = Vec::new();
    let mut newest = Revision(u64::MAX);

    for header in chain.rev() {
        limits.push(newest);
        if header.format >= crate::FORMAT_REPLICATED && !failpoint!(SuffixStays) {
            newest = newest.min(header.base);
        }
    }

    limits.reverse();
    limits
}

/// Calls `visit` for each commit after `after` up to `through`, in order. The journal may be in use. `through` must
/// have been appended, but need not be durable.
///
/// Fails with [`Error::Gone`] if some of the commits have been purged.
pub fn between(
    disk: &dyn Disk,
    after: Revision,
    through: Revision,
    visit: &mut dyn FnMut(Commit) -> Result<(), Error>,
) -> Result<(), Error> {
    groups_between(disk, after, through, &mut |group| group.commits(visit))
}

/// Like [`between`], for the entries of a Raft log. `after` and `through` are log indexes.
pub fn entries_between(
    disk: &dyn Disk,
    after: Revision,
    through: Revision,
    visit: &mut dyn FnMut(LogEntry) -> Result<(), Error>,
) -> Result<(), Error> {
    groups_between(disk, after, through, &mut |group| group.entries(visit))
}

/// Like `between`, but calls `visit` once per group of commits.
pub(crate) fn groups_between(
    disk: &dyn Disk,
    after: Revision,
    through: Revision,
    visit: &mut dyn FnMut(&Group) -> Result<(), Error>,
) -> Result<(), Error> {
    let directory = disk.location();
    let names = disk.list().map_err(Error::trying("list", &directory))?;

    // Open the segments, newest first, back to the one in which the range starts.
    let mut chain = Vec::new();
    for number in segment::numbers(&names).into_iter().rev() {
        let source = Source::open(disk, &segment::name(number))?;
        let header = Header::read(source.file(), number)?;
        chain.push((source, header));
        if header.base <= after {
            break;
        }
    }

    let mut last = chain.last().map_or(Revision(0), |(_, header)| header.base);
    if last > after {
        return Err(Error::Gone { after, begins: last });
    }

    let mut limits = valid_through(chain.iter().rev().map(|(_, header)| header)).into_iter();
    while let Some((mut source, header)) = chain.pop() {
        let last_valid = limits.next().expect("one limit per segment").min(through);
        // A segment that was just created may have a partly written first record.
        if last >= through && header.filled == HEADER_BYTES {
            break;
        }
        if header.base > last_valid {
            continue;
        }

        let name: Arc<str> = source.name().into();
        let until = chain.last().map(|(_, next)| next.previous_end);
        let from = skip_records(&mut source, &header, until, after.min(last_valid), &mut last)?;
        if last < last_valid || from == HEADER_BYTES {
            segment(&mut source, &header, from, until, &mut last, &mut |offset, head, body| {
                if head.kind == Kind::Group {
                    visit(&Group::new(&name, offset, head, Revision(after.0 + 1)..=last_valid, body))?;
                }
                let newest = head.revision.0 + u64::from(head.count.saturating_sub(1));
                Ok(if newest >= last_valid.0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
            })?;
        }

        last = last.min(last_valid);
    }

    if last < through {
        let what = format!("the journal ends at revision {last}, before revision {through}");
        return Err(Error::damaged(&directory, 0, what));
    }
    Ok(())
}

/// Returns the offset after the segment's records up to revision `through`, and advances `last` to that offset. It verifies
/// their checksums without holding a whole body, which can be huge. It stops at an invalid record, which the caller's scan then
/// reports.
fn skip_records(
    source: &mut Source,
    header: &Header,
    until: Option<u64>,
    through: Revision,
    last: &mut Revision,
) -> Result<u64, Error> {
    let mut offset = HEADER_BYTES;

    while *last < through && until.is_none_or(|until| offset < until) {
        let Some(head) = source.head(header.salt(), offset)? else { break };
        let Some(newest) = follow(&head, *last).ok().filter(|newest| *newest <= through) else { break };
        if !source.has_valid_body(header.salt(), offset, &head)? {
            break;
        }

        *last = newest;
        offset += head.record_bytes();
    }

    Ok(offset)
}

#[cfg(test)]
mod tests {
    use std::io::IoSlice;

    use super::*;
    use crate::RealDisk;

    #[test]
    fn file_truncated_during_a_read_ends_at_its_new_length() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(dir.path()).unwrap();
        disk.create("a").unwrap().write_at(0, &mut [IoSlice::new(&[7; 100])]).unwrap();

        let mut source = Source::open(&disk, "a").unwrap();
        disk.open_to_write("a").unwrap().truncate(50).unwrap();

        assert_eq!(source.bytes(40, 10).unwrap(), Some(&[7; 10][..]));
        assert_eq!(source.bytes(40, 11).unwrap(), None);
    }
}
