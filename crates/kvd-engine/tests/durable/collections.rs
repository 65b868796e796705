//! Tests that collections, edited strings and their older versions are the same after a restart. `databases` adds crashes.

use kvd_engine::{Config, Engine, SnapshotRun, Worker};
use kvd_failpoints::{Fault, inject};
use kvd_journal::{Batch, Encoded, Error as JournalError, Options, Policy, Purpose, Recovery};
use kvd_testkit::collections::random_edits;
use kvd_testkit::disk::SimDisk;
use kvd_testkit::durability::Replica;
use kvd_testkit::scaled;
use kvd_types::*;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::durable::life::{open_with, options};

const KEYS: u8 = 8;

fn key(number: u8) -> Key<'static> {
    Key::new(vec![b'a' + number]).unwrap()
}

struct Store {
    disk: SimDisk,
    engine: Engine,
    worker: Worker,
    snapshot: Option<SnapshotRun>,
}

impl Store {
    fn open(disk: SimDisk, config: Config, threads: usize) -> Result<Store, String> {
        let options = Options { segment_bytes: 1 << 20, ..options(Policy::Off) };
        let (engine, report) = open_with(config, &disk, options, 0, threads).map_err(|error| error.to_string())?;
        match report.snapshots_damaged.first() {
            Some((file, what)) => Err(format!("{file}: {what}")),
            None => Ok(Store { disk, worker: engine.worker(), engine, snapshot: None }),
        }
    }

    fn with_history(disk: SimDisk, history: usize) -> Store {
        Store::open(disk, Config { history, ..Config::default() }, 2).unwrap()
    }

    fn execute(&mut self, command: &Command<'_>) -> Reply {
        self.engine.execute(&mut self.worker, command).unwrap()
    }

    /// Starts a snapshot, advances it by one step, or finishes it. Returns whether it is unfinished.
    fn step_snapshot(&mut self) -> bool {
        self.snapshot = match self.snapshot.take() {
            None => self.engine.begin_snapshot(&mut self.worker).unwrap(),
            Some(mut run) => {
                if run.advance(&mut self.worker, 1).unwrap() {
                    Some(run)
                } else {
                    run.finish(0).unwrap();
                    None
                }
            }
        };
        self.snapshot.is_some()
    }

    fn close(self) -> SimDisk {
        drop(self.snapshot);
        self.engine.close();
        self.engine.finish(0).unwrap();
        self.disk
    }

    /// Returns every key as of every revision, and the size totals.
    fn contents(&mut self) -> (Vec<Result<Reply, Error>>, [u64; 4]) {
        let revisions = 1..=if self.engine.history_versions() > 0 { self.engine.revision().0 } else { 0 };
        let at = |revision| (0..KEYS).map(move |at| Command::GetAt { key: key(at), revision: Revision(revision) });
        let reads = (0..KEYS).map(|at| Command::Peek { key: key(at) }).chain(revisions.flat_map(at));
        let totals = self.engine.stats().totals;
        let replies = reads.map(|read| self.engine.execute(&mut self.worker, &read)).collect();
        (replies, [totals.keys, totals.expiring, totals.value_bytes, totals.member_bytes])
    }

    fn snapshot_bytes(&self) -> usize {
        let newest = self.disk.names().into_iter().filter(|name| name.ends_with(".snapshot")).max();
        self.disk.bytes(&newest.unwrap()).len()
    }
}

fn random_write(random: &mut SmallRng) -> Command<'static> {
    let [number, other] = [(); 2].map(|()| random.random_range(0..KEYS));
    // A key usually keeps its type, so that most patches have a base.
    let kind = Kind::ALL[usize::from(if random.random_ratio(1, 12) { other } else { number }) % Kind::ALL.len()];

    match random.random_range(0..40) {
        0 => Command::Clear,
        1..6 => Command::Delete(Delete::new(key(number))),
        6 | 7 => Command::Set(Set::new(key(number), "string")),
        8 | 9 => {
            Command::Transfer(Transfer { from: key(number), to: key(other), replace: true, keep: random.random() })
        }
        10 | 11 => {
            let rule = Rule::Expire { ttl: Ttl::At(1_000_000 + u64::from(other)), only: ExpiryCondition::Always };
            Command::Modify(Modify { key: key(number), rule, condition: Condition::Always })
        }
        12..16 => random_edits(key(number), kind, 300, random.random()),
        _ => random_edits(key(number), kind, random.random_range(1..4), random.random()),
    }
}

