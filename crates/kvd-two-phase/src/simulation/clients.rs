//! Simulated clients that read and write a few keys in one or more partitions. Each write stores its request number as
//! the value.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use kvd_types::Key;
use tokio::time::{Instant, timeout};

use super::history::{self, Outcome, Request};
use super::world::{PARTITIONS, World, pass};
use crate::cbor::WireKey;
use crate::*;

/// The maximum request latency in a run without faults. Most contended requests take a tenth of this time. A deadlock
/// exceeds it, because a deadlock lasts until the lock timeout.
const WAIT_MAX: Duration = Duration::from_millis(900);

/// The workload of a simulation run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Workload {
    /// A few clients, with all kinds of faults injected.
    WithFaults,
    /// Many clients contending for a few keys, without faults.
    Crowded,
    /// Many clients on more keys, so that no partition is ever idle.
    Spread,
    /// Two keys each have a constant queue of slow writes, and another write needs both keys.
    Queues,
}

/// Key `n` is in partition `n % PARTITIONS`.
fn key(number: u64) -> WireKey {
    WireKey(Key::new(vec![number as u8]).unwrap())
}

fn partition(key: u64) -> u16 {
    key as u16 % PARTITIONS
}

fn number(value: &Value) -> usize {
    str::from_utf8(&value.bytes).unwrap().parse().unwrap()
}

/// Runs a workload, and returns a description of any violation.
pub(super) async fn run(workload: Workload, seed: u64) -> Result<(), String> {
    let world = World::start(seed, workload == Workload::WithFaults);
    let requests = RefCell::new(Vec::new());
    let (clients, keys, seconds) = match workload {
        Workload::WithFaults => (5, 6, 4),
        Workload::Crowded => (12, 6, 2),
        Workload::Spread => (24, 120, 2),
        Workload::Queues => return between_queues(&world).await,
    };

    let end = Instant::now() + Duration::from_secs(seconds);
    let requesting = (0..clients).map(async |client| {
        while Instant::now() < end {
            send_request(&world, client % PARTITIONS, keys, &requests).await;
        }
    });
    let electing = async {
        while Instant::now() < end && workload == Workload::WithFaults {
            pass(world.below(600)).await;
            world.change_leader(world.below(PARTITIONS.into()) as u16);
        }
    };

    tokio::join!(biased; join_all(requesting), electing);
    world.0.has_faults.set(false);
    pass(12_000).await;

    let requests = requests.into_inner();
    let mut writers = BTreeMap::new();
    for leadership in (0..PARTITIONS).map(|partition| world.leadership(partition)) {
        let data = leadership.visible.borrow().clone();
        if !data.records.is_empty() || timeout(WAIT_MAX, leadership.participant.latch(LockSet::Whole)).await.is_err() {
            return Err("a prepared lock or a commit decision was never cleaned up".to_owned());
        }
        for (key, writes) in data.writes {
            let numbers = writes.iter().map(|Version(value, _)| number(value));
            writers.insert(u64::from(key.0.as_bytes()[0]), numbers.collect());
        }
    }

    let is_stalled = |request: &&Request| {
        workload != Workload::WithFaults && (request.outcome != Outcome::Done || request.end - request.begin > WAIT_MAX)
    };
    match requests.iter().find(is_stalled) {
        Some(request) => Err(format!("a request has waited {:?}", request.end - request.begin)),
        None => history::check(&requests, &writers),
    }
}

