//! Tests multiple databases on a disk that loses power, fails and fills up. Every key must be recovered into its own
//! database, and commits that span databases must be atomic. The same workload also runs with collections of every type.

use std::collections::BTreeSet;

use kvd_engine::{Config, Engine, SnapshotRun, Worker};
use kvd_journal::{Error as JournalError, Policy};
use kvd_testkit::collections::random_edits;
use kvd_testkit::crash::{self, Ended};
use kvd_testkit::disk::{Geometry, SimDisk};
use kvd_testkit::durability::{Oracle, State, Version};
use kvd_testkit::scaled;
use kvd_testkit::sweep::sweep;
use kvd_types::*;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::durable::life::{open, open_with, options};

const KEYS: u8 = 12;

/// Maps a number to a key. Each group of three consecutive numbers maps to one key name in three different databases.
fn key(number: u8) -> Key<'static> {
    let database = Database::new([0, 1, 15][usize::from(number % 3)]).unwrap();
    Key::new(vec![number / 3]).unwrap().in_database(database)
}

/// Builds an effect for the oracle, which has a single key space in which each key is identified by its number.
fn effect(number: u8, value: Option<Vec<u8>>) -> Effect<'static> {
    let key = Key::new(vec![number]).unwrap();
    match value {
        Some(value) => Effect::Put { key, value: value.into(), content_type: None, expires_at_ms: None },
        None => Effect::Delete { key, reason: Reason::Asked },
    }
}

/// Returns the oracle's value for an entry. A collection is represented by its type and checksum.
fn value_of(entry: Entry) -> Vec<u8> {
    let digest = |collection: Collection| format!("{collection:?} {}", collection.checksum()).into_bytes();
    entry.collection.map_or_else(|| entry.value.to_vec(), digest)
}

/// Returns the store's contents in the oracle's format.
fn state(engine: &Engine, worker: &mut Worker) -> State {
    let mut state = State::new();
    let mut counts = [0; Database::COUNT];
    for number in 0..KEYS {
        let Ok(Reply::Got { entry, .. }) = engine.execute(worker, &Command::Get { key: key(number) }) else {
            panic!("the get failed")
        };
        if let Some(entry) = entry {
            let revision = entry.revision;
            let value = value_of(entry).into();
            state.insert(vec![number], Version { revision, value, content_type: None, expires_at_ms: None });
            counts[key(number).database().index()] += 1;
        }
    }

    assert_eq!(engine.stats().databases.map(|totals| totals.keys), counts);
    state
}

#[derive(Clone)]
struct Workload<const HAS_COLLECTIONS: bool> {
    random: SmallRng,
    policy: Policy,
    geometry: Geometry,
    history: usize,
    steps: usize,
}

impl<const HAS_COLLECTIONS: bool> Workload<HAS_COLLECTIONS> {
    /// Returns a random write and the effects that it has if it commits. Those of an operation are not known in advance.
    fn write(&mut self) -> (Command<'static>, Vec<Effect<'static>>) {
        let random = &mut self.random;
        if HAS_COLLECTIONS && random.random_ratio(2, 3) {
            let number = random.random_range(0..KEYS / 2);
            let count = [1, 1, 2, 200][random.random_range(0..4)];
            return (random_edits(key(number), Kind::ALL[usize::from(number)], count, random.random()), Vec::new());
        }

        let numbers: BTreeSet<u8> = (0..random.random_range(1..4)).map(|_| random.random_range(0..KEYS)).collect();
        let numbers = numbers.iter().copied();
        match random.random_range(0..6) {
            0 => {
                let databases: Databases = numbers.map(|number| key(number).database()).collect();
                let cleared = (0..KEYS).filter(|number| databases.contains(key(*number).database()));
                (Command::ClearDatabases(databases), cleared.map(|number| effect(number, None)).collect())
            }
            1 => {
                let deletes = numbers.clone().map(key).map(Delete::new).collect();
                (
                    Command::MultiDelete { deletes, require_all: false },
                    numbers.map(|number| effect(number, None)).collect(),
                )
            }
            _ => {
                let value = vec![random.random::<u8>(); random.random_range(0..400)];
                let sets = numbers.clone().map(|number| Set::new(key(number), value.clone())).collect();
                (Command::MultiSet { sets }, numbers.map(|number| effect(number, Some(value.clone()))).collect())
            }
        }
    }
}

/// Starts a snapshot, advances it by one bucket, or finishes it.
fn step_snapshot(
    engine: &Engine,
    worker: &mut Worker,
    run: Option<SnapshotRun>,
) -> Result<Option<SnapshotRun>, JournalError> {
    let Some(mut run) = run else { return engine.begin_snapshot(worker) };
    if run.advance(worker, 1)? { Ok(Some(run)) } else { run.finish(0).map(|_| None) }
}

impl<const HAS_COLLECTIONS: bool> crash::Workload for Workload<HAS_COLLECTIONS> {
    type Oracle = Oracle;

