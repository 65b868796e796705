//! Checks expiry, versions and transactions against a model.
//!
//! Under random operations, each view must keep its initial state, an expired key must be missing immediately but
//! counted until it is swept, and the journal queue must replay to the stored data. Index segments are tiny, so that
//! keys move often.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use kvd_engine::{Config, Engine, GROUPS_MAX, Update, View, Visibility, Worker};
use kvd_failpoints::{Fault, inject};
use kvd_testkit::scaled;
use kvd_types::*;
use proptest::collection::vec;
use proptest::prelude::*;

#[derive(Clone, Debug)]
enum Step {
    Set {
        key: u8,
        size: usize,
        ttl: Ttl,
    },
    MultiSet {
        keys: Vec<u8>,
        ttl: Ttl,
    },
    Delete {
        key: u8,
    },
    MultiDelete {
        keys: Vec<u8>,
    },
    Tick {
        ms: u64,
    },
    Sweep,
    Clear,
    Rekey,
    Maintain,
    BeginView,
    EndView {
        nth: usize,
    },
    BeginUpdate,
    ReadInUpdate {
        key: u8,
    },
    CommitUpdate {
        key: u8,
    },
    /// Seals a group, which absorbs the earlier ones unless it overlaps them.
    Seal {
        overlaps: bool,
    },
    /// Makes the oldest group visible.
    Sync,
}

#[derive(Clone, Debug, PartialEq)]
struct Stored {
    value: Bytes,
    expires_at_ms: Option<u64>,
    revision: u64,
}

type State = BTreeMap<Vec<u8>, Stored>;

/// The keys that a transaction has read, with the revision that it found for each.
type Reads = BTreeMap<Vec<u8>, Option<u64>>;

fn key(number: u8) -> Key<'static> {
    Key::new(vec![b'k'; usize::from(number)]).unwrap()
}

fn alive(state: &State, now_ms: u64, key: &Key<'_>) -> Option<Stored> {
    let stored = state.get(key.as_bytes())?;
    stored.expires_at_ms.is_none_or(|at| at > now_ms).then(|| stored.clone())
}

fn stored(entry: Entry) -> Stored {
    let expires_at_ms = entry.expiry.map(|expiry| Now::default().wall_ms_at(expiry));
    Stored { value: entry.value, expires_at_ms, revision: entry.revision.0 }
}

/// An engine together with its model.
struct World {
    engine: Engine,
    worker: Worker,
    durable: bool,
    /// The state after the latest commit.
    state: State,
    /// The state at each revision, needed because commits can become visible later.
    history: Vec<State>,
    now_ms: u64,
    /// The time that readers use for expiry.
    readers_ms: u64,
    /// Whether a rehash may be in progress.
    is_rekeying: bool,
    /// The last revision of each group in flight, and the time that readers get with it.
    groups: VecDeque<(usize, u64)>,
    visible: usize,
    views: Vec<(View, State, u64)>,
    update: Option<(Update, State, u64, Reads)>,
    journal: Vec<Effect<'static>>,
    replayed: State,
    replayed_revision: u64,
}

impl World {
    fn new(durable: bool, history: usize) -> World {
        let visibility = if durable { Visibility::WhenDurable } else { Visibility::Immediate };
        let config = Config { visibility, history, journal: true, segment_buckets_max: 1, ..Config::default() };
        let engine = Engine::open(config);
        World {
            worker: engine.worker(),
            engine,
            durable,
            state: State::new(),
            history: vec![State::new()],
            now_ms: 0,
            readers_ms: 0,
            is_rekeying: false,
            groups: VecDeque::new(),
            visible: 0,
            views: Vec::new(),
            update: None,
            journal: Vec::new(),
            replayed: State::new(),
            replayed_revision: 0,
        }
    }

    fn committed(&mut self) {
        self.history.push(self.state.clone());
        if !self.durable {
            self.visible = self.history.len() - 1;
        }
    }

    fn revision(&self) -> u64 {
        self.history.len() as u64
    }

