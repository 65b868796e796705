//! Hands commits to the operating system before their responses are sent.
//!
//! With `interval` and `off`, readers see a commit at once, but its response waits until the commit is appended to the journal.
//! From then on, only a failure of the machine can lose it. An append takes the commits of all workers, and does not wait for a
//! flush that is fsyncing. Two kinds of thread append:
//!
//! | Thread | Method | Appends |
//! |---|---|---|
//! | The appender | [`Engine::append`] | Whenever a response waits |
//! | A request thread that can afford to block | [`Engine::try_append`] | Only a few commits, while the file is not in use |
//!
//! The lock order is the flush lock, the writer, and then the sequencer.

use std::sync::TryLockError;
use std::time::Duration;

use kvd_failpoints::failpoint;
use kvd_journal::Error as JournalError;

use crate::commit::queue::Batch;
use crate::commit::sequencer::EarlierGroups;
use crate::durability::disk_usage;
use crate::durability::flusher::WriterGuard;
use crate::durability::journal::{Journal, WriterState};
use crate::request_thread;
use crate::store::{Engine, EngineState};
use crate::sync::Ordering;

/// The most bytes that a request thread appends.
const BRIEF_BYTES_MAX: u64 = 256 << 10;

impl WriterState {
    /// Adds the queued commits to the sealed ones.
    pub(super) fn seal(&mut self, store: &EngineState) {
        let (last, batches) = store.sequencer.seal(EarlierGroups::Merge, &mut self.spare, Some(&mut self.spare_lanes));
        failpoint!(ReleasedBeforeAppend, store.waiting.note_appended(last));

        let batch_bytes: u64 = batches.iter().map(Batch::memory_bytes).sum();
        let (runs, lane_bytes) = self.spare_lanes.merge(batches.into_iter().map(into_journal).collect());
        self.unwritten_bytes += batch_bytes + lane_bytes;

        if self.sealed.is_empty() {
            self.sealed = runs;
        } else {
            self.sealed.extend(runs);
        }
    }
}

fn into_journal(batch: Batch) -> kvd_journal::Batch {
    let reservation = batch.reservation.expect("every commit has a reservation if there is a journal");
    kvd_journal::Batch { revision: batch.revision, term: 0, encoded: batch.encoded, reservation }
}

impl Journal {
    /// Appends the sealed commits, and returns their number. If readers do not wait for an fsync, this releases their responses.
    pub(super) fn append_sealed(
        &self,
        store: &EngineState,
        writer_state: &mut WriterState,
        now_ms: u64,
    ) -> Result<usize, JournalError> {
        let runs = std::mem::take(&mut writer_state.sealed);
        let commits: u64 = runs.iter().map(|run| run.commits().count()).sum();
        if commits == 0 && !writer_state.writer.has_unwritten() {
            return Ok(0);
        }

        let offset = writer_state.writer.offset();
        let result = writer_state.writer.append_runs(runs, store.wall_ms(now_ms));
        let bytes = writer_state.writer.offset() - offset;

        writer_state.is_marked = false;
        self.bytes.fetch_add(bytes, Ordering::Relaxed); // Relaxed: the value is only a statistic
        disk_usage::update_after_append(store, self);
        if !writer_state.writer.has_unwritten() {
            store.sequencer.note_unqueued(std::mem::take(&mut writer_state.unwritten_bytes));
        }

        writer_state.unpublished.extend(result?);
        if store.sequencer.is_visibility_immediate() {
            self.publish(store, writer_state);
        }
        Ok(commits as usize)
    }
}

/// Appends all commits if that takes only a write of at most `bytes_max`, and returns whether it did. Otherwise, the commits stay
/// sealed for the next attempt or flush.
fn append_plain(guard: WriterGuard<'_>, now_ms: u64, bytes_max: u64) -> Result<bool, JournalError> {
    let WriterGuard { journal, store, .. } = guard;
    guard.run(|writer_state| {
        writer_state.seal(store);
        let bytes: u64 = writer_state.sealed.iter().map(|run| run.commits().bytes()).sum();
        if bytes > bytes_max || writer_state.writer.has_unwritten() {
            return Ok(false);
        }

        journal.append_sealed(store, writer_state, now_ms)?;
        Ok(true)
    })
}

impl Engine {
    /// Returns whether readers see commits before the journal has them. Only the responses to writes must then wait for their
    /// positions, and some thread must [`append`](Engine::append) for them.
    #[inline]
    pub fn is_ahead_of_journal(&self) -> bool {
        let store = self.parts();
        store.sequencer.is_visibility_immediate() && store.durable.get().is_some()
    }

    /// Blocks for up to `timeout` until a response waits for an append, or until [`wake_appender`](Engine::wake_appender) is
    /// called. Returns false on a timeout.
    pub fn sleep_until_append_is_wanted(&self, timeout: Duration) -> bool {
        self.parts().waiting.wait_for_append_request(timeout)
    }

    /// Wakes the thread that waits for appends, or makes its next wait return immediately.
    pub fn wake_appender(&self) {
        self.parts().waiting.wake_appender();
    }

    /// Appends the queued commits, and releases their responses.
    ///
    /// Every error is permanent. Panics unless the store [is ahead of its journal](Engine::is_ahead_of_journal).
    pub fn append(&self, now_ms: u64) -> Result<(), JournalError> {
        assert!(self.is_ahead_of_journal(), "only a flush appends if readers wait for it");
        request_thread::assert_may_block();
        let store = self.parts();
        let journal = self.journal();

        if !append_plain(journal.lock_writer(store), now_ms, u64::MAX)? {
            journal.flush(store, now_ms, false)?;
        }
        Ok(())
    }

    /// Works like [`append`](Engine::append), but does nothing if there are many commits or another thread is using the file. The
    /// caller must wait for its position afterwards, which also reports a failure.
    ///
    /// The write goes to the page cache, but it still blocks if the file system stalls.
    pub fn try_append(&self, now_ms: u64) {
        assert!(self.is_ahead_of_journal(), "only a flush appends if readers wait for it");
        let store = self.parts();
        let journal = self.journal();

        let writer_state = match journal.writer_state.try_lock() {
            Ok(writer_state) => writer_state,
            // A panic has already failed the journal.
            Err(TryLockError::WouldBlock | TryLockError::Poisoned(_)) => return,
        };
        if writer_state.as_ref().is_some_and(|writer_state| writer_state.writer.is_syncing()) {
            return;
        }

        if append_plain(WriterGuard { journal, store, writer_state }, now_ms, BRIEF_BYTES_MAX).is_err() {
            // The flusher logs the failure.
            store.waiting.wake_flusher();
        }
    }
}
