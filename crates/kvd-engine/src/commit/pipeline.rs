//! Commits the consecutive single-key writes of a pipeline in one pass through the sequencer.
//!
//! Each write remains a commit with a revision of its own. A pass is equivalent to a series of fast-path commits (see
//! `protocol`) between which no other thread enters the sequencer.
//!
//! A pass never waits and never reports an error. It ends before the first command that would wait, fail or change nothing,
//! and that command then runs through `protocol`. If the journal lacks space or a precondition fails under the sequencer lock,
//! the pass commits nothing, and its first command runs through `protocol` instead.
//!
//! A pass only *tries* to lock each bucket. It can therefore
//! lock the buckets in any order without a deadlock, and it ends at a second write to the same bucket.

use std::borrow::Cow;

use kvd_failpoints::failpoint;
use kvd_journal::Purpose;
use kvd_types::{Command, Effect, Entry, Error, Expiry, Key, Reason, Reply, Revision, Rule};

use crate::command::current::Current;
use crate::command::modify::{self, CurrentValue};
use crate::command::moment::Moment;
use crate::command::{condition, write};
use crate::commit::cleanup::{after_commits, resize};
use crate::commit::mutation::{CapacityDemand, Mutation};
use crate::commit::position::Position;
use crate::commit::preconditions::{CommitPreconditions, Roots};
use crate::commit::queue::LaneWriter;
use crate::durability::journal::Journal;
use crate::index::{Change, Hashed, HomeBucket, Target};
use crate::memory::limit;
use crate::stats::Delta;
use crate::store::{EngineState, Worker};

/// A write whose bucket is locked and whose record is built.
struct Prepared<'g> {
    /// Holds the bucket's lock.
    _bucket: HomeBucket<'g>,
    target: Target<'g>,
    /// The change, until it is published.
    change: Option<Change>,
    expiry: Option<Expiry>,
}

/// Returns the key of a command that a pass can commit.
#[inline]
pub(crate) fn key_of<'c, 'k>(command: &'c Command<'k>) -> Option<&'c Key<'k>> {
    match command {
        Command::Set(set) => Some(&set.key),
        Command::Delete(delete) => Some(&delete.key),
        Command::Modify(modify) if matches!(modify.rule, Rule::Increment { .. }) => Some(&modify.key),
        _ => None,
    }
}

/// Commits as many of the first `commands` as possible, and passes their replies to `answer`. Returns their number. `hashed`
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

    let leadership_epoch = store.sequencer.leadership_epoch();
    let mut replies = std::mem::take(&mut worker.replies);
    let mut count = 0;
    if let Some((first, counted)) = try_pass(store, worker, journal, commands, hashed, &mut replies) {
        count = replies.len();
        for at in (0..count).filter(|at| counted & 1 << at != 0) {
            let key = key_of(&commands[at]).expect("the command was committed");
            resize(store.index_of(key.database()), worker, &hashed[at..=at]);
        }
        after_commits(store, worker, count);
        worker.trash.submit_if_full();

        let mut deletes = 0;
        for (mut reply, revision) in replies.drain(..).zip((first.0..).map(Revision)) {
            deletes += usize::from(matches!(reply, Reply::Deleted { .. }));
            set_revision(&mut reply, revision);
            answer(Ok(reply), Position::new(leadership_epoch, revision));
        }
        worker.counters.sets(count - deletes);
        worker.counters.deletes(deletes, 0);
    }

    replies.clear();
    worker.replies = replies;
    count
}

