//! Loom models of the engine, which explore thread interleavings and the values that weakly ordered loads may return.
//!
//! Each model has a few threads with one or two operations each, and many also run with an injected bug that they must
//! detect. The tests need `--cfg kvd_loom`, which gives each bucket two slots and splits it above one key. The number
//! of preemptions per execution is bounded.
//!
//! Readers run on spawned threads, and the model's main thread writes. Loom never returns stale values from a thread's
//! own setup to that thread, so a reader on the main thread would miss those cases.
#![cfg(kvd_loom)]

mod roots;
mod sweep;
mod transactions;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

use bytes::Bytes;
use kvd_engine::{Config, Engine, Found, Visibility, Worker};
use kvd_failpoints::{Fault, inject};
use kvd_types::*;
use loom::thread::{self, JoinHandle};

/// The result of a model: success, or a description of the violated invariant.
type Verdict = Result<(), String>;

/// The panic message prefix that distinguishes a violated invariant from other failures.
const BROKEN: &str = "invariant violated";

/// Loom's message for an access to memory that was not published to the accessing thread.
const UNPUBLISHED: &str = "Causality violation";

/// The stack of a model's main thread. Loom's own first thread has too little to create a store.
const MAIN_STACK_WORDS: usize = 16 << 10;

/// Explores all executions of a model. A violation panics only after the model has returned, because destructors that
/// run during unwinding would call back into loom.
fn explore(name: &str, preemptions: usize, model: fn() -> Verdict) -> Verdict {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = Some(preemptions);
    builder.max_branches = 1_000_000;

    let begin = Instant::now();
    let runs = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&runs);
    let run = move || {
        counted.fetch_add(1, Ordering::Relaxed); // only one OS thread accesses the counter
        let main = thread::Builder::new().stack_size(MAIN_STACK_WORDS).spawn(model).unwrap();
        main.join().unwrap().unwrap_or_else(|violation| panic!("{BROKEN}: {violation}"));
    };
    let result = catch_unwind(AssertUnwindSafe(|| builder.check(run)));

    let runs = runs.load(Ordering::Relaxed); // only one OS thread accesses the counter
    report(&format!("{name}: {runs} executions, {:.1} s", begin.elapsed().as_secs_f32()));
    assert!(runs > 1 || result.is_err(), "{name}: the model has only one execution, so it checks nothing");
    result.map_err(|panic| match panic.downcast::<String>() {
        Ok(message) => *message,
        Err(_) => "no message".to_owned(),
    })
}

#[expect(clippy::print_stderr, reason = "prints the size of each model under --nocapture")]
fn report(line: &str) {
    eprintln!("{line}");
}

/// Asserts that the model succeeds in every interleaving.
fn holds(preemptions: usize, model: fn() -> Verdict) {
    if let Err(message) = explore("holds", preemptions, model) {
        panic!("{message}");
    }
}

/// Asserts that the model detects the injected `bug` through a violated invariant or a causality violation.
fn catches(bug: Fault, preemptions: usize, model: fn() -> Verdict) {
    inject(Some(bug));
    let verdict = explore(&format!("{bug:?}"), preemptions, model);
    inject(None);

    let message = verdict.expect_err("the injected bug was not found");
    assert!(
        message.starts_with(BROKEN) || message.contains(UNPUBLISHED),
        "{bug:?} caused an unrelated failure: \
         {message}"
    );
}

/// Like `catches` for `RelaxedPublish`, but reruns the calling test, named `test`, in a child process. Loom panics
/// inside the engine and may panic again during unwinding, which aborts the process. Both outcomes count as detection.
fn catches_apart(test: &str, preemptions: usize, model: fn() -> Verdict) {
    const CHILD: &str = "KVD_LOOM_CHILD";
    if std::env::var_os(CHILD).is_some() {
        return catches(Fault::RelaxedPublish, preemptions, model);
    }

    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", test, "--nocapture"]).env(CHILD, "1");
    let output = child.output().unwrap();

    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() || stderr.contains(UNPUBLISHED), "{stderr}");
    assert!(stderr.contains(UNPUBLISHED) || stderr.contains(BROKEN), "{stderr}");
    assert!(!stderr.contains("was not found"), "{stderr}");
}

