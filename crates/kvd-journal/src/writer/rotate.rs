//! From one segment to the next: when, how large, and what is tried on a disk that is all but full. Knows nothing of what is in
//! a group.

use std::sync::Arc;

use super::{HEADROOM_BYTES, SEGMENT_BYTES_MIN, SET_ASIDE_BYTES, Writer};
use crate::disk::Disk;
use crate::error::Error;
use crate::planted::{self, Bug};
use crate::record::{self, HEAD_BYTES};
use crate::recover::Options;
use crate::segment::{Draft, HEADER_BYTES, HardState, Header, Place};
use crate::snapshot::Snapshots;
use crate::start::Start;

/// Bytes of records that a segment has room for, at least. None can go while it is in use, so on a small disk it is small.
pub(super) fn segment_room(options: &Options, disk: &dyn Disk) -> u64 {
    options.segment_bytes.min(disk.free_bytes() / 32).max(SEGMENT_BYTES_MIN)
}

/// Bytes of a segment with room for `journal_space` bytes of records.
fn segment_size(room: u64) -> u64 {
    (HEADER_BYTES + room + SET_ASIDE_BYTES).next_multiple_of(record::ALIGN)
}

/// Bytes that only deletes may use, where a segment has room for `journal_space`.
pub(super) fn headroom(options: &Options, room: u64) -> u64 {
    (room / 8).clamp(*HEADROOM_BYTES.start(), *HEADROOM_BYTES.end()).min(options.segment_bytes / 8)
}

impl Writer {
    /// Goes on after a start: in a new segment, or without room until the disk has some.
    ///
    /// # Errors
    /// As [`Replayed::resume`](crate::Replayed::resume).
    pub(crate) fn start(
        disk: Arc<dyn Disk>,
        snapshots: Snapshots,
        options: Options,
        start: Start,
        hard_state: Option<HardState>,
    ) -> Result<Writer, Error> {
        let size = segment_size(segment_room(&options, &*disk) + start.copied_bytes());
        let begun = start.begin(&*disk, &snapshots, hard_state.as_ref(), size);
        let (last, now_ms) = (start.last, start.now_ms);
        match (begun, start.tail) {
            (Err(Error::DiskFull { .. }), Some((header, end))) => {
                start.release(&*disk)?;
                // The last segment, as one that has no room. What is read of it is not changed any more.
                let name = header.name();
                let file = disk.open(&name).map_err(Error::trying("open", &name))?;
                let size = end.offset + SET_ASIDE_BYTES;
                let found = Header { size, filled: end.offset, format: start.format, ..header };
                let mut writer = Writer::new(disk, snapshots, options, (found, file), hard_state, last, now_ms);
                (writer.durable, writer.start) = (start.found, Some(start));
                writer.start_on_full_disk()?;
                Ok(writer)
            }
            (begun, _) => Ok(Writer::new(disk, snapshots, options, begun?, hard_state, last, now_ms)),
        }
    }

    fn start_on_full_disk(&mut self) -> Result<(), Error> {
        // Until a look finds that there is room for more.
        self.room.refuse_from(0);
        let is_full = |begun: &Result<(), Error>| matches!(begun, Err(Error::DiskFull { .. }));
        let mut begun = self.begin_small();
        // One that is to be made anew may be gone after a power cut, and with it what readers were shown.
        if is_full(&begun)
            && let Some(start) = self.start.as_mut().filter(|start| !start.is_made_anew())
        {
            start.settle(&*self.disk)?;
            begun = self.begin_small();
            if is_full(&begun) {
                return Ok(());
            }
        }
        begun?;
        // With a record behind what it was made with it need not be made anew, for which there may be no room.
        self.write_mark().map(drop)
    }

    /// Begins a segment that has room for deletes, if the disk has that, and leaves something for the log.
    fn begin_small(&mut self) -> Result<(), Error> {
        let usual = self.room.headroom().min(self.disk.free_bytes() / 8 * 7);
        self.rotate(SEGMENT_BYTES_MIN, usual, 0)
    }

    /// Goes on in a new segment, whatever room this one has.
    ///
    /// # Errors
    /// One that [passes](Error::is_passing): the journal goes on in this one. All others are final.
    pub fn leave_segment(&mut self) -> Result<(), Error> {
        self.check()?;
        self.rotate(0, segment_room(&self.options, &*self.disk), 0)
    }

