//! Groups the socket calls of one turn of a worker's event loop, so that the worker runs many requests without entering the
//! kernel between them.
//!
//! 1. The runtime reports the sockets that have input. Each [`ReadSignal`] lists its socket as ready, and wakes its connection.
//! 2. The first connection that reads receives the input of all listed sockets.
//! 3. The connections run, and their short responses are held. The first response wakes the sending task, which the runtime
//!    queues behind the other connections.
//! 4. That task sends all held responses.
//!
//! The responses leave earlier if the batch is full, if the oldest has waited for a time slice, and before long work. A
//! connection that is alone in its turn reads and writes directly.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::os::fd::AsFd as _;
use std::rc::{Rc, Weak};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use arrayvec::ArrayVec;
use futures_util::task::ArcWake;
use kvd_platform::{TRANSFERS_MAX, Transfer, Transfers};
use rustix::io::Errno;
use slab::Slab;
use tracing::warn;

use super::{Endpoint, OutputState};

/// The most input that the batch reads from one socket.
pub(super) const RECEIVED_BYTES_MAX: usize = 2 << 10;

/// The amount of held output at which the batch is sent.
const OUTPUT_BYTES_MAX: usize = 64 << 10;

type Endpoints = ArrayVec<Rc<Endpoint>, TRANSFERS_MAX>;

#[derive(Default)]
struct Batch {
    /// All connections of this thread, by the key in their signal.
    endpoints: RefCell<Slab<Weak<Endpoint>>>,
    /// The keys of the sockets that have become readable, in the order in which their connections run.
    ready: RefCell<VecDeque<u32>>,
    /// The space into which the ready sockets are read.
    space: RefCell<Vec<u8>>,
    /// The connections that have held output.
    held: RefCell<Endpoints>,
    held_bytes: Cell<usize>,
    /// When the oldest output was held.
    held_since: Cell<Option<Instant>>,
    /// Whether the latest read found no other socket ready, and nothing has been written since.
    is_alone: Cell<bool>,
    /// Wakes the sending task. Without that task, no output is held.
    sender: RefCell<Option<Waker>>,
    transfers: RefCell<Transfers>,
}

thread_local! {
    static BATCH: Batch = Batch::default();
}

/// The waker of a connection that waits for a short request.
pub(super) struct ReadSignal {
    task: Waker,
    key: u32,
    /// Whether the key is in the list of ready sockets. It is atomic only because a waker must be `Sync`.
    is_listed: AtomicBool,
}

impl ReadSignal {
    /// Returns whether this signal can take the place of `waker`.
    #[inline]
    pub(super) fn wakes(&self, waker: &Waker) -> bool {
        self.task.will_wake(waker)
    }

    pub(super) fn wake_task(&self) {
        self.task.wake_by_ref();
    }

    /// Sets whether the key is listed, and returns whether it was.
    #[inline]
    fn set_listed(&self, is_listed: bool) -> bool {
        let was_listed = self.is_listed.load(Ordering::Relaxed); // Relaxed: only the worker's thread polls its sockets
        self.is_listed.store(is_listed, Ordering::Relaxed); // Relaxed: only the worker's thread polls its sockets
        was_listed
    }
}

impl ArcWake for ReadSignal {
    fn wake_by_ref(signal: &Arc<Self>) {
        if !signal.set_listed(true) {
            BATCH.with(|batch| batch.ready.borrow_mut().push_back(signal.key));
        }
        signal.wake_task();
    }
}

/// Adds a connection to this thread's batch. `task` wakes the connection.
pub(super) fn register(endpoint: &Weak<Endpoint>, task: Waker) -> Arc<ReadSignal> {
    let key = BATCH.with(|batch| batch.endpoints.borrow_mut().insert(Weak::clone(endpoint)));
    let key = key.try_into().expect("a process has fewer than 2^32 sockets");
    Arc::new(ReadSignal { task, key, is_listed: AtomicBool::new(false) })
}

pub(super) fn deregister(signal: &ReadSignal) {
    // The batch is gone if the thread is exiting.
    let _ = BATCH.try_with(|batch| batch.endpoints.borrow_mut().remove(signal.key as usize));
}

/// Runs the sending task of this thread.
pub(crate) async fn send_after_each_turn() {
    let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
    BATCH.with(|batch| batch.sender.replace(Some(waker)));

    poll_fn(|_| {
        send_held();
        Poll::Pending
    })
    .await
}

/// Sends the held output, and makes all later writes on this thread direct. Call this when the worker begins to stop.
pub(crate) fn close() {
    send_held();
    BATCH.with(|batch| batch.sender.take());
    use_plain_calls();
}

/// Makes this thread use one system call for each socket of a batch.
pub(crate) fn use_plain_calls() {
    BATCH.with(|batch| batch.transfers.borrow_mut().close());
}

/// Reads the sockets that are ready, if there are several. A connection calls this before it reads its own socket.
#[inline]
pub(super) fn receive_ready() {
    BATCH.with(|batch| {
        let is_alone = batch.ready.borrow().len() <= 1;
        batch.is_alone.set(is_alone);
        if is_alone { drop(batch.next_ready()) } else { batch.receive() }
    });
}

