//! Damage to what random workloads have left, after a stop in order: one flipped bit, a file that is cut, a run of zeros or of
//! another file's bytes. Everything is there, or the start is refused: nothing else may open. `KVD_DAMAGED_FILES` makes it
//! longer, `KVD_CRASH_SEED` begins elsewhere.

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

/// Damages tried on each file of a workload.
const TRIED: u64 = 2_000;

/// What a workload has left.
struct Left {
    disk: SimDisk,
    last: Revision,
    state: State,
    /// The last segment, and where its last record begins: the mark of the stop. Who loses that and what is before it has lost
    /// what a power cut may lose.
    mark: (String, usize),
}

impl Left {
    fn of(seed: u64) -> Left {
        let mut workload = Workload::new(seed);
        let disk = SimDisk::with_geometry(workload.geometry());
        workload.live(&disk, &mut Oracle::default()).expect("nothing fails");
        let mut store = Store::open(&disk, options(Policy::Always)).expect("nothing fails");
        store.commit(&[put("last", "1")]);
        let (last, state) = (store.last, store.replica.state.clone());
        store.writer.close(store.now_ms).expect("nothing fails");
        let segment = disk.names().into_iter().rfind(|name| name.ends_with(".journal")).expect("there is one");
        let mut mark = 0;
        let mut look = |part: kvd_journal::Inspected| {
            if let PartContents::Mark { clean: true, .. } = part.what {
                mark = part.offset as usize;
            }
        };
        inspect(&disk, &segment, &mut look).expect("it is whole");
        Left { disk, last, state, mark: (segment, mark) }
    }

    /// Damages a file. Returns how.
    fn hurt(&self, name: &str, at: usize, random: &mut SmallRng, names: &[String]) -> &'static str {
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
                bytes[at..end].iter_mut().zip(other.iter().skip(at)).for_each(|(byte, other)| *byte = *other);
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

/// Returns how many files were damaged.
///
/// # Errors
/// What opened instead of what was there.
fn damage(seed: u64) -> Result<u64, String> {
    let left = Left::of(seed);
    let Left { disk, last, state, .. } = &left;
    let mut random = SmallRng::seed_from_u64(seed);
    let names = disk.names();
    for name in &names {
        let bytes = disk.bytes(name);
        for _ in 0..TRIED {
            let at = random.random_range(0..bytes.len());
            let what = left.hurt(name, at, &mut random, &names);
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
fn damage_to_what_any_workload_left_is_refused_or_does_no_harm() {
    let told =
        sweep("damaged files", "KVD_DAMAGED_FILES", scaled(20_000), damage).unwrap_or_else(|what| panic!("{what}"));
    println!("{told}");
}
