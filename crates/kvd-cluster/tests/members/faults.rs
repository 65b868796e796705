//! Stops members, partitions the network and cuts power while clients read and write. Every acknowledged write must be
//! present at its revision on every member, and a linearizable read must see all writes acknowledged before it. The members
//! are far enough apart for their batches to overlap.

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use kvd_cluster::{Cluster, Halt};
use kvd_failpoints::{Fault, inject_in_process};
use kvd_testkit::collections::random_edits;
use kvd_types::{Command, Condition, Error, Key, Kind, Reply, Revision, Set, Ttl};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt, SeedableRng};
use tokio::runtime::Builder;
use tokio::sync::RwLock;

use crate::members::group::{Group, LONG_ELECTION, SHORT_ELECTION, commit, key, overlaps, read, read_at, write};
use crate::members::leases::read_leased;
use crate::members::network::Network;
use crate::members::time::{pass, until};

/// Injected bugs affect the whole process, so a test that injects one locks this exclusively, and all other tests take
/// a read lock.
pub(crate) static INJECTION_LOCK: RwLock<()> = RwLock::const_new(());

/// The number of faults per run.
const FAULTS: usize = 12;

/// With read leases, a member is replaced after this many faults.
const FAULTS_PER_REPLACEMENT: usize = 5;

/// The time after which a run is considered hung.
const RUN_MAX: Duration = Duration::from_secs(60);

/// The time limit of the first run that looks for a violation. Each further run gets this much more.
const RUN_LIMIT_STEP: Duration = Duration::from_secs(10);

/// The number of clients that write random keys. The keys are few, so each of them is hot.
const WRITERS: u64 = 4;

/// The delay of each message.
const ONE_WAY: Duration = Duration::from_millis(2);

/// The TTL of a lease, in ms. Its renewals come just before and just after it ends.
const LEASE_MS: u64 = 30;

/// The size of a large value. Two of them do not fit into one log entry.
const LARGE_BYTES: usize = 600 << 10;

/// The acknowledged writes, as revision, key and value.
type Acknowledged = Arc<Mutex<Vec<(Revision, String, String)>>>;

/// The cluster of a run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Setup {
    /// Three members with linearizable reads.
    Plain,
    /// This many members, which read under a lease if they can. Some of them are replaced.
    ReadLeases(u64),
}

/// The successful operations of a run.
struct Tally {
    acknowledged: usize,
    leased_reads: u64,
}

struct Clients {
    network: Network,
    setup: Setup,
    leased_reads: AtomicU64,
    acknowledged: Acknowledged,
    /// The acknowledged edits of collections.
    edited: Mutex<Vec<(Revision, Key<'static>)>>,
    /// The last acknowledged value of a counter key that a single client increments.
    counted: Arc<AtomicU64>,
    /// The number of the latest lease whose creation was acknowledged.
    lease: AtomicU64,
    is_over: Arc<AtomicBool>,
    /// The first violation that a reader detected.
    violation: Arc<Mutex<Option<String>>>,
}

impl Clients {
    /// Fails if a reader has detected a violation.
    fn check_reads(&self) -> Result<(), String> {
        self.violation.lock().unwrap().take().map_or(Ok(()), Err)
    }

    fn report(&self, violation: String) {
        self.violation.lock().unwrap().get_or_insert(violation);
    }

    fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Relaxed) // a stop flag that publishes no data
    }

    fn end(&self) {
        self.is_over.store(true, Ordering::Relaxed); // a stop flag that publishes no data
    }

    fn counted(&self) -> u64 {
        self.counted.load(Ordering::Acquire) // Acquire: pairs with the atomic store in `count`
    }
}

struct Over(Arc<Clients>);

impl Drop for Over {
    fn drop(&mut self) {
        self.0.end();
    }
}

/// Returns a random member that considers itself the leader. There may be two.
fn leader(network: &Network, random: &mut SmallRng) -> Option<Arc<Cluster>> {
    let mut leaders: Vec<_> = network.members().into_iter().filter(|member| member.is_leader()).collect();
    if leaders.is_empty() { None } else { Some(leaders.swap_remove(random.random_range(0..leaders.len()))) }
}

