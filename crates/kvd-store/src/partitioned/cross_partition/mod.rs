//! Cross-partition requests. The client's node reads the keys, runs the request as a local optimistic transaction, and
//! has the partitions commit the write set. The atomic commit protocol is in `kvd-two-phase`.
//!
//! | Module | Purpose |
//! |---|---|
//! | `allowance` | Reserves the memory for the values before the partitions send them |
//! | `read_set` | Converts read results into transaction input, and the write set into changes |
//! | `command` | Runs an engine command in such a transaction |
//! | `steps` | Sends protocol messages as RPCs, and runs the recovery task |
//! | `part` | Implements the protocol's store interface for a replica |

pub(crate) mod allowance;
pub(crate) mod command;
pub(crate) mod part;
pub(crate) mod read_set;
pub(crate) mod steps;

use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use kvd_engine::{SuppliedKeys, WriteSet};
use kvd_rest::partitions::Revisions;
use kvd_two_phase::{Applied, Change, Failure, KeyRequest, PerPartition, Plan, ReadResult};
use kvd_types::{Error, Now, ReadOnly, Revision};

use self::allowance::Allowance;
use self::read_set::{ReadSet, RequestedKeys};
use self::steps::LeaderNetwork;
use super::admission::Weight;
use super::router::{Failed, Partitioned, no_response};
use super::rpc::{Group, WirePrincipal};
use crate::budget::claims;
use crate::error::StoreError;

/// The number of copies of the changes that a commit adds. The primary partition logs all of them with its decision and
/// replicates that entry, and then the node receives each change again as a replica of its partition.
const CHANGE_COPIES: usize = 4;

/// How a request accesses its keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Intent {
    /// A read that any replica of each partition may serve.
    LocalRead,
    Read,
    Write,
    /// A write whose response includes the new revisions, which costs one more Raft round trip.
    WriteWithRevisions,
}

/// The result of a cross-partition request.
pub(crate) struct CrossResult<T> {
    pub outcome: T,
    /// The time at which the request was evaluated.
    pub now: Now,
    /// The revision at which each partition was read.
    pub read: Revisions,
    /// The commit revisions, for the partitions where they are known.
    pub written: Revisions,
}

/// Computes a request's writes from its keys. It is a trait object, so that all requests share one copy of the coordinator.
trait Evaluate {
    fn evaluate(&mut self, supplied: Arc<SuppliedKeys>) -> LocalBoxFuture<'_, Option<WriteSet>>;
}

impl<F: AsyncFnMut(Arc<SuppliedKeys>) -> Option<WriteSet>> Evaluate for F {
    fn evaluate(&mut self, supplied: Arc<SuppliedKeys>) -> LocalBoxFuture<'_, Option<WriteSet>> {
        Box::pin(self(supplied))
    }
}

/// Fails unless every partition admitted the writer while it held the request's locks.
fn check_access(found: &PerPartition<ReadResult>, writer: Option<&str>) -> Result<(), Error> {
    let mut modes = found.values().map(|read| read.read_only.as_deref().map(ReadOnly::decode));
    modes
        .find(|mode| !ReadOnly::admits(mode.as_ref(), writer))
        .map_or(Ok(()), |mode| Err(ReadOnly::refusal(mode.as_ref())))
}

impl Partitioned {
    /// Calls `run` with a consistent view of the keys and commits its write set atomically. `run` may be called several
    /// times, and only the last call takes effect.
    pub(crate) async fn run_cross_partition<T>(
        self: &Rc<Self>,
        sender: (WirePrincipal, Option<&str>),
        wanted: RequestedKeys,
        intent: Intent,
        mut run: impl AsyncFnMut(Arc<SuppliedKeys>) -> (T, Option<WriteSet>),
    ) -> Result<CrossResult<T>, StoreError> {
        let mut last_outcome = None;
        let mut evaluate = async |supplied| {
            // Free the previous attempt's outcome first, because it can be large.
            last_outcome = None;
            let (outcome, write_set) = run(supplied).await;
            last_outcome = Some(outcome);
            write_set
        };

        let CrossResult { now, read, written, .. } = self.coordinate(sender, wanted, intent, &mut evaluate).await?;
        let outcome = last_outcome.expect("a request succeeds only after it has been evaluated");
        Ok(CrossResult { outcome, now, read, written })
    }

