//! The queue of commands for a log's writer.

use std::collections::VecDeque;
use std::io;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::Duration;

use bytes::Bytes;
use kvd_journal::{BatchSize, LogEntry, Purpose, Reservation, ReserveError};
use kvd_types::Revision;
use openraft::storage::IOFlushed;
use tokio::sync::oneshot;

use crate::protocol::types::Types;

pub(crate) enum Command {
    /// Appends entries, each with its disk space reservation if it already has one.
    Append { entries: Vec<(LogEntry, Option<Reservation>)>, done: IOFlushed<Types> },
    /// Saves the hard state durably.
    SaveHardState { state: Bytes, done: oneshot::Sender<io::Result<()>> },
    /// Updates the hard state without an fsync, for changes that are safe to lose.
    StageHardState(Bytes),
    /// Removes all entries after `after`.
    Truncate { after: Revision, done: oneshot::Sender<io::Result<()>> },
    /// Allocates disk space, and then calls the callback.
    EnsureSpace(Box<dyn FnOnce() + Send>),
    /// Reserves disk space, and allocates it first if necessary.
    Reserve { size: BatchSize, purpose: Purpose, done: oneshot::Sender<Result<Reservation, ReserveError>> },
    /// Fsyncs the log's own segment, and reports whether that succeeded.
    Sync(mpsc::Sender<bool>),
    /// Flushes and closes the log.
    Close,
}

/// Hands an idle writer to a thread.
pub(super) type Resume = Box<dyn FnOnce() + Send>;

#[derive(Default)]
pub(crate) struct Inbox {
    state: Mutex<State>,
    /// Notified when a command arrives for a thread that waits for it, and when the log is closed.
    changed: Condvar,
}

#[derive(Default)]
struct State {
    commands: VecDeque<Command>,
    /// Set while no thread runs the writer.
    resume: Option<Resume>,
    is_awaited: bool,
    /// Once the log is closed, whether all its segments were fsynced.
    closed: Option<bool>,
}

impl State {
    /// A staged hard state is written with the next entry, so it does not wake the writer.
    fn has_work(&self) -> bool {
        self.commands.iter().any(|command| !matches!(command, Command::StageHardState(_)))
    }

    /// Returns whether the writer must wait, and if so, asks the next command to wake it.
    fn must_wait(&mut self) -> bool {
        self.is_awaited = !self.has_work();
        self.is_awaited
    }
}

impl Inbox {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a command. A closed log drops it, which fails whatever waits for its result.
    pub(super) fn send(&self, command: Command) {
        let mut state = self.state();
        if state.closed.is_some() {
            return;
        }
        if let Command::StageHardState(_) = command {
            state.commands.pop_back_if(|last| matches!(last, Command::StageHardState(_)));
            return state.commands.push_back(command);
        }

        state.commands.push_back(command);
        let resume = state.resume.take();
        let is_awaited = std::mem::take(&mut state.is_awaited);
        drop(state);

        match resume {
            Some(resume) => resume(),
            None if is_awaited => self.changed.notify_all(),
            None => {}
        }
    }

    pub(super) fn next(&self) -> Option<Command> {
        self.state().commands.pop_front()
    }

    /// Undoes [`next`](Inbox::next).
    pub(super) fn put_back(&self, command: Command) {
        self.state().commands.push_front(command);
    }

    /// Waits up to `timeout` for a command, and returns whether there is one.
    pub(super) fn wait(&self, timeout: Duration) -> bool {
        let waited = self.changed.wait_timeout_while(self.state(), timeout, State::must_wait);
        !std::mem::take(&mut waited.unwrap_or_else(PoisonError::into_inner).0.is_awaited)
    }

    /// Waits for a command. A timeout would cost a kernel timer for every append.
    pub(super) fn wait_indefinitely(&self) {
        drop(self.changed.wait_while(self.state(), State::must_wait).unwrap_or_else(PoisonError::into_inner));
    }

    /// Calls `resume` as soon as there is a command.
    pub(super) fn resume_later(&self, resume: Resume) {
        let mut state = self.state();
        if state.has_work() {
            drop(state);
            resume();
        } else {
            state.resume = Some(resume);
        }
    }

    pub(super) fn set_closed(&self, is_synced: bool) {
        let mut state = self.state();
        state.closed = Some(is_synced);
        let unserved = std::mem::take(&mut state.commands);
        drop((state, unserved));
        self.changed.notify_all();
    }

    /// Blocks until the log is closed, and returns whether all its segments were fsynced.
    pub(crate) fn wait_closed(&self) -> bool {
        let waited = self.changed.wait_while(self.state(), |state| state.closed.is_none());
        waited.unwrap_or_else(PoisonError::into_inner).closed == Some(true)
    }

    /// Blocks until the log's own segments have everything that was appended so far. Returns `false` if an fsync has failed.
    pub(super) fn sync(&self) -> bool {
        let (done, synced) = mpsc::channel();
        self.send(Command::Sync(done));
        synced.recv().unwrap_or_else(|_| self.wait_closed())
    }
}
