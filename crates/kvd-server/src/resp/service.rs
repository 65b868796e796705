//! The state that all RESP sessions of one worker share.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use bytes::BytesMut;
use futures_util::future::LocalBoxFuture;
use kvd_redis::Plan;
use kvd_resp::encode::Output;
use kvd_resp::parse::Requests;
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
    /// A pool of unused buffers.
    buffers: RefCell<Vec<IoBuffers>>,
}

/// The I/O buffers of an active connection. Idle connections have none.
#[derive(Default)]
pub(super) struct IoBuffers {
    /// Received bytes that have not been parsed yet.
    pub(super) input: BytesMut,
    pub(super) requests: Requests,
    pub(super) output: Output,
}

/// The size of the buffer pool, which exceeds the usual number of active connections on one thread.
const BUFFERS_MAX: usize = 64;

impl Service {
    pub(super) fn new(worker: &Rc<WorkerState>, shared: Arc<Shared>, run_batch: RunBatch) -> Service {
        let traffic = shared.clients.traffic.line();
        Service {
            worker: Rc::clone(worker),
            shared,
            run_batch,
            traffic,
            jobs: Jobs::default(),
            buffers: RefCell::default(),
        }
    }

    pub(super) fn acquire_buffers(&self) -> IoBuffers {
        self.buffers.borrow_mut().pop().unwrap_or_default()
    }

    /// Returns empty buffers to the pool.
    pub(super) fn release_buffers(&self, buffers: IoBuffers) {
        let mut kept = self.buffers.borrow_mut();
        if kept.len() < BUFFERS_MAX
            && buffers.input.capacity() <= KEPT_BYTES_MAX
            && buffers.output.capacity() <= KEPT_BYTES_MAX
        {
            kept.push(buffers);
        }
    }
}
