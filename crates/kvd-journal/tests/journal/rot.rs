//! Corrupts the files that random workloads leave after a clean shutdown, by flipping a bit, truncating, zeroing a
//! range or copying bytes from another file. Recovery must either restore everything or fail. `KVD_DAMAGED_FILES` sets
//! the number of cases and `KVD_CRASH_SEED` the first seed.

use kvd_journal::{Error, PartContents, Policy, inspect};
use kvd_testkit::crash::Workload as _;
use kvd_testkit::disk::SimDisk;
use kvd_testkit::durability::{Oracle, State};
use kvd_testkit::scaled;
use kvd_testkit::sweep::sweep;
use kvd_types::Revision;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::run::Workload;
use crate::support::{Store, options, put, recover};

/// The number of corruptions tried per file.
const TRIED: u64 = 2_000;

/// The disk and final state that a workload left behind.
struct DiskImage {
    disk: SimDisk,
    last: Revision,
    state: State,
    /// The last segment and the offset of its shutdown mark. Overwriting the mark together with earlier records would
    /// be indistinguishable from a power cut.
    mark: (String, usize),
}

impl DiskImage {
    fn of(seed: u64) -> DiskImage {
        let mut workload = Workload::new(seed);
        let disk = SimDisk::with_geometry(workload.geometry());
        workload.run(&disk, &mut Oracle::default()).expect("nothing fails");

        let mut store = Store::open(&disk, options(Policy::Always)).expect("nothing fails");
        store.commit(&[put("last", "1")]);
        let last = store.last;
        let state = store.replica.state.clone();
        store.writer.close(store.now_ms).expect("nothing fails");

        let segment = disk.names().into_iter().rfind(|name| name.ends_with(".journal")).expect("a segment exists");
        let mut mark = 0;
        let mut find_mark = |part: kvd_journal::Inspected| {
            if let PartContents::Mark { clean: true, .. } = part.what {
                mark = part.offset as usize;
            }
        };
        inspect(&disk, &segment, &mut find_mark).expect("the segment is intact");
        DiskImage { disk, last, state, mark: (segment, mark) }
    }

    /// Corrupts a file at offset `at`, and returns a description of the corruption.
    fn corrupt(&self, name: &str, at: usize, random: &mut SmallRng, names: &[String]) -> &'static str {
        let mut bytes = self.disk.bytes(name);
        let end = if name == self.mark.0 { self.mark.1 } else { bytes.len() };
        let end = end.min(at + [8, 64, 512, 4096][random.random_range(0..4)]);

        let what = match random.random_range(0..10) {
            0 => {
                bytes.truncate(at);
                "cut"
            }
            1 if at < end => {
                bytes[at..end].fill(0);
                "zeroed"
            }
            2 if at < end => {
                let other = self.disk.bytes(&names[random.random_range(0..names.len())]);
                for (byte, other) in bytes[at..end].iter_mut().zip(other.iter().skip(at)) {
                    *byte = *other;
                }
                "overwritten"
            }
            _ => {
                bytes[at] ^= 1 << random.random_range(0..8);
                "flipped"
            }
        };

        self.disk.put(name, bytes);
        what
    }
}

/// Corrupts the files of one workload in many ways. Returns the number of cases, or an error if recovery returned a
/// wrong state.
fn damage(seed: u64) -> Result<u64, String> {
    let image = DiskImage::of(seed);
    let DiskImage { disk, last, state, .. } = &image;
    let mut random = SmallRng::seed_from_u64(seed);
    let names = disk.names();

    for name in &names {
        let bytes = disk.bytes(name);
        for _ in 0..TRIED {
            let at = random.random_range(0..bytes.len());
            let what = image.corrupt(name, at, &mut random, &names);
            match recover(disk, options(Policy::Always)) {
                Ok((replayed, replica)) if replayed.report().last == *last && replica.state == *state => {}
                Err(Error::Damaged { .. } | Error::NewerFormat { .. }) => {}
                Ok((replayed, _)) => {
                    return Err(format!("{name} {what} at {at}: revision {} opens", replayed.report().last));
                }
                Err(error) => return Err(format!("{name} {what} at {at}: {error}")),
            }
            disk.put(name, bytes.clone());
        }
    }

    Ok(names.len() as u64 * TRIED)
}

#[test]
fn damage_to_what_any_workload_left_is_detected_or_harmless() {
    let summary =
        sweep("damaged files", "KVD_DAMAGED_FILES", scaled(20_000), damage).unwrap_or_else(|what| panic!("{what}"));
    println!("{summary}");
}
