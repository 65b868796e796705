//! Lets a thread's responses wait until their positions are reached. Only one response waits on the engine, and the others wait
//! for that response. An append or an fsync therefore makes one wake-up system call per thread, instead of one per connection.

use std::cell::Cell;
use std::future::poll_fn;
use std::task::Poll;
use std::time::{Duration, Instant};

use kvd_engine::{Engine, Position};
use kvd_types::Error;
use tokio::sync::Notify;
use tokio::task::yield_now;

/// The time after which a thread wakes the appender although further writes keep arriving.
const GATHER_TIME: Duration = Duration::from_micros(100);

/// The responses waiting on one thread.
#[derive(Default)]
pub(super) struct Barrier {
    /// Whether a response is currently waiting on the engine.
    has_first: Cell<bool>,
    /// Whether another response has begun to wait in the current round of [`Barrier::gather`].
    has_new_waiter: Cell<bool>,
    /// Notified when the response that is waiting on the engine finishes waiting or is cancelled.
    first_ended: Notify,
}

impl Barrier {
    /// Waits until `position` is reached. Fails with [`Error::OutcomeUnknown`] if it never will be.
    pub(super) async fn wait(&self, engine: &Engine, position: Position) -> Result<(), Error> {
        // Positions increase, so the first waiter rarely needs a later position than those queued behind it.
        while !engine.is_reached(position) {
            if self.has_first.get() {
                self.has_new_waiter.set(true);
                self.first_ended.notified().await;
                continue;
            }

            self.has_first.set(true);
            let _first = First(self);
            if engine.is_ahead_of_journal() {
                self.gather().await;
            }
            return engine.reached(position).await;
        }
        Ok(())
    }

    /// Lets the thread run the requests that are ready, for as long as they add waiting responses. They then share one wake-up of
    /// the appender.
    async fn gather(&self) {
        let started = Instant::now();
        loop {
            self.has_new_waiter.set(false);
            yield_now().await;
            // The runtime can resume this task before the connections whose input it has just found.
            run_ready_tasks().await;

            if !self.has_new_waiter.get() || started.elapsed() >= GATHER_TIME {
                return;
            }
        }
    }
}

/// Lets the tasks that are ready run first. Unlike Tokio's `yield_now`, it does not poll the sockets.
fn run_ready_tasks() -> impl Future<Output = ()> {
    let mut has_yielded = false;
    poll_fn(move |context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
}

/// A guard that wakes the other waiters, even if the first waiter is cancelled by a disconnect.
struct First<'a>(&'a Barrier);

impl Drop for First<'_> {
    fn drop(&mut self) {
        self.0.has_first.set(false);
        self.0.first_ended.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Context, Wake, Waker};

    use kvd_engine::Config;
    use kvd_journal::{Options, Policy};
    use kvd_testkit::disk::{Call, SimDisk};
    use kvd_types::{Command, Epoch, Key, Set};

    use super::*;

    #[derive(Default)]
    struct Woken(AtomicUsize);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed); // Relaxed: the test uses a single thread.
        }
    }

    /// A waiting response and its wake-up count.
    struct Asked<'a>(Pin<Box<dyn Future<Output = Result<(), Error>> + 'a>>, Arc<Woken>);

    impl Asked<'_> {
        fn poll(&mut self) -> Poll<Result<(), Error>> {
            self.0.as_mut().poll(&mut Context::from_waker(&Waker::from(Arc::clone(&self.1))))
        }

        fn woken(&self) -> usize {
            self.1.0.load(Ordering::Relaxed) // Relaxed: the test uses a single thread.
        }
    }

    fn set(engine: &Engine) -> Position {
        let mut worker = engine.worker();
        let key = Key::new(&b"key"[..]).unwrap();
        engine.execute(&mut worker, &Command::Set(Set::new(key, "value"))).unwrap();
        worker.position()
    }

    #[test]
    fn flusher_wakes_only_the_first_waiter() {
        let options = Options { epoch: Epoch(1), entropy: 1, segment_bytes: 1 << 16, policy: Policy::Always };
        let disk = SimDisk::new();
        let (engine, _) = Engine::recover(Config::default(), Arc::new(disk.clone()), options, 0, 1, &|_| {}).unwrap();
        let barrier = Barrier::default();
        let ask = |position| Asked(Box::pin(barrier.wait(&engine, position)), Arc::default());

        let position = set(&engine);
        let [mut gone, mut first, mut next] = [position; 3].map(ask);
        for waiter in [&mut gone, &mut first, &mut next] {
            assert_eq!(waiter.poll(), Poll::Pending);
        }

        drop(gone);
        assert_eq!((first.woken(), next.woken()), (1, 1), "another waiter must take over");
        assert_eq!((first.poll(), next.poll()), (Poll::Pending, Poll::Pending));

        engine.flush(1).unwrap();
        assert_eq!((first.woken(), next.woken()), (2, 1), "a sync wakes the thread once");
        assert_eq!(first.poll(), Poll::Ready(Ok(())));
        assert_eq!(next.woken(), 2);
        assert_eq!(next.poll(), Poll::Ready(Ok(())));

        let position = set(&engine);
        let [mut first, mut next] = [position; 2].map(ask);
        assert_eq!((first.poll(), next.poll()), (Poll::Pending, Poll::Pending));

        disk.fail(Call::Sync, 0, std::io::ErrorKind::Other);
        engine.flush(2).unwrap_err();
        assert_eq!(first.poll(), Poll::Ready(Err(Error::OutcomeUnknown)));
        assert_eq!(next.poll(), Poll::Ready(Err(Error::OutcomeUnknown)));
    }
}
