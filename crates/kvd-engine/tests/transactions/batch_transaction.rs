//! Runs random commands and one-shot transactions against a model. Replies, counters and sizes must match, and the
//! journalled effects must replay to the stored data. Index segments are tiny, and the clock advances.

use kvd_engine::{Config, Engine, Worker};
use kvd_testkit::scaled;
use kvd_types::*;
use proptest::collection::vec;
use proptest::prelude::*;

use crate::transactions::model::{Model, State};
use crate::transactions::strategies::{KEYS, VALUE_BYTES_MAX, command, key_of, transaction};

#[derive(Clone, Debug)]
enum Step {
    Run(Command<'static>),
    Tick { ms: u64 },
    Sweep,
    Rekey,
    Maintain,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => command().prop_map(Step::Run),
        8 => transaction().prop_map(Step::Run),
        4 => (1u64..15).prop_map(|ms| Step::Tick { ms }),
        1 => Just(Step::Sweep),
        1 => Just(Step::Rekey),
        1 => Just(Step::Maintain),
    ]
}

/// An engine together with its model.
struct World {
    engine: Engine,
    worker: Worker,
    model: Model,
    /// The state obtained by replaying the journal queue.
    replayed: State,
}

impl World {
    fn new(default_ttl_ms: Option<u64>, history: usize, segment_buckets_max: usize) -> World {
        let limits = Limits { value_bytes_max: VALUE_BYTES_MAX, ..Limits::DEFAULT };
        let (state, revision, now_ms, operations) = Default::default();
        let model = Model { state, revision, now_ms, default_ttl_ms, limits: limits.clone(), operations };
        let config =
            Config { limits, default_ttl_ms, history, journal: true, segment_buckets_max, ..Config::default() };
        let engine = Engine::open(config);
        World { worker: engine.worker(), engine, model, replayed: State::new() }
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Run(command) => {
                let result = self.engine.execute(&mut self.worker, command);
                let expected = self.model.execute(command);
                assert_eq!(result, expected, "{command:?}");
            }
            Step::Tick { ms } => {
                self.model.now_ms += ms;
                self.engine.tick(self.model.now_ms);
            }
            Step::Sweep => {
                while self.engine.maintain(&mut self.worker) {}
                // A sweep resumes where the previous one stopped and ends at the last segment, so two sweeps cover all
                // segments.
                for _ in 0..2 {
                    self.engine.sweep(&mut self.worker, usize::MAX);
                }
                self.model.operations.expired += self.model.sweep();
                // A sweep makes one commit per segment with expired keys, so take the revision from the engine.
                self.model.revision = self.engine.stats().revision.0;
            }
            Step::Rekey => self.engine.rekey(&mut self.worker),
            Step::Maintain => while self.engine.maintain(&mut self.worker) {},
        }

        self.replay();
        let stats = self.engine.stats();
        assert_eq!(stats.operations, self.model.operations, "{step:?}");
        assert_eq!(stats.revision.0, self.model.revision, "{step:?}");
        assert_eq!(stats.totals.keys, self.model.state.len() as u64, "{step:?}");
        let values = self.model.state.values().map(|entry| entry.value.len() as u64);
        assert_eq!(stats.totals.value_bytes, values.sum::<u64>(), "{step:?}");

        let by_wall = |entry: &Entry| Entry {
            expiry: entry.expiry.map(|expiry| Now::default().wall_ms_at(expiry)).map(Expiry::Wall),
            ..entry.clone()
        };
        let state = self.model.state.iter().map(|(key, entry)| (key.clone(), by_wall(entry)));
        assert_eq!(self.replayed, state.collect(), "{step:?}");
    }

    fn replay(&mut self) {
        for batch in self.engine.seal().1 {
            for effect in batch.effects() {
                match effect {
                    Effect::Put { key, value, content_type, expires_at_ms } => {
                        let expiry = expires_at_ms.map(Expiry::Wall);
                        let entry = Entry { value, collection: None, content_type, expiry, revision: batch.revision };
                        self.replayed.insert(key.as_bytes().to_vec(), entry);
                    }
                    Effect::Delete { key, .. } => {
                        assert!(self.replayed.remove(key.as_bytes()).is_some(), "only an existing key can be deleted");
                    }
                    Effect::Clear(_) => self.replayed.clear(),
                    Effect::Patch { .. } | Effect::Delta { .. } => unreachable!("these tests write only whole strings"),
                }
            }
        }
    }

    fn compare(&mut self) {
        for key in (0..KEYS).map(key_of) {
            let found =
                self.engine.get_with(&mut self.worker, key.as_bytes(), |found| found.map(|found| found.entry()));
            assert_eq!(found, self.model.alive(key.as_bytes()), "{key:?}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(scaled(1_024)))]

    #[test]
    fn every_reply_matches_the_model(
        steps in vec(step(), 0..40),
        default_ttl_ms in prop::option::of(5u64..30),
        history in 0usize..2,
        segment_buckets_max in 1usize..3,
    ) {
        let mut world = World::new(default_ttl_ms, history, segment_buckets_max);
        for step in &steps {
            world.step(step);
        }
        world.compare();

        while world.engine.maintain(&mut world.worker) {}
        let totals = world.engine.stats().totals;
        prop_assert_eq!(totals.retired_bytes, 0);
        prop_assert!(history > 0 || totals.history_bytes == 0, "{totals:?}");
    }
}
