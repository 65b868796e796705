//! Races watches with writers. A watch must receive each commit once, in order, and not before readers can see it. No
//! wake-up may be lost, even for the first watch of a store that was not queueing commits.

use std::future::poll_fn;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use kvd_engine::{Config, Engine, Visibility, Watch};
use kvd_failpoints::Fault;
use kvd_types::{Effect, Revision};
use shuttle::future::block_on;

use crate::client::{key, open, spawn};
use crate::run::{catches, passes};

const X: u64 = 1;
const Y: u64 = 2;

/// Consumes commits from a watch and returns the keys that each commit changed.
fn consume(engine: &Engine, watch: &mut Watch, commits: Vec<kvd_engine::Change>) -> Vec<Vec<u64>> {
    let keys = |effect: Effect<'_>| match effect {
        Effect::Put { key: named, .. } | Effect::Delete { key: named, .. } => {
            if named == key(X) {
                X
            } else {
                Y
            }
        }
        Effect::Clear(_) => 0,
        Effect::Patch { .. } | Effect::Delta { .. } => unreachable!("these tests write only whole strings"),
    };

    let mut seen = Vec::new();
    for commit in commits {
        assert_eq!(commit.revision(), Revision(watch.position().0 + 1), "commits must arrive once and in order");
        assert!(commit.revision() <= engine.revision(), "a watch is ahead of readers");
        watch.advance_past(commit.revision());
        seen.push(commit.effects().into_iter().map(keys).collect());
    }
    seen
}

/// Races a waiting watch with two writers and a flusher that sleeps when idle.
fn watching_beside_writers() {
    let engine = open(Visibility::WhenDurable, 1);
    let mut watch = engine.watch(Some(Revision(1))).unwrap();
    let writers = [X, Y].map(|key| spawn(&engine, move |client| client.set(key, 1)));
    let flusher = spawn(&engine, |client| {
        let mut flushed = 0;
        while flushed < 2 {
            client.engine.sleep_until_commits(Duration::from_secs(1));
            flushed += client.engine.flush(0).unwrap().commits;
        }
    });
    let watcher = spawn(&engine, move |client| {
        let mut seen = Vec::new();
        while seen.len() < 2 {
            let commits = block_on(poll_fn(|context| watch.poll_commits(context, 1))).unwrap();
            seen.extend(consume(&client.engine, &mut watch, commits));
        }
        seen
    });

    for writer in writers {
        writer.join().unwrap();
    }
    flusher.join().unwrap();
    let mut seen = watcher.join().unwrap();
    seen.sort_unstable();
    assert_eq!(seen, [[X], [Y]]);
}

/// Starts the first watch of a store without a journal while other threads commit and flush.
fn the_first_watch() {
    let engine = Engine::open(Config { segment_buckets_max: 1, ..Config::default() });
    let writer = spawn(&engine, |client| {
        client.set(X, 1);
        client.multi_set(&[(X, 2), (Y, 2)]);
        client.clear();
        client.set(Y, 3);
    });
    let watcher = spawn(&engine, |client| client.engine.watch(None).unwrap());
    let relay = spawn(&engine, |client| client.engine.flush(0).unwrap());

    writer.join().unwrap();
    relay.join().unwrap();
    let mut watch = watcher.join().unwrap();

    let start = watch.position().0;
    engine.flush(0).unwrap();
    let mut seen = Vec::new();
    while let Poll::Ready(commits) = watch.poll_commits(&mut Context::from_waker(Waker::noop()), 1) {
        let commits = commits.expect("all commits since the watch started are retained");
        seen.extend(consume(&engine, &mut watch, commits));
    }

    let expected = [vec![X], vec![X, Y], vec![0], vec![Y]];
    assert_eq!(seen, expected[usize::try_from(start).unwrap()..], "the watch started after {start}");
}

#[test]
fn a_watch_sees_what_readers_see_and_is_woken() {
    passes(watching_beside_writers);
}

#[test]
fn detects_check_for_commits_before_registration() {
    catches(Fault::CheckedThenRegistered, watching_beside_writers);
}

#[test]
fn the_first_watch_of_a_store_misses_nothing() {
    passes(the_first_watch);
}

#[test]
fn detects_commit_that_misses_a_new_watch() {
    catches(Fault::QueueNotChecked, the_first_watch);
}
