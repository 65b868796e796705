//! Commits the consecutive single-key writes of a pipeline in one pass through the sequencer.
//!
//! Each write that changes its key remains a commit with a revision of its own. A pass is equivalent to a series of fast-path
//! commits (see `protocol`) between which no other thread enters the sequencer. A write that changes nothing keeps its key locked
//! too, so its reply reflects the state at the preceding commit's revision.
//!
//! A pass never waits and never reports an error. It ends before the first command that would wait or fail, and that command then
//! starts the next pass or runs through `protocol`. If the journal lacks space or a precondition fails under the sequencer lock,
//! the pass commits nothing, and its first command runs through `protocol` instead.
//!
//! A pass only *tries* to lock each bucket. It can therefore lock the buckets in any order without a deadlock, and it ends at a
//! second write to the same bucket.

use kvd_failpoints::failpoint;
use kvd_journal::{Purpose, ReserveError};
use kvd_types::{Command, Error, Expiry, Key, Modify, Reply, Revision, Rule};

use crate::blocked::Wakeup;
use crate::command::current::Current;
use crate::command::operation;
use crate::command::single::{self, Evaluator};
use crate::commit::cleanup::{after_commits, free_replaced_nodes, resize};
use crate::commit::mutation::{CapacityDemand, Mutation};
use crate::commit::position::Position;
use crate::commit::preconditions::{CommitPreconditions, Roots};
use crate::commit::queue::LaneWriter;
use crate::commit::sequencer::Writer;
use crate::durability::journal::Journal;
use crate::index::{Change, Hashed, HomeBucket, Index, Target};
use crate::memory::access_log::AccessLog;
use crate::memory::limit;
use crate::memory::reclaim::{Guard, Trash};
use crate::stats::{Delta, Tally};
use crate::store::{EngineState, Worker};

/// A pass that has not entered the sequencer yet.
struct Pass<'g> {
    store: &'g EngineState,
    index: &'g Index,
    guard: &'g Guard<'g>,
    journal: Option<&'g Journal>,
    lane: &'g mut LaneWriter,
    access_log: &'g mut AccessLog,
    /// The memory that further writes may use.
    available_bytes: u64,
    preconditions: CommitPreconditions<'g>,
    delta: Delta,
    prepared: Vec<Prepared<'g>>,
    /// The locks of the writes that change nothing.
    unchanged: Vec<HomeBucket<'g>>,
    result: PassResult,
}

/// A write whose bucket is locked and whose record is built.
struct Prepared<'g> {
    /// Holds the bucket's lock.
    _bucket: HomeBucket<'g>,
    /// The index of the command.
    at: usize,
    target: Target<'g>,
    /// The change, until it is published.
    change: Option<Change>,
    sweep_time: Option<Expiry>,
    /// Whether the new record shares the value of the old one.
    keeps_value: bool,
}

/// The result of a pass. Its bit sets have one bit for each command.
#[derive(Default)]
struct PassResult {
    /// The number of commands that have been executed.
    count: usize,
    /// The revision before the first commit.
    previous: Revision,
    /// The commands that have made a commit.
    committed: u64,
    /// The commands that have added or removed a key.
    counted: u64,
    /// The number of commits that have edited a collection.
    patches: usize,
    wakeups: Vec<(usize, Wakeup)>,
    tally: Tally,
}

