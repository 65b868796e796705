//! Runs operations on a map in memory, and checks what the engine expects of every operation.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use kvd_redis::arguments::wrong_arity;
use kvd_redis::{COMMANDS, CommandSpec, Flags, Group};
use kvd_types::collections::{Draft, Edit, MemoryAccount, decode};
use kvd_types::{
    Answer, Call, Collection, Database, Entry, Environment, Error, Limits, Operands, Operation, Outcome, Revision, Wait,
};

use crate::reply::{Protocol, Reply};
use crate::{Request, Target, name_of, show, words};

/// The number of members that the first attempt of an operation may visit.
const BUDGET: usize = 64;

pub(crate) struct Store {
    entries: BTreeMap<Vec<u8>, Entry>,
    /// The collections as a follower has them, built only from edits.
    replicas: BTreeMap<Vec<u8>, Collection>,
    account: MemoryAccount,
    protocol: Protocol,
    events: Vec<String>,
    seed: u64,
    /// The time of operations, or `None` for the system clock.
    pub(crate) now_ms: Option<u64>,
    /// The number of changes to keys so far.
    pub(crate) changes: usize,
    /// The number of operations that exceeded the budget of their first attempt.
    pub(crate) long_operations: usize,
    /// The last operation's request to wait.
    pub(crate) wait: Option<Wait>,
}

pub(crate) fn system_time_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is after 1970").as_millis() as u64
}

/// Returns the row of a request's command, if it is an operation on collections.
pub(crate) fn definition(request: &Request) -> Option<&'static CommandSpec> {
    let is_named = |spec: &&CommandSpec| {
        let mut parts = spec.name.split('|').enumerate();
        parts.all(|(position, part)| {
            request.get(position).is_some_and(|word| word.eq_ignore_ascii_case(part.as_bytes()))
        })
    };
    operations().find(is_named)
}

/// Returns the rows of the operations on collections.
pub(crate) fn operations() -> impl Iterator<Item = &'static CommandSpec> {
    COMMANDS.iter().filter(|spec| spec.function().is_some() && spec.group != Group::Bitmap)
}

pub(crate) fn operation(request: &Request) -> Result<Operation<'_>, Error> {
    let spec = definition(request).expect("the command is an operation");
    let arguments = request.iter().map(|argument| Cow::from(&argument[..])).collect();
    spec.operation(spec.function().expect("the command is an operation"), arguments, Database::default())
}

fn entry(value: Bytes, collection: Option<Collection>) -> Entry {
    Entry { value, collection, content_type: None, expiry: None, revision: Revision::default() }
}

impl Store {
    pub(crate) fn new(protocol: Protocol, now_ms: Option<u64>) -> Store {
        Store {
            entries: BTreeMap::new(),
            replicas: BTreeMap::new(),
            account: MemoryAccount::default(),
            protocol,
            events: Vec::new(),
            seed: 0,
            now_ms,
            changes: 0,
            long_operations: 0,
            wait: None,
        }
    }

    /// Runs a line of arguments, and returns the reply as text.
    pub(crate) fn run(&mut self, line: &str) -> String {
        self.call(&words(line)).to_string()
    }

    /// Runs each line, and compares its reply.
    #[track_caller]
    pub(crate) fn expect(&mut self, steps: &[(&str, &str)]) {
        for (line, expected) in steps {
            assert_eq!(self.run(line), *expected, "{line}");
        }
    }

    fn operate(&mut self, request: &Request) -> Result<Reply, Error> {
        let spec = definition(request).unwrap_or_else(|| panic!("unknown command {}", show(request)));
        let arity = usize::from(spec.arity.unsigned_abs());
        if request.len() < arity || spec.arity > 0 && request.len() > arity {
            return Err(wrong_arity(spec.name.as_bytes()));
        }

        let operation = operation(request)?;
        self.seed += 1;
        let now_ms = self.now_ms.unwrap_or_else(system_time_ms);

        let attempt = |budget: usize| {
            let mut look_up = |key: &[u8]| Ok(self.entries.get(key).cloned());
            let value_of = |at: usize| self.entries.get(operation.keys[at].key.as_bytes()).map(Entry::value_ref);
            let environment = Environment { now_ms, seed: self.seed, budget, account: &self.account };
            let mut operands = Operands::new(&operation.keys, value_of, environment);
            let mut answer = Answer::default();
            if budget == usize::MAX {
                operands = operands.with_lookup(&mut look_up);
            }

            let limits = &Limits::DEFAULT;
            (operation.function)(&mut Call {
                keys: &mut operands,
                arguments: &operation.arguments,
                reply: &mut answer,
                limits,
            })?;
            Ok((answer, operands.finish().collect::<Vec<_>>()))
        };

        let (answer, outcomes) = match attempt(BUDGET) {
            Err(Error::Deferred(_)) => {
                self.long_operations += 1;
                attempt(usize::MAX)?
            }
            result => result?,
        };

        for (at, outcome) in outcomes {
            let key = &operation.keys[at].key;
            let is_declared = operation.keys.iter().any(|declared| declared.is_written && declared.key == *key);
            assert!(is_declared, "{} changes a key that it only reads", show(request));
            self.commit(key.as_bytes(), outcome);
        }

        self.wait = answer.wait().cloned();
        assert!(
            spec.flags.has(Flags::BLOCKING) || self.wait.is_none(),
            "{} waits, but is not a blocking command",
            show(request)
        );

        let mut items = answer.items();
        let reply = Reply::from_items(&mut items, self.protocol);
        assert_eq!(items.next(), None, "{} has more than one reply", show(request));
        Ok(reply)
    }

