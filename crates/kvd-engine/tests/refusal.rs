//! Tests a full store under the reject policy. A rejected write has no effect, deletes always succeed, memory stays
//! within the limit, and writes that fit are accepted. The workload includes TTLs, history and open views.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvd_engine::{Config, Engine, SHARED_BYTES, Worker};
use kvd_testkit::scaled;
use kvd_types::*;
use proptest::collection::vec;
use proptest::prelude::*;

const MAX: u64 = 1 << 20;

/// The number of bytes by which usage may exceed the memory limit: retired memory that a worker has not yet submitted
/// for reclamation, plus the index growth of one write.
const MARGIN: u64 = (256 << 10) + (64 << 10);

/// An upper bound on the bytes per key excluding the value: the name, the content type, the record header and the index
/// slot.
const BYTES_PER_KEY: u64 = 640;

const KEYS: u8 = 100;

#[derive(Clone, Copy, Debug)]
enum Write {
    Set { key: u8, len: usize, ttl: Ttl },
    Append { key: u8, len: usize },
    Expire { key: u8, ms: u64 },
    Delete { key: u8 },
    Transfer { from: u8, to: u8, keep: bool },
}

#[derive(Clone, Debug)]
enum Step {
    Alone(Write),
    /// Writes that run in one transaction.
    Together(Vec<Write>),
    MultiSet(BTreeMap<u8, usize>),
    /// Rolls a key back by `back` revisions.
    Rollback {
        key: u8,
        back: u64,
    },
    Tick {
        ms: u64,
    },
    Sweep,
    View,
    Maintain,
}

#[derive(Clone, Debug, PartialEq)]
struct Stored {
    value: Vec<u8>,
    expires_at_ms: Option<u64>,
}

/// The expected contents of the store, including expired keys that have not been swept.
#[derive(Clone, Default)]
struct Model {
    stored: BTreeMap<u8, Stored>,
    now_ms: u64,
}

fn key(number: u8) -> Key<'static> {
    Key::new(vec![b'k', number]).unwrap()
}

/// Returns a value whose bytes identify the step that wrote it.
fn value(step: usize, len: usize) -> Vec<u8> {
    vec![step as u8; len]
}

fn command(write: Write, step: usize) -> Command<'static> {
    let modify = |number, rule| Command::Modify(Modify { key: key(number), rule, condition: Condition::Always });
    match write {
        Write::Set { key: number, len, ttl } => Command::Set(Set { ttl, ..Set::new(key(number), value(step, len)) }),
        Write::Append { key, len } => modify(key, Rule::Append { bytes: value(step, len).into() }),
        Write::Expire { key, ms } => modify(key, Rule::Expire { ttl: Ttl::Ms(ms), only: ExpiryCondition::Always }),
        Write::Delete { key: number } => Command::Delete(Delete::new(key(number))),
        Write::Transfer { from, to, keep } => {
            Command::Transfer(Transfer { from: key(from), to: key(to), replace: true, keep })
        }
    }
}

impl Model {
    fn alive(&self, key: u8) -> Option<&Stored> {
        self.stored.get(&key).filter(|stored| stored.expires_at_ms.is_none_or(|at| at > self.now_ms))
    }

    fn write(&mut self, write: Write, step: usize) {
        match write {
            Write::Set { key, len, ttl } => {
                let expires_at_ms = match ttl {
                    Ttl::Keep => self.alive(key).and_then(|stored| stored.expires_at_ms),
                    Ttl::Ms(ms) => Some(self.now_ms + ms),
                    _ => None,
                };
                self.stored.insert(key, Stored { value: value(step, len), expires_at_ms });
            }
            Write::Append { key, len } => {
                let mut stored = self.alive(key).cloned().unwrap_or(Stored { value: vec![], expires_at_ms: None });
                stored.value.extend(value(step, len));
                self.stored.insert(key, stored);
            }
            Write::Expire { key, ms } => {
                if let Some(stored) = self.alive(key).cloned() {
                    self.stored.insert(key, Stored { expires_at_ms: Some(self.now_ms + ms), ..stored });
                }
            }
            Write::Delete { key } => {
                if self.alive(key).is_some() {
                    self.stored.remove(&key);
                }
            }
            Write::Transfer { from, to, keep } => {
                let Some(stored) = self.alive(from).cloned() else { return };
                if !keep {
                    self.stored.remove(&from);
                }
                self.stored.insert(to, stored);
            }
        }
    }

