//! A test client that uses numbers as keys and values, and a checker that replays the journal queue to get the expected
//! state at each revision.

use std::collections::BTreeMap;

use kvd_engine::{Batch, Config, Engine, Position, Update, View, Visibility, Worker};
use kvd_testkit::disk::SimDisk;
use kvd_types::{
    Check, Command, Condition, Delete, Effect, Entry, Error, Key, List, ListValues, Modify, OnFailure, Page, Reply,
    Revision, Rule, Set, Transaction, Ttl,
};
use shuttle::thread::{self, JoinHandle};

/// A value and the revision of the commit that wrote it.
pub(crate) type Found = Option<(u64, u64)>;

/// A map from each key to its value and revision.
pub(crate) type State = BTreeMap<u64, (u64, u64)>;

/// Opens an empty store with a journal queue and the given segment size.
pub(crate) fn open(visibility: Visibility, segment_buckets_max: usize) -> Engine {
    Engine::open(Config { visibility, segment_buckets_max, journal: true, ..Config::default() })
}

/// Returns a store with several segments, and two absent keys that hash to the first and the last segment.
pub(crate) fn open_with_two_far_apart() -> (Engine, u64, u64) {
    with_two_far_apart(open(Visibility::Immediate, 1))
}

/// Like `open_with_two_far_apart`, for an empty store whose segments have one bucket.
pub(crate) fn with_two_far_apart(engine: Engine) -> (Engine, u64, u64) {
    let mut client = Client::new(&engine);
    for number in 10..20 {
        client.set(number, number);
    }

    let by_hash = client.list(100);
    let x = by_hash[0];
    let y = by_hash[by_hash.len() - 1];
    client.delete(x);
    client.delete(y);
    (engine, x, y)
}

/// Spawns a thread that runs `body` with its own client.
pub(crate) fn spawn<T: Send + 'static>(
    engine: &Engine,
    body: impl FnOnce(&mut Client) -> T + Send + 'static,
) -> JoinHandle<T> {
    let engine = engine.clone();
    thread::spawn(move || body(&mut Client::new(&engine)))
}

pub(crate) struct Client {
    pub(crate) engine: Engine,
    pub(crate) worker: Worker,
}

pub(crate) fn key(number: u64) -> Key<'static> {
    Key::new(format!("k{number}").into_bytes()).unwrap()
}

fn number(key: &Key<'_>) -> u64 {
    key.as_text().unwrap()[1..].parse().unwrap()
}

fn value_of(bytes: &[u8]) -> u64 {
    std::str::from_utf8(bytes).unwrap().parse().unwrap()
}

pub(crate) fn put(key_number: u64, value: u64) -> Set<'static> {
    Set::new(key(key_number), value.to_string())
}

/// Returns a set command whose key expires at time `at`, in milliseconds.
pub(crate) fn put_until(key_number: u64, value: u64, at: u64) -> Set<'static> {
    Set { ttl: Ttl::At(at), ..put(key_number, value) }
}

pub(crate) fn put_if(key_number: u64, value: u64, condition: Condition) -> Set<'static> {
    Set { condition, ..put(key_number, value) }
}

pub(crate) fn increment(key_number: u64, by: i64) -> Command<'static> {
    Command::Modify(Modify { key: key(key_number), rule: Rule::Increment { by }, condition: Condition::Always })
}

fn found(entry: Option<Entry>) -> Found {
    entry.map(|entry| (value_of(&entry.value), entry.revision.0))
}

impl Client {
    pub(crate) fn new(engine: &Engine) -> Client {
        Client { engine: engine.clone(), worker: engine.worker() }
    }

    pub(crate) fn execute(&mut self, command: &Command<'_>) -> Result<Reply, Error> {
        self.engine.execute(&mut self.worker, command)
    }

