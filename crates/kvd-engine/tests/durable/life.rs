//! The crash-test workload: one run of a store, from recovery until a power cut or shutdown.
//!
//! It executes commands, clock ticks, expiry sweeps, transactions, flushes and snapshots in random order on one thread,
//! with a watch attached. Each response is reported to the oracle once the store allows it to be sent.

mod past;
mod snapshot;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use kvd_engine::{Config, Engine, Watch, Worker};
use kvd_journal::{Error as JournalError, Options, Policy, Recovery, Report};
use kvd_testkit::crash::{self, Ended};
use kvd_testkit::disk::{Geometry, SimDisk};
use kvd_testkit::durability::{Oracle, Replica, State, Version};
use kvd_testkit::history_model::HistoryModel;
use kvd_types::*;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::durable::model::{Expected, Model, is_alive};

/// The keys in use. The first few are hot, so that operations conflict. All keys fit in a few buckets of one index
/// segment.
pub(crate) const KEYS: [&str; 21] =
    ["", "a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l", "m", "n", "o", "p", "q", "r", "s", "t"];

/// The number of hot keys.
const HOT_KEYS: usize = 6;

pub(crate) fn key(name: &str) -> Key<'static> {
    Key::new(name.as_bytes().to_vec()).unwrap()
}

pub(crate) fn options(policy: Policy) -> Options {
    Options { epoch: Epoch(0xe90c_0001), entropy: 0x0123_4567_89ab_cdef, segment_bytes: 4096, policy }
}

/// The parameters of a workload, derived from its seed.
#[derive(Clone)]
pub(crate) struct Workload {
    options: Options,
    geometry: Geometry,
    random: SmallRng,
    steps: usize,
    /// The store's time at each commit, across all restarts.
    times: BTreeMap<Revision, u64>,
    /// The number of older versions kept per key, which is the same after every restart.
    history: usize,
    /// A reference model of all commits that have survived, across all restarts.
    history_model: HistoryModel,
}

/// Reports a violated guarantee with the given message.
fn broken<T>(what: String) -> Result<T, Ended> {
    Err(Ended::Broken(what))
}

/// One run of a store between two restarts.
struct StoreRun<'w> {
    random: &'w mut SmallRng,
    times: &'w mut BTreeMap<Revision, u64>,
    history: usize,
    history_model: &'w mut HistoryModel,
    disk: &'w SimDisk,
    oracle: &'w mut Oracle,
    policy: Policy,
    engine: Engine,
    worker: Worker,
    watch: Watch,
    model: Model,
    now_ms: u64,
    /// Pending responses: the revision that must be visible before each is sent, and the revision that it reveals.
    responses: Vec<(Revision, Revision)>,
}

/// Replays a directory into a plain map, independently of the engine.
pub(crate) fn replica(disk: &SimDisk, options: Options) -> Result<(Report, State), JournalError> {
    let mut replica = Replica::default();
    let replayed = Recovery::open(Arc::new(disk.fork()), options)?.load(&mut replica)?;
    Ok((replayed.report().clone(), replica.state))
}

pub(crate) fn open(disk: &SimDisk, options: Options, threads: usize) -> Result<(Engine, Report), JournalError> {
    open_with(Config::default(), disk, options, 0, threads)
}

pub(crate) fn open_with(
    config: Config,
    disk: &SimDisk,
    options: Options,
    now_ms: u64,
    threads: usize,
) -> Result<(Engine, Report), JournalError> {
    Engine::recover(config, Arc::new(disk.clone()), options, now_ms, threads, &|_| {})
}

/// Checks that the store's contents and size totals match `state` for a reader at `now_ms`.
pub(crate) fn compare(engine: &Engine, worker: &mut Worker, state: &State, now_ms: u64) -> Result<(), String> {
    let totals = engine.stats().totals;
    let keys = state.keys().map(|key| key.len() as u64);
    let values = state.values().map(|version| version.value.len() as u64);
    let expected = (state.len() as u64, keys.sum::<u64>(), values.sum::<u64>());
    let found = (totals.keys, totals.key_bytes, totals.value_bytes);
    if found != expected {
        return Err(format!("the sizes are {found:?}, and should be {expected:?}"));
    }

    for key in KEYS.map(key) {
        let expected = state.get(key.as_bytes()).filter(|version| is_alive(version, now_ms));
        let found = get(engine, worker, &key);
        if found.as_ref() != expected {
            return Err(format!("key {key:?} is {found:?}, and should be {expected:?}"));
        }
    }
    Ok(())
}

