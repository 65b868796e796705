//! Per-thread queues of small commits, so that committing threads share no queue and no space counter.
//!
//! A thread encodes its commits in a [`Staging`] buffer. Once they have revisions, it copies them to its [`Lane`]. The thread
//! that appends them takes all lanes at once, and [`merge`] restores the order of the revisions. The caller provides the lock
//! that protects the lanes.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Buf, BytesMut};
use kvd_types::{ContentType, Effect, Key, Kind, Revision};

use crate::batch::{Batch, COPIED_BYTES_MIN, encode_effect, encode_patch_head, encode_put, encode_time};
use crate::batch_size::{BATCH_HEAD_BYTES, BatchSize, TIME_BYTES};
use crate::error::ReserveError;
use crate::journal_space::{JournalSpace, Purpose, Reservation};
use crate::record::record_bytes;
use crate::run::{Commits, Run};

/// The most bytes that can be staged at once. A larger commit must be queued as a [`Batch`].
pub const STAGED_BYTES_MAX: usize = 8 << 10;

/// The capacity of one block of a lane.
const BLOCK_BYTES: usize = 4 * STAGED_BYTES_MAX;

/// The size at which merging starts a new run.
const RUN_BYTES: usize = 1 << 20;

const _: () = assert!(STAGED_BYTES_MAX < COPIED_BYTES_MIN, "a staged commit has no shared value");

/// One thread's commits that are encoded but have no revision yet.
#[derive(Debug, Default)]
pub struct Staging {
    /// Complete batches, whose revisions are 0.
    bytes: Vec<u8>,
    /// The journal space that the batches need if each ends up in a record of its own.
    needed: u64,
    /// Journal space that was reserved in advance, for the staged commits and later ones.
    credit: Option<Reservation>,
    /// An empty block, so that a full lane can grow without allocating.
    spare: Option<Box<Block>>,
}

/// A queue of commits in ascending order of revision, with gaps for the commits in other lanes.
#[derive(Debug, Default)]
pub struct Lane {
    newest: Option<Box<Block>>,
    /// The journal space for the commits in this lane.
    reserved: Option<Reservation>,
}

#[derive(Debug)]
struct Block {
    bytes: Vec<u8>,
    older: Option<Box<Block>>,
}

impl Drop for Block {
    /// Drops the older blocks iteratively, so that a long lane cannot overflow the stack.
    fn drop(&mut self) {
        let mut older = self.older.take();
        while let Some(mut block) = older {
            older = block.older.take();
        }
    }
}

