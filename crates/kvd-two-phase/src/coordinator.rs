//! The two-phase commit coordinator, which runs on the client's node. It drives and retries cross-partition reads and
//! writes.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream};
use kvd_failpoints::failpoint;
use tokio::task::spawn_local;
use tokio::time::{Instant, interval_at, timeout_at};

use crate::admission::MemoryOffers;
use crate::age::{LamportClock, Timestamp};
use crate::message::{
    Applied, AttemptId, CallError, Change, KeyRequest, Message, Network, PerPartition, ReadResult, ReadVersions,
    Rejection, Response,
};

/// The time after which a request is no longer retried.
const TIME_MAX: Duration = Duration::from_secs(10);

/// The initial lock timeout, which is also the coordinator's lease on the primary partition.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of keys that extends `TIME_MAX` and `LOCK_TIMEOUT` by their base value. Both timeouts grow in proportion
/// to the number of keys in a request.
const KEYS_PER_TIMEOUT: usize = 25_000;

/// The size of the values that extends both timeouts by a second, once an attempt has read them.
const BYTES_PER_SECOND: usize = 8 << 20;

/// The divisor of the lock timeout for whole-partition locks, which block all other requests while they are held.
const PARTITION_LOCK_TIMEOUT_DIVISOR: u32 = 4;

/// The number of optimistic attempts before a read falls back to locking its keys.
const OPTIMISTIC_READ_TRIES: usize = 2;

/// The maximum number of partitions that are read concurrently. It bounds the memory used by responses.
const VALUES_AT_ONCE: usize = 16;

/// The keys and options of a cross-partition request.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// The keys needed in each partition. Must not be empty.
    pub parts: PerPartition<KeyRequest>,
    /// The primary partition. It must be in `parts`, and ideally this node leads it.
    pub primary: u16,
    /// The limit on the total size of the values read.
    pub bytes_max: usize,
    /// Whether a write returns only after every partition has applied it. Other requests for its keys wait either way.
    pub waits: bool,
    /// Whether a read may see each partition at a different point in time.
    pub is_local: bool,
}

impl Plan {
    /// Extends a timeout in proportion to the number of keys.
    fn scaled(&self, timeout: Duration) -> Duration {
        let keys: usize = self.parts.values().map(|request| request.keys.len()).sum();
        timeout * (1 + keys / KEYS_PER_TIMEOUT) as u32
    }
}

/// The reason why a cross-partition request failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// Other requests held the keys until the deadline. Nothing was changed.
    Busy,
    /// The leader of this partition was unreachable. Nothing was changed.
    NoLeader(u16),
    /// A partition rejected the request. Nothing was changed.
    Refused(Rejection),
    /// The values read total at least this many bytes, which exceeds the limit. Nothing was changed.
    TooLarge(usize),
    /// The write was either committed on all partitions or on none.
    OutcomeUnknown,
}

/// The reason why an attempt ended without a commit decision.
enum Stop {
    Failed(Failure),
    /// Retry with this partition as the primary, where the request can wait without holding any locks.
    Retry(u16),
    /// Like `Retry`, but with a longer timeout.
    TimedOut(u16),
}

/// A guard for the partitions that may hold locks for an attempt. Dropping it asks them to unlock.
struct LockedPartitions<N: Network> {
    network: N,
    id: AttemptId,
    partitions: BTreeSet<u16>,
}

impl<N: Network> Drop for LockedPartitions<N> {
    fn drop(&mut self) {
        for partition in std::mem::take(&mut self.partitions) {
            let network = self.network.clone();
            let message = Message::Drop(self.id);
            // If this message is lost, the participant asks the primary partition for the outcome.
            spawn_local(async move { network.call(partition, message).await.is_ok() });
        }
    }
}

