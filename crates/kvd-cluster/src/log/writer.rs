//! The thread that writes a member's log. Appends, votes and truncations reach the disk in the order in which openraft
//! issued them, and one fsync covers all queued appends (group commit).

use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use kvd_failpoints::failpoint;
use kvd_journal::{Batch, Error, LogEntry, Purpose, Reservation, ReserveError, Writer};
use kvd_types::Revision;
use openraft::storage::IOFlushed;
use tokio::sync::oneshot;
use tracing::{Span, error, info, warn};

use super::Log;
use crate::types::Types;

/// The interval between write attempts while the disk is full.
const RETRY: Duration = Duration::from_millis(100);

pub(crate) enum Command {
    /// Appends entries, each with its disk space reservation if it already has one.
    Append { entries: Vec<(LogEntry, Option<Reservation>)>, done: IOFlushed<Types> },
    /// Saves the hard state and fsyncs it.
    SaveHardState { state: Bytes, done: oneshot::Sender<io::Result<()>> },
    /// Updates the hard state without an fsync, for changes that are safe to lose.
    StageHardState(Bytes),
    /// Removes all entries after `after`.
    Truncate { after: Revision, done: oneshot::Sender<io::Result<()>> },
    /// Allocates disk space, and then calls the callback.
    EnsureSpace(Box<dyn FnOnce() + Send>),
    /// Flushes the log and stops the thread.
    Close,
}

pub(crate) enum Appended {
    /// All entries up to this index are fsynced.
    Through(Revision),
    /// The log has stopped permanently with this error.
    Failed(String),
}

/// The log writer's interface to the store.
pub(crate) trait Store: Send {
    /// Returns the estimated size of a snapshot, in bytes.
    fn snapshot_bytes(&self) -> u64;

    /// Reports that `bytes` were appended and that the log is fsynced up to `durable`.
    fn note_appended(&self, bytes: u64, durable: Revision);

    /// Returns the store's time, in ms since the Unix epoch.
    fn now_ms(&self) -> u64;
}

/// The join handle of the writer thread.
pub(crate) struct Thread(JoinHandle<()>);

impl Thread {
    pub(crate) fn start(
        writer: Writer,
        commands: Receiver<Command>,
        log: Log,
        store: Box<dyn Store>,
    ) -> Result<Thread, Error> {
        let end = LogWriter { writer, log, store, flushed: Vec::new(), bytes: 0 };
        let span = Span::current();
        let thread =
            std::thread::Builder::new().name("kvd-log".into()).spawn(move || span.in_scope(|| end.run(&commands)));
        let starting = |cause| Error::Io { action: "start", file: "the log's thread".to_owned(), cause };
        thread.map(Thread).map_err(starting)
    }

    pub(crate) fn join(self) {
        if self.0.join().is_err() {
            error!("the log writer thread panicked");
        }
    }
}

struct LogWriter {
    writer: Writer,
    log: Log,
    store: Box<dyn Store>,
    /// The openraft callbacks to complete after the next fsync.
    flushed: Vec<IOFlushed<Types>>,
    /// The bytes appended since the last fsync.
    bytes: u64,
}

impl LogWriter {
    fn run(mut self, commands: &Receiver<Command>) {
        loop {
            // Poll while the disk is full, because no command announces freed space.
            let first = if self.writer.has_unwritten() || self.is_full() {
                match commands.recv_timeout(RETRY) {
                    Ok(command) => Some(command),
                    Err(RecvTimeoutError::Timeout) => None,
                    Err(RecvTimeoutError::Disconnected) => return,
                }
            } else {
                match commands.recv() {
                    Ok(command) => Some(command),
                    Err(_) => return,
                }
            };
            let mut next = first;
            while let Some(command) = next {
                if let Command::Close = command {
                    self.flush();
                    return self.close();
                }
                self.take(command);
                next = commands.try_recv().ok();
            }
            self.flush();
            self.make_room();
        }
    }

    fn take(&mut self, command: Command) {
        match command {
            Command::Append { entries, done } => match self.append(entries) {
                Ok(()) => self.flushed.push(done),
                Err(error) => {
                    self.fail(&error);
                    done.io_completed(Err(io::Error::other(error.to_string())));
                }
            },
            Command::SaveHardState { state, done } => {
                self.flush();
                let saved = match failpoint!(VoteNotSynced) {
                    true => {
                        self.writer.stage_hard_state(state);
                        Ok(())
                    }
                    false => self.retry_while_full(|writer| writer.save_hard_state(state.clone())),
                };
                self.answer(saved, done);
            }
            Command::StageHardState(state) => self.writer.stage_hard_state(state),
            Command::Truncate { after, done } => {
                self.flush();
                let truncated = self.retry_while_full(|writer| writer.truncate_after(after));
                if truncated.is_ok() {
                    // The flush above reported entries as durable that are now truncated.
                    self.log.note_appended(Appended::Through(after.min(self.writer.durable())));
                }
                self.answer(truncated, done);
            }
            Command::EnsureSpace(done) => {
                self.flush();
                self.make_room();
                done();
            }
            Command::Close => unreachable!("`run` handles Close"),
        }
    }

