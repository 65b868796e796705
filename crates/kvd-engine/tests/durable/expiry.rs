//! Tests TTLs while the system clock is stepped forwards and backwards by hours or years, before, during and after a
//! run.
//!
//! An absolute expiry time follows the system clock. A relative TTL elapses regardless of clock changes. After a
//! restart, expiry times use the system clock as of the last reported fsync.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use kvd_engine::{Config, Engine, Worker};
use kvd_failpoints::{Fault, inject};
use kvd_journal::Policy;
use kvd_testkit::disk::SimDisk;
use kvd_testkit::scaled;
use kvd_types::*;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::TestRunner;

use crate::durable::life::options;

const KEYS: u8 = 6;

const HOUR_MS: u64 = 3_600_000;
const YEAR_MS: u64 = 365 * 24 * HOUR_MS;

/// The maximum allowed error of an expiry time on disk, in milliseconds.
const WRONG_MS_MAX: u64 = 1_000;

#[derive(Clone, Copy, Debug)]
enum Write {
    Set(u8, Lifetime),
    /// Appends to a key, keeping its expiry if the key exists.
    Append(u8),
    Expire(u8, Lifetime),
    /// Copies the first key to the second.
    Copy(u8, u8),
}

#[derive(Clone, Copy, Debug)]
enum Lifetime {
    Default,
    Forever,
    Keep,
    For(u64),
    /// An absolute expiry time, as an offset in milliseconds from the system clock. May be negative.
    Until(i64),
}

#[derive(Clone, Debug)]
enum Step {
    Alone(Write),
    Together(Vec<Write>),
    /// Advances time by this many milliseconds.
    Pass(u64),
    /// Steps the system clock by this many milliseconds.
    Set(i64),
    Sweep,
    Flush,
    Snapshot,
    /// A clean shutdown or a crash, followed by a start with the system clock moved by `wall_by_ms`.
    Restart {
        is_crash: bool,
        wall_by_ms: i64,
        default_ttl_ms: Option<u64>,
    },
}

/// The expiry of each stored key.
type Ends = BTreeMap<u8, Option<Expiry>>;

fn key(number: u8) -> Key<'static> {
    Key::new(vec![number]).unwrap()
}

fn ttl(lifetime: Lifetime, now: Now) -> Ttl {
    match lifetime {
        Lifetime::Default => Ttl::Default,
        Lifetime::Forever => Ttl::None,
        Lifetime::Keep => Ttl::Keep,
        Lifetime::For(ms) => Ttl::Ms(ms),
        Lifetime::Until(by_ms) => Ttl::At(now.wall_ms().saturating_add_signed(by_ms)),
    }
}

fn command(write: Write, now: Now) -> Command<'static> {
    let modify = |number, rule| Command::Modify(Modify { key: key(number), rule, condition: Condition::Always });
    match write {
        Write::Set(number, lifetime) => Command::Set(Set { ttl: ttl(lifetime, now), ..Set::new(key(number), "v") }),
        Write::Append(number) => modify(number, Rule::Append { bytes: "v".into() }),
        Write::Expire(number, lifetime) => {
            modify(number, Rule::Expire { ttl: ttl(lifetime, now), only: ExpiryCondition::Always })
        }
        Write::Copy(from, to) => {
            Command::Transfer(Transfer { from: key(from), to: key(to), replace: true, keep: true })
        }
    }
}

/// The expected state of the store.
struct Model {
    ends: Ends,
    now: Now,
    default_ttl_ms: Option<u64>,
}

impl Model {
    fn alive(&self, number: u8) -> Option<Option<Expiry>> {
        self.ends.get(&number).copied().filter(|end| end.is_none_or(|expiry| !self.now.is_past(expiry)))
    }