    /// Returns an upper bound on the bytes that a write allocates.
    fn allocated_bytes_max(&self, write: Write) -> u64 {
        let len = |key| self.stored.get(&key).map_or(0, |stored| stored.value.len());
        let value_len = match write {
            Write::Set { len, .. } => len,
            Write::Append { key, len: more } => len(key) + more,
            // Changing the expiry does not copy a large value.
            Write::Expire { key, .. } => Some(len(key)).filter(|len| *len < SHARED_BYTES).unwrap_or(0),
            Write::Delete { .. } => return 0,
            Write::Transfer { from, .. } => len(from),
        };
        value_len as u64 + BYTES_PER_KEY
    }

    fn value_bytes(&self) -> u64 {
        self.stored.values().map(|stored| stored.value.len() as u64).sum()
    }

    /// Returns whether an allocation of `allocated` bytes is certain to fit within the memory limit.
    fn has_space(&self, allocated: u64) -> bool {
        let allocated_bytes: usize =
            self.stored.values().map(|stored| kvd_tree::allocated_bytes(stored.value.len() + 32)).sum();
        allocated_bytes as u64 + self.stored.len() as u64 * BYTES_PER_KEY + allocated <= MAX
    }

    fn assert_matches(&self, engine: &Engine, worker: &mut Worker) {
        for number in 0..KEYS {
            let found = engine.get_with(worker, key(number).as_bytes(), |found| {
                let ends_at =
                    |found: &kvd_engine::Found<'_>| found.expiry().map(|expiry| Now::default().wall_ms_at(expiry));
                found.map(|found| Stored {
                    value: found.value_ref().string().unwrap().into_owned(),
                    expires_at_ms: ends_at(&found),
                })
            });
            assert_eq!(found.as_ref(), self.alive(number), "key {number}");
        }
    }
}

/// An engine together with its model.
struct World {
    engine: Engine,
    worker: Worker,
    model: Model,
    /// The model at each revision, or `None` for the intermediate revisions of a sweep.
    states: Vec<Option<Model>>,
    /// Whether older versions use memory that the model does not track.
    keeps_versions: bool,
}

impl World {
    /// Executes a command that allocates at most `allocated` bytes. If it succeeds, applies `update_model` to the model.
    fn execute(&mut self, command: &Command<'_>, allocated: u64, update_model: impl FnOnce(&mut Model)) {
        let has_space = self.model.has_space(allocated);
        let before = self.engine.stats();
        let result = self.engine.execute(&mut self.worker, command);
        let after = self.engine.stats();

        // A write removes the expired keys that it overwrites first, and may be rejected only then.
        let expired = after.operations.expired - before.operations.expired;
        if result.is_err() && expired > 0 {
            self.sweep();
            self.model.assert_matches(&self.engine, &mut self.worker);
        }

        match result {
            Ok(_) => update_model(&mut self.model),
            Err(Error::MemoryFull { needed, used, max }) => {
                assert!(used + needed > max);
                assert!(
                    self.keeps_versions || !has_space,
                    "{allocated} more bytes fit, but the \
                     write was rejected: {command:?}"
                );
                assert_eq!(after.totals.keys + expired, before.totals.keys);
                assert_eq!(after.revision > before.revision, expired > 0);
            }
            Err(Error::NeverFits { needed, most }) => {
                assert!(needed > most && most > MAX - 4_096 && allocated >= needed)
            }
            Err(Error::VersionDropped { .. } | Error::NoVersion { .. }) if matches!(command, Command::Rollback(_)) => {}
            Err(error) => panic!("{error}: {command:?}"),
        }
    }