/// Returns a write to a string, which is usually journaled as a delta.
fn random_string_write(random: &mut SmallRng) -> Command<'static> {
    let key = key(random.random_range(0..KEYS));
    let bytes = vec![random.random::<u8>(); 3].into();
    let content_type = random.random_bool(0.5).then(|| ContentType::new(b"text/plain").unwrap());

    let rule = match random.random_range(0..40) {
        0 => return Command::Clear,
        1..5 => return Command::Delete(Delete::new(key)),
        5..12 => return Command::Set(Set { content_type, ..Set::new(key, vec![b'-'; 400]) }),
        12..20 => {
            Rule::Expire { ttl: Ttl::At(random.random_range(1_000_000..2_000_000)), only: ExpiryCondition::Always }
        }
        20..30 => Rule::Append { bytes },
        _ => Rule::SetRange { offset: random.random_range(0..500), bytes },
    };
    Command::Modify(Modify { key, rule, condition: Condition::Always })
}

/// Makes random writes during snapshots, and compares the store before and after each of several restarts.
fn restart_repeatedly(seed: u64, threads: usize, write: fn(&mut SmallRng) -> Command<'static>) -> Result<(), String> {
    let config = Config { history: [0, 3][seed as usize % 2], ..Config::default() };
    let mut random = SmallRng::seed_from_u64(seed);
    let mut store = Store::open(SimDisk::new(), config.clone(), threads)?;

    for restart in 0..3 {
        for _ in 0..40 {
            if random.random_ratio(1, 4) {
                store.step_snapshot();
            } else {
                store.execute(&write(&mut random));
            }
        }

        let before = store.contents();
        store = Store::open(store.close(), config.clone(), threads)?;
        if store.contents() != before {
            return Err(format!("seed {seed}: the keys differ after restart {restart}"));
        }
    }
    Ok(())
}

#[test]
fn every_type_and_its_history_survive_restarts() {
    for seed in 0..scaled(400) {
        restart_repeatedly(seed, [1, 1, 3][seed as usize % 3], random_write).unwrap();
    }
}

#[test]
fn deltas_of_strings_and_their_history_survive_restarts() {
    for seed in 0..scaled(200) {
        restart_repeatedly(seed, [1, 1, 3][seed as usize % 3], random_string_write).unwrap();
    }
}

fn first_failure(bug: Fault) -> String {
    inject(Some(bug));
    (0..400)
        .find_map(|seed| restart_repeatedly(seed, 1, random_write).err())
        .expect("the injected bug must be detected")
}

#[test]
fn detects_patch_applied_twice() {
    let found = first_failure(Fault::PatchAppliedTwice);
    assert!(found.contains("the keys differ") || found.contains("cannot apply revision"), "{found}");
}

#[test]
fn detects_deleted_base_in_the_tail_taken_for_damage() {
    let found = first_failure(Fault::AbsentBaseIsDamage);
    assert!(found.contains("but it is missing"), "{found}");
}

/// Returns a command that pushes `count` numbered elements of 1,000 bytes to the list, and trims it to 3,000 elements.
fn rotate(first: u64, count: u64) -> Command<'static> {
    fn run(call: &mut Call) -> Result<(), Error> {
        let list = call.keys.edit(0, Kind::List)?;
        for element in call.arguments {
            list.insert(list.len(), element);
        }
        list.cut(0..list.len().saturating_sub(3_000));
        Ok(())
    }

    let arguments = (first..first + count).map(|number| format!("{number:1000}").into_bytes().into()).collect();
    let keys = vec![OperationKey { key: key(0), is_written: true }];
    Command::Operation(Operation { function: run, keys, arguments, adds_data: true, properties: Default::default() })
}

/// Rotates a list of three pieces between all steps of a snapshot, and returns whether it is the same after a restart.
fn rotating_list_survives() -> bool {
    let mut store = Store::with_history(SimDisk::new(), 0);
    store.execute(&rotate(0, 3_000));

    let mut steps = 0;
    while store.step_snapshot() {
        steps += 1;
        store.execute(&rotate(3_000 + steps, 1));
    }
    assert!(steps > 3, "each piece takes a step of its own");

    let before = store.contents();
    Store::open(store.close(), Config::default(), 2).is_ok_and(|mut store| store.contents() == before)
}

#[test]
fn a_snapshot_has_a_large_collection_as_of_one_revision() {
    assert!(rotating_list_survives());
}

#[test]
fn detects_pieces_from_different_versions() {
    inject(Some(Fault::PieceFromNewRoot));
    assert!(!rotating_list_survives());
}

