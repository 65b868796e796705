//! Accounts for the journal's preallocated disk space. Committing threads reserve from it without I/O or locks, and the
//! flusher replenishes it.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use kvd_failpoints::failpoint;
use kvd_types::Revision;

use crate::batch_size::BatchSize;
use crate::disk_refusal::DiskRefusal;
use crate::error::{Error, ReserveError};
use crate::record::record_bytes;

/// How far the last assigned revision may run ahead of the last fsync. The other half of `REVISION_JUMP` is a margin
/// for threads that pass the check concurrently, or that have reserved space for further commits in advance.
pub(crate) const AHEAD_MAX: u64 = crate::REVISION_JUMP / 2;

/// The most space that a thread reserves in advance for its next commits.
const CREDIT_BYTES_MAX: u64 = 64 << 10;

/// A thread reserves at most the free space divided by this number in advance.
const CREDIT_SHARE: u64 = 64;

/// Writes are accepted if there is space.
const OPEN: u8 = 0;
/// Writes are rejected until the disk accepts the data that is already committed.
const STALLED: u8 = 1;
/// Writes are rejected permanently.
const SHUT: u8 = 2;

/// The kind of commit that a reservation is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A commit that only deletes. It may use the last of the space, so that a full disk can be emptied.
    Delete,
    /// Any other commit.
    Write,
}

/// The journal's available disk space, shared by the committing threads and the flusher.
#[derive(Debug)]
pub struct JournalSpace {
    /// The preallocated bytes that are not reserved.
    free: AtomicU64,
    /// The part of `free` that only deletes may reserve.
    headroom: AtomicU64,
    /// The sum of all reservations, less their parts that were released unused.
    used: AtomicU64,
    /// The part of `used` that has been written.
    written: AtomicU64,
    /// The last fsynced revision.
    durable: AtomicU64,
    /// The largest reservation rejected since space was last allocated, in bytes.
    wanted: AtomicU64,
    /// Reservations of at least this size fail as disk-full. `u64::MAX` while the disk has space.
    refused: AtomicU64,
    last_refusal: DiskRefusal,
    /// The size of new segments, if it exceeds the size in the writer's options.
    segment_bytes: AtomicU64,
    /// Whether the writer must start a new segment, even if the current one has space.
    is_rotation_requested: AtomicBool,
    /// `OPEN`, `STALLED` or `SHUT`. Only the writer changes it.
    state: AtomicU8,
    /// The reason why the journal is stalled. It is set before `state` becomes `STALLED`, so that a rejected client
    /// always finds it.
    stall_reason: Mutex<Option<String>>,
    /// The error that stopped the journal, set before `state` becomes `SHUT`. Empty if the writer was closed normally.
    failure: OnceLock<String>,
}

/// Reserved journal space. The unwritten part is released on drop.
#[derive(Debug)]
pub struct Reservation {
    space: Arc<JournalSpace>,
    bytes: u64,
}

impl JournalSpace {
    pub(crate) fn new(free: u64, headroom: u64, durable: Revision) -> JournalSpace {
        JournalSpace {
            free: AtomicU64::new(free),
            headroom: AtomicU64::new(headroom),
            used: AtomicU64::new(0),
            written: AtomicU64::new(0),
            durable: AtomicU64::new(durable.0),
            wanted: AtomicU64::new(0),
            refused: AtomicU64::new(u64::MAX),
            last_refusal: DiskRefusal::default(),
            segment_bytes: AtomicU64::new(0),
            is_rotation_requested: AtomicBool::new(false),
            state: AtomicU8::new(OPEN),
            stall_reason: Mutex::new(None),
            failure: OnceLock::new(),
        }
    }

    /// Reserves space for a batch of at most this size, before its commit has any effect. `last` is the last assigned
    /// revision. Unused space is released later.
    pub fn reserve(
        self: &Arc<JournalSpace>,
        batch: BatchSize,
        purpose: Purpose,
        last: Revision,
    ) -> Result<Reservation, ReserveError> {
        // In the worst case, the batch is alone in its record.
        self.reserve_bytes(record_bytes(batch.bytes() as u64), purpose, last)
    }

    /// Reserves `needed` bytes and, if space is plentiful, some more for later commits.
    #[cold]
    pub(crate) fn reserve_ahead(
        self: &Arc<JournalSpace>,
        needed: u64,
        purpose: Purpose,
        last: Revision,
    ) -> Result<Reservation, ReserveError> {
        let mut reservation = self.reserve_bytes(needed, purpose, last)?;
        let credit = (self.free_bytes() / CREDIT_SHARE).min(CREDIT_BYTES_MAX);
        if self.is_open_and_not_full() && !failpoint!(UnreservedSpace) && self.take(credit, 2 * self.headroom()) {
            reservation.join(self.new_reservation(credit));
        }
        Ok(reservation)
    }

