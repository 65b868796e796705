//! Tests a second engine that applies the commits of the first. Under load it must match the source at every revision,
//! and its readers must see each commit atomically.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::thread;

use kvd_engine::{Config, Engine, MemoryPolicy, NotApplied, Watch, Worker};
use kvd_failpoints::{Fault, inject};
use kvd_testkit::collections::random_edits;
use kvd_types::*;

const KEYS: u64 = 12;
const WRITERS: u64 = 3;
const WRITES: u64 = 1_500;

/// Maps a number to a key. Each group of three consecutive numbers maps to one key name in three different databases.
fn key(number: u64) -> Key<'static> {
    let database = Database::new([0, 1, 15][number as usize % 3]).unwrap();
    Key::new(format!("k{}", number / 3).into_bytes()).unwrap().in_database(database)
}

/// Returns two keys in different databases that are always written together.
fn pair() -> [Key<'static>; 2] {
    [key(KEYS), key(KEYS + 1)]
}

/// Executes a read command and returns the entry that it finds. Entries from the two engines have comparable revisions.
fn held(engine: &Engine, worker: &mut Worker, command: Command<'_>) -> Option<Entry> {
    match engine.execute(worker, &command).unwrap() {
        Reply::Got { mut entry, .. } => {
            entry.iter_mut().for_each(Entry::join_pages);
            entry
        }
        other => panic!("{other:?}"),
    }
}

/// Applies the source's new commits. Returns whether the watch has ended.
fn follow(watch: &mut Watch, to: &Engine, worker: &mut Worker, mut applied: impl FnMut(&mut Worker, Revision)) -> bool {
    let mut context = Context::from_waker(Waker::noop());
    while let Poll::Ready(commits) = watch.poll_commits(&mut context, 100) {
        let commits = commits.unwrap();
        if commits.is_empty() {
            return true;
        }
        for commit in commits {
            to.apply(worker, commit.revision(), &commit.effects()).unwrap();
            applied(worker, commit.revision());
            watch.advance_past(commit.revision());
        }
    }
    false
}

/// Performs a write whose kind and key are selected by the pseudo-random `number`.
fn write(engine: &Engine, worker: &mut Worker, number: u64) {
    let (key, text) = (key(number % KEYS), number.to_string());
    let command = match number / KEYS % 6 {
        0 => Command::Delete(Delete::new(key)),
        1 => Command::Set(Set { ttl: Ttl::At(1_000_000 + number % 1_000), ..Set::new(key, vec![1; 20_000]) }),
        2 => Command::Modify(Modify { key, rule: Rule::Append { bytes: "+".into() }, condition: Condition::Always }),
        3 => Command::MultiSet { sets: pair().map(|key| Set::new(key, text.clone())).to_vec() },
        _ => Command::Set(Set::new(key, text.clone())),
    };
    engine.execute(worker, &command).unwrap();
}

#[test]
fn follower_matches_the_source_at_every_revision() {
    let from = Engine::open(Config { history: 1_000_000, watch_bytes: u64::MAX, ..Config::default() });
    let to = Engine::open(Config::default());
    let mut watch = from.watch(None).unwrap();
    let (is_written, is_over) = (AtomicBool::new(false), AtomicBool::new(false));
    thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| {
                let from = &from;
                scope.spawn(move || {
                    let mut worker = from.worker();
                    let numbers = (0..WRITES).map(|turn| (turn * WRITERS + writer).wrapping_mul(0x9e37_79b9) >> 8);
                    numbers.for_each(|number| write(from, &mut worker, number));
                })
            })
            .collect();
        scope.spawn(|| {
            let mut worker = to.worker();
            let pair = pair();
            // Relaxed: this is only a stop flag, and seeing it late is harmless.
            while !is_over.load(Ordering::Relaxed) {
                let read = Command::MultiGet { keys: pair.to_vec(), require_all: false };
                let Ok(Reply::MultiGot { entries, .. }) = to.execute(&mut worker, &read) else {
                    panic!("the multi-get failed")
                };
                assert_eq!(entries[0], entries[1], "a commit must be visible atomically");
            }
        });
        scope.spawn(|| {
            let (mut other, mut worker) = (from.worker(), to.worker());
            let mut compared = 0;
            loop {
                // Acquire: pairs with the Release store to `is_written` after the last write.
                let was_written = is_written.load(Ordering::Acquire);
                from.flush(0).unwrap();
                follow(&mut watch, &to, &mut worker, |worker, revision| {
                    for number in 0..KEYS {
                        let then = held(&from, &mut other, Command::GetAt { key: key(number), revision });
                        let now = held(&to, worker, Command::Get { key: key(number) });
                        assert_eq!(then, now.map(|entry| Entry { expiry: None, ..entry }), "{number} at {revision}");
                    }
                    compared += 1;
                });
                if was_written {
                    break;
                }
            }
            assert_eq!(compared, from.revision().0);
            is_over.store(true, Ordering::Relaxed); // Relaxed: this stop flag publishes no other data.
        });
        writers.into_iter().for_each(|writer| writer.join().unwrap());
        is_written.store(true, Ordering::Release); // Release: pairs with the Acquire load of `is_written`.
    });
    let (mut one, mut other) = (from.worker(), to.worker());
    for number in 0..KEYS {
        let command = || Command::Peek { key: key(number) };
        assert_eq!(held(&from, &mut one, command()), held(&to, &mut other, command()));
    }
    let sizes = |engine: &Engine| {
        let totals = engine.stats().totals;
        (totals.keys, totals.expiring, totals.key_bytes, totals.value_bytes, engine.stats().databases)
    };
    assert_eq!(sizes(&from), sizes(&to));
}