async fn send_request(world: &World, node: u16, keys: u64, requests: &RefCell<Vec<Request>>) {
    let random_keys = |max| (0..=world.below(max)).map(|_| world.below(keys)).collect::<BTreeSet<_>>();
    // Only node 0 locks whole partitions, and it does so rarely.
    let kind = world.below(20).max(u64::from(node > 0 || world.below(keys) >= 12));
    let first_key = world.below(keys);
    let near = || BTreeSet::from([first_key, (first_key + u64::from(PARTITIONS) * world.below(2)) % keys]);
    let (reads, writes) = match kind {
        0 => (BTreeSet::new(), (0..6).collect()),
        1..=3 => (near(), BTreeSet::new()),
        4..=6 => (BTreeSet::new(), near()),
        7..=10 => (random_keys(4), BTreeSet::new()),
        11..=14 => (BTreeSet::new(), random_keys(4)),
        _ => (random_keys(2), random_keys(3)),
    };

    let id = requests.borrow().len();
    let begin = Instant::now();
    let request = Request { begin, end: begin, outcome: Outcome::Unknown, reads: Vec::new(), writes: writes.clone() };
    requests.borrow_mut().push(request);

    let mut parts = PerPartition::<KeyRequest>::new();
    let mut changes = PerPartition::<Vec<_>>::new();
    for number in reads.union(&writes) {
        let key_request = parts.entry(partition(*number)).or_default();
        key_request.keys.insert(key(*number), reads.contains(number));
        key_request.is_whole = kind == 0;
    }

    let value = Value { bytes: id.to_string().into(), content_type: None, expires_at_ms: None, kind: None };
    for number in &writes {
        changes.entry(partition(*number)).or_default().push((key(*number), Some(value.clone())));
    }
    let changes: PerPartition<Change> =
        changes.into_iter().map(|(partition, keys)| (partition, Change::Keys(keys))).collect();

    let primary = if parts.contains_key(&node) { node } else { *parts.keys().next().unwrap() };
    let plan =
        Plan { parts: parts.clone(), primary, bytes_max: usize::MAX, waits: world.below(2) == 0, is_local: false };
    let clock = &world.0.clocks[usize::from(node)];
    let requesting = async {
        match kind {
            1..=6 => single_partition(world, primary, &parts[&primary], changes.get(&primary))
                .await
                .map(|found| PerPartition::from([(primary, found)])),
            7..=10 => read(world, clock, plan).await,
            _ => write(world, clock, plan, async |found| (found, changes.clone())).await.map(|(found, _)| found),
        }
    };

    // A client may disconnect at any step.
    let client_timeout = Duration::from_millis(if world.fails(5) { world.below(30) } else { 60_000 });
    let result = timeout(client_timeout, requesting).await.unwrap_or(Err(Failure::OutcomeUnknown));

    let request = &mut requests.borrow_mut()[id];
    request.end = Instant::now();
    request.outcome = match &result {
        Ok(_) => Outcome::Done,
        Err(Failure::OutcomeUnknown) => Outcome::Unknown,
        Err(_) => Outcome::Refused,
    };

    for (partition, found) in result.unwrap_or_default() {
        for ((key, _), version) in
            parts[&partition].keys.iter().zip(found.versions).filter(|((_, is_read), _)| **is_read)
        {
            request.reads.push((key.0.as_bytes()[0].into(), version.map(|version| number(&version.0))));
        }
    }
}

async fn between_queues(world: &World) -> Result<(), String> {
    let hold = async |keys: &[u64], ms| {
        let key_request = |number: &u64| {
            (partition(*number), KeyRequest { keys: [(key(*number), false)].into(), ..KeyRequest::default() })
        };
        let plan =
            Plan { parts: keys.iter().map(key_request).collect(), primary: partition(keys[0]), ..Plan::default() };
        write(world, &world.0.clocks[0], plan, async |_| (pass(ms).await, PerPartition::new())).await
    };

    let slow = [0, 0, 1, 1].map(async |number| {
        pass(50 * number).await;
        while hold(&[number], 100).await.is_ok() {}
    });
    let both = async {
        pass(210).await;
        timeout(2 * WAIT_MAX, hold(&[0, 1], 0)).await
    };

    tokio::select! {
        biased;
        Ok(Ok(_)) = both => Ok(()),
        _ = timeout(4 * WAIT_MAX, join_all(slow)) => Err("a request has waited between two queues".to_owned()),
    }
}

/// Executes a single-partition request the way the server does.
async fn single_partition(
    world: &World,
    partition: u16,
    key_request: &KeyRequest,
    change: Option<&Change>,
) -> Result<ReadResult, Failure> {
    world.delay().await;
    let Leader { participant, store, .. } = world.leader(partition);
    let refused = Failure::NoLeader(partition);

    let unlocked = || participant.unlocked(key_request.keys.keys().map(|key| key.0.as_bytes()));
    if let (None, Some(before)) = (change, unlocked()) {
        // The thread may be preempted between any two steps.
        world.delay().await;
        let found = store.read(key_request, false).await.unwrap();
        world.delay().await;
        if unlocked() == Some(before) {
            return store.confirm().await.then_some(found).ok_or(refused);
        }
    }

    let _latch = participant.latch(key_request.lock_set()).await.ok_or(refused.clone())?;
    let found = store.read(key_request, false).await.unwrap();
    match change {
        Some(_) => store.commit(change, RecordUpdates::new()).await.map(|_| found).map_err(|_| Failure::OutcomeUnknown),
        None => store.confirm().await.then_some(found).ok_or(refused),
    }
}
