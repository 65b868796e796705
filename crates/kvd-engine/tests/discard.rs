//! Makes random commits, publishes a prefix of them and discards the rest. The store must then match one that never had
//! the discarded commits, in keys, sizes and history, also after further commits. `tests/shuttle` covers concurrent
//! readers and writers.

use std::collections::VecDeque;

use kvd_engine::{Batch, Config, Engine, GROUPS_MAX, Visibility, Worker};
use kvd_failpoints::{Fault, inject};
use kvd_testkit::collections::random_edits;
use kvd_types::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const KEYS: u64 = 12;
const STORES: u64 = 600;

/// Maps a number to a key. Each group of three consecutive numbers maps to one key name in three different databases.
fn key(number: u64) -> Key<'static> {
    let database = Database::new([0, 1, 15][number as usize % 3]).unwrap();
    Key::new(format!("k{}", number / 3).into_bytes()).unwrap().in_database(database)
}

fn any_command_or_edit(random: &mut StdRng) -> Command<'static> {
    let number = random.random_range(0..KEYS);
    let kind = Kind::ALL[number as usize % Kind::ALL.len()];
    if random.random_ratio(1, 3) { random_edits(key(number), kind, 3, random.random()) } else { any_command(random) }
}

fn any_command(random: &mut StdRng) -> Command<'static> {
    let mut set = || {
        let ttl = if random.random_ratio(1, 3) { Ttl::At(1_000_000) } else { Ttl::None };
        Set { ttl, ..Set::new(key(random.random_range(0..KEYS)), vec![7; random.random_range(0..200)]) }
    };
    let first_set = set();
    let key = set().key;

    match random.random_range(0..20) {
        0 => Command::ClearDatabases(Databases::ALL),
        19 => Command::ClearDatabases(Databases::from(key.database()).with(first_set.key.database())),
        1..6 => Command::Delete(Delete::new(key)),
        6..9 => Command::MultiDelete {
            deletes: (0..KEYS / 2).map(|at| Delete::new(self::key(at))).collect(),
            require_all: false,
        },
        9..12 => Command::MultiSet { sets: (0..KEYS / 3).map(|at| Set::new(self::key(at * 2), "many")).collect() },
        _ => Command::Set(first_set),
    }
}

/// Returns everything that readers can observe: each key at each revision, and the size totals.
fn observable_state(engine: &Engine, worker: &mut Worker) -> Vec<String> {
    if engine.history_versions() == 0 {
        // Versions of paged strings are kept for watches for a second, and count as history bytes.
        engine.age(2_000);
    }
    while engine.maintain(worker) {}

    let newest: Vec<_> = (0..KEYS).map(|at| engine.execute(worker, &Command::Peek { key: key(at) })).collect();
    let revisions = 1..=if engine.history_versions() > 0 { engine.revision().0 } else { 0 };
    let at = |revision: u64| (0..KEYS).map(move |at| Command::GetAt { key: key(at), revision: Revision(revision) });
    let older: Vec<_> = revisions.flat_map(at).map(|command| engine.execute(worker, &command)).collect();

    let totals = engine.stats().totals;
    let sizes = (
        totals.keys,
        totals.expiring,
        totals.key_bytes,
        totals.value_bytes,
        totals.member_bytes,
        totals.record_bytes,
        engine.stats().databases,
    );
    // With history enabled, the time at which an unneeded version node is freed varies, so do not compare history
    // bytes.
    let history_bytes = if engine.history_versions() > 0 { None } else { Some(totals.history_bytes) };

    let members = |found: &Result<Reply, Error>| match found {
        Ok(Reply::Got { entry: Some(Entry { collection: Some(collection), .. }), .. }) => collection.checksum(),
        _ => 0,
    };
    let all = newest.into_iter().chain(older).map(|found| format!("{found:?} {}", members(&found)));
    all.chain([format!("{} {sizes:?} {history_bytes:?}", engine.revision())]).collect()
}

fn check_discard(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let history = [0, 0, 2, 1_000][seed as usize % 4];
    let open = |visibility| {
        Engine::open(Config {
            visibility,
            history,
            segment_buckets_max: 1,
            journal: true,
            watch_bytes: 0,
            ..Config::default()
        })
    };
    let engine = open(Visibility::WhenDurable);
    let reference = open(Visibility::WhenDurable);
    let mut worker = engine.worker();
    let mut reference_worker = reference.worker();
    let mut in_flight: VecDeque<(Revision, Vec<Batch>)> = VecDeque::new();
    let mut follow = |batches: &[Batch]| {
        for batch in batches {
            reference.apply(&mut reference_worker, batch.revision, &batch.effects()).unwrap();
        }
        reference.make_visible(reference.seal().0);
        observable_state(&reference, &mut reference_worker)
    };

    for _ in 0..random.random_range(0..30) {
        engine.execute(&mut worker, &any_command_or_edit(&mut random)).unwrap();
        if random.random_ratio(1, 3) && in_flight.len() < GROUPS_MAX {
            in_flight.push_back(engine.seal_overlapping());
        }
        if random.random_ratio(1, 6)
            && let Some((sealed, batches)) = in_flight.pop_front()
        {
            engine.make_visible(sealed);
            follow(&batches);
        }
        if random.random_ratio(1, 8) {
            engine.maintain(&mut worker);
        }
    }

    let lost: Vec<Batch> = in_flight.into_iter().flat_map(|(_, batches)| batches).collect();
    engine.discard_uncommitted(&mut worker, &lost);
    assert_eq!(observable_state(&engine, &mut worker), follow(&[]), "seed {seed}");

    // Both stores then apply commits from a third store that has the same keys.
    let third = open(Visibility::Immediate);
    let mut client = third.worker();
    for at in 0..KEYS {
        if let Ok(Reply::Got { entry: Some(entry), .. }) = engine.execute(&mut worker, &Command::Peek { key: key(at) })
        {
            third.execute(&mut client, &Command::Set(Set::new(key(at), entry.value))).unwrap();
        }
    }
    third.seal();
    for _ in 0..10 {
        third.execute(&mut client, &any_command(&mut random)).unwrap();
    }

    let mut next = third.seal().1;
    for (at, batch) in next.iter_mut().enumerate() {
        batch.revision = Revision(engine.revision().0 + 1 + at as u64);
    }
    for batch in &next {
        engine.apply(&mut worker, batch.revision, &batch.effects()).unwrap();
    }
    engine.make_visible(engine.seal().0);
    assert_eq!(observable_state(&engine, &mut worker), follow(&next), "seed {seed}, later");
}

#[test]
fn discarded_commits_leave_no_trace() {
    for seed in 0..STORES {
        check_discard(seed);
    }
}

#[test]
#[should_panic(expected = "seed")]
fn detects_patches_that_are_not_discarded() {
    inject(Some(Fault::DiscardSkipsPatches));
    for seed in 0..STORES {
        check_discard(seed);
    }
}
