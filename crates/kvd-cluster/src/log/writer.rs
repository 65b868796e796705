//! Writes a member's log. Appends, votes and truncations reach the disk in the order in which openraft issued them, and one
//! fsync covers all queued appends (group commit).
//!
//! This module does not decide which thread runs the writer. See `threads`.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kvd_failpoints::failpoint;
use kvd_journal::{
    Batch, BatchSize, Error, LogEntry, Purpose, Reservation, ReserveError, SHARED_BYTES_MAX, SharedJournal, Writer,
};
use kvd_types::Revision;
use openraft::storage::IOFlushed;
use tokio::sync::oneshot;
use tracing::{Span, error, info, warn};

use super::Log;
use super::inbox::{Command, Inbox};
use crate::protocol::types::Types;

/// The interval between write attempts while the disk is full.
pub(super) const RETRY: Duration = Duration::from_millis(100);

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

pub(super) struct LogWriter {
    writer: Writer,
    log: Log,
    store: Box<dyn Store>,
    /// The openraft callbacks to complete when the appended data is durable.
    flushed: Vec<IOFlushed<Types>>,
    /// The callers that wait for hard states that were appended without an fsync.
    saved: Vec<oneshot::Sender<io::Result<()>>>,
    /// The appended bytes that are not durable yet.
    bytes: u64,
    pub(super) span: Span,
}

impl LogWriter {
    pub(super) fn new(writer: Writer, log: Log, store: Box<dyn Store>) -> LogWriter {
        LogWriter { writer, log, store, flushed: Vec::new(), saved: Vec::new(), bytes: 0, span: Span::current() }
    }

    pub(super) fn inbox(&self) -> &Arc<Inbox> {
        &self.log.0.inbox
    }

    /// Executes all queued commands and fsyncs the log's own segment. Returns `false` if the log must be closed.
    pub(super) fn run_commands(&mut self) -> bool {
        let mut has_just_allocated = false;
        while let Some(command) = self.inbox().next() {
            if let Command::Close = command {
                self.flush();
                return false;
            }
            has_just_allocated = matches!(command, Command::EnsureSpace(_));
            self.execute(command);
        }

        // Another allocation would end a refusal before the thread that asked for the space has seen it.
        if !has_just_allocated {
            self.flush();
            self.ensure_space();
        }
        true
    }

    /// Returns whether `run_commands` must be repeated without a command, because nothing announces freed disk space.
    pub(super) fn is_stalled(&self) -> bool {
        self.writer.has_unwritten() || self.is_full()
    }

    pub(super) fn start_sharing(&mut self) {
        match self.writer.start_sharing() {
            Err(error) if !error.is_transient() => self.fail(&error),
            // After a transient error, the log keeps syncing its own segment until the next attempt.
            _ => {}
        }
    }

    /// Executes the queued commands without waiting for the disk, and adds their data to the shared journal. Returns `false` if
    /// that is not possible, and `run_commands` must do the rest.
    pub(super) fn add_to(&mut self, journal: &mut SharedJournal, partition: u16) -> bool {
        if !self.writer.is_sharing() || self.is_stalled() {
            return false;
        }
        while let Some(mut command) = self.inbox().next() {
            let is_quick = match &mut command {
                Command::Append { entries, .. } => self.reserve_if_small(entries),
                Command::StageHardState(_) => true,
                // After an error, saving the state in the usual way reports that error.
                Command::SaveHardState { state, .. } => self.writer.append_hard_state(state.clone()).unwrap_or(false),
                _ => false,
            };

            match command {
                command if !is_quick => {
                    self.inbox().put_back(command);
                    return false;
                }
                Command::SaveHardState { done, .. } => self.saved.push(done),
                command => self.execute(command),
            }
        }
        journal.add(partition, &self.writer)
    }

