//! The input and the result of a job.

use std::sync::{Arc, mpsc};

use bytes::Bytes;
use kvd_engine::{Abort, Position, SuppliedKeys, WriteSet};
use kvd_redis::{CommandSpec, Group, Plan, find};
use kvd_resp::encode::{Output, Protocol};
use kvd_resp::error::RespError;
use kvd_resp::parse::Request;
use kvd_store::{Claims, Principal, Published, RespBatch};
use kvd_types::{Check, Database, Error, Key};
use tokio::sync::mpsc::UnboundedSender;

use super::deadline::Deadline;
use super::memory::LuaMemory;
use crate::contention::Lanes;
use crate::pubsub::feed::Tracker;
use crate::pubsub::order::Turn;
use crate::resp::scripts::CachedScript;

/// Requests that commit atomically if the preconditions in `checks` hold.
pub(crate) struct Job<'a> {
    pub(crate) requests: &'a [Request<'a>],
    /// The plan of the only request, if the connection has parsed it already.
    pub(crate) planned: Option<Planned<'a>>,
    pub(crate) checks: &'a [Check<'static>],
    pub(crate) deadline: Deadline,
    /// The prefetched keys of a cross-partition job. Such a job produces a write set instead of committing.
    pub(crate) supplied: Option<Arc<SuppliedKeys>>,
}

/// A request's command and its parsed arguments.
#[derive(Clone, Copy)]
pub(crate) struct Planned<'a> {
    pub(crate) spec: &'static CommandSpec,
    pub(crate) plan: &'a Plan<'a>,
}

/// The client state that a job needs.
#[derive(Clone)]
pub(crate) struct ClientContext {
    pub(crate) principal: Principal,
    pub(crate) protocol: Protocol,
    pub(crate) database: Database,
    /// Whether client-side caching is enabled.
    pub(crate) is_tracking: bool,
    /// Records the keys that this job reads, for client-side caching.
    pub(crate) tracker: Option<Tracker>,
    /// The request's share of the response budget.
    pub(crate) claims: Option<Arc<Claims>>,
    /// The way to the job's connection, with partitions.
    pub(crate) questions: Option<UnboundedSender<Question>>,
}

/// A request that a script's thread has its connection forward to the leader of the node group. The thread waits for the reply.
pub(crate) struct Question {
    pub(crate) batch: RespBatch,
    pub(crate) reply_to: mpsc::Sender<Result<Bytes, RespError>>,
}

/// The result of a successful job.
pub(crate) struct JobResult {
    /// The commit position that must be visible before the responses are sent.
    pub(crate) position: Position,
    /// The uncommitted write set of a cross-partition job.
    pub(crate) write_set: Option<WriteSet>,
    /// The modified keys. Collected only if client-side caching is enabled.
    pub(crate) written: Vec<Key<'static>>,
    /// Whether the preconditions held. If not, no request was executed.
    pub(crate) checks_hold: bool,
    pub(crate) output: Output,
    /// The output offset and index of each request that the session must execute itself.
    pub(crate) deferred: Vec<(usize, usize)>,
    /// The messages to publish after the commit.
    pub(crate) messages: Vec<Published>,
    /// The turn of those messages, if there are any and the job has committed in one store.
    pub(crate) turn: Option<Turn>,
    /// The scripts that replace the cache, if the job has run SCRIPT FLUSH.
    pub(crate) scripts_after_flush: Option<Vec<CachedScript>>,
    /// The database that is selected after the job.
    pub(crate) database: Database,
}

/// The reason why a run ended without committing.
pub(crate) enum Stop {
    Abort(Abort),
    /// A key of a long run has changed. Contains the lanes that the next run should hold.
    Contended(Lanes),
    /// A database that the run has scanned or counted has changed. No lane can prevent that, so only a last attempt helps.
    ScanOutdated,
    /// The run timed out or was cancelled.
    Time,
    /// A script has run out of Lua memory. Contains the memory for the next run.
    Memory(LuaMemory),
    /// The clients' budget is exhausted. Contains the size of the result that the job must copy.
    Budget(usize),
    /// The run failed with this error for the client.
    Refused(RespError),
}

impl Stop {
    pub(crate) fn is_conflict(&self) -> bool {
        matches!(self, Stop::Contended(_) | Stop::ScanOutdated | Stop::Abort(Abort::Conflict(_)))
    }
}

impl From<Abort> for Stop {
    fn from(abort: Abort) -> Stop {
        Stop::Abort(abort)
    }
}

impl From<RespError> for Stop {
    fn from(error: RespError) -> Stop {
        Stop::Refused(error)
    }
}

impl From<Error> for Stop {
    fn from(error: Error) -> Stop {
        Stop::Abort(error.into())
    }
}

/// Returns whether any of the requests needs Lua.
pub(crate) fn has_script(requests: &[Request<'_>]) -> bool {
    requests.iter().any(|request| find(request).is_ok_and(|spec| spec.group == Group::Scripting))
}
