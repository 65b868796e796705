//! In-process cluster tests that run the real engine, log and openraft on simulated disks and a simulated network.

mod faults;
mod group;
mod leases;
mod network;
mod overlap;
mod recovery;
mod time;
mod versions;

use kvd_testkit::disk::SimDisk;
use kvd_types::Revision;

use crate::members::group::{Group, LONG_ELECTION, read, read_at, write};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standalone_store_keeps_its_data_when_converted_to_a_cluster() {
    let _alone = faults::INJECTION_LOCK.read().await;
    let disk = SimDisk::new();
    {
        let options = group::options(0);
        let shared = std::sync::Arc::new(disk.clone());
        let (engine, _) = kvd_engine::Engine::recover(group::config(), shared, options, 0, 1, &|_| {}).unwrap();
        let mut worker = engine.worker();
        let key = kvd_types::Key::new(&b"before"[..]).unwrap();
        engine.execute(&mut worker, &kvd_types::Command::Set(kvd_types::Set::new(key, "1"))).unwrap();
        drop(worker);
        engine.close();
        engine.finish(0).unwrap();
    }

    let mut group = Group::bootstrap(1, disk, LONG_ELECTION).await;
    let leader = group.leader().await;
    assert_eq!(read(&group.running[&leader].engine, "before").as_deref(), Some("1"));
    assert_eq!(write(&group.running[&leader].engine, "after", "2").await, Ok(Revision(2)));

    for id in [2, 3] {
        group.add(id).await;
    }
    let leader = group.leader().await;
    let revision = write(&group.running[&leader].engine, "after", "3").await.unwrap();

    group.settle().await;
    for member in group.running.values() {
        assert_eq!(read(&member.engine, "before").as_deref(), Some("1"));
        assert_eq!(read_at(&member.engine, "after", revision).as_deref(), Some("3"));
    }

    for id in [1, 2, 3] {
        group.stop(id).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_far_behind_gets_a_snapshot() {
    let _alone = faults::INJECTION_LOCK.read().await;
    let mut group = Group::of_three(2, LONG_ELECTION).await;
    let leader = group.leader().await;
    let behind = [1, 2, 3].into_iter().find(|id| *id != leader).unwrap();

    group.stop(behind).await;
    write(&group.running[&leader].engine, "key@1", "by snapshot").await.unwrap();
    for round in 0..3 {
        for number in 0..40 {
            write(&group.running[&leader].engine, "key", &format!("{round} {number}")).await.unwrap();
        }
        group.snapshot(leader).await;
    }
    group.wait_until_purged(leader).await;
    write(&group.running[&leader].engine, "key@15", "by log").await.unwrap();
    let revision = write(&group.running[&leader].engine, "key", "newest").await.unwrap();

    group.start(behind).await;
    assert!(read(&group.running[&behind].engine, "key").is_none());
    time::until("another member's snapshot", async || (group.reopen().await > 0).then_some(())).await;

    group.settle().await;
    for (name, value) in [("key", "newest"), ("key@1", "by snapshot"), ("key@15", "by log")] {
        assert_eq!(read_at(&group.running[&behind].engine, name, revision).as_deref(), Some(value));
    }
}