impl Staging {
    /// Discards the staged commits. Their journal space remains available for later commits.
    #[inline]
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.needed = 0;
    }

    /// Returns whether a further commit of this size can be staged.
    #[inline]
    pub fn fits(&self, size: BatchSize) -> bool {
        size.bytes() <= STAGED_BYTES_MAX - self.bytes.len()
    }

    /// Secures journal space and memory for the staged commits and a further one of at most `size`. `last` returns the last
    /// assigned revision. After an error, the staged commits have no space either and must be discarded.
    #[inline]
    pub fn reserve(
        &mut self,
        space: &Arc<JournalSpace>,
        size: BatchSize,
        purpose: Purpose,
        last: impl FnOnce() -> Revision,
    ) -> Result<(), ReserveError> {
        let needed = self.needed + record_bytes(size.bytes() as u64);
        if self.spare.is_none() {
            self.spare = Some(Box::new(Block { bytes: Vec::with_capacity(BLOCK_BYTES), older: None }));
        }

        if !self.has_credit(space, needed) {
            // Release the old credit first, because it may be the last space on a full disk.
            self.credit = None;
            self.credit = Some(space.reserve_ahead(needed, purpose, last())?);
        }
        Ok(())
    }

    /// Returns whether a further commit of this size can be staged with the space that [`reserve`](Staging::reserve) has secured.
    #[inline]
    pub fn has_space(&self, space: &JournalSpace, size: BatchSize) -> bool {
        self.fits(size) && self.has_credit(space, self.needed + record_bytes(size.bytes() as u64))
    }

    #[inline]
    fn has_credit(&self, space: &JournalSpace, needed: u64) -> bool {
        space.is_open_and_not_full() && self.credit.as_ref().is_some_and(|credit| credit.bytes() >= needed)
    }

    /// Returns the largest size of a commit without its time, if nothing is staged and the space for that size is secured.
    #[inline]
    pub fn size_max(&self) -> Option<BatchSize> {
        let is_secured = self.credit.as_ref()?.bytes() >= record_bytes(STAGED_BYTES_MAX as u64);
        (is_secured && self.bytes.is_empty()).then(|| BatchSize::of(STAGED_BYTES_MAX - TIME_BYTES))
    }

    /// Stages a commit, with its time if given. [`fits`](Staging::fits) and [`reserve`](Staging::reserve) must have accepted it.
    pub fn push(&mut self, time_ms: Option<u64>, effects: &[Effect<'_>]) {
        let start = self.begin(time_ms);
        for effect in effects {
            assert!(encode_effect(&mut self.bytes, effect).is_none(), "a staged commit has no shared value");
        }
        self.end(start, effects.len() + usize::from(time_ms.is_some()));
    }

    /// Like [`push`](Staging::push) for a commit that writes one value. It needs no owned value.
    #[inline(always)]
    pub fn push_put(
        &mut self,
        time_ms: Option<u64>,
        key: &Key<'_>,
        value: &[u8],
        content_type: Option<&ContentType>,
        expires_at_ms: Option<u64>,
    ) {
        let start = self.begin(time_ms);
        encode_put(&mut self.bytes, key, value, content_type, expires_at_ms);
        self.end(start, 1 + usize::from(time_ms.is_some()));
    }

    /// Like [`push_put`](Staging::push_put), for a commit that edits one collection.
    #[inline]
    pub fn push_patch(
        &mut self,
        time_ms: Option<u64>,
        key: &Key<'_>,
        kind: Kind,
        base: Option<Revision>,
        edits: &[u8],
        expires_at_ms: Option<u64>,
    ) {
        let start = self.begin(time_ms);
        encode_patch_head(&mut self.bytes, key, kind as u8, base, edits.len(), expires_at_ms);
        self.bytes.extend_from_slice(edits);
        self.end(start, 1 + usize::from(time_ms.is_some()));
    }

    /// Starts a batch, and returns its offset.
    #[inline]
    fn begin(&mut self, time_ms: Option<u64>) -> usize {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(&[0; BATCH_HEAD_BYTES]);
        if let Some(time_ms) = time_ms {
            encode_time(&mut self.bytes, time_ms);
        }
        start
    }

    /// Completes the header of the batch at offset `start`.
    #[inline]
    fn end(&mut self, start: usize, items: usize) {
        let batch = &mut self.bytes[start..];
        let len = batch.len() - BATCH_HEAD_BYTES;
        batch[8..12].copy_from_slice(&(len as u32).to_le_bytes());
        batch[12..16].copy_from_slice(&(items as u32).to_le_bytes());
        self.needed += record_bytes(batch.len() as u64);
    }
}

impl Lane {
    pub fn is_empty(&self) -> bool {
        self.newest.as_ref().is_none_or(|block| block.bytes.is_empty())
    }

    /// Moves the staged commits to this lane and gives them revisions, starting with `first`. Returns their size in bytes. This
    /// neither allocates nor fails.
    #[inline]
    pub fn push(&mut self, staging: &mut Staging, first: Revision) -> u64 {
        let mut at = 0;
        let mut revision = first.0;
        while let Some(head) = staging.bytes[at..].first_chunk_mut::<BATCH_HEAD_BYTES>() {
            head[..8].copy_from_slice(&revision.to_le_bytes());
            at += batch_bytes(head);
            revision += 1;
        }

        let block = match &mut self.newest {
            Some(block) if block.bytes.len() + at <= BLOCK_BYTES => block,
            newest => {
                let mut block = staging.spare.take().expect("`reserve` provides a block");
                block.older = newest.take();
                newest.insert(block)
            }
        };
        block.bytes.extend_from_slice(&staging.bytes);

        staging.credit.as_mut().expect("`reserve` provides space").transfer(staging.needed, &mut self.reserved);
        staging.clear();
        at as u64
    }

