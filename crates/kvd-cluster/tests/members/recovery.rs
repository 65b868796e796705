//! After a fault the group must report the problem, keep serving if it has a quorum, and regain its redundancy by itself. These
//! tests use the default election timeout.

use std::assert_matches;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kvd_cluster::{Cluster, Halt, MemberInfo};
use kvd_engine::{Engine, Member};
use kvd_failpoints::{Fault, inject_in_process};
use kvd_journal::Disk;
use kvd_testkit::disk::{Call, SimDisk};
use kvd_types::{Command, Delete, Error, Key, Set};

use crate::members::faults::{INJECTION_LOCK, run_alone};
use crate::members::group::{Group, config, key, options, read, write};
use crate::members::time::until;

async fn group_of(size: u64) -> Group {
    let mut group = Group::bootstrap(size, SimDisk::new(), Duration::from_secs(1)).await;
    for machine in 2..=size {
        group.add(machine).await;
    }
    group.become_healthy(size).await;
    group
}

impl Group {
    /// Returns the leader, and the other machines.
    async fn roles(&self) -> (u64, Vec<u64>) {
        let leader = self.leader().await;
        (leader, self.running.keys().copied().filter(|machine| *machine != leader).collect())
    }

    /// Retries a write on the current leader until it is acknowledged.
    async fn put(&self, key: &str, value: &str) {
        until("an acknowledged write", async || {
            write(&self.running[&self.leader().await].engine, key, value).await.ok()
        })
        .await;
    }

    async fn become_healthy(&mut self, size: u64) {
        let is_healthy = async || {
            self.reopen().await;
            let health = self.running.values().find_map(|member| member.cluster.health())?;
            (health.alarms.is_empty() && [health.voters, health.current] == [size as u32; 2]).then_some(())
        };
        until("full redundancy", is_healthy).await;
    }

    fn has_alarm(&self, machine: u64, code: &str) -> bool {
        let health = self.running.values().find_map(|member| member.cluster.health());
        let address = crate::members::network::address(machine);
        health.is_some_and(|health| health.alarms.iter().any(|alarm| alarm.address == address && alarm.code == code))
    }

    async fn alarm(&self, machine: u64, code: &str) {
        until(code, async || self.has_alarm(machine, code).then_some(())).await;
    }

    /// Removes a machine's free disk space and writes until its log reports a full disk.
    async fn fill(&self, machine: u64) {
        self.disks[&machine].set_capacity(self.disks[&machine].used());
        let is_full = async || {
            // This write fails if the full disk is the leader's.
            let _ = write(&self.running[&self.leader().await].engine, "filler", &"x".repeat(50_000)).await;
            self.running[&machine].cluster.own_alarm().filter(|alarm| alarm.code == "disk-full")
        };
        until("a full disk", is_full).await;
    }