    fn sweep(&mut self) {
        self.engine.sweep(&mut self.worker, usize::MAX);
        let now_ms = self.model.now_ms;
        self.model.stored.retain(|_, stored| stored.expires_at_ms.is_none_or(|at| at > now_ms));
    }

    fn step(&mut self, at: usize, step: &Step) {
        match step {
            Step::Alone(write) => {
                let command = command(*write, at);
                let allocated = self.model.allocated_bytes_max(*write);
                self.execute(&command, allocated, |model| model.write(*write, at));
            }
            Step::Together(writes) => {
                let commands = writes.iter().map(|write| command(*write, at)).collect();
                let on_failure = OnFailure::Abort;
                let transaction = Transaction { checks: vec![], commands, otherwise: None, on_failure, encoder: None };

                let mut model = self.model.clone();
                let mut allocated = 0;
                for write in writes {
                    // The engine reserves memory based on both the stored state and the transaction's earlier writes.
                    allocated += self.model.allocated_bytes_max(*write) + model.allocated_bytes_max(*write);
                    model.write(*write, at);
                }

                // An expired key that is set and then deleted is left unchanged, so it remains until the sweep.
                for (key, expired) in self.model.stored.iter().filter(|(key, _)| self.model.alive(**key).is_none()) {
                    model.stored.entry(*key).or_insert_with(|| expired.clone());
                }
                self.execute(&Command::Transaction(transaction), allocated, |current| *current = model);
            }
            Step::MultiSet(items) => {
                let sets = items.iter().map(|(number, len)| Set::new(key(*number), value(at, *len))).collect();
                let writes = items.iter().map(|(key, len)| Write::Set { key: *key, len: *len, ttl: Ttl::None });
                let allocated = writes.clone().map(|write| self.model.allocated_bytes_max(write)).sum();
                self.execute(&Command::MultiSet { sets }, allocated, |model| {
                    for write in writes {
                        model.write(write, at);
                    }
                });
            }
            Step::Rollback { key: number, back } => {
                let newest = self.engine.revision().0;
                let to = Revision(newest.saturating_sub(*back).max(1));
                let Some(state) = &self.states[to.0 as usize] else { return };
                let old = state.stored.get(number).cloned();
                let rollback = Rollback { key: key(*number), to, condition: Condition::Always };
                self.execute(&Command::Rollback(rollback), 0, |model| {
                    let old = old.expect("the target revision has a value");
                    let old_expiry = old.expires_at_ms.filter(|at| *at > model.now_ms);
                    let expires_at_ms = model.alive(*number).map_or(old_expiry, |current| current.expires_at_ms);
                    model.stored.insert(*number, Stored { expires_at_ms, ..old });
                });
            }
            Step::Tick { ms } => {
                self.model.now_ms += ms;
                self.engine.tick(self.model.now_ms);
            }
            Step::Sweep => self.sweep(),
            Step::View => unreachable!("views are opened by the caller"),
            Step::Maintain => while self.engine.maintain(&mut self.worker) {},
        }

        self.engine.seal();
        let revision = self.engine.revision().0 as usize;
        if self.states.len() <= revision {
            self.states.resize(revision, None);
            self.states.push(Some(self.model.clone()));
        }

        let totals = self.engine.stats().totals;
        assert_eq!((totals.keys, totals.value_bytes), (self.model.stored.len() as u64, self.model.value_bytes()));
        assert!(totals.memory_bytes() <= MAX + MARGIN, "{} bytes of {MAX} after {step:?}", totals.memory_bytes());
    }
}

fn len() -> impl Strategy<Value = usize> {
    // Values in the largest size range are large enough for the engine to share their buffers instead of copying them.
    prop_oneof![4 => 0usize..500, 4 => 500usize..10_000, 2 => SHARED_BYTES..100_000]
}