    /// Runs commands as one pipeline, and returns their replies.
    pub(crate) fn pipeline(&mut self, commands: &[Command<'_>]) -> Vec<Reply> {
        let mut replies = Vec::new();
        self.engine
            .execute_batch(&mut self.worker, commands, Position::NONE, |_, result, _| replies.push(result.unwrap()));
        replies
    }

    pub(crate) fn get(&mut self, number: u64) -> Found {
        self.get_bounded(number).0
    }

    /// Reads a key with a single lookup. A regular get that misses performs a second lookup.
    pub(crate) fn get_once(&mut self, number: u64) -> Found {
        let found = |found: Option<kvd_engine::Found<'_>>| found.map(|found| found.entry());
        self::found(self.engine.get_with(&mut self.worker, key(number).as_bytes(), found))
    }

    /// Reads several keys in order, as one batch.
    pub(crate) fn get_batch(&mut self, numbers: &[u64]) -> Vec<Found> {
        let keys: Vec<Key<'static>> = numbers.iter().map(|number| key(*number)).collect();
        let keys: Vec<&[u8]> = keys.iter().map(Key::as_bytes).collect();
        let mut results = vec![None; keys.len()];
        let take =
            |at: usize, entry: Option<kvd_engine::Found<'_>>| results[at] = found(entry.map(|found| found.entry()));
        self.engine.get_many(&mut self.worker, &keys, take);
        results
    }

    /// Reads a key. Also returns a lower bound on the revision at which the key was read.
    pub(crate) fn get_bounded(&mut self, number: u64) -> (Found, u64) {
        match self.execute(&Command::Get { key: key(number) }).unwrap() {
            Reply::Got { entry, revision } => (found(entry), revision.0),
            other => panic!("unexpected reply to a get: {other:?}"),
        }
    }

    pub(crate) fn try_set(&mut self, set: Set<'static>) -> Result<u64, Error> {
        match self.execute(&Command::Set(set))? {
            Reply::Set { revision, .. } => Ok(revision.0),
            other => panic!("unexpected reply to a set: {other:?}"),
        }
    }

    pub(crate) fn set(&mut self, number: u64, value: u64) -> u64 {
        self.try_set(put(number, value)).unwrap()
    }

    pub(crate) fn delete(&mut self, number: u64) -> (u64, bool) {
        match self.execute(&Command::Delete(Delete::new(key(number)))).unwrap() {
            Reply::Deleted { revision, found } => (revision.0, found),
            other => panic!("unexpected reply to a delete: {other:?}"),
        }
    }

    pub(crate) fn try_multi_set(&mut self, sets: Vec<Set<'static>>) -> Result<u64, Error> {
        match self.execute(&Command::MultiSet { sets })? {
            Reply::MultiSet { revision, .. } => Ok(revision.0),
            other => panic!("unexpected reply to a multi-set: {other:?}"),
        }
    }

    pub(crate) fn multi_set(&mut self, sets: &[(u64, u64)]) -> u64 {
        self.try_multi_set(sets.iter().map(|(key, value)| put(*key, *value)).collect()).unwrap()
    }

    pub(crate) fn multi_delete(&mut self, keys: &[u64]) -> u64 {
        let deletes = keys.iter().map(|number| Delete::new(key(*number))).collect();
        match self.execute(&Command::MultiDelete { deletes, require_all: false }).unwrap() {
            Reply::MultiDeleted { revision, .. } => revision.0,
            other => panic!("unexpected reply to a multi-delete: {other:?}"),
        }
    }

    /// Runs a multi-get and returns the result in the form that `Journal::check` takes.
    pub(crate) fn multi_get(&mut self, keys: &[u64]) -> Seen {
        let command = Command::MultiGet { keys: keys.iter().map(|number| key(*number)).collect(), require_all: false };
        match self.execute(&command).unwrap() {
            Reply::MultiGot { revision, entries } => {
                Seen { revision: revision.0, keys: keys.iter().copied().zip(entries.into_iter().map(found)).collect() }
            }
            other => panic!("unexpected reply to a multi-get: {other:?}"),
        }
    }

    /// Reads keys through a view and returns the result in the form that `Journal::check` takes.
    pub(crate) fn look(&mut self, view: &View, keys: &[u64]) -> Seen {
        let mut look =
            |number: &u64| (*number, found(view.get(&self.engine, &mut self.worker, &key(*number)).unwrap()));
        Seen { revision: view.revision().0, keys: keys.iter().map(&mut look).collect() }
    }

    pub(crate) fn read(&mut self, update: &mut Update, number: u64) -> Found {
        found(update.get(&self.engine, &mut self.worker, &key(number)).unwrap())
    }

    /// Commits the transaction and returns its revision, or `None` on a conflict.
    pub(crate) fn commit(&mut self, update: Update) -> Option<u64> {
        match update.commit(&self.engine, &mut self.worker) {
            Ok(Revision(revision)) => Some(revision),
            Err(Error::Conflict { .. }) => None,
            Err(other) => panic!("a commit may fail only with a conflict: {other}"),
        }
    }

    /// Increments a key. Returns the new value and the commit's revision.
    pub(crate) fn increment(&mut self, number: u64, by: i64) -> (u64, u64) {
        match self.execute(&increment(number, by)).unwrap() {
            Reply::Modified { entry, revision, changed: true } => (found(entry).unwrap().0, revision.0),
            other => panic!("unexpected reply to an increment: {other:?}"),
        }
    }

    /// Increments a key inside a read-write transaction.
    pub(crate) fn increment_inside(&mut self, update: &mut Update, number: u64, by: i64) {
        update.execute(&self.engine, &mut self.worker, &increment(number, by)).unwrap();
    }

    /// Applies `sets` if all keys in `absent` are missing. Returns the revision, or `None` if one of them exists.
    pub(crate) fn set_if_absent(&mut self, absent: &[u64], sets: &[(u64, u64)]) -> Option<u64> {
        let transaction = Transaction {
            checks: absent.iter().map(|number| Check { key: key(*number), condition: Condition::Absent }).collect(),
            commands: sets.iter().map(|(number, value)| Command::Set(put(*number, *value))).collect(),
            otherwise: None,
            on_failure: OnFailure::Abort,
            encoder: None,
        };
        match self.execute(&Command::Transaction(transaction)) {
            Ok(Reply::Transaction { revision, .. }) => Some(revision.0),
            Err(Error::PreconditionFailed { .. }) => None,
            other => panic!("unexpected reply to a transaction: {other:?}"),
        }
    }

    /// Lists all keys in pages of `limit`.
    pub(crate) fn list(&mut self, limit: usize) -> Vec<u64> {
        let mut keys = Vec::new();
        let mut cursor = None;
        loop {
            let prefix = Key::new(b"").unwrap();
            let list = List { prefix, limit, cursor, values: ListValues::Full };
            let Reply::Page(page) = self.execute(&Command::List(list)).unwrap() else {
                panic!("unexpected reply to a list")
            };
            keys.extend(page.items.iter().map(|item| number(&item.key)));
            match page.cursor {
                Some(next) => cursor = Some(next),
                None => return keys,
            }
        }
    }

    /// Lists all keys and values in a single page, for `Journal::check_page`.
    pub(crate) fn page(&mut self, view: Option<&View>) -> Page {
        let list = List { prefix: Key::new(b"").unwrap(), limit: 1_000, cursor: None, values: ListValues::Full };
        match view {
            Some(view) => view.list(&self.engine, &mut self.worker, &list).unwrap(),
            None => match self.execute(&Command::List(list)).unwrap() {
                Reply::Page(page) => page,
                other => panic!("unexpected reply to a list: {other:?}"),
            },
        }
    }

    /// Clears the store. Returns the revision and the number of deleted keys.
    pub(crate) fn clear(&mut self) -> (u64, u64) {
        match self.execute(&Command::Clear).unwrap() {
            Reply::Cleared { revision, deleted } => (revision.0, deleted),
            other => panic!("unexpected reply to a clear: {other:?}"),
        }
    }

    /// Starts a rehash to the keyed hash and runs it to completion.
    pub(crate) fn rekey(&mut self) {
        self.engine.rekey(&mut self.worker);
        self.maintain();
    }

    /// Removes all expired keys.
    pub(crate) fn sweep(&mut self) {
        // A sweep resumes where the previous one stopped and ends at the last segment, so two sweeps cover all
        // segments.
        for _ in 0..2 {
            self.engine.sweep(&mut self.worker, usize::MAX);
        }
    }

    pub(crate) fn maintain(&mut self) {
        while self.engine.maintain(&mut self.worker) {}
    }
}

/// The values that a reader saw, and the revision at which it saw them.
pub(crate) struct Seen {
    pub(crate) revision: u64,
    pub(crate) keys: Vec<(u64, Found)>,
}

impl Seen {
    pub(crate) fn of(&self, number: u64) -> Found {
        self.keys.iter().find(|(key, _)| *key == number).expect("the key was read").1
    }
}

/// The state at each revision, according to the journal queue.
pub(crate) struct Journal {
    states: Vec<State>,
}

impl Journal {
    /// Replays the batches, which must start at revision 1 and have no gaps.
    pub(crate) fn replay(batches: &[Batch]) -> Journal {
        Journal::of_commits(batches.iter().map(|batch| (batch.revision, batch.effects())))
    }

