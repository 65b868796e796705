//! The log of a member, as openraft uses it: entries, a vote, and how far all is decided. The newest entries are kept in memory,
//! for members that are about to get them and for the store. What comes to the disk, and in which order, is `log_writer`'s.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds, RangeInclusive};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::Stream;
use futures_util::stream::{self, TryStreamExt as _};
use kvd_journal::{Disk, Error, LogEntry, Purpose, Refused, Reservation, Room, Snapshots, Writer};
use kvd_types::Revision;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use tokio::sync::oneshot;
use tracing::{info, warn};

use crate::entry::{from_log, to_log};
use crate::halt::Halt;
use crate::log_writer::{Appended, Command, Store, Thread};
use crate::note::{At, Ballot, Remembered, from_bytes, to_bytes};
use crate::offload::offload;
use crate::older::{Kept, Older};
use crate::types::{Entry, LogId, Types, Vote};

/// Bytes of entries that are read at once. One that is longer comes alone.
const READ_BYTES: usize = 4 << 20;

/// A member's log. Clones are the same one.
#[derive(Clone)]
pub(crate) struct Log(Arc<Parts>);

struct Parts {
    /// What is not in memory any more.
    older: Older,
    /// Bytes of the newest entries that are kept in memory.
    newest_bytes_max: usize,
    snapshots: Snapshots,
    room: Arc<Room>,
    /// To the thread that writes.
    commands: Sender<Command>,
    state: Mutex<State>,
    /// `durable` has grown, or the log has failed; with `state`.
    advanced: Condvar,
}

struct State {
    /// Without a gap, up to the last one.
    newest: VecDeque<LogEntry>,
    newest_bytes: usize,
    /// As a start has found them: the last entry of each leader.
    ends: Vec<At>,
    last: Option<At>,
    /// Nothing up to here is asked for any more.
    purged: Option<At>,
    remembered: Remembered,
    /// The newest index on disk.
    durable: u64,
    /// Why nothing is written any more.
    failure: Option<String>,
    /// The log's thread is waiting for disk space.
    is_blocked: bool,
    is_closing: bool,
}

