//! A member's Raft log: the entries, the vote and the commit index. Recent entries are cached in memory
//! for replication and for applying. `writer` performs the disk writes.
//!
//! | Module | Contents |
//! |---|---|
//! | `disk_reader` | Reads entries that are no longer cached |
//! | `inbox` | The writer's queue of commands |
//! | `outline` | The IDs and memberships, which openraft reads instead of whole entries |
//! | `space` | Reserves and reports disk space |
//! | `storage` | openraft's storage traits |
//! | `threads` | The threads that run the writers |
//! | `writer` | Disk writes and group commit |

mod disk_reader;
mod inbox;
mod outline;
mod space;
mod storage;
mod threads;
mod writer;

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::Stream;
use futures_util::stream::{self, TryStreamExt as _};
use kvd_journal::{Disk, Error, JournalSpace, LogEntry, Snapshots, Writer};
use tokio::sync::{oneshot, watch};

use self::inbox::{Command, Inbox};
use self::outline::Outline;
pub(crate) use self::threads::SharedThread;
pub(crate) use self::writer::Store;
use self::writer::{Appended, LogWriter};
use crate::log::disk_reader::{DiskReader, LoadedLog};
use crate::protocol::control::{HardState, LogPosition, from_bytes, to_bytes};
use crate::protocol::entry::from_log;
use crate::protocol::halt::Halt;
use crate::protocol::types::Entry;
use crate::runtime::offload::offload;

/// The maximum bytes of entries per read. A larger entry is returned on its own.
const READ_BYTES: usize = 4 << 20;

/// Reading ahead by a segment's size divided by this number bounds how often a catch-up scans each segment.
const READ_AHEAD_SHARE: usize = 8;

/// How long the commit index must be unchanged before it is written without an entry.
const COMMIT_INDEX_DELAY: Duration = Duration::from_millis(500);

/// The value of `reported_term` on a member that has halted.
const HALTED: u64 = u64::MAX;

/// A member's Raft log. Clones share the same log.
#[derive(Clone)]
pub(crate) struct Log(Arc<Parts>);

struct Parts {
    /// Reads the entries that are no longer cached.
    older: DiskReader,
    /// The size limit of the entry cache, in bytes.
    newest_bytes_max: usize,
    snapshots: Snapshots,
    space: Arc<JournalSpace>,
    inbox: Arc<Inbox>,
    id: u64,
    /// The term of the vote in `state`, or `HALTED`. Reads load it without locking `state`.
    reported_term: AtomicU64,
    state: Mutex<State>,
    /// Notified when `durable` advances or the log fails. Used with the `state` mutex.
    advanced: Condvar,
    /// The index up to which entries are no longer sent to followers, because they are being purged.
    cutoff: watch::Sender<u64>,
}

struct State {
    /// The cached entries, contiguous up to the last entry of the log.
    newest: VecDeque<LogEntry>,
    newest_bytes: usize,
    outline: Outline,
    last: Option<LogPosition>,
    /// The last purged entry. No entry up to it is read again.
    purged: Option<LogPosition>,
    hard_state: HardState,
    /// The highest index that has been fsynced.
    durable: u64,
    /// The journal's written bytes at the end of that entry.
    durable_bytes: u64,
    /// The highest index that has been applied to the store.
    applied: u64,
    /// The error that stopped the log permanently.
    failure: Option<String>,
    /// Whether the log writer thread is waiting for disk space.
    is_blocked: bool,
    /// Whether an entry from the leader has found no disk space since the last append.
    has_rejected_entry: bool,
    is_closing: bool,
    /// Whether a task is waiting to write the commit index.
    is_commit_index_due: bool,
    /// The number of threads that wait on `advanced`. If it is 0, the system call to notify them is skipped.
    waiting: usize,
}

