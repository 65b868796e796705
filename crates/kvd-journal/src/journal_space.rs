//! How much may still be written: the preallocated, synced bytes that nobody has taken yet. Committers take from it
//! without I/O and without a lock; the flusher adds to it. Knows nothing of files.

use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use kvd_types::Revision;

use crate::batch_size::BatchSize;
use crate::error::{Error, Refused};
use crate::planted::{self, Bug};
use crate::record::record_bytes;

/// LAST may run this far ahead of the last sync. The other half of the jump is for those who passed the check together.
pub(crate) const AHEAD_MAX: u64 = crate::REVISION_JUMP / 2;

/// Writes are taken where there is room,
const OPEN: u8 = 0;
/// none for now: the disk does not take what is committed already,
const STALLED: u8 = 1;
/// or none any more.
const SHUT: u8 = 2;

/// What a reservation is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A commit that only deletes, which may use the last of the room: how else would a full disk get empty?
    Delete,
    /// Any other.
    Write,
}

/// The room in the journal. Committers share it with the flusher.
#[derive(Debug)]
pub struct Room {
    /// Bytes that are preallocated and that nobody has taken.
    free: AtomicU64,
    /// What only deletes may take of them.
    headroom: AtomicU64,
    /// The newest revision on disk.
    durable: AtomicU64,
    /// Most bytes that were refused since room was last made.
    wanted: AtomicU64,
    /// The disk has no room for batches from this size on; all ones while it has.
    refused: AtomicU64,
    /// `OPEN`, `STALLED` or `SHUT`. Only the writer changes it.
    state: AtomicU8,
    /// Why it is `STALLED`. Set before the state, so that a refused client finds the reason.
    stall_reason: Mutex<Option<String>>,
    /// Why it is `SHUT`, likewise. None if the writer has only ended.
    failure: OnceLock<String>,
}

/// Room that was taken. Goes back when dropped, but for what was written.
#[derive(Debug)]
pub struct Reservation {
    room: Arc<Room>,
    bytes: u64,
}

impl Room {
    pub(crate) fn new(free: u64, headroom: u64, durable: Revision) -> Room {
        Room {
            free: AtomicU64::new(free),
            headroom: AtomicU64::new(headroom),
            durable: AtomicU64::new(durable.0),
            wanted: AtomicU64::new(0),
            refused: AtomicU64::new(u64::MAX),
            state: AtomicU8::new(OPEN),
            stall_reason: Mutex::new(None),
            failure: OnceLock::new(),
        }
    }

    /// Takes room for a batch that becomes at most this long, before anything of its commit has happened. `last` is the
    /// newest revision given. What is not needed in the end goes back.
    ///
    /// # Errors
    /// [`Refused`]; nothing was taken.
    pub fn reserve(
        self: &Arc<Room>,
        batch: BatchSize,
        purpose: Purpose,
        last: Revision,
    ) -> Result<Reservation, Refused> {
        // At worst it is a group of its own.
        let needed = record_bytes(batch.bytes() as u64);
        if planted::is(Bug::UnreservedRoom) {
            return Ok(Reservation { room: Arc::clone(self), bytes: 0 });
        }
        // Pairs with the stores in `stall`, `go_on` and `shut`.
        match self.state.load(Ordering::Acquire) {
            OPEN => {}
            STALLED => return Err(Refused::DiskFull { needed }),
            _ => return Err(Refused::Failed),
        }
        // Pairs with the store in `synced`; an older value only refuses too much.
        if last.0.saturating_sub(self.durable.load(Ordering::Acquire)) >= AHEAD_MAX {
            return Err(Refused::Behind);
        }
        let kept = if purpose == Purpose::Delete { 0 } else { self.headroom() };
        if self.take(needed, kept) {
            return Ok(Reservation { room: Arc::clone(self), bytes: needed });
        }
        // Pairs with the swap in `wanted`.
        self.wanted.fetch_max(needed, Ordering::AcqRel);
        // Pairs with the stores in `refuse_from` and `refuse_none`.
        let full = needed >= self.refused.load(Ordering::Acquire);
        Err(if full { Refused::DiskFull { needed } } else { Refused::Wait { needed } })
    }

