//! Reserves journal space for a commit, and encodes the commit for the journal.
//!
//! Only this step and the memory limit make a commit wait for capacity, so the caller must hold no lock while it reserves.

use kvd_journal::{BatchSize, EncodeBuffer, Encoded, Purpose, Reservation, ReserveError};
use kvd_types::{Effect, Error, Limit, LimitExceeded};

use crate::commit::mutation::CapacityDemand;
use crate::commit::queue::{Batch, LaneWriter, Mark};
use crate::durability::journal::Journal;
use crate::durability::pause::Pause;
use crate::request_thread;
use crate::store::{EngineState, Worker};
use crate::sync::lock;

/// The journal space of one commit.
pub(crate) enum Space {
    /// The worker's staging buffer holds the space, and the commit goes to the worker's lane.
    InLane,
    /// The commit is queued as a batch. It has no reservation if the store has no journal or the commit is already in the log.
    InBatch(Option<Reservation>),
}

impl Space {
    /// Reserves space for a commit. A small commit of a standalone store uses a lane.
    #[inline]
    pub(crate) fn reserve(
        store: &EngineState,
        worker: &mut Worker,
        size: BatchSize,
        purpose: Purpose,
    ) -> Result<Space, Error> {
        worker.lane.discard();
        if let Some(journal) = store.durable.get().filter(|journal| !journal.is_member() && !worker.is_applying) {
            let staging = &mut worker.lane.staging;
            if staging.fits(size.timed()) && worker.mark.is_none() {
                let size = stored_size(store, journal, size);
                wait_for(store, journal, || staging.reserve(&journal.space, size, purpose, || store.sequencer.last()))?;
                return Ok(Space::InLane);
            }
        }

        let reservation = reserve(store, worker, size, purpose)?;
        store.sequencer.reserve_queue_slot();
        Ok(Space::InBatch(reservation))
    }

    /// Secures space of the same kind for a further commit of a pass, unless that requires waiting.
    #[inline]
    pub(crate) fn try_renew(&mut self, store: &EngineState, lane: &LaneWriter, demand: &CapacityDemand) -> bool {
        let Some(journal) = store.durable.get() else { return true };
        // While snapshots lag behind, each commit must be delayed.
        if !journal.is_member() && journal.account.has_debt() {
            return false;
        }

        let size = stored_size(store, journal, demand.journal);
        match self {
            Space::InLane => lane.staging.has_space(&journal.space, size),
            Space::InBatch(reservation) => {
                *reservation = journal.space.reserve(size, demand.purpose, store.sequencer.last()).ok();
                reservation.take_if(|_| journal.log().is_some_and(|log| !log.fits_quorum(demand.purpose)));
                reservation.is_some()
            }
        }
    }

    /// Returns the size that the commit may have, if it has reserved `size`. A lane usually has space for more.
    #[inline]
    pub(crate) fn granted(&self, worker: &Worker, size: BatchSize) -> BatchSize {
        match self {
            Space::InLane => worker.lane.staging.size_max().unwrap_or(size),
            Space::InBatch(_) => size,
        }
    }

