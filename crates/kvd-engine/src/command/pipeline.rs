//! Executes single-key writes, as many of a pipeline as fit into one [`Pass`]. A write that arrives alone is a pipeline of one.
//!
//! The first write is admitted like any commit: it can wait, evict keys and fail. The later writes join it only while they need
//! none of that, and use the memory that it has left. The first one that cannot join starts the next pass.
//!
//! Consecutive operations on one collection share a commit, so that they copy a path of the collection only once.

use std::slice;

use kvd_types::{Command, Error, Key, Modify, Reply, Revision, Rule};

use crate::command::current::Located;
use crate::command::operation;
use crate::command::single::{self, Evaluator};
use crate::commit::WRITES_MAX;
use crate::commit::mutation::CapacityDemand;
use crate::commit::pass::Pass;
use crate::commit::position::Position;
use crate::commit::protocol::{self, CommitAbort};
use crate::index::Hashed;
use crate::memory::admit::{self, Admission};
use crate::store::{EngineState, Worker};

/// The writes that one attempt has added to its pass.
struct Writes<'a, 's> {
    store: &'s EngineState,
    evaluator: &'a mut Evaluator<'s>,
    admission: &'a Admission,
    /// The capacity that is reserved for the first write. Each write reduces the memory.
    granted: CapacityDemand,
    /// The replies so far. The last ones can belong to commands that have not joined the pass.
    replies: &'a mut Vec<Option<Reply>>,
    /// Has a bit for each command that starts a commit.
    committed: u32,
}

/// Executes a command that writes `key` and reads no other.
pub(crate) fn execute_one(
    store: &EngineState,
    worker: &mut Worker,
    command: &Command<'_>,
    key: &Key<'_>,
) -> Result<Reply, Error> {
    let mut only = None;
    execute(store, worker, slice::from_ref(command), &[store.hash(key)], |reply, _| only = Some(reply))?;
    Ok(only.expect("a successful write has a reply"))
}