fn ensure(condition: bool, describe: impl FnOnce() -> String) -> Verdict {
    if condition { Ok(()) } else { Err(describe()) }
}

fn key(name: &str) -> Key<'_> {
    Key::new(name.as_bytes()).unwrap()
}

fn revision_of(found: Option<Found<'_>>) -> u64 {
    found.map_or(0, |found| found.revision().0)
}

/// A thread's engine handle and worker. It is created before the threads start, so that its setup is not part of the
/// interleavings.
struct Client {
    engine: Engine,
    worker: Worker,
}

impl Client {
    fn new(engine: &Engine) -> Client {
        Client { engine: engine.clone(), worker: engine.worker() }
    }

    /// Runs `body` on a new thread. The client is returned so that dropping it is not part of the interleavings.
    fn spawn<R: 'static>(mut self, body: impl FnOnce(&mut Client) -> R + 'static) -> JoinHandle<(Client, R)> {
        thread::spawn(move || {
            let result = body(&mut self);
            (self, result)
        })
    }

    fn execute(&mut self, command: &Command<'_>) -> Result<Reply, Error> {
        self.engine.execute(&mut self.worker, command)
    }

    fn set_if(&mut self, name: &str, condition: Condition, ttl: Ttl) -> Option<u64> {
        let set = Set { condition, ttl, ..Set::new(key(name), "v") };
        match self.execute(&Command::Set(set)) {
            Ok(Reply::Set { revision, .. }) => Some(revision.0),
            Err(Error::PreconditionFailed { .. }) => None,
            other => panic!("unexpected reply to a set: {other:?}"),
        }
    }

    fn set(&mut self, name: &str) -> u64 {
        self.set_if(name, Condition::Always, Ttl::None).expect("there is no condition")
    }

    fn multi_set(&mut self, names: &[&str]) -> u64 {
        let sets = names.iter().map(|name| Set::new(key(name), "v")).collect();
        match self.execute(&Command::MultiSet { sets }) {
            Ok(Reply::MultiSet { revision, .. }) => revision.0,
            other => panic!("unexpected reply to a multi-set: {other:?}"),
        }
    }

    /// Returns the key's revision, or 0 if the key is absent.
    fn get(&mut self, name: &str) -> u64 {
        self.engine.get_with(&mut self.worker, name.as_bytes(), revision_of)
    }

    /// Reads the keys in order under a single pin, and returns their revisions.
    fn get_each<const N: usize>(&mut self, names: [&str; N]) -> [u64; N] {
        let mut revisions = [0; N];
        let keys = names.map(str::as_bytes);
        self.engine.get_many(&mut self.worker, &keys, |at, found| revisions[at] = revision_of(found));
        revisions
    }

    /// Reads the keys atomically. Returns the read revision and each key's revision.
    fn multi_get(&mut self, names: &[&str]) -> (u64, Vec<u64>) {
        let keys = names.iter().map(|name| key(name)).collect();
        match self.execute(&Command::MultiGet { keys, require_all: false }) {
            Ok(Reply::MultiGot { revision, entries }) => {
                let entry_revision = |entry: Option<Entry>| entry.map_or(0, |entry| entry.revision.0);
                (revision.0, entries.into_iter().map(entry_revision).collect())
            }
            other => panic!("unexpected reply to a multi-get: {other:?}"),
        }
    }
}

/// Returns `N` clients and a store with `x` at revision 1, `y` at revision 2, and no pending maintenance.
fn store<const N: usize>(config: Config) -> (Engine, [Client; N]) {
    let engine = Engine::open(config);
    let mut clients = std::array::from_fn(|_| Client::new(&engine));
    let first: &mut Client = &mut clients[0];
    first.set("x");
    first.set("y");

    let (sealed, _) = engine.seal();
    engine.make_visible(sealed);
    while engine.maintain(&mut first.worker) {}
    (engine, clients)
}

