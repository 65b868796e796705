//! Decides whether a worker appends to the journal by itself.
//!
//! Any write to a file can block, so a worker normally leaves its commits to the appender. That costs two wake-ups, which the
//! clients of a busy worker share, but which would slow down a lone client that writes continuously. The worker appends for such
//! a client while the disk responds quickly and no other connection is reading.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::{Id, try_id};

use crate::connections::{Connections, MayBlock};

/// The longest time from one wait for the journal to the next within a streak. It includes the append, so a slow disk ends the
/// streak.
const GAP_MAX: Duration = Duration::from_millis(5);

/// The length of a streak from which its connection counts as a lone writer.
const STREAK_MIN: u32 = 8;

/// How long another connection counts as a reader after a read.
const READER_TIME: Duration = Duration::from_secs(10);

/// The recent activity of one worker's connections, each of which is a task.
pub(super) struct LoneWriter {
    connections: Arc<Connections>,
    streak: Cell<Streak>,
    /// Whether the connection of the streak has read. It becomes another reader when its streak ends.
    has_own_read: Cell<bool>,
    /// Whether another connection than that of the streak has read since the last wait.
    has_other_read: Cell<bool>,
    /// The first wait after the latest such read.
    other_read_at: Cell<Option<Instant>>,
}

/// Consecutive waits for the journal by one connection.
#[derive(Clone, Copy)]
struct Streak {
    task: Option<Id>,
    length: u32,
    waited_at: Instant,
}

impl LoneWriter {
    pub(super) fn new(connections: &Arc<Connections>) -> LoneWriter {
        LoneWriter {
            connections: Arc::clone(connections),
            streak: Cell::new(Streak { task: None, length: 0, waited_at: Instant::now() }),
            has_own_read: Cell::new(false),
            has_other_read: Cell::new(false),
            other_read_at: Cell::new(None),
        }
    }

    /// Records that the current connection reads keys.
    #[inline]
    pub(super) fn note_read(&self) {
        if self.has_other_read.get() {
            return;
        }
        if try_id() == self.streak.get().task { self.has_own_read.set(true) } else { self.has_other_read.set(true) }
    }

    /// Records that the current connection has to wait for the journal. Returns a guard if the worker should append by itself.
    pub(super) fn note_wait(&self, now: impl FnOnce() -> Instant) -> Option<MayBlock<'_>> {
        let task = try_id();
        let previous = self.streak.get();
        if task != previous.task {
            // The clock is not read while connections take turns.
            self.streak.set(Streak { task, length: 0, ..previous });
            if self.has_own_read.take() {
                self.has_other_read.set(true);
            }
            return None;
        }

        let now = now();
        let is_continued = now.duration_since(previous.waited_at) <= GAP_MAX;
        let length = if is_continued { previous.length.saturating_add(1) } else { 0 };
        self.streak.set(Streak { task, length, waited_at: now });

        if self.has_other_read.take() {
            self.other_read_at.set(Some(now));
        }
        let had_reader = self.other_read_at.get().is_some_and(|read_at| now.duration_since(read_at) < READER_TIME);
        let has_reader = had_reader && self.connections.open() > 1;

        (length >= STREAK_MIN && !has_reader).then(|| self.connections.may_block())
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use tokio::task::{LocalSet, spawn_local};

    use super::*;

    #[tokio::test]
    async fn a_worker_appends_only_for_a_streak_of_quick_writes_without_other_readers() {
        let connections = Arc::<Connections>::default();
        connections.opened();
        connections.opened();
        let writer = Rc::new(LoneWriter::new(&connections));

        let test = async move {
            let now = Cell::new(Instant::now());
            let appends_after = |gap: Duration| {
                now.set(now.get() + gap);
                writer.note_wait(|| now.get()).is_some()
            };
            let waits_until_it_appends = || (0..).position(|_| appends_after(GAP_MAX)).unwrap() as u32;
            let on_other_connection = async |work: fn(&LoneWriter)| {
                let writer = Rc::clone(&writer);
                spawn_local(async move { work(&writer) }).await.unwrap();
            };

            assert!(waits_until_it_appends() >= STREAK_MIN);
            assert!(!appends_after(GAP_MAX + Duration::from_micros(1)));
            assert_eq!(waits_until_it_appends(), STREAK_MIN - 1);

            on_other_connection(|writer| assert!(writer.note_wait(Instant::now).is_none())).await;
            assert!((STREAK_MIN..2 * STREAK_MIN).contains(&waits_until_it_appends()));

            on_other_connection(LoneWriter::note_read).await;
            assert_eq!(GAP_MAX * waits_until_it_appends(), READER_TIME);

            writer.note_read();
            assert!(appends_after(GAP_MAX), "the writer's own read delays nobody");

            on_other_connection(|writer| {
                writer.note_wait(Instant::now);
                writer.note_read();
            })
            .await;
            assert!(GAP_MAX * waits_until_it_appends() >= READER_TIME, "the previous writer has read");

            on_other_connection(LoneWriter::note_read).await;
            connections.closed();
            assert!(appends_after(GAP_MAX), "the reader has disconnected");
        };
        LocalSet::new().run_until(async { spawn_local(test).await.unwrap() }).await;
    }
}