/// Executes as many of the first `commands` as possible, and passes their replies to `answer`. Returns their number. `hashed`
/// holds the hash of each command's key. There must be at most 64 commands.
pub(crate) fn commit(
    store: &EngineState,
    worker: &mut Worker,
    commands: &[Command<'_>],
    hashed: &[Hashed<'_>],
    answer: &mut impl FnMut(Result<Reply, Error>, Position),
) -> usize {
    let journal = store.durable.get().filter(|journal| !journal.is_member());
    // A pass creates no version nodes, and queues commits only in the lanes of a journal.
    if store.sequencer.keeps_versions() || store.sequencer.queues() && journal.is_none() {
        return 0;
    }
    if journal.is_some_and(|journal| journal.account.has_debt() || journal.space.is_full()) {
        return 0;
    }

    let leadership_epoch = store.sequencer.leadership_epoch();
    let mut replies = std::mem::take(&mut worker.replies);
    let mut count = 0;
    if let Some(result) = try_pass(store, worker, journal, commands, hashed, &mut replies) {
        count = result.count;
        clean_up(store, worker, &result, commands, hashed);
        worker.counters.tally(&result.tally);

        let mut revision = result.previous;
        for (at, reply) in replies[..count].iter_mut().enumerate() {
            let mut reply = reply.take().expect("an executed command has a reply");
            revision.0 += result.committed >> at & 1;
            single::set_revision(&mut reply, revision);
            answer(Ok(reply), Position::new(leadership_epoch, revision));
        }
    }

    replies.clear();
    worker.replies = replies;
    count
}

/// Runs one pass, and adds the replies to `replies`. The last entry can belong to a command that was not executed. Returns
/// `None` if no command was executed.
fn try_pass(
    store: &EngineState,
    worker: &mut Worker,
    journal: Option<&Journal>,
    commands: &[Command<'_>],
    keys: &[Hashed<'_>],
    replies: &mut Vec<Option<Reply>>,
) -> Option<PassResult> {
    let database = single::key_of(commands.first()?)?.database();
    let available_bytes = Some(limit::available_bytes(store, worker)).filter(|bytes| *bytes > 0)?;
    let mut evaluator = Evaluator::new(store, worker);
    // A discarded evaluation must not use up its seed. Otherwise only large random choices would be drawn again.
    let mut allowance = evaluator.allowance;
    worker.lane.staging.clear();

    let guard = worker.reader.pin();
    let index = store.index_of(database);
    let root = index.newest(&guard);
    let mut preconditions = CommitPreconditions::new(store, Roots::one(index, root), None, false, &guard);
    // A watch that has turned on queueing in the meantime must not miss these commits.
    preconditions.is_queued = journal.is_some();
    let moment = store.moment(preconditions.now);
    let mut pass = Pass {
        store,
        index,
        guard: &guard,
        journal,
        lane: &mut worker.lane,
        access_log: &mut worker.access_log,
        available_bytes,
        preconditions,
        delta: Delta::default(),
        prepared: Vec::with_capacity(commands.len()),
        unchanged: Vec::new(),
        result: PassResult::default(),
    };

    // Lock each command's bucket, evaluate the command and build its record.
    for (at, (command, hashed)) in commands.iter().zip(keys).enumerate() {
        let Some(key) = single::key_of(command).filter(|key| key.database() == database) else { break };
        if !pass.may_evaluate(command) || at > 0 && operation::starts_run(&commands[at..]) {
            break;
        }

        let Some(bucket) = index.try_lock(root, *hashed, &guard) else { break };
        let current = Current::find(index, &bucket, *hashed, moment.now, &guard);
        // A pass removes no expired keys.
        if current.has_expired() || current.target.is_some_and(|target| !target.is_plain()) {
            break;
        }

        replies.push(None);
        evaluator.allowance.holds_other_locks = at > 0;
        match evaluator.evaluate(command, &current, moment, &mut replies[at]) {
            Ok(Some(mutation)) => match pass.reserve(key, &current, &mutation) {
                Ok(true) => pass.prepare((at, key, *hashed), bucket, &current, mutation),
                Ok(false) => break,
                Err(_) => {
                    pass.abandon(keys);
                    return None;
                }
            },
            Ok(None) => pass.unchanged.push(bucket),
            Err(_) => break,
        }

        if !failpoint!(PassIgnoresExpiry) {
            pass.preconditions.earliest_expiry = pass.preconditions.earliest_expiry.or(current.expiry());
        }
        allowance = evaluator.allowance;
        pass.result.tally = evaluator.tally;
        pass.result.count += 1;
    }

    if pass.result.count == 0 || !pass.commit(keys, &worker.writer, &mut worker.trash) {
        return None;
    }
    allowance.holds_other_locks = false;
    worker.allowance = allowance;
    Some(pass.result)
}

impl<'g> Pass<'g> {
    #[inline]
    fn fits(&self, demand: &CapacityDemand) -> bool {
        demand.memory_bytes <= self.available_bytes
            && (self.journal.is_none() || self.lane.staging.fits(demand.journal))
    }

    /// Returns whether a command is valid, and small enough that evaluating it is probably not in vain.
    #[inline]
    fn may_evaluate(&self, command: &Command<'_>) -> bool {
        let limits = &self.store.limits;
        limits.check(command).is_ok()
            && match command {
                Command::Operation(operation) => self.fits(&CapacityDemand::NONE.operation(operation)),
                Command::Modify(modify @ Modify { rule: Rule::Append { .. } | Rule::SetRange { .. }, .. }) => {
                    self.fits(&CapacityDemand::NONE.modify(modify, || 0, limits))
                }
                _ => true,
            }
    }

    /// Secures the memory and journal space for a mutation. Returns `false` if the mutation does not fit into this pass. After an
    /// error, the earlier mutations have no journal space either.
    #[inline]
    fn reserve(&mut self, key: &Key<'_>, current: &Current<'_>, mutation: &Mutation<'_>) -> Result<bool, ReserveError> {
        // A put rarely shares the value that it replaces, so it skips the comparison.
        let replaced = current.alive.filter(|_| !matches!(mutation, Mutation::Put { .. }));
        let demand = CapacityDemand::NONE.mutation(key, mutation, replaced);
        if !self.fits(&demand) {
            return Ok(false);
        }

        self.available_bytes -= demand.memory_bytes;
        if let Some(journal) = self.journal {
            self.lane
                .staging
                .reserve(&journal.space, demand.journal, Purpose::Write, || self.store.sequencer.last())?;
        }
        Ok(true)
    }

    /// Builds the record and the journal batch of a mutation, and finds its slot.
    #[inline(always)]
    fn prepare(
        &mut self,
        (at, key, hashed): (usize, &Key<'_>, Hashed<'_>),
        bucket: HomeBucket<'g>,
        current: &Current<'g>,
        mutation: Mutation<'_>,
    ) {
        let is_patch = matches!(mutation, Mutation::Patch(_));
        let was_stream = current.is_stream();
        if is_patch || was_stream {
            self.result.patches += usize::from(is_patch);
            self.result.wakeups.extend(mutation.wakeups(self.store, was_stream).into_iter().map(|wakeup| (at, wakeup)));
        }

        let change = mutation.change(key.as_bytes(), None);
        let sweep_time = mutation.sweep_time(self.preconditions.now);
        let keeps_value = mutation.shares_value_with(current.newest);
        self.preconditions.has_durations |= matches!(mutation.expiry(), Some(Expiry::Elapsed(_)));
        current.record_access(&change, hashed, self.access_log);
        current.count(&change, self.delta.of(key.database()));
        if self.journal.is_some() {
            self.stage(key, mutation);
        }

        let target = current.target.unwrap_or_else(|| {
            bucket.reserve(1, self.guard);
            bucket.vacant(self.index, hashed, self.guard)
        });
        self.prepared.push(Prepared { _bucket: bucket, at, target, change: Some(change), sweep_time, keeps_value });
    }

    /// Encodes a commit for the journal and watches.
    #[inline(always)]
    fn stage(&mut self, key: &Key<'_>, mutation: Mutation<'_>) {
        let now = self.preconditions.now;
        if let Mutation::Put { value, content_type, expiry } = &mutation {
            let expires_at_ms = expiry.map(|expiry| now.wall_ms_at(expiry));
            return self.lane.staging.push_put(key, value, content_type.as_deref(), expires_at_ms);
        }

        let whole_string = mutation.keep_for_watches(self.store, key, now, self.prepared.len() as u64);
        debug_assert!(whole_string.is_none(), "the watches of a store with lanes read the journal");
        self.lane.staging.push(None, &[mutation.effect(key, now)]);
    }

    /// Commits the prepared writes. Returns `false` if a precondition has failed.
    #[inline]
    fn commit(&mut self, keys: &[Hashed<'_>], writer: &Writer, trash: &mut Trash) -> bool {
        if self.prepared.is_empty() {
            let Ok(committed) = self.preconditions.finish_without_changes() else { return false };
            self.result.previous = committed.revision;
            return self.store.check_writable().is_ok();
        }

        let mut seq = self.store.sequencer.enter();
        if seq.keeps_versions() && !failpoint!(NeedNotChecked)
            || self.preconditions.check(&mut seq, &self.delta, writer).is_err()
        {
            drop(seq);
            self.abandon(keys);
            return false;
        }
        let publishers = self.prepared.iter_mut().map(|write| {
            |revision| _ = write.target.replace(write.change.take().expect("a change is published once"), revision)
        });
        let first = seq.commit_each(&self.delta, self.journal.map(|_| &mut *self.lane), publishers);
        drop(seq);

        self.result.previous = Revision(first.0 - 1);
        for write in &self.prepared {
            let is_counted = write.target.account(self.index, keys[write.at], write.sweep_time, self.guard);
            self.result.counted |= u64::from(is_counted) << write.at;
            self.result.committed |= 1 << write.at;
            match write.target.replaced() {
                Some(record) if write.keeps_value => record.retire_without_value(trash),
                Some(record) => record.retire(trash),
                None => {}
            }
        }
        true
    }

    /// Releases the slots of a pass that commits nothing.
    #[cold]
    fn abandon(&self, keys: &[Hashed<'_>]) {
        for write in &self.prepared {
            write.target.abandon(keys[write.at]);
        }
    }
}

/// Does the work that follows the commits of a pass. No lock may be held.
fn clean_up(
    store: &EngineState,
    worker: &mut Worker,
    result: &PassResult,
    commands: &[Command<'_>],
    hashed: &[Hashed<'_>],
) {
    if result.committed == 0 {
        return;
    }

    let key_of = |at: usize| single::key_of(&commands[at]).expect("the command was committed");
    for (at, wakeup) in &result.wakeups {
        store.blocked.wake(key_of(*at), wakeup);
    }
    let counted_len = (u64::BITS - result.counted.leading_zeros()) as usize;
    for at in (0..counted_len).filter(|at| result.counted & 1 << at != 0) {
        resize(store.index_of(key_of(at).database()), worker, &hashed[at..=at]);
    }

    after_commits(store, worker, result.committed.count_ones() as usize);
    worker.trash.submit_if_full();
    for _ in 0..result.patches {
        free_replaced_nodes(store);
    }
}