impl Log {
    /// Reads the log and starts its writer. `purged` is the last entry that the snapshot covers. A replica passes its partition
    /// and its node's thread as `shared`.
    pub(crate) fn start(
        writer: Writer,
        disk: Arc<dyn Disk>,
        purged: Option<LogPosition>,
        newest_bytes_max: usize,
        store: Box<dyn Store>,
        shared: Option<(u16, &SharedThread)>,
    ) -> Result<Log, Error> {
        let loaded = LoadedLog::read(&*disk, purged, writer.last(), newest_bytes_max)?;
        let hard_state: HardState = match writer.hard_state() {
            Some(state) => from_bytes(state).map_err(unreadable)?,
            None => HardState::default(),
        };
        let id = hard_state.id;
        let reported_term = AtomicU64::new(reported_term(&hard_state));

        let state = State {
            last: loaded.last.or(purged),
            newest: loaded.newest,
            newest_bytes: loaded.newest_bytes,
            outline: loaded.outline,
            purged,
            hard_state,
            durable: writer.durable().0,
            durable_bytes: writer.space().written_bytes(),
            applied: 0,
            failure: None,
            is_blocked: false,
            has_rejected_entry: false,
            is_closing: false,
            is_commit_index_due: false,
            waiting: 0,
        };

        let log = Log(Arc::new(Parts {
            older: DiskReader::new(Arc::clone(&disk)),
            newest_bytes_max,
            snapshots: writer.snapshots(),
            space: writer.space(),
            inbox: Arc::default(),
            id,
            reported_term,
            state: Mutex::new(state),
            advanced: Condvar::new(),
            cutoff: watch::Sender::new(0),
        }));

        let writer = LogWriter::new(writer, log.clone(), store);
        let starting = |cause| Error::Io { action: "start", file: "the log's thread".to_owned(), cause };
        match shared {
            Some((partition, thread)) => thread.add(partition, writer),
            None => threads::run_alone(writer).map_err(starting)?,
        }
        Ok(log)
    }

    pub(crate) fn id(&self) -> u64 {
        self.0.id
    }

    /// Returns the latest term in which this member has voted. The term is updated before any other member can learn of
    /// the vote.
    pub(crate) fn term(&self) -> u64 {
        self.state().hard_state.vote.map_or(0, |vote| vote.term)
    }

    /// Like [`term`](Log::term), but takes no lock, and returns `None` on a member that has halted.
    #[inline]
    pub(crate) fn reported_term(&self) -> Option<u64> {
        // SeqCst: pairs with the store in `save`.
        Some(self.0.reported_term.load(Ordering::SeqCst)).filter(|term| *term != HALTED)
    }

    /// Returns the leader of `term`, if that is the current term and this member's last entry belongs to it.
    pub(crate) fn leader_of(&self, term: u64) -> Option<u64> {
        let state = self.state();
        state.last.filter(|last| last.term == term)?;
        state.hard_state.vote.filter(|vote| vote.term == term).map(|vote| vote.member)
    }

    pub(crate) fn last(&self) -> Option<LogPosition> {
        self.state().last
    }

    /// Returns the index of the last purged entry.
    pub(crate) fn purged(&self) -> u64 {
        self.state().purged.map_or(0, |purged| purged.index)
    }

    /// Stops the replication of the entries up to `index`.
    pub(crate) fn cut_off(&self, index: u64) {
        self.0.cutoff.send_modify(|cutoff| *cutoff = index.max(*cutoff));
    }

    /// Waits until the entry at `index` must no longer be sent to followers.
    pub(crate) async fn wait_cut_off(&self, index: u64) {
        // Cannot fail, because `self` holds the sender.
        let _ = self.0.cutoff.subscribe().wait_for(|cutoff| *cutoff >= index).await;
    }

    /// Returns the last entry that this member knows to be committed.
    pub(crate) fn committed(&self) -> Option<LogPosition> {
        self.state().hard_state.committed
    }

    pub(crate) fn halt(&self) -> Option<Halt> {
        self.state().hard_state.halt.clone()
    }

    /// Halts this member immediately, unless it is already halted, and queues a write of the reason to disk.
    pub(crate) fn set_halt(&self, halt: Halt) {
        // The log's writer reports its own errors.
        drop(self.save(|hard_state| _ = hard_state.halt.get_or_insert(halt)));
    }

    pub(crate) fn failure(&self) -> Option<String> {
        self.state().failure.clone()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.0.space.is_full() || self.state().is_blocked
    }