async fn write_keys(clients: Arc<Clients>, client: u64) {
    let mut random = SmallRng::seed_from_u64(client);
    for number in 0.. {
        if clients.is_over() {
            return;
        }
        let Some(leader) = leader(&clients.network, &mut random) else {
            pass(1).await;
            continue;
        };

        let key = format!("key {}", random.random_range(0..4));
        let value = format!("{client}:{number}");
        let written = write(leader.engine(), &key, &value).await;
        drop(leader);
        if let Ok(revision) = written {
            clients.acknowledged.lock().unwrap().push((revision, key, value));
        }
        pass(random.random_range(0..6)).await;
    }
}

/// Writes pairs of large values, whose batches the leader must split.
async fn write_large_values(clients: Arc<Clients>) {
    let mut random = SmallRng::seed_from_u64(3);
    while !clients.is_over() {
        if let Some(leader) = leader(&clients.network, &mut random) {
            let value = random.random::<u32>().to_string() + &" ".repeat(LARGE_BYTES);
            let writes = ["large 0", "large 1"].map(async |key| (write(leader.engine(), key, &value).await, key));
            for (written, key) in join_all(writes).await {
                clients
                    .acknowledged
                    .lock()
                    .unwrap()
                    .extend(written.map(|revision| (revision, key.to_owned(), value.clone())));
            }
        }
        pass(800).await;
    }
}

/// Renews a lease for as long as it exists, and then starts the next one. A lease that a reader has missed must never come back.
async fn renew_leases(clients: Arc<Clients>) {
    let mut random = SmallRng::seed_from_u64(4);
    for number in 1.. {
        let name = format!("lease {number}");
        let mut condition = Condition::Always;
        loop {
            if clients.is_over() {
                return;
            }
            let Some(leader) = leader(&clients.network, &mut random) else { break };

            leader.advance_clock();
            let set = Set { ttl: Ttl::Ms(LEASE_MS), condition, ..Set::new(key(&name), "held") };
            let renewed = commit(leader.engine(), set).await;
            drop(leader);
            if renewed.is_err() {
                break;
            }

            clients.lease.store(number, Ordering::Release); // Release: pairs with the load in `read_leases`
            condition = Condition::Exists;
            pass(random.random_range(LEASE_MS / 2..LEASE_MS)).await;
        }
        pass(1).await;
    }
}

async fn read_leases(clients: Arc<Clients>) {
    let mut random = SmallRng::seed_from_u64(5);
    let mut expired = 0;
    while !clients.is_over() {
        let number = clients.lease.load(Ordering::Acquire); // Acquire: pairs with the atomic store in `renew_leases`
        match read_anywhere(&clients, &format!("lease {number}"), &mut random).await {
            Some(None) => expired = number,
            Some(Some(_)) if number == expired => clients.report(format!("lease {number} has come back")),
            _ => {}
        }
        pass(0).await;
    }
}

/// Makes a linearizable read on a random member. Returns `None` if it fails.
async fn read_anywhere(clients: &Clients, name: &str, random: &mut SmallRng) -> Option<Option<String>> {
    let member = clients.network.members().choose(random).cloned()?;
    if clients.setup != Setup::Plain
        && let Some(value) = read_leased(&member, name)
    {
        clients.leased_reads.fetch_add(1, Ordering::Relaxed); // a count that publishes no data
        return Some(value);
    }

    if let Some(leadership) = member.leadership_id() {
        let value = read(member.engine(), name);
        member.reads().confirm().await.ok()?;
        (member.leadership_id() == Some(leadership)).then_some(value)
    } else {
        member.reads().catch_up().await.ok()?;
        Some(read(member.engine(), name))
    }
}

async fn edit_collections(clients: Arc<Clients>) {
    let mut random = SmallRng::seed_from_u64(2);
    while !clients.is_over() {
        if let Some(leader) = leader(&clients.network, &mut random) {
            let kind = Kind::ALL[random.random_range(0..Kind::ALL.len())];
            let key = Key::new(format!("{kind:?}").into_bytes()).unwrap();
            let mut worker = leader.engine().worker();
            let reply = leader.engine().execute(&mut worker, &random_edits(key.clone(), kind, 2, random.random()));
            let position = worker.position();
            drop(worker);

            if let Ok(Reply::Answered { revision, changed: true, .. }) = reply
                && leader.engine().reached(position).await.is_ok()
            {
                clients.edited.lock().unwrap().push((revision, key));
            }
        }
        pass(5).await;
    }
}