/// Races two single-key commits with two readers that read the keys in opposite orders.
fn two_commits_and_two_readers() -> Verdict {
    let (_engine, [x_writer, x_reader, y_reader, mut main]) = store(Config::default());

    let x_writer = x_writer.spawn(|client| client.set("x"));
    let x_reader = x_reader.spawn(|client| client.get_each(["x", "y"]));
    let y_reader = y_reader.spawn(|client| client.get_each(["y", "x"]));
    let y_new = main.set("y");
    let (_x, x_new) = x_writer.join().unwrap();
    let (_reader, [x_first, y_second]) = x_reader.join().unwrap();
    let (_reader, [y_first, x_second]) = y_reader.join().unwrap();

    ensure(!(x_first == x_new && y_new < x_new) || y_second == y_new, || {
        format!("x at {x_first}, then y at {y_second}, though y is older: {y_new}")
    })?;
    ensure(!(y_first == y_new && x_new < y_new) || x_second == x_new, || {
        format!("y at {y_first}, then x at {x_second}, though x is older: {x_new}")
    })
}

/// Races two single-key commits with one reader that reads `x`, `y` and `x` again.
fn two_commits_and_a_reader() -> Verdict {
    let (_engine, [x_writer, reader, mut main]) = store(Config::default());
    let x_writer = x_writer.spawn(|client| client.set("x"));
    let reader = reader.spawn(|client| client.get_each(["x", "y", "x"]));
    let y_new = main.set("y");
    let (_x, x_new) = x_writer.join().unwrap();
    let (_reader, [x, y, x_again]) = reader.join().unwrap();

    let seen = || format!("x at {x}, y at {y}, x at {x_again}, of commits {x_new} and {y_new}");
    ensure(!(x == x_new && y_new < x_new) || y == y_new, seen)?;
    ensure(!(y == y_new && x_new < y_new) || x_again == x_new, seen)?;
    ensure(x <= x_again, seen)
}

#[test]
fn readers_agree_on_the_order_of_commits() {
    holds(1, two_commits_and_two_readers);
    holds(2, two_commits_and_a_reader);
}

#[test]
fn stores_that_do_not_publish_are_found() {
    catches_apart("stores_that_do_not_publish_are_found", 2, two_commits_and_two_readers);
}

#[test]
fn commits_of_many_that_do_not_publish_are_found() {
    catches_apart("commits_of_many_that_do_not_publish_are_found", 2, a_commit_of_two_keys_and_gets_in_order);
}

