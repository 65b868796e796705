//! The recent commits of an in-memory store or a cluster member, which are all kept in memory.

use std::collections::VecDeque;

use kvd_types::Revision;

use super::Change;

/// The fewest empty slots that a resize leaves, so that a short backlog is rarely resized.
const SPARE_SLOTS_MIN: usize = 32;

/// The retained commits, oldest first and without gaps. Methods that drop commits move them to `dropped`, so that the caller can
/// free them after releasing its lock.
#[derive(Default)]
pub(super) struct Buffered {
    commits: VecDeque<Change>,
    memory_bytes: u64,
}

impl Buffered {
    pub(super) fn oldest(&self) -> Option<Revision> {
        self.commits.front().map(Change::revision)
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    /// Adds a commit, and drops those that are not needed to retain `bytes_min` bytes.
    pub(super) fn add(&mut self, change: Change, bytes_min: u64, dropped: &mut Vec<Change>) {
        if self.commits.back().is_some_and(|newest| newest.revision.0 + 1 != change.revision.0) {
            // Another consumer of the commit queue took the preceding commits, so the older ones would be followed by a gap.
            self.shrink_to(0, dropped);
        }

        if self.commits.len() == self.commits.capacity() {
            self.commits.reserve_exact(self.spare_slots());
        }
        self.memory_bytes += change.bytes();
        self.commits.push_back(change);
        while self.commits.front().is_some_and(|oldest| self.memory_bytes - oldest.bytes() >= bytes_min) {
            dropped.extend(self.drop_oldest());
        }
    }

    pub(super) fn shrink_to(&mut self, bytes: u64, dropped: &mut Vec<Change>) {
        while self.memory_bytes > bytes {
            dropped.extend(self.drop_oldest());
        }
    }

    pub(super) fn drop_through(&mut self, revision: Revision, dropped: &mut Vec<Change>) {
        while self.oldest().is_some_and(|oldest| oldest <= revision) {
            dropped.extend(self.drop_oldest());
        }
    }

    fn drop_oldest(&mut self) -> Option<Change> {
        let oldest = self.commits.pop_front()?;
        self.memory_bytes -= oldest.bytes();

        if self.commits.capacity() > self.commits.len() + 4 * self.spare_slots() {
            self.commits.shrink_to(self.commits.len() + self.spare_slots());
        }
        Some(oldest)
    }

    /// Returns how many slots a resize leaves empty. Their memory is not counted, although the ring buffer uses each in turn.
    fn spare_slots(&self) -> usize {
        (self.commits.len() / 8).max(SPARE_SLOTS_MIN)
    }

    /// Returns up to `count_max` commits from revision `next` on, or `None` if that revision is older than the retained ones.
    pub(super) fn read(&self, next: Revision, count_max: usize) -> Option<Vec<Change>> {
        let from = next.0.checked_sub(self.oldest()?.0)?;
        Some(self.commits.range(from as usize..).take(count_max).cloned().collect())
    }
}

#[cfg(test)]
mod tests {
    use kvd_journal::Encoded;

    use super::*;

    #[test]
    fn the_slots_follow_the_number_of_commits() {
        let mut buffered = Buffered::default();
        for revision in 1..=70_000 {
            let change = Change { revision: Revision(revision), encoded: Encoded::new([]).unwrap() };
            buffered.add(change, u64::MAX, &mut Vec::new());
        }
        assert!(buffered.commits.capacity() < 80_000);

        buffered.shrink_to(0, &mut Vec::new());
        assert!(buffered.commits.capacity() <= 4 * SPARE_SLOTS_MIN);
    }
}