    fn commit(&mut self, key: &[u8], outcome: Outcome) {
        self.changes += 1;
        let old_replica = self.replicas.remove(key);
        let (mut replica, collection, edits) = match outcome {
            Outcome::Deleted => return drop(self.entries.remove(key).expect("a deleted key existed")),
            Outcome::String(value, changed) => {
                if let Some(changed) = changed {
                    let old = &self.entries[key].value;
                    assert_eq!(old[..changed.start], value[..changed.start], "bytes before the range have changed");
                    assert_eq!(old[changed.end..], value[changed.end..], "bytes after the range have changed");
                }
                return drop(self.entries.insert(key.to_vec(), entry(value, None)));
            }
            Outcome::Overwritten(value, _) => return drop(self.entries.insert(key.to_vec(), entry(value, None))),
            Outcome::Range(..) => unreachable!("only operations on strings do this"),
            Outcome::Edited { collection, edits } => {
                (Draft::taking(old_replica.expect("an edited key existed"), &self.account), collection, edits)
            }
            Outcome::Created { collection, edits, .. } => {
                (Draft::new(collection.kind(), &self.account), collection, edits)
            }
        };

        replica.replay(&edits).expect("the edits fit the previous version");
        assert_eq!(replica.checksum(), collection.checksum(), "replaying the edits gives other members");

        for edit in decode(&edits) {
            if let Edit::Event(event) = edit.expect("the edits were replayed") {
                self.events.push(format!("{} {event}", key.escape_ascii()));
            }
        }

        self.replicas.insert(key.to_vec(), replica.finish().0);
        self.entries.insert(key.to_vec(), entry(Bytes::new(), Some(collection)));
    }

    /// Returns the key's entry, unless all its fields have expired.
    fn live(&self, key: &[u8]) -> Option<&Entry> {
        let now_ms = self.now_ms.unwrap_or_else(system_time_ms);
        let has_expired =
            |members: &Collection| !members.is_empty() && members.fields_expired_by(now_ms) == members.len();
        self.entries.get(key).filter(|entry| !entry.collection.as_ref().is_some_and(has_expired))
    }
}

/// Besides the operations, the store has the few commands that tests need to prepare and inspect keys.
impl Target for Store {
    fn call(&mut self, request: &Request) -> Reply {
        let result = match (&name_of(request)[..], &request[1..]) {
            ("FLUSHALL", []) => {
                self.entries.clear();
                Ok(Reply::Status("OK".into()))
            }
            ("SET", [key, value]) => {
                self.commit(key, Outcome::String(Bytes::copy_from_slice(value), None));
                Ok(Reply::Status("OK".into()))
            }
            ("GET", [key]) => match self.live(key) {
                Some(entry) if entry.collection.is_some() => Err(Error::WrongType),
                entry => Ok(entry.map_or(Reply::Null, |entry| Reply::Bytes(entry.value.to_vec()))),
            },
            ("DEL", [key]) => {
                let existed = self.live(key).is_some();
                self.entries.remove(key);
                Ok(Reply::Integer(existed.into()))
            }
            ("TYPE", [key]) => Ok(Reply::Status(self.live(key).map_or("none", Entry::type_name).into())),
            _ => self.operate(request),
        };

        result.unwrap_or_else(|error| match error {
            Error::Invalid(message) => Reply::Error(message.into_owned()),
            Error::WrongType => {
                Reply::Error("WRONGTYPE Operation against a key holding the wrong kind of value".into())
            }
            error => panic!("{} fails with {error:?}", show(request)),
        })
    }

    fn take_events(&mut self) -> Vec<String> {
        std::mem::take(&mut self.events)
    }
}