    fn new(seed: u64) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        let policy = [Policy::Always, Policy::Off][random.random_range(0..2)];
        let (page, sector) = [(64, 16), (4096, 512)][random.random_range(0..2)];
        let steps = random.random_range(5..if HAS_COLLECTIONS { 60 } else { 30 });
        Workload { random, policy, geometry: Geometry { page, sector }, history: seed as usize % 2, steps }
    }

    fn geometry(&self) -> Geometry {
        self.geometry
    }

    fn run(&mut self, disk: &SimDisk, oracle: &mut Oracle) -> Result<(), Ended> {
        let ended = |error: JournalError| match error {
            JournalError::DiskFull { .. } => Ended::Full,
            _ if disk.is_dead() || disk.has_failed() => Ended::Dead,
            error => Ended::Broken(error.to_string()),
        };

        let config = Config { history: self.history, ..Config::default() };
        let threads = [1, 1, 1, 3][self.random.random_range(0..4)];
        // Recover a copy first: the oracle must know the recovered state even if the power fails during the real
        // recovery.
        let copy = disk.copy();
        copy.set_capacity(u64::MAX);
        let (engine, report) = open_with(config.clone(), &copy, options(self.policy), 0, threads).unwrap();
        assert_eq!(report.snapshots_damaged, []);
        oracle.recovered(report.last, &state(&engine, &mut engine.worker())).map_err(Ended::Broken)?;
        if self.steps == 0 {
            return Ok(());
        }

        let (engine, _) = open_with(config, disk, options(self.policy), 0, threads).map_err(ended)?;
        let durability = || engine.durability().expect("it has a journal");
        if durability().durable < engine.last() {
            return Err(Ended::Full);
        }
        oracle.resumed(engine.last()).map_err(Ended::Broken)?;

        let mut worker = engine.worker();
        let mut snapshot = None;
        for _ in 0..self.steps {
            match self.random.random_range(0..20) {
                _ if durability().is_full => return Err(Ended::Full),
                0 => engine.rekey(&mut worker),
                1..4 => engine.flush(0).map(drop).map_err(ended)?,
                4..10 => snapshot = step_snapshot(&engine, &mut worker, snapshot).map_err(ended)?,
                _ => {
                    let (command, effects) = self.write();
                    let before = engine.last();
                    match engine.execute(&mut worker, &command) {
                        Ok(Reply::Answered { changed: true, .. }) => {
                            let mut newest =
                                |number| effect(number, engine.look(&mut worker, &key(number), true).map(value_of));
                            let number = (0..KEYS).find(|number| Some(&key(*number)) == command.single_key());
                            oracle.tried(engine.last(), vec![newest(number.expect("the operation has one key"))]);
                        }
                        Ok(_) if engine.last() > before => oracle.tried(engine.last(), effects),
                        Ok(_) | Err(Error::DiskFull { .. }) => {}
                        Err(_) if disk.is_dead() || disk.has_failed() => return Err(Ended::Dead),
                        Err(error) => return Err(Ended::Broken(error.to_string())),
                    }
                }
            }
            oracle.acknowledged(durability().durable);
        }
        Ok(())
    }

    fn idle(&self) -> Self {
        Workload { steps: 0, ..self.clone() }
    }
}

#[test]
fn all_databases_survive_every_crash() {
    let summary =
        sweep("images of several databases", "KVD_CRASH_IMAGES", scaled(4_000), crash::workload::<Workload<false>>);
    println!("{}", summary.unwrap_or_else(|what| panic!("{what}")));
}

#[test]
fn collections_survive_every_crash() {
    let summary = sweep("images of collections", "KVD_CRASH_IMAGES", scaled(4_000), crash::workload::<Workload<true>>);
    println!("{}", summary.unwrap_or_else(|what| panic!("{what}")));
}

#[test]
fn databases_that_were_never_written_leave_no_trace_in_the_files() {
    let files = |commands: &[Command<'_>]| {
        let disk = SimDisk::new();
        let (engine, _) = open(&disk, options(Policy::Always), 1).unwrap();
        let mut worker = engine.worker();
        let set = [Command::Set(Set::new(key(0), "v"))];
        for command in set.iter().chain(commands).chain(&set) {
            engine.execute(&mut worker, command).unwrap();
        }

        let mut run = engine.begin_snapshot(&mut worker).unwrap();
        while run.is_some() {
            run = step_snapshot(&engine, &mut worker, run).unwrap();
        }
        disk.names().iter().map(|name| disk.bytes(name)).collect::<Vec<_>>()
    };

    let commands = [
        Command::Get { key: key(1) },
        Command::Delete(Delete::new(key(1))),
        Command::Transfer(Transfer { from: key(1), to: key(2), replace: true, keep: false }),
        Command::List(List { prefix: key(2), limit: 1, cursor: None, values: ListValues::Full }),
        Command::ClearDatabases(key(1).database().into()),
        Command::ClearDatabases(Databases::ALL),
    ];
    assert!(files(&commands) == files(&[Command::Clear]));
}