async fn count(clients: Arc<Clients>) {
    let mut random = SmallRng::seed_from_u64(0);
    for number in 1.. {
        if clients.is_over() {
            return;
        }
        let Some(leader) = leader(&clients.network, &mut random) else {
            pass(1).await;
            continue;
        };
        let written = write(leader.engine(), "count", &number.to_string()).await;
        drop(leader);
        if written.is_ok() {
            clients.counted.store(number, Ordering::Release); // Release: pairs with the load in `counted`
        }
        if clients.setup != Setup::Plain {
            // No lease covers a key that always has a write in flight.
            pass(random.random_range(0..40)).await;
        }
    }
}

async fn read_count(clients: Arc<Clients>) {
    let mut random = SmallRng::seed_from_u64(1);
    let mut seen = 0;
    while !clients.is_over() {
        // A linearizable read must return the latest value on any member.
        let before = clients.counted().max(seen);
        if let Some(found) = read_anywhere(&clients, "count", &mut random).await {
            seen = found.map_or(0, |count| count.parse().unwrap());
            if seen < before {
                clients.report(format!("the count is {seen} after {before} was acknowledged or read"));
            }
        }
        pass(1).await;
    }
}

async fn fault(group: &mut Group, random: &mut SmallRng) {
    let ids: Vec<u64> = group.running.keys().copied().collect();
    let target = ids[random.random_range(0..ids.len())];

    match random.random_range(0..14) {
        0..3 => {
            // Isolate the member in one or both directions.
            let ways = random.random_range(1..4);
            for other in ids.iter().filter(|other| **other != target) {
                if ways & 1 > 0 {
                    group.network.cut(target, *other);
                }
                if ways & 2 > 0 {
                    group.network.cut(*other, target);
                }
            }
        }
        3 => group.network.set_losses(20),
        4..7 => {
            group.lose_power(target, random.random()).await;
            pass(random.random_range(0..300)).await;
            group.start(target).await;
        }
        7 => {
            group.stop(target).await;
            group.start(target).await;
        }
        8 => {
            // The transfer fails if the target is isolated or is already the leader.
            if let Some(leader) = leader(&group.network, random) {
                let _ = leader.transfer(group.running[&target].cluster.id()).await;
            }
        }
        9 => group.network.heal(),
        10 => group.network.slow_down(target, 10 * ONE_WAY),
        11 => {
            let leader = leader(&group.network, random).map_or(target, |leader| leader.id());
            for other in ids.iter().filter(|other| **other != leader) {
                group.network.cut(leader, *other);
                group.network.cut(*other, leader);
            }
        }
        _ => group.snapshot(target).await,
    }

    pass(random.random_range(50..500)).await;
    if random.random() {
        group.network.heal();
    }
    group.reopen().await;
}

/// Adds a member, and removes a follower. That follower keeps running for a while, and clients can still read from it.
async fn replace_follower(group: &mut Group) {
    group.network.heal();
    let leader = group.working_leader().await;
    let old = *group.running.keys().find(|id| **id != leader).expect("there is a follower");
    group.add(group.disks.keys().last().expect("there are members") + 1).await;

    let old_id = group.running[&old].cluster.id();
    let remove = async || {
        let leader = &group.running[&group.leader().await].cluster;
        let is_listed = leader.members().iter().any(|member| member.id == old_id);
        if leader.id() == old_id {
            leader.transfer_leadership().await;
            return None;
        }
        if is_listed { leader.remove(old_id).await.ok() } else { Some(()) }
    };
    until("a follower to be removed", remove).await;

    pass(400).await;
    group.stop(old).await;
}

/// Runs a cluster through random faults. Fails as soon as a member halts, because the members can then never converge.
async fn run(seed: u64, setup: Setup) -> Result<Tally, String> {
    let mut group = Group::of_three_apart(seed, SHORT_ELECTION, ONE_WAY).await;
    if let Setup::ReadLeases(members) = setup {
        for id in 4..=members {
            group.add(id).await;
        }
    }

    let network = group.network.clone();
    tokio::select! {
        result = run_faults(group, seed, setup) => result,
        halt = first_halt(&network) => Err(format!("a member halted: {halt:?}")),
    }
}

/// Waits until any member halts. It polls, because a member cannot stop while a waiting future refers to it.
async fn first_halt(network: &Network) -> Halt {
    loop {
        if let Some(halt) = network.members().iter().find_map(|member| member.halt()) {
            return halt;
        }
        pass(20).await;
    }
}

