//! Flushes commits to disk in groups (group commit).
//!
//! Each flush performs these steps:
//!
//! 1. Seal the queue, taking every commit up to the latest (SEALED = LAST).
//! 2. Append the commits, and fsync if the policy requires it.
//! 3. If readers wait for durability, advance the visible revision to the durable one. Never use LAST, which may have
//!    moved on.
//! 4. Publish the commits to watches. This follows step 3 so that no event is ahead of what readers see.
//! 5. Wake waiters and preallocate space. If that fails, writes are rejected and the next flush retries.
//!
//! A writer that finds no journal space runs a flush itself before taking any lock, or waits for the running flush
//! (see `space`).
//!
//! **Positions.** A command that saw commits that are not visible yet records in its worker the position that its
//! response must wait for. That is its own commit, or LAST if it changed nothing. So no response exposes data that a
//! power failure could lose. Plain reads use the visible revision and record no position.
//!
//! **Failure.** After a failed write or fsync, the disk's contents are unknown. The visible revision stops advancing,
//! reads continue at it, new writes are rejected, and waiting requests fail with an unknown outcome.

use std::time::Duration;

use kvd_failpoints::failpoint;
use kvd_journal::{Error as JournalError, Policy, Writer};
use kvd_types::{Error, Revision};

use crate::commit::position::Position;
use crate::commit::queue::Batch;
use crate::commit::sequencer::EarlierGroups;
use crate::commit::visibility::VisibilityFuture;
use crate::commit::waiting::Halt;
use crate::durability::disk_usage;
use crate::durability::journal::{Journal, WriterState};
use crate::durability::pause::Pause;
use crate::request_thread;
use crate::store::{Engine, EngineState};
use crate::sync::{MutexGuard, Ordering, lock};

/// Exclusive access to the journal writer. A panic while it is held fails the journal, because waiters would otherwise
/// block forever on commits that are never written.
struct WriterGuard<'a> {
    journal: &'a Journal,
    store: &'a EngineState,
    writer_state: MutexGuard<'a, Option<WriterState>>,
}

impl Drop for WriterGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            *self.writer_state = None;
            self.journal
                .fail(self.store, "the journal writer panicked because of a bug in kvd; see the log".to_owned());
        }
    }
}

/// The result of one flush.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flushed {
    /// The number of commits taken from the queue.
    pub commits: usize,
    /// The time at which the next flush must run even without new commits, to meet the fsync policy.
    pub due_ms: Option<u64>,
}

/// The durability status of a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Durability {
    /// The newest revision on disk.
    pub durable: Revision,
    /// The revision of the newest snapshot, if there is one.
    pub snapshot: Option<Revision>,
    /// The journal bytes after the newest snapshot, which recovery would replay.
    pub journal_bytes: u64,
    /// Whether the disk has no space for another segment. Writes are rejected once the current segment is full.
    pub is_full: bool,
    /// Why the journal is paused, as of the last flush.
    pub pause: Option<Pause>,
    /// The failure that blocks all writes until a restart, if any.
    pub failure: Option<String>,
}

impl Journal {
    /// Runs one flush on the calling thread. `must_sync` forces an fsync regardless of the policy.
    pub(super) fn flush(&self, store: &EngineState, now_ms: u64, must_sync: bool) -> Result<Flushed, JournalError> {
        request_thread::assert_may_block();
        if let Some(log) = self.log() {
            log.wait_for_space();
            return Ok(Flushed::default());
        }
        self.write(store, |writer_state| self.flush_locked(store, writer_state, now_ms, must_sync))
    }

    /// Runs `work` with exclusive access to the writer. An error fails the journal.
    fn write<T>(
        &self,
        store: &EngineState,
        work: impl FnOnce(&mut WriterState) -> Result<T, JournalError>,
    ) -> Result<T, JournalError> {
        let mut guard = WriterGuard { journal: self, store, writer_state: lock(&self.writer_state) };
        let Some(writer_state) = &mut *guard.writer_state else { return Err(JournalError::Closed) };
        self.note_failure(store, work(writer_state))
    }