/// Returns every key with its revision, value and wall-clock expiry time.
fn all(engine: &Engine) -> BTreeMap<Key<'static>, (Revision, Vec<u8>, Option<u64>)> {
    let items = |database| {
        let list =
            List { prefix: Key::empty().in_database(database), limit: 1_000, cursor: None, values: ListValues::Full };
        let Ok(Reply::Page(page)) = engine.execute(&mut engine.worker(), &Command::List(list)) else {
            panic!("the list command failed")
        };
        assert_eq!(page.cursor, None);
        page.items
    };
    let held = |item: PageItem| {
        let expires_at = item.entry.expiry.map(|expiry| engine.now().wall_ms_at(expiry));
        (item.key, (item.entry.revision, item.entry.value.to_vec(), expires_at))
    };
    Database::all().flat_map(items).map(held).collect()
}

#[test]
fn expiry_eviction_and_clears_are_replicated() {
    let limits = Config { memory_bytes_max: 1 << 20, memory_policy: MemoryPolicy::Evict, ..Config::default() };
    let (from, to) = (Engine::open(limits), Engine::open(Config::default()));
    let (mut worker, mut other, mut watch) = (from.worker(), to.worker(), from.watch(None).unwrap());
    let mut equal = |keys: std::ops::Range<usize>| {
        to.tick_to(from.now());
        from.flush(0).unwrap();
        follow(&mut watch, &to, &mut other, |_, _| {});
        assert_eq!((all(&from), from.revision()), (all(&to), to.revision()));
        assert!(keys.contains(&all(&to).len()), "{}", all(&to).len());
    };
    for number in 0..100 {
        let ttl = [Ttl::None, Ttl::Ms(50), Ttl::Ms(5_000), Ttl::At(10_000)][number as usize % 4];
        from.execute(&mut worker, &Command::Set(Set { ttl, ..Set::new(key(number), "v") })).unwrap();
    }
    equal(100..101);
    from.tick(100);
    while !from.has_swept_all() || from.stats().operations.expired < 25 {
        from.sweep(&mut worker, 64);
    }
    equal(75..76);
    for number in 100..200 {
        from.execute(&mut worker, &Command::Set(Set::new(key(number), vec![1; 50_000]))).unwrap();
        // Compare after every write, because a small store retains only a few commits for watches.
        equal(1..100);
    }
    assert!(from.stats().operations.evicted > 0);
    from.execute(&mut worker, &Command::Clear).unwrap();
    equal(1..100);
    from.execute(&mut worker, &Command::ClearDatabases(Databases::ALL)).unwrap();
    from.execute(&mut worker, &Command::Set(Set::new(key(1), "v"))).unwrap();
    equal(1..2);
}

#[test]
fn inapplicable_commit_changes_nothing() {
    let engine = Engine::open(Config::default());
    let mut worker = engine.worker();
    let put = || Effect::Put { key: key(1), value: "1".into(), content_type: None, expires_at_ms: None };
    let delete = |number| Effect::Delete { key: key(number), reason: Reason::Asked };
    let mut apply = |revision, effects: &[Effect<'_>]| engine.apply(&mut worker, Revision(revision), effects);
    assert_eq!(apply(2, &[put()]), Err(NotApplied::OutOfOrder { next: Revision(1) }));
    assert_eq!(apply(1, &[put(), delete(2)]), Err(NotApplied::Diverged));
    assert_eq!((engine.revision(), engine.stats().totals.keys), (Revision(0), 0));
    assert_eq!(
        [apply(1, &[put()]), apply(2, &[delete(1)]), apply(3, &[put()]), apply(4, &[Effect::Clear(key(1).database())])],
        [const { Ok(()) }; 4]
    );
    assert_eq!((engine.revision(), engine.stats().totals.keys), (Revision(4), 0));
    assert_eq!((apply(5, &[]), engine.revision()), (Ok(()), Revision(5)));
    engine.close();
    assert_eq!(apply(6, &[put()]), Err(NotApplied::Refused(Error::Closed)));
}

/// Replicates edits of an expiring collection to a follower whose clock is past the expiry. Returns whether the stores match.
fn follow_with_clock_ahead(kind: Kind) -> Result<bool, NotApplied> {
    let (from, to) = (Engine::open(Config { journal: true, ..Config::default() }), Engine::open(Config::default()));
    let (mut client, mut worker) = (from.worker(), to.worker());
    let expire = |ttl| {
        let rule = Rule::Expire { ttl, only: ExpiryCondition::Always };
        Command::Modify(Modify { key: key(0), rule, condition: Condition::Always })
    };
    let edit = |seed| random_edits(key(0), kind, 200, seed);
    for command in [edit(1), expire(Ttl::At(1_000)), edit(2), expire(Ttl::None)] {
        from.execute(&mut client, &command).unwrap();
    }
    to.tick_to(Now::at(2_000));
    from.seal().1.iter().try_for_each(|batch| to.apply(&mut worker, batch.revision, &batch.effects()))?;
    Ok(held(&from, &mut client, Command::Peek { key: key(0) }) == held(&to, &mut worker, Command::Peek { key: key(0) }))
}

#[test]
fn a_follower_applies_a_patch_whose_base_has_expired_by_its_own_clock() {
    Kind::ALL.into_iter().for_each(|kind| assert_eq!(follow_with_clock_ahead(kind), Ok(true), "{kind:?}"));
}

#[test]
fn detects_follower_that_judges_a_base_by_its_own_clock() {
    inject(Some(Fault::BaseJudgedByOwnClock));
    assert_eq!(follow_with_clock_ahead(Kind::List), Err(NotApplied::Diverged));
}
