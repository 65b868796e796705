//! The recent commits of a store with a journal. They stay on disk, and only those that watches are reading are in memory.
//!
//! The commits are divided into *chunks* of whole journal records. A chunk that is not in memory is loaded by the thread that
//! calls [`Engine::load_for_watches`](crate::Engine::load_for_watches), so a watch never waits for the disk on a request thread.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use kvd_journal::{Appended, Encoded, RecordAddress};
use kvd_types::Revision;

use super::Change;

/// The size in the journal from which a chunk takes no further records.
const CHUNK_BYTES: u64 = 256 << 10;

/// A chunk also ends at the retained bytes divided by this number, so that a small feed has several chunks.
const CHUNKS_MIN: u64 = 16;

/// The memory up to which chunks stay loaded although no watch is reading them.
const CACHED_BYTES_MAX: u64 = 4 << 20;

/// The retained commits, oldest first and without gaps.
#[derive(Default)]
pub(super) struct Journaled {
    chunks: VecDeque<Chunk>,
    /// The size of all chunks in the journal.
    journal_bytes: u64,
    /// The memory of all loaded chunks.
    memory_bytes: u64,
}

struct Chunk {
    first: Revision,
    count: u64,
    journal_bytes: u64,
    /// The first and the last record of the chunk, or `None` if they may have been purged. Such a chunk stays loaded.
    records: Option<(RecordAddress, RecordAddress)>,
    loaded: Option<Vec<Change>>,
    /// The number of watches whose next commit is in this chunk.
    readers: usize,
}

/// The part of the journal that holds a chunk.
pub(crate) struct Extent {
    pub(crate) record: RecordAddress,
    pub(crate) revisions: RangeInclusive<Revision>,
}

fn memory_bytes(commits: &[Change]) -> u64 {
    commits.iter().map(Change::bytes).sum()
}

impl Chunk {
    /// Returns where the chunk is, if it is only on disk.
    fn extent_to_load(&self) -> Option<Extent> {
        if self.loaded.is_some() {
            return None;
        }
        let (record, _) = self.records?;
        Some(Extent { record, revisions: self.first..=Revision(self.first.0 + self.count - 1) })
    }

    /// Frees the chunk's memory, and returns its size.
    fn unload(&mut self) -> u64 {
        self.loaded.take().map_or(0, |commits| memory_bytes(&commits))
    }
}