    fn flush_locked(
        &self,
        store: &EngineState,
        writer_state: &mut WriterState,
        now_ms: u64,
        must_sync: bool,
    ) -> Result<Flushed, JournalError> {
        let lanes = Some(&mut writer_state.spare_lanes);
        let (_, batches) = store.sequencer.seal(EarlierGroups::Merge, &mut writer_state.spare, lanes);
        let batch_bytes: u64 = batches.iter().map(Batch::memory_bytes).sum();
        let (runs, lane_bytes) = writer_state.spare_lanes.merge(batches.into_iter().map(into_journal).collect());
        let commits = runs.iter().map(|run| run.commits().count()).sum::<u64>() as usize;

        if commits > 0 || writer_state.writer.has_unwritten() {
            writer_state.is_marked = false;
            writer_state.unwritten_bytes += batch_bytes + lane_bytes;
            let offset = writer_state.writer.offset();
            let result = writer_state.writer.append_runs(runs, store.wall_ms(now_ms));
            let bytes = writer_state.writer.offset() - offset;
            self.bytes.fetch_add(bytes, Ordering::Relaxed); // Relaxed: the value is only a statistic
            disk_usage::update_after_append(store, self);
            if !writer_state.writer.has_unwritten() {
                store.sequencer.note_unqueued(std::mem::take(&mut writer_state.unwritten_bytes));
            }
            writer_state.unpublished.extend(result?);
        }

        failpoint!(WatchedBeforeSync, store.changes.add_journaled(std::mem::take(&mut writer_state.unpublished)));
        if must_sync {
            writer_state.writer.sync()?;
        } else {
            writer_state.writer.sync_if_due(now_ms)?;
        }
        self.publish(store, writer_state);

        let pause = match writer_state.writer.ensure_space(|| store.snapshot_bytes()) {
            Ok(has_begun) => {
                // Starting a new segment fsyncs the old one, which may have made more commits durable.
                if has_begun {
                    self.publish(store, writer_state);
                }
                None
            }
            Err(error) => Some(Pause::of(&error).ok_or(error)?),
        };
        *lock(&self.pause) = pause;
        Ok(Flushed { commits, due_ms: writer_state.writer.sync_due_ms() })
    }

    /// Makes durable commits visible to readers, wakes their waiters, and publishes them to watches.
    fn publish(&self, store: &EngineState, writer_state: &mut WriterState) {
        // Hold commits back until the next snapshot if a journal file was removed (recovery would not find them) or the
        // system clock was changed (keys would expire at the wrong time).
        let is_held = writer_state.writer.lost() > self.newest_snapshot() || store.sequencer.clocks.blocks_syncs();
        if !is_held {
            self.make_visible(store, &writer_state.writer);
        }

        // A group that did not fit on the disk completely is not visible yet.
        let is_visible = !is_held && store.sequencer.visible() >= writer_state.writer.durable();
        if is_visible || store.sequencer.is_visibility_immediate() {
            store.changes.add_journaled(std::mem::take(&mut writer_state.unpublished));
        }
    }

    fn make_visible(&self, store: &EngineState, writer: &Writer) {
        let durable = writer.durable();
        self.durable.store(durable.0, Ordering::Relaxed); // Relaxed: statistics only; readers use the visible revision
        if failpoint!(VisibleIsLast) {
            store.sequencer.make_all_visible();
        } else {
            store.sequencer.make_visible(durable);
        }

        let halt = if writer.has_unwritten() { Halt::Temporary } else { Halt::None };
        if halt == Halt::Temporary {
            store.sequencer.detach_reader_time();
        }
        store.waiting.wake(&store.sequencer, halt);
    }

    /// Fails the journal permanently if `result` is an error. The sequencer then rejects all commits, and all waiters
    /// are woken.
    fn note_failure<T>(&self, store: &EngineState, result: Result<T, JournalError>) -> Result<T, JournalError> {
        if let Err(error) = &result {
            self.fail(store, error.to_string());
        }
        result
    }

    fn fail(&self, store: &EngineState, reason: String) {
        if self.failure.set(reason).is_ok() {
            store.fail();
            failpoint!(FailureShowsAll, store.sequencer.make_all_visible());
            store.waiting.wake(&store.sequencer, Halt::Permanent);
        }
    }

    /// Makes durable commits visible, including those that were held back until a snapshot.
    pub(crate) fn publish_again(&self, store: &EngineState) -> Result<(), JournalError> {
        if self.is_member() {
            return Ok(()); // in a cluster, the quorum determines visibility
        }
        self.write(store, |writer_state| {
            self.publish(store, writer_state);
            Ok(())
        })
    }

    /// Switches to a new segment after the current one was found damaged, so that the next snapshot does not depend on
    /// it. Any error that is not transient fails the journal.
    pub(crate) fn leave_segment(&self, store: &EngineState) -> Result<(), JournalError> {
        self.write(store, |writer_state| match writer_state.writer.leave_segment() {
            Err(error) if error.is_transient() => Ok(Err(error)),
            result => {
                result?;
                self.publish(store, writer_state);
                Ok(Ok(()))
            }
        })?
    }

