//! For each rule of the read leases, a situation in which a member reads stale data if a bug breaks that rule. `leases::promises`
//! tests the restart and rule 6, and `faults` tests leases under random faults.

use std::time::{Duration, Instant};

use kvd_cluster::{Cluster, Kind};
use kvd_failpoints::{Fault, inject_in_process};
use kvd_types::{Database, Set, Ttl};

use crate::members::faults::{INJECTION_LOCK, run_alone};
use crate::members::group::{Group, LONG_ELECTION, commit, key, read, write};
use crate::members::time::{pass, until};

/// An election timeout with which the next leader is elected while the leases of the previous one last.
const HASTY_ELECTION: Duration = Duration::from_millis(90);

/// How long a situation is repeated until it shows a bug. Each needs a window of about 100 ms, which a busy machine can miss.
const SEARCH_MAX: Duration = Duration::from_secs(90);

const ONE_WAY: Duration = Duration::from_millis(30);

/// Reads a key under the member's lease. Returns `None` if no lease covers the key.
pub(super) fn read_leased(member: &Cluster, name: &str) -> Option<Option<String>> {
    let lease = member.reads().lease()?;
    let is_covered = lease.covers(&mut member.engine().worker(), Database::ZERO, name.as_bytes());
    is_covered.then(|| read(member.engine(), name))
}

/// Three members, in which the key `k` has the value `old`.
struct Trio {
    group: Group,
    leader: u64,
    follower: u64,
    other: u64,
}

impl Trio {
    async fn start(election_timeout: Duration) -> Trio {
        let mut group = Group::of_three(1, LONG_ELECTION).await;
        write(&group.running[&group.leader().await].engine, "k", "old").await.unwrap();
        if election_timeout != LONG_ELECTION {
            group.restart_with(election_timeout).await;
        }

        let leader = group.working_leader().await;
        let followers: Vec<u64> = group.running.keys().copied().filter(|id| *id != leader).collect();
        Trio { group, leader, follower: followers[0], other: followers[1] }
    }

    fn member(&self, id: u64) -> &Cluster {
        &self.group.running[&id].cluster
    }

    async fn wait_for_lease(&self, id: u64) {
        until("a lease", async || read_leased(self.member(id), "k")).await;
    }

    async fn write_new(&self) {
        write(self.member(self.leader).engine(), "k", "new").await.unwrap();
    }

    /// Returns whether a member reads the old value under its lease within the next half second.
    async fn reads_old(&self, id: u64) -> bool {
        for _ in 0..100 {
            if read_leased(self.member(id), "k").flatten().is_some_and(|value| value == "old") {
                return true;
            }
            pass(5).await;
        }
        false
    }

    async fn stop(mut self) {
        self.group.network.heal();
        for id in [1, 2, 3] {
            self.group.stop(id).await;
        }
    }
}

/// Checks that `is_stale` finds no stale read, and then that it finds one with the injected bug.
fn assert_needed(bug: Fault, election_timeout: Duration, is_stale: impl AsyncFn(&Trio) -> bool) {
    let attempt = async || {
        let trio = Trio::start(election_timeout).await;
        let is_stale = is_stale(&trio).await;
        trio.stop().await;
        is_stale
    };

    run_alone(async {
        assert!(!attempt().await, "a read was stale");

        inject_in_process(Some(bug));
        let start = Instant::now();
        while !attempt().await {
            assert!(start.elapsed() < SEARCH_MAX, "{bug:?} was not detected");
        }
    });
}

async fn isolate_holder(trio: &Trio) -> bool {
    trio.group.network.isolate(trio.follower);
    trio.write_new().await;
    trio.reads_old(trio.follower).await
}

#[test]
fn detects_a_lease_that_counts_from_its_arrival() {
    assert_needed(Fault::LeaseCountsFromArrival, LONG_ELECTION, async |trio| {
        trio.group.network.delay_responses(Kind::Lease, Duration::from_millis(200));
        trio.wait_for_lease(trio.follower).await;
        isolate_holder(trio).await
    });
}

#[test]
fn detects_a_grant_that_names_the_visible_entry() {
    assert_needed(Fault::GrantNamesVisibleIndex, LONG_ELECTION, async |trio| {
        // The entry waits for an isolated holder. Meanwhile the follower, which has stored it without a mark, gets a lease.
        trio.wait_for_lease(trio.other).await;
        trio.group.network.isolate(trio.other);
        let start_reading = async {
            pass(60).await;
            read_leased(trio.member(trio.follower), "k");
            trio.group.network.block(trio.leader, trio.follower, Kind::Log);
            trio.group.network.block(trio.leader, trio.follower, Kind::Heartbeat);
        };

        tokio::join!(trio.write_new(), start_reading);
        trio.reads_old(trio.follower).await
    });
}

