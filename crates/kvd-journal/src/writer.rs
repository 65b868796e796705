//! The end of the journal: appends groups, syncs them, and begins the next segment in time. One thread owns it, the
//! flusher; it reads no clock and waits for nobody. Knows what is durable; not who waits for it.

mod gather;
mod replicated;
mod rotate;

use std::io::IoSlice;
use std::ops::RangeInclusive;
use std::sync::Arc;

use kvd_types::{Epoch, Revision};

use self::gather::gather;
use self::rotate::{headroom, segment_room};
use crate::batch::{Batch, Encoded};
use crate::disk::{Disk, DiskFile};
use crate::error::Error;
use crate::journal_space::{AHEAD_MAX, Reservation, Room};
use crate::planted::{self, Bug};
use crate::record::{self, HEAD_BYTES, Head, Kind};
use crate::recover::Options;
use crate::segment::{self, HEADER_BYTES, HardState, Header};
use crate::snapshot::Snapshots;
use crate::start::Start;

/// Bytes of batches from which on the next batch begins a group of its own.
const GROUP_BYTES: usize = 8 << 20;

/// What is kept of the memory in which groups are put together.
const GATHERED_BYTES_KEPT: usize = 1 << 20;

/// What only deletes may use: an eighth of a segment, within these bounds if the segment's usual size allows.
const HEADROOM_BYTES: RangeInclusive<u64> = 128 << 10..=1 << 20;

/// Room that nobody can take: for the mark of a stop in order.
const SET_ASIDE_BYTES: u64 = HEAD_BYTES as u64;

const SEGMENT_BYTES_MIN: u64 = 4 << 10;

/// When the journal is synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// After each append.
    Always,
    /// When the last sync is as long ago as this, in milliseconds.
    Interval(u64),
    /// When the operating system likes; and before revisions run too far ahead.
    Off,
}

/// The end of the journal.
pub struct Writer {
    disk: Arc<dyn Disk>,
    /// Holds the directory's lock too, until the writer goes and those who make snapshots; and the first failure of either.
    snapshots: Snapshots,
    options: Options,
    segment: Header,
    file: Box<dyn DiskFile>,
    room: Arc<Room>,
    /// Where the next record comes, in bytes.
    end: u64,
    /// Up to here the segment is durable.
    synced: u64,
    /// Where `end` was after the last mark.
    marked: u64,
    /// The newest revision appended.
    last: Revision,
    /// The newest revision on disk.
    durable: Revision,
    /// What `lost` returns.
    lost: Revision,
    /// The time, as the last record has it.
    now_ms: u64,
    /// When the last sync was.
    synced_at_ms: u64,
    /// Where groups are put together; empty between them.
    gathered: Vec<u8>,
    /// Of a replicated log.
    hard_state: Option<HardState>,
    /// The journal does not have it yet.
    is_state_kept: bool,
    /// What the first segment is made of, where the disk had no room for it yet: `segment` is the last one of the process before,
    /// without room.
    start: Option<Start>,
    /// What the disk did not take.
    unwritten: Option<Unwritten>,
}

