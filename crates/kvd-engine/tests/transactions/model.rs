//! A reference model for the transaction tests: a map and a clock, with one code path for single commands and
//! transactions.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvd_engine::Operations;
use kvd_types::*;

/// All stored entries, including expired ones that have not been swept.
pub(crate) type State = BTreeMap<Vec<u8>, Entry>;

#[derive(Clone)]
pub(crate) struct Model {
    pub(crate) state: State,
    pub(crate) revision: u64,
    pub(crate) now_ms: u64,
    pub(crate) default_ttl_ms: Option<u64>,
    pub(crate) limits: Limits,
    pub(crate) operations: Operations,
}

/// A transaction in progress on top of the model's state.
pub(crate) struct Run<'m> {
    model: &'m Model,
    /// The revision reported by replies that do not involve the transaction's own writes.
    pub(crate) revision: Revision,
    /// The revision reported for the transaction's own writes.
    pub(crate) write_revision: Revision,
    /// The buffered writes, with `None` for a delete.
    pub(crate) writes: BTreeMap<Vec<u8>, Option<Entry>>,
    pub(crate) counted: Operations,
    /// The read set: the stored keys that some reply depends on.
    pub(crate) read_set: BTreeSet<Vec<u8>>,
}

impl Model {
    pub(crate) fn alive(&self, key: &[u8]) -> Option<Entry> {
        self.state
            .get(key)
            .filter(|entry| entry.expiry.is_none_or(|expiry| !Now::at(self.now_ms).is_past(expiry)))
            .cloned()
    }

    pub(crate) fn run(&self, revision: u64) -> Run<'_> {
        let (writes, counted, read_set) = Default::default();
        let revision = Revision(revision);
        Run { model: self, revision, write_revision: revision, writes, counted, read_set }
    }

    /// Executes a command and commits its effects.
    pub(crate) fn execute(&mut self, command: &Command<'_>) -> Result<Reply, Error> {
        let result = self.limits.check(command).map_err(Error::from).and_then(|()| match command {
            Command::Transaction(transaction) => self.transaction(transaction),
            _ => self.alone(command),
        });
        if result.is_err() {
            self.operations.rejected += keys_written(command);
        }
        result
    }

    fn alone(&mut self, command: &Command<'_>) -> Result<Reply, Error> {
        let revision = self.revision_of(|run| drop(run.execute(command)));
        let mut run = self.run(revision);
        let mut result = run.execute(command);
        if let (Command::MultiGet { keys, .. }, Err(Error::Missing { missing, .. })) = (command, &result) {
            run.counted.hits = (keys.len() - missing.len()) as u64;
            run.counted.misses = missing.len() as u64;
        }

        let Run { writes, counted, .. } = run;
        self.count(counted);
        self.commit(writes, revision);

        if let Ok(Reply::Got { entry: Some(entry), revision }) = &mut result {
            *revision = entry.revision;
        }
        result
    }

    fn transaction(&mut self, transaction: &Transaction<'_>) -> Result<Reply, Error> {
        let Transaction { checks, commands, otherwise, on_failure, .. } = transaction;
        for command in commands.iter().chain(otherwise.iter().flatten()) {
            if matches!(command, Command::List(_) | Command::Clear | Command::Transaction(_)) {
                return Err(Error::NotInTransaction { what: "" });
            }
        }

        let conditions: Vec<_> = checks.iter().map(|check| (&check.key, &check.condition)).collect();
        let failed_checks = match self.run(0).check_conditions(&conditions) {
            Err(Error::PreconditionFailed { failures, .. }) => failures,
            _ => Vec::new(),
        };
        // Command indexes in `otherwise` continue after those of the main branch.
        let (branch, first) = match otherwise {
            _ if failed_checks.is_empty() => (commands, 0),
            Some(otherwise) => (otherwise, commands.len()),
            None => return Err(Error::PreconditionFailed { failures: failed_checks, total: checks.len() }),
        };

        let execute_branch = |run: &mut Run<'_>| -> Result<Vec<Result<Reply, Error>>, Error> {
            let mut replies = Vec::new();
            for (index, command) in (first..).zip(branch) {
                let reply = run.execute(command);
                if let Err(error) = &reply {
                    if *on_failure == OnFailure::Abort {
                        return Err(Error::OperationFailed { index, error: Box::new(error.clone()) });
                    }
                    if matches!(error, Error::LimitExceeded(_)) {
                        return Err(error.clone());
                    }
                    run.counted.rejected += keys_written(command);
                }
                replies.push(reply);
            }
            Ok(replies)
        };

        // Do a dry run with revision 0, because the error of an aborted transaction reports its own writes without a
        // revision.
        execute_branch(&mut self.run(0))?;
        let revision = self.revision_of(|run| drop(execute_branch(run)));
        let mut run = self.run(revision);
        let replies = execute_branch(&mut run)?;

        let Run { writes, counted, .. } = run;
        self.count(counted);
        self.commit(writes, revision);
        Ok(Reply::Transaction { revision: Revision(revision), failed_checks, replies })
    }

    /// Returns the next revision if `execute` changes anything, and the current revision otherwise. Overwriting expired keys
    /// takes a further revision, for their removal.
    fn revision_of(&self, execute: impl Fn(&mut Run<'_>)) -> u64 {
        let mut run = self.run(0);
        execute(&mut run);
        let changes = run.writes.iter().any(|(key, entry)| entry.is_some() || self.alive(key).is_some());
        self.revision + u64::from(changes) + self.expired_among(&run.writes).min(1)
    }

    /// Returns how many expired keys `writes` overwrite.
    pub(crate) fn expired_among(&self, writes: &BTreeMap<Vec<u8>, Option<Entry>>) -> u64 {
        let has_expired = |key: &Vec<u8>| self.state.contains_key(key) && self.alive(key).is_none();
        writes.iter().filter(|(key, entry)| entry.is_some() && has_expired(key)).count() as u64
    }

    pub(crate) fn commit(&mut self, writes: BTreeMap<Vec<u8>, Option<Entry>>, revision: u64) {
        self.operations.expired += self.expired_among(&writes);
        for (key, entry) in writes {
            match entry {
                Some(entry) => drop(self.state.insert(key, entry)),
                None if self.alive(&key).is_some() => drop(self.state.remove(&key)),
                None => {}
            }
        }
        self.revision = revision;
    }

    pub(crate) fn count(&mut self, counted: Operations) {
        let Operations { hits, misses, sets, deletes, delete_misses, rejected, .. } = counted;
        let sum = &mut self.operations;
        sum.hits += hits;
        sum.misses += misses;
        sum.sets += sets;
        sum.deletes += deletes;
        sum.delete_misses += delete_misses;
        sum.rejected += rejected;
    }

    /// Removes expired keys and returns their number.
    pub(crate) fn sweep(&mut self) -> u64 {
        let before = self.state.len();
        let now_ms = self.now_ms;
        self.state.retain(|_, entry| entry.expiry.is_none_or(|expiry| !Now::at(now_ms).is_past(expiry)));
        (before - self.state.len()) as u64
    }
}