    /// Makes the running members purge everything that they have written so far from their logs.
    async fn purge(&self) {
        for round in 0..3 {
            for number in 0..25 {
                self.put("purged", &format!("{round} {number}")).await;
            }
            for machine in self.running.keys() {
                self.snapshot(*machine).await;
            }
        }
        self.wait_until_purged(self.leader().await).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_gets_a_snapshot_over_a_slow_link_while_newer_ones_are_taken() {
    let _alone = INJECTION_LOCK.read().await;
    let mut group = group_of(3).await;
    let (leader, followers) = group.roles().await;

    group.stop(followers[0]).await;
    for number in 0..30 {
        group.put(&format!("key {number}"), &"x".repeat(100_000)).await;
    }
    group.purge().await;

    group.network.set_delay(Duration::from_millis(90));
    group.start(followers[0]).await;
    let disk = group.disks[&followers[0]].clone();
    until("a download", async || disk.names().contains(&"received.new".to_owned()).then_some(())).await;

    group.put("during", "the download").await;
    group.snapshot(leader).await;

    group.become_healthy(3).await;
    until("the data", async || read(&group.running[&followers[0]].engine, "during")).await;
    assert_eq!(read(&group.running[&followers[0]].engine, "key 29").unwrap().len(), 100_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_gets_a_snapshot_from_a_leader_that_joined_while_it_was_away() {
    let _alone = INJECTION_LOCK.read().await;
    let mut group = group_of(3).await;
    let (_, followers) = group.roles().await;
    group.stop(followers[0]).await;

    group.add(4).await;
    let newcomer = group.running[&4].cluster.id();
    group.running[&group.leader().await].cluster.transfer(newcomer).await.unwrap();
    until("the transfer", async || (group.leader().await == 4).then_some(())).await;

    group.purge().await;
    group.start(followers[0]).await;
    group.become_healthy(4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_a_full_disk_steps_down_and_resumes_when_space_is_freed() {
    let _alone = INJECTION_LOCK.read().await;
    let mut group = group_of(3).await;
    let full = group.leader().await;

    group.fill(full).await;
    until("another leader", async || (group.leader().await != full).then_some(())).await;
    group.put("meanwhile", &"x".repeat(500_000)).await;
    group.alarm(full, "disk-full").await;

    group.disks[&full].set_capacity(u64::MAX / 2);
    group.become_healthy(3).await;
    until("the missed write", async || read(&group.running[&full].engine, "meanwhile")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_no_follower_can_store_is_refused() {
    let _alone = INJECTION_LOCK.read().await;
    let mut group = group_of(3).await;
    let (_, followers) = group.roles().await;
    group.fill(followers[0]).await;
    group.disks[&followers[1]].set_capacity(group.disks[&followers[1]].used());

    let engine = group.running[&group.leader().await].engine.clone();
    assert_matches!(write(&engine, "large", &"x".repeat(3 << 20)).await, Err(Error::DiskFull { .. }));
    assert_eq!(read(&engine, "large"), None);
    delete(&engine, "filler").await;

    for machine in &followers {
        group.disks[machine].set_capacity(u64::MAX / 2);
    }
    group.become_healthy(3).await;
    group.put("large", &"x".repeat(3 << 20)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_followers_refusal_is_reported_while_the_other_is_low_on_space() {
    let _alone = INJECTION_LOCK.read().await;
    let group = group_of(3).await;
    let (leader, followers) = group.roles().await;
    let leader = &group.running[&leader];
    for (machine, free_bytes) in followers.iter().zip([1 << 20, 5 << 20]) {
        group.disks[machine].set_capacity(group.disks[machine].used() + free_bytes);
    }

    // The followers report their disks in their responses to heartbeats.
    let changed = Instant::now();
    let have_reported = async || {
        let age = changed.elapsed();
        let is_recent = |member: &MemberInfo| member.is_leader || member.last_contact.is_some_and(|last| last < age);
        leader.cluster.members().iter().all(is_recent).then_some(())
    };
    until("the followers' reports", have_reported).await;

    assert_matches!(write(&leader.engine, "large", &"x".repeat(3 << 20)).await, Err(Error::DiskFull { .. }));
    group.put("small", "1").await;

    let nearly_full = group.running[&followers[0]].cluster.id();
    let is_reported = async || {
        let health = leader.cluster.health()?;
        let causes = Vec::from_iter(health.refusals.iter().map(|refusal| (refusal.member, &*refusal.code)));
        (health.alarms.is_empty() && causes == [(nearly_full, "disk")]).then_some(())
    };
    until("a refusal that outlasts the alarm", is_reported).await;
}

async fn delete(engine: &Engine, name: &str) {
    let position = {
        let mut worker = engine.worker();
        engine.execute(&mut worker, &Command::Delete(Delete::new(key(name)))).unwrap();
        worker.position()
    };
    engine.reached(position).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_in_flight_commit_when_the_followers_fill() {
    let _alone = INJECTION_LOCK.read().await;
    for (size, value_bytes) in [(3, 2_000), (3, 300_000), (5, 20_000)] {
        let mut group = group_of(size).await;
        group.put("old", "1").await;
        group.network.set_delay(Duration::from_millis(10));
        let (leader, followers) = group.roles().await;
        // The remaining followers are one too few for a quorum.
        let full = &followers[size as usize / 2 - 1..];

        let engine = group.running[&leader].engine.clone();
        let value = "x".repeat(value_bytes);
        let write_until_refused = async |writer: usize| {
            for round in 0.. {
                if (writer, round) == (0, 3) {
                    for machine in full {
                        group.disks[machine].set_capacity(group.disks[machine].used());
                    }
                }
                if let Err(error) = write(&engine, &format!("key{writer}"), &value).await {
                    return assert_matches!(error, Error::DiskFull { .. });
                }
            }
        };
        join_all((0..16).map(write_until_refused)).await;

        delete(&engine, "old").await;

        // The refusal ends if a follower regains space by purging its log, so the store must keep growing.
        let mut added = 0;
        let is_reported = async || {
            added += 1;
            let written = write(&engine, &format!("added{added}"), &value).await;
            assert_matches!(written, Ok(_) | Err(Error::DiskFull { .. }));
            let refusals = group.running[&leader].cluster.health()?.refusals;
            refusals.iter().any(|refusal| refusal.code == "disk").then_some(())
        };
        until("the report of the refusal", is_reported).await;

        for machine in full {
            group.disks[machine].set_capacity(u64::MAX / 2);
        }
        group.become_healthy(size).await;
        group.put("afterwards", &value).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_keeps_its_alarm_while_a_large_entry_does_not_fit() {
    let _alone = INJECTION_LOCK.read().await;
    let group = group_of(3).await;
    let (leader, followers) = group.roles().await;
    let follower = followers[0];
    let disk = &group.disks[&follower];
    disk.set_capacity(disk.used() + (1 << 20));
    group.put("large", &"x".repeat(3 << 20)).await;
    group.alarm(follower, "disk-full").await;

    // Without further attempts to append the entry, the journal no longer counts as full.
    // The leader's request for space also raises the alarm briefly, so the first cut can precede the entry.
    // The cut itself can raise another alarm.
    let has_no_alarm = async || {
        let alarm = group.running[&follower].cluster.own_alarm();
        alarm.is_none_or(|alarm| alarm.code != "disk-full").then_some(())
    };
    let outlasts_cut = async || {
        group.network.heal();
        group.alarm(follower, "disk-full").await;
        group.network.cut(leader, follower);
        tokio::time::timeout(Duration::from_secs(1), until("the end of the alarm", has_no_alarm)).await.err()
    };
    until("an alarm that lasts while the entry does not fit", outlasts_cut).await;

    disk.set_capacity(u64::MAX / 2);
    until("the end of the alarm", has_no_alarm).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_disk_has_failed_is_replaced() {
    let _alone = INJECTION_LOCK.read().await;
    let group = group_of(3).await;
    let failed = group.leader().await;

    group.disks[&failed].fail(Call::Sync, 0, std::io::ErrorKind::Other);
    group.put("fails", "1").await;
    group.alarm(failed, "log-failed").await;
    group.put("afterwards", "1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_connected_members_of_five_elect_a_leader_although_one_still_hears_the_old_one() {
    let _alone = INJECTION_LOCK.read().await;
    let mut group = group_of(5).await;
    let (old, followers) = group.roles().await;

    group.stop(followers[0]).await;
    for cut_off in &followers[1..3] {
        group.network.cut(old, *cut_off);
        group.network.cut(*cut_off, old);
    }

    until("another leader", async || (group.leader().await != old).then_some(())).await;
    group.put("afterwards", "1").await;
}

/// Stops the leader of five members while it removes itself and a follower. Returns the group, and the only remaining member with
/// the joint configuration. Returns `None` if the leader has lost its lease before it could start the change, as it can on a busy
/// machine.
async fn interrupt_removal() -> Option<(Group, Arc<Cluster>)> {
    let mut group = group_of(5).await;
    let (leader, followers) = group.roles().await;

    // Two of the three remaining members miss the joint configuration, so the change cannot commit. They are too few for a quorum
    // of the old members, so the next leader has that configuration.
    for follower in &followers[..2] {
        group.network.cut(leader, *follower);
    }
    let cluster = group.running[&leader].cluster.clone();
    let keeper = group.running[&followers[2]].cluster.clone();
    let leaver = group.running[&followers[3]].cluster.clone();
    let removed = [cluster.id(), leaver.id()].into();
    let removal = tokio::spawn(async move { cluster.remove_voters(removed).await });
    let has_started = || keeper.is_joint() && leaver.is_joint();
    until("the joint configuration", async || (has_started() || removal.is_finished()).then_some(())).await;

    let has_started = has_started();
    removal.abort();
    group.stop(leader).await;
    has_started.then_some((group, keeper))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_leader_completes_an_interrupted_membership_change() {
    let _alone = INJECTION_LOCK.read().await;
    let (mut group, keeper) = until("an interrupted removal", interrupt_removal).await;

    until("three members", async || (keeper.members().len() == 3 && !keeper.is_joint()).then_some(())).await;
    group.put("afterwards", "1").await;
    group.become_healthy(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_is_not_replaced_because_its_address_reaches_another_voter() {
    let _alone = INJECTION_LOCK.read().await;
    let mut group = group_of(3).await;
    let (_, followers) = group.roles().await;

    group.stop(followers[0]).await;
    group.network.misdirect(followers[0], followers[1]);
    let leader = group.running[&group.leader().await].cluster.clone();
    let is_long_silent =
        |member: &MemberInfo| member.last_contact.is_some_and(|elapsed| elapsed > Duration::from_secs(2));
    until("several supervisor cycles", async || leader.members().iter().any(is_long_silent).then_some(())).await;

    group.start(followers[0]).await;
    group.become_healthy(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_data_differs_raises_an_alarm() {
    let _alone = INJECTION_LOCK.read().await;
    let mut group = group_of(3).await;
    let (leader, followers) = group.roles().await;
    group.put("key", "right").await;
    group.settle().await;
    group.snapshot(followers[0]).await;
    group.stop(followers[0]).await;

    // The follower restarts with a snapshot that has another value at the same revision, which no later entry reveals.
    let disk: Arc<dyn Disk> = Arc::new(group.disks[&followers[0]].clone());
    let open = async || Engine::recover_member(config(), Arc::clone(&disk), options(99), 1_000, 1, &|_| {}).ok();
    let Member { applied, shared, writer, .. } = until("the directory", open).await;
    let forged = Engine::open(config());
    for revision in 1..=shared.revision.0 {
        let set = Set::new(Key::new(&b"key"[..]).unwrap(), format!("wrong {revision}"));
        forged.execute(&mut forged.worker(), &Command::Set(set)).unwrap();
    }
    forged.copy_to(&mut forged.worker(), &writer.snapshots(), applied, shared).unwrap();
    writer.close(1_000).unwrap();

    group.start(followers[0]).await;
    // A new leader soon writes a checkpoint.
    let next = group.running[&followers[1]].cluster.id();
    group.running[&group.leader().await].cluster.transfer(next).await.unwrap();
    group.alarm(followers[0], "diverged").await;
    assert!(!group.has_alarm(leader, "diverged") && !group.has_alarm(followers[1], "diverged"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_does_not_replace_committed_entries_that_the_cluster_has_lost() {
    let _alone = INJECTION_LOCK.read().await;
    let mut group = group_of(3).await;
    let (first, followers) = group.roles().await;

    // An append that is still in flight when the follower restarts would deliver the entries that must be lost.
    group.network.cut(first, followers[1]);
    group.stop(followers[1]).await;
    let copy = group.disks[&followers[0]].copy();
    for number in 0..20 {
        group.put(&format!("lost {number}"), "1").await;
    }

    group.stop(followers[0]).await;
    group.stop(first).await;
    group.disks.insert(followers[0], copy);
    group.start(followers[0]).await;
    group.start(followers[1]).await;
    group.purge().await;
    group.network.heal();

    for _restart in 0..2 {
        group.start(first).await;
        let halt = until("a halt", async || group.running[&first].cluster.halt()).await;
        assert!(matches!(halt, Halt::Diverged(_)), "{halt}");
        group.alarm(first, "diverged").await;
        assert_eq!(group.reopen().await, 0);
        group.stop(first).await;
    }
}

/// Creates two leaders in the same term: `first` is elected by the real follower, and `second` by an older copy of that
/// follower. Both write the same number of keys, so their entries have the same IDs and revisions. Returns with `first`
/// stopped.
async fn two_leaders_of_one_term() -> (Group, u64) {
    loop {
        let mut group = group_of(3).await;
        let (second, followers) = group.roles().await;
        group.settle().await;
        let mut copies = [&followers[0], &followers[1]].map(|machine| Some(group.disks[machine].copy()));

        group.stop(second).await;
        group.put("key", "first").await;
        let first = group.leader().await;
        let term = group.running[&first].cluster.term();
        let at = usize::from(first == followers[0]);

        group.stop(followers[at]).await;
        group.stop(first).await;
        group.disks.insert(followers[at], copies[at].take().unwrap());
        group.start(second).await;
        group.start(followers[at]).await;
        group.put("key", "second").await;

        // A split vote can elect `second` in a later term, in which case the setup is retried.
        if group.running[&second].cluster.term() == term {
            return (group, first);
        }
        group.stop(second).await;
        group.stop(followers[at]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_halts_if_its_entries_are_from_another_leader_of_the_same_term() {
    let _alone = INJECTION_LOCK.read().await;
    for moves_on in [false, true] {
        let (mut group, first) = two_leaders_of_one_term().await;
        if moves_on {
            let leader = group.leader().await;
            assert!(group.running[&leader].cluster.transfer_leadership().await);
            until("the transfer", async || (group.leader().await != leader).then_some(())).await;
        }

        group.start(first).await;
        until("a halt", async || group.running[&first].cluster.halt()).await;
        group.alarm(first, "diverged").await;

        group.stop(first).await;
        group.put("afterwards", "1").await;
        assert!(group.running.values().all(|member| member.cluster.halt().is_none()));
    }
}

#[test]
fn the_leader_removes_the_old_id_of_a_wiped_voter() {
    run_alone(async {
        let mut group = group_of(3).await;
        let (_, followers) = group.roles().await;
        let wiped = followers[0];

        // Earlier releases have left such a membership.
        inject_in_process(Some(Fault::OldVoterStays));
        group.stop(wiped).await;
        group.add(wiped).await;
        let voters = || group.running.values().find_map(|member| member.cluster.health()).map(|health| health.voters);
        until("two voters at one address", async || voters().filter(|voters| *voters == 4)).await;

        inject_in_process(None);
        group.become_healthy(3).await;
    });
}