    /// Begins a new segment if the room in this one runs low, or if a reservation was refused for want of it. To be
    /// called in each round of the flusher. Returns whether it did. The disk is left room for snapshots of `data_bytes`, without
    /// which it would stay full of what they make unnecessary; only deletes may use that.
    ///
    /// # Errors
    /// One that [passes](Error::is_passing), for want of space, of open files or of memory: the journal goes on, in the room it
    /// has, and the next call tries again. All others are final.
    pub fn make_room(&mut self, data_bytes: impl FnOnce() -> u64) -> Result<bool, Error> {
        self.check()?;
        self.check_written()?;
        let (free, wanted) = (self.room.free_bytes(), self.room.wanted());
        let asked = if wanted > 0 { wanted + self.room.headroom() } else { 0 };
        let low = |usual: u64| (usual / 4).max(2 * self.room.headroom());
        let is_enough = |usual: u64| free >= low(usual).max(asked);
        // In most rounds the first look does, and the system need not be asked what the disk has.
        if is_enough(self.options.segment_bytes) || is_enough(segment_room(&self.options, &*self.disk)) {
            if self.room.is_full() {
                // Whether there is room for what was refused is seen when it is asked for again.
                self.room.refuse_none();
            }
            return Ok(false);
        }
        let usual = segment_room(&self.options, &*self.disk);
        let low = low(usual);
        let all = low.max(asked);
        // What comes into the new segment comes into the snapshots, too.
        let kept_free = self.snapshots.needed_bytes(data_bytes() + usual);
        let mut more = all;
        loop {
            match self.rotate(more, usual, kept_free) {
                Ok(()) => {
                    self.room.set_headroom(headroom(&self.options, usual));
                    // Not before: while it is tried again the disk counts as full.
                    if more == all {
                        self.room.refuse_none();
                    }
                    return Ok(true);
                }
                Err(error @ Error::DiskFull { .. }) => {
                    // One that is too large must not keep the others waiting: perhaps there is room for half as much.
                    let less = low.max(more / 2);
                    if less == more || less <= free {
                        self.room.refuse_from(0);
                        return match self.make_headroom(free) {
                            // Told is what it takes for writes, too.
                            Ok(false) | Err(Error::DiskFull { .. }) => Err(error),
                            made => made,
                        };
                    }
                    self.room.refuse_from(more - self.room.headroom());
                    more = less;
                }
                Err(error) => {
                    self.room.refuse_from(0);
                    return Err(error);
                }
            }
        }
    }

    /// On a full disk, of which this segment has `free` bytes: begins a small one if there is none yet, if deletes have used up
    /// what was theirs, or if this one is large, since no snapshot makes the segment unnecessary that is in use. Returns whether
    /// it did.
    fn make_headroom(&mut self, free: u64) -> Result<bool, Error> {
        if self.start.is_some() {
            return self.begin_small().map(|()| true);
        }
        let headroom = self.room.headroom();
        let is_due = free < headroom / 2 || self.end > 4 * headroom;
        if is_due {
            self.rotate(headroom.saturating_sub(free), 0, 0)?;
        }
        Ok(is_due)
    }

    /// Goes on in a new segment, with room for `more` bytes beyond what is reserved or free in this one, and for `usual` in all
    /// where the disk has that and `kept_free` beside it.
    pub(super) fn rotate(&mut self, more: u64, usual: u64, kept_free: u64) -> Result<(), Error> {
        let remaining = self.segment.size - SET_ASIDE_BYTES - self.end;
        // Looked at before: a try would take the room for a moment, perhaps from a snapshot that is being made.
        let free = self.disk.free_bytes().saturating_sub(kept_free);
        let begins_with = self.start.as_ref().map_or(0, |start| start.copied_bytes() + HEAD_BYTES as u64);
        let least = segment_size(begins_with + remaining + more);
        let usual = segment_size(begins_with + usual).max(least);
        if least > free {
            return Err(Error::DiskFull { file: "the journal".to_owned(), needed: least + kept_free });
        }
        let size = if usual > free { least } else { usual };
        let mut begun = self.begin_segment(size);
        if matches!(begun, Err(Error::DiskFull { .. })) && size > least {
            // A disk may have a little less than it says.
            begun = self.begin_segment(least);
        }
        match begun {
            Ok(()) => {
                self.room.give(self.segment.size - SET_ASIDE_BYTES - self.end - remaining);
                Ok(())
            }
            Err(error) if error.is_passing() => Err(error),
            Err(error) => {
                // If the directory has gone with the segment in use, that is the cause to tell.
                let removed = self.file.check_name().err();
                Err(self.fail(removed.map_or(error, Error::io("find", &self.segment.name()))))
            }
        }
    }

    fn begin_segment(&mut self, size: u64) -> Result<(), Error> {
        let disk = Arc::clone(&self.disk);
        let (segment, file) = if let Some(start) = &self.start {
            let begun = start.begin(&*disk, &self.snapshots, self.hard_state.as_ref(), size)?;
            (self.start, self.durable) = (None, self.last);
            begun
        } else {
            let place = Place {
                epoch: self.segment.epoch,
                number: self.segment.number + 1,
                previous_end: self.end,
                base: self.last,
                entropy: self.options.entropy,
                format: self.segment.format,
                has_databases: self.segment.has_databases,
                hard_state: self.hard_state.as_ref(),
            };
            let draft = Draft::new(&*disk, place, size)?;
            // Before the new segment has its name: it is the promise that this one is durable to its end.
            if !planted::is(Bug::SegmentTooEarly) {
                self.sync()?;
            }
            if self.file.check_name().is_err() {
                self.lost = self.last;
            }
            draft.finish(&self.snapshots)?
        };
        self.segment = segment;
        self.file = file;
        self.end = self.segment.filled;
        self.synced = self.end;
        self.marked = self.end;
        // It begins with the newest.
        self.is_state_kept = false;
        Ok(())
    }
}