fn get(engine: &Engine, worker: &mut Worker, key: &Key<'_>) -> Option<Version> {
    let Ok(Reply::Got { entry, .. }) = engine.execute(worker, &Command::Get { key: key.borrow() }) else {
        panic!("the get failed");
    };
    let version = |entry: Entry| {
        let Entry { value, collection: _, content_type, expiry, revision } = entry;
        let expires_at_ms = expiry.map(|expiry| Now::default().wall_ms_at(expiry));
        Version { revision, value, content_type, expires_at_ms }
    };
    entry.map(version)
}

impl crash::Workload for Workload {
    type Oracle = Oracle;

    fn new(seed: u64) -> Workload {
        let mut random = SmallRng::seed_from_u64(seed);
        let policy = [Policy::Always, Policy::Interval(20), Policy::Off][random.random_range(0..3)];
        let (page, sector) = [(64, 16), (512, 512), (4096, 512)][random.random_range(0..3)];
        let options = Options { entropy: random.random(), ..options(policy) };
        let steps = random.random_range(5..40);
        let history = [0, 0, 1, 3][random.random_range(0..4)];
        Workload {
            options,
            geometry: Geometry { page, sector },
            random,
            steps,
            times: BTreeMap::new(),
            history,
            history_model: HistoryModel::default(),
        }
    }

    fn geometry(&self) -> Geometry {
        self.geometry
    }

    fn run(&mut self, disk: &SimDisk, oracle: &mut Oracle) -> Result<(), Ended> {
        let ended = |what: &str, error: JournalError| match error {
            JournalError::DiskFull { .. } => Ended::Full,
            _ if disk.is_dead() || disk.has_failed() => Ended::Dead,
            error => Ended::Broken(format!("{what}: {error}")),
        };

        let (report, state) = replica(disk, self.options).map_err(|error| ended("recovery failed", error))?;
        if !report.snapshots_damaged.is_empty() {
            return broken(format!("snapshots are damaged: {:?}", report.snapshots_damaged));
        }
        oracle.recovered(report.last, &state).map_err(Ended::Broken)?;

        let config = Config { history: self.history, ..Config::default() };
        let threads = [1, 1, 1, 3][self.random.random_range(0..4)];
        // Restart with the system clock at its last value.
        let now_ms = report.now_ms.max(self.times.get(&report.last).copied().unwrap_or_default());
        let (engine, found) = open_with(config, disk, self.options, now_ms, threads)
            .map_err(|error| ended("the engine failed to start", error))?;
        if found != report {
            return broken(format!("the engine recovered {found:?}, expected {report:?}"));
        }

        let last = engine.stats().revision;
        if engine.durability().expect("it has a journal").durable < last {
            // The disk has no space for a new segment. Readers see the recovered data, so it counts as acknowledged.
            oracle.acknowledged(report.last);
            if self.random.random() {
                return Err(Ended::Full);
            }
            disk.set_capacity(u64::MAX);
            engine.flush(0).map_err(|error| ended("the delayed journal start failed", error))?;
        }
        oracle.resumed(last).map_err(Ended::Broken)?;

        let mut worker = engine.worker();
        compare(&engine, &mut worker, &state, now_ms).map_err(Ended::Broken)?;

        // An earlier start that crashed may already have skipped revisions.
        for jump in &report.jumps {
            self.history_model.resume(jump.from, jump.to);
        }
        self.history_model.resume(report.last, last);
        if self.history > 0 {
            past::compare_past(&engine, &mut worker, &self.history_model, past::depth(self.history), last)
                .map_err(Ended::Broken)?;
        }

        let mut run = StoreRun {
            random: &mut self.random,
            times: &mut self.times,
            history: self.history,
            history_model: &mut self.history_model,
            disk,
            oracle,
            policy: self.options.policy,
            watch: engine.watch(None).expect("watching from the next commit succeeds"),
            engine,
            worker,
            model: Model::new(last, state),
            now_ms,
            responses: Vec::new(),
        };

        if self.steps > 0 && run.random.random() {
            run.flush()?;
            let sets = KEYS.map(|name| Set { key: key(name), condition: Condition::Always, ..run.set() }).to_vec();
            run.run(&Command::MultiSet { sets })?;
        }

        for _ in 0..self.steps {
            let stepped = run.step();
            // Check the watch even after a power cut: whatever is visible now was also visible just before the cut.
            run.watch()?;
            stepped?;
            run.acknowledge_responses();
        }
        if self.steps > 0 { run.end() } else { Ok(()) }
    }

