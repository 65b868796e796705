//! Appends groups of commits to the journal, fsyncs them, and rotates segments. The caller drives the writer and supplies
//! the time.

mod fast_sync;
mod gather;
mod replicated;
mod rotate;
mod sharing;
mod sync;

use std::io::IoSlice;
use std::ops::RangeInclusive;
use std::sync::Arc;

use kvd_failpoints::failpoint;
use kvd_types::{Epoch, Revision};

use self::gather::gather;
use self::rotate::{headroom, segment_capacity};
pub use self::sharing::SHARED_BYTES_MAX;
use self::sharing::Unshared;
pub use self::sync::{FinishedSync, PendingSync};
use crate::batch::Batch;
use crate::disk::{Disk, DiskFile};
use crate::error::Error;
use crate::journal_space::{JournalSpace, Reservation};
use crate::record::{self, HEAD_BYTES, Kind, RecordHeader};
use crate::run::{Appended, RecordAddress, Run};
use crate::segment::{HardState, Header};
use crate::snapshot::Snapshots;
use crate::start::Start;

/// The size limit of a group that has more than one run.
const GROUP_BYTES: u64 = crate::HUGE_BYTES_MIN as u64;

/// The capacity that the buffer for assembling groups retains between writes.
const GATHERED_BYTES_KEPT: usize = 1 << 20;

/// The bounds of the space reserved for deletes, which is normally an eighth of a segment.
const HEADROOM_BYTES: RangeInclusive<u64> = 128 << 10..=1 << 20;

/// The space set aside in each segment for the clean shutdown mark.
const SET_ASIDE_BYTES: u64 = HEAD_BYTES as u64;

const SEGMENT_BYTES_MIN: u64 = 4 << 10;

/// Options for opening a data directory.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The epoch for a new store, used if the directory is empty.
    pub epoch: Epoch,
    /// 64 random bits, different at each startup, which make the checksums unpredictable.
    pub entropy: u64,
    /// The segment size in bytes, at least 4 KiB. A segment is made larger if a record requires it.
    pub segment_bytes: u64,
    /// When to fsync.
    pub policy: Policy,
}

/// The fsync policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// Fsync after every append.
    Always,
    /// Fsync when this many milliseconds have passed since the last fsync.
    Interval(u64),
    /// Leave flushing to the operating system, except before revisions would run too far ahead of the disk.
    Off,
}

/// The append end of the journal.
pub struct Writer {
    disk: Arc<dyn Disk>,
    /// Shared with snapshot writers. It holds the directory lock and the first fatal error.
    snapshots: Snapshots,
    options: Options,
    segment: Header,
    /// Shared with a [`PendingSync`].
    file: Arc<dyn DiskFile>,
    space: Arc<JournalSpace>,
    /// The file offset of the next record.
    end: u64,
    /// The offset up to which the segment is durable.
    synced: u64,
    /// The offset up to which the space after `end` has been filled with zeros.
    initialized: u64,
    /// The offset up to which the disk has been asked to write the segment.
    written_back: u64,
    /// The value of `end` after the last mark record.
    marked: u64,
    /// The last revision appended.
    last: Revision,
    /// The last revision fsynced.
    durable: Revision,
    /// The last revision in a segment that was deleted while in use, or 0.
    lost: Revision,
    /// The wall-clock time of the last record, in ms.
    now_ms: u64,
    /// The monotonic time of the last policy-driven fsync, in ms.
    synced_at_ms: u64,
    /// The buffer for assembling a group. It is empty between writes.
    gathered: Vec<u8>,
    /// The latest hard state of a Raft log.
    hard_state: Option<HardState>,
    /// Whether `hard_state` has yet to be written.
    is_state_pending: bool,
    /// Set while a full disk prevents this process from creating its first segment. Until then, `segment` is the
    /// previous process's last segment, treated as full.
    start: Option<Start>,
    /// The batches whose write failed for lack of space.
    unwritten: Option<Unwritten>,
    /// The bytes for the shared journal, or `None` if this writer does not use it.
    unshared: Option<Unshared>,
}

/// Commits whose write to preallocated space failed because the disk was full. They must be written before any others.
struct Unwritten {
    runs: Vec<Run>,
    /// The size of the record that could not be written.
    bytes: u64,
    /// The OS error message.
    cause: String,
}

