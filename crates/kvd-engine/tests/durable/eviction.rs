//! Tests eviction on disks that lose power. A key that a reader found missing must stay missing until it is set again,
//! and recovery must restore what the journal contains. The tests use one thread and `fsync always`, so everything that
//! a reader saw is durable.

use std::collections::BTreeMap;
use std::sync::Arc;

use kvd_engine::{Config, Engine, MemoryPolicy, Worker};
use kvd_failpoints::{Fault, inject};
use kvd_journal::{Options, Policy};
use kvd_testkit::crash::{self, Ended};
use kvd_testkit::disk::{Geometry, SimDisk};
use kvd_testkit::durability::Oracle;
use kvd_testkit::scaled;
use kvd_testkit::sweep::sweep;
use kvd_types::*;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::durable::life::{options, replica};

const KEYS: u64 = 24;

/// A memory limit that holds about ten values.
const MEMORY_BYTES: u64 = 16 << 10;
const VALUE_BYTES: usize = 1_200;

#[derive(Clone)]
struct Evicting {
    random: SmallRng,
    steps: usize,
    /// The counter that makes every written value unique.
    next: u64,
    /// The values that a read of each key may return: the last value read, and those written since.
    possible: BTreeMap<u64, Possible>,
}

#[derive(Clone, Default)]
struct Possible {
    /// The result of the last read, or `None` if the key was missing.
    seen: Option<u64>,
    /// The values written since the last read, with their revisions. The revision is `u64::MAX` if the outcome is
    /// unknown.
    written: Vec<(Revision, u64)>,
}

fn key(number: u64) -> Key<'static> {
    Key::new(number.to_le_bytes().to_vec()).unwrap()
}

fn open(disk: &SimDisk, options: Options) -> Result<Engine, kvd_journal::Error> {
    let config = Config { memory_bytes_max: MEMORY_BYTES, memory_policy: MemoryPolicy::Evict, ..Config::default() };
    Engine::recover(config, Arc::new(disk.clone()), options, 0, 1, &|_| {}).map(|(engine, _)| engine)
}

fn read(engine: &Engine, worker: &mut Worker, number: u64) -> Option<u64> {
    let name = |value: &[u8]| u64::from_le_bytes(value[..8].try_into().unwrap());
    engine.get_with(worker, key(number).as_bytes(), |found| found.map(|found| name(found.value())))
}

impl Evicting {
    /// Reads a key and checks the result. A missing key is always allowed, because it may have been evicted.
    fn check_read(&mut self, engine: &Engine, worker: &mut Worker, number: u64) -> Result<(), Ended> {
        let found = read(engine, worker, number);
        let visible = engine.revision();
        let possible = self.possible.entry(number).or_default();

        let is_possible =
            |value: u64| possible.seen == Some(value) || possible.written.iter().any(|(_, written)| *written == value);
        if let Some(value) = found.filter(|value| !is_possible(*value)) {
            let Possible { seen, written } = possible;
            return Err(Ended::Broken(format!(
                "key {number} is {value}, after it was found {seen:?}; since then {written:?} were written"
            )));
        }

        possible.seen = found;
        possible.written.retain(|(position, _)| *position > visible);
        Ok(())
    }

    fn set(&mut self, engine: &Engine, worker: &mut Worker, number: u64, disk: &SimDisk) -> Result<(), Ended> {
        self.next += 1;
        let mut value = self.next.to_le_bytes().to_vec();
        value.resize(VALUE_BYTES, 0);

        let result = engine.execute(worker, &Command::Set(Set::new(key(number), value)));
        let position = if result.is_ok() { worker.position().revision() } else { Revision(u64::MAX) };
        self.possible.entry(number).or_default().written.push((position, self.next));
        match result {
            Ok(_) | Err(Error::DiskFull { .. }) => Ok(()),
            Err(_) if disk.is_dead() || disk.has_failed() => Err(Ended::Dead),
            Err(error) => Err(Ended::Broken(format!("a write that fits was rejected: {error}"))),
        }
    }
}

