//! Tests a second engine that applies the commits of the first. Under load it must match the source at every revision,
//! and its readers must see each commit atomically.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::thread;

use kvd_engine::{Batch, Config, Engine, MemoryPolicy, NotApplied, Visibility, Watch, Worker};
use kvd_failpoints::{Fault, inject};
use kvd_journal::EntryCommit;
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
fn read_entry(engine: &Engine, worker: &mut Worker, command: Command<'_>) -> Option<Entry> {
    match engine.execute(worker, &command).unwrap() {
        Reply::Got { mut entry, .. } => {
            if let Some(entry) = &mut entry {
                entry.join_pages();
            }
            entry
        }
        other => panic!("{other:?}"),
    }
}

/// Applies the source's new commits. Returns whether the watch has ended.
fn follow(
    watch: &mut Watch,
    follower: &Engine,
    worker: &mut Worker,
    mut applied: impl FnMut(&mut Worker, Revision),
) -> bool {
    let mut context = Context::from_waker(Waker::noop());
    while let Poll::Ready(commits) = watch.poll_commits(&mut context, 100) {
        let commits = commits.unwrap();
        if commits.is_empty() {
            return true;
        }
        for commit in commits {
            follower.apply(worker, commit.revision(), &commit.effects()).unwrap();
            applied(worker, commit.revision());
            watch.advance_past(commit.revision());
        }
    }
    false
}

/// Performs a write whose kind and key are selected by the pseudo-random `number`.
fn write(engine: &Engine, worker: &mut Worker, number: u64) {
    let key = key(number % KEYS);
    let text = number.to_string();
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
    let source = Engine::open(Config { history: 1_000_000, watch_bytes: u64::MAX, ..Config::default() });
    let follower = Engine::open(Config::default());
    let mut watch = source.watch(None).unwrap();
    let is_written = AtomicBool::new(false);
    let is_over = AtomicBool::new(false);

    thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| {
                let source = &source;
                scope.spawn(move || {
                    let mut worker = source.worker();
                    let numbers = (0..WRITES).map(|turn| (turn * WRITERS + writer).wrapping_mul(0x9e37_79b9) >> 8);
                    for number in numbers {
                        write(source, &mut worker, number);
                    }
                })
            })
            .collect();

        scope.spawn(|| {
            let mut worker = follower.worker();
            let pair = pair();
            // Relaxed: this is only a stop flag, and seeing it late is harmless.
            while !is_over.load(Ordering::Relaxed) {
                let read = Command::MultiGet { keys: pair.to_vec(), require_all: false };
                let Ok(Reply::MultiGot { entries, .. }) = follower.execute(&mut worker, &read) else {
                    panic!("the multi-get failed")
                };
                assert_eq!(entries[0], entries[1], "a commit must be visible atomically");
            }
        });

        scope.spawn(|| {
            let mut source_worker = source.worker();
            let mut worker = follower.worker();
            let mut compared = 0;
            loop {
                // Acquire: pairs with the Release store to `is_written` after the last write.
                let was_written = is_written.load(Ordering::Acquire);
                source.flush(0).unwrap();
                follow(&mut watch, &follower, &mut worker, |worker, revision| {
                    for number in 0..KEYS {
                        let expected =
                            read_entry(&source, &mut source_worker, Command::GetAt { key: key(number), revision });
                        let found = read_entry(&follower, worker, Command::Get { key: key(number) });
                        assert_eq!(
                            expected,
                            found.map(|entry| Entry { expiry: None, ..entry }),
                            "{number} at {revision}"
                        );
                    }
                    compared += 1;
                });
                if was_written {
                    break;
                }
            }

            assert_eq!(compared, source.revision().0);
            is_over.store(true, Ordering::Relaxed); // Relaxed: this stop flag publishes no other data.
        });

        for writer in writers {
            writer.join().unwrap();
        }
        is_written.store(true, Ordering::Release); // Release: pairs with the Acquire load of `is_written`.
    });

    let mut source_worker = source.worker();
    let mut follower_worker = follower.worker();
    for number in 0..KEYS {
        let command = || Command::Peek { key: key(number) };
        assert_eq!(
            read_entry(&source, &mut source_worker, command()),
            read_entry(&follower, &mut follower_worker, command())
        );
    }

    let sizes = |engine: &Engine| {
        let totals = engine.stats().totals;
        (totals.keys, totals.expiring, totals.key_bytes, totals.value_bytes, engine.stats().databases)
    };
    assert_eq!(sizes(&source), sizes(&follower));
}