/// Locks the keys of `plan`, calls `run` to compute the changes, and commits them atomically.
///
/// `run` may be called several times, and only its last call counts. Returns the result of that call and the changes
/// that are known to be applied.
pub async fn write<T>(
    network: &impl Network,
    clock: &LamportClock,
    mut plan: Plan,
    mut run: impl AsyncFnMut(PerPartition<ReadResult>) -> (T, PerPartition<Change>),
) -> Result<(T, PerPartition<Applied>), Failure> {
    let time_max = plan.scaled(TIME_MAX);
    let mut age = clock.next();
    let mut lock_timeout = plan.scaled(LOCK_TIMEOUT);
    let until = Instant::now() + time_max;
    // Writes to the same keys from different nodes pick different primary partitions. After its first conflict, each
    // write uses the lowest-numbered partition as its primary, so that they all wait in the same queue.
    let mut common_primary = plan.parts.keys().next().copied().filter(|first| *first != plan.primary);

    let mut transfer_time = Duration::ZERO;
    while Instant::now() < until + transfer_time {
        let times = (age, lock_timeout + transfer_time, until + transfer_time);
        match attempt(network, clock, &mut plan, times, &mut transfer_time, &mut run).await {
            Ok(done) => return Ok(done),
            Err(Stop::Failed(failure)) => return Err(failure),
            Err(Stop::Retry(partition)) => plan.primary = common_primary.take().unwrap_or(partition),
            Err(Stop::TimedOut(partition)) => {
                plan.primary = partition;
                lock_timeout = time_max.min(2 * lock_timeout);
            }
        }
        failpoint!(NewAge, age = clock.next());
    }
    Err(Failure::Busy)
}

/// Raises `transfer_time` to the time that the values which it reads may need between the nodes.
async fn attempt<T>(
    network: &impl Network,
    clock: &LamportClock,
    plan: &mut Plan,
    (age, lock_timeout, until): (Timestamp, Duration, Instant),
    transfer_time: &mut Duration,
    run: &mut impl AsyncFnMut(PerPartition<ReadResult>) -> (T, PerPartition<Change>),
) -> Result<(T, PerPartition<Applied>), Stop> {
    let primary = plan.primary;
    let begin = Message::Begin(
        age,
        plan.parts[&primary].clone(),
        lock_timeout,
        until.saturating_duration_since(Instant::now()),
    );
    let (id, primary_result) = match network.call(primary, begin).await {
        Ok(Response::Begun(id, found)) => (id, found),
        other => return Err(stop(primary, other)),
    };
    let mut allow_for =
        |bytes: usize| *transfer_time = Duration::from_secs((bytes / BYTES_PER_SECOND) as u64).max(*transfer_time);
    allow_for(primary_result.bytes());

    let mut locked =
        LockedPartitions { network: network.clone(), id, partitions: plan.parts.keys().copied().collect() };
    let working = async {
        // A whole-partition change may take several commits, so the primary must log its lock like any other
        // participant.
        let is_logged = plan.parts[&primary].is_whole;
        let others = plan.parts.iter().filter(|(partition, _)| is_logged || **partition != primary);
        let prepares = others.map(|(partition, request)| (*partition, Message::Prepare(id, age, request.clone())));
        let lock_timeout = if is_logged { lock_timeout / PARTITION_LOCK_TIMEOUT_DIVISOR } else { lock_timeout };
        let mut found =
            gather(network, plan, prepares.collect(), PerPartition::from([(primary, primary_result)]), lock_timeout)
                .await?;
        clock.observe(found.values().map(|found| found.count).max().unwrap_or(0));
        allow_for(found.values().map(ReadResult::bytes).sum());

        let offers = MemoryOffers::take(&mut found);
        let (outcome, mut changes) = run(found).await;
        if !offers.admit(&changes, &mut plan.parts) {
            // On the next attempt, each partition frees the required memory before reading, or rejects the write.
            return Err(Stop::Retry(primary));
        }

        let primary_change = if is_logged { None } else { changes.remove(&primary) };
        let unchanged = locked
            .partitions
            .iter()
            .filter(|partition| **partition != primary && !changes.contains_key(partition))
            .copied();

        // Until the primary responds, the outcome is unknown, so the coordinator must not release any locks.
        let unchanged = unchanged.collect();
        let all = std::mem::take(&mut locked.partitions);
        let response = network.call(primary, Message::Decide(id, primary_change, changes, plan.waits)).await;
        match response {
            Ok(Response::Decided(applied)) => {
                locked.partitions = unchanged;
                Ok((outcome, applied))
            }
            Ok(Response::Unknown) | Err(CallError::Unknown) => Err(Stop::Failed(Failure::OutcomeUnknown)),
            other => {
                locked.partitions = all;
                Err(if matches!(other, Ok(Response::RetryLater)) {
                    Stop::TimedOut(primary)
                } else {
                    stop(primary, other)
                })
            }
        }
    };

    let renewing = async {
        let mut ticks = interval_at(Instant::now() + lock_timeout / 4, lock_timeout / 4);
        loop {
            ticks.tick().await;
            // Errors are ignored, because the primary reports an expired lease in its response to `Decide`.
            let _ = network.call(primary, Message::Renew(id)).await;
        }
    };

    tokio::select! {
        biased;
        ended = working => ended,
        never = renewing => never,
    }
}

