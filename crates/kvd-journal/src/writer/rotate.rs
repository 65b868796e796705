//! Segment rotation: when to start a new segment, how large to make it, and what to do when the disk is nearly full.

use std::sync::Arc;

use kvd_failpoints::failpoint;

use super::{HEADROOM_BYTES, Options, SEGMENT_BYTES_MIN, SET_ASIDE_BYTES, Writer};
use crate::disk::Disk;
use crate::error::Error;
use crate::new_segment::{NewSegment, SegmentPosition};
use crate::record::{self, HEAD_BYTES};
use crate::segment::{HEADER_BYTES, HardState, Header};
use crate::snapshot::Snapshots;
use crate::start::Start;

/// Returns the usual capacity of a new segment. It is smaller on a small disk, because the current segment cannot be
/// purged.
pub(super) fn segment_capacity(options: &Options, disk: &dyn Disk) -> u64 {
    options.segment_bytes.min(disk.free_bytes() / 32).max(SEGMENT_BYTES_MIN)
}

/// Returns the file size of a segment that holds `capacity` bytes of records.
fn segment_size(capacity: u64) -> u64 {
    (HEADER_BYTES + capacity + SET_ASIDE_BYTES).next_multiple_of(record::ALIGN)
}

/// Returns the bytes reserved for deletes in a segment that holds `capacity` bytes of records.
pub(super) fn headroom(options: &Options, capacity: u64) -> u64 {
    (capacity / 8).clamp(*HEADROOM_BYTES.start(), *HEADROOM_BYTES.end()).min(options.segment_bytes / 8)
}

impl Writer {
    /// Creates the writer after recovery, with a new segment. On a full disk, the writer starts without one and rejects
    /// writes until there is space.
    pub(crate) fn start(
        disk: Arc<dyn Disk>,
        snapshots: Snapshots,
        options: Options,
        start: Start,
        hard_state: Option<HardState>,
    ) -> Result<Writer, Error> {
        let size = segment_size(segment_capacity(&options, &*disk) + start.copied_bytes());
        let created = start.begin(&*disk, &snapshots, hard_state.as_ref(), size);
        let last = start.last;
        let now_ms = start.now_ms;

        match (created, start.tail) {
            (Err(Error::DiskFull { .. }), Some((header, end))) => {
                start.release(&*disk)?;

                // Use the last segment as a placeholder without free space. Its records are not modified.
                let name = header.name();
                let file = disk.open(&name).map_err(Error::trying("open", &name))?;
                let size = end.offset + SET_ASIDE_BYTES;
                let found = Header { size, filled: end.offset, format: start.format, ..header };
                let mut writer = Writer::new(disk, snapshots, options, (found, file), hard_state, last, now_ms);
                writer.durable = start.found;
                writer.start = Some(start);
                writer.start_on_full_disk()?;
                Ok(writer)
            }
            (created, _) => Ok(Writer::new(disk, snapshots, options, created?, hard_state, last, now_ms)),
        }
    }

    fn start_on_full_disk(&mut self) -> Result<(), Error> {
        // Report a full disk until a later check finds space.
        self.space.refuse_from(0);
        let is_full = |created: &Result<(), Error>| matches!(created, Err(Error::DiskFull { .. }));
        let mut created = self.begin_small();

        // Do not fsync a segment in place if it must be recreated: a power failure could remove it, along with data
        // that readers have seen.
        if is_full(&created)
            && let Some(start) = self.start.as_mut().filter(|start| !start.must_recreate())
        {
            start.sync_in_place(&*self.disk)?;
            created = self.begin_small();
            if is_full(&created) {
                return Ok(());
            }
        }

        created?;
        // Append a mark so that the next startup need not recreate this segment, for which there may be no space.
        self.write_mark()?;
        self.sync()
    }

    /// Creates a small segment, with the headroom for deletes if possible, while leaving some disk space for the
    /// server's log file.
    fn begin_small(&mut self) -> Result<(), Error> {
        let usual = self.space.headroom().min(self.disk.free_bytes() / 8 * 7);
        self.rotate(SEGMENT_BYTES_MIN, usual, 0)
    }

    /// Starts a new segment, even if the current one has space. After a [transient](Error::is_transient) error, the
    /// journal continues in the current segment. Other errors are fatal.
    pub fn leave_segment(&mut self) -> Result<(), Error> {
        self.check()?;
        self.rotate(0, segment_capacity(&self.options, &*self.disk), 0)
    }

