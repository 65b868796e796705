//! The workloads that run during faults, and the checks of their results.
//!
//! | Module | Workload | Invariant |
//! |---|---|---|
//! | `writes` | batches of unique keys | every member has all acknowledged writes and no rejected ones |
//! | `registers` | sets and gets of a few keys | linearizability |
//! | `conditions` | conditional REST sets and deletes | linearizability |
//! | `watches` | a watch of those keys | each commit is delivered once, in partition order |
//! | `transactions` | multi-key reads and writes | strict serializability |
//! | `expiry` | keys with a TTL | keys expire on time and do not reappear |
//! | `locks` | `SET NX PX` locks | no lock is granted twice within its TTL |
//! | `scripts` | a counter and a lock in Lua | mutual exclusion, and no lost or repeated increments |
//! | `functions` | FUNCTION LOAD REPLACE and FCALL | a call never runs a library that has been replaced |
//! | `jobs` | a job queue with LPUSH, LMOVE and BLMOVE | no acknowledged push or move is lost or repeated |
//! | `hot_key` | INCR and GET of one key by many clients | linearizability |
//! | `renewals` | short TTLs that are renewed just before they end | keys do not expire early and do not reappear |
//! | `large_values` | sets and gets of up to 3 MB | linearizability, and intact values |
//! | `read_mostly` | gets of rarely written keys at every member, unless reads are `linearizable` | linearizability |
//! | `across` | cross-partition requests | atomicity and strict serializability |
//!
//! `writes` spreads its keys over all partitions, and `across` and `functions` over the active ones. Every other client
//! stays in one active partition, which has its own history. A store without partitions counts as partition 0.
//! `batching` runs `hot_key`, `renewals` and `large_values`. They and `read_mostly` use only the first active partition.

pub(crate) mod across;
pub(crate) mod batching;
pub(crate) mod conditions;
mod counts;
pub(crate) mod expiry;
pub(crate) mod functions;
mod hot_key;
pub(crate) mod jobs;
mod large_values;
pub(crate) mod locks;
pub(crate) mod read_mostly;
pub(crate) mod registers;
mod renewals;
pub(crate) mod scripts;
pub(crate) mod transactions;
pub(crate) mod watches;
pub(crate) mod writes;

use std::fmt::Debug;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use kvd_client::Client;
use kvd_client::blocking;
use kvd_testkit::history::LogicalClock;
use kvd_types::Partitions;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt, SeedableRng as _};

use crate::systems::System;
use crate::time::pass;

/// The state that all clients of a round share.
pub(crate) struct RoundContext {
    pub(crate) system: System,
    pub(crate) addresses: Vec<Ipv4Addr>,
    /// The prefix of all keys in the round.
    pub(crate) prefix: String,
    pub(crate) partitions: Option<Partitions>,
    /// For each partition, a key suffix that maps to that partition.
    tags: Vec<String>,
    /// The partitions in which every kind of client runs, in random order.
    pub(crate) active: Vec<usize>,
    /// The longest time that a write has waited for its response.
    pub(crate) slowest: Mutex<Duration>,
    pub(crate) clock: LogicalClock,
    pub(crate) is_over: AtomicBool,
    /// The time of the last acknowledged write, and the longest gap between acknowledged writes.
    pub(crate) newest: Mutex<(Instant, Duration)>,
    /// The number of failed requests, and the first error.
    pub(crate) failures: Mutex<(u64, Option<String>)>,
}

/// The delay between the requests of a rate-limited client.
const PAUSE: Duration = Duration::from_millis(3);

/// The maximum time that a write may wait for its response.
pub(crate) const RESPONSE_MAX: Duration = Duration::from_secs(30);

/// The clients' timeout. It exceeds [`RESPONSE_MAX`], so a write that times out fails the round.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(35);

/// The resolution of the cluster's clock.
pub(crate) const CLOCK_TICK: Duration = Duration::from_millis(10);

/// The maximum number of partitions in which all workloads run. It limits the number of threads, because each such
/// partition has about 30 client threads.
const ACTIVE_MAX: usize = 4;

