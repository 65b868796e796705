//! The queue of commits from the sequencer to the journal and watches. Blocks are allocated in advance, so that a push
//! under the sequencer lock does not allocate.
//!
//! The small commits of a standalone store with a journal bypass this shared queue. Each worker has a lane for them, whose cache
//! lines no other worker writes. The sequencer lock protects the lanes too, so a flush takes exactly the commits up to SEALED.

use std::sync::Arc;

use kvd_journal::{Encoded, Lane, Reservation, Run, Staging};
use kvd_types::{Effect, Revision};

use crate::sync::Padded;

/// The number of lanes. If there are more workers, some of them share a lane.
const LANES: usize = 32;

/// The number of commits per block.
const BLOCK: usize = 512;

/// A new block is requested when fewer slots than this are free. The margin is for commits that are already in flight.
const FREE_SLOTS_MIN: usize = 128;

/// Opaque bytes attached to a cross-partition commit (see `participant`). It is a thin pointer because every queued
/// commit has this field.
pub(crate) type Mark = Arc<Vec<u8>>;

/// One commit, as delivered to the journal and watches.
#[derive(Debug)]
pub struct Batch {
    pub revision: Revision,
    /// The commit's encoded effects, which apply atomically.
    pub(crate) encoded: Encoded,
    /// The effects with whole strings in place of deltas, for a change feed in memory.
    pub(crate) watched: Option<Box<Encoded>>,
    /// The journal space reserved for the commit, or `None` if the queue's consumer is not a journal.
    pub(crate) reservation: Option<Reservation>,
    mark: Option<Mark>,
}

impl Batch {
    /// Creates a batch whose revision is not assigned yet.
    pub(crate) fn new(encoded: Encoded, reservation: Option<Reservation>) -> Batch {
        Batch { revision: Revision(0), encoded, watched: None, reservation, mark: None }
    }

    pub(crate) fn marked(self, mark: &Option<Mark>) -> Batch {
        Batch { mark: mark.clone(), ..self }
    }

    /// Returns the mark passed to [`commit_marked`](crate::Engine::commit_marked).
    pub fn mark(&self) -> Option<&[u8]> {
        self.mark.as_ref().map(|mark| &mark[..])
    }

    /// Returns the memory used, excluding large values that are shared with the store.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let watched_bytes = self.watched.as_deref().map_or(0, Encoded::own_bytes);
        (size_of::<Batch>() + self.encoded.own_bytes() + watched_bytes) as u64
    }

    /// Returns the commit as a change feed in memory keeps it.
    pub(crate) fn into_change(self) -> (Revision, Encoded) {
        (self.revision, self.watched.map_or(self.encoded, |watched| *watched))
    }

    pub fn encoded(&self) -> &Encoded {
        &self.encoded
    }

    /// Takes the commit's space reservation in the Raft log, for the caller that appends it.
    pub fn take_reservation(&mut self) -> Option<Reservation> {
        self.reservation.take()
    }

    pub fn effects(&self) -> Vec<Effect<'static>> {
        self.encoded.effects()
    }
}

/// A worker's commits that are encoded but have no revision yet. They are either all staged for its lane or all batches.
pub(crate) struct LaneWriter {
    lane: usize,
    pub(crate) staging: Staging,
    pub(crate) batches: Vec<Batch>,
}

impl LaneWriter {
    /// Creates the writer of the store's `number`th worker.
    pub(crate) fn new(number: usize) -> LaneWriter {
        LaneWriter { lane: number % LANES, staging: Staging::default(), batches: Vec::new() }
    }

    /// Discards the commits of a failed attempt.
    pub(crate) fn discard(&mut self) {
        self.staging.clear();
        self.batches.clear();
    }
}

/// The lanes of all workers.
#[derive(Default)]
pub(crate) struct Lanes {
    lanes: Box<[Padded<Lane>; LANES]>,
    /// Has a bit for each lane with commits, so that an append need not load the others.
    used: u32,
}

const _: () = assert!(LANES <= u32::BITS as usize);

