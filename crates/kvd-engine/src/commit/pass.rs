//! The commit path of all writes of one key. A pass takes one or more such writes through the steps of `protocol`, and enters the
//! sequencer once for all of them.
//!
//! Each write that changes its key is a commit with a revision of its own. A pass is equivalent to a series of commits between
//! which no other thread enters the sequencer. A write that changes nothing keeps its key locked too, so its reply reflects the
//! state at the preceding commit's revision. If a precondition fails under the sequencer lock, the pass commits nothing.
//!
//! Only the first write may wait, for capacity and for its bucket. The others only try to lock their buckets. A pass can
//! therefore lock the buckets in any order without a deadlock, and it ends at a second write to the same bucket.

use arrayvec::ArrayVec;
use kvd_failpoints::failpoint;
use kvd_journal::{BatchSize, EncodeBuffer, STAGED_BYTES_MAX};
use kvd_types::{Database, Error, Expiry, Key, Revision};

use crate::blocked::Wakeup;
use crate::command::current::Located;
use crate::command::moment::Moment;
use crate::commit::cleanup::{after_commits, free_replaced_nodes, prune_targets, resize};
use crate::commit::mutation::{CapacityDemand, Mutation, Patch};
use crate::commit::preconditions::{CommitAbort, CommitPreconditions, Committed, Roots};
use crate::commit::queue::LaneWriter;
use crate::commit::sequencer::{SequencerGuard, Writer};
use crate::commit::{WRITES_MAX, faulty_steps};
use crate::durability::space::Space;
use crate::index::{Change, Hashed, HomeBucket, Index, ReadPoints, Root, Target};
use crate::memory::access_log::AccessLog;
use crate::memory::reclaim::{Guard, Trash};
use crate::request_thread;
use crate::stats::Delta;
use crate::store::{EngineState, Worker};

/// Further writes join a pass only while all its commits fit into this size, so that the locks stay brief.
const JOURNAL_BYTES_MAX: usize = STAGED_BYTES_MAX;

/// A pass that has not entered the sequencer yet. All its keys belong to one database.
pub(crate) struct Pass<'g, 'k> {
    store: &'g EngineState,
    index: &'g Index,
    root: &'g Root,
    guard: &'g Guard<'g>,
    lane: &'g mut LaneWriter,
    encode_buffer: &'g mut EncodeBuffer,
    access_log: &'g mut AccessLog,
    /// The journal space of the next write.
    space: Space,
    /// The journal bytes that are left for further writes.
    journal_bytes: usize,
    /// The time of the commits, if history records it. Until the first key is locked, it is the time of a replicated commit.
    time_ms: Option<u64>,
    has_several_commands: bool,
    preconditions: CommitPreconditions<'g>,
    delta: Delta,
    buckets: ArrayVec<HomeBucket<'g>, WRITES_MAX>,
    prepared: ArrayVec<Prepared<'g, 'k>, WRITES_MAX>,
    cleanup: &'g mut Cleanup<'k>,
}

/// A write whose record is built and whose slot is known.
struct Prepared<'g, 'k> {
    hashed: Hashed<'k>,
    target: Target<'g>,
    /// The change, until it is in the index.
    change: Option<Change>,
    sweep_time: Option<Expiry>,
    /// Whether the new record shares the value of the old one.
    keeps_value: bool,
}

/// The work that follows a successful pass, once it holds no lock.
struct Cleanup<'k> {
    wakeups: Vec<(&'k Key<'k>, Wakeup)>,
    /// The keys that were added or removed.
    counted: ArrayVec<Hashed<'k>, WRITES_MAX>,
    /// The number of commits that have edited a collection.
    patches: usize,
}

