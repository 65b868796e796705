//! Queues the source's commits in a temporary file. The source retains only its newest commits, so the mirror must keep reading
//! them while it copies the keys or waits for the target.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::rc::Rc;
use std::time::Duration;

use anyhow::anyhow;
use kvd_client::{Changes, Position};
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use super::Stopped;
use crate::exit::{Exit, Failure};

/// The size of a batch. A batch is larger if its only commit is larger.
const BATCH_BYTES: u64 = 1 << 20;

/// The commits that follow the previous batch.
pub(super) struct Batch<P> {
    /// The lines of the commits.
    pub(super) text: String,
    /// The position after the batch, or `None` if it has not changed.
    pub(super) position: Option<P>,
    /// Whether the batch has emptied the queue.
    pub(super) is_last: bool,
}

struct Queue<P> {
    file: File,
    /// The bytes of the file that were taken, and that were written.
    taken: u64,
    written: u64,
    /// The closed batches in the file, each with its end and its position.
    closed: VecDeque<(u64, P)>,
    /// The position after the last commit, if that is not the end of a closed batch.
    open: Option<P>,
    /// The reason why no more commits will arrive. `Ok` means that the source no longer retains the next one.
    end: Option<Result<(), Stopped>>,
}

/// A queue of commits, whose positions have the type `P`.
pub(super) struct Spool<P = Position> {
    shared: Rc<(RefCell<Queue<P>>, Notify)>,
    task: JoinHandle<()>,
}

impl Spool {
    /// Starts to queue the commits of a kvd store, with one line of JSON for each.
    pub(super) fn start(mut changes: Changes) -> Result<Spool, Stopped> {
        Spool::start_with(async move || Ok(changes.next().await?))
    }
}

impl<P: 'static> Spool<P> {
    /// Starts to queue the results of `next_commit`. Each is a position, and the text of the changes that lead to it, if any.
    pub(super) fn start_with(
        mut next_commit: impl AsyncFnMut() -> Result<Option<(P, Option<String>)>, Stopped> + 'static,
    ) -> Result<Spool<P>, Stopped> {
        let file = tempfile::tempfile().map_err(file_error)?;
        let queue = Queue { file, taken: 0, written: 0, closed: VecDeque::new(), open: None, end: None };
        let shared = Rc::new((RefCell::new(queue), Notify::new()));

        let task_shared = Rc::clone(&shared);
        let task = tokio::task::spawn_local(async move {
            let (queue, has_changed) = &*task_shared;
            while queue.borrow().end.is_none() {
                let next = next_commit().await;
                let mut queue = queue.borrow_mut();
                queue.end = match next {
                    Ok(Some((position, commit))) => queue.push(position, commit).err().map(file_error).map(Err),
                    Ok(None) => Some(Ok(())),
                    Err(stopped) => Some(Err(stopped)),
                };
                has_changed.notify_one();
            }
        });
        Ok(Spool { shared, task })
    }

    /// Takes the next batch, which is empty if nothing arrives within `timeout`. Reports the end of the stream only after all
    /// commits were taken. Returns `None` if the source no longer retains the next commit.
    pub(super) async fn take(&self, timeout: Duration) -> Result<Option<Batch<P>>, Stopped> {
        let (queue, has_changed) = &*self.shared;
        let deadline = tokio::time::Instant::now() + timeout;
        loop {
            let batch = queue.borrow_mut().pop().map_err(file_error)?;
            if batch.position.is_some() {
                return Ok(Some(batch));
            }
            if let Some(end) = queue.borrow_mut().end.take() {
                return end.map(|()| None);
            }
            if tokio::time::timeout_at(deadline, has_changed.notified()).await.is_err() {
                return Ok(Some(batch));
            }
        }
    }
}

impl<P> Drop for Spool<P> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl<P> Queue<P> {
    fn push(&mut self, position: P, commit: Option<String>) -> io::Result<()> {
        if let Some(commit) = commit {
            let line = commit + "\n";
            self.file.write_all_at(line.as_bytes(), self.written)?;
            self.written += line.len() as u64;
        }

        self.open = Some(position);
        if self.written - self.closed.back().map_or(self.taken, |(end, _)| *end) >= BATCH_BYTES {
            self.closed.extend(self.open.take().map(|position| (self.written, position)));
        }
        Ok(())
    }

    fn pop(&mut self) -> io::Result<Batch<P>> {
        let (end, position) = match self.closed.pop_front() {
            Some((end, position)) => (end, Some(position)),
            None => (self.written, self.open.take()),
        };

        let mut bytes = vec![0; (end - self.taken) as usize];
        self.file.read_exact_at(&mut bytes, self.taken)?;
        self.taken = end;

        let is_last = self.taken == self.written;
        if is_last && self.written >= BATCH_BYTES {
            self.file.set_len(0)?;
            self.taken = 0;
            self.written = 0;
        }
        Ok(Batch { text: String::from_utf8(bytes).map_err(io::Error::other)?, position, is_last })
    }
}

pub(super) fn file_error(error: io::Error) -> Stopped {
    let failure =
        Failure::new(Exit::BadFile, anyhow!("cannot queue the source's changes in a temporary file: {error}"));
    Stopped::Permanently(failure.hint("set TMPDIR to a directory with enough free space"))
}
