//! Implements openraft's log storage: the entries, the vote and the commit index. Recent entries are cached in memory
//! for replication and for applying. `writer` performs the disk writes.

mod writer;

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds, RangeInclusive};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::Stream;
use futures_util::stream::{self, TryStreamExt as _};
use kvd_journal::{Disk, Error, JournalSpace, LogEntry, Purpose, Reservation, ReserveError, Snapshots, Writer};
use kvd_types::Revision;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use tokio::sync::oneshot;
use tracing::{info, warn};

use self::writer::{Appended, Command};
pub(crate) use self::writer::{Store, Thread};
use crate::control::{HardState, LogPosition, WireVote, from_bytes, to_bytes};
use crate::disk_reader::{DiskReader, LoadedLog};
use crate::entry::{from_log, to_log};
use crate::halt::Halt;
use crate::offload::offload;
use crate::types::{Entry, LogId, Types, Vote};

/// The maximum bytes of entries per read. A larger entry is returned on its own.
const READ_BYTES: usize = 4 << 20;

/// A member's Raft log. Clones share the same log.
#[derive(Clone)]
pub(crate) struct Log(Arc<Parts>);

struct Parts {
    /// Reads the entries that are no longer cached.
    older: DiskReader,
    /// The size limit of the entry cache, in bytes.
    newest_bytes_max: usize,
    snapshots: Snapshots,
    room: Arc<JournalSpace>,
    /// The command queue of the writer thread.
    commands: Sender<Command>,
    state: Mutex<State>,
    /// Notified when `durable` advances or the log fails. Used with the `state` mutex.
    advanced: Condvar,
}

struct State {
    /// The cached entries, contiguous up to the last entry of the log.
    newest: VecDeque<LogEntry>,
    newest_bytes: usize,
    /// The last entry of each term, as found at startup.
    ends: Vec<LogPosition>,
    last: Option<LogPosition>,
    /// The last purged entry. No entry up to it is read again.
    purged: Option<LogPosition>,
    remembered: HardState,
    /// The highest index that has been fsynced.
    durable: u64,
    /// The error that stopped the log permanently.
    failure: Option<String>,
    /// Whether the log writer thread is waiting for disk space.
    is_blocked: bool,
    is_closing: bool,
}

impl Log {
    /// Reads the log and starts its writer thread. `purged` is the last entry that the snapshot covers.
    pub(crate) fn start(
        writer: Writer,
        disk: Arc<dyn Disk>,
        purged: Option<LogPosition>,
        newest_bytes_max: usize,
        store: Box<dyn Store>,
    ) -> Result<(Log, Thread), Error> {
        let begun = LoadedLog::read(&*disk, purged, writer.last(), newest_bytes_max)?;
        let remembered = match writer.hard_state() {
            Some(state) => from_bytes(state).map_err(unreadable)?,
            None => HardState::default(),
        };
        let (commands, waiting) = channel();
        let state = State {
            last: begun.ends.last().copied().or(purged),
            newest: begun.newest,
            newest_bytes: begun.newest_bytes,
            ends: begun.ends,
            purged,
            remembered,
            durable: writer.durable().0,
            failure: None,
            is_blocked: false,
            is_closing: false,
        };
        let log = Log(Arc::new(Parts {
            older: DiskReader::new(Arc::clone(&disk), newest_bytes_max),
            newest_bytes_max,
            snapshots: writer.snapshots(),
            room: writer.room(),
            commands,
            state: Mutex::new(state),
            advanced: Condvar::new(),
        }));
        let thread = Thread::start(writer, waiting, log.clone(), store)?;
        Ok((log, thread))
    }

    pub(crate) fn id(&self) -> u64 {
        self.state().remembered.id
    }

    /// Returns the latest term in which this member has voted. The term is updated before any other member can learn of
    /// the vote.
    pub(crate) fn term(&self) -> u64 {
        self.state().remembered.vote.map_or(0, |vote| vote.term)
    }

    /// Returns the leader of `term`, if that is the current term and this member's last entry belongs to it.
    pub(crate) fn leader_of(&self, term: u64) -> Option<u64> {
        let state = self.state();
        state.last.filter(|last| last.term == term)?;
        state.remembered.vote.filter(|vote| vote.term == term).map(|vote| vote.member)
    }

    /// Returns the last entry that this member knows to be committed.
    pub(crate) fn committed(&self) -> Option<LogPosition> {
        self.state().remembered.committed
    }

    pub(crate) fn halt(&self) -> Option<Halt> {
        self.state().remembered.halt.clone()
    }

    /// Halts this member immediately, unless it is already halted, and queues a write of the reason to disk.
    pub(crate) fn set_halt(&self, halt: Halt) {
        let mut state = self.state();
        state.remembered.halt.get_or_insert(halt);
        // The log's thread reports its own errors.
        let (done, _) = oneshot::channel();
        self.send(Command::SaveHardState { state: to_bytes(&state.remembered).into(), done });
    }