    /// Encodes a commit for the journal and watches, and adds it to `lane`. `whole_strings` is empty, or has the put that watches
    /// get for each delta.
    #[inline]
    pub(crate) fn encode(
        &mut self,
        lane: &mut LaneWriter,
        buffer: &mut EncodeBuffer,
        time_ms: Option<u64>,
        effects: &[Effect<'_>],
        whole_strings: &[Effect<'_>],
        mark: &Option<Mark>,
    ) {
        match self {
            Space::InLane => lane.staging.push(time_ms, effects),
            Space::InBatch(reservation) => {
                let encoded =
                    Encoded::within(buffer, time_ms, effects).expect("oversized commits are rejected earlier");
                let mut batch = Batch::new(encoded, reservation.take()).marked(mark);
                if !whole_strings.is_empty() {
                    batch.watched = encode_for_watches(buffer, time_ms, effects, whole_strings);
                }
                lane.batches.push(batch);
            }
        }
    }

    /// Works like [`Space::encode`] without whole strings, but frees each effect of a batch before it takes the next.
    pub(crate) fn encode_each(
        &mut self,
        lane: &mut LaneWriter,
        buffer: &mut EncodeBuffer,
        time_ms: Option<u64>,
        effects: &mut dyn Iterator<Item = Effect<'_>>,
        mark: &Option<Mark>,
    ) {
        match self {
            Space::InLane => lane.staging.push(time_ms, &Vec::from_iter(effects)),
            Space::InBatch(reservation) => {
                let encoded =
                    Encoded::within(buffer, time_ms, effects).expect("oversized commits are rejected earlier");
                lane.batches.push(Batch::new(encoded, reservation.take()).marked(mark));
            }
        }
    }
}

/// Encodes a commit with `whole_strings` in place of its deltas. Returns `None` if they exceed the size of a batch. Watches then
/// get the deltas, and read the strings from the index.
fn encode_for_watches<'k>(
    buffer: &mut EncodeBuffer,
    time_ms: Option<u64>,
    effects: &[Effect<'k>],
    whole_strings: &[Effect<'k>],
) -> Option<Box<Encoded>> {
    let mut whole_strings = whole_strings.iter();
    let effects = effects.iter().map(|effect| match effect {
        Effect::Delta { .. } => whole_strings.next().expect("each delta has a whole string"),
        other => other,
    });
    Encoded::within(buffer, time_ms, effects).ok().map(Box::new)
}

/// Reserves space for a commit that will be queued as a batch, if the store has a journal.
pub(crate) fn reserve(
    store: &EngineState,
    worker: &Worker,
    size: BatchSize,
    purpose: Purpose,
) -> Result<Option<Reservation>, Error> {
    // A replicated commit is already in the log.
    if worker.is_applying {
        return Ok(None);
    }
    let Some(journal) = store.durable.get() else { return Ok(None) };

    let size = stored_size(store, journal, size);
    let size = worker.mark.as_ref().map_or(size, |mark| size.put(0, mark.len(), 0));
    size.check().map_err(|large| {
        let max = large.max as u64;
        let actual = Some(large.actual as u64);
        Error::LimitExceeded(LimitExceeded { limit: Limit::BatchBytes, max, actual, item: None })
    })?;

    loop {
        let reservation = wait_for(store, journal, || journal.space.reserve(size, purpose, store.sequencer.last()))?;
        let Some(log) = journal.log().filter(|log| !log.fits_quorum(purpose)) else { return Ok(Some(reservation)) };

        // Smaller commits must be able to pass this one while it waits.
        let needed = reservation.bytes();
        drop(reservation);
        if log.is_quorum_full() {
            return Err(Error::DiskFull { needed });
        }

        request_thread::check_wait()?;
        if !log.wait_for_quorum_space(needed) {
            return Err(Error::DiskFull { needed });
        }
    }
}

/// Returns the size of a commit with its time and its Raft entry, if the journal stores them.
#[inline]
fn stored_size(store: &EngineState, journal: &Journal, size: BatchSize) -> BatchSize {
    let size = if store.keeps_history() { size.timed() } else { size };
    if journal.is_member() { size.in_entry() } else { size }
}

/// Repeats `try_reserve` until it succeeds, and flushes the journal in between. Fails if flushing cannot provide the space.
#[inline]
fn wait_for<T>(
    store: &EngineState,
    journal: &Journal,
    mut try_reserve: impl FnMut() -> Result<T, ReserveError>,
) -> Result<T, Error> {
    if journal.account.has_debt() {
        wait_for_snapshots(journal)?;
    }

    let mut has_tried = false;
    loop {
        let must_sync = match try_reserve() {
            Ok(reserved) => return Ok(reserved),
            Err(ReserveError::Wait { .. }) => false,
            Err(ReserveError::Behind) => true,
            Err(ReserveError::DiskFull { needed }) => match *lock(&journal.pause) {
                // Running out of file descriptors or memory is usually brief, so retry once.
                Some(Pause::System(_)) if !std::mem::replace(&mut has_tried, true) => false,
                Some(Pause::System(_)) => return Err(Error::Shortage),
                _ => return Err(Error::DiskFull { needed }),
            },
            Err(ReserveError::Failed) => {
                store.check_open()?;
                return Err(Error::JournalFailed);
            }
        };

        request_thread::check_wait()?;
        // The next reservation attempt reports any failure of this flush.
        let _ = journal.flush(store, store.sequencer.now().elapsed_ms, must_sync);
    }
}

/// Delays a writer that outruns the snapshots. A cluster member delays its log entries instead, which blocks no thread.
#[cold]
fn wait_for_snapshots(journal: &Journal) -> Result<(), Error> {
    if !journal.is_member() {
        request_thread::check_wait()?;
        journal.account.pay_debt(request_thread::pause);
    }
    Ok(())
}