/// Makes one attempt to commit the writes that `add_writes` adds to a pass. `space` is the journal space of the first write. If
/// `add_writes` fails, it must not have added a write.
#[inline]
pub(super) fn run<'k>(
    store: &EngineState,
    worker: &mut Worker,
    database: Database,
    space: Space,
    add_writes: impl FnOnce(&mut Pass<'_, 'k>) -> Result<(), CommitAbort>,
) -> Result<Committed, CommitAbort> {
    let index = store.index_of(database);
    let mut cleanup = Cleanup { wakeups: Vec::new(), counted: ArrayVec::new(), patches: 0 };

    let committed = {
        let guard = worker.reader.pin();
        let root = index.newest(&guard);
        let roots = Roots::one(index, root);
        let mut pass = Pass {
            store,
            index,
            root,
            guard: &guard,
            lane: &mut worker.lane,
            encode_buffer: &mut worker.encode_buffer,
            access_log: &mut worker.access_log,
            space,
            journal_bytes: JOURNAL_BYTES_MAX,
            time_ms: worker.applied_time_ms,
            has_several_commands: false,
            preconditions: CommitPreconditions::new(store, roots, worker.unchanged, worker.is_applying, &guard),
            delta: Delta::default(),
            buckets: ArrayVec::new(),
            prepared: ArrayVec::new(),
            cleanup: &mut cleanup,
        };
        add_writes(&mut pass)?;
        pass.commit(&worker.writer, worker.number, &mut worker.points, &mut worker.trash)?
    };

    cleanup.run(store, index, worker, committed.changed);
    Ok(committed)
}

