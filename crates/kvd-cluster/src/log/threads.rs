//! The threads that run the log writers.
//!
//! A member of an unpartitioned cluster has a thread of its own. The replicas of a node share one thread, which appends the
//! entries of all of them and then makes them durable with one fsync of the [`SharedJournal`]. Whenever a replica must wait for
//! its own files, for example to start a segment or to write a large entry, it moves to a temporary thread. So its fsyncs do
//! not delay the other replicas.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use kvd_journal::{SharedFile, SharedJournal};
use tracing::{error, warn};

use super::inbox::Inbox;
use super::writer::{LogWriter, RETRY};

/// How long a temporary thread waits for more commands while the node has no shared journal.
const LINGER: Duration = Duration::from_secs(1);

/// Runs a log on a thread of its own until it is closed.
pub(super) fn run_alone(mut writer: LogWriter) -> io::Result<()> {
    let run = move || {
        let _span = writer.span.clone().entered();
        while writer.run_commands() {
            if writer.is_stalled() {
                writer.inbox().wait(RETRY);
            } else {
                writer.inbox().wait_indefinitely();
            }
        }
        writer.close();
    };
    thread::Builder::new().name("kvd-log".into()).spawn(run).map(drop)
}

/// The handle of the thread that writes the logs of a node's replicas.
pub(crate) struct SharedThread {
    queue: Queue,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Clone)]
struct Queue {
    events: Sender<Event>,
    has_journal: Arc<AtomicBool>,
}

enum Event {
    /// A log has commands.
    Ready(Box<ReplicaLog>),
    Created(SharedJournal),
    /// A checkpoint has ended, with the cleared file if it succeeded.
    Cleared(Option<SharedFile>),
    Stop,
}

struct ReplicaLog {
    partition: u16,
    writer: LogWriter,
    queue: Queue,
    /// The number of the checkpoint that will sync this log, if any.
    checkpoint: Option<u64>,
}

impl SharedThread {
    pub(crate) fn start() -> io::Result<SharedThread> {
        let (events, received) = channel();
        let queue = Queue { events, has_journal: Arc::default() };
        let state =
            Shared { queue: queue.clone(), journal: None, unsynced: Vec::new(), checkpoints: 0, checkpoint: None };
        let thread = thread::Builder::new().name("kvd-logs".into()).spawn(move || state.run(&received))?;
        Ok(SharedThread { queue, thread: Mutex::new(Some(thread)) })
    }

    pub(super) fn add(&self, partition: u16, writer: LogWriter) {
        let log = Box::new(ReplicaLog { partition, writer, queue: self.queue.clone(), checkpoint: None });
        // A log that starts on a full disk accepts no entries, so no command would make it look for space again.
        if log.writer.is_stalled() { log.move_to_own_thread() } else { log.park() }
    }

    /// Starts to use the shared journal. Until then, each log syncs its own segment.
    pub(crate) fn use_journal(&self, journal: SharedJournal) {
        // This fails only after `stop`.
        let _ = self.queue.events.send(Event::Created(journal));
    }

    /// Clears the shared journal and stops the thread. All logs must be closed. This blocks.
    pub(crate) fn stop(&self) {
        let Some(thread) = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take() else { return };
        if self.queue.events.send(Event::Stop).is_err() || thread.join().is_err() {
            error!("the thread that writes the replicas' logs panicked");
        }
    }
}

impl ReplicaLog {
    /// Lets the next command pass this log to the shared thread.
    fn park(self: Box<Self>) {
        Arc::clone(self.writer.inbox()).resume_later(Box::new(move || {
            if let Err(unsent) = self.queue.events.clone().send(Event::Ready(self))
                && let Event::Ready(log) = unsent.0
            {
                log.move_to_own_thread();
            }
        }));
    }

    fn move_to_own_thread(self: Box<Self>) {
        let (sender, receiver) = channel::<Box<ReplicaLog>>();
        let run = move || {
            for log in receiver {
                log.run();
            }
        };
        // If no thread can be started, the log comes back and runs here.
        let _ = thread::Builder::new().name("kvd-log".into()).spawn(run);
        if let Err(unsent) = sender.send(self) {
            unsent.0.run();
        }
    }