    fn coordinate<'a>(
        self: &'a Rc<Self>,
        (principal, writer): (WirePrincipal, Option<&'a str>),
        wanted: RequestedKeys,
        intent: Intent,
        request: &'a mut dyn Evaluate,
    ) -> LocalBoxFuture<'a, Result<CrossResult<()>, StoreError>> {
        Box::pin(async move {
            if !claims::claim_working(wanted.working_bytes()) {
                return Err(StoreError::NoResponseMemory);
            }

            let network = LeaderNetwork::new(self, Some(principal), intent == Intent::LocalRead);
            let mut allowance = Allowance::new(&wanted.parts);
            loop {
                if let Some(result) =
                    self.run_within(&mut allowance, (&network, writer), &wanted, intent, request).await?
                {
                    return Ok(result);
                }
                if claims::is_refused() {
                    return Err(StoreError::NoResponseMemory);
                }
            }
        })
    }

    /// Runs a request. Returns `None`, without a change, if its values exceed the allowance.
    async fn run_within(
        self: &Rc<Self>,
        allowance: &mut Allowance,
        (network, writer): (&LeaderNetwork, Option<&str>),
        wanted: &RequestedKeys,
        intent: Intent,
        request: &mut dyn Evaluate,
    ) -> Result<Option<CrossResult<()>>, StoreError> {
        let is_local = intent == Intent::LocalRead;
        let waits = intent == Intent::WriteWithRevisions;
        let parts = wanted.parts.iter().map(|(partition, part)| (*partition, allowance.limit(*partition, part)));
        let plan = Plan { is_local, waits, ..self.plan(parts.collect()) };

        let mut work = async |found: PerPartition<ReadResult>| {
            let read_set = ReadSet::new(wanted, found);
            let mut write_set = request.evaluate(Arc::clone(&read_set.supplied)).await;
            let changes = write_set.as_ref().map(|write_set| read_set.changes(write_set)).unwrap_or_default();
            // Only the statistics are needed after the commit.
            if let Some(write_set) = &mut write_set {
                write_set.writes = Vec::new();
            }
            ((read_set.into_result(()), write_set), changes)
        };

        let lamport_clock = &self.node.lamport_clock;
        let weight = Weight::of(&self.node.map.load(), plan.parts.keys().copied());
        let ((mut result, write_set), applied) = match intent {
            Intent::LocalRead | Intent::Read => {
                let found = self.admission.run(weight, pin!(kvd_two_phase::read(network, lamport_clock, plan))).await;
                let found = found.map_err(|failure| self.error_of(failure))?;
                if !allowance.accept(&found) {
                    return Ok(None);
                }
                if !claims::claim(claims::encoded_bytes(found.values().map(ReadResult::bytes).sum())) {
                    return Err(StoreError::NoResponseMemory);
                }
                (work(found).await.0, PerPartition::new())
            }
            Intent::Write | Intent::WriteWithRevisions => {
                let mut claimed_bytes = 0;
                let admitted = async |found: PerPartition<ReadResult>| {
                    let bytes = claims::encoded_bytes(found.values().map(ReadResult::bytes).sum());
                    let admission = check_access(&found, writer);
                    // The claim comes first, so that a request which cannot run is refused without receiving its values.
                    let is_admitted = claims::admit(bytes) && allowance.accept(&found);
                    let worked = if is_admitted { Some(work(found).await) } else { None };

                    // After a conflict, the claim of the earlier attempt still holds.
                    let changes = worked.iter().flat_map(|(_, changes)| changes.values());
                    let copied_bytes = CHANGE_COPIES * changes.map(Change::required_bytes).sum::<u64>() as usize;
                    // The values that were read stay in memory beside the copies, if the changes or the response share them.
                    let commit_bytes = copied_bytes + bytes.min(copied_bytes);
                    if claims::claim_working(commit_bytes.saturating_sub(claimed_bytes)) {
                        claimed_bytes = claimed_bytes.max(commit_bytes);
                    }

                    // Defer the memory refusal until the locks are released. The router stops forwarding RPCs for a
                    // refused request, which would include the RPCs that release the locks.
                    match (claims::take_refusal(), worked) {
                        (None, Some((done, changes))) => match admission {
                            Err(refusal) if !changes.is_empty() => (Ok(Err(refusal)), PerPartition::new()),
                            _ => (Ok(Ok(done)), changes),
                        },
                        (refusal, _) => (Err(refusal), PerPartition::new()),
                    }
                };
                let written = self
                    .admission
                    .run(weight, pin!(kvd_two_phase::write(network, lamport_clock, plan, admitted)))
                    .await;
                match written.map_err(|failure| self.error_of(failure))? {
                    (Ok(done), applied) => (done?, applied),
                    (Err(None), _) => return Ok(None),
                    (Err(Some(refusal)), _) => {
                        claims::refuse(refusal);
                        return Err(StoreError::NoResponseMemory);
                    }
                }
            }
        };

        result
            .written
            .0
            .extend(applied.into_iter().map(|(partition, applied)| (partition, Revision(applied.revision))));
        if let Some(write_set) = write_set {
            self.nodes.local.with_worker(|worker| write_set.count(worker));
        }
        Ok(Some(result))
    }

    /// Locks all keys of these partitions while `run` executes, then applies `change`, if any, to each partition.
    /// The change comes with the client's writer name.
    pub(crate) async fn with_partitions_locked<T>(
        self: &Rc<Self>,
        principal: WirePrincipal,
        partitions: Range<u16>,
        change: Option<(Change, Option<&str>)>,
        mut run: impl AsyncFnMut() -> T,
    ) -> Result<(T, PerPartition<Applied>), StoreError> {
        let whole =
            partitions.clone().map(|partition| (partition, KeyRequest { is_whole: true, ..KeyRequest::default() }));
        let plan = Plan { waits: true, ..self.plan(whole.collect()) };
        let changes = || partitions.clone().filter_map(|partition| Some((partition, change.clone()?.0))).collect();
        let network = LeaderNetwork::new(self, Some(principal), false);

        let work = async |found: PerPartition<ReadResult>| match change
            .as_ref()
            .map_or(Ok(()), |(_, writer)| check_access(&found, *writer))
        {
            Ok(()) => (Ok(run().await), changes()),
            Err(refusal) => (Err(refusal), PerPartition::new()),
        };

        let written = kvd_two_phase::write(&network, &self.node.lamport_clock, plan, work).await;
        let (outcome, applied) = written.map_err(|failure| self.error_of(failure))?;
        Ok((outcome?, applied))
    }

    fn error_of(&self, failure: Failure) -> StoreError {
        match failure {
            Failure::Busy => StoreError::KeysLocked,
            Failure::NoLeader(partition) => no_response(Group::Partition(partition), Failed::NoLeader),
            Failure::Refused(rejection) => rejection.into(),
            Failure::TooLarge(bytes) => {
                self.node.config.limits.check_batch_bytes(bytes).expect_err("the size exceeds the limit").into()
            }
            Failure::OutcomeUnknown => StoreError::DecisionUnknown,
        }
    }

    /// Plans a request. A leaderless partition is preferred as the primary, so that the request waits for the election
    /// before it holds any locks.
    fn plan(&self, parts: PerPartition<KeyRequest>) -> Plan {
        let node = &self.node;
        let map = self.node.map.load();
        let rank = |leader: Option<&str>| leader.map(|leader| leader != node.address);
        let primary = parts.keys().copied().min_by_key(|partition| rank(map.leader(*partition)));
        let primary = primary.expect("a request has a key");
        let bytes_max = node.config.limits.batch_bytes_max;
        Plan { parts, primary, bytes_max, ..Plan::default() }
    }
}

impl<T> CrossResult<T> {
    /// Returns each partition's commit revision, or the revision that was read if it has no known commit.
    pub(crate) fn revisions(&self) -> Revisions {
        Revisions(self.read.0.iter().chain(&self.written.0).map(|(partition, at)| (*partition, *at)).collect())
    }
}
