//! Tests that obsolete data does not fill a small disk. A disk a few times larger than the data must accept writes
//! indefinitely, with only brief rejections. A disk that is full of live data must accept writes again after keys are
//! deleted.

use std::cell::Cell;
use std::io::ErrorKind;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use kvd_engine::{Config, Engine, Schedule, Worker};
use kvd_journal::{Options, Policy};
use kvd_testkit::disk::{Call, SimDisk};
use kvd_testkit::scaled;
use kvd_testkit::sweep::sweep;
use kvd_types::*;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::durable::life::{key, open_with, options};

/// The maximum number of snapshot schedule checks, one per second, during which a write may be rejected.
const RETRIES_MAX: usize = 5;

/// A store on a small disk, with its snapshot schedule.
struct SmallDiskStore {
    engine: Engine,
    worker: Worker,
    schedule: Schedule,
    now_ms: u64,
}

impl SmallDiskStore {
    fn new(disk: &SimDisk, history: usize, segment_bytes: u64, policy: Policy) -> SmallDiskStore {
        let config = Config { history, ..Config::default() };
        let (engine, _) = open_with(config, disk, Options { segment_bytes, ..options(policy) }, 0, 1).unwrap();
        let schedule = Schedule::new(1 << 30, Duration::from_secs(3600), 0);
        SmallDiskStore { worker: engine.worker(), engine, schedule, now_ms: 0 }
    }

    /// Simulates one second of the server's background work: flushing, and taking a snapshot if one is due.
    fn tick(&mut self) {
        self.now_ms += 1000;
        self.engine.flush(0).unwrap();
        if self.schedule.is_due(&self.engine, self.now_ms) {
            let clock = Cell::new(self.now_ms);
            let now_ms = || clock.replace(clock.get() + 50);
            // A snapshot that does not fit now may fit at the next check.
            let _ = self.schedule.take_snapshot(&self.engine, &mut self.worker, &|| true, &now_ms);
        }
        self.engine.flush(0).unwrap();
    }

    fn describe(&self, disk: &SimDisk) -> String {
        let (segments, others): (Vec<_>, Vec<_>) = disk
            .names()
            .into_iter()
            .map(|name| (disk.bytes(&name).len(), name))
            .partition(|(_, name)| name.ends_with(".journal"));
        let count = segments.len();
        let bytes: usize = segments.iter().map(|(len, _)| len).sum();
        let free = self.engine.disk_free_bytes();
        let durability = self.engine.durability();
        format!("{count} segments of {bytes} bytes, {others:?}, {free} bytes left, {durability:?}")
    }

    /// Retries a write while the disk is full. Returns the number of schedule checks needed, or `None` after
    /// `RETRIES_MAX`.
    fn write_with_retries(&mut self, command: &Command<'_>) -> Option<usize> {
        for checks in 0..=RETRIES_MAX {
            match self.engine.execute(&mut self.worker, command) {
                Ok(_) => return Some(checks),
                Err(Error::DiskFull { .. }) => self.tick(),
                Err(error) => panic!("{error}"),
            }
        }
        None
    }
}

fn set(number: usize, len: usize) -> Command<'static> {
    Command::Set(Set::new(key(&format!("key{number}")), vec![7; len]))
}

/// Picks the number of older versions to keep per key, which is often zero.
fn history(random: &mut SmallRng) -> usize {
    [0, 0, 1, 5][random.random_range(0..4)]
}

fn overwrite(seed: u64) -> Result<u64, String> {
    let mut random = SmallRng::seed_from_u64(seed);
    let count = random.random_range(1..60);
    let len = random.random_range(1 << 10..100 << 10);
    let history = history(&mut random);
    let segment_bytes = 1 << random.random_range(12..27);
    let data = (count * len * (history + 1)) as u64;
    let policy = [Policy::Always, Policy::Interval(100), Policy::Off][random.random_range(0..3)];

    let disk = SimDisk::new();
    let capacity = 4 * data + (2 << 20);
    disk.set_capacity(capacity);
    let mut store = SmallDiskStore::new(&disk, history, segment_bytes, policy);

    let writes = 4 * capacity / len as u64;
    for number in 0..writes {
        let command = set(random.random_range(0..count), len);
        store.write_with_retries(&command).ok_or_else(|| {
            format!("write {number} of {count} keys, {len} bytes each, was rejected: {}", store.describe(&disk))
        })?;
        if random.random_range(0..20) == 0 {
            store.tick();
        }
    }
    Ok(writes)
}