    fn append(&mut self, entries: Vec<(LogEntry, Option<Reservation>)>) -> Result<(), Error> {
        let mut batches = Vec::with_capacity(entries.len());
        for (LogEntry { index, term, encoded }, room) in entries {
            let reservation = match room {
                Some(room) => room,
                None => self.retry_while_full(|writer| reserve(writer, &encoded))?,
            };
            self.bytes += encoded.size().bytes() as u64;
            batches.push(Batch { revision: index, term, encoded, reservation });
        }
        self.writer.append(batches, self.store.now_ms()).map(drop)
    }

    fn is_full(&self) -> bool {
        self.log.is_full() && self.log.failure().is_none()
    }

    /// Repeats `attempt` while it fails for lack of space, files or memory. openraft would stop permanently at such an error.
    fn retry_while_full<T>(&mut self, attempt: impl Fn(&mut Writer) -> Result<T, Error>) -> Result<T, Error> {
        let mut result = attempt(&mut self.writer);
        for round in 0.. {
            if !result.as_ref().is_err_and(Error::is_transient) || round > 0 && !self.log.wait_for_space(RETRY) {
                break;
            }
            self.flush();
            self.make_room();
            result = attempt(&mut self.writer);
        }
        self.log.note_unblocked();
        result
    }

    /// Writes and fsyncs all appended entries, and then notifies openraft.
    fn flush(&mut self) {
        if self.writer.has_unwritten()
            && let Err(error) = self.writer.append(Vec::new(), self.store.now_ms())
        {
            self.fail(&error);
        }
        if self.flushed.is_empty() || self.writer.has_unwritten() {
            return;
        }
        match self.writer.sync() {
            Ok(()) => {
                let durable = self.writer.durable();
                self.store.note_appended(std::mem::take(&mut self.bytes), durable);
                self.log.note_appended(Appended::Through(durable));
                self.flushed.drain(..).for_each(|done| done.io_completed(Ok(())));
            }
            Err(error) => self.fail(&error),
        }
    }

    fn make_room(&mut self) {
        match self.writer.ensure_space(|| self.store.snapshot_bytes()) {
            Ok(_) => {}
            // Writers get the error when they try to reserve space.
            Err(error) if error.is_transient() => {}
            Err(error) => self.fail(&error),
        }
    }

    /// Marks the log as failed. The member neither votes nor accepts entries until it restarts.
    fn fail(&mut self, error: &Error) {
        if self.log.failure().is_none() {
            error!("the log has failed: {error}");
        }
        self.log.note_appended(Appended::Failed(error.to_string()));
        self.flushed.drain(..).for_each(|done| done.io_completed(Err(io::Error::other(error.to_string()))));
    }

    fn answer(&mut self, done: Result<(), Error>, to: oneshot::Sender<io::Result<()>>) {
        if let Err(error) = &done
            && !error.is_transient()
        {
            self.fail(error);
        }
        // The receiver is gone only if openraft has stopped.
        let _ = to.send(done.map_err(io::Error::other));
    }

    fn close(self) {
        let last = self.writer.last();
        match self.writer.close(self.store.now_ms()) {
            Ok(()) => info!("the log is on disk up to entry {last}"),
            Err(error) => warn!("the log was not closed cleanly: {error}"),
        }
        // Wake any threads that still wait for an fsync.
        self.log.note_appended(Appended::Failed("the log is closed".to_owned()));
    }
}

/// Reserves space for an entry that no client wrote, such as a leader's first entry or a membership change.
fn reserve(writer: &mut Writer, encoded: &kvd_journal::Encoded) -> Result<Reservation, Error> {
    loop {
        match writer.room().reserve(encoded.size(), Purpose::Delete, writer.last()) {
            Ok(reservation) => return Ok(reservation),
            Err(ReserveError::Behind) => writer.sync()?,
            Err(ReserveError::Wait { needed } | ReserveError::DiskFull { needed }) => {
                return Err(Error::DiskFull { file: "the log".to_owned(), needed });
            }
            Err(ReserveError::Failed) => return Err(Error::Closed),
        }
    }
}