    /// Returns whether `file` is the segment that receives new commits.
    pub fn is_active_segment(&self, file: &str) -> bool {
        self.segment.name() == file
    }

    /// Starts a new segment if space is low or a reservation was rejected, and returns whether it did. The flusher
    /// calls this in every cycle.
    ///
    /// Disk space for snapshots of `data_bytes` is kept free, because the journal could never be purged without them.
    /// Only deletes may use that space.
    ///
    /// After a [transient](Error::is_transient) error, the journal continues with the space it has and the next call
    /// retries. Other errors are fatal.
    pub fn ensure_space(&mut self, data_bytes: impl FnOnce() -> u64) -> Result<bool, Error> {
        self.check()?;
        self.check_written()?;

        let is_requested = self.space.take_rotation_request() && !self.space.is_full();
        if is_requested {
            self.rotate_to_usual_size()?;
        }

        let free = self.space.free_bytes();
        let wanted = self.space.wanted();
        let requested = if wanted > 0 { wanted + self.space.headroom() } else { 0 };
        if self.has_enough(free, requested) {
            if self.space.is_full() {
                // A rejected reservation is evaluated again when it is retried.
                self.space.refuse_none();
            }
            return Ok(is_requested);
        }

        let usual = segment_capacity(&self.scaled_options(), &*self.disk);
        let low = self.low_bytes(usual);
        let needed = low.max(requested);
        // Data written to the new segment will enlarge the snapshots too.
        let kept_free = self.snapshots.needed_bytes(data_bytes() + usual);

        let mut more = needed;
        loop {
            match self.rotate(more, usual, kept_free) {
                Ok(()) => {
                    self.space.set_headroom(headroom(&self.options, usual));
                    self.space.last_refusal().note_allocated(more);
                    // Clear the disk-full state only after the full allocation succeeds, so that the disk counts as
                    // full during retries.
                    if more == needed {
                        self.space.refuse_none();
                    }
                    return Ok(true);
                }
                Err(error @ Error::DiskFull { needed: disk_bytes, .. }) => {
                    // If even `low` bytes are missing, the journal stays full until it gets them.
                    if more == needed && requested > low {
                        self.space.last_refusal().record(wanted, disk_bytes, self.disk.free_bytes());
                    }

                    // One oversized reservation must not block the others, so retry with half the size.
                    let less = low.max(more / 2);
                    if less == more || less <= free {
                        self.space.refuse_from(0);
                        return match self.make_headroom(free) {
                            // Report the original error, which gives the space that ordinary writes need.
                            Ok(false) | Err(Error::DiskFull { .. }) => Err(error),
                            result => result,
                        };
                    }
                    self.space.refuse_from(more - self.space.headroom());
                    more = less;
                }
                Err(error) => {
                    self.space.refuse_from(0);
                    return Err(error);
                }
            }
        }
    }

    /// Returns whether [`ensure_space`](Writer::ensure_space) has work to do, unless a reservation was rejected.
    pub fn is_low_on_space(&self) -> bool {
        self.space.is_full() || !self.has_enough(self.space.free_bytes(), 0)
    }

    /// Returns the free space below which a segment of `usual` bytes gets a successor.
    fn low_bytes(&self, usual: u64) -> u64 {
        (usual / 4).max(2 * self.space.headroom())
    }

    fn has_enough(&self, free: u64, requested: u64) -> bool {
        let options = self.scaled_options();
        let is_enough = |usual: u64| free >= self.low_bytes(usual).max(requested);
        // The first test usually succeeds, which avoids a system call for the free disk space.
        is_enough(options.segment_bytes) || is_enough(segment_capacity(&options, &*self.disk))
    }

    /// Returns the options with the segment size that the store currently asks for.
    fn scaled_options(&self) -> Options {
        Options { segment_bytes: self.options.segment_bytes.max(self.space.segment_bytes()), ..self.options }
    }

    /// Starts a new segment, and gives up the preallocated space that exceeds the usual size.
    fn rotate_to_usual_size(&mut self) -> Result<(), Error> {
        let usual = segment_capacity(&self.scaled_options(), &*self.disk);
        let surplus = self.space.free_bytes().saturating_sub(usual);
        let dropped = if self.space.take(surplus, 0) { surplus } else { 0 };

        let remaining = self.remaining_bytes() - dropped;
        self.rotate_with(remaining, 0, usual, 0).inspect_err(|_| self.space.release(dropped))
    }