/// Returns every key with its revision, value and wall-clock expiry time.
fn contents(engine: &Engine) -> BTreeMap<Key<'static>, (Revision, Vec<u8>, Option<u64>)> {
    let items = |database| {
        let list =
            List { prefix: Key::empty().in_database(database), limit: 1_000, cursor: None, values: ListValues::Full };
        let Ok(Reply::Page(page)) = engine.execute(&mut engine.worker(), &Command::List(list)) else {
            panic!("the list command failed")
        };
        assert_eq!(page.cursor, None);
        page.items
    };

    let summary = |item: PageItem| {
        let expires_at = item.entry.expiry.map(|expiry| engine.now().wall_ms_at(expiry));
        (item.key, (item.entry.revision, item.entry.value.to_vec(), expires_at))
    };
    Database::all().flat_map(items).map(summary).collect()
}

#[test]
fn expiry_eviction_and_clears_are_replicated() {
    let limits = Config { memory_bytes_max: 1 << 20, memory_policy: MemoryPolicy::Evict, ..Config::default() };
    let source = Engine::open(limits);
    let follower = Engine::open(Config::default());
    let mut worker = source.worker();
    let mut follower_worker = follower.worker();
    let mut watch = source.watch(None).unwrap();
    let mut assert_in_sync = |keys: std::ops::Range<usize>| {
        follower.tick_to(source.now());
        source.flush(0).unwrap();
        follow(&mut watch, &follower, &mut follower_worker, |_, _| {});
        assert_eq!((contents(&source), source.revision()), (contents(&follower), follower.revision()));
        assert!(keys.contains(&contents(&follower).len()), "{}", contents(&follower).len());
    };

    for number in 0..100 {
        let ttl = [Ttl::None, Ttl::Ms(50), Ttl::Ms(5_000), Ttl::At(10_000)][number as usize % 4];
        source.execute(&mut worker, &Command::Set(Set { ttl, ..Set::new(key(number), "v") })).unwrap();
    }
    assert_in_sync(100..101);

    source.tick(100);
    while !source.has_swept_all() || source.stats().operations.expired < 25 {
        source.sweep(&mut worker, 64);
    }
    assert_in_sync(75..76);

    for number in 100..200 {
        source.execute(&mut worker, &Command::Set(Set::new(key(number), vec![1; 50_000]))).unwrap();
        // Compare after every write, because a small store retains only a few commits for watches.
        assert_in_sync(1..100);
    }
    assert!(source.stats().operations.evicted > 0);

    source.execute(&mut worker, &Command::Clear).unwrap();
    assert_in_sync(1..100);

    source.execute(&mut worker, &Command::ClearDatabases(Databases::ALL)).unwrap();
    source.execute(&mut worker, &Command::Set(Set::new(key(1), "v"))).unwrap();
    assert_in_sync(1..2);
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
    let source = Engine::open(Config { journal: true, ..Config::default() });
    let follower = Engine::open(Config::default());
    let mut client = source.worker();
    let mut worker = follower.worker();

    let expire = |ttl| {
        let rule = Rule::Expire { ttl, only: ExpiryCondition::Always };
        Command::Modify(Modify { key: key(0), rule, condition: Condition::Always })
    };
    let edit = |seed| random_edits(key(0), kind, 200, seed);
    for command in [edit(1), expire(Ttl::At(1_000)), edit(2), expire(Ttl::None)] {
        source.execute(&mut client, &command).unwrap();
    }

    follower.tick_to(Now::at(2_000));
    source.seal().1.iter().try_for_each(|batch| follower.apply(&mut worker, batch.revision, &batch.effects()))?;

    let expected = read_entry(&source, &mut client, Command::Peek { key: key(0) });
    let found = read_entry(&follower, &mut worker, Command::Peek { key: key(0) });
    Ok(expected == found)
}

