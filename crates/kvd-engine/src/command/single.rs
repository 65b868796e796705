//! Evaluates single-key writes, each while its key is locked.

use std::borrow::Cow;

use bytes::Bytes;
use kvd_failpoints::failpoint;
use kvd_types::{Answer, Command, Entry, Error, Key, Modify, Operation, Reason, Reply, Revision, Rule, Ttl};

use crate::command::allowance::Allowance;
use crate::command::current::Current;
use crate::command::modify::{self, CurrentValue, Outcome};
use crate::command::moment::Moment;
use crate::command::paged::{self, Edited, PartialWrite};
use crate::command::{condition, decide, get_and_write, operation, read};
use crate::commit::mutation::{CapacityDemand, Mutation, Patch};
use crate::index::Version;
use crate::stats::Tally;
use crate::store::{EngineState, Worker};
use crate::txn::batch_transaction::{fill_in_revision, values_of};
use crate::txn::overlay::PENDING;

/// Returns the key of a command that writes one key and reads no other.
#[inline]
pub(crate) fn key_of<'c, 'k>(command: &'c Command<'k>) -> Option<&'c Key<'k>> {
    match command {
        Command::Set(set) => Some(&set.key),
        Command::Delete(delete) => Some(&delete.key),
        Command::Modify(modify) => Some(&modify.key),
        Command::Operation(operation) => match &operation.keys[..] {
            [operand] if operand.is_written => Some(&operand.key),
            _ => None,
        },
        Command::Transaction(_) => get_and_write::key_of(command),
        _ => None,
    }
}

/// Returns the write within a command that has a [`key_of`].
#[inline]
pub(crate) fn write_of<'c, 'k>(command: &'c Command<'k>) -> &'c Command<'k> {
    if let Command::Transaction(transaction) = command { &transaction.commands[1] } else { command }
}

/// Returns whether a command that has a [`key_of`] also gets its key. The caller must then record an access for eviction.
#[inline]
pub(crate) fn gets_key(command: &Command<'_>) -> bool {
    matches!(command, Command::Transaction(_))
}

/// The state that evaluating writes changes. The caller passes it on to the worker once they have committed.
pub(crate) struct Evaluator<'s> {
    store: &'s EngineState,
    pub(crate) allowance: Allowance,
    pub(crate) tally: Tally,
    /// The entry that an injected bug has read before the key was locked.
    unlocked_entry: Option<Option<Entry>>,
}