#[test]
fn older_versions_of_large_collections_multiply_neither_the_snapshot_nor_memory() {
    let mut store = Store::with_history(SimDisk::new(), 8);
    let edit = |store: &mut Store, count, seed| {
        for (number, kind) in (1..).zip(Kind::ALL) {
            store.execute(&random_edits(key(number), kind, count, seed));
        }
    };

    edit(&mut store, 4_000, 0);
    while store.step_snapshot() {}
    let one_version = store.snapshot_bytes();

    for seed in 1..=8 {
        edit(&mut store, 1, seed);
    }
    while store.step_snapshot() {}
    assert!(store.snapshot_bytes() < 2 * one_version, "{} and {one_version} bytes", store.snapshot_bytes());

    store.execute(&rotate(0, 3_000));
    for number in 3_000..3_008 {
        store.execute(&rotate(number, 1));
    }
    while store.step_snapshot() {}
    assert!(store.snapshot_bytes() < 4 << 20);
    assert!(store.snapshot_bytes() as u64 <= store.engine.snapshot_bytes(), "the reserved disk space suffices");

    let newest = |store: &mut Store| [0, 1, 3, 5].map(|at| store.execute(&Command::Peek { key: key(at) }));
    let before = newest(&mut store);
    let last = store.engine.revision();
    let oldest = Command::GetAt { key: key(0), revision: Revision(last.0 - 8) };
    let first = store.execute(&oldest);

    let mut store = Store::with_history(store.close(), 8);
    assert_eq!(store.execute(&oldest), first);
    let totals = store.engine.stats().totals;
    assert!(totals.history_bytes < totals.node_bytes, "{totals:?}");

    // A store with less history, or none, loads the same files.
    for history in [2, 0] {
        store = Store::with_history(store.close(), history);
        assert_eq!(newest(&mut store), before);
    }
}

#[test]
fn a_collection_above_the_memory_limit_stops_the_start() {
    let mut store = Store::with_history(SimDisk::new(), 0);
    store.execute(&rotate(0, 3_000));
    while store.step_snapshot() {}
    let error = Store::open(store.close(), Config { memory_bytes_max: 1 << 20, ..Config::default() }, 1).err().unwrap();
    assert!(error.contains("Raise the limit"), "{error}");
}

/// Writes one commit for each effect. With `has_snapshot`, all of them are in the tail of a snapshot without keys.
fn directory_with(effects: &[Effect<'_>], has_snapshot: bool) -> SimDisk {
    let disk = SimDisk::new();
    let recovery = Recovery::open(std::sync::Arc::new(disk.clone()), options(Policy::Always)).unwrap();
    let mut writer = recovery.load(&mut Replica::default()).unwrap().resume(0).unwrap();

    for (revision, effect) in (1..).map(Revision).zip(effects) {
        let encoded = Encoded::new([effect]).unwrap();
        let reservation = writer.space().reserve(encoded.size(), Purpose::Write, writer.last()).unwrap();
        writer.append(vec![Batch { revision, term: 0, encoded, reservation }], 0).unwrap();
    }
    writer.sync().unwrap();

    if has_snapshot {
        writer.snapshots().begin(Revision(0)).unwrap().finish(writer.last(), writer.last(), 0).unwrap();
    }
    writer.close(0).unwrap();
    disk
}

#[test]
fn a_patch_that_does_not_fit_its_key_is_damage() {
    let patch = |kind, base: u64, edits: &'static [u8]| {
        let base = (base > 0).then_some(Revision(base));
        Effect::Patch { key: key(0), kind, base, edits: edits.into(), expires_at_ms: None }
    };
    let push = &b"\x30\x00\x01x"[..];
    let delete = Effect::Delete { key: key(0), reason: Reason::Asked };
    let list = |base| patch(Kind::List, base, push);

    for (effects, has_snapshot, flaw) in [
        (vec![list(0), list(1), list(1)], false, "expected the key at revision 1, found revision 2"),
        (vec![list(0), patch(Kind::Set, 1, b"")], false, "a value of another type"),
        (vec![patch(Kind::List, 0, b"\x30")], false, "an edit is incomplete"),
        (vec![list(9), delete.clone()], false, "but it is missing"),
        (vec![list(9)], true, "but it is missing"),
        (vec![list(9), Effect::Clear(Database::new(1).unwrap())], true, "but it is missing"),
    ] {
        for threads in [1, 2] {
            let disk = directory_with(&effects, has_snapshot);
            let error = open_with(Config::default(), &disk, options(Policy::Always), 0, threads).err().unwrap();
            assert!(matches!(error, JournalError::Damaged { .. }) && error.to_string().contains(flaw), "{error}");
        }
    }

    for explanation in [delete, Effect::Clear(Database::ZERO), list(0)] {
        Store::open(directory_with(&[list(9), explanation], true), Config::default(), 2).unwrap();
    }
}
