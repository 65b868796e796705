//! Crashes at every call of a workload: power cuts and kills, with any part of what was not synced surviving, on disks that are
//! full or fail at times. Owns where a life ends and what becomes of the disk; what is done in a life, and what must be there in
//! the next one, is the workload's to say.

use std::io::ErrorKind;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::disk::{Call, Geometry, SimDisk};

/// What fails now and then.
const FAILING: [Call; 8] =
    [Call::Write, Call::Sync, Call::Sync, Call::SyncDir, Call::Rename, Call::Allocate, Call::Truncate, Call::Remove];

/// Power cuts of one crash that are only looked at: a start, and nothing after it. That costs a tenth of a life.
const LOOKS: u64 = 6;

/// What a process does with its disk, drawn from a seed: the same in each life, but for what it finds.
pub trait Workload: Sized {
    /// Knows what must be there.
    type Oracle: Clone + Default;

    /// The workload of this seed.
    fn new(seed: u64) -> Self;

    /// What the disk is made of.
    fn geometry(&self) -> Geometry;

    /// Starts, compares what is there with what the oracle knows, and works.
    ///
    /// # Errors
    /// Why it ended before its time.
    fn live(&mut self, disk: &SimDisk, oracle: &mut Self::Oracle) -> Result<(), Ended>;

    /// The same as it is now, in whose lives nothing is done after the start.
    fn idle(&self) -> Self;
}

/// Why a life ended before its time.
#[derive(Debug)]
pub enum Ended {
    /// The power went, or a call failed.
    Dead,
    /// The disk has no room to start.
    Full,
    /// A promise was broken.
    Broken(String),
}

/// Cuts the power at every call of workloads from `seed` on, until `images` were recovered from.
///
/// # Errors
/// The first promise that was broken, with the seed to begin with.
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

/// Cuts the power at every call of the workload of this seed. Returns how many images were recovered from.
///
/// # Errors
/// The first promise that was broken.
pub fn workload<W: Workload>(seed: u64) -> Result<u64, String> {
    let calls = {
        let mut workload = W::new(seed);
        let disk = SimDisk::with_geometry(workload.geometry());
        workload.live(&disk, &mut W::Oracle::default()).map_err(|ended| format!("without a crash: {ended:?}"))?;
        disk.calls()
    };
    let crash = |cut| crash::<W>(seed, cut).map_err(|what| format!("cut at {cut} of {calls}: {what}"));
    (0..=calls).map(crash).sum()
}

/// A life that ends at the call `cut`, and up to two more that end anywhere. Returns how often a store was recovered.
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
        match workload.live(&disk, &mut oracle) {
            Ok(()) | Err(Ended::Dead) => {}
            Err(Ended::Full) => capacity = u64::MAX,
            Err(Ended::Broken(what)) => return Err(format!("life {life}: {what}")),
        }
        for look in 0..LOOKS {
            let image = disk.after_power_cut(random.random());
            if let Err(Ended::Broken(what)) = workload.idle().live(&image, &mut oracle.clone()) {
                return Err(format!("look {look} after life {life}: {what}"));
            }
        }
        if random.random_range(0..4) == 0 {
            // The process alone was killed: the next one reads what never reached the disk.
            disk.restart();
        } else {
            disk = disk.after_power_cut(random.random());
        }
        cut = if life + 2 < lives { random.random_range(0..150) } else { u64::MAX / 2 };
    }
    Ok(lives * LOOKS + lives - 1)
}