/// Races a two-key commit with consecutive gets of both keys.
fn a_commit_of_two_keys_and_gets(names: [&'static str; 2]) -> Verdict {
    let (_engine, [reader, mut main]) = store(Config::default());
    let reader = reader.spawn(move |client| client.get_each(names));
    let both = main.multi_set(&["x", "y"]);
    let (_reader, seen) = reader.join().unwrap();
    ensure(seen[0] < both || seen[1] == both, || format!("{names:?} at {seen:?}, of a commit {both} of both"))
}

fn a_commit_of_two_keys_and_gets_in_order() -> Verdict {
    a_commit_of_two_keys_and_gets(["x", "y"])
}

fn a_commit_of_two_keys_and_gets_against_order() -> Verdict {
    a_commit_of_two_keys_and_gets(["y", "x"])
}

#[test]
fn gets_see_a_two_key_commit_atomically() {
    holds(1, a_commit_of_two_keys_and_gets_in_order);
    holds(1, a_commit_of_two_keys_and_gets_against_order);
}

/// Races a two-key commit with a multi-get. The main thread reads, which excludes stale loads: with them, two passes
/// over two keys would need millions of executions. The single-get models cover stale loads.
fn a_commit_of_two_keys_and_a_multi_get() -> Verdict {
    let (_engine, [writer, mut main]) = store(Config::default());
    let writer = writer.spawn(|client| client.multi_set(&["x", "y"]));
    thread::yield_now();
    let (at, seen) = main.multi_get(&["x", "y"]);
    let (_writer, both) = writer.join().unwrap();
    let state = if at < both { [1, 2] } else { [both, both] };
    ensure(seen == state, || format!("{seen:?} at {at}, where it was {state:?}"))
}

#[test]
fn multi_get_reads_one_revision() {
    holds(1, a_commit_of_two_keys_and_a_multi_get);
    catches(Fault::SingleCollect, 2, a_commit_of_two_keys_and_a_multi_get);
}

/// Races two commits of one key under delayed visibility with a flusher and a get.
fn two_commits_that_become_visible_later() -> Verdict {
    let config = Config { visibility: Visibility::WhenDurable, ..Config::default() };
    let (engine, [reader, mut main]) = store(config);

    let flusher = thread::spawn(move || {
        let (sealed, _) = engine.seal();
        engine.make_visible(sealed);
    });
    let reader = reader.spawn(|client| [client.engine.revision().0, client.get("x"), client.engine.revision().0]);
    main.set("x");
    main.set("x");
    flusher.join().unwrap();
    let (_reader, [before, x, after]) = reader.join().unwrap();

    // At revision 2, the newest version of `x` is revision 1.
    let oldest = if before == 2 { 1 } else { before };
    ensure(oldest <= x && x <= after, || format!("x at {x}, where {before} to {after} was visible"))
}

#[test]
fn get_returns_a_version_that_was_visible_during_the_call() {
    holds(3, two_commits_that_become_visible_later);
}

#[test]
fn detects_revision_loaded_before_the_old_version() {
    catches(Fault::RevisionBeforeOld, 3, two_commits_that_become_visible_later);
}

#[test]
fn detects_version_pruned_while_its_group_is_synced() {
    catches(Fault::PruneIgnoresSealed, 3, two_commits_that_become_visible_later);
}

/// Races an insert that splits the segment with a write (`set`) and gets of the existing key. With three threads, more
/// than one preemption takes too long.
fn a_split(set: fn(&mut Client) -> u64) -> Verdict {
    let engine = Engine::open(Config { segment_buckets_max: 1, ..Config::default() });
    let [mut main, writer, reader] = std::array::from_fn(|_| Client::new(&engine));
    let old = main.set("x");

    let writer = writer.spawn(move |client| (set(client), client.get("x")));
    let reader = reader.spawn(|client| client.get("x"));
    let y = main.set("y");
    let (_writer, (new, read_back)) = writer.join().unwrap();
    let (_reader, seen) = reader.join().unwrap();
    let last = main.get_each(["x", "y"]);

    ensure(read_back == new, || format!("x at {read_back} after its own write {new}"))?;
    ensure(seen == old || seen == new, || format!("x at {seen} of {old}, {new}"))?;
    ensure(last == [new, y], || format!("x and y at {last:?} in the end, of {new} and {y}"))
}

fn a_split_beside_a_set() -> Verdict {
    a_split(|client| client.set("x"))
}

fn a_split_beside_a_commit_of_many() -> Verdict {
    a_split(|client| client.multi_set(&["x"]))
}

#[test]
fn a_split_loses_nothing() {
    holds(1, a_split_beside_a_set);
}

#[test]
fn detects_reader_that_ignores_moved_keys() {
    catches(Fault::IgnoreMoved, 1, a_split_beside_a_commit_of_many);
}

#[test]
fn split_loses_no_key_of_a_multi_key_commit() {
    holds(1, a_split_beside_a_commit_of_many);
}

/// A value that sets a flag when it is freed. It is large enough for the store to share it rather than copy it.
struct Watched(Arc<AtomicBool>);

static LARGE: [u8; 16 << 10] = [b'v'; 16 << 10];

impl AsRef<[u8]> for Watched {
    fn as_ref(&self) -> &[u8] {
        &LARGE
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed); // loom runs the model on one OS thread
    }
}

