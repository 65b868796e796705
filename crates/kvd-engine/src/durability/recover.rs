//! Recovers a store from its data directory: distributes the snapshot and journal among threads, presizes the index and
//! reports progress. `load` inserts the keys.
//!
//! ```text
//!  snapshot   each thread takes the next chunk: read, verify, decode, apply      no key is in two chunks
//!  journal    read and verify --> blocks of groups --> each thread: decode, apply its own hash range in order
//!             a clear waits until all threads have applied everything before it
//! ```

use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

use kvd_journal::{
    Disk, ENTRY_BYTES, Error, Group, HUGE_BYTES_MIN, Jump, Load, Options, Policy, Recovery, ReplayProgress, Replayed,
    Report, SharedState, Snapshot,
};
use kvd_types::{Database, Epoch, Now, Revision};

use crate::commit::sequencer::Visibility;
use crate::config::Config;
use crate::durability::journal::Journal;
use crate::durability::load::{self, Part, SkippedPatches};
use crate::index;
use crate::memory::usage;
use crate::store::Engine;

/// The progress of recovery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Loading {
    /// The number of keys in the snapshot.
    pub entries_total: u64,
    /// The number of snapshot keys loaded so far.
    pub entries: u64,
    /// The number of commits read from the journal so far.
    pub batches: u64,
    /// The portion of the journal read so far.
    pub journal: ReplayProgress,
}

impl Engine {
    /// Opens or creates the store in a directory, restoring its epoch, keys and revisions.
    ///
    /// `now_ms` is the system time, which determines the keys that expired while the server was down. With
    /// [`Policy::Always`], readers see only durable commits. Loading uses `threads` threads, or only the calling thread
    /// if that is 1. `progress` is called periodically from any of them.
    ///
    /// # Errors
    /// Fails without changing the directory if it is in use, is damaged, has a newer format, is new and on a full disk,
    /// needs more memory than allowed, or has an I/O error. An existing store on a full disk opens but rejects writes,
    /// and [`Durability::pause`](crate::Durability::pause) reports the space needed.
    pub fn recover(
        config: Config,
        disk: Arc<dyn Disk>,
        options: Options,
        now_ms: u64,
        threads: usize,
        progress: &(dyn Fn(Loading) + Sync),
    ) -> Result<(Engine, Report), Error> {
        let visibility = if options.policy == Policy::Always { Visibility::WhenDurable } else { Visibility::Immediate };
        let config = Config { visibility, journal: true, ..config };

        let mut recovery = Recovery::open(disk, options)?;
        if config.history > 0 {
            recovery = recovery.keep_history();
        }
        let (engine, replayed) = Loader::new(config, threads, progress, None).load(recovery)?;
        let report = replayed.report().clone();
        let writer = replayed.resume(now_ms)?;

        let store = engine.parts();
        let mut jumps = report.jumps.clone();
        if writer.last() > report.last {
            jumps.push(Jump { from: report.last, to: writer.last() });
        }
        store.changes.resume(writer.last(), &jumps);
        if !store.history.is_loaded() {
            store.history.begin_at(report.last);
        }
        store.history.resume(jumps);
        store.sequencer.resume(writer.last(), Now::at(now_ms));
        if visibility == Visibility::Immediate {
            store.waiting.note_appended(writer.last());
        }

        let journal = Journal::new(writer, options.policy, report.journal_bytes, report.snapshot);
        let is_full = journal.space.is_full();
        assert!(store.durable.set(journal).is_ok(), "a store is recovered once");
        if is_full {
            // Flush once so that the status reports how much disk space is missing.
            engine.flush(now_ms)?;
        }
        Ok((engine, report))
    }

    /// Loads a snapshot into a store without a journal. The store's time is zero, so no key expires.
    ///
    /// Fails if the snapshot is damaged or needs more memory than allowed.
    pub fn from_snapshot(config: Config, snapshot: Option<&Snapshot>) -> Result<Engine, Error> {
        let Some(snapshot) = snapshot else { return Ok(Engine::open(config)) };

        let epoch = config.epoch;
        let mut loader = Loader::new(config, 1, &|_| {}, None);
        loader.begin(epoch, Some(snapshot))?;
        snapshot.tail().try_for_each(|group| loader.group(group?, ReplayProgress::default()))?;
        let engine = loader.replay.expect("loading has started").end()?;

        let revision = snapshot.shared().map_or(snapshot.revision(), |shared| shared.revision);
        engine.parts().sequencer.resume(revision, Now::at(0));
        Ok(engine)
    }

