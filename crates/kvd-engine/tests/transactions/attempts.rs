//! Runs random commands in an optimistic transaction while other clients commit. If it commits, the result must equal
//! running its commands after the others. Commands rolled back to a savepoint, and transactions that conflict, must
//! have no effect.

use kvd_engine::{Abort, Config, Engine, Scope};
use kvd_testkit::scaled;
use kvd_types::{Command, Entry, Error, Limits, OnFailure, Revision, Transaction};
use proptest::collection::vec;
use proptest::prelude::*;

use crate::transactions::strategies::{KEYS, VALUE_BYTES_MAX, command, key_of};

/// Returns the entries of all keys, with their revisions zeroed.
fn contents(engine: &Engine) -> Vec<Option<Entry>> {
    let mut worker = engine.worker();
    let entry = |number| engine.get_with(&mut worker, key_of(number).as_bytes(), |found| Some(found?.entry()));
    (0..KEYS).map(entry).map(|entry| Some(Entry { revision: Revision(0), ..entry? })).collect()
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: prop::test_runner::RngSeed::Fixed(25),
        ..ProptestConfig::with_cases(scaled(512))
    })]

    #[test]
    fn optimistic_transaction_applies_atomically_at_commit_or_not_at_all(
        first in vec(command(), 0..10),
        mut kept in vec(command(), 1..8),
        rolled_back in vec(command(), 0..4),
        others in vec(command(), 0..2),
        scope in prop::sample::select(vec![Scope::Brief, Scope::Long]),
    ) {
        let limits = Limits { value_bytes_max: VALUE_BYTES_MAX, ..Limits::DEFAULT };
        kept.retain(|command| limits.check(command).is_ok());
        let [engine, twin] = [(); 2].map(|()| Engine::open(Config { limits: limits.clone(), ..Config::default() }));
        let on_both = |command| {
            assert_eq!(engine.execute(&mut engine.worker(), command), twin.execute(&mut twin.worker(), command));
        };
        for command in &first {
            on_both(command);
        }

        let mut attempt = engine.attempt();
        attempt.begin(scope).unwrap();
        // A command that exceeds a limit has no effect here, but would stop the twin's whole transaction.
        let mut within_limits = Vec::new();
        for (at, command) in kept.iter().enumerate() {
            if !matches!(attempt.execute(&engine, command).unwrap(), Err(Error::LimitExceeded(_))) {
                within_limits.push(command.clone());
            }
            if at == kept.len() / 2 {
                attempt.savepoint();
                prop_assert!(rolled_back.iter().all(|command| attempt.execute(&engine, command).is_ok()));
                attempt.rollback_to_savepoint();
            }
        }

        let start = engine.revision();
        for command in &others {
            on_both(command);
        }

        match attempt.commit() {
            // A long transaction without writes is serialised at its start.
            Ok(position) if scope == Scope::Long && position.revision() == start => {}
            Ok(_) => {
                let on_failure = OnFailure::Continue;
                let transaction =
                    Transaction { checks: Vec::new(), commands: within_limits, otherwise: None, on_failure, encoder: None };
                twin.execute(&mut twin.worker(), &Command::Transaction(transaction)).unwrap();
            }
            Err(abort) => prop_assert!(matches!(abort, Abort::Conflict(_)) && engine.revision() > start, "{abort:?}"),
        }
        prop_assert_eq!(contents(&engine), contents(&twin));
    }
}
