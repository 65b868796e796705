//! One round: clients run during a fault and the recovery from it. Then their responses are checked against each other and
//! against the contents of every member.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::thread::{self, Scope};
use std::time::{Duration, Instant};

use kvd_testkit::history::linearizable::{KeyOperation, Operation, WriteResult};
use kvd_testkit::history::serializable::Transaction;
use kvd_testkit::history::{Record, linearizable, merge, serializable};

use crate::clients::watches::{self, Watcher};
use crate::clients::{
    CLOCK_TICK, RESPONSE_MAX, RoundContext, Threads, across, batching, conditions, expiry, functions, jobs, join,
    locks, read_mostly, registers, scripts, transactions, writes,
};
use crate::group::Group;
use crate::metrics::{self, Counters};
use crate::settle::SETTLE;
use crate::systems::{ReadMode, System};
use crate::time::{pass, until};
use crate::{contents, preload};

/// The number of clients per workload.
const CLIENTS: u32 = 3;

/// The number of clients per workload in each active partition of a partitioned store.
const CLIENTS_OF_PARTITION: u32 = 2;

/// The number of infrequent readers per node and active partition.
const SELDOM_OF_NODE: usize = 4;

/// The ID of the first infrequent reader, which is above the IDs of all other clients.
const FIRST_SELDOM: u32 = 1_000_000;

/// The statistics of a round.
#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) acknowledged: u64,
    pub(crate) unknown: u64,
    /// Failed requests of any kind.
    pub(crate) failed: u64,
    /// Acknowledged script calls: increments, and writes under the script's lock.
    pub(crate) scripted: (usize, usize),
    /// How often a `SET NX PX` lock was granted.
    pub(crate) grants: usize,
    /// The number of jobs that workers have finished.
    pub(crate) jobs: usize,
    /// Acknowledged requests across partitions.
    pub(crate) across: across::Tally,
    pub(crate) batching: Option<batching::Tally>,
    /// The answered reads of the read-mostly clients.
    pub(crate) checked_reads: usize,
    pub(crate) counters: Counters,
    /// The longest time in which no write was acknowledged.
    pub(crate) longest_pause: Duration,
    /// The longest time that a write waited for its response.
    pub(crate) slowest: Duration,
    /// The time from the repair of the fault to full redundancy.
    pub(crate) recovery: Duration,
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Outcome {
            acknowledged,
            unknown,
            failed,
            scripted,
            grants,
            jobs,
            across,
            longest_pause,
            slowest,
            recovery,
            ..
        } = self;
        write!(f, "{acknowledged} writes, {unknown} unknown, {} scripts, {grants} locks, ", scripted.0 + scripted.1)?;
        if *jobs > 0 {
            write!(f, "{jobs} jobs, ")?;
        }
        if across.sums > 0 {
            write!(f, "{} transfers, {} sums, ", across.transfers, across.sums)?;
        }
        if let Some(tally) = self.batching {
            write!(f, "{tally}, ")?;
        }
        if self.checked_reads > 0 {
            write!(f, "{} read-mostly gets, ", self.checked_reads)?;
        }

        let Counters { batches, lease_reads } = self.counters;
        if let Some(percent) = batches.percent() {
            write!(f, "{percent}% of {} batches overlapped, ", batches.all)?;
        }
        if let Some(percent) = lease_reads.percent() {
            write!(f, "{percent}% of {} reads under a lease, ", lease_reads.all())?;
        }
        write!(
            f,
            "{failed} failed requests; longest pause {longest_pause:.1?}, slowest {slowest:.1?}, recovery {recovery:.1?}"
        )
    }
}