    /// Returns whether `file` is the segment that receives new commits.
    pub(crate) fn is_active_segment(&self, file: &str) -> bool {
        lock(&self.writer_state).as_ref().is_some_and(|writer_state| writer_state.writer.is_active_segment(file))
    }

    /// Returns whether this process has created a journal segment. After a startup on a full disk, there is none until
    /// space is freed. Until then the starting revision is not on disk, so no snapshot may be taken at that revision.
    pub(crate) fn has_begun(&self) -> bool {
        self.is_member()
            || lock(&self.writer_state).as_ref().is_some_and(|writer_state| writer_state.writer.has_begun())
    }

    /// Returns the failure that the space allocator has recorded, or `None` on a cluster member.
    fn space_failure(&self) -> Option<&String> {
        let failure = self.space.failure()?;
        (!self.is_member()).then_some(failure)
    }

    /// Flushes and fsyncs all commits so far, and returns the durable revision.
    pub(crate) fn sync(&self, store: &EngineState, now_ms: u64) -> Result<Revision, JournalError> {
        self.write(store, |writer_state| {
            self.flush_locked(store, writer_state, now_ms, true)?;
            Ok(writer_state.writer.durable())
        })
    }
}

fn into_journal(batch: Batch) -> kvd_journal::Batch {
    let reservation = batch.reservation.expect("every commit has a reservation if there is a journal");
    kvd_journal::Batch { revision: batch.revision, term: 0, encoded: batch.encoded, reservation }
}

/// Flushes all commits so that the memory held for them can be freed. Returns `false` if they are still not visible,
/// because the Raft log drains the queue or because visibility is waiting for a snapshot or disk space.
///
/// Fails if the store no longer accepts commits.
pub(crate) fn catch_up(store: &EngineState) -> Result<bool, Error> {
    let Some(journal) = store.durable.get() else { return Ok(store.sequencer.is_visibility_immediate()) };
    request_thread::check_wait()?;
    let must_sync = !store.sequencer.is_visibility_immediate();
    let last = store.sequencer.last();

    // Ignore the result, because `check_writable` reports any failure of this flush.
    let _ = journal.flush(store, store.sequencer.now().elapsed_ms, must_sync);
    store.check_writable().map(|()| store.sequencer.visible() >= last)
}

impl Engine {
    /// Writes queued commits to the journal, fsyncs according to the policy, and publishes them to readers and then to
    /// watches. Without a journal it only publishes. Meant for the thread that calls
    /// [`sleep_until_commits`](Engine::sleep_until_commits).
    ///
    /// Every error is permanent. A full disk or a shortage of system resources is not reported as an error.
    pub fn flush(&self, now_ms: u64) -> Result<Flushed, JournalError> {
        let store = self.parts();
        match store.durable.get() {
            Some(journal) => journal.flush(store, now_ms, false),
            None => {
                let commits = store.changes.relay(&store.sequencer);
                store.waiting.wake(&store.sequencer, Halt::None);
                Ok(Flushed { commits, due_ms: None })
            }
        }
    }

    /// Writes and fsyncs the queued commits, whatever the policy is. Does nothing without a journal. Every error is permanent.
    pub fn sync(&self) -> Result<(), JournalError> {
        let store = self.parts();
        store
            .durable
            .get()
            .map_or(Ok(()), |journal| journal.flush(store, store.sequencer.now().elapsed_ms, true).map(drop))
    }

    /// Records on disk how far the journal is durable, so that recovery can distinguish corruption of the last group
    /// from a torn write. Call it when the store is idle.
    ///
    /// Every error is permanent. Panics if the store has no journal.
    pub fn mark(&self, now_ms: u64) -> Result<(), JournalError> {
        let store = self.parts();
        let journal = self.journal();
        journal.write(store, |writer_state| {
            if writer_state.is_marked || journal.policy == Policy::Off {
                return Ok(());
            }
            writer_state.is_marked = writer_state.writer.mark(store.wall_ms(now_ms))?;
            journal.publish(store, writer_state);
            Ok(())
        })
    }

    /// Blocks for up to `timeout` until there are commits to flush. Returns whether there may be any.
    pub fn sleep_until_commits(&self, timeout: Duration) -> bool {
        self.sleep_until_many_commits(1, timeout)
    }