    pub(crate) fn failure(&self) -> Option<String> {
        self.state().failure.clone()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.0.room.is_full() || self.state().is_blocked
    }

    /// Pauses the writer thread while the disk is full. Returns false if the member is shutting down and the thread
    /// must give up.
    pub(crate) fn wait_for_space(&self, pause: Duration) -> bool {
        let mut state = self.state();
        state.is_blocked = true;
        let waited = self.0.advanced.wait_timeout_while(state, pause, |state| !state.is_closing);
        !waited.unwrap_or_else(PoisonError::into_inner).0.is_closing
    }

    pub(crate) fn stop_waiting_for_space(&self) {
        self.state().is_closing = true;
        self.0.advanced.notify_all();
    }

    pub(crate) fn note_unblocked(&self) {
        self.state().is_blocked = false;
    }

    pub(crate) fn snapshots(&self) -> &Snapshots {
        &self.0.snapshots
    }

    /// Reserves disk space for an entry received from the leader. Fails if the disk is full or the log has failed.
    pub(crate) async fn reserve(
        &self,
        entry: &kvd_journal::Encoded,
        purpose: Purpose,
    ) -> Result<Reservation, ReserveError> {
        loop {
            let last = Revision(self.state().last.map_or(0, |last| last.index));
            match self.0.room.reserve(entry.size(), purpose, last) {
                Err(ReserveError::Wait { .. } | ReserveError::Behind) => {
                    let (done, made) = oneshot::channel();
                    // Ignore the error if the caller has stopped waiting.
                    self.send(Command::EnsureSpace(Box::new(move || _ = done.send(()))));
                    if made.await.is_err() {
                        return Err(ReserveError::Failed);
                    }
                }
                reserved => return reserved,
            }
        }
    }

    /// Blocks until a writer whose reservation was rejected may retry.
    pub(crate) fn ensure_space(&self) {
        // The caller may be on a runtime thread, where blocking on a tokio channel panics.
        let (done, made) = channel();
        self.send(Command::EnsureSpace(Box::new(move || _ = done.send(()))));
        // If the log has stopped, the caller's next reservation fails.
        let _ = made.recv();
    }