impl Writer {
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        snapshots: Snapshots,
        options: Options,
        (segment, file): (Header, Box<dyn DiskFile>),
        hard_state: Option<HardState>,
        last: Revision,
        now_ms: u64,
    ) -> Writer {
        let end = segment.filled;
        let options = Options { segment_bytes: options.segment_bytes.max(SEGMENT_BYTES_MIN), ..options };
        let headroom = headroom(&options, segment_capacity(&options, &*disk));
        let space = Arc::new(JournalSpace::new(segment.size - end - SET_ASIDE_BYTES, headroom, last));

        Writer {
            disk,
            snapshots,
            options,
            segment,
            file: file.into(),
            space,
            end,
            synced: end,
            initialized: end,
            written_back: end,
            marked: end,
            last,
            durable: last,
            lost: Revision(0),
            now_ms,
            synced_at_ms: now_ms,
            gathered: Vec::new(),
            hard_state,
            is_state_pending: false,
            start: None,
            unwritten: None,
            unshared: None,
        }
    }

    /// Returns the handle through which committing threads reserve space.
    pub fn space(&self) -> Arc<JournalSpace> {
        Arc::clone(&self.space)
    }

    /// Returns a handle for taking snapshots on any thread.
    pub fn snapshots(&self) -> Snapshots {
        self.snapshots.clone()
    }

    pub fn epoch(&self) -> Epoch {
        self.segment.epoch
    }

    /// Returns the last revision appended. After startup, this is the revision after which commits continue.
    pub fn last(&self) -> Revision {
        self.last
    }

    /// Returns the last revision that has been fsynced.
    pub fn durable(&self) -> Revision {
        self.durable
    }

    /// Returns the offset of the next record in the current segment.
    pub fn offset(&self) -> u64 {
        self.end
    }

    /// Returns the wall-clock time that the caller last supplied, in ms.
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Appends `batches` in order, and returns those that were written. `now_ms` is the wall-clock time.
    ///
    /// If a write to preallocated space finds the disk full, the remaining batches are kept and new reservations are
    /// rejected. The next call, whose `batches` may be empty, retries them first, and [`ensure_space`](Writer::ensure_space)
    /// returns the cause.
    ///
    /// Every error is fatal and leaves the outcome of the batches unknown.
    pub fn append(&mut self, batches: Vec<Batch>, now_ms: u64) -> Result<Vec<Appended>, Error> {
        self.append_runs(batches.into_iter().map(Run::from).collect(), now_ms)
    }

    /// Like [`append`](Writer::append), for runs of any number of commits.
    pub fn append_runs(&mut self, mut runs: Vec<Run>, now_ms: u64) -> Result<Vec<Appended>, Error> {
        self.check()?;
        self.now_ms = now_ms;

        // Validate the new runs before writing any of them.
        let waiting = self.unwritten.take().map(|unwritten| unwritten.runs);
        let mut last = self.last.0 + waiting.iter().flatten().map(|run| run.commits.count()).sum::<u64>();
        for Run { commits, reservation, .. } in &runs {
            let expected = Revision(last + 1);
            let found = commits.first();
            if found != expected && !failpoint!(AnyOrder) {
                return Err(self.fail(Error::OutOfOrder { expected, found }));
            }
            if reservation.bytes() < record::record_bytes(commits.bytes()) && !failpoint!(UnreservedSpace) {
                return Err(self.fail(Error::Unreserved { revision: found }));
            }
            last += commits.count();
        }

        let had_waiting = waiting.is_some();
        if let Some(mut waiting) = waiting {
            waiting.append(&mut runs);
            runs = waiting;
        }
        if runs.is_empty() {
            self.write_pending_state()?;
        }

        let mut appended = Vec::with_capacity(runs.len());
        while !runs.is_empty() {
            let term = runs[0].term;
            let mut bytes = 0;
            let fits = |run: &Run| {
                bytes += run.commits.bytes();
                bytes <= GROUP_BYTES && run.term == term
            };
            // A group has at least one run, however large.
            let count = runs.iter().map(fits).take_while(|fits| *fits).count().max(1);
            let mut rest = runs.split_off(count);

            match self.append_group(&mut runs, &mut appended) {
                // The retry starts with the same runs, so it overwrites any part of this group that reached the disk.
                Err(ref error @ Error::Unwritten { needed, ref cause, .. }) => {
                    runs.append(&mut rest);
                    self.unwritten = Some(Unwritten { runs, bytes: needed, cause: cause.clone() });
                    self.space.stall(error.to_string());
                    return Ok(appended);
                }
                result => result?,
            }
            runs = rest;
        }

        if had_waiting {
            self.space.resume();
        }
        Ok(appended)
    }

    /// Returns whether this process has created its first segment. If startup had no space for it,
    /// [`ensure_space`](Writer::ensure_space) creates it later.
    pub fn has_begun(&self) -> bool {
        self.start.is_none()
    }

    /// Returns whether batches are waiting for disk space. If so, keep calling [`append`](Writer::append), even without
    /// new batches.
    pub fn has_unwritten(&self) -> bool {
        self.unwritten.is_some()
    }

    /// Writes `runs` as one record, after any pending hard state, and moves their commits to `appended`.
    fn append_group(&mut self, runs: &mut Vec<Run>, appended: &mut Vec<Appended>) -> Result<(), Error> {
        assert!(runs[0].term == 0 || self.is_replicated(), "only a replicated log has terms");

        let mut gathered = std::mem::take(&mut self.gathered);
        let body = gather(runs.iter().flat_map(|run| run.commits.parts()), &mut gathered);
        let body_len: usize = body.iter().map(|part| part.len()).sum();
        let count: u64 = runs.iter().map(|run| run.commits.count()).sum();
        let head = RecordHeader {
            body_len: u32::try_from(body_len).expect("a group is one batch or at most 8 MiB"),
            count: u32::try_from(count).expect("each batch has at least 16 bytes, so the count fits"),
            term: runs[0].term,
            ..RecordHeader::bare(Kind::Group, self.synced, runs[0].commits.first(), self.now_ms)
        };

        let spent = head.record_bytes();
        self.write_after_pending_state(head, &body)?;
        let record = RecordAddress { segment: self.segment.number, offset: self.end - spent };
        gathered.clear();
        gathered.shrink_to(GATHERED_BYTES_KEPT);
        self.gathered = gathered;

        self.last = Revision(self.last.0 + count);
        failpoint!(DurableBeforeSync, self.durable = self.last);
        self.prepare_sync(spent)?;

        // Join the reservations, so that their unused space is released in one step.
        let mut reserved: Option<Reservation> = None;
        for Run { commits, reservation, .. } in runs.drain(..) {
            match &mut reserved {
                Some(reserved) => reserved.join(reservation),
                None => reserved = Some(reservation),
            }
            appended.push(Appended { record, commits });
        }
        if let Some(reserved) = reserved {
            reserved.spend(spent);
        }
        Ok(())
    }

    /// Checks that the current segment has not been deleted, and continues in a new one if it has. The check is too
    /// slow to run after every write. Failing to create the new segment is fatal.
    pub fn check_name(&mut self) -> Result<(), Error> {
        self.check()?;
        let Err(removed) = self.file.check_name() else { return Ok(()) };
        let name = self.segment.name();
        // Report the deletion, which is the root cause, instead of the failure to create a segment.
        self.leave_segment().map_err(|_| self.fail(Error::io("find", &name)(removed)))
    }

    /// Returns the last revision in a segment that was deleted while in use, or 0. Until a snapshot covers that
    /// revision, no later commit can be recovered either.
    pub fn lost(&self) -> Revision {
        self.lost
    }

    /// Shuts the journal down cleanly, so that the next startup needs no truncation and no revision jump. After an
    /// error, the shutdown counts as unclean.
    pub fn close(mut self, now_ms: u64) -> Result<(), Error> {
        self.sync()?;
        self.space.shut();
        self.check_written()?;
        if self.start.is_some() {
            // No segment was created, so the directory is as startup found it.
            return Ok(());
        }

        self.write_pending_state()?;
        let mark = RecordHeader { clean: true, ..RecordHeader::bare(Kind::Mark, self.synced, self.last, now_ms) };
        self.write(mark, &[])?;
        self.sync()
    }

    /// Writes one record to reserved space. After [`Error::Unwritten`] the write can be retried; any other error is
    /// fatal.
    fn write(&mut self, head: RecordHeader, body: &[&[u8]]) -> Result<u64, Error> {
        self.write_records([(head, body)])?;
        Ok(head.record_bytes())
    }

    /// Like [`write`](Writer::write), for consecutive records, which share one system call.
    fn write_records<const N: usize>(&mut self, records: [(RecordHeader, &[&[u8]]); N]) -> Result<(), Error> {
        let salt = self.segment.salt();
        let mut end = self.end;
        let sealed = records.map(|(head, body)| {
            let padding = record::padding(u64::from(head.body_len));
            let head = RecordHeader { body_sum: salt.sum(end, body.iter().copied().chain([padding])), ..head };
            let head_bytes = head.seal(salt, end);
            end += head.record_bytes();
            (head_bytes, body, padding)
        });

        let parts = || {
            sealed
                .iter()
                .flat_map(|(head, body, padding)| [&head[..]].into_iter().chain(body.iter().copied()).chain([*padding]))
        };
        let mut slices = Vec::with_capacity(sealed.iter().map(|(_, body, _)| body.len() + 2).sum());
        slices.extend(parts().map(IoSlice::new));

        let bytes = end - self.end;
        if let Err(error) = self.file.write_at(self.end, &mut slices) {
            let error = Error::appending(&self.segment.name(), bytes)(error);
            return Err(if error.is_transient() { error } else { self.fail(error) });
        }

        if let Some(unshared) = &mut self.unshared {
            unshared.extend(self.end, parts(), bytes as usize);
        }
        self.end = end;
        Ok(())
    }

    /// Fails if any batches are still waiting for disk space.
    fn check_written(&self) -> Result<(), Error> {
        let Some(Unwritten { bytes, cause, .. }) = &self.unwritten else { return Ok(()) };
        Err(Error::Unwritten { file: self.segment.name(), needed: *bytes, cause: cause.clone() })
    }

    fn check(&self) -> Result<(), Error> {
        // If a snapshot failed first, reservations have not been stopped yet, so stop them here.
        self.snapshots.check().inspect_err(|error| self.space.fail(error))
    }

    /// Records a fatal error, after which every operation fails.
    fn fail(&mut self, error: Error) -> Error {
        self.space.fail(&error);
        self.snapshots.fail(error)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.space.shut();
    }
}