    pub(crate) fn has_rejected_entry(&self) -> bool {
        self.state().has_rejected_entry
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

    /// Blocks until the entry at `index` is fsynced. Returns false if the log failed first.
    pub(crate) fn wait_for(&self, index: u64) -> bool {
        let mut state = self.state();
        while state.durable < index && state.failure.is_none() {
            state.waiting += 1;
            state = self.0.advanced.wait(state).unwrap_or_else(PoisonError::into_inner);
            state.waiting -= 1;
        }
        state.durable >= index
    }

    /// Records the outcome of a write by the writer thread, and evicts durable entries from the cache.
    pub(crate) fn note_appended(&self, appended: Appended) {
        let mut state = self.state();
        match appended {
            Appended::Through(index) => {
                state.durable = index.0;
                state.durable_bytes = self.0.space.written_bytes();
            }
            Appended::Failed(reason) => _ = state.failure.get_or_insert(reason),
        }
        state.trim(self.0.newest_bytes_max);
        if state.waiting > 0 {
            self.0.advanced.notify_all();
        }
    }

    /// Records that the entries up to `index` have been applied, and evicts them from the cache if it is full.
    pub(crate) fn note_applied(&self, index: u64) {
        let mut state = self.state();
        state.applied = index;
        state.trim(self.0.newest_bytes_max);
    }

    /// Returns the whole entries in `start..end`. The stream holds about `READ_BYTES` of them at a time.
    pub(crate) fn stream(&self, start: u64, end: u64) -> impl Stream<Item = io::Result<Entry>> + Send {
        let read_part = move |start| async move {
            let entries = if start < end { self.read(start, end, READ_BYTES)? } else { Vec::new() };
            let last = entries.last().map(|entry| entry.log_id.index());
            Ok::<_, io::Error>(last.map(|last| (stream::iter(entries.into_iter().map(Ok)), last + 1)))
        };
        stream::try_unfold(start, read_part).try_flatten()
    }

    /// Closes the log after its queued commands. This blocks.
    pub(crate) fn close(&self) {
        self.send(Command::Close);
        self.0.inbox.wait_closed();
    }

    /// Writes the commit index once it has stopped changing. It is otherwise written only with the next entry, so the
    /// files of an idle member would not show `kvd rewind` that the last entry is committed.
    fn save_commit_index_when_idle(&self, state: &mut State) {
        if std::mem::replace(&mut state.is_commit_index_due, true) {
            return;
        }

        // The task must not keep the log's directory locked.
        let parts = Arc::downgrade(&self.0);
        let mut seen = state.hard_state.committed;
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(COMMIT_INDEX_DELAY).await;
                let Some(log) = parts.upgrade().map(Log) else { return };
                let committed = log.committed();
                if std::mem::replace(&mut seen, committed) == committed && !log.is_full() {
                    log.state().is_commit_index_due = false;
                    // The log's writer reports its own errors.
                    return drop(log.save(|_| {}));
                }
            }
        });
    }

    fn send(&self, command: Command) {
        self.0.inbox.send(command);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the entries in `start..end`, up to about `bytes_max` bytes but at least one if any exists. Purged entries
    /// are left out.
    fn read(&self, start: u64, end: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let (mut entries, on_disk) = {
            let state = self.state();
            let Range { start, end } = state.existing(start, end);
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
                let cached = state.newest.iter().skip(from).take(end.saturating_sub(start) as usize);
                (cached.take_while(fits).cloned().collect::<Vec<_>>(), None)
            }
        };

        if let Some((start, end, kept_from)) = on_disk {
            let ahead_bytes = self.0.newest_bytes_max.max(self.0.space.segment_bytes() as usize / READ_AHEAD_SHARE);
            entries = offload(|| self.0.older.read(start, end, kept_from, bytes_max, ahead_bytes))?;
        }
        entries.into_iter().map(from_log).collect()
    }

    /// Updates the hard state, and returns a receiver that completes when it is durable.
    fn save(&self, change: impl FnOnce(&mut HardState)) -> oneshot::Receiver<io::Result<()>> {
        let (done, saved) = oneshot::channel();
        // Send while holding the lock, so that the writer gets the updates in order.
        let mut state = self.state();
        change(&mut state.hard_state);
        // SeqCst: pairs with the load in `reported_term`.
        self.0.reported_term.store(reported_term(&state.hard_state), Ordering::SeqCst);
        self.send(Command::SaveHardState { state: to_bytes(&state.hard_state).into(), done });
        saved
    }
}

fn reported_term(state: &HardState) -> u64 {
    if state.halt.is_some() { HALTED } else { state.vote.map_or(0, |vote| vote.term) }
}

impl State {
    /// Returns the indexes in `start..end` that are neither purged nor beyond the end of the log.
    fn existing(&self, start: u64, end: u64) -> Range<u64> {
        let start = start.max(self.purged.map_or(0, |purged| purged.index + 1));
        let end = end.min(self.last.map_or(0, |last| last.index + 1));
        start..end
    }

    /// Evicts durable entries beyond `bytes_max`. A replica's share of the cache can be smaller than one batch, so entries that
    /// are about to be applied may take up to `READ_BYTES`.
    fn trim(&mut self, bytes_max: usize) {
        let purged = self.purged.map_or(0, |purged| purged.index);
        while let Some(oldest) = self.newest.front().map(|entry| entry.index.0) {
            let allowed_bytes = if oldest > self.applied { bytes_max.max(READ_BYTES) } else { bytes_max };
            if oldest > self.durable || oldest > purged && self.newest_bytes <= allowed_bytes {
                return;
            }
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        if let Some(oldest) = self.newest.pop_front() {
            self.newest_bytes -= oldest.encoded.memory_bytes();
        }
    }
}

fn ended() -> io::Error {
    io::Error::other("the log is closed")
}

fn unreadable(error: io::Error) -> Error {
    Error::Damaged { file: "the log".to_owned(), offset: 0, what: error.to_string() }
}

#[cfg(test)]
mod tests;