/// Runs the clients while `fault` is injected and until the cluster regains full redundancy. Returns the round's
/// statistics and the first violation, if any.
///
/// With `holds_all`, clients of a partitioned database also export and delete by prefix. Such a request locks every partition
/// until all partitions have responded.
pub(crate) fn during(
    group: &Group,
    context: &Arc<RoundContext>,
    holds_all: bool,
    fault: impl FnOnce() -> Result<(), String>,
) -> (Outcome, Result<(), String>) {
    let is_kvd = group.system == System::Kvd;
    let mut outcome = Outcome::default();
    let checked = thread::scope(|scope| {
        context.partitions.map_or(Ok(()), |_| across::open(context))?;
        let watcher = is_kvd.then(|| Watcher::begin(context)).transpose()?;
        let writers: Vec<_> = (1..=CLIENTS).map(|id| scope.spawn(move || writes::write(context, 10 + id))).collect();
        let partition_clients: Vec<_> =
            context.active.iter().map(|partition| PartitionClients::begin(scope, context, *partition)).collect();
        let across = context.partitions.map(|_| scope.spawn(move || across::ask(context, holds_all)));
        let library_client = is_kvd.then(|| scope.spawn(move || functions::ask(context)));
        let batching = is_kvd.then(|| scope.spawn(move || batching::ask(context)));
        let has_local_reads = group.setup.reads != ReadMode::Linearizable;
        let read_mostly = has_local_reads.then(|| scope.spawn(move || read_mostly::ask(context)));
        let polled = group.addresses().into_iter().filter(|_| is_kvd);
        let counters = Vec::from_iter(polled.map(|member| scope.spawn(move || metrics::count(context, member))));

        pass(Duration::from_millis(500));
        let injected = fault();
        let repaired = Instant::now();
        let settled = injected.and_then(|()| group.settle());
        outcome.recovery = repaired.elapsed();
        if let Some(logs) = &group.lab.logs {
            logs.note(&format!("stopping the clients: {settled:?}"));
        }
        // Stop the clients. Relaxed ordering is sufficient, because the stop flag guards no other data.
        context.is_over.store(true, Ordering::Relaxed);

        let written = join(writers);
        for client in &written {
            outcome.acknowledged += client.acknowledged.len() as u64;
            outcome.unknown += client.unknown;
        }
        outcome.longest_pause = context.newest.lock().unwrap_or_else(PoisonError::into_inner).1;
        let results: Vec<PartitionResults> = partition_clients.into_iter().map(PartitionClients::end).collect();
        let batching = join(Vec::from_iter(batching)).pop().transpose();
        let checked_reads = join(Vec::from_iter(read_mostly)).pop().transpose();
        for counters in join(counters) {
            outcome.counters += counters;
        }
        outcome.slowest = *context.slowest.lock().unwrap_or_else(PoisonError::into_inner);
        outcome.grants = results.iter().map(|results| results.locks.len()).sum();
        let across = join(Vec::from_iter(across)).pop().transpose();
        let library_versions = join(Vec::from_iter(library_client)).pop().transpose();
        // A stale read matters more than a slow recovery, so it is reported first.
        outcome.checked_reads = checked_reads?.unwrap_or_default();
        settled?;

        if is_kvd && outcome.slowest > RESPONSE_MAX {
            return Err(format!("a write had no response for {:.1?}; the limit is {RESPONSE_MAX:?}", outcome.slowest));
        }
        outcome.across = across.map_err(|flaw| format!("across partitions: {flaw}"))?.unwrap_or_default();
        outcome.batching = batching?;
        let watched = watcher.map(Watcher::end).transpose()?;
        if let Some(versions) = library_versions? {
            functions::check(context, &versions)?;
        }

        let mut revisions = Vec::new();
        for (partition, results) in context.active.iter().copied().zip(results) {
            revisions.extend(results.revisions().into_iter().map(|revision| (partition, revision)));
            let watched = watched.as_ref().map(|watched| &watched[partition]);
            let located =
                |flaw| if context.partitions.is_some() { format!("partition {partition}: {flaw}") } else { flaw };
            if is_kvd {
                outcome.jobs += jobs::check(context, partition, &results.jobs).map_err(located)?;
            }
            let (counts, locks) = results.check(context, partition, watched).map_err(located)?;
            outcome.scripted.0 += counts;
            outcome.scripted.1 += locks;
        }

        if !is_kvd {
            return contents::check_keys(context, &written);
        }
        contents::check_members(group, context, &written, revisions)?;
        preload::check(group)?;

        let client = group.client(0);
        until(SETTLE, || {
            client.delete_prefix(&context.prefix).map_err(|error| format!("cannot delete the keys: {error}"))
        })
        .map(drop)
    });

    outcome.failed = context.failures.lock().unwrap_or_else(PoisonError::into_inner).0;
    (outcome, checked)
}

/// The clients of one partition.
struct PartitionClients<'scope> {
    registers: Threads<'scope, Vec<Record<KeyOperation>>>,
    conditions: Threads<'scope, Vec<Record<KeyOperation>>>,
    transactions: Threads<'scope, Vec<Record<Transaction>>>,
    expiry: Threads<'scope, Result<u64, String>>,
    locks: Threads<'scope, Vec<locks::Grant>>,
    scripts: Threads<'scope, scripts::ScriptResults>,
    jobs: Threads<'scope, jobs::Jobs>,
}