    /// Blocks until the entry at `index` is fsynced. Returns false if the log failed first.
    pub(crate) fn wait_for(&self, index: u64) -> bool {
        let mut state = self.state();
        while state.durable < index && state.failure.is_none() {
            state = self.0.advanced.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        state.durable >= index
    }

    /// Records the outcome of a write by the writer thread, and evicts durable entries from the cache.
    pub(crate) fn note_appended(&self, appended: Appended) {
        let mut state = self.state();
        match appended {
            Appended::Through(index) => state.durable = index.0,
            Appended::Failed(reason) => _ = state.failure.get_or_insert(reason),
        }
        let (durable, purged) = (state.durable, state.purged.map_or(0, |purged| purged.index));
        while let Some(oldest) = state.newest.front()
            && oldest.index.0 <= durable
            && (state.newest_bytes > self.0.newest_bytes_max || oldest.index.0 <= purged)
        {
            state.drop_oldest();
        }
        drop(state);
        self.0.advanced.notify_all();
    }

    /// Stops the writer thread after it has processed the queued commands.
    pub(crate) fn close(&self) {
        self.send(Command::Close);
    }

    /// Queues a command for the writer thread. Send errors are ignored, because a stopped thread has already reported
    /// its failure.
    fn send(&self, command: Command) {
        let _ = self.0.commands.send(command);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the entries in `start..end`, up to about `bytes_max` bytes but at least one if any exists.
    fn read(&self, start: u64, end: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let (mut found, first_kept) = {
            let state = self.state();
            let start = start.max(state.purged.map_or(0, |purged| purged.index + 1));
            let end = end.min(state.last.map_or(0, |last| last.index + 1));
            let kept_from = state.newest.front().map_or(end, |entry| entry.index.0);
            let first_kept = kept_from.min(end);
            if start < first_kept {
                // Only durable entries are evicted from the cache, so these are on disk.
                (Vec::new(), Some((start, first_kept, kept_from)))
            } else {
                let mut bytes = 0;
                let fits = |entry: &&LogEntry| {
                    let is_first = bytes == 0;
                    bytes += entry.encoded.size().bytes();
                    is_first || bytes <= bytes_max
                };
                let from = (start - first_kept) as usize;
                let kept = state.newest.iter().skip(from).take(end.saturating_sub(start) as usize);
                (kept.take_while(fits).cloned().collect::<Vec<_>>(), None)
            }
        };
        if let Some((start, end, kept_from)) = first_kept {
            found = offload(|| self.0.older.read(start, end, kept_from, bytes_max))?;
        }
        found.into_iter().map(from_log).collect()
    }

    /// Updates the hard state and waits until it is fsynced.
    async fn update_hard_state(&self, change: impl FnOnce(&mut HardState)) -> io::Result<()> {
        let (done, saved) = oneshot::channel();
        {
            // Send while holding the lock, so that the writer thread gets the updates in order.
            let mut state = self.state();
            change(&mut state.remembered);
            self.send(Command::SaveHardState { state: to_bytes(&state.remembered).into(), done });
        }
        saved.await.map_err(|_| ended())?
    }
}

impl State {
    fn drop_oldest(&mut self) {
        if let Some(oldest) = self.newest.pop_front() {
            self.newest_bytes -= oldest.encoded.memory_bytes();
        }
    }
}

fn ended() -> io::Error {
    io::Error::other("the log writer thread has stopped")
}

fn unreadable(error: io::Error) -> Error {
    Error::Damaged { file: "the log".to_owned(), offset: 0, what: error.to_string() }
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last + 1,
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        self.entries_stream(range).await.try_collect().await
    }

    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (log, (start, end)) = (self.clone(), bounds(&range));
        let next = move |start| {
            let log = log.clone();
            async move {
                let entries = if start < end { log.read(start, end, READ_BYTES)? } else { Vec::new() };
                let last = entries.last().map(|entry| entry.log_id.index());
                Ok::<_, io::Error>(last.map(|last| (stream::iter(entries.into_iter().map(Ok)), last + 1)))
            }
        };
        Box::pin(stream::try_unfold(start, next).try_flatten())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.state().remembered.vote.map(Vote::from))
    }

    /// Returns the last entry of each term. openraft calls this only at startup.
    async fn get_key_log_ids(&mut self, range: RangeInclusive<LogId>) -> io::Result<Vec<LogId>> {
        let (first, last) = (range.start().index(), range.end());
        let state = self.state();
        let ends = state.ends.iter().filter(|end| first <= end.index && end.index < last.index());
        Ok(ends.map(|end| LogId::from(*end)).chain([*last]).collect())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        if start < end { self.read(start, end, READ_BYTES) } else { Ok(Vec::new()) }
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let state = self.state();
        let (last_purged_log_id, last_log_id) = (state.purged.map(LogId::from), state.last.map(LogId::from));
        Ok(LogState { last_purged_log_id, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.update_hard_state(|remembered| remembered.vote = Some(WireVote::from(vote))).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let mut state = self.state();
        state.remembered.committed = committed.as_ref().map(LogPosition::from);
        self.send(Command::StageHardState(to_bytes(&state.remembered).into()));
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let state = self.state();
        let is_there = |committed: &LogPosition| state.last.is_some_and(|last| committed.index <= last.index);
        Ok(state.remembered.committed.filter(is_there).map(LogId::from))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let room = |entry: &Entry| match &entry.payload {
            EntryPayload::Normal(proposal) => proposal.take_reservation(),
            _ => None,
        };
        let entries: Vec<_> = entries.into_iter().map(|entry| (to_log(&entry), room(&entry))).collect();
        let mut state = self.state();
        for (entry, _) in &entries {
            state.newest_bytes += entry.encoded.memory_bytes();
            state.last = Some(LogPosition { term: entry.term.into(), index: entry.index.0 });
            state.newest.push_back(entry.clone());
        }
        self.send(Command::Append { entries, done: callback });
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let (done, truncated) = oneshot::channel();
        {
            let mut state = self.state();
            let (after, end) = (last_log_id.as_ref().map(LogPosition::from), state.last.map_or(0, |last| last.index));
            let last = after.map_or(0, |after| after.index);
            if last >= end {
                return Ok(());
            }
            state.last = after;
            while let Some(newest) = state.newest.pop_back_if(|newest| newest.index.0 > last) {
                state.newest_bytes -= newest.encoded.memory_bytes();
            }
            state.durable = state.durable.min(last);
            self.send(Command::Truncate { after: Revision(last), done });
        }
        let truncated = truncated.await.map_err(|_| ended())?;
        // The read-ahead buffer may have been filled with the truncated entries in the meantime.
        self.0.older.forget();
        truncated
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let purged = LogPosition::from(&log_id);
        {
            let mut state = self.state();
            state.purged = Some(purged);
            if state.last.is_none_or(|last| last.index < purged.index) {
                state.last = state.purged;
            }
            while state.newest.front().is_some_and(|oldest| oldest.index.0 <= purged.index.min(state.durable)) {
                state.drop_oldest();
            }
        }
        let snapshots = self.0.snapshots.clone();
        // Purging reads files and is slow. Nothing waits for it, so run it in the background.
        tokio::task::spawn_blocking(move || match snapshots.purge_through(Revision(purged.index)) {
            Ok(purged) => {
                purged.damaged.iter().for_each(|(file, what)| warn!("{file}: {what}; two newer snapshots replace it"));
                if !purged.removed.is_empty() {
                    info!(
                        files = purged.removed.len(),
                        "purged log files whose entries are contained in two \
                         snapshots"
                    );
                }
            }
            Err(error) => warn!("cannot purge the log: {error}"),
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests;