    fn put(&mut self, key: &Key<'_>, value: Bytes, ttl: Ttl) {
        let expires_at_ms = match ttl {
            Ttl::None | Ttl::Default => None,
            Ttl::Keep => alive(&self.state, self.now_ms, key).and_then(|stored| stored.expires_at_ms),
            Ttl::Ms(ms) => Some(self.now_ms + ms),
            Ttl::At(at) => Some(at),
        };
        self.state.insert(key.as_bytes().to_vec(), Stored { value, expires_at_ms, revision: self.revision() });
    }

    /// Makes the commit that precedes a write of `keys` if some of them have expired.
    fn remove_expired(&mut self, keys: &[Key<'_>]) {
        let before = self.state.len();
        for key in keys {
            if alive(&self.state, self.now_ms, key).is_none() {
                self.state.remove(key.as_bytes());
            }
        }
        if self.state.len() < before {
            self.committed();
        }
    }

    /// Deletes those of `keys` that exist and have not expired, and returns their number.
    fn remove(&mut self, keys: &[Key<'_>]) -> usize {
        let before = self.state.len();
        for key in keys {
            if alive(&self.state, self.now_ms, key).is_some() {
                self.state.remove(key.as_bytes());
            }
        }
        before - self.state.len()
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Set { key: number, size, ttl } => {
                let key = key(*number);
                let value = Bytes::from(vec![b'v'; *size]);
                let existed = alive(&self.state, self.now_ms, &key).is_some();
                let set = Set { ttl: *ttl, ..Set::new(key.clone(), value.clone()) };
                let reply = self.engine.execute(&mut self.worker, &Command::Set(set)).unwrap();
                self.remove_expired(std::slice::from_ref(&key));
                assert_eq!(reply, Reply::Set { revision: Revision(self.revision()), created: !existed });
                self.put(&key, value, *ttl);
                self.committed();
            }
            Step::MultiSet { keys, ttl } => {
                let value = Bytes::from(vec![b'm'; keys.len()]);
                let set = |number: &u8| Set { ttl: *ttl, ..Set::new(key(*number), value.clone()) };
                let sets: Vec<_> = keys.iter().map(set).collect();
                self.engine.execute(&mut self.worker, &Command::MultiSet { sets }).unwrap();
                self.remove_expired(&Vec::from_iter(keys.iter().copied().map(key)));
                for number in keys {
                    self.put(&key(*number), value.clone(), *ttl);
                }
                self.committed();
            }
            Step::Delete { key: number } => {
                let reply = self.engine.execute(&mut self.worker, &Command::Delete(Delete::new(key(*number)))).unwrap();
                let found = self.remove(&[key(*number)]) > 0;
                assert!(matches!(reply, Reply::Deleted { found: answered, .. } if answered == found));
                if found {
                    self.committed();
                }
            }
            Step::MultiDelete { keys } => {
                let keys: Vec<_> = keys.iter().map(|number| key(*number)).collect();
                let deletes = keys.iter().map(|key| Delete::new(key.clone())).collect();
                let command = Command::MultiDelete { deletes, require_all: false };
                let reply = self.engine.execute(&mut self.worker, &command).unwrap();
                let removed = self.remove(&keys);
                assert!(matches!(reply, Reply::MultiDeleted { deleted, .. } if deleted == removed));
                if removed > 0 {
                    self.committed();
                }
            }
            Step::Tick { ms } => {
                self.now_ms += ms;
                self.engine.tick(self.now_ms);
                // A tick to an earlier time must be ignored.
                self.engine.tick(self.now_ms.saturating_sub(1));

                let newest = self.history.len() - 1;
                if let Some((_, readers_ms)) = self.groups.back_mut().filter(|(last, _)| *last == newest) {
                    *readers_ms = self.now_ms;
                }
            }
            Step::Sweep => {
                // A sweep can skip keys during a rehash, so sweep again after the rehash has finished.
                self.engine.sweep(&mut self.worker, usize::MAX);
                while self.engine.maintain(&mut self.worker) {}
                self.engine.sweep(&mut self.worker, usize::MAX);
                if self.is_rekeying {
                    // The sweep may have skipped keys that the rehash was moving, so finish the rehash.
                    while self.engine.maintain(&mut self.worker) {}
                    self.is_rekeying = false;
                    self.engine.sweep(&mut self.worker, usize::MAX);
                }

                // A sweep makes one commit per segment with expired keys, so take the number of commits from the
                // engine.
                let now_ms = self.now_ms;
                self.state.retain(|_, stored| stored.expires_at_ms.is_none_or(|at| at > now_ms));
                let revision = self.engine.stats().revision.0 as usize;
                while self.history.len() <= revision {
                    self.committed();
                }
            }
            Step::Clear => {
                let reply = self.engine.execute(&mut self.worker, &Command::Clear).unwrap();
                let deleted = self.state.len() as u64;
                assert_eq!(reply, Reply::Cleared { revision: Revision(self.revision()), deleted });
                self.state.clear();
                self.committed();
            }
            Step::Rekey => {
                self.engine.rekey(&mut self.worker);
                self.is_rekeying = true;
            }
            Step::Maintain => {
                while self.engine.maintain(&mut self.worker) {}
                self.is_rekeying = false;
            }
            Step::BeginView => {
                let view = self.engine.view().unwrap();
                assert_eq!(view.revision().0 as usize, self.visible);
                self.views.push((view, self.history[self.visible].clone(), self.readers_ms));
            }
            Step::EndView { nth } if !self.views.is_empty() => {
                let nth = nth % self.views.len();
                self.views.swap_remove(nth);
            }
            Step::BeginUpdate => {
                let update = self.engine.update().unwrap();
                self.update = Some((update, self.state.clone(), self.now_ms, BTreeMap::new()));
            }
            Step::ReadInUpdate { key: number } => {
                let Some((update, state, now_ms, reads)) = &mut self.update else { return };
                let key = key(*number);
                let entry = update.get(&self.engine, &mut self.worker, &key).unwrap().map(stored);
                assert_eq!(entry, alive(state, *now_ms, &key));
                reads.insert(key.as_bytes().to_vec(), entry.map(|stored| stored.revision));
            }
            Step::CommitUpdate { key: number } => {
                let Some((mut update, _, _, reads)) = self.update.take() else { return };
                let key = key(*number);
                update.set(Set::new(key.clone(), "u")).unwrap();
                let now = |key: &Vec<u8>| {
                    let key = Key::new(&key[..]).unwrap();
                    alive(&self.state, self.now_ms, &key).map(|stored| stored.revision)
                };
                let unchanged = reads.iter().all(|(key, revision)| now(key) == *revision);

                let committed = update.commit(&self.engine, &mut self.worker);
                assert_eq!(committed.is_ok(), unchanged, "{committed:?} after {reads:?}");
                if unchanged {
                    self.remove_expired(std::slice::from_ref(&key));
                    self.put(&key, Bytes::from_static(b"u"), Ttl::None);
                    self.committed();
                }
            }
            Step::Seal { overlaps } => {
                let overlaps = *overlaps && self.groups.len() < GROUPS_MAX;
                let (revision, batches) = if overlaps { self.engine.seal_overlapping() } else { self.engine.seal() };
                let sealed = revision.0 as usize;
                self.groups.retain(|(last, _)| overlaps && *last < sealed);
                if sealed > self.visible {
                    self.groups.push_back((sealed, self.now_ms));
                }

                for batch in batches {
                    assert_eq!(batch.revision.0, self.replayed_revision + 1, "the journal has no gap");
                    self.replayed_revision = batch.revision.0;
                    for effect in &batch.effects() {
                        apply(&mut self.replayed, effect, batch.revision.0);
                    }
                    self.journal.extend(batch.effects());
                }
                assert_eq!(self.replayed, self.history[sealed], "the journal must replay to the stored data");
            }
            Step::Sync if let Some((last, readers_ms)) = self.groups.pop_front() => {
                self.engine.make_visible(Revision(last as u64));
                self.visible = last;
                self.readers_ms = readers_ms;
            }
            Step::EndView { .. } | Step::Sync => {}
        }

        self.check();
    }

    fn check(&mut self) {
        // The clock that readers use for expiry does not advance while a commit waits for fsync.
        if self.visible + 1 == self.history.len() {
            self.readers_ms = self.now_ms;
        }

        for number in 0..KEYS {
            let key = key(number);
            let expected = alive(&self.history[self.visible], self.readers_ms, &key);
            let found = self
                .engine
                .get_with(&mut self.worker, key.as_bytes(), |found| found.map(|found| stored(found.entry())));
            assert_eq!(found, expected, "{key:?}");
            for (view, state, now_ms) in &self.views {
                let entry = view.get(&self.engine, &mut self.worker, &key).unwrap().map(stored);
                assert_eq!(entry, alive(state, *now_ms, &key), "{key:?} at {}", view.revision());
            }
        }

        let keys: Vec<_> = (0..KEYS).map(key).collect();
        let command = Command::MultiGet { keys, require_all: false };
        let Ok(Reply::MultiGot { entries, .. }) = self.engine.execute(&mut self.worker, &command) else {
            panic!("refused")
        };
        for (number, entry) in entries.into_iter().enumerate() {
            let expected = alive(&self.history[self.visible], self.readers_ms, &key(number as u8));
            assert_eq!(entry.map(stored), expected);
        }

        for (view, state, now_ms) in &self.views {
            let list = List { prefix: Key::empty(), limit: 1_000, cursor: None, values: ListValues::Full };
            let page = view.list(&self.engine, &mut self.worker, &list).unwrap();
            let mut listed: Vec<_> =
                page.items.into_iter().map(|item| (item.key.as_bytes().to_vec(), stored(item.entry))).collect();
            listed.sort_by(|a, b| a.0.cmp(&b.0));
            let alive = state.iter().filter(|(_, stored)| stored.expires_at_ms.is_none_or(|at| at > *now_ms));
            assert_eq!(listed, alive.map(|(key, stored)| (key.clone(), stored.clone())).collect::<Vec<_>>());
        }

        let totals = self.engine.stats().totals;
        assert_eq!(totals.keys, self.state.len() as u64);
        assert_eq!(totals.value_bytes, self.state.values().map(|stored| stored.value.len() as u64).sum::<u64>());
    }
}

fn apply(state: &mut State, effect: &Effect<'_>, revision: u64) {
    match effect {
        Effect::Put { key, value, expires_at_ms, .. } => {
            let stored = Stored { value: value.clone(), expires_at_ms: *expires_at_ms, revision };
            state.insert(key.as_bytes().to_vec(), stored);
        }
        Effect::Delete { key, .. } => assert!(
            state.remove(key.as_bytes()).is_some(),
            "only an existing key can be \
             deleted"
        ),
        Effect::Clear(_) => state.clear(),
        Effect::Patch { .. } | Effect::Delta { .. } => unreachable!("these tests write only whole strings"),
    }
}

const KEYS: u8 = 10;

fn ttl() -> impl Strategy<Value = Ttl> {
    prop_oneof![
        3 => Just(Ttl::None),
        1 => Just(Ttl::Keep),
        3 => (1u64..30).prop_map(Ttl::Ms),
        1 => (0u64..60).prop_map(Ttl::At),
    ]
}

fn keys() -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::btree_set(0..KEYS, 1..5).prop_map(|keys| keys.into_iter().collect())
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (0..KEYS, 0usize..300, ttl()).prop_map(|(key, size, ttl)| Step::Set { key, size, ttl }),
        2 => (keys(), ttl()).prop_map(|(keys, ttl)| Step::MultiSet { keys, ttl }),
        3 => (0..KEYS).prop_map(|key| Step::Delete { key }),
        1 => keys().prop_map(|keys| Step::MultiDelete { keys }),
        3 => (1u64..10).prop_map(|ms| Step::Tick { ms }),
        1 => Just(Step::Sweep),
        1 => Just(Step::Clear),
        1 => Just(Step::Rekey),
        1 => Just(Step::Maintain),
        2 => Just(Step::BeginView),
        2 => (0usize..4).prop_map(|nth| Step::EndView { nth }),
        1 => Just(Step::BeginUpdate),
        2 => (0..KEYS).prop_map(|key| Step::ReadInUpdate { key }),
        1 => (0..KEYS).prop_map(|key| Step::CommitUpdate { key }),
        1 => Just(Step::Seal { overlaps: false }),
        4 => Just(Step::Seal { overlaps: true }),
        2 => Just(Step::Sync),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(scaled(1_024)))]

    #[test]
    fn every_state_matches_the_model(steps in vec(step(), 0..60), durable in any::<bool>(), history in 0usize..3) {
        let mut world = World::new(durable, history);
        for step in &steps {
            world.step(step);
        }

        // Once no reader uses an older revision, no old versions may remain.
        world.views.clear();
        world.update = None;
        world.step(&Step::Seal { overlaps: false });
        world.step(&Step::Sync);
        world.step(&Step::Maintain);
        let totals = world.engine.stats().totals;
        prop_assert_eq!(totals.retired_bytes, 0);
        prop_assert!(history > 0 || totals.history_bytes == 0, "{totals:?}");
    }
}