/// Runs one pass, and adds a reply for each commit to `replies`. Returns the first revision and a bit for each
/// commit that added or removed a key, or `None` if nothing was committed.
fn try_pass(
    store: &EngineState,
    worker: &mut Worker,
    journal: Option<&Journal>,
    commands: &[Command<'_>],
    keys: &[Hashed<'_>],
    replies: &mut Vec<Reply>,
) -> Option<(Revision, u64)> {
    let database = key_of(commands.first()?)?.database();
    let mut available_bytes = Some(limit::available_bytes(store, worker)).filter(|bytes| *bytes > 0)?;

    let guard = worker.reader.pin();
    let index = store.index_of(database);
    let root = index.newest(&guard);
    let mut preconditions = CommitPreconditions::new(store, Roots::one(index, root), None, false, &guard);
    // A watch that has turned on queueing in the meantime must not miss these commits.
    preconditions.is_queued = journal.is_some();
    let now = preconditions.now;
    let moment = store.moment(now);

    // Lock each command's bucket and build its record.
    let mut prepared = Vec::with_capacity(commands.len());
    let mut delta = Delta::default();
    worker.lane.staging.clear();
    for (command, hashed) in commands.iter().zip(keys) {
        let Some(key) = key_of(command).filter(|key| key.database() == database) else { break };
        let Some(bucket) = index.try_lock(root, *hashed, &guard) else { break };
        let current = Current::find(index, &bucket, *hashed, now, &guard);
        if store.limits.check(command).is_err() || current.target.is_some_and(|target| !target.is_plain()) {
            break;
        }
        // A pass wakes no clients, and removes no expired keys.
        if current.is_stream() || current.has_expired() {
            break;
        }

        let Some(reply) = decide(store, command, &current, moment) else { break };
        let mutation = mutation(command, &reply, &current, moment);
        let demand = CapacityDemand::NONE.mutation(key, &mutation, None);
        let Some(remaining_bytes) = available_bytes.checked_sub(demand.memory_bytes) else { break };
        available_bytes = remaining_bytes;

        if let Some(journal) = journal {
            let staging = &mut worker.lane.staging;
            if !staging.fits(demand.journal) {
                break;
            }
            if journal.account.has_debt()
                || staging.reserve(&journal.space, demand.journal, Purpose::Write, || store.sequencer.last()).is_err()
            {
                return abandon(&prepared, keys);
            }
            stage(&mut worker.lane, key, &mutation, moment);
        }

        let change = mutation.change(key.as_bytes(), None);
        let expiry = mutation.expiry();
        current.record_access(&change, *hashed, &mut worker.access_log);
        current.count(&change, delta.of(database));
        if !failpoint!(PassIgnoresExpiry) {
            preconditions.earliest_expiry = preconditions.earliest_expiry.or(current.expiry());
        }
        preconditions.has_durations |= matches!(expiry, Some(Expiry::Elapsed(_)));

        let target = current.target.unwrap_or_else(|| {
            bucket.reserve(1, &guard);
            bucket.vacant(index, *hashed, &guard)
        });
        prepared.push(Prepared { _bucket: bucket, target, change: Some(change), expiry });
        replies.push(reply);
    }
    if prepared.is_empty() {
        return None;
    }

    let mut seq = store.sequencer.enter();
    if seq.keeps_versions() && !failpoint!(NeedNotChecked)
        || preconditions.check(&mut seq, &delta, &worker.writer).is_err()
    {
        drop(seq);
        return abandon(&prepared, keys);
    }
    let publishers = prepared.iter_mut().map(|write| {
        |revision| _ = write.target.replace(write.change.take().expect("a change is published once"), revision)
    });
    let first = seq.commit_each(&delta, journal.map(|_| &mut worker.lane), publishers);
    drop(seq);

    let mut counted = 0;
    for (at, write) in prepared.into_iter().enumerate() {
        counted |= u64::from(write.target.account(index, keys[at], write.expiry, &guard)) << at;
        if let Some(record) = write.target.replaced() {
            record.retire(&mut worker.trash);
        }
    }
    Some((first, counted))
}

/// Ends a pass that commits nothing.
#[cold]
fn abandon(prepared: &[Prepared<'_>], keys: &[Hashed<'_>]) -> Option<(Revision, u64)> {
    for (write, key) in prepared.iter().zip(keys) {
        write.target.abandon(*key);
    }
    None
}

/// Returns a command's reply without its revision, or `None` if the command fails or changes nothing.
#[inline]
fn decide(store: &EngineState, command: &Command<'_>, current: &Current<'_>, moment: Moment) -> Option<Reply> {
    let revision = Revision(0);
    let alive = current.alive;
    let holds = |condition| condition::holds(condition, alive, store.epoch);

    match command {
        Command::Set(set) if holds(&set.condition) => Some(Reply::Set { revision, created: alive.is_none() }),
        Command::Delete(delete) if alive.is_some() && holds(&delete.condition) => {
            Some(Reply::Deleted { revision, found: true })
        }
        Command::Modify(modify) if holds(&modify.condition) => {
            match modify::apply(&modify.rule, alive.map(CurrentValue::from), moment, &store.limits).ok()? {
                outcome @ modify::Outcome::Value(_) => {
                    Some(Reply::Modified { revision, entry: write::after(outcome, alive, moment), changed: true })
                }
                _ => None,
            }
        }
        _ => None,
    }
}

/// Returns the change that a command with this reply makes.
#[inline]
fn mutation<'c>(command: &'c Command<'_>, reply: &'c Reply, current: &Current<'_>, moment: Moment) -> Mutation<'c> {
    match (command, reply) {
        (Command::Set(set), _) => Mutation::set(set, current.alive, moment),
        (_, Reply::Modified { entry: Some(Entry { value, content_type, expiry, .. }), .. }) => Mutation::Put {
            value: Cow::Borrowed(value),
            content_type: content_type.as_ref().map(Cow::Borrowed),
            expiry: *expiry,
        },
        _ => Mutation::Delete(Reason::Asked),
    }
}

/// Encodes a commit for the journal.
#[inline]
fn stage(lane: &mut LaneWriter, key: &Key<'_>, mutation: &Mutation<'_>, moment: Moment) {
    match mutation {
        Mutation::Put { value, content_type, expiry } => {
            let expires_at_ms = expiry.map(|expiry| moment.now.wall_ms_at(expiry));
            lane.staging.push_put(key, value, content_type.as_deref(), expires_at_ms);
        }
        Mutation::Patch(_) | Mutation::Delta(_) => unreachable!("a pass commits only whole strings"),
        Mutation::Delete(reason) => lane.staging.push(None, &[Effect::Delete { key: key.borrow(), reason: *reason }]),
    }
}

#[inline]
fn set_revision(reply: &mut Reply, committed: Revision) {
    if let Reply::Modified { entry: Some(entry), .. } = reply {
        entry.revision = committed;
    }
    if let Reply::Set { revision, .. } | Reply::Deleted { revision, .. } | Reply::Modified { revision, .. } = reply {
        *revision = committed;
    }
}