    /// Returns whether the journal accepts writes and the disk is not full. Otherwise, no space is reserved in advance.
    #[inline]
    pub(crate) fn is_open_and_not_full(&self) -> bool {
        // Acquire: pairs with the atomic stores in `stall`, `resume` and `shut`.
        let is_open = self.state.load(Ordering::Acquire) == OPEN;
        is_open && self.refused.load(Ordering::Acquire) == u64::MAX // pairs with `refuse_from` and `refuse_none`
    }

    fn reserve_bytes(
        self: &Arc<JournalSpace>,
        needed: u64,
        purpose: Purpose,
        last: Revision,
    ) -> Result<Reservation, ReserveError> {
        failpoint!(UnreservedSpace, return Ok(Reservation { space: Arc::clone(self), bytes: 0 }));

        // Pairs with the atomic stores in `stall`, `resume` and `shut`.
        match self.state.load(Ordering::Acquire) {
            OPEN => {}
            STALLED => return Err(ReserveError::DiskFull { needed }),
            _ => return Err(ReserveError::Failed),
        }
        // Pairs with the atomic store in `synced`. A stale value can only cause a needless rejection.
        if last.0.saturating_sub(self.durable.load(Ordering::Acquire)) >= AHEAD_MAX {
            return Err(ReserveError::Behind);
        }

        let kept = if purpose == Purpose::Delete { 0 } else { self.headroom() };
        if self.take(needed, kept) {
            return Ok(self.new_reservation(needed));
        }

        // Pairs with the swap in `wanted`.
        self.wanted.fetch_max(needed, Ordering::AcqRel);
        // Pairs with the atomic stores in `refuse_from` and `refuse_none`.
        let is_full = needed >= self.refused.load(Ordering::Acquire);
        Err(if is_full { ReserveError::DiskFull { needed } } else { ReserveError::Wait { needed } })
    }

    /// Returns the reservation for `bytes` that have been taken from the free space.
    fn new_reservation(self: &Arc<JournalSpace>, bytes: u64) -> Reservation {
        self.used.fetch_add(bytes, Ordering::Relaxed); // Relaxed: the count guards no other data
        Reservation { space: Arc::clone(self), bytes }
    }

    /// Returns the bytes that are reserved now, plus [`written_bytes`](JournalSpace::written_bytes).
    pub fn used_bytes(&self) -> u64 {
        self.used.load(Ordering::Relaxed) // Relaxed: the count guards no other data
    }

    /// Returns the reserved bytes that have been written since the journal was opened.
    pub fn written_bytes(&self) -> u64 {
        self.written.load(Ordering::Relaxed) // Relaxed: the count guards no other data
    }

    /// Returns whether the disk had no space for even the smallest preallocation.
    pub fn is_exhausted(&self) -> bool {
        self.refused.load(Ordering::Acquire) == 0 // pairs with the atomic stores in `refuse_from` and `refuse_none`
    }

    /// Returns the preallocated bytes that are not reserved.
    pub fn free_bytes(&self) -> u64 {
        self.free.load(Ordering::Relaxed) // Relaxed: the count guards no other data
    }

    /// Returns whether the last preallocation or the last write failed for lack of space.
    pub fn is_full(&self) -> bool {
        self.refused.load(Ordering::Acquire) != u64::MAX // pairs with the atomic stores in `refuse_from` and `refuse_none`
            || self.state.load(Ordering::Acquire) == STALLED // Acquire: pairs with the atomic stores in `stall` and `resume`
    }

    /// Returns the last refusal of a large reservation, which outlasts [`is_full`](JournalSpace::is_full).
    pub fn last_refusal(&self) -> &DiskRefusal {
        &self.last_refusal
    }

    /// Returns why committed data cannot currently be written, if the journal is stalled.
    pub fn stall_reason(&self) -> Option<String> {
        self.locked_stall_reason().clone()
    }

    /// Returns the error that stopped the journal, if it has failed.
    pub fn failure(&self) -> Option<&String> {
        self.failure.get()
    }

    fn locked_stall_reason(&self) -> MutexGuard<'_, Option<String>> {
        self.stall_reason.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Enlarges new segments to `bytes`, so that a large or busy store needs few files.
    pub fn set_segment_bytes(&self, bytes: u64) {
        self.segment_bytes.store(bytes, Ordering::Relaxed); // Relaxed: the size guards no other data
    }