/// Executes the first of `commands`, which must be a valid write of one key, and as many of the following ones as possible.
/// Passes their replies to `answer`, and returns their number. `hashed` holds the hash of each command's key.
///
/// An error belongs to the first command, and means that no command was executed.
#[inline]
pub(crate) fn execute(
    store: &EngineState,
    worker: &mut Worker,
    commands: &[Command<'_>],
    hashed: &[Hashed<'_>],
    mut answer: impl FnMut(Reply, Position),
) -> Result<usize, Error> {
    let mut replies = std::mem::take(&mut worker.replies);
    let result = commit(store, worker, commands, hashed, &mut replies);

    if let Ok(committed) = result {
        let leadership_epoch = worker.position.leadership_epoch();
        let mut revision = Revision(worker.position.revision().0 - u64::from(committed.count_ones()));
        for (at, reply) in replies.iter_mut().enumerate() {
            let mut reply = reply.take().expect("an executed command has a reply");
            revision.0 += u64::from(committed >> at & 1);
            single::set_revision(&mut reply, revision);
            answer(reply, Position::new(leadership_epoch, revision));
        }
    }

    let count = replies.len();
    replies.clear();
    worker.replies = replies;
    result.map(|_| count)
}

/// Commits one pass, and stores the replies of its commands in `replies`. Returns a bit for each command that starts a commit.
fn commit<'k>(
    store: &EngineState,
    worker: &mut Worker,
    commands: &'k [Command<'k>],
    hashed: &[Hashed<'k>],
    replies: &mut Vec<Option<Reply>>,
) -> Result<u32, Error> {
    let key = single::key_of(&commands[0]).expect("the first command writes one key");
    let mut evaluator = Evaluator::new(store, worker);
    let demand = evaluator.estimate(worker, &commands[0], key);

    let allowance = evaluator.allowance;
    let mut count_max = commands.len().min(WRITES_MAX);
    let mut committed = 0;
    let result = admit::pass(store, worker, key.database(), demand, |pass, granted, admission| {
        // Each attempt has the same seed. Otherwise only large random choices would be drawn again.
        evaluator.allowance = allowance;
        evaluator.tally = Default::default();
        replies.clear();

        // The first command runs alone on a full store, and after a failed attempt, which another command may have caused.
        let candidates = &commands[..if admission.is_memory_full() { 1 } else { count_max }];
        count_max = 1;

        let mut writes =
            Writes { store, evaluator: &mut evaluator, admission, granted: *granted, replies, committed: 0 };
        writes.add_all(pass, candidates, hashed)?;
        committed = writes.committed;
        Ok(())
    });

    worker.allowance = evaluator.allowance;
    worker.allowance.holds_other_locks = false;
    result?;

    worker.counters.tally(&evaluator.tally);
    if evaluator.tally.hits + evaluator.tally.misses > 0 {
        for at in (0..replies.len()).filter(|at| single::gets_key(&commands[*at])) {
            worker.access_log.record(hashed[at].fast());
        }
    }
    Ok(committed)
}

impl Writes<'_, '_> {
    /// Adds commands to the pass until one cannot join it. Fails only because of the first command.
    #[inline]
    fn add_all<'k>(
        &mut self,
        pass: &mut Pass<'_, 'k>,
        commands: &'k [Command<'k>],
        hashed: &[Hashed<'k>],
    ) -> Result<(), CommitAbort> {
        let database = single::key_of(&commands[0]).map(Key::database);

        while let Some(command) = commands.get(self.replies.len()) {
            let at = self.replies.len();
            let Some(key) = single::key_of(command).filter(|key| Some(key.database()) == database) else { break };
            let current = match at {
                0 => pass.lock(hashed[at])?,
                _ if !self.may_join(pass, command) => break,
                _ => match pass.try_lock(hashed[at]) {
                    Some(current) => current,
                    None => break,
                },
            };

            // A discarded evaluation must not use up its seed or be counted.
            let allowance = self.evaluator.allowance;
            let tally = self.evaluator.tally;
            self.evaluator.allowance.holds_other_locks = at > 0;
            match self.add(pass, &commands[at..], key, hashed[at], &current) {
                Ok(()) => {}
                Err(abort) if at == 0 => return Err(abort),
                Err(_) => {
                    self.evaluator.allowance = allowance;
                    self.evaluator.tally = tally;
                    self.replies.truncate(at);
                    break;
                }
            }
        }

        if self.replies.len() > 1 {
            pass.retry_if_rejected();
        }
        Ok(())
    }

    /// Evaluates the first of `commands` and any that share its commit, and adds that commit to the pass. Their key is locked.
    #[inline(always)]
    fn add<'g, 'k>(
        &mut self,
        pass: &mut Pass<'g, 'k>,
        commands: &[Command<'_>],
        key: &'k Key<'k>,
        hashed: Hashed<'k>,
        current: &Located<'g>,
    ) -> Result<(), CommitAbort> {
        let store = self.store;
        let at = self.replies.len();
        let moment = pass.moment();
        let shared_count = if operation::starts_run(commands) { self.shared_count(pass, commands) } else { 1 };

        let mut is_first = at == 0;
        let mutation = if shared_count > 1 {
            let commands = &commands[..shared_count];
            let mutation = self.evaluator.evaluate_run(commands, current, moment, self.replies)?;
            is_first &= self.replies.len() == 1;
            mutation
        } else {
            self.replies.push(None);
            self.evaluator.evaluate(&commands[0], current, moment, &mut self.replies[at])?
        };
        let Some(mut mutation) = mutation else { return Ok(()) };

        let needed = match &commands[0] {
            Command::Set(set) => CapacityDemand::NONE.set(set),
            _ => CapacityDemand::NONE.mutation(key, &mutation, current.freed_version(store)),
        };
        if is_first {
            protocol::check_capacity(&self.granted, needed)?;
        } else if needed.memory_bytes > self.granted.memory_bytes || !pass.try_reserve(&needed) {
            return Err(CommitAbort::Retry);
        }
        // Only a command that runs alone can be refused.
        let admitted = self.admission.check_one(store, &self.granted, key, current, &mut mutation);
        admitted.map_err(|abort| if is_first { abort } else { CommitAbort::Retry })?;

        self.granted.memory_bytes = self.granted.memory_bytes.saturating_sub(needed.memory_bytes);
        self.committed |= 1 << at;
        pass.count(needed.journal);
        pass.add(key, hashed, current, mutation);
        Ok(())
    }

    #[inline]
    fn fits(&self, pass: &Pass<'_, '_>, demand: &CapacityDemand) -> bool {
        demand.memory_bytes <= self.granted.memory_bytes && pass.fits(demand.journal)
    }

    /// Returns whether a later command is valid, and small enough that evaluating it is probably not in vain.
    #[inline]
    fn may_join(&self, pass: &Pass<'_, '_>, command: &Command<'_>) -> bool {
        let limits = &self.store.limits;
        limits.check(command).is_ok()
            && match single::write_of(command) {
                Command::Operation(operation) => self.fits(pass, &CapacityDemand::NONE.operation(operation)),
                Command::Modify(modify @ Modify { rule: Rule::Append { .. } | Rule::SetRange { .. }, .. }) => {
                    self.fits(pass, &CapacityDemand::NONE.modify(modify, || 0, limits))
                }
                _ => true,
            }
    }

    /// Returns how many of the first `commands` are operations on one collection that can share a commit.
    #[inline(never)]
    fn shared_count(&self, pass: &Pass<'_, '_>, commands: &[Command<'_>]) -> usize {
        // With history, each write must be a version of its own.
        if self.store.keeps_history() {
            return 1;
        }

        let key = single::key_of(&commands[0]);
        let mut demand = CapacityDemand::NONE;
        let shared = commands.iter().take_while(|command| {
            let Command::Operation(operation) = command else { return false };
            demand = demand.operation(operation);
            !operation.properties.is_on_strings
                && single::key_of(command) == key
                && self.fits(pass, &demand)
                && self.store.limits.check(command).is_ok()
        });
        shared.count()
    }
}
