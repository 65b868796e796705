//! Tests that the commits which wait for a slow journal stay within the memory limit, also while a flush copies them.

use kvd_engine::Config;
use kvd_journal::{Options, Policy};
use kvd_testkit::disk::SimDisk;
use kvd_types::{Command, Key, Set};

use crate::durable::life::{open_with, options};

const MEMORY_BYTES: u64 = 16 << 20;

#[test]
fn writers_flush_before_the_queue_and_its_copy_outgrow_the_limit() {
    let config = Config { memory_bytes_max: MEMORY_BYTES, ..Config::default() };
    let options = Options { segment_bytes: 2 * MEMORY_BYTES, ..options(Policy::Interval(1_000)) };
    let (engine, _) = open_with(config, &SimDisk::default(), options, 1, 1).unwrap();
    let mut worker = engine.worker();

    // The test has no flusher, as if the disk had stalled.
    let set = Command::Set(Set::new(Key::new(b"key".to_vec()).unwrap(), vec![b'v'; 1_000]));
    let mut queue_bytes_max = 0;
    for _ in 0..MEMORY_BYTES / 1_000 {
        engine.execute(&mut worker, &set).unwrap();
        queue_bytes_max = queue_bytes_max.max(engine.stats().totals.queue_bytes);
    }

    let expected_bytes = MEMORY_BYTES / 4..MEMORY_BYTES / 2 + (2 << 20);
    assert!(expected_bytes.contains(&queue_bytes_max), "the queue reached {queue_bytes_max} bytes");
}