    /// Flushes a store that has a real journal, replays that journal, and asserts that the store matches it.
    pub(crate) fn on_disk(engine: &Engine, disk: &SimDisk) -> Journal {
        engine.flush(0).unwrap();
        let mut commits = Vec::new();
        let mut collect = |commit: kvd_journal::Commit| {
            commits.push((commit.revision, commit.effects));
            Ok(())
        };
        kvd_journal::between(disk, Revision(0), engine.revision(), &mut collect).unwrap();

        let journal = Journal::of_commits(commits.into_iter());
        journal.compare(engine);
        journal
    }

    fn of_commits(commits: impl Iterator<Item = (Revision, Vec<Effect<'static>>)>) -> Journal {
        let mut states = vec![State::new()];
        for (before, (found, effects)) in commits.enumerate() {
            let revision = before as u64 + 1;
            assert_eq!(found, Revision(revision), "the journal has a gap or is out of order");

            let mut state = states[before].clone();
            for effect in &effects {
                match effect {
                    Effect::Put { key, value, .. } => {
                        state.insert(number(key), (value_of(value), revision));
                    }
                    Effect::Delete { key, .. } => {
                        state.remove(&number(key)).expect("only an existing key can be deleted");
                    }
                    Effect::Clear(_) => state.clear(),
                    Effect::Patch { .. } | Effect::Delta { .. } => unreachable!("these tests write only whole strings"),
                }
            }
            states.push(state);
        }
        Journal { states }
    }

    /// Replays the journal queue and asserts that the store's contents and counters match it. Call this at the end of a
    /// scenario, when no expired keys remain.
    pub(crate) fn of(engine: &Engine) -> Journal {
        Journal::after(engine, Vec::new())
    }

    /// Like `of`, but includes `batches` that were taken from the queue earlier.
    pub(crate) fn after(engine: &Engine, mut batches: Vec<Batch>) -> Journal {
        let (sealed, rest) = engine.seal();
        engine.make_visible(sealed);
        batches.extend(rest);
        let journal = Journal::replay(&batches);
        journal.compare(engine);
        journal
    }

    fn compare(&self, engine: &Engine) {
        let last = self.states.last().expect("the initial state is always present");
        let mut client = Client::new(engine);
        client.maintain();

        assert_eq!(engine.revision().0, self.states.len() as u64 - 1, "the newest revision");
        for number in self.states.iter().flat_map(State::keys) {
            assert_eq!(client.get(*number), last.get(number).copied(), "k{number} in memory differs from the journal");
        }

        let mut listed = client.list(1_000);
        listed.sort_unstable();
        assert_eq!(listed, last.keys().copied().collect::<Vec<_>>(), "the list at the end");

        let totals = engine.stats().totals;
        assert_eq!(totals.keys, last.len() as u64, "the count of keys");
        let value_bytes: usize = last.values().map(|(value, _)| value.to_string().len()).sum();
        assert_eq!(totals.value_bytes, value_bytes as u64, "the bytes of values");
        assert_eq!(totals.history_bytes, 0, "no old versions may remain without readers");
    }

    /// Returns the state at `revision`.
    pub(crate) fn state(&self, revision: u64) -> &State {
        &self.states[usize::try_from(revision).unwrap()]
    }

    /// Asserts that the page contains exactly the keys that existed at its revision.
    pub(crate) fn check_page(&self, page: &Page) {
        let listed: State =
            page.items.iter().map(|item| (number(&item.key), found(Some(item.entry.clone())).unwrap())).collect();
        assert_eq!(page.items.len(), listed.len(), "a key was listed twice");
        assert!(page.cursor.is_none(), "there are few keys");
        assert_eq!(&listed, self.state(page.revision.0), "the list at revision {}", page.revision);
    }

    /// Asserts that `seen` matches the state at its revision.
    pub(crate) fn check(&self, seen: &Seen) {
        let state = self.state(seen.revision);
        for (number, found) in &seen.keys {
            assert_eq!(*found, state.get(number).copied(), "k{number} at revision {}", seen.revision);
        }
    }

    /// Asserts that `seen` matches the state at some revision.
    pub(crate) fn check_any(&self, seen: &Seen) {
        let holds = |state: &State| seen.keys.iter().all(|(number, found)| *found == state.get(number).copied());
        assert!(self.states.iter().any(holds), "{:?} matches no revision", seen.keys);
    }
}