#[test]
fn detects_a_write_that_ignores_the_holders() {
    assert_needed(Fault::HoldersIgnored, LONG_ELECTION, async |trio| {
        trio.wait_for_lease(trio.follower).await;
        isolate_holder(trio).await
    });
}

#[test]
fn detects_a_read_that_ignores_the_marks() {
    assert_needed(Fault::MarksIgnored, LONG_ELECTION, async |trio| {
        trio.group.network.slow_down(trio.follower, ONE_WAY);
        trio.wait_for_lease(trio.follower).await;
        trio.write_new().await;
        trio.reads_old(trio.follower).await
    });
}

#[test]
fn detects_a_read_of_a_key_that_has_expired_on_the_leader() {
    assert_needed(Fault::TimeLimitIgnored, LONG_ELECTION, async |trio| {
        let leader = trio.member(trio.leader);
        trio.group.network.slow_down(trio.follower, ONE_WAY);
        trio.wait_for_lease(trio.follower).await;

        leader.advance_clock();
        commit(leader.engine(), Set { ttl: Ttl::Ms(400), ..Set::new(key("k"), "old") }).await.unwrap();
        until("the key to expire", async || read(leader.engine(), "k").is_none().then_some(())).await;
        trio.reads_old(trio.follower).await
    });
}

/// Isolates the leader while only one follower backs its lease, so that either that follower or the other one leads next.
async fn replace_leader(trio: &Trio) -> bool {
    trio.group.network.block(trio.leader, trio.other, Kind::Lease);
    trio.wait_for_lease(trio.leader).await;
    trio.group.network.isolate(trio.leader);

    let write_elsewhere = async || {
        let next = [trio.follower, trio.other].into_iter().find(|id| trio.member(*id).is_leader())?;
        write(trio.member(next).engine(), "k", "new").await.ok()
    };
    until("a write of the next leader", write_elsewhere).await;
    trio.reads_old(trio.leader).await
}

#[test]
fn detects_a_follower_that_ignores_its_promise() {
    assert_needed(Fault::FollowerIgnoresPromise, HASTY_ELECTION, replace_leader);
}

#[test]
fn detects_a_new_leader_that_ignores_its_promise() {
    assert_needed(Fault::NewLeaderIgnoresPromise, HASTY_ELECTION, replace_leader);
}

#[test]
fn detects_a_new_leader_that_applies_an_earlier_entry_during_its_promise() {
    assert_needed(Fault::NewLeaderIgnoresPromise, HASTY_ELECTION, async |trio| {
        let network = &trio.group.network;
        network.block(trio.leader, trio.other, Kind::Lease);
        trio.wait_for_lease(trio.leader).await;

        // Only the follower stores the write, and the leader never learns of that.
        network.block(trio.leader, trio.other, Kind::Log);
        network.cut(trio.follower, trio.leader);
        network.cut(trio.other, trio.leader);
        let elect_follower = async {
            pass(20).await;
            network.isolate(trio.leader);
            for _ in 0..100 {
                if read(trio.member(trio.follower).engine(), "k").is_some_and(|value| value == "new") {
                    return trio.reads_old(trio.leader).await;
                }
                pass(5).await;
            }
            false
        };

        let (_, is_stale) = tokio::join!(write(trio.member(trio.leader).engine(), "k", "new"), elect_follower);
        is_stale
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_that_stops_responding_delays_one_write_and_gets_a_lease_again() {
    let _alone = INJECTION_LOCK.read().await;
    let trio = Trio::start(LONG_ELECTION).await;
    let leader = trio.member(trio.leader);
    let waited = || leader.lease_waits().into_iter().map(|(_, waited)| waited).sum::<Duration>();

    trio.wait_for_lease(trio.follower).await;
    trio.group.network.isolate(trio.follower);
    trio.write_new().await;
    let first = waited();
    trio.write_new().await;
    assert_eq!(waited(), first);

    trio.group.network.heal();
    let value = until("another lease", async || read_leased(trio.member(trio.follower), "k")).await;
    assert_eq!(value.as_deref(), Some("new"));
    trio.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_member_holds_a_lease_during_a_pause() {
    let _alone = INJECTION_LOCK.read().await;
    let trio = Trio::start(LONG_ELECTION).await;
    for id in [1, 2, 3] {
        trio.wait_for_lease(id).await;
    }

    let pause = trio.member(trio.leader).pause_leases().await;
    assert_eq!([1, 2, 3].map(|id| read_leased(trio.member(id), "k")), [None, None, None]);
    assert!(!trio.reads_old(trio.follower).await);

    drop(pause);
    trio.wait_for_lease(trio.follower).await;
    trio.stop().await;
}