impl<'g, 'k> Pass<'g, 'k> {
    /// Locks the first key of the pass, and returns its state.
    #[inline]
    pub(crate) fn lock(&mut self, hashed: Hashed<'_>) -> Result<Located<'g>, Error> {
        debug_assert!(self.buckets.is_empty(), "a pass that holds a lock must not wait for another");
        let bucket = self.index.lock_or_give_up(self.root, hashed, self.guard).ok_or_else(request_thread::give_up)?;

        // The wait can be long, and the time of the pass must not precede that of the key's previous commit.
        self.preconditions.now = self.store.sequencer.now();
        self.time_ms = self.store.version_time(self.preconditions.now, self.time_ms);
        Ok(self.find(bucket, hashed))
    }

    /// Locks a further key and returns its state, unless that requires waiting or the time has advanced.
    #[inline(always)]
    pub(crate) fn try_lock(&mut self, hashed: Hashed<'_>) -> Option<Located<'g>> {
        let bucket = self.index.try_lock(self.root, hashed, self.guard)?;
        (self.store.sequencer.now() == self.preconditions.now).then(|| self.find(bucket, hashed))
    }

    #[inline(always)]
    fn find(&mut self, bucket: HomeBucket<'g>, hashed: Hashed<'_>) -> Located<'g> {
        let current = Located::find(self.index, &bucket, hashed, self.preconditions.now, self.guard);
        self.buckets.push(bucket);
        if !failpoint!(PassIgnoresExpiry) {
            self.preconditions.earliest_expiry = self.preconditions.earliest_expiry.or(current.expiry());
        }
        current
    }

    /// Returns the time at which all writes of the pass are evaluated. The first key must be locked.
    #[inline]
    pub(crate) fn moment(&self) -> Moment {
        self.store.moment(self.preconditions.now)
    }

    /// Returns whether a further write of this size is small enough for the pass.
    #[inline]
    pub(crate) fn fits(&self, size: BatchSize) -> bool {
        size.bytes() <= self.journal_bytes
    }

    /// Secures the journal space for a write that has none, unless that requires waiting or the write is too large.
    #[inline]
    pub(crate) fn try_reserve(&mut self, demand: &CapacityDemand) -> bool {
        self.fits(demand.journal) && self.space.try_renew(self.store, self.lane, demand)
    }

    /// Records the journal size of a write, so that the pass stays small.
    #[inline]
    pub(crate) fn count(&mut self, size: BatchSize) {
        self.journal_bytes = self.journal_bytes.saturating_sub(size.bytes());
    }

    /// Turns a rejection under the sequencer lock into a retry. Call this if the pass holds several commands, because the
    /// rejection may not apply to the first one.
    pub(crate) fn retry_if_rejected(&mut self) {
        self.has_several_commands = true;
    }

    /// Adds the mutation of the key that was locked last. Builds its record and its journal batch, and finds its slot.
    #[inline(always)]
    pub(crate) fn add(&mut self, key: &'k Key<'k>, hashed: Hashed<'k>, current: &Located<'g>, mutation: Mutation<'_>) {
        let now = self.preconditions.now;
        let is_patch = matches!(mutation, Mutation::Patch(_));
        let was_stream = current.is_stream();
        if is_patch || was_stream {
            self.cleanup.patches += usize::from(is_patch);
            for wakeup in mutation.wakeups(self.store, was_stream) {
                self.cleanup.wakeups.push((key, wakeup));
            }
        }

        let change = mutation.change(key.as_bytes(), self.time_ms);
        let sweep_time = mutation.sweep_time(now);
        let keeps_value = mutation.shares_value_with(current.newest);
        self.preconditions.has_durations |= matches!(mutation.expiry(), Some(Expiry::Elapsed(_)));
        current.record_access(&change, hashed, self.access_log);
        current.count(&change, self.delta.of(key.database()));
        if self.preconditions.is_queued {
            self.encode(key, mutation);
        }

        let target = current.target.unwrap_or_else(|| {
            let bucket = self.buckets.last().expect("the key is locked");
            bucket.reserve(1, self.guard);
            bucket.vacant(self.index, hashed, self.guard)
        });
        self.prepared.push(Prepared { hashed, target, change: Some(change), sweep_time, keeps_value });
    }

    /// Encodes a commit for the journal and watches.
    #[inline(always)]
    fn encode(&mut self, key: &Key<'_>, mutation: Mutation<'_>) {
        let now = self.preconditions.now;
        let time_ms = self.time_ms;
        let expires_at_ms = mutation.expiry().map(|expiry| now.wall_ms_at(expiry));

        // A lane copies the bytes, so the common commits need no effect that owns them.
        let earlier = self.prepared.len() as u64;
        match (&self.space, &mutation) {
            (Space::InLane, Mutation::Put { value, content_type, .. }) => {
                self.lane.staging.push_put(time_ms, key, value, content_type.as_deref(), expires_at_ms);
            }
            (Space::InLane, Mutation::Patch(Patch { collection, base, edits, .. })) => {
                mutation.keep_for_watches(self.store, key, now, earlier);
                self.lane.staging.push_patch(time_ms, key, collection.kind(), *base, edits, expires_at_ms);
            }
            _ => {
                let whole_string = mutation.keep_for_watches(self.store, key, now, earlier);
                let effects = [mutation.effect(key, now)];
                self.space.encode(self.lane, self.encode_buffer, time_ms, &effects, whole_string.as_slice(), &None);
            }
        }
    }

    /// Commits the writes, and releases or retires the versions that they replace. The buckets stay locked.
    fn commit(
        &mut self,
        writer: &Writer,
        worker_number: usize,
        points: &mut ReadPoints,
        trash: &mut Trash,
    ) -> Result<Committed, CommitAbort> {
        if self.prepared.is_empty() {
            return self.preconditions.finish_without_changes();
        }

        // Without a reader that needs the old versions, the records go straight into their slots.
        let sequencer = &self.store.sequencer;
        let may_replace = !sequencer.keeps_versions() && self.prepared.iter().all(|write| write.target.is_plain());
        let mut revision = None;
        if may_replace {
            let seq = self.enter(writer, worker_number, trash)?;
            if !seq.keeps_versions() || failpoint!(NeedNotChecked) {
                revision = Some(self.replace_records(seq, trash));
            }
        }

        let revision = match revision {
            Some(revision) => revision,
            None => self.commit_nodes(writer, worker_number, points, trash)?,
        };

        for write in &self.prepared {
            if write.target.account(self.index, write.hashed, write.sweep_time, self.guard) {
                self.cleanup.counted.push(write.hashed);
            }
        }
        Ok(Committed { revision, changed: self.prepared.len() })
    }

    /// Enters the sequencer and checks the preconditions. If one of them fails, all writes are undone.
    #[inline]
    fn enter(
        &mut self,
        writer: &Writer,
        worker_number: usize,
        trash: &mut Trash,
    ) -> Result<SequencerGuard<'g>, CommitAbort> {
        self.preconditions.enter(&self.delta, writer, worker_number).map_err(|abort| {
            self.undo(trash);
            if self.has_several_commands { CommitAbort::Retry } else { abort }
        })
    }