    /// Runs the log with its own fsyncs, until it can return to the shared thread.
    fn run(mut self: Box<Self>) {
        let _span = self.writer.span.clone().entered();
        loop {
            let has_journal = self.queue.has_journal.load(Ordering::Relaxed); // Relaxed: the flag guards no other data
            if has_journal {
                self.writer.start_sharing();
            }
            if !self.writer.run_commands() {
                return self.writer.close();
            }

            if self.writer.is_stalled() {
                self.writer.inbox().wait(RETRY);
            } else if has_journal || !self.writer.inbox().wait(LINGER) {
                return self.park();
            }
        }
    }
}

/// The state of the shared thread.
struct Shared {
    queue: Queue,
    journal: Option<SharedJournal>,
    /// The logs that have copies in the journal's active file.
    unsynced: Vec<Arc<Inbox>>,
    /// The number of checkpoints that have started.
    checkpoints: u64,
    checkpoint: Option<JoinHandle<()>>,
}

impl Shared {
    fn run(mut self, events: &Receiver<Event>) {
        let mut added = Vec::new();
        while let Ok(first) = events.recv() {
            for event in [first].into_iter().chain(events.try_iter()) {
                match event {
                    Event::Ready(log) => added.extend(self.add(log)),
                    Event::Created(journal) => self.set_journal(Some(journal)),
                    Event::Cleared(Some(file)) if let Some(journal) = &mut self.journal => journal.reuse(file),
                    Event::Cleared(_) => self.set_journal(None),
                    Event::Stop => return self.stop(),
                }
            }
            self.sync(&mut added);
            self.checkpoint_if_due();
        }
    }

    fn set_journal(&mut self, journal: Option<SharedJournal>) {
        self.queue.has_journal.store(journal.is_some(), Ordering::Relaxed); // Relaxed: the flag guards no other data
        self.journal = journal;
    }

    /// Adds a log's new data to the journal, or moves the log to a thread of its own.
    fn add(&mut self, mut log: Box<ReplicaLog>) -> Option<Box<ReplicaLog>> {
        let span = log.writer.span.clone();
        let partition = log.partition;
        if !self.journal.as_mut().is_some_and(|journal| span.in_scope(|| log.writer.add_to(journal, partition))) {
            log.move_to_own_thread();
            return None;
        }

        if log.checkpoint.replace(self.checkpoints) != Some(self.checkpoints) {
            self.unsynced.push(Arc::clone(log.writer.inbox()));
        }
        Some(log)
    }

    #[expect(clippy::vec_box, reason = "the logs move between threads in their boxes")]
    fn sync(&mut self, added: &mut Vec<Box<ReplicaLog>>) {
        if let Some(Err(error)) = self.journal.as_mut().map(SharedJournal::sync) {
            error!("the shared journal has failed, so writes are slower until the node restarts: {error}");
            self.set_journal(None);
        }

        for mut log in added.drain(..) {
            if self.journal.is_none() || log.writer.note_shared() { log.move_to_own_thread() } else { log.park() }
        }
    }

    fn checkpoint_if_due(&mut self) {
        let Some(file) = self.journal.as_mut().and_then(SharedJournal::switch_if_full) else { return };
        let logs = std::mem::take(&mut self.unsynced);
        let events = self.queue.events.clone();
        self.checkpoints += 1;

        // The send fails only after `stop`.
        let run = move || drop(events.send(Event::Cleared(checkpoint(file, &logs))));
        match thread::Builder::new().name("kvd-checkpoint".into()).spawn(run) {
            Ok(thread) => self.checkpoint = Some(thread),
            Err(error) => {
                warn!(
                    "cannot start a thread for the shared journal, so writes are slower until the node restarts: {error}"
                );
                self.set_journal(None);
            }
        }
    }

    fn stop(self) {
        if self.checkpoint.is_some_and(|thread| thread.join().is_err()) {
            error!("the checkpoint thread panicked");
        }
        if let Some(journal) = self.journal {
            checkpoint(journal.into_active(), &self.unsynced);
        }
    }
}

/// Syncs the logs that have copies in `file`, and then clears it. If that fails, the next start replays the file.
fn checkpoint(file: SharedFile, logs: &[Arc<Inbox>]) -> Option<SharedFile> {
    let cleared = if logs.iter().all(|log| log.sync()) {
        file.clear().map_err(|error| error.to_string())
    } else {
        Err("the log of a replica has failed".to_owned())
    };
    cleared
        .inspect_err(|reason| {
            warn!("cannot clear the shared journal, so it is not used until the node restarts: {reason}")
        })
        .ok()
}
