//! Runs random commands in a read-write transaction while other clients commit.
//!
//! Each reply must match the model at the transaction's revision, and the transaction must commit unless a key that it
//! observed has changed. Revision and ETag conditions never match the transaction's own writes. A rejected command has
//! no effect.

use std::collections::BTreeSet;

use kvd_engine::{Config, Engine, Operations};
use kvd_testkit::scaled;
use kvd_types::*;
use proptest::collection::vec;
use proptest::prelude::*;

use crate::transactions::model::{Model, keys_written};
use crate::transactions::strategies::{KEYS, VALUE_BYTES_MAX, command, key_of};

/// Returns the keys whose live version differs between the two models.
fn changed(before: &Model, after: &Model) -> BTreeSet<Vec<u8>> {
    let revision = |model: &Model, key: &Key<'_>| model.alive(key.as_bytes()).map(|entry| entry.revision);
    let is_changed = |key: &Key<'_>| revision(before, key) != revision(after, key);
    (0..KEYS).map(key_of).filter(is_changed).map(|key| key.as_bytes().to_vec()).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(scaled(1_024)))]

    #[test]
    fn update_matches_the_model_and_commits_unless_its_reads_changed(
        first in vec(command(), 0..12),
        inside in vec(command(), 0..12),
        others in vec(command(), 0..3),
        passes_ms in prop::sample::select(vec![0u64, 0, 0, 10]),
        default_ttl_ms in prop::option::of(5u64..30),
    ) {
        let limits = Limits { value_bytes_max: VALUE_BYTES_MAX, ..Limits::DEFAULT };
        let (state, revision, now_ms, operations) = Default::default();
        let mut model = Model { state, revision, now_ms, default_ttl_ms, limits: limits.clone(), operations };
        let engine = Engine::open(Config { limits, default_ttl_ms, segment_buckets_max: 1, ..Config::default() });
        let mut worker = engine.worker();
        for command in &first {
            prop_assert_eq!(engine.execute(&mut worker, command), model.execute(command));
        }

        let mut update = engine.update().unwrap();
        let initial = model.clone();
        let mut run = initial.run(initial.revision);
        // The commit's revision is not known yet.
        run.write_revision = Revision(0);
        for command in &inside {
            let result = update.execute(&engine, &mut worker, command);
            let expected = match initial.limits.check(command) {
                Ok(()) => run.execute(command),
                Err(error) => Err(error.into()),
            };
            prop_assert_eq!(&result, &expected, "{:?}", command);
            if result.is_err() {
                model.operations.rejected += keys_written(command);
            }
        }

        for command in &others {
            prop_assert_eq!(engine.execute(&mut worker, command), model.execute(command));
        }
        model.now_ms += passes_ms;
        engine.tick(model.now_ms);

        let Operations { sets, deletes, hits, misses, .. } = run.counted;
        let conflict = run.read_set.intersection(&changed(&initial, &model)).count() > 0;
        let committed = update.commit(&engine, &mut worker);
        if run.writes.is_empty() {
            prop_assert_eq!(committed, Ok(Revision(initial.revision)));
            model.count(run.counted);
        } else if conflict {
            prop_assert!(matches!(committed, Err(Error::Conflict { .. })), "{committed:?}");
            model.operations.rejected += sets + deletes;
            model.operations.hits += hits;
            model.operations.misses += misses;
        } else {
            prop_assert!(committed.is_ok(), "{committed:?}");
            model.operations.expired += model.expired_among(&run.writes);
            model.count(run.counted);
        }

        prop_assert_eq!(engine.stats().operations, model.operations);
        prop_assert_eq!(engine.stats().totals.transactions_bytes, 0);
        if !run.writes.is_empty() && !conflict && passes_ms == 0 {
            for (key, entry) in run.writes {
                let found = engine.get_with(&mut worker, &key, |found| found.map(|found| found.entry()));
                let content = |entry: Entry| (entry.value, entry.content_type, entry.expiry);
                let expected = entry.filter(|entry| entry.expiry.is_none_or(|expiry| !Now::at(model.now_ms).is_past(expiry)));
                prop_assert_eq!(found.map(content), expected.map(content), "{:?}", key);
            }
        }
    }
}