fn write() -> impl Strategy<Value = Write> {
    let ttl = prop_oneof![3 => Just(Ttl::None), 1 => Just(Ttl::Keep), 1 => (1u64..50).prop_map(Ttl::Ms)];
    prop_oneof![
        8 => (0..KEYS, len(), ttl).prop_map(|(key, len, ttl)| Write::Set { key, len, ttl }),
        3 => (0..KEYS, len()).prop_map(|(key, len)| Write::Append { key, len }),
        2 => (0..KEYS, 1u64..50).prop_map(|(key, ms)| Write::Expire { key, ms }),
        2 => (0..KEYS).prop_map(|key| Write::Delete { key }),
        1 => (0..KEYS, 0..KEYS, any::<bool>()).prop_map(|(from, to, keep)| Write::Transfer { from, to, keep }),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => write().prop_map(Step::Alone),
        2 => vec(write(), 1..5).prop_map(Step::Together),
        2 => prop::collection::btree_map(0..KEYS, len(), 1..6).prop_map(Step::MultiSet),
        1 => (0..KEYS, 0u64..20).prop_map(|(key, back)| Step::Rollback { key, back }),
        1 => (1u64..20).prop_map(|ms| Step::Tick { ms }),
        1 => Just(Step::Sweep),
        1 => Just(Step::View),
        1 => Just(Step::Maintain),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(scaled(64)))]

    #[test]
    fn rejected_writes_have_no_effect_and_writes_that_fit_succeed(
        steps in vec(step(), 1..200),
        history in prop_oneof![2 => Just(0usize), 1 => 1usize..3],
        journal in any::<bool>(),
        with_views in any::<bool>(),
    ) {
        let engine = Engine::open(Config { memory_bytes_max: MAX, history, journal, ..Config::default() });
        let worker = engine.worker();
        let model = Model::default();
        let states = vec![Some(model.clone())];
        let keeps_versions = history > 0 || with_views;
        let mut world = World { engine, worker, model, states, keeps_versions };

        // Start with a nearly full store.
        for key in 0..KEYS {
            world.step(0, &Step::Alone(Write::Set { key, len: 9_000, ttl: Ttl::None }));
        }

        let mut view = None;
        for (at, step) in steps.iter().enumerate() {
            match step {
                Step::View => view = with_views.then(|| world.engine.view().unwrap()),
                Step::Rollback { .. } if history == 0 => {}
                step => world.step(at + 1, step),
            }
        }
        world.model.assert_matches(&world.engine, &mut world.worker);
        drop(view);

        // Deleting all keys must free all memory, including history.
        for key in 0..KEYS {
            world.step(0, &Step::Alone(Write::Delete { key }));
        }
        world.step(0, &Step::Sweep);
        world.step(0, &Step::Alone(Write::Set { key: 0, len: 900_000, ttl: Ttl::None }));
        prop_assert_eq!(world.model.stored.len(), 1, "a value that fits an empty store must be accepted");
    }
}

#[test]
fn changing_the_expiry_of_a_large_value_needs_no_memory() {
    let engine = Engine::open(Config { memory_bytes_max: MAX, ..Config::default() });
    let mut worker = engine.worker();
    let value = Bytes::from(vec![b'v'; 900_000]);
    engine.execute(&mut worker, &Command::Set(Set::new(key(1), value.clone()))).unwrap();

    for ms in 1..50 {
        let expire = command(Write::Expire { key: 1, ms: 1_000 * ms }, 0);
        let alone = engine.execute(&mut worker, &expire);
        assert!(matches!(alone, Ok(Reply::Modified { changed: true, .. })), "{alone:?}");
        let transaction = Transaction {
            checks: vec![],
            commands: vec![expire],
            otherwise: None,
            on_failure: OnFailure::Abort,
            encoder: None,
        };
        engine.execute(&mut worker, &Command::Transaction(transaction)).unwrap();
    }

    let refused = engine.execute(&mut worker, &command(Write::Append { key: 1, len: 1 }, 0));
    assert!(matches!(refused, Err(Error::MemoryFull { .. })), "an append must copy the value: {refused:?}");
}