/// Returns, for each partition, a suffix that puts a key into that partition.
pub(crate) fn tags(partitions: Option<Partitions>) -> Vec<String> {
    partitions.map_or(vec![String::new()], |partitions| {
        let tags = || (0..u32::MAX).map(|number| format!("{{{number}}}"));
        let tag = |partition| tags().find(|tag| partitions.of(tag.as_bytes()) == partition);
        (0..partitions.count()).map(|partition| tag(partition).expect("numbers reach every slot")).collect()
    })
}

impl RoundContext {
    pub(crate) fn new(
        system: System,
        partitions: Option<Partitions>,
        addresses: Vec<Ipv4Addr>,
        seed: u64,
    ) -> RoundContext {
        let tags = tags(partitions);
        let mut active = Vec::from_iter(0..tags.len());
        active.shuffle(&mut SmallRng::seed_from_u64(seed));
        active.truncate(ACTIVE_MAX);

        RoundContext {
            system,
            addresses,
            prefix: format!("{seed}/"),
            partitions,
            tags,
            active,
            slowest: Mutex::default(),
            clock: LogicalClock::new(),
            is_over: AtomicBool::new(false),
            newest: Mutex::new((Instant::now(), Duration::ZERO)),
            failures: Mutex::default(),
        }
    }

    /// Returns the range of partition numbers.
    pub(crate) fn all(&self) -> Range<usize> {
        0..self.tags.len()
    }

    /// Returns a key for this round that maps to `partition`.
    pub(crate) fn key(&self, partition: usize, name: &str) -> String {
        format!("{}{name}{}", self.prefix, self.tags[partition])
    }

    pub(crate) fn tag(&self, partition: usize) -> &str {
        &self.tags[partition]
    }

    /// Sends one write, and records how long its response took.
    pub(crate) fn timed<T>(&self, write: impl FnOnce() -> T) -> T {
        let sent = Instant::now();
        let response = write();
        let mut slowest = self.slowest.lock().unwrap_or_else(PoisonError::into_inner);
        *slowest = sent.elapsed().max(*slowest);
        response
    }

    pub(crate) fn partition_of(&self, key: &str) -> usize {
        self.partitions.map_or(0, |partitions| partitions.of(key.as_bytes()).into())
    }

    pub(crate) fn note_failure(&self, why: &dyn Debug) {
        let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        failures.0 += 1;
        failures.1.get_or_insert_with(|| format!("{why:?}"));
    }

    pub(crate) fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Relaxed) // Relaxed ordering is sufficient, because the stop flag guards no other data.
    }

    /// Records that a write was acknowledged.
    pub(crate) fn note_answer(&self) {
        let mut newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        let (last_acknowledged, longest) = *newest;
        *newest = (Instant::now(), longest.max(last_acknowledged.elapsed()));
    }

    pub(crate) fn any(&self, random: &mut SmallRng) -> Ipv4Addr {
        self.addresses[random.random_range(0..self.addresses.len())]
    }

    /// Returns a REST client for these members.
    pub(crate) fn rest(&self, addresses: &[Ipv4Addr]) -> blocking::Client {
        let (first, others) = addresses.split_first().expect("there are members");
        let url = |address: &Ipv4Addr| format!("http://{address}:7480");
        let builder = Client::builder(&url(first)).connect_timeout(Duration::from_millis(500)).request_timeout(TIMEOUT);
        let builder = others.iter().fold(builder, |builder, address| builder.or(&url(address)));
        blocking::Client::new(builder.build().expect("the URLs are valid")).expect("a runtime can be created")
    }

    /// Pauses between requests to keep the history small enough to check quickly. The pause grows with the number of
    /// active partitions, because each adds clients.
    pub(crate) fn pause(&self) {
        pass(PAUSE * self.active.len() as u32);
    }
}

pub(crate) type Threads<'scope, T> = Vec<ScopedJoinHandle<'scope, T>>;

/// Waits for the clients, and returns their results.
pub(crate) fn join<T>(clients: Threads<'_, T>) -> Vec<T> {
    clients.into_iter().map(|client| client.join().expect("it does not panic")).collect()
}

/// Combines a client ID and a sequence number into a unique value.
pub(crate) fn unique(client: u32, count: u64) -> u64 {
    u64::from(client) << 32 | count
}