impl Lanes {
    pub(crate) fn are_empty(&self) -> bool {
        self.used == 0
    }

    /// Queues a worker's staged commits with revisions from `first` on, and returns their size in bytes.
    #[inline]
    pub(crate) fn push(&mut self, writer: &mut LaneWriter, first: Revision) -> u64 {
        // A write would move the cache line between the workers at every commit.
        if self.used & 1 << writer.lane == 0 {
            self.used |= 1 << writer.lane;
        }
        self.lanes[writer.lane].0.push(&mut writer.staging, first)
    }

    /// See [`kvd_journal::merge`].
    pub(crate) fn merge(&mut self, batches: Vec<kvd_journal::Batch>) -> (Vec<Run>, u64) {
        let used = std::mem::take(&mut self.used);
        let lanes = self.lanes.iter_mut().enumerate().filter(|(index, _)| used & 1 << index != 0);
        kvd_journal::merge(lanes.map(|(_, lane)| &mut lane.0), batches)
    }
}

/// An ordered queue of commits: the block being filled, linked to the earlier blocks.
#[derive(Default)]
pub(crate) struct Queue {
    newest: Vec<Batch>,
    before: Option<Box<Queue>>,
}

impl Queue {
    /// Creates an empty queue with one allocated block.
    pub(crate) fn with_block() -> Queue {
        Queue { newest: Vec::with_capacity(BLOCK), before: None }
    }

    pub(crate) fn is_empty(&self) -> bool {
        // The initial block has no capacity, so an earlier block can be empty.
        self.newest.is_empty() && self.before.as_ref().is_none_or(|before| before.is_empty())
    }

    pub(crate) fn is_nearly_full(&self) -> bool {
        self.newest.capacity() - self.newest.len() < FREE_SLOTS_MIN
    }

    /// Appends a commit. This allocates only if concurrent commits use up the free slots before any of them adds a
    /// block.
    pub(crate) fn push(&mut self, batch: Batch) {
        self.newest.push(batch);
    }

    /// Makes the empty `block` the current block.
    pub(crate) fn push_block(&mut self, mut block: Box<Queue>) {
        std::mem::swap(self, &mut block);
        self.before = Some(block);
    }

    /// Removes and returns all commits in order. The current block stays allocated for reuse.
    pub(crate) fn take_all(&mut self) -> Vec<Batch> {
        let mut full = Vec::new();
        while let Some(mut queue) = self.before.take() {
            self.before = queue.before.take();
            full.push(std::mem::take(&mut queue.newest));
        }

        let mut batches = Vec::with_capacity(self.newest.len() + full.iter().map(Vec::len).sum::<usize>());
        for block in full.into_iter().rev() {
            batches.extend(block);
        }
        batches.append(&mut self.newest);
        batches
    }
}

impl Drop for Queue {
    /// Drops the blocks iteratively, so that a long queue cannot overflow the stack.
    fn drop(&mut self) {
        let mut before = self.before.take();
        while let Some(mut queue) = before {
            before = queue.before.take();
        }
    }
}

#[cfg(all(test, not(any(kvd_loom, kvd_shuttle))))]
mod tests {
    use super::*;

    #[test]
    fn queue_keeps_order_and_push_does_not_allocate() {
        for count in [0, 1, BLOCK - FREE_SLOTS_MIN, BLOCK, 5 * BLOCK] {
            let mut queue = Queue::default();
            for revision in 1..=count as u64 {
                if queue.is_nearly_full() {
                    queue.push_block(Box::new(Queue::with_block()));
                }
                let capacity = queue.newest.capacity();
                let mut batch = Batch::new(Encoded::new(&[]).unwrap(), None);
                batch.revision = Revision(revision);
                queue.push(batch);
                assert_eq!(queue.newest.capacity(), capacity);
            }

            assert_eq!(queue.is_empty(), count == 0);
            let revisions: Vec<u64> = queue.take_all().iter().map(|batch| batch.revision.0).collect();
            assert_eq!(revisions, (1..=count as u64).collect::<Vec<_>>());
        }
    }
}
