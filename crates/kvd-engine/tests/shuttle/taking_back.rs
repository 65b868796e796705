//! Races readers and writers with the discarding of uncommitted writes, after which a new leader's commits reuse their
//! revisions. No reader may see a discarded write, and the store must end up with exactly the committed state.

use kvd_engine::{Batch, Engine, Position, Visibility};
use kvd_failpoints::Fault;
use kvd_types::{Command, Delete, Effect, Error, Key, Revision};
use shuttle::future::block_on;

use crate::client::{Client, Found, Journal, key, open, put, spawn};
use crate::run::{catches, passes};

const X: u64 = 1;
const Y: u64 = 2;

fn effect(number: u64, value: u64) -> Effect<'static> {
    let value = value.to_string().into();
    Effect::Put { key: key(number), value, content_type: None, expires_at_ms: None }
}

/// Opens a store in which X and Y are visible at revision 1.
fn open_with_both() -> (Engine, Vec<Batch>) {
    let engine = open(Visibility::WhenDurable, 1);
    Client::new(&engine).multi_set(&[(X, 1), (Y, 1)]);
    let (sealed, batches) = engine.seal();
    engine.make_visible(sealed);
    (engine, batches)
}

/// Publishes the first of three groups in flight, discards all later commits, and then applies `others` from a new leader.
/// Returns the published batches.
fn discard_later_groups(client: &mut Client, others: &[&[Effect<'_>]]) -> Vec<Batch> {
    let (sealed, decided) = client.engine.seal_overlapping();
    let (_, mut lost) = client.engine.seal_overlapping();
    client.engine.make_visible(sealed);

    lost.extend(client.engine.seal_overlapping().1);
    client.engine.discard_uncommitted(&mut client.worker, &lost);
    assert_eq!(client.engine.revision(), sealed);

    for (revision, effects) in (sealed.0 + 1..).zip(others) {
        client.engine.apply(&mut client.worker, Revision(revision), effects).unwrap();
    }
    decided
}

/// Executes the commands, which may fail only because leadership was lost.
fn try_all(client: &mut Client, commands: &[Command<'_>]) {
    for command in commands {
        let result = client.execute(command);
        assert!(matches!(result, Ok(_) | Err(Error::OutcomeUnknown)), "{result:?}");
    }
}

fn writes_beside_taking_back() {
    let (engine, mut batches) = open_with_both();
    let writer = spawn(&engine, |client| {
        let multi_set = Command::MultiSet { sets: vec![put(X, 3), put(3, 3)] };
        try_all(client, &[Command::Set(put(X, 2)), multi_set, Command::Delete(Delete::new(key(Y)))]);
    });
    let discarder =
        spawn(&engine, |client| discard_later_groups(client, &[&[effect(Y, 10), effect(4, 10)], &[effect(X, 11)]]));
    let reader = spawn(&engine, |client| [client.multi_get(&[X, Y, 3]), client.multi_get(&[4, X])]);

    writer.join().unwrap();
    batches.extend(discarder.join().unwrap());
    let seen = reader.join().unwrap();
    let journal = Journal::after(&engine, batches);
    for seen in &seen {
        journal.check(seen);
    }
}

/// A pipeline's pass has installed its version nodes when it learns that leadership was lost. It must remove all of them.
fn a_pass_beside_discarding() {
    let engine = open(Visibility::WhenDurable, 1);
    let mut client = Client::new(&engine);
    client.multi_set(&(10..20).map(|number| (number, 1)).collect::<Vec<_>>());
    let (sealed, mut batches) = engine.seal();
    engine.make_visible(sealed);

    // The first and the last key of a listing are in different buckets.
    let by_hash = client.list(100);
    let x = by_hash[0];
    let y = by_hash[by_hash.len() - 1];
    drop(client);

    let writer = spawn(&engine, move |client| {
        let commands = [Command::Set(put(x, 2)), Command::Delete(Delete::new(key(y))), Command::Set(put(3, 2))];
        client.engine.execute_batch(&mut client.worker, &commands, Position::NONE, |_, result, _| {
            assert!(matches!(result, Ok(_) | Err(Error::OutcomeUnknown)), "{result:?}");
        });
    });
    let discarder = spawn(&engine, move |client| discard_later_groups(client, &[&[effect(x, 10)]]));
    let reader = spawn(&engine, move |client| client.multi_get(&[x, y, 3]));

    writer.join().unwrap();
    batches.extend(discarder.join().unwrap());
    let seen = reader.join().unwrap();
    Journal::after(&engine, batches).check(&seen);
}

/// Discards a sequence of commits that has a clear in the middle.
fn a_clear_taken_back() {
    let (engine, mut batches) = open_with_both();
    let writer = spawn(&engine, |client| {
        try_all(client, &[Command::Set(put(X, 2)), Command::Clear, Command::Set(put(3, 3)), Command::Set(put(X, 4))]);
        client.engine.maintain(&mut client.worker);
    });
    let discarder = spawn(&engine, |client| discard_later_groups(client, &[&[effect(Y, 10)], &[effect(3, 11)]]));
    let reader = spawn(&engine, |client| {
        let view = client.engine.view().unwrap();
        [client.look(&view, &[X, Y, 3]), client.multi_get(&[3, X])]
    });

    writer.join().unwrap();
    batches.extend(discarder.join().unwrap());
    let seen = reader.join().unwrap();
    let journal = Journal::after(&engine, batches);
    for seen in &seen {
        journal.check(seen);
    }
}

/// Races gets of a key with the discarding of its commit and the reuse of that commit's revision.
fn a_get_beside_the_same_revision() {
    let (engine, mut batches) = open_with_both();
    Client::new(&engine).set(X, 2);
    let discarder = spawn(&engine, |client| {
        client.engine.discard_uncommitted(&mut client.worker, &[]);
        client.engine.apply(&mut client.worker, Revision(2), &[effect(X, 3)]).unwrap();
        let (sealed, batches) = client.engine.seal();
        client.engine.make_visible(sealed);
        batches
    });
    let reader = spawn(&engine, |client| [client.get_once(X), client.get_once(X)]);

    let found = reader.join().unwrap();
    batches.extend(discarder.join().unwrap());
    let expected: [Found; 2] = [Some((1, 1)), Some((3, 2))];
    assert!(found.iter().all(|found| expected.contains(found)) && found.is_sorted(), "{found:?}");
    Journal::after(&engine, batches);
}

/// Checks that a transaction that has read a discarded write can neither read inconsistent data nor commit durably.
fn an_update_beside_taking_back() {
    let (engine, mut batches) = open_with_both();
    Client::new(&engine).set(X, 2);
    let updater = spawn(&engine, |client| {
        let mut update = client.engine.update().unwrap();
        let mut get = |key: &Key<'_>| update.get(&client.engine, &mut client.worker, key);
        let found = (get(&key(X)), get(&key(X)));
        if let (Ok(first), Ok(second)) = found {
            assert_eq!(first, second, "an update reads one state");
        }
        update.set(put(Y, 5)).unwrap();
        // The commit may still get a revision and then be discarded.
        let _ = update.commit(&client.engine, &mut client.worker);
    });
    let discarder = spawn(&engine, discard_all);

    updater.join().unwrap();
    batches.extend(discarder.join().unwrap());
    Journal::after(&engine, batches);
}

/// Waits for a write to be acknowledged while it may be discarded and its revision reused.
fn an_answer_beside_taking_back() {
    let (engine, mut batches) = open_with_both();
    let writer = spawn(&engine, |client| {
        client.execute(&Command::Set(put(X, 2))).is_ok()
            && block_on(client.engine.reached(client.worker.position())).is_ok()
    });
    let discarder = spawn(&engine, |client| {
        let decided = discard_later_groups(client, &[&[effect(Y, 10)]]);
        let (sealed, others) = client.engine.seal();
        client.engine.make_visible(sealed);
        decided.into_iter().chain(others).collect::<Vec<_>>()
    });

    let is_acknowledged = writer.join().unwrap();
    batches.extend(discarder.join().unwrap());
    let found = Client::new(&engine).get(X);
    assert!(!is_acknowledged || found == Some((2, 2)), "an acknowledged write is missing: {found:?}");
    Journal::after(&engine, batches);
}

fn discard_all(client: &mut Client) -> Vec<Batch> {
    client.engine.discard_uncommitted(&mut client.worker, &[]);
    client.engine.apply(&mut client.worker, Revision(2), &[effect(X, 3)]).unwrap();
    Vec::new()
}

#[test]
fn store_matches_the_committed_writes() {
    passes(writes_beside_taking_back);
}

#[test]
fn clear_is_discarded_with_the_surrounding_commits() {
    passes(a_clear_taken_back);
}

#[test]
fn get_never_returns_a_discarded_write() {
    passes(a_get_beside_the_same_revision);
}

#[test]
fn update_cannot_continue_after_reading_a_discarded_write() {
    passes(an_update_beside_taking_back);
}

#[test]
fn discarded_write_is_never_acknowledged() {
    passes(an_answer_beside_taking_back);
}

#[test]
fn detects_acknowledgement_that_ignores_the_leadership_epoch() {
    catches(Fault::EpochNotChecked, an_answer_beside_taking_back);
}

#[test]
fn detects_revision_reused_before_readers_finish() {
    catches(Fault::DiscardSkipsReaderWait, a_get_beside_the_same_revision);
}

#[test]
fn detects_discard_that_skips_a_key() {
    catches(Fault::DiscardSkipsKey, writes_beside_taking_back);
}

#[test]
fn detects_discard_that_keeps_sizes() {
    catches(Fault::DiscardKeepsSizes, writes_beside_taking_back);
}

#[test]
fn detects_discard_that_keeps_a_clear() {
    catches(Fault::ClearStays, a_clear_taken_back);
}

#[test]
fn pass_that_fails_leaves_no_version_nodes() {
    passes(a_pass_beside_discarding);
}

#[test]
fn detects_pass_that_undoes_only_one_node() {
    catches(Fault::PassUndoesOneNode, a_pass_beside_discarding);
}
