//! Cross-partition requests. The client's node reads the keys, runs the request as a local optimistic transaction, and
//! has the partitions commit the write set. The atomic commit protocol is in `kvd-atomic`.
//!
//! | Module | Purpose |
//! |---|---|
//! | `read_set` | Converts read results into transaction input, and the write set into changes |
//! | `command` | Runs an engine command in such a transaction |
//! | `steps` | Sends protocol messages as RPCs, and runs the recovery task |
//! | `part` | Implements the protocol's store interface for a replica |

mod command;
mod part;
mod read_set;
mod steps;

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use kvd_atomic::{Applied, Change, Failure, KeyRequest, PerPartition, Plan, ReadResult};
use kvd_engine::{SuppliedKeys, WriteSet};
use kvd_types::{Now, Revision};
use kvd_wire::rest::partitions::Revisions;
use kvd_wire::rest::problem::Problem;

pub(in crate::server) use self::command::{Runnable, each_need};
pub(in crate::server) use self::read_set::{ReadSet, RequestedKeys, content_type, to_value, to_version};
use self::steps::LeaderNetwork;
pub(super) use self::steps::Step;
use super::router::Router;
use super::rpc_types::WirePrincipal;
use crate::server::outbound;

/// How a request accesses its keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Access {
    /// A read that any replica of each partition may serve.
    LocalRead,
    Read,
    Write,
    /// A write whose response includes the new revisions, which costs one more Raft round trip.
    WriteWithRevisions,
}

/// The result of a cross-partition request.
pub(in crate::server) struct Executed<T> {
    pub(in crate::server) outcome: T,
    /// The time at which the request was evaluated.
    pub(in crate::server) now: Now,
    /// The revision at which each partition was read.
    pub(in crate::server) read: Revisions,
    /// The commit revisions, for the partitions where they are known.
    pub(in crate::server) written: Revisions,
}

impl Router {
    /// Calls `run` with a consistent view of the keys and commits its write set atomically. `run` may be called several
    /// times, and only the last call takes effect.
    pub(in crate::server) async fn run_cross_partition<T>(
        self: &Rc<Self>,
        who: WirePrincipal,
        wanted: RequestedKeys,
        access: Access,
        mut run: impl AsyncFnMut(Arc<SuppliedKeys>) -> (T, Option<WriteSet>),
    ) -> Result<Executed<T>, Failure> {
        if !self.node().supports_prepared_locks() {
            return Err(Failure::Refused(part::of_problem(&Problem::older_node())));
        }
        let (is_local, waits) = (access == Access::LocalRead, access == Access::WriteWithRevisions);
        let (way, plan) = (
            LeaderNetwork::new(self, Some(who), is_local),
            Plan { is_local, waits, ..self.plan(wanted.parts.clone()) },
        );
        let mut work = async |found: PerPartition<ReadResult>| {
            let ground = ReadSet::new(&wanted, found);
            let (outcome, draft) = run(Arc::clone(&ground.given)).await;
            let changes = draft.as_ref().map(|draft| ground.changes(draft)).unwrap_or_default();
            ((ground.ran(outcome), draft), changes)
        };
        let ages = &self.node().ages;
        let ((mut ran, draft), applied) = match access {
            Access::LocalRead | Access::Read => {
                let found = kvd_atomic::read(&way, ages, plan).await?;
                if !outbound::claim(outbound::encoded_bytes(found.values().map(ReadResult::bytes).sum())) {
                    return Err(Failure::Busy);
                }
                (work(found).await.0, PerPartition::new())
            }
            Access::Write | Access::WriteWithRevisions => {
                let admitted = async |found: PerPartition<ReadResult>| {
                    let bytes = outbound::encoded_bytes(found.values().map(ReadResult::bytes).sum());
                    let worked = if outbound::admit(bytes) { Some(work(found).await) } else { None };
                    // Defer the memory refusal until the locks are released. The router stops forwarding RPCs for a
                    // refused request, which would include the RPCs that release the locks.
                    match (outbound::take_refusal(), worked) {
                        (None, Some((done, changes))) => (Ok(done), changes),
                        (needed, _) => (Err(needed.unwrap_or(bytes)), PerPartition::new()),
                    }
                };
                match kvd_atomic::write(&way, ages, plan, admitted).await? {
                    (Ok(done), applied) => (done, applied),
                    (Err(needed), _) => {
                        outbound::refuse(needed);
                        return Err(Failure::Busy);
                    }
                }
            }
        };
        ran.written.0.extend(applied.into_iter().map(|(partition, applied)| (partition, Revision(applied.revision))));
        if let (Some(draft), Some(sessions)) = (draft, self.own()) {
            sessions.executor.with_worker(self.node().cluster.engine(), |worker| draft.count(worker));
        }
        Ok(ran)
    }

    /// Locks all keys of these partitions while `run` executes, then applies `change`, if any, to each partition.
    pub(in crate::server) async fn with_partitions_locked<T>(
        self: &Rc<Self>,
        who: WirePrincipal,
        partitions: Range<u16>,
        change: Option<Change>,
        mut run: impl AsyncFnMut() -> T,
    ) -> Result<(T, PerPartition<Applied>), Failure> {
        let whole =
            partitions.clone().map(|partition| (partition, KeyRequest { is_whole: true, ..KeyRequest::default() }));
        let plan = Plan { waits: true, ..self.plan(whole.collect()) };
        let changes = || partitions.clone().filter_map(|partition| Some((partition, change.clone()?))).collect();
        let way = LeaderNetwork::new(self, Some(who), false);
        kvd_atomic::write(&way, &self.node().ages, plan, async |_| (run().await, changes())).await
    }

    /// Plans a request. A leaderless partition is preferred as the primary, so that the request waits for the election
    /// before it holds any locks.
    fn plan(&self, parts: PerPartition<KeyRequest>) -> Plan {
        let node = self.node();
        let rank = |leader: Option<&str>| leader.map(|leader| leader != node.address);
        let primary = self.map(|map| parts.keys().copied().min_by_key(|partition| rank(map.leader(*partition))));
        let (primary, bytes_max) = (primary.expect("a request has a key"), node.config.limits.batch_bytes_max);
        Plan { parts, primary, bytes_max, ..Plan::default() }
    }
}

impl<T> Executed<T> {
    /// Returns each partition's commit revision, or the revision that was read if it has no known commit.
    pub(in crate::server) fn revisions(&self) -> Revisions {
        Revisions(self.read.0.iter().chain(&self.written.0).map(|(partition, at)| (*partition, *at)).collect())
    }
}
