//! Batches the small requests of one worker thread to one other node. One batch is in flight at a time, and requests that arrive
//! meanwhile form the next batch. So every request is answered by a message that was sent after it was made.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use kvd_cluster::rpc::RpcPool;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, Interval};

use super::node::Node;
use super::rpc::{Batch, Group, RpcOutcome, encode_request};
use crate::util::every;

/// How often a batch in flight is checked. It is also the least time after which a batch counts as late.
const CHECK_PERIOD: Duration = Duration::from_millis(10);

/// The round trip time that is assumed after a failure.
const FAILED_ROUND_TRIP: Duration = Duration::from_secs(1);

type Waiter<B> = oneshot::Sender<<B as Batch>::Reply>;

pub(super) struct Batcher<B: Batch> {
    queue: RefCell<Vec<(B::Item, Waiter<B>)>>,
    arrived: Notify,
    /// The smoothed round trip time.
    round_trip: Cell<Duration>,
    /// Whether the batch in flight is late.
    is_late: Cell<bool>,
}

impl<B: Batch> Batcher<B> {
    /// Spawns the task that sends the batches. It runs for as long as the worker thread.
    pub(super) fn start(node: &Arc<Node>, pool: &Rc<RpcPool>, address: &str) -> Rc<Batcher<B>> {
        let (queue, arrived, round_trip, is_late) = Default::default();
        let batcher = Rc::new(Batcher { queue, arrived, round_trip, is_late });
        tokio::task::spawn_local(Rc::clone(&batcher).run(Arc::clone(node), Rc::clone(pool), address.to_owned()));
        batcher
    }

    /// Queues a request. The receiver fails if the node does not answer it.
    pub(super) fn submit(&self, item: B::Item) -> oneshot::Receiver<B::Reply> {
        let (waiter, reply) = oneshot::channel();
        let mut queue = self.queue.borrow_mut();
        if !self.is_late.get() {
            if queue.is_empty() {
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
        loop {
            while self.queue.borrow().is_empty() {
                self.arrived.notified().await;
            }

            let count = self.queue.borrow().len().min(B::ITEMS_MAX);
            let (items, mut waiters): (Vec<_>, Vec<_>) = self.queue.borrow_mut().drain(..count).unzip();
            let request = encode_request(Group::Nodes, None, &B::of(items));
            let sent = Instant::now();
            let replies = tokio::select! {
                biased;
                replies = call::<B>(&pool, &address, request) => replies,
                () = self.wait_until_lost(&node, &address, &mut checks, &mut waiters) => {
                    pool.forget(&address);
                    None
                }
            };
            let took = if replies.is_some() { sent.elapsed() } else { FAILED_ROUND_TRIP };
            self.round_trip.set((3 * self.round_trip.get() + took) / 4);
            self.is_late.set(false);
            for (waiter, reply) in waiters.into_iter().zip(replies.into_iter().flatten()) {
                if let Some(reply) = reply {
                    // The client may have disconnected.
                    drop(waiter.send(reply));
                }
            }
        }
    }

    /// Waits until the node is unreachable. Fails all requests earlier if their batch is late.
    async fn wait_until_lost(&self, node: &Node, address: &str, checks: &mut Interval, waiters: &mut Vec<Waiter<B>>) {
        let late = Instant::now() + CHECK_PERIOD + 2 * self.round_trip.get().min(FAILED_ROUND_TRIP / 4);
        loop {
            checks.tick().await;
            if node.map.load().is_lost(address) {
                return self.queue.borrow_mut().clear();
            }
            if B::FAILS_IF_LATE && Instant::now() >= late {
                self.is_late.set(true);
                waiters.clear();
                self.queue.borrow_mut().clear();
            }
        }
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