    #[cold]
    fn undo(&mut self, trash: &mut Trash) {
        self.lane.discard();
        for write in &self.prepared {
            match write.change {
                Some(_) => write.target.abandon(write.hashed),
                None if failpoint!(PassUndoesOneNode) && !std::ptr::eq(write, &self.prepared[0]) => {}
                None => write.target.undo(write.hashed, self.guard, trash),
            }
        }
    }

    /// Commits the writes by replacing the records in their slots. Returns the last revision.
    #[inline]
    fn replace_records(&mut self, mut seq: SequencerGuard<'_>, trash: &mut Trash) -> Revision {
        let lane = self.preconditions.is_queued.then_some(&mut *self.lane);
        let publishers = self.prepared.iter_mut().map(|write| {
            |revision| write.target.replace(write.change.take().expect("a change is published once"), revision)
        });
        let revision;
        if failpoint!(RevisionOutsideSeq | QueuedOutsideSeq | CountedOutsideSeq) {
            revision = faulty_steps::commit_in_two_steps(&self.store.sequencer, seq, &self.delta, lane, publishers);
        } else {
            revision = seq.commit_each(&self.delta, lane, publishers);
            drop(seq);
        }

        for write in &self.prepared {
            match write.target.replaced() {
                Some(record) if write.keeps_value => record.retire_without_value(trash),
                Some(record) => record.retire(trash),
                None => {}
            }
        }
        revision
    }

    /// Commits the writes with version nodes, so that readers can still find the old versions. Returns the last revision.
    #[inline(never)]
    fn commit_nodes(
        &mut self,
        writer: &Writer,
        worker_number: usize,
        points: &mut ReadPoints,
        trash: &mut Trash,
    ) -> Result<Revision, CommitAbort> {
        let guard = self.guard;
        if failpoint!(RollbackReinstalls)
            && let [Prepared { target, change: Some(change), .. }] = &self.prepared[..]
            && let Some(publish) = target.reinstall_older(change, guard)
        {
            let lane = self.preconditions.is_queued.then_some(&mut *self.lane);
            return Ok(self.store.sequencer.enter().commit(&self.delta, lane, publish));
        }

        for write in &mut self.prepared {
            write.target.install(write.change.take().expect("a change is installed once"), None);
        }

        let mut seq = self.enter(writer, worker_number, trash)?;
        let lane = self.preconditions.is_queued.then_some(&mut *self.lane);
        let publishers = self.prepared.iter().map(|write| |revision| write.target.set_revision(revision, guard));
        let revision = seq.commit_each(&self.delta, lane, publishers);
        seq.read_points(points);

        let targets = self.prepared.iter().map(|write| &write.target);
        prune_targets(self.store, self.index.database, worker_number, targets, points, guard, trash);
        Ok(revision)
    }
}

impl Cleanup<'_> {
    fn run(&self, store: &EngineState, index: &Index, worker: &mut Worker, commits: usize) {
        for (key, wakeup) in &self.wakeups {
            store.blocked.wake(key, wakeup);
        }
        if !self.counted.is_empty() {
            resize(index, worker, &self.counted);
        }

        after_commits(store, worker, commits.max(1));
        for _ in 0..self.patches {
            free_replaced_nodes(store);
        }
    }
}