impl crash::Workload for Evicting {
    type Oracle = Oracle;

    fn new(seed: u64) -> Evicting {
        let mut random = SmallRng::seed_from_u64(seed);
        let steps = random.random_range(20..80);
        Evicting { random, steps, next: 0, possible: BTreeMap::new() }
    }

    fn geometry(&self) -> Geometry {
        Geometry { page: 512, sector: 512 }
    }

    fn run(&mut self, disk: &SimDisk, _: &mut Oracle) -> Result<(), Ended> {
        let options = Options { segment_bytes: 64 << 10, ..options(Policy::Always) };
        let ended = |error: kvd_journal::Error| match error {
            _ if disk.is_dead() || disk.has_failed() => Ended::Dead,
            kvd_journal::Error::DiskFull { .. } => Ended::Full,
            error => Ended::Broken(format!("recovery failed: {error}")),
        };

        let (_, state) = replica(disk, options).map_err(ended)?;
        let engine = open(disk, options).map_err(ended)?;
        let mut worker = engine.worker();
        if engine.stats().totals.keys != state.len() as u64 {
            return Err(Ended::Broken(format!(
                "{} keys, and the journal has {}",
                engine.stats().totals.keys,
                state.len()
            )));
        }

        for number in 0..KEYS {
            self.check_read(&engine, &mut worker, number)?;
        }

        for _ in 0..self.steps {
            let number = self.random.random_range(0..KEYS);
            match self.random.random_range(0..10) {
                0..5 => self.set(&engine, &mut worker, number, disk)?,
                5..8 => self.check_read(&engine, &mut worker, number)?,
                8 => engine.flush(0).map(drop).map_err(ended)?,
                _ => {
                    engine.maintain(&mut worker);
                }
            }

            // Exclude memory retired during replay, which the next write frees.
            let totals = engine.stats().totals;
            let used = totals.memory_bytes() - totals.retired_bytes;
            if used > 2 * MEMORY_BYTES {
                return Err(Ended::Broken(format!("{used} bytes are in use")));
            }
        }

        for number in 0..KEYS {
            self.check_read(&engine, &mut worker, number)?;
        }
        Ok(())
    }

    fn idle(&self) -> Evicting {
        Evicting { steps: 0, ..self.clone() }
    }
}

#[test]
fn observed_evictions_survive_every_crash() {
    let summary =
        sweep("images of a store that evicts", "KVD_CRASH_IMAGES", scaled(2_000), crash::workload::<Evicting>);
    println!("{}", summary.unwrap_or_else(|what| panic!("{what}")));
}

#[test]
fn detects_eviction_missing_from_the_journal() {
    inject(Some(Fault::EvictionNotJournalled));
    let found = crash::explore::<Evicting>(1, 50_000).expect_err("the injected bug must be detected");
    // An evicted key that reappears is detected by a read, by the key count, or by exceeding the memory limit.
    let symptoms = ["after it was found", "and the journal has", "bytes of memory, but the limit is"];
    assert!(symptoms.iter().any(|text| found.contains(text)), "{found}");
}

#[test]
fn full_durable_store_accepts_every_write_by_evicting() {
    let disk = SimDisk::new();
    let engine = open(&disk, Options { segment_bytes: 64 << 10, ..options(Policy::Always) }).unwrap();
    let mut worker = engine.worker();

    for number in 0..500_u64 {
        // There is no flusher thread, so the writer must flush commits itself before evicted versions can be freed.
        let set = Set::new(key(number), vec![7; VALUE_BYTES]);
        engine.execute(&mut worker, &Command::Set(set)).unwrap();
        let totals = engine.stats().totals;
        assert!(number < 8 || totals.keys >= 5, "{} keys are left after {number}", totals.keys);
    }

    assert!(engine.stats().operations.evicted >= 480);
}