async fn run_faults(mut group: Group, seed: u64, setup: Setup) -> Result<Tally, String> {
    let clients = Arc::new(Clients {
        network: group.network.clone(),
        setup,
        leased_reads: AtomicU64::new(0),
        acknowledged: Arc::default(),
        edited: Mutex::default(),
        counted: Arc::default(),
        lease: AtomicU64::new(0),
        is_over: Arc::default(),
        violation: Arc::default(),
    });

    // Stop the clients even if an injected bug makes a member panic.
    let _over = Over(Arc::clone(&clients));
    let mut tasks: Vec<_> =
        (1..=WRITERS).map(|client| tokio::spawn(write_keys(Arc::clone(&clients), client))).collect();
    tasks.push(tokio::spawn(edit_collections(Arc::clone(&clients))));
    tasks.push(tokio::spawn(write_large_values(Arc::clone(&clients))));
    tasks.push(tokio::spawn(renew_leases(Arc::clone(&clients))));
    tasks.push(tokio::spawn(read_leases(Arc::clone(&clients))));
    tasks.push(tokio::spawn(count(Arc::clone(&clients))));
    tasks.push(tokio::spawn(read_count(Arc::clone(&clients))));

    let mut random = SmallRng::seed_from_u64(seed);
    for number in 1..=FAULTS {
        fault(&mut group, &mut random).await;
        if setup != Setup::Plain && number % FAULTS_PER_REPLACEMENT == 0 {
            replace_follower(&mut group).await;
        }
        clients.check_reads()?;
    }

    group.network.heal();
    clients.end();
    for task in tasks {
        task.await.expect("a client must not panic");
    }
    clients.check_reads()?;

    // Check the leader first, because members that have lost a write may never converge.
    let acknowledged = std::mem::take(&mut *clients.acknowledged.lock().unwrap());
    let leader = group.working_leader().await;
    check_writes(&group, leader, &acknowledged)?;

    group.settle().await;
    let result = group.running.keys().try_for_each(|id| check_writes(&group, *id, &acknowledged));
    let result = result.and_then(|()| check_collections(&group, &clients.edited.lock().unwrap()));

    for id in Vec::from_iter(group.running.keys().copied()) {
        group.stop(id).await;
    }
    let leased_reads = clients.leased_reads.load(Ordering::Relaxed); // a count that publishes no data
    result.map(|()| Tally { acknowledged: acknowledged.len(), leased_reads })
}

/// Checks that a member has every acknowledged write at its revision.
fn check_writes(group: &Group, id: u64, acknowledged: &[(Revision, String, String)]) -> Result<(), String> {
    for (revision, key, value) in acknowledged {
        let found = read_at(&group.running[&id].engine, key, *revision);
        if found.as_ref() != Some(value) {
            let found = found.as_deref().map(str::trim_end);
            return Err(format!("{key} was {} at {revision}, and is {found:?} there on member {id}", value.trim_end()));
        }
    }
    Ok(())
}