    /// Makes a store from [`from_snapshot`](Engine::from_snapshot) continue after `revision`, if it has not reached that
    /// revision. The store that made the commits skipped revisions after each crash, and patches name their base by revision.
    pub fn skip_revisions_through(&self, revision: Revision) {
        if revision > self.last() {
            self.parts().sequencer.resume(revision, Now::at(0));
        }
    }
}

/// The last log index and the cluster state recorded in a member's snapshot.
pub(crate) type Shared = Option<(Revision, SharedState)>;

/// Loads a member's snapshot. Later log entries are not applied, because they may not be committed.
pub(crate) fn member(
    config: Config,
    disk: Arc<dyn Disk>,
    options: Options,
    threads: usize,
    progress: &(dyn Fn(Loading) + Sync),
) -> Result<(Engine, Replayed, Shared), Error> {
    let location = disk.location();
    let recovery = Recovery::open(disk, options)?.replicate();
    let mut shared = None;
    let (engine, replayed) = Loader::new(config, threads, progress, Some((&mut shared, location))).load(recovery)?;
    Ok((engine, replayed, shared))
}

/// Returns the ranges of skipped revisions that a member's snapshot records. Gaps in the journal's numbering are
/// ignored, because a member's journal is numbered by Raft log index instead of by revision.
pub(crate) fn known_jumps(report: &Report, revision: Revision) -> Vec<Jump> {
    let jumps = report.jumps.iter().filter(|jump| report.has_history && jump.to <= revision);
    let jumps: Vec<Jump> = jumps.copied().collect();
    if jumps.is_empty() { vec![Jump::unknown_before(revision)] } else { jumps }
}

/// A recovery in progress.
struct Loader<'a> {
    config: Config,
    threads: usize,
    progress: &'a (dyn Fn(Loading) + Sync),
    loading: Loading,
    /// The store and its replay threads, or `None` until loading starts.
    replay: Option<Replay>,
    /// On a cluster member, the output slot for the snapshot's cluster state, and the directory name for errors.
    member: Option<(&'a mut Shared, String)>,
}

impl<'a> Loader<'a> {
    fn new(
        config: Config,
        threads: usize,
        progress: &'a (dyn Fn(Loading) + Sync),
        member: Option<(&'a mut Shared, String)>,
    ) -> Loader<'a> {
        Loader { config, threads: threads.max(1), progress, loading: Loading::default(), replay: None, member }
    }

    fn load(mut self, recovery: Recovery) -> Result<(Engine, Replayed), Error> {
        let memory_bytes_max = self.config.memory_bytes_max;
        self.config.memory_bytes_max = memory_bytes_max.max(self.config.loading_bytes_max);

        let loaded = recovery.load(&mut self);
        // Join the replay threads even after an error, so that none outlives this call.
        let applied = self.replay.take().map(Replay::end);
        let opened = loaded.and_then(|replayed| Ok((applied.expect("loading has started")?, replayed)));
        if let Ok((engine, _)) = &opened {
            engine.set_memory_limit(memory_bytes_max);
        }

        opened.map_err(|error| match error {
            // Report the configured memory limit, not the doubled limit that applies while the snapshot's journal tail
            // is replayed.
            Error::MemoryFull { needed, .. } => Error::MemoryFull { needed, max: memory_bytes_max },
            error => error,
        })
    }
}