/// Commits that are to be written before any other. The disk had no space for them where it had promised room.
struct Unwritten {
    batches: Vec<Batch>,
    /// Of the record that it did not take.
    bytes: u64,
    /// What the operating system said.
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
        let headroom = headroom(&options, segment_room(&options, &*disk));
        let room = Arc::new(Room::new(segment.size - end - SET_ASIDE_BYTES, headroom, last));
        Writer {
            disk,
            snapshots,
            options,
            segment,
            file,
            room,
            end,
            synced: end,
            marked: end,
            last,
            durable: last,
            lost: Revision(0),
            now_ms,
            synced_at_ms: now_ms,
            gathered: Vec::new(),
            hard_state,
            is_state_kept: false,
            start: None,
            unwritten: None,
        }
    }

    /// Where committers take room.
    pub fn room(&self) -> Arc<Room> {
        Arc::clone(&self.room)
    }

    /// Makes snapshots beside the journal, on any thread.
    pub fn snapshots(&self) -> Snapshots {
        self.snapshots.clone()
    }

    /// The store's epoch.
    pub fn epoch(&self) -> Epoch {
        self.segment.epoch
    }

    /// The newest revision appended; at first the one to go on after.
    pub fn last(&self) -> Revision {
        self.last
    }

    /// The newest revision on disk.
    pub fn durable(&self) -> Revision {
        self.durable
    }

    /// The time that it was told last, in ms.
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Appends batches, in order; `now_ms` is what the system clock says. Gives back what was appended.
    ///
    /// Where the disk has no space for a write, although that has room in the segment, the batches wait in the writer, and no
    /// room is given to others. The next call begins with them, and may bring no more; [`make_room`](Writer::make_room) tells why
    /// they wait.
    ///
    /// # Errors
    /// All are final: what was to be appended is of unknown outcome.
    pub fn append(&mut self, mut batches: Vec<Batch>, now_ms: u64) -> Result<Vec<(Revision, Encoded)>, Error> {
        self.check()?;
        self.now_ms = now_ms;
        let waiting = self.unwritten.take().map(|unwritten| unwritten.batches);
        let before = self.last.0 + waiting.as_ref().map_or(0, |waiting| waiting.len() as u64);
        for (index, batch) in batches.iter_mut().enumerate() {
            let (expected, found) = (Revision(before + index as u64 + 1), batch.revision);
            if found != expected && !planted::is(Bug::AnyOrder) {
                return Err(self.fail(Error::OutOfOrder { expected, found }));
            }
            let needed = record::record_bytes(batch.encoded.len() as u64);
            if batch.reservation.bytes() < needed && !planted::is(Bug::UnreservedRoom) {
                return Err(self.fail(Error::Unreserved { revision: found }));
            }
            batch.encoded.stamp(found);
        }
        self.write_kept_state()?;
        let had_waiting = waiting.is_some();
        if let Some(mut waiting) = waiting {
            waiting.append(&mut batches);
            batches = waiting;
        }
        let mut appended = Vec::with_capacity(batches.len());
        while !batches.is_empty() {
            let (mut bytes, term) = (0, batches[0].term);
            let fits = |batch: &Batch| {
                bytes += batch.encoded.len();
                bytes <= GROUP_BYTES && batch.term == term
            };
            // At least one, however large.
            let count = batches.iter().map(fits).take_while(|fits| *fits).count().max(1);
            let mut rest = batches.split_off(count);
            match self.append_group(&mut batches, &mut appended) {
                // What has come to the disk of this group is overwritten by the next try: that has at least the same batches.
                Err(ref error @ Error::Unwritten { needed, ref cause, .. }) => {
                    batches.append(&mut rest);
                    self.unwritten = Some(Unwritten { batches, bytes: needed, cause: cause.clone() });
                    self.room.stall(error.to_string());
                    return Ok(appended);
                }
                done => done?,
            }
            batches = rest;
        }
        if had_waiting {
            self.room.go_on();
        }
        Ok(appended)
    }

    /// Whether there is a segment of this process: where a start found no room for one, [`make_room`](Writer::make_room) begins
    /// it.
    pub fn has_begun(&self) -> bool {
        self.start.is_none()
    }

    /// Whether batches wait for the disk to have space: then [`append`](Writer::append) is to be called without others, too.
    pub fn has_unwritten(&self) -> bool {
        self.unwritten.is_some()
    }

    /// Writes them as one record, and takes them out of `batches`.
    fn append_group(&mut self, batches: &mut Vec<Batch>, appended: &mut Vec<(Revision, Encoded)>) -> Result<(), Error> {
        assert!(batches[0].term == 0 || self.is_replicated(), "only a replicated log has terms");
        if !self.segment.has_databases && batches.iter().any(|batch| batch.encoded.has_databases) {
            self.raise_version()?;
        }
        let mut gathered = std::mem::take(&mut self.gathered);
        let body = gather(batches.iter().flat_map(|batch| batch.encoded.parts()), &mut gathered);
        let body_len: usize = body.iter().map(|part| part.len()).sum();
        let head = Head {
            body_len: u32::try_from(body_len).expect("a group is one batch or at most 8 MiB"),
            count: u32::try_from(batches.len()).expect("each has at least 16 bytes"),
            term: batches[0].term,
            ..Head::bare(Kind::Group, self.synced, batches[0].revision, self.now_ms)
        };
        let spent = self.write(head, &body)?;
        gathered.clear();
        gathered.shrink_to(GATHERED_BYTES_KEPT);
        self.gathered = gathered;
        self.last = Revision(self.last.0 + batches.len() as u64);
        if planted::is(Bug::DurableBeforeSync) {
            self.durable = self.last;
        }
        let mut reserved: Option<Reservation> = None;
        for Batch { revision, encoded, reservation, .. } in batches.drain(..) {
            match &mut reserved {
                Some(reserved) => reserved.join(reservation),
                None => reserved = Some(reservation),
            }
            appended.push((revision, encoded));
        }
        if let Some(reserved) = reserved {
            reserved.spend(spent);
        }
        Ok(())
    }

    /// Says in the segment's header, durably, that other databases than 0 follow. A new segment would take room that no
    /// commit has reserved.
    ///
    /// # Errors
    /// As `write`.
    fn raise_version(&mut self) -> Result<(), Error> {
        let raised = Header { has_databases: true, ..self.segment };
        if let Err(error) = segment::raise_version(&*self.file, raised.format) {
            let error = Error::appending(&raised.name(), HEADER_BYTES)(error);
            return Err(if error.is_passing() { error } else { self.fail(error) });
        }
        self.file.sync().map_err(|error| self.fail(Error::io("sync", &raised.name())(error)))?;
        self.segment = raised;
        Ok(())
    }

    /// Syncs if the policy asks for it; `now_ms` is elapsed time. Returns whether it did.
    ///
    /// # Errors
    /// A failed sync is final.
    pub fn sync_if_due(&mut self, now_ms: u64) -> Result<bool, Error> {
        self.check()?;
        let due = match self.options.policy {
            Policy::Always => true,
            Policy::Interval(ms) => now_ms.saturating_sub(self.synced_at_ms) >= ms,
            Policy::Off => false,
        };
        // Long before committers have to wait for it.
        let behind = self.last.0 - self.durable.0 >= AHEAD_MAX / 2;
        if self.end == self.synced || !(due || behind) {
            return Ok(false);
        }
        self.sync()?;
        self.synced_at_ms = now_ms;
        Ok(true)
    }

    /// When the policy asks for the next sync, in elapsed time; none if everything is on disk, or nobody waits for it.
    pub fn sync_due_ms(&self) -> Option<u64> {
        match self.options.policy {
            Policy::Interval(ms) if self.end > self.synced => Some(self.synced_at_ms.saturating_add(ms)),
            _ => None,
        }
    }

    /// Puts everything that was appended on disk. See [`lost`](Writer::lost) for where that is not enough.
    ///
    /// # Errors
    /// A failed sync is final.
    pub fn sync(&mut self) -> Result<(), Error> {
        self.check()?;
        if self.end > self.synced {
            if let Err(error) = self.file.sync() {
                let error = Error::io("sync", &self.segment.name())(error);
                return Err(if planted::is(Bug::SyncRetried) { error } else { self.fail(error) });
            }
            self.synced = self.end;
            self.durable = self.last;
            self.room.synced(self.durable);
        }
        Ok(())
    }

    /// Says on disk how far the journal is durable, and the time; syncs before and after. For when the store is
    /// idle: until then nothing protects the last group from being taken for a power cut's leftover when it rots.
    /// Returns whether there was something to say and room for it.
    ///
    /// # Errors
    /// All are final.
    pub fn mark(&mut self, now_ms: u64) -> Result<bool, Error> {
        self.sync()?;
        if self.end == self.marked && now_ms == self.now_ms || self.has_unwritten() {
            return Ok(false);
        }
        self.now_ms = now_ms;
        self.write_mark()
    }

    fn write_mark(&mut self) -> Result<bool, Error> {
        if !self.room.take(HEAD_BYTES as u64, 0) {
            return Ok(false);
        }
        match self.write(Head::bare(Kind::Mark, self.synced, self.last, self.now_ms), &[]) {
            Err(Error::Unwritten { .. }) => {
                self.room.give(HEAD_BYTES as u64);
                return Ok(false);
            }
            written => written?,
        };
        self.sync()?;
        self.marked = self.end;
        Ok(true)
    }

    /// Looks whether the segment in use is still in the directory, and goes on in another one where somebody has removed it. Not
    /// for each write: with that look after each sync they were a fifth slower.
    ///
    /// # Errors
    /// There is no place for another one, which is final.
    pub fn check_name(&mut self) -> Result<(), Error> {
        self.check()?;
        let Err(removed) = self.file.check_name() else { return Ok(()) };
        let name = self.segment.name();
        // Told is why there has to be another, not why there can't be.
        self.leave_segment().map_err(|_| self.fail(Error::io("find", &name)(removed)))
    }

    /// Up to this revision commits were in segments that somebody has removed while they were in use: a start needs a snapshot
    /// that has them, and until then nothing later is durable either. 0 where that has not happened.
    pub fn lost(&self) -> Revision {
        self.lost
    }

    /// Ends the journal in order: the next start has nothing to cut and no revision to skip.
    ///
    /// # Errors
    /// As for [`sync`](Writer::sync): then the stop was not in order.
    pub fn close(mut self, now_ms: u64) -> Result<(), Error> {
        self.sync()?;
        self.room.shut();
        self.check_written()?;
        if self.start.is_some() {
            // All is as the start has found it.
            return Ok(());
        }
        self.write_kept_state()?;
        self.write(Head { clean: true, ..Head::bare(Kind::Mark, self.synced, self.last, now_ms) }, &[])?;
        self.sync()
    }

    /// Writes one record, for which there is room.
    ///
    /// # Errors
    /// [`Error::Unwritten`]: the disk has no space, and the record may be written again. All others are final.
    fn write(&mut self, head: Head, body: &[&[u8]]) -> Result<u64, Error> {
        let salt = self.segment.salt();
        let padding = record::padding(u64::from(head.body_len));
        let parts = || body.iter().copied().chain([padding]);
        let head = Head { body_sum: salt.sum(self.end, parts()), ..head };
        let bytes = head.seal(salt, self.end);
        let mut slices: Vec<IoSlice<'_>> = [&bytes[..]].into_iter().chain(parts()).map(IoSlice::new).collect();
        if let Err(error) = self.file.write_at(self.end, &mut slices) {
            let error = Error::appending(&self.segment.name(), head.record_bytes())(error);
            return Err(if error.is_passing() { error } else { self.fail(error) });
        }
        self.end += head.record_bytes();
        Ok(head.record_bytes())
    }

    /// Whether the disk has taken all that was to be appended.
    fn check_written(&self) -> Result<(), Error> {
        let Some(Unwritten { bytes, cause, .. }) = &self.unwritten else { return Ok(()) };
        Err(Error::Unwritten { file: self.segment.name(), needed: *bytes, cause: cause.clone() })
    }

    fn check(&self) -> Result<(), Error> {
        // Not by the thread that makes a snapshot, should its failure be the first.
        self.snapshots.check().inspect_err(|error| self.room.fail(error))
    }

    /// From here on nothing is tried any more.
    fn fail(&mut self, error: Error) -> Error {
        self.room.fail(&error);
        self.snapshots.fail(error)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.room.shut();
    }
}