/// Checks that all members have the same collection at the revision of each acknowledged edit. An edit that removes the last
/// member deletes the key.
fn check_collections(group: &Group, edited: &[(Revision, Key<'static>)]) -> Result<(), String> {
    for (revision, key) in edited {
        let read = Command::GetAt { key: key.clone(), revision: *revision };
        let found: Vec<_> =
            group.running.values().map(|member| member.engine.execute(&mut member.engine.worker(), &read)).collect();

        let has_edit =
            matches!(&found[0], Ok(Reply::Got { entry, .. }) if entry.iter().all(|entry| entry.revision == *revision));
        if !has_edit || found.iter().any(|other| *other != found[0]) {
            return Err(format!("{key:?} was edited at {revision}, and the members have {found:?} there"));
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn acknowledged_writes_survive_random_faults() {
    let _alone = INJECTION_LOCK.read().await;
    let seeds = std::env::var("KVD_CLUSTER_RUNS").map_or(2, |runs| runs.parse().expect("a number of runs"));
    let overlaps_before = overlaps();
    let mut acknowledged = 0;
    for seed in 0..seeds {
        let tally = run(seed, Setup::Plain).await.unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        acknowledged += tally.acknowledged;
    }

    let overlapping = overlaps() - overlaps_before;
    println!("{acknowledged} writes were acknowledged in {seeds} runs, and {overlapping} batches overlapped");
    assert!(acknowledged > 0 && overlapping > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn no_read_under_a_lease_is_stale_during_random_faults() {
    let _alone = INJECTION_LOCK.read().await;
    let seeds = std::env::var("KVD_CLUSTER_RUNS").map_or(2, |runs| runs.parse().expect("a number of runs"));
    let mut leased_reads = 0;
    for seed in 0..seeds {
        let setup = Setup::ReadLeases(if seed % 2 == 0 { 3 } else { 5 });
        let tally = run(seed, setup).await.unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        leased_reads += tally.leased_reads;
    }

    println!("{leased_reads} reads were answered under a lease in {seeds} runs");
    assert!(leased_reads > 0);
}

/// Runs a test that injects a bug, and removes the bug afterwards. The test need not stop its members.
pub(super) fn run_alone(test: impl Future<Output = ()>) {
    let runtime = Builder::new_multi_thread().worker_threads(4).enable_all().build().unwrap();
    let outcome = runtime.block_on(async {
        let _alone = INJECTION_LOCK.write().await;
        let outcome = AssertUnwindSafe(test).catch_unwind().await;
        inject_in_process(None);
        outcome
    });

    // With a bug injected, a member's threads may block forever.
    runtime.shutdown_background();
    if let Err(panic) = outcome {
        resume_unwind(panic);
    }
}

/// Asserts that some run detects the injected bug, because a check finds a wrong value or a member halts. A timeout or a panic is
/// no detection, because a slow machine can cause it too.
#[expect(clippy::print_stdout, reason = "reports which check has detected the bug")]
async fn assert_detected(bug: Fault) {
    inject_in_process(Some(bug));
    for seed in 0..30 {
        // A run that hangs shows no violation, so it is abandoned early. The limit grows, to suit a slow machine.
        let limit = RUN_MAX.min(RUN_LIMIT_STEP * (seed as u32 + 1));
        let run = tokio::time::timeout(limit, AssertUnwindSafe(run(seed, Setup::Plain)).catch_unwind()).await;
        if let Ok(Ok(Err(violation))) = run {
            println!("{bug:?} was detected with seed {seed}: {violation}");
            return;
        }
    }
    panic!("{bug:?} was not detected");
}

#[test]
fn detects_acknowledgement_before_quorum() {
    run_alone(assert_detected(Fault::VisibleBeforeQuorum));
}

#[test]
fn detects_read_without_leadership_confirmation() {
    run_alone(assert_detected(Fault::ReadUnconfirmed));
}

/// The state of a write on a leader that has stepped down without replicating it.
#[derive(Debug, PartialEq)]
struct UncommittedWrite {
    /// The number of commits that the store has beyond its visible revision.
    kept_commits: u64,
    /// The response to the write, or `None` if its client still waits.
    response: Option<Result<(), Error>>,
}

/// Isolates the leader, writes to it, and waits until it has stepped down. Panics if a wait times out.
async fn write_to_isolated_leader(bug: Option<Fault>) -> UncommittedWrite {
    let mut group = Group::of_three(1, LONG_ELECTION).await;
    let leader = group.working_leader().await;
    let member = &group.running[&leader];

    inject_in_process(bug);
    for other in group.running.keys().filter(|other| **other != leader) {
        group.network.cut(leader, *other);
        group.network.cut(*other, leader);
    }

    let mut worker = member.engine.worker();
    member.engine.execute(&mut worker, &Command::Set(Set::new(key("uncommitted"), "1"))).unwrap();

    until("the leader to step down", async || (!member.cluster.is_leader()).then_some(())).await;
    // The leader steps down and discards its writes under one lock, for which this call waits.
    member.cluster.applied();

    UncommittedWrite {
        kept_commits: member.engine.last().0 - member.engine.revision().0,
        response: member.engine.reached(worker.position()).now_or_never(),
    }
}

#[test]
fn detects_uncommitted_writes_that_are_not_discarded() {
    run_alone(async {
        let discarded = UncommittedWrite { kept_commits: 0, response: Some(Err(Error::OutcomeUnknown)) };
        assert_eq!(write_to_isolated_leader(None).await, discarded);

        let kept = UncommittedWrite { kept_commits: 1, response: None };
        assert_eq!(write_to_isolated_leader(Some(Fault::UncommittedKept)).await, kept);
    });
}
