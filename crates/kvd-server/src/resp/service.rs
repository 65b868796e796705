//! The state that all RESP sessions of one worker share.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use bytes::BytesMut;
use futures_util::future::LocalBoxFuture;
use kvd_redis::Plan;
use kvd_resp::encode::Output;
use kvd_resp::parse::{Parser, Requests};
use kvd_store::{BatchResponse, RespBatch, Store};

use super::jobs::Jobs;
use super::jobs::runner::KEPT_BYTES_MAX;
use super::shared::Shared;
use super::traffic::WorkerCounters;
use crate::state::WorkerState;

/// Runs a batch of requests on a store. The plans are those of the batch's requests, or empty if they have not been parsed.
///
/// This is a function pointer because the request loop and forwarding call each other.
pub(crate) type RunBatch =
    for<'a> fn(&'a Service, &'a Store, &'a RespBatch, &'a [Plan<'a>]) -> LocalBoxFuture<'a, Option<BatchResponse>>;

/// The state shared by all RESP sessions of one worker.
pub(crate) struct Service {
    pub(crate) worker: Rc<WorkerState>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) run_batch: RunBatch,
    pub(super) traffic: Arc<WorkerCounters>,
    pub(super) jobs: Jobs,
    /// The unused buffers for short reads, and those for long reads.
    pools: [RefCell<Pool>; 2],
}

/// The I/O buffers of an active connection. Idle connections have none.
#[derive(Default)]
pub(super) struct IoBuffers {
    /// Received bytes that have not been parsed yet.
    pub(super) input: BytesMut,
    /// The parsed requests. They are shared only while a blocking thread plans or executes one of them.
    pub(super) requests: Arc<Requests>,
    pub(super) output: Output,
    /// The most space that a read has reserved in `input`.
    read_bytes: usize,
    /// The largest capacity that `input` has had. A split leaves only a part of it visible.
    allocated_bytes: usize,
    /// The memory that the buffers had when they entered a pool.
    pooled_bytes: usize,
}

impl IoBuffers {
    /// Moves the complete requests out of the input.
    #[inline]
    pub(super) fn take_requests(&mut self, parser: &mut Parser) {
        parser.take(&mut self.input, Arc::get_mut(&mut self.requests).expect("no request is being planned"));
    }

    /// Frees the parsed requests. If they have made the input large, its short rest moves to a new allocation.
    #[inline]
    pub(super) fn clear_requests(&mut self) {
        Arc::get_mut(&mut self.requests).expect("no request is being planned").clear();

        if self.allocated_bytes > KEPT_BYTES_MAX && self.input.len() <= self.allocated_bytes / 4 {
            self.input = BytesMut::from(&self.input[..]);
            self.allocated_bytes = self.input.len();
        }
    }

    #[inline]
    pub(super) fn prepare_read(&mut self, bytes: usize) {
        self.read_bytes = self.read_bytes.max(bytes);
        self.input.reserve(bytes);
        self.allocated_bytes = self.allocated_bytes.max(self.input.capacity());
    }

    #[inline]
    pub(super) fn input_bytes(&self) -> usize {
        self.input.capacity() + self.requests.held_bytes()
    }
}

#[derive(Default)]
struct Pool {
    buffers: Vec<IoBuffers>,
    bytes: usize,
}

/// The buffer space for a socket read, and for that of a client that sends only short requests.
pub(super) const READ_BYTES: usize = 16 << 10;
pub(super) const SHORT_READ_BYTES: usize = 1 << 10;

/// The size of each pool of buffers, which suffices for the usual number of active connections on one thread.
const POOL_BYTES_MAX: usize = 1 << 20;

impl Service {
    pub(super) fn new(worker: &Rc<WorkerState>, shared: Arc<Shared>, run_batch: RunBatch) -> Service {
        let traffic = shared.clients.traffic.line();
        Service {
            worker: Rc::clone(worker),
            shared,
            run_batch,
            traffic,
            jobs: Jobs::default(),
            pools: Default::default(),
        }
    }

    /// Returns buffers for reads of `read_bytes`.
    #[inline]
    pub(super) fn acquire_buffers(&self, read_bytes: usize) -> IoBuffers {
        let pool = &mut *self.pools[usize::from(read_bytes > SHORT_READ_BYTES)].borrow_mut();
        let Some(buffers) = pool.buffers.pop() else { return IoBuffers::default() };
        pool.bytes -= buffers.pooled_bytes;
        buffers
    }

    /// Returns empty buffers to a pool.
    #[inline]
    pub(super) fn release_buffers(&self, mut buffers: IoBuffers) {
        let is_long = buffers.read_bytes > SHORT_READ_BYTES;
        let input_bytes = buffers.input_bytes().max(buffers.allocated_bytes);
        let output_bytes = buffers.output.held_bytes();
        buffers.pooled_bytes = size_of::<IoBuffers>() + input_bytes + output_bytes;

        let pool = &mut *self.pools[usize::from(is_long)].borrow_mut();
        if input_bytes.max(output_bytes) <= KEPT_BYTES_MAX && pool.bytes + buffers.pooled_bytes <= POOL_BYTES_MAX {
            pool.bytes += buffers.pooled_bytes;
            pool.buffers.push(buffers);
        }
    }
}

#[cfg(test)]
mod tests {
    use kvd_types::Limits;

    use super::*;

    #[test]
    fn the_input_after_a_large_request_does_not_keep_its_memory() {
        let sent = ["*100000\r\n", &"$3\r\nkey\r\n".repeat(100_000), "*1"].concat();
        let mut parser = Parser::new(&Limits::default());
        let mut buffers = IoBuffers::default();

        for read in sent.as_bytes().chunks(READ_BYTES) {
            buffers.prepare_read(READ_BYTES);
            buffers.input.extend_from_slice(read);
            parser.parse(&buffers.input, 1).unwrap();
            buffers.take_requests(&mut parser);
            buffers.clear_requests();
        }

        assert_eq!(buffers.input, "*1");
        assert!(!buffers.input.try_reclaim(READ_BYTES), "the input still has its large allocation");
    }
}
