//! Tests that an optimistic transaction that writes commits only if its listings and counts are still true.

use kvd_engine::{Abort, Config, Engine, OptimisticTxn, Scope};
use kvd_types::{Command, Database, Delete, Key, List, ListValues, Set, Ttl};

const SCANNED: Database = Database::new(1).unwrap();
const OTHER: Database = Database::new(2).unwrap();

fn key(database: Database, name: &'static str) -> Key<'static> {
    Key::new(name.as_bytes()).unwrap().in_database(database)
}

fn set(database: Database, name: &'static str) -> Command<'static> {
    Command::Set(Set::new(key(database, name), "v"))
}

fn run(engine: &Engine, command: &Command<'_>) {
    engine.execute(&mut engine.worker(), command).unwrap();
}

fn begin(engine: &Engine) -> OptimisticTxn {
    let mut attempt = engine.attempt();
    attempt.begin(Scope::Long).unwrap();
    attempt
}

fn list(attempt: &mut OptimisticTxn) -> u64 {
    let list = List { prefix: key(SCANNED, ""), limit: 100, cursor: None, values: ListValues::None };
    attempt.list(&list).unwrap().items.len() as u64
}

fn count(attempt: &mut OptimisticTxn) -> u64 {
    attempt.size(SCANNED).unwrap()
}

#[test]
fn a_scan_conflicts_with_a_change_of_its_database_only_if_the_transaction_writes() {
    let changes = [
        (set(SCANNED, "new"), true),
        (Command::Delete(Delete::new(key(SCANNED, "old"))), true),
        (Command::ClearDatabases(SCANNED.into()), true),
        (set(OTHER, "new"), false),
    ];
    for (change, is_relevant) in changes {
        for scan in [list, count] {
            for writes in [false, true] {
                let engine = Engine::open(Config::default());
                run(&engine, &set(SCANNED, "old"));

                let mut attempt = begin(&engine);
                run(&engine, &change);
                assert_eq!(scan(&mut attempt), 1, "the scan sees the pinned revision");
                if writes {
                    attempt.execute(&engine, &set(OTHER, "result")).unwrap().unwrap();
                }

                let expected = (is_relevant && writes).then_some(Abort::Conflict(None));
                assert_eq!(attempt.commit().err(), expected, "{change:?}, writes: {writes}");
            }
        }
    }
}

#[test]
fn a_listing_conflicts_with_the_expiry_of_a_listed_key() {
    for (elapsed_ms, has_expired) in [(50, false), (150, true)] {
        let engine = Engine::open(Config::default());
        for (name, ttl_ms) in [("late", 1_000), ("early", 100), ("later", 2_000)] {
            run(&engine, &Command::Set(Set { ttl: Ttl::Ms(ttl_ms), ..Set::new(key(SCANNED, name), "v") }));
        }

        let mut attempt = begin(&engine);
        assert_eq!(list(&mut attempt), 3);
        attempt.execute(&engine, &set(SCANNED, "result")).unwrap().unwrap();
        assert_eq!(count(&mut attempt), 4);
        engine.tick(attempt.now().elapsed_ms + elapsed_ms);

        assert_eq!(attempt.commit().err(), has_expired.then(|| Abort::Conflict(Some(key(SCANNED, "early")))));
    }
}