/// Returns whether to hold a short response. The first response after a lone request is written directly.
#[inline]
pub(super) fn should_hold() -> bool {
    BATCH.with(|batch| batch.held_since.get().is_some() || !batch.is_alone.take() && batch.sender.borrow().is_some())
}

/// Makes the batch send a connection's output, which has just grown by `len` bytes.
#[inline]
pub(super) fn add_output(endpoint: &Rc<Endpoint>, len: usize) {
    BATCH.with(|batch| {
        if batch.held_since.get().is_none() {
            batch.held_since.set(Some(Instant::now()));
            batch.sender.borrow().as_ref().expect("output is held only for the sending task").wake_by_ref();
        }

        if endpoint.output_state.replace(OutputState::Held) != OutputState::Held {
            batch.held.borrow_mut().push(Rc::clone(endpoint));
        }
        batch.held_bytes.set(batch.held_bytes.get() + len);

        if batch.held.borrow().is_full() || batch.held_bytes.get() >= OUTPUT_BYTES_MAX {
            batch.send();
        }
    });
}

/// Sends all held output now.
#[inline]
pub(crate) fn send_held() {
    BATCH.with(|batch| {
        if batch.held_since.get().is_some() {
            batch.send();
        }
    });
}

/// Sends all held output if some has waited for `delay_max`. `now` is called only if there is any.
#[inline]
pub(crate) fn send_overdue(delay_max: Duration, now: impl FnOnce() -> Instant) {
    BATCH.with(|batch| {
        if batch.held_since.get().is_some_and(|since| now().saturating_duration_since(since) >= delay_max) {
            batch.send();
        }
    });
}

impl Batch {
    /// Removes the next connection from the list of ready sockets.
    #[inline]
    fn next_ready(&self) -> Option<Rc<Endpoint>> {
        loop {
            let key = self.ready.borrow_mut().pop_front()?;
            // The connection may have closed, and a new one may have its key.
            let endpoint = self.endpoints.borrow().get(key as usize).and_then(Weak::upgrade);
            if let Some(endpoint) = endpoint.filter(|endpoint| endpoint.signal.set_listed(false)) {
                return Some(endpoint);
            }
        }
    }

    #[inline(never)]
    fn receive(&self) {
        let mut endpoints = Endpoints::new();
        while !endpoints.is_full()
            && let Some(endpoint) = self.next_ready()
        {
            // A signal also fires when a task has used up its budget. Taking input that the runtime has not reported would
            // leave the connection without a wake-up.
            if !endpoint.has_input() && endpoint.socket.is_readable() {
                endpoints.push(endpoint);
            }
        }

        let mut space = self.space.borrow_mut();
        let space_bytes = space.len().max(endpoints.len() * RECEIVED_BYTES_MAX);
        space.resize(space_bytes, 0);

        let mut transfers = ArrayVec::<_, TRANSFERS_MAX>::new();
        for (endpoint, space) in endpoints.iter().zip(space.chunks_mut(RECEIVED_BYTES_MAX)) {
            transfers.push(Transfer::receive(endpoint.socket.as_fd(), space));
        }
        self.run(&mut transfers);

        for (endpoint, transfer) in endpoints.iter().zip(&transfers) {
            endpoint.finish_receive(transfer.result());
        }
    }

    #[inline(never)]
    fn send(&self) {
        let endpoints = self.held.take();
        self.held_bytes.set(0);
        self.held_since.set(None);

        let outputs: ArrayVec<_, TRANSFERS_MAX> = endpoints.iter().map(|endpoint| endpoint.output.take()).collect();
        let mut transfers = ArrayVec::<_, TRANSFERS_MAX>::new();
        for (endpoint, output) in endpoints.iter().zip(&outputs) {
            transfers.push(Transfer::send(endpoint.socket.as_fd(), output));
        }
        self.run(&mut transfers);

        let results: ArrayVec<_, TRANSFERS_MAX> =
            transfers.into_iter().map(|transfer| transfer.result().map(<[u8]>::len)).collect();
        for ((endpoint, output), result) in endpoints.iter().zip(outputs).zip(results) {
            endpoint.finish_send(output, result);
        }
    }

    fn run(&self, transfers: &mut [Transfer<'_>]) {
        static WARNING: Once = Once::new();

        if let Some(error) = self.transfers.borrow_mut().run(transfers) {
            WARNING.call_once(|| {
                let advice = advice_for(&error);
                warn!(%error, "cannot batch socket calls, so busy connections need more CPU time: {advice}");
            });
        }
    }
}

/// Returns what an operator can do about the system's refusal to batch socket calls.
fn advice_for(error: &io::Error) -> &'static str {
    match Errno::from_io_error(error) {
        Some(Errno::AGAIN) => "raise the sysctl fs.aio-max-nr, and restart kvd",
        Some(Errno::PERM | Errno::ACCESS | Errno::NOSYS) => {
            "if a seccomp filter refuses io_setup, io_submit, io_getevents or io_destroy, allow them and restart kvd; \
             server.socket_batching = false avoids this warning"
        }
        _ => {
            "this system does not support them, as is usual in gVisor; server.socket_batching = false avoids this warning"
        }
    }
}