    /// Bytes that nobody has taken.
    pub fn free_bytes(&self) -> u64 {
        self.free.load(Ordering::Relaxed) // a figure that stands for nothing else
    }

    /// Whether the last try to make room found none, or the last write no space.
    pub fn is_full(&self) -> bool {
        self.refused.load(Ordering::Acquire) != u64::MAX // pairs with the stores in `refuse_from` and `refuse_none`
            || self.state.load(Ordering::Acquire) == STALLED // pairs with the stores in `stall` and `go_on`
    }

    /// Why the disk does not take what is committed already, if it does not.
    pub fn stall_reason(&self) -> Option<String> {
        self.locked_stall_reason().clone()
    }

    /// Why nothing is written any more, if the journal has failed.
    pub fn failure(&self) -> Option<&String> {
        self.failure.get()
    }

    fn locked_stall_reason(&self) -> MutexGuard<'_, Option<String>> {
        self.stall_reason.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What only deletes may take.
    pub(crate) fn headroom(&self) -> u64 {
        self.headroom.load(Ordering::Relaxed) // a figure that stands for nothing else
    }

    pub(crate) fn set_headroom(&self, bytes: u64) {
        self.headroom.store(bytes, Ordering::Relaxed); // as above
    }

    /// Takes `bytes` if `kept` remain.
    pub(crate) fn take(&self, bytes: u64, kept: u64) -> bool {
        let less = |free: u64| free.checked_sub(bytes).filter(|rest| *rest >= kept);
        // Only the number itself matters: the space it stands for was synced before it was counted.
        self.free.fetch_update(Ordering::Relaxed, Ordering::Relaxed, less).is_ok()
    }

    pub(crate) fn give(&self, bytes: u64) {
        self.free.fetch_add(bytes, Ordering::Relaxed); // as in `take`
    }

    /// What was refused since the last call.
    pub(crate) fn wanted(&self) -> u64 {
        self.wanted.swap(0, Ordering::AcqRel) // pairs with `fetch_max` in `reserve`
    }

    /// The disk has no room for batches from this size on; with 0, for none that does not fit what is free.
    pub(crate) fn refuse_from(&self, bytes: u64) {
        self.refused.store(bytes, Ordering::Release); // pairs with the loads in `reserve` and `is_full`
    }

    /// Whether the disk has room is to be seen.
    pub(crate) fn refuse_none(&self) {
        self.refused.store(u64::MAX, Ordering::Release); // pairs with the loads in `reserve` and `is_full`
    }

    pub(crate) fn synced(&self, durable: Revision) {
        self.durable.store(durable.0, Ordering::Release); // pairs with the load in `reserve`
    }

    /// Takes nothing until the disk has taken what is committed already.
    pub(crate) fn stall(&self, reason: String) {
        *self.locked_stall_reason() = Some(reason);
        self.state.store(STALLED, Ordering::Release); // pairs with the loads in `reserve` and `is_full`
    }

    /// The disk has taken it.
    pub(crate) fn go_on(&self) {
        self.state.store(OPEN, Ordering::Release); // pairs with the loads in `reserve` and `is_full`
        *self.locked_stall_reason() = None;
    }

    pub(crate) fn fail(&self, error: &Error) {
        self.failure.get_or_init(|| error.to_string());
        self.shut();
    }

    pub(crate) fn shut(&self) {
        self.state.store(SHUT, Ordering::Release); // pairs with the load in `reserve`
    }
}

impl Reservation {
    /// Takes over what another holds: what is left of many goes back at once.
    pub fn join(&mut self, mut other: Reservation) {
        self.bytes += std::mem::take(&mut other.bytes);
    }

    /// Of what was taken, `bytes` were written.
    pub(crate) fn spend(mut self, bytes: u64) {
        self.bytes = self.bytes.saturating_sub(bytes);
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.room.give(self.bytes);
        }
    }
}