    /// Iterates over the blocks' contents, newest first.
    fn blocks(&self) -> impl Iterator<Item = &[u8]> {
        std::iter::successors(self.newest.as_deref(), |block| block.older.as_deref()).map(|block| &block.bytes[..])
    }

    /// Removes all commits, and keeps one block for reuse.
    fn clear(&mut self) {
        if let Some(block) = &mut self.newest {
            block.bytes.clear();
            block.older = None;
        }
    }
}

/// Returns the size of the batch at the start of `bytes`, including its header.
#[inline]
fn batch_bytes(bytes: &[u8]) -> usize {
    BATCH_HEAD_BYTES + (&bytes[8..12]).get_u32_le() as usize
}

/// Returns the revision of the batch at the start of `bytes`, or `None` if there is none.
#[inline]
fn revision_of(bytes: &[u8]) -> Option<u64> {
    bytes.first_chunk().copied().map(u64::from_le_bytes)
}

/// The unread part of a lane.
struct LaneReader<'a> {
    current: &'a [u8],
    /// The blocks that follow `current`, newest first.
    later: Vec<&'a [u8]>,
}

impl<'a> LaneReader<'a> {
    fn new(lane: &'a Lane) -> LaneReader<'a> {
        let mut later: Vec<_> = lane.blocks().collect();
        LaneReader { current: later.pop().unwrap_or_default(), later }
    }

    /// Takes the batches at the start of the current block that have consecutive revisions from `first`. Returns their bytes
    /// and their number.
    fn take_from(&mut self, first: u64) -> (&'a [u8], u32) {
        let mut len = 0;
        let mut count = 0;
        while revision_of(&self.current[len..]) == Some(first + u64::from(count)) {
            len += batch_bytes(&self.current[len..]);
            count += 1;
        }

        let (taken, rest) = self.current.split_at(len);
        self.current = if rest.is_empty() { self.later.pop().unwrap_or_default() } else { rest };
        (taken, count)
    }
}

/// Empties `lanes`, and returns their commits together with `batches`, in the order of their revisions. Also returns the bytes
/// that were in the lanes.
pub fn merge<'a>(lanes: impl Iterator<Item = &'a mut Lane>, batches: Vec<Batch>) -> (Vec<Run>, u64) {
    let mut lanes: Vec<&mut Lane> = lanes.filter(|lane| !lane.is_empty()).collect();
    let mut reserved = None;
    for reservation in lanes.iter_mut().filter_map(|lane| lane.reserved.as_mut()) {
        reservation.transfer(reservation.bytes(), &mut reserved);
    }

    let total: usize = lanes.iter().flat_map(|lane| lane.blocks()).map(<[u8]>::len).sum();

    let mut readers: Vec<_> = lanes.iter().map(|lane| LaneReader::new(lane)).collect();
    let mut batches = VecDeque::from(batches);
    let mut runs = Vec::new();
    let mut bytes = BytesMut::new();
    let mut remaining = total;
    while let Some(first) = readers.iter().filter_map(|reader| revision_of(reader.current)).min() {
        while let Some(batch) = batches.pop_front_if(|batch| batch.revision.0 < first) {
            runs.push(batch.into());
        }

        if bytes.capacity() < remaining.min(BLOCK_BYTES) {
            bytes = BytesMut::with_capacity(remaining.min(RUN_BYTES));
        }

        // Collect consecutive revisions from all lanes, until there is a gap or the buffer is full.
        let mut next = first;
        let mut count = 0;
        while bytes.capacity() - bytes.len() >= remaining.min(BLOCK_BYTES)
            && let Some(reader) = readers.iter_mut().find(|reader| revision_of(reader.current) == Some(next))
        {
            let (taken, commits) = reader.take_from(next);
            bytes.extend_from_slice(taken);
            remaining -= taken.len();
            next += u64::from(commits);
            count += commits;
        }

        let commits = Commits::packed(Revision(first), count, bytes.split().freeze());
        let reservation =
            reserved.as_mut().expect("a lane with commits has space").split(record_bytes(commits.bytes()));
        runs.push(Run { commits, term: 0, reservation });
    }

    runs.extend(batches.into_iter().map(Run::from));
    for lane in lanes {
        lane.clear();
    }
    (runs, total as u64)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::batch::Encoded;

    const FREE_BYTES: u64 = 1 << 30;

    fn put(revision: usize, len: usize) -> Effect<'static> {
        let key = Key::new(revision.to_string().into_bytes()).unwrap();
        Effect::Put { key, value: vec![revision as u8; len].into(), content_type: None, expires_at_ms: None }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 24, rng_seed: RngSeed::Fixed(41), ..ProptestConfig::default() })]

        /// Each step names a lane, or the queue of batches, and the value sizes of the commits that are pushed together.
        #[test]
        fn merging_restores_the_order_and_returns_unused_space(
            steps in prop::collection::vec((0..4_usize, prop::collection::vec(0..2_000_usize, 1..4)), 0..1_500),
        ) {
            let space = Arc::new(JournalSpace::new(FREE_BYTES, 0, Revision(0)));
            let mut lanes: [Lane; 3] = Default::default();
            let mut stagings: [Staging; 3] = Default::default();
            let mut expected = Vec::new();
            let mut batches = Vec::new();

            for (lane, lens) in steps {
                let first = Revision(expected.len() as u64 + 1);
                for len in lens {
                    let effect = put(expected.len(), len);
                    let size = BatchSize::EMPTY.put(8, len, 0);
                    expected.push(effect.clone());
                    if let Some(staging) = stagings.get_mut(lane) {
                        staging.reserve(&space, size, Purpose::Write, || first).unwrap();
                        staging.push(None, &[effect]);
                    } else {
                        let reservation = space.reserve(size, Purpose::Write, first).unwrap();
                        let revision = Revision(expected.len() as u64);
                        let encoded = Encoded::new([&effect]).unwrap();
                        batches.push(Batch { revision, term: 0, encoded, reservation });
                    }
                }

                if let Some(staging) = stagings.get_mut(lane) {
                    lanes[lane].push(staging, first);
                }
            }

            let mut found = Vec::new();
            for Run { commits, reservation, .. } in merge(lanes.iter_mut(), batches).0 {
                prop_assert!(reservation.bytes() >= record_bytes(commits.bytes()));
                for (revision, encoded) in commits.into_each() {
                    found.extend(encoded.effects());
                    prop_assert_eq!(revision.0, found.len() as u64);
                }
            }

            prop_assert!(found == expected && lanes.iter().all(Lane::is_empty));
            drop(stagings);
            prop_assert_eq!(space.free_bytes(), FREE_BYTES);
        }
    }

    #[test]
    fn credit_is_not_used_once_the_disk_is_full() {
        let space = Arc::new(JournalSpace::new(FREE_BYTES, 0, Revision(0)));
        let mut staging = Staging::default();
        let mut reserve = || staging.reserve(&space, BatchSize::EMPTY, Purpose::Write, || Revision(0));
        reserve().unwrap();
        assert!(space.free_bytes() < FREE_BYTES - 1_000, "space is reserved in advance");

        space.stall("full".to_owned());
        assert!(matches!(reserve(), Err(ReserveError::DiskFull { .. })));
        assert_eq!(space.free_bytes(), FREE_BYTES);
    }
}
