//! Batches the small requests of one worker thread to one other node. Requests that arrive while a batch is in flight form the
//! next batch, so every request is answered by a message that was sent after it was made. Between distant nodes, the batches
//! overlap.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use kvd_cluster::rpc::RpcPool;
use kvd_cluster::{Finished, Rounds};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::node::Node;
use super::rpc::{Batch, Group, RpcOutcome, encode_request};
use crate::util::every;

/// How often the oldest batch in flight is checked. It is also the least time after which a batch counts as late.
const CHECK_PERIOD: Duration = Duration::from_millis(10);

/// The round trip time that is assumed after a failure.
const FAILED_ROUND_TRIP: Duration = Duration::from_secs(1);

type Waiter<B> = oneshot::Sender<<B as Batch>::Reply>;

pub(super) struct Batcher<B: Batch> {
    queue: RefCell<Vec<(B::Item, Waiter<B>)>>,
    /// The waiters of each batch in flight, by the batch's number.
    sent: RefCell<BTreeMap<u64, Vec<Waiter<B>>>>,
    arrived: Notify,
    /// Whether every request wakes the task, and not only the first in the queue.
    is_overlapping: Cell<bool>,
    /// The smoothed round trip time.
    round_trip: Cell<Duration>,
    /// Whether the oldest batch in flight is late.
    is_late: Cell<bool>,
}

impl<B: Batch> Batcher<B> {
    /// Spawns the task that sends the batches. It runs for as long as the worker thread.
    pub(super) fn start(node: &Arc<Node>, pool: &Rc<RpcPool>, address: &str) -> Rc<Batcher<B>> {
        let (queue, sent, arrived, is_overlapping, round_trip, is_late) = Default::default();
        let batcher = Rc::new(Batcher { queue, sent, arrived, is_overlapping, round_trip, is_late });
        tokio::task::spawn_local(Rc::clone(&batcher).run(Arc::clone(node), Rc::clone(pool), address.to_owned()));
        batcher
    }

    /// Queues a request. The receiver fails if the node does not answer it.
    pub(super) fn submit(&self, item: B::Item) -> oneshot::Receiver<B::Reply> {
        let (waiter, reply) = oneshot::channel();
        let mut queue = self.queue.borrow_mut();
        if !self.is_late.get() {
            if queue.is_empty() || self.is_overlapping.get() {
                self.arrived.notify_one();
            }
            queue.push((item, waiter));
        }
        reply
    }

    /// Returns how long a request is expected to take.
    pub(super) fn latency(&self) -> Duration {
        if self.is_late.get() { Duration::MAX } else { self.round_trip.get() }
    }

    async fn run(self: Rc<Self>, node: Arc<Node>, pool: Rc<RpcPool>, address: String) {
        // One timer serves all batches, because setting an earlier timer can cost a system call.
        let mut checks = every(CHECK_PERIOD);
        let mut rounds = Rounds::default();
        let mut batches_sent = 0;
        loop {
            if rounds.may_start() && !self.queue.borrow().is_empty() {
                let count = self.queue.borrow().len().min(B::ITEMS_MAX);
                let (items, waiters): (Vec<_>, Vec<_>) = self.queue.borrow_mut().drain(..count).unzip();
                batches_sent += 1;
                self.sent.borrow_mut().insert(batches_sent, waiters);
                rounds.start(self.exchange(&pool, &address, batches_sent, items));
            }

            let oldest_start = rounds.oldest_start();
            let has_requests = !self.queue.borrow().is_empty();
            self.is_overlapping.set(rounds.can_overlap());
            tokio::select! {
                biased;
                finished = rounds.next(has_requests) => {
                    if let Some(Finished { has_succeeded, took, .. }) = finished {
                        self.note_round_trip(if has_succeeded { took } else { FAILED_ROUND_TRIP });
                    }
                }
                () = self.arrived.notified(), if oldest_start.is_none() || self.is_overlapping.get() => {}
                _ = checks.tick(), if oldest_start.is_some() => {
                    if node.map.load().is_lost(&address) {
                        pool.forget(&address);
                        rounds.clear();
                        self.fail_all();
                        self.note_round_trip(FAILED_ROUND_TRIP);
                    } else if B::FAILS_IF_LATE && oldest_start.is_some_and(|start| self.is_overdue(start)) {
                        self.is_late.set(true);
                        self.fail_all();
                    }
                }
            }
        }
    }

    /// Sends the batch with this number, and passes the replies to its waiters. Returns whether the node has responded.
    async fn exchange(&self, pool: &RpcPool, address: &str, number: u64, items: Vec<B::Item>) -> bool {
        let request = encode_request(Group::Nodes, None, &B::of(items));
        let replies = call::<B>(pool, address, request).await;
        let has_responded = replies.is_some();

        let waiters = self.sent.borrow_mut().remove(&number).unwrap_or_default();
        for (waiter, reply) in waiters.into_iter().zip(replies.into_iter().flatten()) {
            if let Some(reply) = reply {
                // The client may have disconnected.
                drop(waiter.send(reply));
            }
        }
        has_responded
    }

    fn note_round_trip(&self, took: Duration) {
        self.round_trip.set((3 * self.round_trip.get() + took) / 4);
        self.is_late.set(false);
    }

    fn is_overdue(&self, start: Instant) -> bool {
        start.elapsed() >= CHECK_PERIOD + 2 * self.round_trip.get().min(FAILED_ROUND_TRIP / 4)
    }

    /// Fails the requests that are queued or in flight.
    fn fail_all(&self) {
        self.sent.borrow_mut().clear();
        self.queue.borrow_mut().clear();
    }
}

async fn call<B: Batch>(pool: &RpcPool, address: &str, request: Vec<u8>) -> Option<B::Response> {
    let response = pool.connection(address).await.ok()?.call(request)?.await.ok()?;
    match minicbor::decode(&response).ok()? {
        RpcOutcome::Done(replies) => Some(replies),
        RpcOutcome::Elsewhere(_) | RpcOutcome::TooLarge(_) | RpcOutcome::LaterTerm(_) => None,
    }
}

/// One worker thread's batchers of one kind, by address.
pub(super) struct Batchers<B: Batch> {
    node: Arc<Node>,
    pool: Rc<RpcPool>,
    by_address: RefCell<BTreeMap<String, Rc<Batcher<B>>>>,
}

impl<B: Batch> Batchers<B> {
    pub(super) fn new(node: &Arc<Node>, pool: &Rc<RpcPool>) -> Batchers<B> {
        Batchers { node: Arc::clone(node), pool: Rc::clone(pool), by_address: RefCell::default() }
    }

    pub(super) fn to(&self, address: &str) -> Rc<Batcher<B>> {
        let mut by_address = self.by_address.borrow_mut();
        by_address.get(address).cloned().unwrap_or_else(|| {
            let batcher = Batcher::start(&self.node, &self.pool, address);
            by_address.insert(address.to_owned(), Rc::clone(&batcher));
            batcher
        })
    }
}
