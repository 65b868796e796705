//! Flushes commits to disk in groups (group commit).
//!
//! Each flush performs these steps:
//!
//! 1. Seal the queue, taking every commit up to the latest (SEALED = LAST), and append the commits.
//! 2. Fsync if the policy requires it. The writer is not locked meanwhile, so other threads can append (see `appends`).
//! 3. If readers wait for durability, advance the visible revision to the durable one. Never use LAST, which may have
//!    moved on. Then wake the waiting responses, and publish the commits to watches, so that no event is ahead of what
//!    readers see. If readers do not wait for durability, this step follows step 1 too.
//! 4. Preallocate space. If that fails, writes are rejected and the next flush retries.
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
use crate::commit::visibility::VisibilityFuture;
use crate::commit::waiting::Halt;
use crate::durability::journal::{Journal, WriterState};
use crate::durability::pause::Pause;
use crate::request_thread;
use crate::store::{Engine, EngineState};
use crate::sync::{MutexGuard, Ordering, lock};

/// Exclusive access to the journal writer. A panic while it is held fails the journal, because waiters would otherwise
/// block forever on commits that are never written.
pub(super) struct WriterGuard<'a> {
    pub(super) journal: &'a Journal,
    pub(super) store: &'a EngineState,
    pub(super) writer_state: MutexGuard<'a, Option<WriterState>>,
}

impl WriterGuard<'_> {
    /// Runs `work` with the writer. An error fails the journal.
    pub(super) fn run<T>(
        mut self,
        work: impl FnOnce(&mut WriterState) -> Result<T, JournalError>,
    ) -> Result<T, JournalError> {
        let Some(writer_state) = &mut *self.writer_state else { return Err(JournalError::Closed) };
        self.journal.note_failure(self.store, work(writer_state))
    }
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

/// The exclusive right to fsync the journal and to start segments. It locks the writer only for single steps.
struct FlushGuard<'a> {
    journal: &'a Journal,
    store: &'a EngineState,
    _flush_lock: MutexGuard<'a, ()>,
}

impl FlushGuard<'_> {
    fn write<T>(&self, work: impl FnOnce(&mut WriterState) -> Result<T, JournalError>) -> Result<T, JournalError> {
        self.journal.lock_writer(self.store).run(work)
    }

    fn flush(&self, now_ms: u64, must_sync: bool) -> Result<Flushed, JournalError> {
        let FlushGuard { journal, store, .. } = *self;
        let (commits, is_sync_due) = self.write(|writer_state| {
            writer_state.seal(store);
            let commits = journal.append_sealed(store, writer_state, now_ms)?;
            failpoint!(WatchedBeforeSync, store.changes.add_journaled(std::mem::take(&mut writer_state.unpublished)));

            // Starting a segment fsyncs the old one with the writer locked, so leave little for that fsync to do.
            let writer = &mut writer_state.writer;
            let precedes_rotation = !journal.space.is_full() && writer.is_low_on_space();
            Ok((commits, must_sync || writer.take_due_sync(now_ms) || precedes_rotation))
        })?;

        if is_sync_due {
            self.sync()?;
        } else if let Some(write_back) = self.write(|writer_state| Ok(writer_state.writer.take_writeback()))? {
            write_back();
        }

        self.write(|writer_state| {
            journal.publish(store, writer_state);
            journal.preallocate(store, writer_state)?;
            Ok(Flushed { commits, due_ms: writer_state.writer.sync_due_ms() })
        })
    }

    /// Fsyncs the commits that have been appended.
    fn sync(&self) -> Result<(), JournalError> {
        let Some(pending) = self.write(|writer_state| writer_state.writer.begin_sync())? else { return Ok(()) };
        let finished = pending.run();
        self.write(|writer_state| writer_state.writer.finish_sync(finished))
    }
}

