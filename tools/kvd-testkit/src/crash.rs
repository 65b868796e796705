//! Crash testing on a simulated disk. Injects a power cut or a process kill at every I/O call of a workload, optionally
//! with a full or failing disk. Any subset of the unsynced writes may survive. The workload defines the operations and
//! checks the recovered state.

use std::io::ErrorKind;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::disk::{Call, Geometry, SimDisk};

/// The I/O calls that are chosen at random to fail.
const FAILING: [Call; 8] =
    [Call::Write, Call::Sync, Call::Sync, Call::SyncDir, Call::Rename, Call::Allocate, Call::Truncate, Call::Remove];

/// The number of extra disk images per crash that are only recovered and checked. This is much cheaper than running the
/// workload on them.
const EXTRA_RECOVERIES: u64 = 6;

/// A sequence of storage operations that is generated from a seed and repeated after each crash.
pub trait Workload: Sized {
    /// Tracks the state that must survive a crash.
    type Oracle: Clone + Default;

    fn new(seed: u64) -> Self;

    fn geometry(&self) -> Geometry;

    /// Recovers from the disk, checks the result against the oracle, and runs the operations.
    fn run(&mut self, disk: &SimDisk, oracle: &mut Self::Oracle) -> Result<(), Ended>;

    /// Returns a copy of this workload that only recovers and checks, without running any operations.
    fn idle(&self) -> Self;
}

/// The reason why a run of a workload stopped early.
#[derive(Debug)]
pub enum Ended {
    /// The power was cut, or an I/O call failed.
    Dead,
    /// The disk does not have enough space for recovery.
    Full,
    /// A durability guarantee was violated.
    Broken(String),
}

/// Crash-tests the workloads of consecutive seeds until at least `images` disk images have been recovered. Returns the
/// number of images, or the first violation and its seed.
pub fn explore<W: Workload>(seed: u64, images: u64) -> Result<u64, String> {
    let mut done = 0;
    for seed in seed.. {
        done += workload::<W>(seed).map_err(|what| format!("KVD_CRASH_SEED={seed}: {what}"))?;
        if done >= images {
            break;
        }
    }
    Ok(done)
}

/// Cuts the power at every I/O call of one seed's workload. Returns the number of recovered images, or the first
/// violation.
pub fn workload<W: Workload>(seed: u64) -> Result<u64, String> {
    let calls = {
        let mut workload = W::new(seed);
        let disk = SimDisk::with_geometry(workload.geometry());
        workload.run(&disk, &mut W::Oracle::default()).map_err(|ended| format!("without a crash: {ended:?}"))?;
        disk.calls()
    };
    let crash = |cut| crash::<W>(seed, cut).map_err(|what| format!("cut at {cut} of {calls}: {what}"));
    (0..=calls).map(crash).sum()
}

/// Crashes the workload at I/O call `cut`, then restarts it up to twice with random faults. Returns the number of
/// recoveries.
fn crash<W: Workload>(seed: u64, cut: u64) -> Result<u64, String> {
    let mut workload = W::new(seed);
    let mut random = SmallRng::seed_from_u64(seed ^ cut << 32);
    let mut oracle = W::Oracle::default();
    let mut disk = SimDisk::with_geometry(workload.geometry());
    let mut cut = cut;
    let lives = random.random_range(2..4);
    let mut capacity = [u64::MAX, random.random_range(20 << 10..80 << 10)][usize::from(random.random_range(0..4) == 0)];

    for life in 0..lives {
        disk.cut_power_after(cut);
        disk.set_capacity(capacity);
        if random.random_range(0..4) == 0 {
            let call = FAILING[random.random_range(0..FAILING.len())];
            let kind = [ErrorKind::Other, ErrorKind::StorageFull][random.random_range(0..2)];
            disk.fail(call, random.random_range(0..20), kind);
        }

        match workload.run(&disk, &mut oracle) {
            Ok(()) | Err(Ended::Dead) => {}
            Err(Ended::Full) => capacity = u64::MAX,
            Err(Ended::Broken(what)) => return Err(format!("life {life}: {what}")),
        }

        for recovery in 0..EXTRA_RECOVERIES {
            let image = disk.after_power_cut(random.random());
            if let Err(Ended::Broken(what)) = workload.idle().run(&image, &mut oracle.clone()) {
                return Err(format!("look {recovery} after life {life}: {what}"));
            }
        }

        if random.random_range(0..4) == 0 {
            // Simulate a process kill: the next process still sees the unsynced writes in the page cache.
            disk.restart();
        } else {
            disk = disk.after_power_cut(random.random());
        }
        cut = if life + 2 < lives { random.random_range(0..150) } else { u64::MAX / 2 };
    }
    Ok(lives * EXTRA_RECOVERIES + lives - 1)
}