/// Renews a key in time with the second of two groups, which is sealed after the key's first TTL has ended.
fn renew_in_a_later_group() {
    let set = |key, ttl| Step::Set { key, size: 1, ttl };
    let seal = || Step::Seal { overlaps: true };
    let first_ttl = [set(0, Ttl::Ms(10)), seal(), Step::Sync];
    let two_groups = [set(1, Ttl::None), seal(), set(0, Ttl::Ms(100)), Step::Tick { ms: 20 }, seal()];

    let mut world = World::new(true, 0);
    for step in first_ttl.iter().chain(&two_groups).chain(&[Step::Sync, Step::Sync]) {
        world.step(step);
    }
}

#[test]
fn a_key_that_a_later_group_renews_never_expires() {
    renew_in_a_later_group();
}

#[test]
fn detects_readers_using_the_time_of_the_latest_seal() {
    inject(Some(Fault::ReadersAtLatestSeal));
    let outcome = std::panic::catch_unwind(renew_in_a_later_group);
    inject(None);
    assert!(outcome.is_err());
}

#[test]
fn each_of_the_most_groups_in_flight_shows_its_version_of_a_hot_key() {
    let mut world = World::new(true, 0);
    for size in 0..GROUPS_MAX {
        for size in [100 + size, size] {
            world.step(&Step::Set { key: 0, size, ttl: Ttl::None });
        }
        world.step(&Step::Seal { overlaps: true });
    }
    assert_eq!(world.groups.len(), GROUPS_MAX);

    for _ in 0..GROUPS_MAX {
        world.step(&Step::Set { key: 0, size: 200, ttl: Ttl::None });
        world.step(&Step::Sync);
    }
}

#[test]
fn a_key_that_a_write_has_found_expired_is_absent_after_the_response() {
    let World { engine, mut worker, .. } = World::new(true, 0);
    let mut run = |set: Set<'_>| (engine.execute(&mut worker, &Command::Set(set)), worker.position());
    run(Set { ttl: Ttl::Ms(10), ..Set::new(key(0), "lease") }).0.unwrap();
    let (sealed, _) = engine.seal();
    engine.tick(20);

    let (renewed, position) = run(Set { condition: Condition::Exists, ..Set::new(key(0), "lease") });
    renewed.unwrap_err();

    // A later commit keeps the reader time from advancing to NOW.
    run(Set::new(key(1), "other")).0.unwrap();
    engine.make_visible(sealed);
    assert!(engine.is_visible(position));
    assert!(engine.get_with(&mut engine.worker(), key(0).as_bytes(), |found| found.is_none()));
}
