//! Simulates power cuts and process kills at every disk call of random workloads, including during recovery.
//!
//! Any subset of unsynced data may survive, and some disks fill up or fail. An oracle checks the recovered state.
//! `KVD_CRASH_IMAGES` sets the number of crash images and `KVD_CRASH_SEED` the first seed. A failure prints the seed
//! that reproduces it.

use std::io::ErrorKind;

use kvd_journal::{Error, Policy};
use kvd_testkit::crash::workload;
use kvd_testkit::disk::{Call, SimDisk};
use kvd_testkit::durability::Oracle;
use kvd_testkit::scaled;
use kvd_testkit::sweep::sweep;
use kvd_types::Effect;

use crate::run::Workload;
use crate::support::{Store, options, put, recover};

/// Appends and fsyncs a commit, and reports it to the oracle as acknowledged.
fn commit(store: &mut Store, oracle: &mut Oracle, effect: Effect<'static>) -> Result<(), Error> {
    let effects = [effect];
    let reserved = store.reserve(&effects)?.expect("the disk is large");
    let batch = store.assign_revision(reserved, &effects);
    oracle.tried(store.last, effects.to_vec());

    store.writer.append(vec![batch], 0)?;
    store.writer.sync()?;
    oracle.acknowledged(store.writer.durable());
    Ok(())
}

/// Kills the process at each disk call of a segment rotation, then cuts the power at each call of the next start. That
/// start must not rely on data that is visible but not durable. Returns the number of images checked, or the first
/// violation.
pub(crate) fn kill_then_cut() -> Result<u64, String> {
    let rotate = |disk: &SimDisk, oracle: &mut Oracle| -> Result<(), Error> {
        let mut store = Store::open(disk, options(Policy::Always))?;
        oracle.recovered(store.report.last, &store.replica.state).expect("the first start finds nothing");
        oracle.resumed(store.last).expect("no revision has been assigned");
        while !store.writer.ensure_space(|| 0)? {
            let key = format!("key{}", store.last);
            commit(&mut store, oracle, put(&key, vec![7; 1000]))?;
        }
        Ok(())
    };

    let mut images = 0;
    for kill in 0.. {
        let disk = SimDisk::new();
        let mut oracle = Oracle::default();
        disk.cut_power_after(kill);
        if rotate(&disk, &mut oracle).is_ok() {
            break;
        }

        // The state that the next start sees, and may make durable before the power cut.
        let (seen, replica) = recover(&disk.fork(), options(Policy::Always)).map_err(|error| error.to_string())?;
        oracle.recovered(seen.report().last, &replica.state)?;

        for cut in 0.. {
            let fork = disk.fork();
            fork.cut_power_after(cut);
            let started = Store::open(&fork, options(Policy::Always)).is_ok();
            for seed in 0..32 {
                let describe = |reason: String| format!("killed at {kill}, cut at {cut}, seed {seed}: {reason}");
                let image = fork.after_power_cut(seed);
                let (replayed, replica) =
                    recover(&image, options(Policy::Always)).map_err(|error| describe(error.to_string()))?;
                oracle.clone().recovered(replayed.report().last, &replica.state).map_err(describe)?;
                images += 1;
            }

            if started {
                break;
            }
        }
    }

    Ok(images)
}

/// Cuts the power at each disk call while snapshots are taken and old files are purged. Returns the number of images
/// checked, or the first violation.
pub(crate) fn purge_then_cut() -> Result<u64, String> {
    let purge = |disk: &SimDisk, oracle: &mut Oracle| -> Result<(), Error> {
        let mut store = Store::open(disk, options(Policy::Always))?;
        for round in 0..3 {
            for key in 0..5 {
                commit(&mut store, oracle, put(&format!("key{key}"), vec![round; 1000]))?;
            }
            store.snapshot()?;
            commit(&mut store, oracle, put("between", ""))?;
            store.snapshot()?;
            store.writer.snapshots().purge()?;
        }
        Ok(())
    };

    let mut images = 0;
    for cut in 0.. {
        let disk = SimDisk::new();
        let mut oracle = Oracle::default();
        disk.cut_power_after(cut);
        let finished = purge(&disk, &mut oracle).is_ok();

        for seed in 0..32 {
            let describe = |reason: String| format!("cut at {cut}, seed {seed}: {reason}");
            let image = disk.after_power_cut(seed);
            let (replayed, replica) =
                recover(&image, options(Policy::Always)).map_err(|error| describe(error.to_string()))?;
            oracle.clone().recovered(replayed.report().last, &replica.state).map_err(describe)?;
            images += 1;
        }

        if finished {
            return Ok(images);
        }
    }
    unreachable!("the workload is finite")
}