    fn write(&mut self, write: Write) {
        let now = self.now;
        let default = self.default_ttl_ms.map(|ms| Expiry::Elapsed(now.elapsed_ms + ms));
        let end = |lifetime: Lifetime, before: Option<Option<Expiry>>| match ttl(lifetime, now) {
            Ttl::Default => default,
            Ttl::None => None,
            Ttl::Keep => before.unwrap_or(default),
            Ttl::Ms(ms) => Some(Expiry::Elapsed(now.elapsed_ms + ms)),
            Ttl::At(at_ms) => Some(Expiry::Wall(at_ms)),
        };

        match write {
            Write::Set(number, lifetime) => drop(self.ends.insert(number, end(lifetime, self.alive(number)))),
            Write::Append(number) => drop(self.ends.insert(number, end(Lifetime::Keep, self.alive(number)))),
            Write::Expire(number, lifetime) => {
                let Some(before) = self.alive(number) else { return };
                self.ends.insert(number, end(lifetime, Some(before)));
                // An expiry time in the past deletes the key immediately.
                if self.alive(number).is_none() {
                    self.ends.remove(&number);
                }
            }
            Write::Copy(from, to) => {
                if let Some(end) = self.alive(from)
                    && from != to
                {
                    self.ends.insert(to, end);
                }
            }
        }
    }

    /// Returns the expiries as they are stored on disk: converted to the current system clock.
    fn on_disk(&self) -> Ends {
        let by_wall = |end: &Option<Expiry>| end.map(|expiry| Expiry::Wall(self.now.wall_ms_at(expiry)));
        self.ends.iter().map(|(number, end)| (*number, by_wall(end))).collect()
    }
}