    pub fn segment_bytes(&self) -> u64 {
        self.segment_bytes.load(Ordering::Relaxed) // Relaxed: the size guards no other data
    }

    /// Makes the next [`ensure_space`](crate::Writer::ensure_space) start a new segment, so that the current one can be purged.
    pub fn request_rotation(&self) {
        self.is_rotation_requested.store(true, Ordering::Relaxed); // Relaxed: the flag guards no other data
    }

    pub(crate) fn take_rotation_request(&self) -> bool {
        self.is_rotation_requested.swap(false, Ordering::Relaxed) // Relaxed: the flag guards no other data
    }

    /// Returns the bytes that only deletes may reserve.
    pub fn headroom(&self) -> u64 {
        self.headroom.load(Ordering::Relaxed) // Relaxed: the count guards no other data
    }

    pub(crate) fn set_headroom(&self, bytes: u64) {
        self.headroom.store(bytes, Ordering::Relaxed); // Relaxed: the count guards no other data
    }

    /// Reserves `bytes` if at least `kept` bytes remain afterwards.
    pub(crate) fn take(&self, bytes: u64, kept: u64) -> bool {
        let subtract = |free: u64| free.checked_sub(bytes).filter(|rest| *rest >= kept);
        // Relaxed is enough: the space was fsynced before it was added to the count.
        self.free.try_update(Ordering::Relaxed, Ordering::Relaxed, subtract).is_ok()
    }

    pub(crate) fn release(&self, bytes: u64) {
        self.free.fetch_add(bytes, Ordering::Relaxed); // Relaxed: the count guards no other data
    }

    /// Returns and resets the size of the largest rejected reservation.
    pub(crate) fn wanted(&self) -> u64 {
        self.wanted.swap(0, Ordering::AcqRel) // AcqRel: pairs with `fetch_max` in `reserve`
    }

    /// Makes reservations of at least `bytes` fail as disk-full if they do not fit the free space.
    pub(crate) fn refuse_from(&self, bytes: u64) {
        self.refused.store(bytes, Ordering::Release); // Release: pairs with the loads in `reserve` and `is_full`
    }

    /// Clears the disk-full state, so that reservations wait for the next preallocation.
    pub(crate) fn refuse_none(&self) {
        self.refused.store(u64::MAX, Ordering::Release); // Release: pairs with the loads in `reserve` and `is_full`
    }

    pub(crate) fn synced(&self, durable: Revision) {
        self.durable.store(durable.0, Ordering::Release); // Release: pairs with the load in `reserve`
    }

    /// Rejects all reservations until the data that is already committed has been written.
    pub(crate) fn stall(&self, reason: String) {
        *self.locked_stall_reason() = Some(reason);
        self.state.store(STALLED, Ordering::Release); // Release: pairs with the loads in `reserve` and `is_full`
    }

    /// Accepts reservations again after a stall.
    pub(crate) fn resume(&self) {
        self.state.store(OPEN, Ordering::Release); // Release: pairs with the loads in `reserve` and `is_full`
        *self.locked_stall_reason() = None;
    }

    pub(crate) fn fail(&self, error: &Error) {
        self.failure.get_or_init(|| error.to_string());
        self.shut();
    }

    pub(crate) fn shut(&self) {
        self.state.store(SHUT, Ordering::Release); // Release: pairs with the load in `reserve`
    }
}

impl Reservation {
    /// Merges `other` into this reservation, so that their unused space is released in one step.
    pub fn join(&mut self, mut other: Reservation) {
        self.bytes += std::mem::take(&mut other.bytes);
    }

    /// Moves up to `bytes` of this reservation to a new one.
    pub(crate) fn split(&mut self, bytes: u64) -> Reservation {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Reservation { space: Arc::clone(&self.space), bytes }
    }

    /// Moves up to `bytes` of this reservation to `other`. If `other` exists, this writes to no shared memory.
    #[inline]
    pub(crate) fn transfer(&mut self, bytes: u64, other: &mut Option<Reservation>) {
        let bytes = bytes.min(self.bytes);
        other.get_or_insert_with(|| self.split(0)).bytes += bytes;
        self.bytes -= bytes;
    }

    /// Consumes `bytes` of the reservation and releases the rest.
    pub(crate) fn spend(mut self, bytes: u64) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        self.space.written.fetch_add(bytes, Ordering::Relaxed); // Relaxed: the count guards no other data
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.space.used.fetch_sub(self.bytes, Ordering::Relaxed); // Relaxed: the count guards no other data
            self.space.release(self.bytes);
        }
    }
}