/// Converts an unsuccessful response into a failure or a retry.
fn stop(partition: u16, response: Result<Response, CallError>) -> Stop {
    match response {
        Ok(Response::Refused(rejection)) => Stop::Failed(Failure::Refused(rejection)),
        Err(CallError::NotDone) => Stop::Failed(Failure::NoLeader(partition)),
        _ => Stop::Retry(partition),
    }
}

fn call_all(
    network: &impl Network,
    messages: PerPartition<Message>,
    at_once: usize,
) -> impl Stream<Item = (u16, Result<Response, CallError>)> + Unpin {
    let call = move |(partition, message)| async move { (partition, network.call(partition, message).await) };
    stream::iter(messages).map(call).buffer_unordered(at_once)
}

/// Sends the messages and adds each partition's response to `found`.
async fn gather(
    network: &impl Network,
    plan: &Plan,
    messages: PerPartition<Message>,
    mut found: PerPartition<ReadResult>,
    timeout: Duration,
) -> Result<PerPartition<ReadResult>, Stop> {
    let mut missing = BTreeSet::from_iter(messages.keys().copied());
    let until = Instant::now() + timeout;
    let at_once = if plan.parts.values().any(KeyRequest::has_values) { VALUES_AT_ONCE } else { usize::MAX };
    let mut responses = call_all(network, messages, at_once);
    let mut bytes = found.values().map(ReadResult::bytes).sum::<usize>();

    while let Some(first) = missing.first().copied() {
        match timeout_at(until, responses.next()).await.ok().flatten().ok_or(Stop::TimedOut(first))? {
            (partition, Ok(Response::Found(part))) => {
                bytes += part.bytes();
                missing.remove(&partition);
                found.insert(partition, part);
            }
            (partition, other) => return Err(stop(partition, other)),
        }
        if bytes > plan.bytes_max {
            return Err(Stop::Failed(Failure::TooLarge(bytes)));
        }
    }
    Ok(found)
}

/// Reads the keys of `plan` at a single point in time during the call. Never fails with an unknown outcome. If a partition
/// [withholds](ReadResult::withheld_bytes) its values, the result is not validated, and only its sizes may be used.
pub async fn read(
    network: &impl Network,
    clock: &LamportClock,
    plan: Plan,
) -> Result<PerPartition<ReadResult>, Failure> {
    for _ in 0..OPTIMISTIC_READ_TRIES {
        match read_twice(network, &plan).await {
            Ok(found) => return Ok(found),
            Err(Stop::Failed(failure)) => return Err(failure),
            Err(Stop::TimedOut(partition)) => return Err(Failure::NoLeader(partition)),
            Err(Stop::Retry(_)) => {}
        }
    }

    let primary = plan.primary;
    match Box::pin(write(network, clock, plan, async |found| (found, PerPartition::new()))).await {
        Err(Failure::OutcomeUnknown) => Err(Failure::NoLeader(primary)),
        read => read.map(|(found, _)| found),
    }
}

async fn read_twice(network: &impl Network, plan: &Plan) -> Result<PerPartition<ReadResult>, Stop> {
    let reads = plan.parts.iter().map(|(partition, request)| (*partition, Message::Read(request.clone())));
    let mut found = gather(network, plan, reads.collect(), PerPartition::new(), plan.scaled(TIME_MAX)).await?;
    if plan.is_local || found.values().any(|found| found.withheld_bytes.is_some()) {
        return Ok(found);
    }

    let check = |(partition, found): (&u16, &ReadResult)| {
        let revisions = found.versions.iter().map(|version| version.as_ref().map(|version| version.1));
        let keys = plan.parts[partition].keys.keys().cloned().zip(revisions).collect();
        (*partition, Message::Validate(ReadVersions { keys, revision: found.revision }))
    };
    let mut responses = call_all(network, found.iter().map(check).collect(), usize::MAX);
    while let Some((partition, response)) = responses.next().await {
        let Ok(Response::Applied(Applied { revision, .. })) = response else { return Err(stop(partition, response)) };
        found.entry(partition).or_default().revision = revision;
    }
    Ok(found)
}