fn any_write() -> impl Strategy<Value = Write> {
    let lifetime = || {
        prop_oneof![
            2 => Just(Lifetime::Default),
            1 => Just(Lifetime::Forever),
            2 => Just(Lifetime::Keep),
            3 => prop_oneof![1u64..100, 1..2 * HOUR_MS].prop_map(Lifetime::For),
            2 => prop_oneof![-10i64..100, 1..2 * HOUR_MS as i64].prop_map(Lifetime::Until),
        ]
    };
    prop_oneof![
        4 => (0..KEYS, lifetime()).prop_map(|(key, lifetime)| Write::Set(key, lifetime)),
        1 => (0..KEYS).prop_map(Write::Append),
        1 => (0..KEYS, lifetime()).prop_map(|(key, lifetime)| Write::Expire(key, lifetime)),
        1 => (0..KEYS, 0..KEYS).prop_map(|(from, to)| Write::Copy(from, to)),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let by_ms = || {
        let far = prop_oneof![Just(HOUR_MS as i64), Just(8 * HOUR_MS as i64), Just(YEAR_MS as i64)];
        prop_oneof![
            1 => -1_500i64..1_500,
            2 => (far, any::<bool>()).prop_map(|(ms, is_back)| if is_back { -ms } else { ms }),
        ]
    };
    let restart = (any::<bool>(), by_ms(), prop::option::of(1u64..100));

    prop_oneof![
        8 => any_write().prop_map(Step::Alone),
        2 => vec(any_write(), 1..4).prop_map(Step::Together),
        4 => prop_oneof![1u64..60, Just(HOUR_MS)].prop_map(Step::Pass),
        3 => by_ms().prop_map(Step::Set),
        1 => Just(Step::Sweep),
        2 => Just(Step::Flush),
        1 => Just(Step::Snapshot),
        2 => restart.prop_map(|(is_crash, wall_by_ms, default_ttl_ms)| {
            Step::Restart { is_crash, wall_by_ms, default_ttl_ms }
        }),
    ]
}

fn open(disk: &SimDisk, model: &Model) -> (Engine, Worker) {
    let config = Config { default_ttl_ms: model.default_ttl_ms, ..Config::default() };
    let now_ms = model.now.elapsed_ms;
    let disk = Arc::new(disk.clone());
    let (engine, _) = Engine::recover(config, disk, options(Policy::Always), now_ms, 1, &|_| {}).unwrap();
    let worker = engine.worker();
    (engine, worker)
}

fn snapshot(engine: &Engine, worker: &mut Worker, now: Now) {
    let mut run = engine.begin_snapshot(worker).unwrap().unwrap();
    while run.advance(worker, 1).unwrap() {}
    run.finish(now.elapsed_ms).unwrap();
}

fn run(steps: Vec<Step>) -> Result<(), TestCaseError> {
    let mut disk = SimDisk::new();
    let mut model = Model { ends: Ends::new(), now: Now::at(10 * YEAR_MS), default_ttl_ms: None };
    let (mut engine, mut worker) = open(&disk, &model);

    for step in steps {
        match step {
            Step::Alone(write) => {
                engine.execute(&mut worker, &command(write, model.now)).unwrap();
                model.write(write);
            }
            Step::Together(writes) => {
                let commands = writes.iter().map(|write| command(*write, model.now)).collect();
                let transaction = Transaction {
                    checks: vec![],
                    commands,
                    otherwise: None,
                    on_failure: OnFailure::Abort,
                    encoder: None,
                };
                engine.execute(&mut worker, &Command::Transaction(transaction)).unwrap();

                let mut expired = model.ends.clone();
                expired.retain(|number, _| model.alive(*number).is_none());
                for write in writes {
                    model.write(write);
                }
                // An expired key that is set and then deleted is left unchanged, so it remains until the sweep.
                for (number, end) in expired {
                    model.ends.entry(number).or_insert(end);
                }
            }
            Step::Pass(ms) => {
                model.now.elapsed_ms += ms;
                engine.tick_to(model.now);
            }
            Step::Set(by_ms) => {
                model.now.offset_ms += by_ms;
                engine.tick_to(model.now);
                // The engine treats clock offsets that differ by less than 2 ms as equal.
                prop_assert!(engine.now().offset_ms.abs_diff(model.now.offset_ms) < 2);
                model.now = engine.now();
            }
            Step::Sweep => {
                engine.sweep(&mut worker, usize::MAX);
                let now = model.now;
                model.ends.retain(|_, end| end.is_none_or(|expiry| !now.is_past(expiry)));
            }
            Step::Flush => drop(engine.flush(model.now.elapsed_ms).unwrap()),
            Step::Snapshot => snapshot(&engine, &mut worker, model.now),
            Step::Restart { is_crash, wall_by_ms, default_ttl_ms } => {
                let reported = engine.revision();
                engine.flush(model.now.elapsed_ms).unwrap();
                if engine.has_outdated_times() {
                    prop_assert_eq!(
                        engine.revision(),
                        reported,
                        "an fsync must not be reported while expiry times \
                         on disk are outdated"
                    );
                    snapshot(&engine, &mut worker, model.now);
                }
                prop_assert_eq!(engine.revision(), engine.stats().revision);

                if !is_crash {
                    engine.close();
                    engine.finish(model.now.elapsed_ms).unwrap();
                }
                // The engine and its worker keep the directory locked.
                drop((worker, engine));
                disk = disk.after_power_cut(7);

                let on_disk = model.on_disk();
                let now = Now::at(model.now.wall_ms().saturating_add_signed(wall_by_ms));
                model = Model { ends: on_disk, now, default_ttl_ms };
                (engine, worker) = open(&disk, &model);

                engine.sweep(&mut worker, usize::MAX);
                for (number, end) in std::mem::take(&mut model.ends) {
                    let expected = end.map_or(u64::MAX, |expiry| now.wall_ms_at(expiry));
                    let found = stored_expiry(&engine, &mut worker, number);
                    let at_ms = match found {
                        Some(expiry) => expiry.map_or(u64::MAX, |expiry| now.wall_ms_at(expiry)),
                        None => expected.min(now.wall_ms()),
                    };
                    let wrong_ms = at_ms.abs_diff(expected);
                    prop_assert!(wrong_ms <= WRONG_MS_MAX, "{number} goes at {at_ms}, and should at {expected}");
                    // The recovered expiry time is within the allowed error, so copy it into the model.
                    model.ends.extend(found.map(|end| (number, end)));
                }
            }
        }

        for number in 0..KEYS {
            let found = stored_expiry(&engine, &mut worker, number);
            // The clock that readers use for expiry does not advance while a commit waits for fsync, so compare only
            // when all commits are visible.
            if engine.revision() == engine.stats().revision {
                prop_assert_eq!(found, model.alive(number), "key {} at {:?}", number, model.now);
            }
        }
        prop_assert_eq!(engine.stats().totals.keys, model.ends.len() as u64);
    }
    Ok(())
}

fn stored_expiry(engine: &Engine, worker: &mut Worker, number: u8) -> Option<Option<Expiry>> {
    engine.get_with(worker, &[number], |found| found.map(|found| found.expiry()))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(scaled(512)))]

    #[test]
    fn keys_expire_on_time_despite_clock_changes(steps in vec(step(), 1..60)) {
        run(steps)?;
    }
}

