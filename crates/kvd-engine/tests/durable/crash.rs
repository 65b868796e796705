//! Simulates power cuts and process kills at disk calls during random workloads, including during recovery. The test
//! kit chooses the crash points. `KVD_CRASH_IMAGES` sets the number of crash images and `KVD_CRASH_SEED` the first
//! seed. A failure prints the seed that reproduces it.

use kvd_testkit::crash::workload;
use kvd_testkit::scaled;
use kvd_testkit::sweep::sweep;

use crate::durable::life::Workload;

#[test]
fn acknowledged_writes_survive_every_crash() {
    let summary = sweep("images of a store", "KVD_CRASH_IMAGES", scaled(25_000), workload::<Workload>);
    println!("{}", summary.unwrap_or_else(|what| panic!("{what}")));
}