impl Log {
    /// Begins a log's thread. `purged` is the entry up to which a snapshot has everything.
    ///
    /// # Errors
    /// The log can't be read, or the system gives no thread.
    pub(crate) fn start(
        writer: Writer,
        disk: Arc<dyn Disk>,
        purged: Option<At>,
        newest_bytes_max: usize,
        store: Box<dyn Store>,
    ) -> Result<(Log, Thread), Error> {
        let begun = Kept::read(&*disk, purged, writer.last(), newest_bytes_max)?;
        let remembered = match writer.hard_state() {
            Some(state) => from_bytes(state).map_err(unreadable)?,
            None => Remembered::default(),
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
            older: Older::new(Arc::clone(&disk), newest_bytes_max),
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

    /// This member's number.
    pub(crate) fn id(&self) -> u64 {
        self.state().remembered.id
    }

    /// The newest term in which this member has voted, or is about to: no other one hears of a vote before that.
    pub(crate) fn term(&self) -> u64 {
        self.state().remembered.vote.map_or(0, |vote| vote.term)
    }

    /// Returns the member from which this member has its newest entries, if they are of `term`, and that term is the newest.
    pub(crate) fn leader_of(&self, term: u64) -> Option<u64> {
        let state = self.state();
        state.last.filter(|last| last.term == term)?;
        state.remembered.vote.filter(|vote| vote.term == term).map(|vote| vote.member)
    }

    /// The newest entry that this member knows to be committed.
    pub(crate) fn committed(&self) -> Option<At> {
        self.state().remembered.committed
    }

    pub(crate) fn halt(&self) -> Option<Halt> {
        self.state().remembered.halt.clone()
    }

    /// Halts this member at once, unless it has halted before, and queues the record of that for the disk.
    pub(crate) fn set_halt(&self, halt: Halt) {
        let mut state = self.state();
        state.remembered.halt.get_or_insert(halt);
        // The log's thread reports its own errors.
        let (done, _) = oneshot::channel();
        self.send(Command::Remember { state: to_bytes(&state.remembered).into(), done });
    }

    pub(crate) fn failure(&self) -> Option<String> {
        self.state().failure.clone()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.0.room.is_full() || self.state().is_blocked
    }

    /// Lets the log's thread wait for disk space. Returns false if the member is ending, and the thread must give up.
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

    /// Makes snapshots beside it.
    pub(crate) fn snapshots(&self) -> &Snapshots {
        &self.0.snapshots
    }

    /// Room for an entry that another member sends.
    ///
    /// # Errors
    /// The disk is full, or the log has failed.
    pub(crate) async fn reserve(&self, entry: &kvd_journal::Encoded, purpose: Purpose) -> Result<Reservation, Refused> {
        loop {
            let last = Revision(self.state().last.map_or(0, |last| last.index));
            match self.0.room.reserve(entry.size(), purpose, last) {
                Err(Refused::Wait { .. } | Refused::Behind) => {
                    let (done, made) = oneshot::channel();
                    // One that does not wait any more needs none.
                    self.send(Command::MakeRoom(Box::new(move || _ = done.send(()))));
                    if made.await.is_err() {
                        return Err(Refused::Failed);
                    }
                }
                reserved => return reserved,
            }
        }
    }

    /// Blocks until a writer that was refused room may ask again.
    pub(crate) fn make_room(&self) {
        // The caller may be a thread that drives tasks, where tokio's channels refuse to block.
        let (done, made) = channel();
        self.send(Command::MakeRoom(Box::new(move || _ = done.send(()))));
        // A log that has ended gives none, which the next look at the room shows.
        let _ = made.recv();
    }

    /// Blocks until this entry is on disk. Returns whether it is.
    pub(crate) fn wait_for(&self, index: u64) -> bool {
        let mut state = self.state();
        while state.durable < index && state.failure.is_none() {
            state = self.0.advanced.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        state.durable >= index
    }

    /// The thread has brought entries to the disk.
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

    /// Ends the thread, when it has done what it was told before.
    pub(crate) fn close(&self) {
        self.send(Command::Close);
    }

    /// To the thread. One that has ended has failed, and said so.
    fn send(&self, command: Command) {
        let _ = self.0.commands.send(command);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Entries from `start` on, before `end`: at least one if there is one, and no more than about `bytes_max`.
    fn read(&self, start: u64, end: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let (mut found, first_kept) = {
            let state = self.state();
            let start = start.max(state.purged.map_or(0, |purged| purged.index + 1));
            let end = end.min(state.last.map_or(0, |last| last.index + 1));
            let kept_from = state.newest.front().map_or(end, |entry| entry.index.0);
            let first_kept = kept_from.min(end);
            if start < first_kept {
                // The disk has them: only such entries leave memory.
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

    /// Remembers more, durably.
    async fn remember(&self, change: impl FnOnce(&mut Remembered)) -> io::Result<()> {
        let (done, saved) = oneshot::channel();
        {
            // Under the lock, so that the thread gets them in this order.
            let mut state = self.state();
            change(&mut state.remembered);
            self.send(Command::Remember { state: to_bytes(&state.remembered).into(), done });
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
    io::Error::other("the log's thread has ended")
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

    /// The last entry of each leader. Is asked at a start alone.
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
        self.remember(|remembered| remembered.vote = Some(Ballot::from(vote))).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let mut state = self.state();
        state.remembered.committed = committed.as_ref().map(At::from);
        self.send(Command::Keep(to_bytes(&state.remembered).into()));
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let state = self.state();
        let is_there = |committed: &At| state.last.is_some_and(|last| committed.index <= last.index);
        Ok(state.remembered.committed.filter(is_there).map(LogId::from))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let room = |entry: &Entry| match &entry.payload {
            EntryPayload::Normal(proposal) => proposal.take_room(),
            _ => None,
        };
        let entries: Vec<_> = entries.into_iter().map(|entry| (to_log(&entry), room(&entry))).collect();
        let mut state = self.state();
        for (entry, _) in &entries {
            state.newest_bytes += entry.encoded.memory_bytes();
            state.last = Some(At { term: entry.term.into(), index: entry.index.0 });
            state.newest.push_back(entry.clone());
        }
        self.send(Command::Append { entries, done: callback });
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let (done, truncated) = oneshot::channel();
        {
            let mut state = self.state();
            let (after, end) = (last_log_id.as_ref().map(At::from), state.last.map_or(0, |last| last.index));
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
        // Somebody may have read them meanwhile.
        self.0.older.forget();
        truncated
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let purged = At::from(&log_id);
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
        // Files are read for it, which takes long, and nobody waits for the room.
        tokio::task::spawn_blocking(move || match snapshots.purge_through(Revision(purged.index)) {
            Ok(purged) => {
                purged
                    .damaged
                    .iter()
                    .for_each(|(file, what)| warn!("{file}: {what}; two newer snapshots take its place"));
                if !purged.removed.is_empty() {
                    info!(files = purged.removed.len(), "what two snapshots have is removed from the log");
                }
            }
            Err(error) => warn!("the log can't be shortened: {error}"),
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests;