#[test]
fn detects_uncorrected_expiry_times_on_disk() {
    inject(Some(Fault::DurationsNotCorrected));
    let mut runner =
        TestRunner::new(ProptestConfig { cases: 2_000, failure_persistence: None, ..ProptestConfig::default() });
    let found = runner.run(&vec(step(), 1..60), run).expect_err("the injected bug must be detected").to_string();
    assert!(found.contains("and should at"), "unexpected symptom: {found}");
}

/// The clock that readers use for expiry advances together with the visible revision.
#[test]
fn key_renewed_just_before_expiry_is_never_missing() {
    let visibility = kvd_engine::Visibility::WhenDurable;
    let engine = Engine::open(Config { visibility, journal: true, ..Config::default() });
    let mut worker = engine.worker();
    let set = Set { ttl: Ttl::Ms(10), ..Set::new(key(1), "v") };
    engine.tick(100);
    engine.execute(&mut worker, &Command::Set(set)).unwrap();
    engine.make_visible(engine.seal().0);

    engine.tick(109);
    let rule = Rule::Expire { ttl: Ttl::None, only: ExpiryCondition::Always };
    let persist = Command::Modify(Modify { key: key(1), rule, condition: Condition::Always });
    engine.execute(&mut worker, &persist).unwrap();
    engine.tick(110);
    assert_eq!(stored_expiry(&engine, &mut worker, 1), Some(Some(Expiry::Elapsed(110))));

    let (sealed, _) = engine.seal();
    engine.tick(120);
    engine.make_visible(sealed);
    assert_eq!(stored_expiry(&engine, &mut worker, 1), Some(None));
    assert_eq!(engine.readers_now(), Now::at(120));
}

#[test]
fn commits_after_a_clock_change_stay_invisible_until_a_snapshot() {
    let disk = SimDisk::new();
    let model = Model { ends: Ends::new(), now: Now::at(10 * YEAR_MS), default_ttl_ms: None };
    let (engine, mut worker) = open(&disk, &model);
    let mut watch = engine.watch(None).unwrap();
    let mut poll_count = move || match watch.poll_commits(&mut Context::from_waker(Waker::noop()), 9) {
        Poll::Pending => 0,
        Poll::Ready(commits) => {
            let commits = commits.unwrap();
            for commit in &commits {
                watch.advance_past(commit.revision());
            }
            commits.len()
        }
    };

    engine.execute(&mut worker, &command(Write::Set(0, Lifetime::For(HOUR_MS)), model.now)).unwrap();
    engine.flush(model.now.elapsed_ms).unwrap();
    assert_eq!(poll_count(), 1);

    let now = Now { offset_ms: HOUR_MS as i64, ..model.now };
    engine.tick_to(now);
    let before = engine.revision();
    engine.execute(&mut worker, &command(Write::Set(1, Lifetime::Forever), now)).unwrap();
    engine.flush(now.elapsed_ms).unwrap();
    assert_eq!((engine.revision(), poll_count()), (before, 0));

    snapshot(&engine, &mut worker, now);
    assert_eq!((engine.revision(), poll_count() > 0), (engine.stats().revision, true));
}