/// The responses that the clients of one partition received.
struct PartitionResults {
    registers: Vec<Record<KeyOperation>>,
    conditions: Vec<Record<KeyOperation>>,
    transactions: Vec<Record<Transaction>>,
    expiry: Vec<Result<u64, String>>,
    locks: Vec<locks::Grant>,
    scripts: Vec<scripts::ScriptResults>,
    jobs: Vec<jobs::Jobs>,
}

impl<'scope> PartitionClients<'scope> {
    fn begin(scope: &'scope Scope<'scope, '_>, context: &'scope RoundContext, partition: usize) -> Self {
        let count = if context.partitions.is_some() { CLIENTS_OF_PARTITION } else { CLIENTS };
        let ids = |kind: u32, is_enabled: bool| {
            let count = if is_enabled { count } else { 0 };
            (1..=count).map(move |id| partition as u32 * 100 + kind * 10 + id)
        };

        // Redis does not guarantee consistent reads from its replicas.
        let has_reads = context.system != System::Redis;
        let is_kvd = context.system == System::Kvd;
        let members = context.addresses.repeat(if context.partitions.is_some() { SELDOM_OF_NODE } else { 0 });
        let seldom = (FIRST_SELDOM..)
            .zip(members)
            .map(|(id, member)| scope.spawn(move || registers::ask_seldom(context, partition, id, member)));

        PartitionClients {
            registers: ids(2, has_reads)
                .map(|id| scope.spawn(move || registers::ask(context, partition, id)))
                .chain(seldom)
                .collect(),
            conditions: ids(3, is_kvd).map(|id| scope.spawn(move || conditions::ask(context, partition, id))).collect(),
            transactions: ids(4, is_kvd)
                .map(|id| scope.spawn(move || transactions::ask(context, partition, id)))
                .collect(),
            expiry: ids(5, is_kvd).map(|id| scope.spawn(move || expiry::ask(context, partition, id))).collect(),
            locks: ids(7, is_kvd).map(|id| scope.spawn(move || locks::compete(context, partition, id))).collect(),
            scripts: ids(6, is_kvd).map(|id| scope.spawn(move || scripts::ask(context, partition, id))).collect(),
            jobs: ids(8, is_kvd)
                .map(|id| scope.spawn(move || jobs::produce(context, partition, id)))
                .chain(ids(9, is_kvd).map(|id| scope.spawn(move || jobs::work(context, partition, id))))
                .collect(),
        }
    }

    fn end(self) -> PartitionResults {
        PartitionResults {
            registers: merge(join(self.registers)),
            conditions: merge(join(self.conditions)),
            transactions: merge(join(self.transactions)),
            expiry: join(self.expiry),
            locks: join(self.locks).concat(),
            scripts: join(self.scripts),
            jobs: join(self.jobs),
        }
    }
}

impl PartitionResults {
    /// Returns the revisions of the acknowledged writes.
    fn revisions(&self) -> Vec<u64> {
        let of_keys = self.conditions.iter().filter_map(|record| match record.operation.operation {
            Operation::Set { answer: WriteResult::Done { revision }, .. }
            | Operation::Delete { answer: WriteResult::Done { revision }, .. } => revision,
            _ => None,
        });
        let of_transactions = self.transactions.iter().filter_map(|record| match record.operation.outcome {
            serializable::Outcome::Committed { revision } => revision,
            _ => None,
        });
        of_keys.chain(of_transactions).collect()
    }

    /// Checks one partition's results. Returns the numbers of acknowledged script increments and of writes under the
    /// script's lock.
    fn check(
        self,
        context: &RoundContext,
        partition: usize,
        watched: Option<&watches::Delivered>,
    ) -> Result<(usize, usize), String> {
        locks::check(&self.locks, CLOCK_TICK)?;
        self.expiry.into_iter().try_for_each(|keys| keys.map(drop))?;
        watched.map_or(Ok(()), |delivered| watches::check(context, partition, delivered, &self.conditions))?;
        linearizable::check(&self.registers).map_err(|violation| violation.to_string())?;
        linearizable::check(&self.conditions).map_err(|violation| violation.to_string())?;
        serializable::check(&self.transactions).map_err(|anomalies| anomalies.to_string())?;
        if self.scripts.is_empty() { Ok((0, 0)) } else { scripts::check(context, partition, self.scripts) }
    }
}