impl Load for Loader<'_> {
    fn begin(&mut self, epoch: Epoch, snapshot: Option<&Snapshot>) -> Result<(), Error> {
        if let Some(replay) = self.replay.take() {
            // Drop the data loaded from a damaged snapshot first, because both copies may not fit in memory.
            drop(replay.end());
        }
        self.loading = Loading::default();

        let config = Config { epoch, ..self.config.clone() };
        if let Some((member, location)) = &mut self.member {
            let shared = snapshot.and_then(|snapshot| Some((snapshot.revision(), snapshot.shared()?.clone())));
            **member = Some(shared.ok_or_else(|| Error::NoMember { location: location.clone() })?);
        }
        let Some(snapshot) = snapshot else {
            self.replay = Some(Replay::new(Engine::to_load(config, 0), self.threads));
            return Ok(());
        };

        let keys = snapshot.entries_count();
        let limit = config.memory_bytes_max;
        // The scan can have found both a key that was evicted during the snapshot and the key that replaced it. Every such
        // new key is also in the tail, and needs at most twice its encoded size.
        let entries_limit = limit.saturating_add(limit.min(2 * snapshot.tail_bytes()));
        if snapshot.past().is_none() {
            // Check the memory limit up front: loading can take minutes and end in an out-of-memory kill. A snapshot
            // with history cannot be estimated, because the retained size is known only after loading. Neither can
            // the members of collections, which are checked piece by piece.
            let value_bytes =
                snapshot.entries_bytes().saturating_sub(keys * (ENTRY_BYTES - usage::RECORD_HEADER_BYTES_MIN));
            usage::check_loaded(value_bytes + keys * index::KEY_BYTES, entries_limit)?;
        }

        // A snapshot has no per-database key counts, so with several databases the indexes grow during loading.
        let engine = Engine::to_load(config, if snapshot.has_databases() { 0 } else { keys });
        // A snapshot without history has no information about earlier revisions.
        engine.parts().history.begin_at(snapshot.past().map_or(snapshot.revision(), |past| past.begins));

        self.loading.entries_total = keys;
        let loading = self.loading;
        engine.parts().memory_max.set(entries_limit);
        load::snapshot(&engine, snapshot, self.threads, &|entries| (self.progress)(Loading { entries, ..loading }))?;
        engine.parts().memory_max.set(limit);
        self.loading.entries = keys;

        let replay = self.replay.insert(Replay::new(engine, self.threads));
        replay.begin_tail();
        Ok(())
    }

    fn group(&mut self, group: Group, journal: ReplayProgress) -> Result<(), Error> {
        if self.member.is_some() && journal.bytes_total > 0 {
            return Ok(()); // a member does not replay log entries after its snapshot
        }

        let before = self.loading.batches;
        self.loading.batches += group.commits_count();
        self.loading.journal = journal;
        if before / PROGRESS_BATCHES != self.loading.batches / PROGRESS_BATCHES {
            (self.progress)(self.loading);
        }

        self.replay.as_mut().expect("`begin` is called before the first group").take(group)
    }

    fn end_tail(&mut self) -> Result<(), Error> {
        self.replay.as_mut().expect("`begin` is called before the tail").end_tail()
    }
}

/// The number of commits between progress reports.
const PROGRESS_BATCHES: u64 = 10_000;

/// The target size in bytes of a block sent to the replay threads: large enough to amortize the handoff, and small
/// enough to keep all threads busy.
const BLOCK_BYTES: u64 = 256 << 10;

/// The maximum number of groups in a block, because even small groups have a fixed cost.
const BLOCK_GROUPS: usize = 4_096;

/// The maximum number of blocks queued for one replay thread.
const BLOCKS_AHEAD: usize = 4;

/// Replays journal groups into the store, in parallel if there are several threads.
struct Replay {
    engine: Engine,
    threads: usize,
    /// The configured memory limit, restored after the snapshot's tail is replayed.
    memory_bytes_max: u64,
    /// Set while the snapshot's tail is replayed.
    tail: Option<Arc<SkippedPatches>>,
    /// The block that is being filled.
    block: Vec<Group>,
    block_bytes: u64,
    /// The replay threads. They are started on demand and joined before each clear. Always empty in single-threaded
    /// recovery.
    appliers: Vec<Applier>,
}

/// A replay thread that applies the keys in its own hash range from every block.
struct Applier {
    blocks: SyncSender<Arc<Vec<Group>>>,
    thread: JoinHandle<Result<(), Error>>,
}