/// Overwrites a key and reclaims memory while a get is still using the old value.
fn memory_under_a_reader() -> Verdict {
    let engine = Engine::open(Config::default());
    let [mut main, reader] = std::array::from_fn(|_| Client::new(&engine));
    let freed = Arc::new(AtomicBool::new(false));
    let set = Set::new(key("x"), Bytes::from_owner(Watched(Arc::clone(&freed))));
    main.execute(&Command::Set(set)).unwrap();

    let seen = Arc::clone(&freed);
    let reader = reader.spawn(move |client| {
        client.engine.get_with(&mut client.worker, b"x", |found| {
            let is_old = revision_of(found) == 1;
            let is_freed = || is_old && seen.load(Ordering::Relaxed); // loom runs the model on one OS thread
            let before = is_freed();
            thread::yield_now();
            before || is_freed()
        })
    });

    main.set("x");
    while engine.maintain(&mut main.worker) {}
    while engine.maintain(&mut main.worker) {}
    let (_reader, seen_freed) = reader.join().unwrap();
    while engine.maintain(&mut main.worker) {}

    ensure(!seen_freed, || "a value was freed while it was being read".to_owned())?;
    // loom runs the model on one OS thread
    ensure(freed.load(Ordering::Relaxed), || "an unreachable value was not freed".to_owned())
}

#[test]
fn detects_memory_freed_one_epoch_early() {
    catches(Fault::FreedEarly, 3, memory_under_a_reader);
}

#[test]
fn value_is_not_freed_while_being_read() {
    holds(3, memory_under_a_reader);
}

/// Races two writers that each set the same key only if it is absent.
fn two_writers_of_one_absent_key() -> Verdict {
    let engine = Engine::open(Config::default());
    let clients: [Client; 2] = std::array::from_fn(|_| Client::new(&engine));
    let writers = clients.map(|client| client.spawn(|client| client.set_if("x", Condition::Absent, Ttl::None)));
    let [(mut client, first), (_, second)] = writers.map(|writer| writer.join().unwrap());
    ensure(first.is_some() != second.is_some(), || format!("won: {first:?} and {second:?}"))?;
    let x = client.get("x");
    ensure(Some(x) == first.or(second), || format!("x at {x}, won: {first:?} and {second:?}"))
}

#[test]
fn exactly_one_set_if_absent_wins() {
    holds(3, two_writers_of_one_absent_key);
}

/// Returns a store at time 10 in which `x` expires at time 20.
fn store_with_an_end<const N: usize>() -> (Engine, [Client; N]) {
    let engine = Engine::open(Config::default());
    let mut clients = std::array::from_fn(|_| Client::new(&engine));
    engine.tick(10);
    let first: &mut Client = &mut clients[0];
    first.set_if("x", Condition::Always, Ttl::At(20));
    (engine, clients)
}

/// Races a key's expiry with a write that requires the key to exist.
fn a_write_to_what_exists_and_the_end() -> Verdict {
    let (engine, [writer, reader]) = store_with_an_end();
    let writer = writer.spawn(|client| client.set_if("x", Condition::Exists, Ttl::None));
    let reader = reader.spawn(move |client| {
        engine.tick(20);
        [client.get("x"), client.get("x")]
    });
    writer.join().unwrap();
    let (_reader, seen) = reader.join().unwrap();
    ensure(seen[0] != 0 || seen[1] == 0, || format!("x expired and then reappeared: {seen:?}"))
}

#[test]
fn expired_key_fails_an_exists_condition() {
    holds(3, a_write_to_what_exists_and_the_end);
    catches(Fault::NoExpiryRecheck, 3, a_write_to_what_exists_and_the_end);
}