impl Run<'_> {
    fn lookup(&mut self, key: &Key<'_>) -> Option<Entry> {
        let key = key.as_bytes();
        match self.writes.get(key) {
            Some(write) => write
                .clone()
                .filter(|entry| entry.expiry.is_none_or(|expiry| !Now::at(self.model.now_ms).is_past(expiry))),
            None => {
                self.read_set.insert(key.to_vec());
                self.model.alive(key)
            }
        }
    }

    fn expiry(&mut self, key: &Key<'_>, ttl: Ttl) -> Option<Expiry> {
        let now_ms = self.model.now_ms;
        let default = self.model.default_ttl_ms.map(|ms| Expiry::Elapsed(now_ms + ms));
        match ttl {
            Ttl::Default => default,
            Ttl::None => None,
            Ttl::Keep => self.lookup(key).map_or(default, |entry| entry.expiry),
            Ttl::Ms(ms) => Some(Expiry::Elapsed(now_ms + ms)),
            Ttl::At(at_ms) => Some(Expiry::Wall(at_ms)),
        }
    }

    fn put(&mut self, key: &Key<'_>, value: Bytes, content_type: Option<ContentType>, expiry: Option<Expiry>) {
        let entry = Entry { value, collection: None, content_type, expiry, revision: self.write_revision };
        self.writes.insert(key.as_bytes().to_vec(), Some(entry));
    }

    fn set(&mut self, set: &Set<'_>) {
        let expiry = self.expiry(&set.key, set.ttl);
        self.put(&set.key, set.value.clone(), set.content_type.clone(), expiry);
        self.counted.sets += 1;
    }

    fn delete(&mut self, key: &Key<'_>) -> bool {
        let found = self.lookup(key).is_some();
        if found {
            self.writes.insert(key.as_bytes().to_vec(), None);
        }
        self.counted.deletes += 1;
        self.counted.delete_misses += u64::from(!found);
        found
    }

    fn holds(&mut self, key: &Key<'_>, condition: &Condition) -> bool {
        let entry = self.lookup(key);
        let has_revision = !self.writes.contains_key(key.as_bytes());
        let is_of = |entry: &Entry, revision: Revision| has_revision && entry.revision == revision;
        let tagged = |tags: &[Etag], entry: &Entry| tags.iter().any(|tag| is_of(entry, tag.revision));
        match condition {
            Condition::Always => true,
            Condition::Absent => entry.is_none(),
            Condition::Exists => entry.is_some(),
            Condition::Revision(revision) => entry.is_some_and(|entry| is_of(&entry, *revision)),
            Condition::AnyOf(tags) => entry.is_some_and(|entry| tagged(tags, &entry)),
            Condition::NoneOf(tags) => entry.is_none_or(|entry| !tagged(tags, &entry)),
            Condition::Value(value) => entry.is_some_and(|entry| entry.value == value),
            Condition::StreamUnchanged { .. } => unreachable!("the model has no streams"),
        }
    }

    fn check_conditions(&mut self, items: &[(&Key<'_>, &Condition)]) -> Result<(), Error> {
        let mut failures = Vec::new();
        for (index, (key, condition)) in items.iter().enumerate() {
            if !self.holds(key, condition) {
                let have = self.lookup(key).map(|entry| Etag { epoch: Epoch(0), revision: entry.revision });
                failures.push(ItemFailure { index, have });
            }
        }
        if failures.is_empty() { Ok(()) } else { Err(Error::PreconditionFailed { failures, total: items.len() }) }
    }

    fn read(&mut self, key: &Key<'_>) -> Option<Entry> {
        let entry = self.lookup(key);
        if entry.is_some() {
            self.counted.hits += 1;
        } else {
            self.counted.misses += 1;
        }
        entry
    }

    pub(crate) fn execute(&mut self, command: &Command<'_>) -> Result<Reply, Error> {
        let revision = self.revision;
        let write_revision = self.write_revision;
        let after = |has_written| if has_written { write_revision } else { revision };

        match command {
            Command::Get { key } => Ok(Reply::Got { entry: self.read(key), revision }),
            Command::Peek { key } => Ok(Reply::Got { entry: self.lookup(key), revision }),
            Command::MultiGet { keys, require_all } => {
                let missing: Vec<usize> = (0..keys.len()).filter(|at| self.lookup(&keys[*at]).is_none()).collect();
                if *require_all && !missing.is_empty() {
                    return Err(Error::Missing { missing, total: keys.len() });
                }
                let entries = keys.iter().map(|key| self.read(key)).collect();
                Ok(Reply::MultiGot { revision, entries })
            }
            Command::Set(set) => {
                let created = self.lookup(&set.key).is_none();
                self.check_conditions(&[(&set.key, &set.condition)])?;
                self.set(set);
                Ok(Reply::Set { revision: write_revision, created })
            }
            Command::MultiSet { sets } => {
                if sets.is_empty() {
                    return Err(Error::EmptyBatch);
                }
                for second in 0..sets.len() {
                    if let Some(first) = sets[..second].iter().rposition(|set| set.key == sets[second].key) {
                        return Err(Error::DuplicateKey { first, second });
                    }
                }

                let replaced = sets.iter().filter(|set| self.lookup(&set.key).is_some()).count();
                self.check_conditions(&sets.iter().map(|set| (&set.key, &set.condition)).collect::<Vec<_>>())?;
                for set in sets {
                    self.set(set);
                }
                Ok(Reply::MultiSet { revision: write_revision, created: sets.len() - replaced, replaced })
            }
            Command::Delete(delete) => {
                self.lookup(&delete.key);
                self.check_conditions(&[(&delete.key, &delete.condition)])?;
                let found = self.delete(&delete.key);
                Ok(Reply::Deleted { revision: after(found), found })
            }
            Command::MultiDelete { deletes, require_all } => self.multi_delete(deletes, *require_all),
            Command::Modify(modify) => self.modify(modify),
            Command::Transfer(transfer) => {
                let outcome = self.transfer(transfer);
                let has_written = outcome == Transferred::Done && transfer.from != transfer.to;
                Ok(Reply::Transferred { revision: after(has_written), outcome })
            }
            Command::Transaction(_)
            | Command::List(_)
            | Command::ListSorted(_)
            | Command::Clear
            | Command::ClearDatabases(_)
            | Command::DeleteList(_)
            | Command::GetAt { .. }
            | Command::History { .. }
            | Command::Rollback(_) => Err(Error::NotInTransaction { what: "" }),
            Command::Operation(_) => unreachable!("these tests use only strings"),
        }
    }

    fn multi_delete(&mut self, deletes: &[Delete<'_>], require_all: bool) -> Result<Reply, Error> {
        if deletes.is_empty() {
            return Err(Error::EmptyBatch);
        }
        self.check_conditions(&deletes.iter().map(|delete| (&delete.key, &delete.condition)).collect::<Vec<_>>())?;

        let mut seen = BTreeSet::new();
        let mut missing = Vec::new();
        for (at, delete) in deletes.iter().enumerate() {
            let is_twice = !seen.insert(delete.key.as_bytes());
            if self.lookup(&delete.key).is_none() || is_twice {
                missing.push(at);
            }
        }
        if require_all && !missing.is_empty() {
            return Err(Error::Missing { missing, total: deletes.len() });
        }

        let deleted = deletes.iter().filter(|delete| self.delete(&delete.key)).count();
        let revision = if deleted > 0 { self.write_revision } else { self.revision };
        Ok(Reply::MultiDeleted { revision, deleted, missing: missing.len() })
    }

    fn modify(&mut self, modify: &Modify<'_>) -> Result<Reply, Error> {
        let Modify { key, rule, condition } = modify;
        let before = self.lookup(key);
        self.check_conditions(&[(key, condition)])?;

        let old = before.as_ref().map(|entry| entry.value.to_vec());
        let new = match rule {
            Rule::Increment { by } => {
                let text = old.clone().unwrap_or(b"0".to_vec());
                let number = String::from_utf8(text).ok().and_then(|text| Some((text.parse::<i64>().ok()?, text)));
                let Some((number, _)) = number.filter(|(number, text)| number.to_string() == *text) else {
                    return Err(Error::NotAnInteger);
                };
                let sum = i128::from(number) + i128::from(*by);
                i64::try_from(sum).map_err(|_| Error::Overflow)?.to_string().into_bytes()
            }
            Rule::Append { bytes } => [&old.clone().unwrap_or_default()[..], bytes].concat(),
            Rule::SetRange { bytes, .. } if bytes.is_empty() => {
                return Ok(Reply::Modified { revision: self.revision, entry: before, changed: false });
            }
            Rule::SetRange { offset, bytes } => {
                let mut new = old.clone().unwrap_or_default();
                new.resize(new.len().max(offset + bytes.len()), 0);
                new[*offset..offset + bytes.len()].copy_from_slice(bytes);
                new
            }
            Rule::Expire { ttl, only } => return Ok(self.expire(key, before, *ttl, *only)),
            Rule::IncrementFloat { .. } | Rule::IncrementDecimal { .. } => panic!("not used here"),
        };

        self.model.limits.check_value_bytes(new.len(), old.as_ref().map_or(0, Vec::len))?;
        if old.as_ref() == Some(&new) {
            return Ok(Reply::Modified { revision: self.revision, entry: before, changed: false });
        }

        let expiry = self.expiry(key, Ttl::Keep);
        self.put(key, new.into(), before.and_then(|entry| entry.content_type), expiry);
        self.counted.sets += 1;
        Ok(Reply::Modified { revision: self.write_revision, entry: self.lookup(key), changed: true })
    }

    fn expire(&mut self, key: &Key<'_>, before: Option<Entry>, ttl: Ttl, only: ExpiryCondition) -> Reply {
        let unchanged = |run: &Self, entry| Reply::Modified { revision: run.revision, entry, changed: false };
        let Some(entry) = before.clone() else { return unchanged(self, before) };
        if ttl == Ttl::Keep {
            return unchanged(self, before);
        }

        let old = entry.expiry;
        let new = self.expiry(key, ttl);
        let end = |expiry: Option<Expiry>| expiry.map_or(u64::MAX, |expiry| Now::default().wall_ms_at(expiry));
        let old_end = end(old);
        let new_end = end(new);
        let holds = match only {
            ExpiryCondition::Always => true,
            ExpiryCondition::Absent => old.is_none(),
            ExpiryCondition::Present => old.is_some(),
            ExpiryCondition::Later => new_end > old_end,
            ExpiryCondition::Earlier => new_end < old_end,
            ExpiryCondition::PresentAndEarlier => old.is_some() && new_end < old_end,
        };
        if !holds || old.is_none() && new.is_none() {
            return unchanged(self, before);
        }

        if new_end <= self.model.now_ms {
            self.writes.insert(key.as_bytes().to_vec(), None);
        } else {
            self.put(key, entry.value, entry.content_type, new);
        }
        Reply::Modified { revision: self.write_revision, entry: self.lookup(key), changed: true }
    }

    fn transfer(&mut self, transfer: &Transfer<'_>) -> Transferred {
        let Transfer { from, to, replace, keep } = transfer;
        let source = self.lookup(from);
        let target_exists = !replace && self.lookup(to).is_some();
        let Some(entry) = source else { return Transferred::NoSource };
        if target_exists {
            return Transferred::TargetExists;
        }

        if from != to {
            self.put(to, entry.value, entry.content_type, entry.expiry);
            self.counted.sets += 1;
            if !keep {
                self.delete(from);
            }
        }
        Transferred::Done
    }
}

pub(crate) fn keys_written(command: &Command<'_>) -> u64 {
    match command {
        Command::Set(_) | Command::Delete(_) | Command::Modify(_) | Command::Transfer(_) => 1,
        Command::MultiSet { sets } => sets.len() as u64,
        Command::MultiDelete { deletes, .. } => deletes.len() as u64,
        Command::Transaction(transaction) => transaction.commands.iter().map(keys_written).sum(),
        _ => 0,
    }
}