    /// Blocks for up to `timeout` until `count` commits are queued. For callers that expect more commits shortly.
    pub fn sleep_until_many_commits(&self, count: usize, timeout: Duration) -> bool {
        self.parts().waiting.wait_for_commits(&self.parts().sequencer, count as u64, timeout)
    }

    /// Waits until `count` commits are queued or [`wake_flusher`](Engine::wake_flusher) is called. For a task that consumes the
    /// commit queue.
    pub async fn commits_queued(&self, count: u32) {
        let store = self.parts();
        std::future::poll_fn(|context| store.waiting.poll_commits(&store.sequencer, count.into(), context)).await;
    }

    /// Wakes the thread or task that waits for commits, or makes its next wait return immediately.
    pub fn wake_flusher(&self) {
        self.parts().waiting.wake_flusher();
    }

    /// Blocks until `position`, from [`Worker::position`](crate::Worker::position), is visible and the response may be
    /// sent.
    ///
    /// Returns [`Error::OutcomeUnknown`] if the journal failed or the commit was discarded.
    pub fn wait(&self, position: Position) -> Result<(), Error> {
        self.parts().waiting.wait(&self.parts().sequencer, position)
    }

    /// Returns whether `position` is visible, so that a response that depends on it may be sent.
    #[inline]
    pub fn is_visible(&self, position: Position) -> bool {
        self.parts().sequencer.is_visible(position) == Some(true)
    }

    /// Returns a future that completes when `position` is visible.
    pub fn reached(&self, position: Position) -> VisibilityFuture {
        VisibilityFuture::new(self.clone(), position)
    }

    /// Fsyncs and closes the journal, so that the next start has nothing to truncate. Call it after
    /// [`close`](Engine::close).
    ///
    /// Fails if the journal has failed, now or earlier. Panics if the store has no journal.
    pub fn finish(&self, now_ms: u64) -> Result<(), JournalError> {
        let store = self.parts();
        let journal = self.journal();

        journal.flush(store, now_ms, true)?;
        let Some(writer_state) = lock(&journal.writer_state).take() else { return Err(JournalError::Closed) };
        journal.note_failure(store, writer_state.writer.close(store.wall_ms(now_ms)))
    }

    /// Returns the name of a file that recovery needs but that was removed, truncated or found damaged, with a
    /// description of the loss. The data is still in memory, so a new snapshot repairs the loss.
    ///
    /// Do not call it while a snapshot is being taken. Panics if the store has no journal.
    pub fn lost_file(&self) -> Option<(String, String)> {
        let store = self.parts();
        let journal = self.journal();

        // Check the active segment first: if the journal has to switch segments, `check_files` then reports the gap.
        // `write` records any failure.
        let _ = journal.write(store, |writer_state| writer_state.writer.check_name());
        match journal.snapshots.check_files() {
            Err(JournalError::Missing { file, what } | JournalError::Damaged { file, what, .. }) => Some((file, what)),
            // The writer will detect any other error itself.
            _ => lock(&journal.damage).clone(),
        }
    }

    /// Returns the free disk space in bytes, or `u64::MAX` if it is unknown. Panics if the store has no journal.
    pub fn disk_free_bytes(&self) -> u64 {
        self.journal().snapshots.disk_free_bytes()
    }

    /// Returns whether the disk still lacks the space for a large write that was refused within the last minute.
    pub fn is_refusing_large_writes(&self) -> bool {
        let Some(journal) = self.parts().durable.get() else { return false };
        journal.space.last_refusal().still_applies(|| journal.snapshots.disk_free_bytes())
    }

    /// Returns the durability status, or `None` if the store has no journal.
    pub fn durability(&self) -> Option<Durability> {
        let journal = self.parts().durable.get()?;
        // Relaxed: these loads are only for statistics.
        let snapshot = journal.snapshot.load(Ordering::Relaxed);
        Some(Durability {
            durable: Revision(journal.durable.load(Ordering::Relaxed)), // Relaxed: the value is only a statistic
            snapshot: (snapshot > 0).then_some(Revision(snapshot)),
            journal_bytes: journal.bytes_since_snapshot(),
            is_full: journal.space.is_full(),
            // Consult the space allocator too, because a flush records a pause or failure only after clients have been
            // rejected.
            pause: journal.space.stall_reason().map(Pause::Unwritten).or_else(|| lock(&journal.pause).clone()),
            failure: journal.failure.get().or(journal.space_failure()).cloned(),
        })
    }
}
