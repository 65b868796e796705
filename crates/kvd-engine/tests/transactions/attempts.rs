//! Random commands on an attempt, while others commit. An attempt that commits leaves what its commands would have left one by
//! one after the others. Commands that were taken back, and an attempt in conflict, leave nothing.

use kvd_engine::{Abort, Config, Engine, Scope};
use kvd_testkit::scaled;
use kvd_types::{Command, Entry, Limits, OnFailure, Revision, Transaction};
use proptest::collection::vec;
use proptest::prelude::*;

use crate::transactions::strategies::{KEYS, VALUE_BYTES_MAX, command, key_of};

/// What the keys hold, without revisions.
fn contents(engine: &Engine) -> Vec<Option<Entry>> {
    let mut worker = engine.worker();
    let entry = |number| engine.get_with(&mut worker, key_of(number).as_bytes(), |found| Some(found?.entry()));
    (0..KEYS).map(entry).map(|entry| Some(Entry { revision: Revision(0), ..entry? })).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(25), ..ProptestConfig::with_cases(scaled(512)) })]

    #[test]
    fn an_attempt_is_a_transaction_at_its_commit_or_nothing(
        first in vec(command(), 0..10),
        mut kept in vec(command(), 1..8),
        taken_back in vec(command(), 0..4),
        others in vec(command(), 0..2),
        scope in prop::sample::select(vec![Scope::Brief, Scope::Long]),
    ) {
        let limits = Limits { value_bytes_max: VALUE_BYTES_MAX, ..Limits::DEFAULT };
        kept.retain(|command| limits.check(command).is_ok());
        let [engine, twin] = [(); 2].map(|()| Engine::open(Config { limits: limits.clone(), ..Config::default() }));
        let on_both = |command| {
            assert_eq!(engine.execute(&mut engine.worker(), command), twin.execute(&mut twin.worker(), command));
        };
        first.iter().for_each(on_both);
        let mut attempt = engine.attempt();
        attempt.begin(scope).unwrap();
        for (at, command) in kept.iter().enumerate() {
            prop_assert!(attempt.execute(&engine, command).is_ok());
            if at == kept.len() / 2 {
                attempt.savepoint();
                prop_assert!(taken_back.iter().all(|command| attempt.execute(&engine, command).is_ok()));
                attempt.rollback_to_savepoint();
            }
        }
        let begun = engine.revision();
        others.iter().for_each(on_both);
        match attempt.commit() {
            // A long attempt without writes takes effect at its begin.
            Ok(position) if scope == Scope::Long && position.revision() == begun => {}
            Ok(_) => {
                let (checks, on_failure) = (Vec::new(), OnFailure::Continue);
                let transaction = Transaction { checks, commands: kept, otherwise: None, on_failure };
                twin.execute(&mut twin.worker(), &Command::Transaction(transaction)).unwrap();
            }
            Err(abort) => prop_assert!(matches!(abort, Abort::Conflict(_)) && engine.revision() > begun, "{abort:?}"),
        }
        prop_assert_eq!(contents(&engine), contents(&twin));
    }
}