    /// Returns the current segment's reserved and free space.
    fn remaining_bytes(&self) -> u64 {
        self.segment.size - SET_ASIDE_BYTES - self.end
    }

    /// On a full disk, starts a small segment and returns whether it did. It does so if there is no segment yet, if
    /// deletes have used up their headroom, or if the current segment is large, since only older segments can be
    /// purged. `free` is the current segment's free space.
    fn make_headroom(&mut self, free: u64) -> Result<bool, Error> {
        if self.start.is_some() {
            return self.begin_small().map(|()| true);
        }
        let headroom = self.space.headroom();
        let is_due = free < headroom / 2 || self.end > 4 * headroom;
        if is_due {
            self.rotate(headroom.saturating_sub(free), 0, 0)?;
        }
        Ok(is_due)
    }

    /// Starts a new segment with `more` bytes in addition to the current one's reserved and free space. It is enlarged
    /// to `usual` bytes if that leaves `kept_free` bytes on the disk.
    pub(super) fn rotate(&mut self, more: u64, usual: u64, kept_free: u64) -> Result<(), Error> {
        self.rotate_with(self.remaining_bytes(), more, usual, kept_free)
    }

    /// Like `rotate`, but carries only `remaining` bytes of space over to the new segment.
    fn rotate_with(&mut self, remaining: u64, more: u64, usual: u64, kept_free: u64) -> Result<(), Error> {
        // Check first: a failed attempt would briefly take the space, possibly from a snapshot in progress.
        let free = self.disk.free_bytes().saturating_sub(kept_free);
        let initial_bytes = self.start.as_ref().map_or(0, |start| start.copied_bytes() + HEAD_BYTES as u64);
        let min_size = segment_size(initial_bytes + remaining + more);
        let usual = segment_size(initial_bytes + usual).max(min_size);
        if min_size > free {
            return Err(Error::DiskFull { file: "the journal".to_owned(), needed: min_size + kept_free });
        }

        let size = if usual > free { min_size } else { usual };
        let mut created = self.begin_segment(size);
        if matches!(created, Err(Error::DiskFull { .. })) && size > min_size {
            // The disk may have slightly less space than it reports.
            created = self.begin_segment(min_size);
        }

        match created {
            Ok(()) => {
                self.space.release(self.remaining_bytes() - remaining);
                Ok(())
            }
            Err(error) if error.is_transient() => Err(error),
            Err(error) => {
                // If the current segment was deleted with its directory, report that as the cause.
                let removed = self.file.check_name().err();
                Err(self.fail(removed.map_or(error, Error::io("find", &self.segment.name()))))
            }
        }
    }

    fn begin_segment(&mut self, size: u64) -> Result<(), Error> {
        let disk = Arc::clone(&self.disk);
        let (segment, file) = if let Some(start) = &self.start {
            let created = start.begin(&*disk, &self.snapshots, self.hard_state.as_ref(), size)?;
            self.start = None;
            self.durable = self.last;
            created
        } else {
            let position = SegmentPosition {
                epoch: self.segment.epoch,
                number: self.segment.number + 1,
                previous_end: self.end,
                base: self.last,
                entropy: self.options.entropy,
                format: self.segment.format,
                is_shared: self.segment.is_shared,
                hard_state: self.hard_state.as_ref(),
            };
            let draft = NewSegment::new(&*disk, position, size)?;

            // Fsync the current segment before the new one gets its final name, because recovery assumes that a segment
            // with a successor is fully durable.
            if !failpoint!(SegmentTooEarly) {
                self.sync()?;
            }

            if self.file.check_name().is_err() {
                self.lost = self.last;
            }
            draft.finish(&self.snapshots)?
        };

        self.segment = segment;
        self.file = file.into();
        self.end = self.segment.filled;
        self.synced = self.end;
        self.initialized = self.end;
        self.written_back = self.end;
        self.marked = self.end;
        if let Some(unshared) = &mut self.unshared {
            unshared.restart_at(self.end);
        }
        // The new segment starts with the latest hard state.
        self.is_state_pending = false;
        Ok(())
    }
}