impl Replay {
    fn new(engine: Engine, threads: usize) -> Replay {
        let memory_bytes_max = engine.parts().memory_max.get();
        Replay {
            engine,
            threads,
            memory_bytes_max,
            tail: None,
            block: Vec::new(),
            block_bytes: 0,
            appliers: Vec::new(),
        }
    }

    /// Doubles the memory limit while the snapshot's journal tail is replayed. The tail can temporarily restore keys
    /// that were deleted during the snapshot scan, alongside the keys that replaced them.
    fn begin_tail(&mut self) {
        self.engine.parts().memory_max.set(self.memory_bytes_max.saturating_mul(2));
        self.tail = Some(Arc::default());
    }

    /// Finishes replaying the snapshot's tail and restores the memory limit, because the store is now in a consistent
    /// state.
    fn end_tail(&mut self) -> Result<(), Error> {
        if self.tail.is_none() {
            return Ok(());
        }
        self.settle()?;
        self.tail.take().map_or(Ok(()), |skipped| skipped.check())?;

        let store = self.engine.parts();
        store.memory_max.set(self.memory_bytes_max);
        usage::check_loading(store, &mut self.engine.worker())
    }

    fn take(&mut self, group: Group) -> Result<(), Error> {
        // Several huge groups must not wait in the threads' queues at once.
        if group.has_clear() || group.bytes() >= HUGE_BYTES_MIN as u64 {
            self.settle()?;
            return load::block(&self.engine, &mut self.engine.worker(), &[group], Part::ALL, self.tail.as_deref());
        }

        self.block_bytes += group.bytes();
        self.block.push(group);
        if self.block_bytes >= BLOCK_BYTES || self.block.len() >= BLOCK_GROUPS { self.apply() } else { Ok(()) }
    }

    /// Applies the current block, or sends it to the replay threads.
    fn apply(&mut self) -> Result<(), Error> {
        let block = Arc::new(std::mem::take(&mut self.block));
        self.block_bytes = 0;
        if self.threads == 1 {
            return load::block(&self.engine, &mut self.engine.worker(), &block, Part::ALL, self.tail.as_deref());
        }

        if self.appliers.is_empty() {
            let start = |index| Applier::start(&self.engine, Part::of(index, self.threads), self.tail.clone());
            self.appliers = (0..self.threads).map(start).collect();
        }
        // Sending fails only if the replay thread has stopped with an error. Joining the thread then returns that
        // error.
        let is_sent = |applier: &Applier| applier.blocks.send(Arc::clone(&block)).is_ok();
        if self.appliers.iter().all(is_sent) { Ok(()) } else { self.settle() }
    }

    /// Waits until all groups received so far have been applied.
    fn settle(&mut self) -> Result<(), Error> {
        let applied = if self.block.is_empty() { Ok(()) } else { self.apply() };
        // Join every thread before checking results, so that none outlives this call.
        let results: Vec<_> = self.appliers.drain(..).map(Applier::end).collect();
        results.into_iter().collect::<Result<(), Error>>().and(applied)
    }

    fn end(mut self) -> Result<Engine, Error> {
        self.end_tail()?;
        self.settle()?;

        let store = self.engine.parts();
        let mut worker = self.engine.worker();
        for database in Database::all() {
            store.index_of(database).end_loading(&worker.reader.pin());
        }
        Ok(self.engine)
    }
}

impl Applier {
    fn start(engine: &Engine, part: Part, tail: Option<Arc<SkippedPatches>>) -> Applier {
        let (blocks, receiver) = sync_channel::<Arc<Vec<Group>>>(BLOCKS_AHEAD);
        let engine = engine.clone();
        let work = move || {
            let mut worker = engine.worker();
            receiver.into_iter().try_for_each(|block| load::block(&engine, &mut worker, &block, part, tail.as_deref()))
        };
        Applier { blocks, thread: std::thread::spawn(work) }
    }

    /// Waits for the thread to apply its queued blocks and exit.
    fn end(self) -> Result<(), Error> {
        drop(self.blocks);
        self.thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}
