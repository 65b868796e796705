//! Commits on their way from SEQ to the journal or to watches. Owns the memory in which they lie, many in one
//! piece and in order, so that none is asked for inside SEQ; knows nothing of when they are taken.

use std::sync::Arc;

use kvd_journal::{Encoded, Reservation};
use kvd_types::{Effect, Revision};

/// Commits of a block.
const BLOCK: usize = 512;

/// With so few places left the queue is to get another block: for the commits that are on their way meanwhile.
const PLACES_MIN: usize = 128;

/// See `part`. One word, since every commit has a place for it.
pub(crate) type Mark = Arc<Vec<u8>>;

/// One commit, as the journal and who watches get it.
#[derive(Debug)]
pub struct Batch {
    /// The commit's.
    pub revision: Revision,
    /// What it changed, all or nothing, as bytes.
    pub(crate) encoded: Encoded,
    /// Its room in the journal; none where someone else than a journal takes what is queued.
    pub(crate) reservation: Option<Reservation>,
    mark: Option<Mark>,
}

impl Batch {
    /// A commit that has no revision yet.
    pub(crate) fn new(encoded: Encoded, reservation: Option<Reservation>) -> Batch {
        Batch { revision: Revision(0), encoded, reservation, mark: None }
    }

    pub(crate) fn marked(self, mark: &Option<Mark>) -> Batch {
        Batch { mark: mark.clone(), ..self }
    }

    /// What [`commit_marked`](crate::Engine::commit_marked) was given.
    pub fn mark(&self) -> Option<&[u8]> {
        self.mark.as_ref().map(|mark| &mark[..])
    }

    /// Memory it takes, without large values, which it shares with the store.
    pub(crate) fn memory_bytes(&self) -> u64 {
        (size_of::<Batch>() + self.encoded.own_bytes()) as u64
    }

    /// The same as bytes.
    pub fn encoded(&self) -> &Encoded {
        &self.encoded
    }

    /// The room that it has in the log of a member, for whoever appends it there.
    pub fn take_reservation(&mut self) -> Option<Reservation> {
        self.reservation.take()
    }

    /// What it changed, all or nothing.
    pub fn effects(&self) -> Vec<Effect<'static>> {
        self.encoded.effects()
    }
}

/// Commits in order: a block that is being filled, and the full ones before it.
#[derive(Default)]
pub(crate) struct Queue {
    newest: Vec<Batch>,
    before: Option<Box<Queue>>,
}

impl Queue {
    /// Empty, with memory for some.
    pub(crate) fn with_room() -> Queue {
        Queue { newest: Vec::with_capacity(BLOCK), before: None }
    }

    pub(crate) fn is_empty(&self) -> bool {
        // The very first one has no room, and stays before the next.
        self.newest.is_empty() && self.before.as_ref().is_none_or(|before| before.is_empty())
    }

    /// Whether it is to get another block.
    pub(crate) fn is_short(&self) -> bool {
        self.newest.capacity() - self.newest.len() < PLACES_MIN
    }

    /// Adds a commit. It asks for memory only if more threads than there were places left commit at once, before any of them can
    /// add a block.
    pub(crate) fn push(&mut self, batch: Batch) {
        self.newest.push(batch);
    }

    /// Goes on in `block`, which is empty.
    pub(crate) fn go_on_in(&mut self, mut block: Box<Queue>) {
        std::mem::swap(self, &mut block);
        self.before = Some(block);
    }

    /// Takes all commits, in order. The memory of a block stays, for others.
    pub(crate) fn take_all(&mut self) -> Vec<Batch> {
        let mut full = Vec::new();
        while let Some(mut queue) = self.before.take() {
            self.before = queue.before.take();
            full.push(std::mem::take(&mut queue.newest));
        }
        let mut batches = Vec::with_capacity(self.newest.len() + full.iter().map(Vec::len).sum::<usize>());
        full.into_iter().rev().for_each(|block| batches.extend(block));
        batches.append(&mut self.newest);
        batches
    }
}

impl Drop for Queue {
    /// One after the other: a long queue must not end in a deep recursion.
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
    fn commits_leave_in_order_and_ask_for_no_memory_on_their_way() {
        for count in [0, 1, BLOCK - PLACES_MIN, BLOCK, 5 * BLOCK] {
            let mut queue = Queue::default();
            for revision in 1..=count as u64 {
                if queue.is_short() {
                    queue.go_on_in(Box::new(Queue::with_room()));
                }
                let places = queue.newest.capacity();
                let mut batch = Batch::new(Encoded::new(&[]).unwrap(), None);
                batch.revision = Revision(revision);
                queue.push(batch);
                assert_eq!(queue.newest.capacity(), places);
            }
            assert_eq!(queue.is_empty(), count == 0);
            let revisions: Vec<u64> = queue.take_all().iter().map(|batch| batch.revision.0).collect();
            assert_eq!(revisions, (1..=count as u64).collect::<Vec<_>>());
        }
    }
}