impl Journaled {
    pub(super) fn oldest(&self) -> Option<Revision> {
        self.chunks.front().map(|chunk| chunk.first)
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    /// Adds commits that follow the newest ones. `is_watched` says whether they are worth keeping in memory.
    pub(super) fn add(&mut self, Appended { record, commits }: Appended, is_watched: bool, bytes_min: u64) {
        let continues = |chunk: &Chunk| {
            chunk.records.is_some_and(|(_, last)| {
                let has_capacity = chunk.journal_bytes < CHUNK_BYTES.min(bytes_min / CHUNKS_MIN);
                last == record
                    || last.segment == record.segment && has_capacity && (chunk.loaded.is_some() || !is_watched)
            })
        };
        if !self.chunks.back().is_some_and(continues) {
            let first = commits.first();
            let records = Some((record, record));
            let loaded = is_watched.then(Vec::new);
            self.chunks.push_back(Chunk { first, count: 0, journal_bytes: 0, records, loaded, readers: 0 });
        }
        let chunk = self.chunks.back_mut().expect("there is a chunk");

        // A record's header can be larger than its commits, so it counts towards the retained bytes.
        let starts_record = chunk.count == 0 || chunk.records.is_some_and(|(_, last)| last != record);
        let bytes = if starts_record { kvd_journal::record_bytes(commits.bytes()) } else { commits.bytes() };
        chunk.records = chunk.records.map(|(first, _)| (first, record));
        chunk.count += commits.count();
        chunk.journal_bytes += bytes;
        self.journal_bytes += bytes;

        if let Some(loaded) = &mut chunk.loaded {
            let before = loaded.len();
            loaded.extend(commits.into_each().map(|(revision, encoded)| Change { revision, encoded }));
            self.memory_bytes += memory_bytes(&loaded[before..]);
        }
    }

    /// Drops the chunks that are not needed to retain `bytes_min` bytes of the journal, and unloads unused chunks.
    pub(super) fn trim(&mut self, bytes_min: u64) {
        while self.chunks.front().is_some_and(|oldest| self.journal_bytes - oldest.journal_bytes >= bytes_min) {
            self.drop_oldest();
        }
        // The newest chunk stays, however large it is, because the watches have not yet had a chance to read it.
        self.unload_unused(CACHED_BYTES_MAX.min(bytes_min), self.chunks.len().saturating_sub(1));
    }

    /// Reduces the memory to `bytes`. If unloading the unused chunks is not enough, the oldest commits are dropped.
    pub(super) fn shrink_to(&mut self, bytes: u64) {
        self.unload_unused(bytes, self.chunks.len());
        while self.memory_bytes > bytes {
            self.drop_oldest();
        }
    }

    pub(super) fn unload_all_unused(&mut self) {
        self.unload_unused(0, self.chunks.len());
    }

    /// Unloads unused chunks among the `count` oldest ones, until the memory is at most `bytes`.
    fn unload_unused(&mut self, bytes: u64, count: usize) {
        for chunk in self.chunks.range_mut(..count) {
            if self.memory_bytes <= bytes {
                break;
            }
            if chunk.readers == 0 && chunk.records.is_some() {
                self.memory_bytes -= chunk.unload();
            }
        }
    }

    fn drop_oldest(&mut self) {
        if let Some(mut oldest) = self.chunks.pop_front() {
            self.journal_bytes -= oldest.journal_bytes;
            self.memory_bytes -= oldest.unload();
        }
    }

    /// Drops the chunk that contains `revision`, and all older ones.
    pub(super) fn drop_through(&mut self, revision: Revision) {
        while self.oldest().is_some_and(|oldest| oldest <= revision) {
            self.drop_oldest();
        }
    }

    /// Returns the position of the chunk that contains `revision`.
    fn position_of(&self, revision: Revision) -> Option<usize> {
        let at = self.chunks.partition_point(|chunk| chunk.first.0 + chunk.count <= revision.0);
        self.chunks.get(at).is_some_and(|chunk| chunk.first <= revision).then_some(at)
    }

    fn chunk_of(&mut self, revision: Revision) -> Option<&mut Chunk> {
        self.position_of(revision).map(|at| &mut self.chunks[at])
    }

    /// Moves a watch's claim to the chunk that contains `next`, if there is one. A claimed chunk is loaded and stays loaded.
    pub(super) fn claim(&mut self, claim: &mut Option<Revision>, next: Option<Revision>) {
        if let Some(chunk) = claim.take().and_then(|first| self.chunk_of(first)) {
            chunk.readers -= 1;
        }
        if let Some(chunk) = next.and_then(|next| self.chunk_of(next)) {
            chunk.readers += 1;
            *claim = Some(chunk.first);
        }
    }

    /// Returns up to `count_max` commits from revision `next` on, or `None` if that revision is not in memory.
    pub(super) fn read(&self, next: Revision, count_max: usize) -> Option<Vec<Change>> {
        let mut chunks = self.chunks.range(self.position_of(next)?..).map_while(|chunk| chunk.loaded.as_ref());
        let first = chunks.next()?;
        let unread = &first[(next.0 - first[0].revision.0) as usize..];
        Some(unread.iter().chain(chunks.flatten()).take(count_max).cloned().collect())
    }

    /// Returns the oldest chunk that a watch is waiting for.
    pub(super) fn wanted(&self) -> Option<Extent> {
        self.chunks.iter().filter(|chunk| chunk.readers > 0).find_map(Chunk::extent_to_load)
    }

    /// Stores the commits that were read for a chunk, unless the chunk has changed or was dropped in the meantime.
    pub(super) fn set_loaded(&mut self, first: Revision, commits: Vec<Encoded>) {
        let Some(chunk) = self.chunk_of(first) else { return };
        if chunk.loaded.is_none() && chunk.count == commits.len() as u64 {
            let revisions = (first.0..).map(Revision);
            let commits = revisions.zip(commits).map(|(revision, encoded)| Change { revision, encoded }).collect();
            self.memory_bytes += memory_bytes(chunk.loaded.insert(commits));
        }
    }

    /// Returns the first revision that must remain readable in the journal.
    pub(super) fn oldest_on_disk(&self) -> Option<Revision> {
        self.chunks.iter().find(|chunk| chunk.records.is_some()).map(|chunk| chunk.first)
    }

    /// Makes the chunks that start at or before `revision` independent of the journal, oldest first. Stops at a chunk that is
    /// not in memory, and returns it so that the caller can load it.
    pub(super) fn detach_through(&mut self, revision: Revision) -> Option<Extent> {
        for chunk in self.chunks.iter_mut().take_while(|chunk| chunk.first <= revision) {
            if let Some(extent) = chunk.extent_to_load() {
                return Some(extent);
            }
            chunk.records = None;
        }
        None
    }
}