#[test]
fn partially_written_commits_are_not_visible() {
    let disk = SimDisk::new();
    let mut store = SmallDiskStore::new(&disk, 0, 64 << 20, Policy::Always);
    let mut watch = store.engine.watch(None).unwrap();
    let both =
        |len: usize| Command::MultiSet { sets: ["x", "y"].map(|name| Set::new(key(name), vec![7; len])).to_vec() };
    let mut execute = |command: &Command<'_>| store.engine.execute(&mut store.worker, command).unwrap();

    execute(&both(1));
    store.engine.flush(0).unwrap();

    // These commits are large enough to be written separately.
    execute(&both(3 << 20));
    execute(&Command::Set(Set::new(key("x"), vec![7; 6 << 20])));
    disk.fail(Call::Write, 1, ErrorKind::StorageFull);
    store.engine.flush(0).unwrap();

    let mut seen = || {
        let lens = ["x", "y"].map(|name| match execute(&Command::Peek { key: key(name) }) {
            Reply::Got { entry: Some(entry), .. } => entry.value.len(),
            other => panic!("{other:?}"),
        });
        let watched = match watch.poll_commits(&mut Context::from_waker(Waker::noop()), 100) {
            Poll::Ready(commits) => commits.unwrap().last().map(|commit| commit.revision().0),
            Poll::Pending => None,
        };
        (lens, watched)
    };
    assert_eq!(seen(), ([1, 1], Some(1)));

    store.engine.flush(0).unwrap();
    assert_eq!(seen(), ([6 << 20, 3 << 20], Some(3)));
}

#[test]
fn idle_store_does_not_rewrite_a_full_disk() {
    let disk = SimDisk::new();
    disk.set_capacity(10 << 20);
    let mut store = SmallDiskStore::new(&disk, 0, 64 << 20, Policy::Always);
    let count = (0..).take_while(|number| store.write_with_retries(&set(*number, 50_000)).is_some()).count();
    for _ in 0..20 {
        store.tick();
    }

    let files = disk.names();
    for _ in 0..1000 {
        store.tick();
    }
    assert_eq!(disk.names(), files, "{count} keys");
}

#[test]
fn disk_a_few_times_the_data_size_accepts_writes_indefinitely() {
    let summary = sweep("writes to small disks", "KVD_SMALL_DISK_WRITES", scaled(15_000), overwrite);
    println!("{}", summary.unwrap_or_else(|what| panic!("{what}")));
}

#[test]
fn data_that_grows_between_snapshots_leaves_space_to_purge_the_journal() {
    const KEYS: usize = 200;
    const VALUE_BYTES: usize = 50_000;
    let disk = SimDisk::new();
    disk.set_capacity((4 * KEYS * VALUE_BYTES) as u64);
    let mut store = SmallDiskStore::new(&disk, 0, 64 << 20, Policy::Off);

    store.write_with_retries(&set(0, VALUE_BYTES)).unwrap();
    store.schedule.take_snapshot(&store.engine, &mut store.worker, &|| true, &|| 0).unwrap();

    // The schedule is checked only after a rejected write, so the journal takes all the space that it may.
    for number in 0..10 * KEYS {
        let is_written = store.write_with_retries(&set(number % KEYS, VALUE_BYTES)).is_some();
        assert!(is_written, "write {number} was rejected: {}", store.describe(&disk));
    }
}

/// Adds keys until the disk stays full, then enlarges the disk or deletes keys, and checks that writes succeed again.
/// With history enabled it also clears the store, because deleted versions are retained.
fn fill_and_delete(seed: u64) -> Result<u64, String> {
    let mut random = SmallRng::seed_from_u64(seed);
    let len = random.random_range(1 << 10..100 << 10);
    let segment_bytes = 1 << random.random_range(12..27);
    let disk = SimDisk::new();
    disk.set_capacity(random.random_range(2 << 20..16 << 20));
    let history = history(&mut random);
    let mut store = SmallDiskStore::new(&disk, history, segment_bytes, Policy::Interval(100));

    let mut count = 0;
    while store.write_with_retries(&set(count, len)).is_some() {
        count += 1;
    }

    if random.random() {
        disk.set_capacity((2 << 20) + 4 * (count * len * (history + 1)) as u64);
        store
            .write_with_retries(&set(0, len))
            .ok_or_else(|| format!("full of {count} keys, after adding disk space: {}", store.describe(&disk)))?;
        return Ok(count as u64);
    }

    // The remaining keys must be few enough not to keep the disk full.
    let deleted = random.random_range(count / 2..=count);
    for number in 0..deleted {
        let delete = Command::Delete(Delete::new(key(&format!("key{number}"))));
        store
            .write_with_retries(&delete)
            .ok_or_else(|| format!("delete {number} of {deleted} was rejected: {}", store.describe(&disk)))?;
        if random.random_range(0..20) == 0 {
            store.tick();
        }
    }

    if history > 0 {
        store
            .write_with_retries(&Command::Clear)
            .ok_or_else(|| format!("the clear was rejected: {}", store.describe(&disk)))?;
    }

    store
        .write_with_retries(&set(0, len))
        .ok_or_else(|| format!("full of {count} keys, {deleted} of them deleted: {}", store.describe(&disk)))?;
    Ok(count as u64)
}

#[test]
fn disk_full_of_data_accepts_deletes_and_then_writes() {
    let summary = sweep("keys on full disks", "KVD_SMALL_DISK_WRITES", scaled(10_000), fill_and_delete);
    println!("{}", summary.unwrap_or_else(|what| panic!("{what}")));
}