impl<'s> Evaluator<'s> {
    #[inline]
    pub(crate) fn new(store: &'s EngineState, worker: &Worker) -> Evaluator<'s> {
        Evaluator { store, allowance: worker.allowance, tally: Tally::default(), unlocked_entry: None }
    }

    /// Estimates the memory and journal space of a write without locking its key. The exact amount is checked under the lock.
    #[inline]
    pub(crate) fn estimate(&mut self, worker: &mut Worker, command: &Command<'_>, key: &Key<'_>) -> CapacityDemand {
        let store = self.store;
        match write_of(command) {
            Command::Set(set) => CapacityDemand::NONE.set(set),
            Command::Modify(modify) => {
                self.unlocked_entry = failpoint!(RuleBeforeLock).then(|| read::read_unlocked(store, worker, key));
                paged::demand(store, worker, CapacityDemand::NONE, modify).unwrap_or_else(|| {
                    CapacityDemand::NONE.modify(modify, || read::value_len(store, worker, key), &store.limits)
                })
            }
            Command::Operation(operation) => CapacityDemand::NONE.operation(operation),
            _ => CapacityDemand::NONE.delete(key),
        }
    }

    /// Returns the mutation of a command that has a [`key_of`], or `None` if the command changes nothing. Stores the reply, which
    /// still needs [`set_revision`], in `reply`. The mutation can borrow its value from there.
    #[inline(always)]
    pub(crate) fn evaluate<'c>(
        &mut self,
        command: &'c Command<'_>,
        current: &Current<'_>,
        moment: Moment,
        reply: &'c mut Option<Reply>,
    ) -> Result<Option<Mutation<'c>>, Error> {
        match command {
            Command::Set(set) => {
                let created = decide::set(set, current.alive, self.store.epoch)?;
                self.tally.sets += 1;
                *reply = Some(Reply::Set { revision: PENDING, created });
                Ok(Some(Mutation::set(set, current.alive, moment)))
            }
            Command::Delete(delete) => {
                let found = decide::delete(delete, current.alive, self.store.epoch)?;
                self.tally.deletes += 1;
                self.tally.delete_misses += usize::from(!found);
                *reply = Some(Reply::Deleted { revision: PENDING, found });
                Ok(found.then_some(Mutation::Delete(Reason::Asked)))
            }
            Command::Modify(modify) => self.modify(modify, current, moment, reply),
            Command::Operation(operation) => self.operation(operation, current, moment, reply),
            Command::Transaction(transaction) => self.get_and_write(&transaction.commands, current, moment, reply),
            _ => unreachable!("the command writes one key"),
        }
    }

    /// Evaluates the first of `commands` and as many more as possible on one draft, and adds their replies to `replies`. All of
    /// them are operations that write the same collection, whose key is locked. Fails only because of the first command.
    pub(super) fn evaluate_run(
        &mut self,
        commands: &[Command<'_>],
        current: &Current<'_>,
        moment: Moment,
        replies: &mut Vec<Option<Reply>>,
    ) -> Result<Option<Mutation<'static>>, Error> {
        let store = self.store;
        let operations = commands.iter().filter_map(|command| match command {
            Command::Operation(operation) => Some(operation),
            _ => None,
        });
        let operand = &operations.clone().next().expect("a run has an operation").keys[0];
        let environment = self.allowance.environment(&store.account, moment.now);

        let mut count = commands.len();
        let mut answers = Vec::with_capacity(count);
        let outcome = loop {
            answers.clear();
            let edited = operation::edit_locked(operand, current, environment, |operands| {
                for operation in operations.clone().take(count) {
                    let edits_len = operands.edits_len(0);
                    let answer = operation.run(operands, &store.limits)?;
                    // An operation that leaves no collection needs a commit of its own. A delete would lose the notifications of
                    // the earlier operations, and a later operation would keep the expiry of the deleted key.
                    let is_last = !matches!(operands.any_collection(0), Ok(Some(_)));
                    if is_last && !answers.is_empty() {
                        return Err(Error::Abandoned);
                    }
                    answers.push((answer, is_last || operands.edits_len(0) != edits_len));
                    if is_last {
                        break;
                    }
                }
                Ok(())
            });

            match edited {
                Ok(outcome) => break outcome,
                Err(error) if answers.is_empty() => return Err(error),
                // The draft may be half edited, so start again without the operation that stopped the others.
                Err(_) => count = answers.len(),
            }
        };

        let adds_data = operations.take(answers.len()).any(|operation| operation.adds_data);
        for (answer, has_edited) in answers {
            let changed = has_edited && outcome.is_some();
            self.tally.sets += usize::from(changed);
            replies.push(Some(Reply::Answered { revision: PENDING, answer, changed }));
        }
        outcome.map(|outcome| operation::mutation(store, outcome, current, moment, adds_data)).transpose()
    }

    /// Evaluates a get and the write that follows it. As in any transaction, the get is answered even if the write fails.
    #[inline(never)]
    fn get_and_write(
        &mut self,
        commands: &[Command<'_>],
        current: &Current<'_>,
        moment: Moment,
        reply: &mut Option<Reply>,
    ) -> Result<Option<Mutation<'static>>, Error> {
        let [get, write] = commands else { unreachable!("the transaction has a get and a write") };
        let limits = &self.store.limits;

        let entry = current.alive.map(|version| version.record.entry(version.revision));
        self.tally.get(entry.is_some());
        let got = Reply::Got { entry, revision: PENDING };
        let (got_values, got_bytes) = values_of(get, &got);
        limits.check_answer(got_values, got_bytes)?;

        let mut written = None;
        let evaluated = self.evaluate(write, current, moment, &mut written);
        let (mutation, written) = match evaluated.map(|mutation| mutation.map(Mutation::into_owned)) {
            Ok(mutation) => {
                let written = written.expect("a successful write has a reply");
                let (values, bytes) = values_of(write, &written);
                limits.check_answer(got_values + values, got_bytes + bytes)?;
                (mutation, Ok(written))
            }
            Err(error @ (Error::Deferred(_) | Error::LimitExceeded(_))) => return Err(error),
            Err(error) => {
                self.tally.rejected += 1;
                (None, Err(error))
            }
        };

        let replies = vec![Ok(got), written];
        *reply = Some(Reply::Transaction { revision: PENDING, failed_checks: Vec::new(), replies });
        Ok(mutation)
    }

    /// Applies a rule to the key's newest version, so the update never conflicts with another write.
    fn modify<'c>(
        &mut self,
        modify: &Modify<'_>,
        current: &Current<'_>,
        moment: Moment,
        reply: &'c mut Option<Reply>,
    ) -> Result<Option<Mutation<'c>>, Error> {
        let store = self.store;
        let alive = current.alive;
        condition::check_one(&modify.condition, alive, store.epoch)?;

        let outcome = match alive.and_then(|version| PartialWrite::of_record(&modify.rule, version.record)) {
            Some(partial) => match partial.apply(store)? {
                Some(edited) => return Ok(Some(self.write_pages(edited, current, reply))),
                None => Outcome::Unchanged,
            },
            None => {
                let unlocked = self.unlocked_entry.as_ref().map(|entry| entry.as_ref().map(CurrentValue::from));
                let value = unlocked.unwrap_or_else(|| alive.map(CurrentValue::from));
                modify::apply(&modify.rule, value, moment, &store.limits)?
            }
        };

        let changed = !matches!(outcome, Outcome::Unchanged);
        self.tally.sets += usize::from(changed && !matches!(modify.rule, Rule::Expire { .. }));
        let modified = Reply::Modified { revision: PENDING, entry: entry_after(outcome, alive, moment), changed };
        let Reply::Modified { entry, changed: true, .. } = reply.insert(modified) else { return Ok(None) };

        Ok(Some(match entry {
            None => Mutation::Delete(Reason::Asked),
            // Only the expiry of a collection can change here.
            Some(Entry { collection: Some(collection), expiry, .. }) => {
                Mutation::Patch(Patch::new(alive, collection.clone(), Cow::Borrowed(&[]), *expiry))
            }
            Some(Entry { value, content_type, expiry, .. }) => {
                let content_type = content_type.as_ref().map(Cow::Borrowed);
                let put = Mutation::Put { value: Cow::Borrowed(value), content_type, expiry: *expiry };
                put.derived_from(store, alive, modify::changed_range(&modify.rule, value.len()))
            }
        }))
    }

    fn write_pages(&mut self, edited: Edited, current: &Current<'_>, reply: &mut Option<Reply>) -> Mutation<'static> {
        let Edited { after: pages, edits, .. } = edited;
        let collection = Some(pages.clone());
        let expiry = current.expiry();
        let entry = Entry { value: Bytes::new(), collection, content_type: None, expiry, revision: PENDING };

        self.tally.sets += 1;
        *reply = Some(Reply::Modified { revision: PENDING, entry: Some(entry), changed: true });
        Mutation::Patch(Patch::new(current.alive, pages, edits.into(), expiry))
    }

    fn operation(
        &mut self,
        operation: &Operation<'_>,
        current: &Current<'_>,
        moment: Moment,
        reply: &mut Option<Reply>,
    ) -> Result<Option<Mutation<'static>>, Error> {
        let Evaluator { store, allowance, tally, .. } = self;
        let operand = &operation.keys[0];
        let mut answer = Answer::default();
        let environment = allowance.environment(&store.account, moment.now);
        let outcome = operation::edit_locked(operand, current, environment, |operands| {
            answer = operation.run(operands, &store.limits)?;
            Ok(())
        })?;

        let changed = outcome.is_some();
        if operation.properties.is_on_strings && matches!(outcome, Some(kvd_types::Outcome::Deleted)) {
            tally.deletes += 1;
        } else {
            tally.sets += usize::from(changed);
        }
        *reply = Some(Reply::Answered { revision: PENDING, answer, changed });
        outcome.map(|outcome| operation::mutation(store, outcome, current, moment, operation.adds_data)).transpose()
    }
}

