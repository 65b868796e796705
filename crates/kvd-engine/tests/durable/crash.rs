//! Power cuts and kills at calls of random workloads of a whole store, also during a start. The testkit says where a life ends.
//! `KVD_CRASH_IMAGES` and `KVD_CRASH_SEED` make it longer, or begin elsewhere; a failure names the seed to begin with.

use kvd_testkit::crash::workload;
use kvd_testkit::scaled;
use kvd_testkit::sweep::sweep;

use crate::durable::life::Workload;

#[test]
fn what_was_answered_survives_every_crash() {
    let told = sweep("images of a store", "KVD_CRASH_IMAGES", scaled(25_000), workload::<Workload>);
    println!("{}", told.unwrap_or_else(|what| panic!("{what}")));
}