#[test]
fn a_follower_applies_a_patch_whose_base_has_expired_by_its_own_clock() {
    for kind in Kind::ALL {
        assert_eq!(follow_with_clock_ahead(kind), Ok(true), "{kind:?}");
    }
}

#[test]
fn detects_follower_that_judges_a_base_by_its_own_clock() {
    inject(Some(Fault::BaseJudgedByOwnClock));
    assert_eq!(follow_with_clock_ahead(Kind::List), Err(NotApplied::Diverged));
}

/// Takes the queued commits, and makes them visible.
fn take_commits(engine: &Engine) -> Vec<EntryCommit> {
    let (sealed, batches) = engine.seal();
    engine.make_visible(sealed);
    let commit = |batch: &Batch| EntryCommit {
        revision: batch.revision,
        time_ms: batch.encoded().time_ms(),
        effects: batch.effects(),
    };
    batches.iter().map(commit).collect()
}

#[test]
fn commits_that_are_applied_together_keep_their_revisions_and_times() {
    for history in [0, 2] {
        let config = || Config { history, visibility: Visibility::WhenDurable, journal: true, ..Config::default() };
        let [source, follower] = [config(), config()].map(Engine::open);
        let mut source_worker = source.worker();
        let mut worker = follower.worker();
        for number in 0..500_u64 {
            source.tick(1 + number / 7);
            write(&source, &mut source_worker, number * 7_919 % 1_009);
            let fresh = Key::new(number.to_string().into_bytes()).unwrap();
            source.execute(&mut source_worker, &Command::Set(Set::new(fresh, "v"))).unwrap();
        }

        let commits = take_commits(&source);
        follower.apply_all(&mut worker, &commits, 0).unwrap();

        let parts = |commits: Vec<EntryCommit>| -> Vec<_> {
            commits.into_iter().map(|commit| (commit.revision, commit.time_ms, commit.effects)).collect()
        };
        assert!(parts(take_commits(&follower)) == parts(commits), "history of {history}");
        for number in 0..KEYS + 2 {
            let get = Command::Get { key: key(number) };
            let state = |entry: Option<Entry>| entry.map(|entry| (entry.revision, entry.value));
            let expected = state(read_entry(&source, &mut source_worker, get.clone()));
            assert_eq!(state(read_entry(&follower, &mut worker, get)), expected);
        }
    }
}

#[test]
fn applying_together_stops_at_the_first_commit_that_does_not_fit() {
    let key = |revision: u64| Key::new(revision.to_string().into_bytes()).unwrap();
    let put = |revision| Effect::Put { key: key(revision), value: "v".into(), content_type: None, expires_at_ms: None };
    let delete = Effect::Delete { key: key(9), reason: Reason::Asked };
    let commit = |revision, effect| EntryCommit { revision: Revision(revision), time_ms: None, effects: vec![effect] };

    let out_of_order = NotApplied::OutOfOrder { next: Revision(3) };
    for (revision, effect, error) in [(3, delete, NotApplied::Diverged), (4, put(4), out_of_order)] {
        let follower = Engine::open(Config::default());
        let commits = [commit(1, put(1)), commit(2, put(2)), commit(revision, effect), commit(revision + 1, put(5))];
        assert_eq!(follower.apply_all(&mut follower.worker(), &commits, 0), Err((Revision(revision), error)));
        assert_eq!((follower.revision(), follower.stats().totals.keys), (Revision(2), 2));
    }
}