/// Returns the key's entry after `outcome`.
#[inline]
fn entry_after(outcome: Outcome, alive: Option<Version<'_>>, moment: Moment) -> Option<Entry> {
    match outcome {
        Outcome::Unchanged => alive.map(|version| version.record.entry(version.revision)),
        Outcome::Value(value) => {
            let content_type = alive.and_then(|version| version.record.content_type());
            let expiry = moment.expiry(Ttl::Keep, alive.map(|version| version.record.expiry()));
            Some(Entry { value, collection: None, content_type, expiry, revision: PENDING })
        }
        Outcome::Expiry(expiry) => alive.map(|version| Entry { expiry, ..version.record.entry(PENDING) }),
        Outcome::Delete => None,
    }
}

/// Completes a reply with the revision of its commit or, if the write has changed nothing, with the newest revision.
#[inline]
pub(crate) fn set_revision(reply: &mut Reply, committed: Revision) {
    if let Reply::Modified { entry: Some(entry), changed: true, .. } = reply {
        entry.revision = committed;
    }
    if let Reply::Transaction { replies, .. } = reply {
        for reply in replies {
            fill_in_revision(reply, committed);
        }
    }
    if let Reply::Set { revision, .. }
    | Reply::Transaction { revision, .. }
    | Reply::Deleted { revision, .. }
    | Reply::Modified { revision, .. }
    | Reply::Answered { revision, .. } = reply
    {
        *revision = committed;
    }
}