impl Drop for FlushGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // The outcome of an fsync may be unknown. Dropping the writer's guard fails the journal.
            drop(self.journal.lock_writer(self.store));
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
        self.lock_flush(store).flush(now_ms, must_sync)
    }

    fn lock_flush<'a>(&'a self, store: &'a EngineState) -> FlushGuard<'a> {
        FlushGuard { journal: self, store, _flush_lock: lock(&self.flush_lock) }
    }

    pub(super) fn lock_writer<'a>(&'a self, store: &'a EngineState) -> WriterGuard<'a> {
        WriterGuard { journal: self, store, writer_state: lock(&self.writer_state) }
    }

    /// Runs `work` with exclusive access to the writer, between two flushes. An error fails the journal.
    fn write<T>(
        &self,
        store: &EngineState,
        work: impl FnOnce(&mut WriterState) -> Result<T, JournalError>,
    ) -> Result<T, JournalError> {
        self.lock_flush(store).write(work)
    }

    /// Starts a new segment if the current one is nearly full, and records whether the disk has refused that.
    fn preallocate(&self, store: &EngineState, writer_state: &mut WriterState) -> Result<(), JournalError> {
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
        Ok(())
    }

    /// Releases the commits that are as safe as the policy demands: to readers, to the waiting responses, and to watches.
    pub(super) fn publish(&self, store: &EngineState, writer_state: &mut WriterState) {
        let writer = &writer_state.writer;
        let halt = if writer.has_unwritten() { Halt::Temporary } else { Halt::None };

        // Hold commits back until the next snapshot if a journal file was removed (recovery would not find them) or the
        // system clock was changed (keys would expire at the wrong time).
        let is_file_lost = writer.lost() > self.newest_snapshot();
        let is_held = is_file_lost || store.sequencer.clocks.blocks_syncs();
        if !is_held {
            self.durable.store(writer.durable().0, Ordering::Relaxed); // Relaxed: the value is only a statistic
        }

        if store.sequencer.is_visibility_immediate() {
            if !is_file_lost {
                store.waiting.note_appended(writer.last());
            }
            store.waiting.wake(&store.sequencer, halt);
        } else if is_held || !make_visible(store, writer, halt) {
            return;
        }
        store.changes.add_journaled(std::mem::take(&mut writer_state.unpublished));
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
        let flush_guard = self.lock_flush(store);
        flush_guard.flush(now_ms, true)?;
        flush_guard.write(|writer_state| Ok(writer_state.writer.durable()))
    }
}

/// Makes the durable commits visible and wakes their waiters. Returns whether all of them are visible, which they are not if a
/// group did not fit on the disk completely.
fn make_visible(store: &EngineState, writer: &Writer, halt: Halt) -> bool {
    if failpoint!(VisibleIsLast) {
        store.sequencer.make_all_visible();
    } else {
        store.sequencer.make_visible(writer.durable());
    }

    if halt == Halt::Temporary {
        store.sequencer.detach_reader_time();
    }
    store.waiting.wake(&store.sequencer, halt);
    store.sequencer.visible() >= writer.durable()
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
        let flush_guard = journal.lock_flush(store);
        if flush_guard.write(|writer_state| Ok(writer_state.is_marked))? || journal.policy == Policy::Off {
            return Ok(());
        }

        flush_guard.sync()?;
        flush_guard.write(|writer_state| {
            writer_state.is_marked = writer_state.writer.append_mark(store.wall_ms(now_ms))?;
            Ok(())
        })?;
        flush_guard.sync()?;

        flush_guard.write(|writer_state| {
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

    /// Blocks until `position`, from [`Worker::position`](crate::Worker::position), [is reached](Engine::is_reached). Another
    /// thread must flush or append meanwhile.
    ///
    /// Returns [`Error::OutcomeUnknown`] if the journal failed or the commit was discarded.
    pub fn wait(&self, position: Position) -> Result<(), Error> {
        self.parts().waiting.wait(&self.parts().sequencer, position)
    }

    /// Returns whether readers see `position`.
    #[inline]
    pub fn is_visible(&self, position: Position) -> bool {
        self.parts().sequencer.is_visible(position) == Some(true)
    }

    /// Returns whether a response that depends on `position` may be sent. The position is then visible, and survives a crash of
    /// the process if the store has a journal.
    #[inline]
    pub fn is_reached(&self, position: Position) -> bool {
        self.parts().waiting.is_reached(&self.parts().sequencer, position) == Some(true)
    }

    /// Returns a future that completes when `position` [is reached](Engine::is_reached).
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

        let flush_guard = journal.lock_flush(store);
        flush_guard.flush(now_ms, true)?;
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

    /// Returns whether the disk is full or, on a leader, the disks of the followers that it needs.
    pub fn is_disk_full(&self) -> bool {
        let Some(journal) = self.parts().durable.get() else { return false };
        journal.space.is_full() || journal.log().is_some_and(|log| log.is_quorum_full())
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