/// Fails one directory fsync, then cuts the power at each disk call while the next process takes snapshots and purges.
/// Recovery must succeed even if the newest snapshot is then corrupted. Returns the number of images checked, or the
/// first violation.
pub(crate) fn fail_then_purge_then_cut() -> Result<u64, String> {
    let purge = |disk: &SimDisk, oracle: &mut Oracle| -> Result<(), Error> {
        let (replayed, replica) = recover(disk, options(Policy::Always))?;
        let report = replayed.report().clone();
        // Update the oracle before resuming, because the power may fail during the resume.
        oracle.recovered(report.last, &replica.state).expect("all acknowledged writes are recovered");
        let mut store = Store::of(replayed.resume(0)?, replica, report);
        oracle.resumed(store.last).expect("no revision is assigned twice");

        for round in 0..2 {
            for key in 0..5 {
                commit(&mut store, oracle, put(&format!("key{key}"), vec![round; 1000]))?;
            }
            // The second snapshot has no new commits, which leaves the purge with fewer fallbacks.
            for _ in 0..2 {
                store.snapshot()?;
                store.writer.snapshots().purge()?;
            }
        }
        Ok(())
    };

    let mut images = 0;
    for fail in 0.. {
        let disk = SimDisk::new();
        let mut oracle = Oracle::default();
        purge(&disk, &mut oracle).expect("nothing fails");
        disk.fail(Call::SyncDir, fail, ErrorKind::Other);
        if purge(&disk, &mut oracle).is_ok() {
            return Ok(images);
        }

        for cut in 0.. {
            let fork = disk.fork();
            let mut oracle = oracle.clone();
            fork.cut_power_after(cut);
            let finished = purge(&fork, &mut oracle).is_ok();

            for seed in 0..8 {
                let describe = |reason: String| format!("sync {fail} failed, cut at {cut}, seed {seed}: {reason}");
                let image = fork.after_power_cut(seed);
                let newest = image.names().into_iter().rfind(|name| name.ends_with(".snapshot"));
                image.put(&newest.expect("at least one snapshot is kept"), b"no snapshot".to_vec());
                let (replayed, replica) =
                    recover(&image, options(Policy::Always)).map_err(|error| describe(error.to_string()))?;
                oracle.clone().recovered(replayed.report().last, &replica.state).map_err(describe)?;
                images += 1;
            }

            if finished {
                break;
            }
        }
    }

    unreachable!("the workload is finite")
}

#[test]
fn start_does_not_rely_on_unsynced_files() {
    let images = kill_then_cut().unwrap_or_else(|what| panic!("{what}"));
    assert!(images > 10_000, "{images}");
}

#[test]
fn a_purge_removes_nothing_that_may_be_needed() {
    let images = purge_then_cut().unwrap_or_else(|what| panic!("{what}"));
    assert!(images > 3_000, "{images}");
}

#[test]
#[ignore = "slow: make test-full"]
fn purge_keeps_a_fallback_after_an_earlier_fsync_failure() {
    let images = fail_then_purge_then_cut().unwrap_or_else(|what| panic!("{what}"));
    assert!(images > 3_000, "{images}");
}

#[test]
fn acknowledged_writes_survive_every_crash() {
    let summary = sweep("images of a journal", "KVD_CRASH_IMAGES", scaled(100_000), workload::<Workload>);
    println!("{}", summary.unwrap_or_else(|what| panic!("{what}")));
}