    fn idle(&self) -> Workload {
        Workload { steps: 0, ..self.clone() }
    }
}

impl StoreRun<'_> {
    fn step(&mut self) -> Result<(), Ended> {
        match self.random.random_range(0..100) {
            0..45 => self.write()?,
            45..55 => {
                self.now_ms += self.random.random_range(1..30);
                self.engine.tick(self.now_ms);
            }
            55..60 => self.sweep()?,
            60..68 => self.update()?,
            68..74 => self.read()?,
            74..78 => self.read_past()?,
            78..80 => self.engine.rekey(&mut self.worker),
            80..92 => self.flush()?,
            92..95 => self.unless_dead(self.engine.mark(self.now_ms))?,
            _ => self.snapshot()?,
        }
        Ok(())
    }

    /// Reports to the oracle the responses that may now be sent.
    fn acknowledge_responses(&mut self) {
        if self.policy == Policy::Always {
            let visible = self.engine.revision();
            let oracle = &mut *self.oracle;
            self.responses.retain(|(position, revealed)| {
                if *position <= visible {
                    oracle.acknowledged(*revealed);
                }
                *position > visible
            });
        }
        self.oracle.acknowledged(self.engine.durability().expect("it has a journal").durable);
    }

    fn write(&mut self) -> Result<(), Ended> {
        let command = match self.random.random_range(0..100) {
            0..8 if self.history > 0 => return self.rollback(),
            0..35 => Command::Set(self.set()),
            35..50 => Command::MultiSet { sets: self.sets() },
            50..60 => Command::Delete(Delete::new(self.key())),
            60..70 => self.append(),
            70..85 => self.transaction(),
            85..95 => {
                let keys = self.keys();
                Command::MultiDelete { deletes: keys.into_iter().map(Delete::new).collect(), require_all: false }
            }
            _ => Command::Clear,
        };
        self.run(&command)
    }

    fn run(&mut self, command: &Command<'static>) -> Result<(), Ended> {
        let expected = self.model.expect(command, self.now_ms);
        let revealed = self.model.revealed_revision(command);

        let result = self.engine.execute(&mut self.worker, command);
        if let Expected::Effects(effects) = &expected {
            self.note_expired(effects)?;
        }
        let revision = match &result {
            Ok(
                Reply::Set { revision, .. }
                | Reply::MultiSet { revision, .. }
                | Reply::Deleted { revision, .. }
                | Reply::MultiDeleted { revision, .. }
                | Reply::Modified { revision, .. }
                | Reply::Transaction { revision, .. }
                | Reply::Cleared { revision, .. },
            ) => *revision,
            Ok(other) => panic!("unexpected reply to a write: {other:?}"),
            Err(Error::PreconditionFailed { .. } | Error::OperationFailed { .. }) => Revision(0),
            Err(error) => return self.refused(error),
        };

        match expected {
            Expected::Refused if result.is_err() => {}
            Expected::Effects(effects) if effects.is_empty() && result.is_ok() => {}
            Expected::Effects(effects) if result.is_ok() => {
                return self.committed(revision, effects);
            }
            _ => return broken(format!("unexpected result for {command:?}: {result:?}")),
        }
        self.responses.push((self.worker.position().revision(), revealed));
        Ok(())
    }

    fn committed(&mut self, revision: Revision, effects: Vec<Effect<'static>>) -> Result<(), Ended> {
        self.note(revision, effects)?;
        self.responses.push((self.worker.position().revision(), revision));
        Ok(())
    }

    /// Records the commit that removes the expired keys which `effects` overwrite, unless the store has refused it.
    fn note_expired(&mut self, effects: &[Effect<'static>]) -> Result<(), Ended> {
        let puts = effects.iter().filter(|effect| matches!(effect, Effect::Put { .. }));
        let sweep = self.model.expect_sweep(self.now_ms);
        let removals =
            Vec::from_iter(puts.filter_map(|put| sweep.iter().find(|removal| removal.key() == put.key()).cloned()));

        let next = Revision(self.model.last().0 + 1);
        if removals.is_empty() || self.engine.stats().revision < next { Ok(()) } else { self.note(next, removals) }
    }

    /// Records a commit in the model without queueing a response for it.
    fn note(&mut self, revision: Revision, effects: Vec<Effect<'static>>) -> Result<(), Ended> {
        if revision.0 != self.model.last().0 + 1 {
            return broken(format!("a commit has revision {revision} after {}", self.model.last()));
        }

        self.model.commit(revision, &effects);
        self.times.insert(revision, self.now_ms);
        self.history_model.commit(revision, self.now_ms, effects.clone());
        self.oracle.tried(revision, effects);
        Ok(())
    }

    /// Handles the error of a write whose failure cannot be explained by a failed condition.
    fn refused(&self, error: &Error) -> Result<(), Ended> {
        match error {
            Error::JournalFailed if self.disk.is_dead() || self.disk.has_failed() => Err(Ended::Dead),
            Error::DiskFull { .. } if self.engine.durability().expect("it has a journal").is_full => Ok(()),
            error => broken(format!("a write was rejected: {error}")),
        }
    }

    fn sweep(&mut self) -> Result<(), Ended> {
        while self.engine.maintain(&mut self.worker) {}
        let effects = self.model.expect_sweep(self.now_ms);
        self.engine.sweep(&mut self.worker, 100);

        let last = self.engine.stats().revision;
        let is_full = self.engine.durability().expect("it has a journal").is_full;
        if last == self.model.last() {
            return match () {
                () if self.disk.is_dead() || self.disk.has_failed() => Err(Ended::Dead),
                () if effects.is_empty() || is_full => Ok(()),
                () => broken("the sweep did not remove expired keys".to_owned()),
            };
        }
        self.committed(last, effects)
    }

    /// Runs an uncontended transaction that reads one key and writes another.
    fn update(&mut self) -> Result<(), Ended> {
        let read = self.key();
        let set = Set { condition: Condition::Always, ..self.set() };

        let mut update = self.engine.update().expect("few transactions are open");
        let start = update.revision();
        self.responses.push((update.position().revision(), start));
        let found = update.get(&self.engine, &mut self.worker, &read).expect("there is no memory limit");
        let expected = self.model.alive(read.as_bytes(), self.now_ms);
        if start != self.model.last() || found.map(|entry| entry.revision) != expected.map(|version| version.revision) {
            return broken(format!("an update at {start} read the wrong version of {read:?}"));
        }

        update.set(set.clone()).expect("it is small");
        let Expected::Effects(effects) = self.model.expect(&Command::Set(set), self.now_ms) else {
            panic!("no condition");
        };
        let committed = update.commit(&self.engine, &mut self.worker);
        self.note_expired(&effects)?;
        match committed {
            Ok(revision) => self.committed(revision, effects),
            Err(error) => self.refused(&error),
        }
    }

    /// Checks that a read returns the visible state. Its response is sent immediately.
    fn read(&mut self) -> Result<(), Ended> {
        let key = self.key();
        let found = get(&self.engine, &mut self.worker, &key);
        let visible = self.engine.revision();
        let Some(state) = self.model.at(visible) else {
            return broken(format!("readers see revision {visible}, which was never assigned"));
        };

        let now_ms = self.engine.readers_now().wall_ms();
        if now_ms > self.now_ms || visible == self.model.last() && now_ms < self.now_ms {
            return broken(format!("reader time is {now_ms} at {}", self.now_ms));
        }

        let expected = state.get(key.as_bytes()).filter(|version| is_alive(version, now_ms));
        if found.as_ref() != expected {
            return broken(format!("at {visible} {key:?} is {found:?}, and should be {expected:?}"));
        }

        if self.policy == Policy::Always {
            self.oracle.acknowledged(visible);
        }
        Ok(())
    }

    /// Checks that the watch sees each commit once and in order. A commit delivered to a watch counts as acknowledged.
    fn watch(&mut self) -> Result<(), Ended> {
        while let Poll::Ready(commits) = self.watch.poll_commits(&mut Context::from_waker(Waker::noop()), 3) {
            for commit in commits.expect("the change feed retains more than this test writes") {
                let revision = commit.revision();
                let position = self.watch.position();
                if revision.0 != position.0 + 1 || self.model.at(revision).is_none() {
                    return broken(format!("commit {revision} is shown after {position}"));
                }

                self.watch.advance_past(revision);
                if self.policy == Policy::Always {
                    self.oracle.acknowledged(revision);
                }
            }
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Ended> {
        self.unless_dead(self.engine.flush(self.now_ms))
    }

    /// Ends the run on any error, and reports a violation unless the disk has failed or lost power.
    fn unless_dead<T>(&self, result: Result<T, JournalError>) -> Result<(), Ended> {
        match result {
            Ok(_) => Ok(()),
            Err(_) if self.disk.is_dead() || self.disk.has_failed() => Err(Ended::Dead),
            Err(error) => broken(format!("a step fails: {error}")),
        }
    }

    fn end(mut self) -> Result<(), Ended> {
        if self.random.random() {
            self.engine.close();
            self.unless_dead(self.engine.finish(self.now_ms))?;
            self.acknowledge_responses();
            if !self.responses.is_empty() && self.policy == Policy::Always {
                return broken("responses are still pending after a clean shutdown".to_owned());
            }
        }
        Ok(())
    }

    fn key(&mut self) -> Key<'static> {
        let count = [HOT_KEYS, HOT_KEYS, KEYS.len()][self.random.random_range(0..3)];
        key(KEYS[self.random.random_range(0..count)])
    }

    fn keys(&mut self) -> Vec<Key<'static>> {
        let key_count = [HOT_KEYS, HOT_KEYS, KEYS.len()][self.random.random_range(0..3)];
        let mut keys = KEYS[..key_count].to_vec();
        let count = self.random.random_range(1..4);
        (0..count).map(|_| key(keys.swap_remove(self.random.random_range(0..keys.len())))).collect()
    }

    fn append(&mut self) -> Command<'static> {
        let len = [0, 10, 700][self.random.random_range(0..3)];
        let rule = Rule::Append { bytes: Bytes::from(vec![self.random.random::<u8>(); len]) };
        Command::Modify(Modify { key: self.key(), rule, condition: Condition::Always })
    }

    fn transaction(&mut self) -> Command<'static> {
        let checks = (0..self.random.random_range(0..2)).map(|_| {
            let condition = [Condition::Absent, Condition::Exists][self.random.random_range(0..2)].clone();
            Check { key: self.key(), condition }
        });
        let checks = checks.collect();
        let commands = self.branch();
        let otherwise = self.random.random::<bool>().then(|| self.branch());
        Command::Transaction(Transaction { checks, commands, otherwise, on_failure: OnFailure::Abort, encoder: None })
    }

    fn branch(&mut self) -> Vec<Command<'static>> {
        let commands = (0..self.random.random_range(1..5)).map(|_| match self.random.random_range(0..4) {
            0 => Command::Set(self.set()),
            1 => self.append(),
            2 => {
                let from = self.key();
                let to = self.key();
                let keep = self.random.random();
                Command::Transfer(Transfer { from, to, replace: true, keep })
            }
            _ => Command::Delete(Delete::new(self.key())),
        });
        commands.collect()
    }

    fn sets(&mut self) -> Vec<Set<'static>> {
        self.keys().into_iter().map(|key| Set { key, ..self.set() }).collect()
    }

    fn set(&mut self) -> Set<'static> {
        let len = [0, 10, 100, 700, 5000][[0, 1, 1, 1, 2, 2, 2, 3, 3, 4][self.random.random_range(0..10)]];
        let key = self.key();
        let random = &mut *self.random;
        Set {
            key,
            value: Bytes::from(vec![random.random::<u8>(); len]),
            content_type: random.random::<bool>().then(|| ContentType::new(b"text/plain").unwrap()),
            ttl: [Ttl::None, Ttl::None, Ttl::Keep, Ttl::Ms(random.random_range(1..60))][random.random_range(0..4)],
            condition: [Condition::Always, Condition::Always, Condition::Absent, Condition::Exists]
                [random.random_range(0..4)]
            .clone(),
        }
    }
}