    /// Reports that the shared journal has made the data of `add_to` durable. Returns whether `run_commands` must now allocate
    /// disk space.
    pub(super) fn note_shared(&mut self) -> bool {
        self.writer.note_shared();
        self.complete();
        self.writer.is_low_on_space()
    }

    /// Returns whether the entries are small enough for the shared journal, and all have disk space.
    fn reserve_if_small(&self, entries: &mut [(LogEntry, Option<Reservation>)]) -> bool {
        let bytes: usize = entries.iter().map(|(entry, _)| entry.encoded.size().bytes()).sum();
        self.bytes as usize + bytes <= SHARED_BYTES_MAX
            && entries.iter_mut().filter(|(_, reservation)| reservation.is_none()).all(|(entry, reservation)| {
                *reservation =
                    self.writer.space().reserve(entry.encoded.size(), Purpose::Delete, self.writer.last()).ok();
                reservation.is_some()
            })
    }

    fn execute(&mut self, command: Command) {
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
                let saved = if failpoint!(VoteNotSynced) {
                    self.writer.stage_hard_state(state);
                    Ok(())
                } else {
                    self.retry_while_full(|writer| writer.save_hard_state(state.clone()))
                };
                self.respond(saved, done);
            }
            Command::StageHardState(state) => self.writer.stage_hard_state(state),
            Command::Truncate { after, done } => {
                self.flush();
                let truncated = self.retry_while_full(|writer| writer.truncate_after(after));
                if truncated.is_ok() {
                    // The flush above reported entries as durable that are now truncated.
                    self.log.note_appended(Appended::Through(after.min(self.writer.durable())));
                }
                self.respond(truncated, done);
            }
            Command::EnsureSpace(done) => {
                self.flush();
                self.ensure_space();
                done();
            }
            Command::Reserve { size, purpose, done } => {
                self.flush();
                // If the caller has stopped waiting, the reservation is released.
                drop(done.send(self.allocate_and_reserve(size, purpose)));
            }
            Command::Sync(done) => {
                // The shared journal is about to drop its copies. The mark proves that the records are durable, so that
                // recovery does not mistake later damage to them for a torn write.
                let synced = self.writer.mark(self.writer.now_ms()).inspect_err(|error| self.fail(error));
                // The receiver always waits for the result.
                let _ = done.send(synced.is_ok());
            }
            Command::Close => unreachable!("`run_commands` handles Close"),
        }
    }

    fn append(&mut self, entries: Vec<(LogEntry, Option<Reservation>)>) -> Result<(), Error> {
        let mut batches = Vec::with_capacity(entries.len());
        for (LogEntry { index, term, encoded }, reservation) in entries {
            let reservation = match reservation {
                Some(reservation) => reservation,
                None => self.retry_while_full(|writer| reserve(writer, &encoded))?,
            };
            batches.push(Batch { revision: index, term, encoded, reservation });
        }
        self.write(batches)
    }

    /// Writes `batches`, after any earlier ones that are waiting for disk space.
    fn write(&mut self, batches: Vec<Batch>) -> Result<(), Error> {
        let offset = self.writer.offset();
        self.writer.append(batches, self.store.now_ms())?;
        self.bytes += self.writer.offset() - offset;
        Ok(())
    }

    fn is_full(&self) -> bool {
        self.log.is_full() && self.log.failure().is_none()
    }

    /// Repeats `attempt` while it fails for lack of space, files or memory. openraft would stop permanently at such an error.
    fn retry_while_full<T>(&mut self, attempt: impl Fn(&mut Writer) -> Result<T, Error>) -> Result<T, Error> {
        let mut result = attempt(&mut self.writer);
        for retries in 0.. {
            if !result.as_ref().is_err_and(Error::is_transient) || retries > 0 && !self.log.wait_for_space(RETRY) {
                break;
            }
            self.flush();
            self.ensure_space();
            result = attempt(&mut self.writer);
        }

        self.log.note_unblocked();
        result
    }

    /// Writes and fsyncs all appended entries, and then notifies openraft.
    fn flush(&mut self) {
        if self.writer.has_unwritten()
            && let Err(error) = self.write(Vec::new())
        {
            self.fail(&error);
        }
        if self.flushed.is_empty() && self.saved.is_empty() || self.writer.has_unwritten() {
            return;
        }

        match self.writer.sync() {
            Ok(()) => self.complete(),
            Err(error) => self.fail(&error),
        }
    }

    /// Reports that everything appended so far is durable.
    fn complete(&mut self) {
        let durable = self.writer.durable();
        self.store.note_appended(std::mem::take(&mut self.bytes), durable);
        self.log.note_appended(Appended::Through(durable));
        for done in self.flushed.drain(..) {
            done.io_completed(Ok(()));
        }
        // A receiver is gone only if openraft has stopped.
        for done in self.saved.drain(..) {
            drop(done.send(Ok(())));
        }
    }

    fn ensure_space(&mut self) {
        match self.writer.ensure_space(|| self.store.snapshot_bytes()) {
            Ok(_) => {}
            // Writers get the error when they try to reserve space.
            Err(error) if error.is_transient() => {}
            Err(error) => self.fail(&error),
        }
    }

    /// Only this thread is sure to see that the disk has refused the space, because the next allocation ends the refusal.
    fn allocate_and_reserve(&mut self, size: BatchSize, purpose: Purpose) -> Result<Reservation, ReserveError> {
        let attempt = |writer: &Writer| writer.space().reserve(size, purpose, writer.last());
        // A rejected attempt records its size, which `ensure_space` then allocates.
        attempt(&self.writer).or_else(|_| {
            self.ensure_space();
            attempt(&self.writer)
        })
    }

    /// Marks the log as failed. The member neither votes nor accepts entries until it restarts.
    fn fail(&mut self, error: &Error) {
        if self.log.failure().is_none() {
            error!("the log has failed: {error}");
        }
        self.log.note_appended(Appended::Failed(error.to_string()));
        for done in self.flushed.drain(..) {
            done.io_completed(Err(io::Error::other(error.to_string())));
        }
        for done in self.saved.drain(..) {
            drop(done.send(Err(io::Error::other(error.to_string()))));
        }
    }

    fn respond(&mut self, result: Result<(), Error>, sender: oneshot::Sender<io::Result<()>>) {
        if let Err(error) = &result
            && !error.is_transient()
        {
            self.fail(error);
        }
        // The receiver is gone only if openraft has stopped.
        let _ = sender.send(result.map_err(io::Error::other));
    }

    pub(super) fn close(self) {
        let LogWriter { mut writer, log, store, .. } = self;
        let last = writer.last();
        let is_synced = writer.sync().is_ok();
        let inbox = Arc::clone(&log.0.inbox);

        match writer.close(store.now_ms()) {
            Ok(()) => info!("the log is on disk up to entry {last}"),
            Err(error) => warn!("the log was not closed cleanly: {error}"),
        }

        // Wake any threads that still wait for an fsync.
        log.note_appended(Appended::Failed("the log is closed".to_owned()));
        // These handles keep the directory locked, and the caller may reopen it at once.
        drop((log, store));
        inbox.set_closed(is_synced);
    }
}

/// Reserves space for an entry that no client wrote, such as a leader's first entry or a membership change.
fn reserve(writer: &mut Writer, encoded: &kvd_journal::Encoded) -> Result<Reservation, Error> {
    loop {
        match writer.space().reserve(encoded.size(), Purpose::Delete, writer.last()) {
            Ok(reservation) => return Ok(reservation),
            Err(ReserveError::Behind) => writer.sync()?,
            Err(ReserveError::Wait { needed } | ReserveError::DiskFull { needed }) => {
                return Err(Error::DiskFull { file: "the log".to_owned(), needed });
            }
            Err(ReserveError::Failed) => return Err(Error::Closed),
        }
    }
}
