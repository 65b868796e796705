//! From a directory to a store: what the journal gives at a start goes to the threads that put it into the index. Owns their
//! number, the room that is made beforehand, and the word on the progress; how a key is put there is `load`'s.
//!
//! ```text
//!  snapshot   each thread takes the next chunk: read, check, decode, apply      no key is in two chunks
//!  journal    read and check --> blocks of groups --> each thread: decode, apply the keys that are its own, in order
//!             a clear waits until all threads have come that far
//! ```

use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

use kvd_journal::{
    Disk, ENTRY_BYTES, Error, Group, Jump, Load, Options, Policy, Recovery, Replayed, Report, Share, SharedState,
    Snapshot,
};
use kvd_types::{Database, Epoch, Now, Revision};

use crate::commit::sequencer::Visibility;
use crate::config::Config;
use crate::durability::journal::Journal;
use crate::durability::load::{self, Part};
use crate::index;
use crate::memory::usage;
use crate::store::Engine;

/// How far a start has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Loading {
    /// Keys of the snapshot.
    pub entries_total: u64,
    /// Of them, those that are loaded.
    pub entries: u64,
    /// Commits that were read after it.
    pub batches: u64,
    /// How much of the journal they are.
    pub journal: Share,
}

impl Engine {
    /// Opens the store of a directory, new or not: its epoch, keys and revisions go on. Elapsed time begins at `now_ms`, which
    /// the system clock says: that alone decides what has expired meanwhile. `options` say when commits are synced; with
    /// [`Policy::Always`] readers see what is on disk. `threads` load it beside the one that calls; with 1 that one does all by
    /// itself. `progress` is called now and then, from any thread.
    ///
    /// # Errors
    /// The directory is in use, damaged, of a newer format, new and without room, its data needs more memory than is allowed, or
    /// what the operating system says; it is as it was. Where only room is missing the store is opened, and refuses writes until
    /// there is some: [`Durability::pause`](crate::Durability::pause) says how much.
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
        store.sequence.resume(writer.last(), Now::at(now_ms));
        let journal = Journal::new(writer, options.policy, report.journal_bytes, report.snapshot);
        let is_full = journal.room.is_full();
        assert!(store.durable.set(journal).is_ok(), "a store is recovered once");
        if is_full {
            // The user who starts it is told what is missing.
            engine.flush(now_ms)?;
        }
        Ok((engine, report))
    }

    /// Loads a snapshot into a store without a journal. Its time stands at zero, so no key expires.
    ///
    /// # Errors
    /// The snapshot is damaged, or needs more memory than is allowed.
    pub fn from_snapshot(config: Config, snapshot: Option<&Snapshot>) -> Result<Engine, Error> {
        let Some(snapshot) = snapshot else { return Ok(Engine::open(config)) };
        let (epoch, mut loader) = (config.epoch, Loader::new(config, 1, &|_| {}, None));
        loader.begin(epoch, Some(snapshot))?;
        snapshot.tail().try_for_each(|group| loader.group(group?, Share::default()))?;
        let engine = loader.replay.expect("loading has begun").end()?;
        let revision = snapshot.shared().map_or(snapshot.revision(), |shared| shared.revision);
        engine.parts().sequence.resume(revision, Now::at(0));
        Ok(engine)
    }
}

/// What a member's snapshot says of the cluster: the entry at its end, and what members shared there.
pub(crate) type Shared = Option<(Revision, SharedState)>;

/// A member's snapshot. What the log has after it is not applied: only some of it may be decided.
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

/// What a member's snapshot tells of revisions that no commit has. The journal's own numbers are those of entries.
pub(crate) fn known_jumps(report: &Report, revision: Revision) -> Vec<Jump> {
    let known = report.jumps.iter().filter(|jump| report.has_history && jump.to <= revision);
    let known: Vec<Jump> = known.copied().collect();
    if known.is_empty() { vec![Jump::unknown_before(revision)] } else { known }
}

/// A start that is under way.
struct Loader<'a> {
    config: Config,
    threads: usize,
    progress: &'a (dyn Fn(Loading) + Sync),
    loading: Loading,
    /// The store, and who applies the journal to it; none before it has begun.
    replay: Option<Replay>,
    /// Of a member: where what its snapshot says of the cluster goes, and the directory's name.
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
        let loaded = recovery.load(&mut self);
        // After an error, too: no thread may go on when this returns.
        let applied = self.replay.take().map(Replay::end);
        let opened = loaded.and_then(|replayed| Ok((applied.expect("loading has begun")?, replayed)));
        opened.map_err(|error| match error {
            // Not what was allowed for a moment.
            Error::MemoryFull { needed, .. } => Error::MemoryFull { needed, max: memory_bytes_max },
            error => error,
        })
    }
}

impl Load for Loader<'_> {
    fn begin(&mut self, epoch: Epoch, snapshot: Option<&Snapshot>) -> Result<(), Error> {
        if let Some(replay) = self.replay.take() {
            // What a damaged snapshot has left goes first: there may be no memory for both.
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
        if snapshot.past().is_none() {
            // Told beforehand: it may take minutes to find out, and who then has no memory at all is killed. How much of older
            // versions is kept shows only when they are loaded.
            let values = snapshot.entries_bytes().saturating_sub(keys * (ENTRY_BYTES - load::RECORD_BYTES));
            usage::check_loaded(values + keys * index::KEY_BYTES, config.memory_bytes_max)?;
        }
        // A snapshot does not tell how many keys each database has: then the indexes grow as the keys come.
        let engine = Engine::to_load(config, if snapshot.has_databases() { 0 } else { keys });
        // One without history knows nothing of before.
        engine.parts().history.begin_at(snapshot.past().map_or(snapshot.revision(), |past| past.begins));
        self.loading.entries_total = keys;
        let loading = self.loading;
        load::snapshot(&engine, snapshot, self.threads, &|entries| (self.progress)(Loading { entries, ..loading }))?;
        self.loading.entries = keys;
        let replay = self.replay.insert(Replay::new(engine, self.threads));
        replay.begin_tail();
        Ok(())
    }

    fn group(&mut self, group: Group, journal: Share) -> Result<(), Error> {
        if self.member.is_some() && journal.bytes_total > 0 {
            return Ok(()); // after the snapshot
        }
        let before = self.loading.batches;
        self.loading.batches += group.commits_count();
        self.loading.journal = journal;
        if before / PROGRESS_BATCHES != self.loading.batches / PROGRESS_BATCHES {
            (self.progress)(self.loading);
        }
        let replay = self.replay.as_mut().expect("a snapshot or nothing comes first");
        if journal.bytes_total > 0 {
            replay.end_tail()?;
        }
        replay.take(group)
    }
}

/// Commits between two words on the progress.
const PROGRESS_BATCHES: u64 = 10_000;

/// Bytes of commits that go to the threads at once: so many that handing them over costs nothing, so few that all have work.
const BLOCK_BYTES: u64 = 256 << 10;

/// Groups that do so: small ones have costs of their own.
const BLOCK_GROUPS: usize = 4_096;

/// Blocks that wait for a thread at most.
const BLOCKS_AHEAD: usize = 4;

/// The journal on its way into the store.
struct Replay {
    engine: Engine,
    threads: usize,
    /// What the store may take when it is loaded.
    memory_bytes_max: u64,
    /// The block that is being filled.
    block: Vec<Group>,
    block_bytes: u64,
    /// Who applies blocks; none between two clears, and none ever where one thread does all.
    appliers: Vec<Applier>,
}

/// A thread that applies every block's keys that are its own.
struct Applier {
    blocks: SyncSender<Arc<Vec<Group>>>,
    thread: JoinHandle<Result<(), Error>>,
}

impl Replay {
    fn new(engine: Engine, threads: usize) -> Replay {
        let memory_bytes_max = engine.parts().memory_max.get();
        Replay { engine, threads, memory_bytes_max, block: Vec::new(), block_bytes: 0, appliers: Vec::new() }
    }

    /// A snapshot's tail comes now. It brings back keys that were there while the snapshot's walk went on, and takes them away
    /// again: beside those that came meanwhile, at most as much as the store may take once more.
    fn begin_tail(&mut self) {
        self.engine.parts().memory_max.set(self.memory_bytes_max.saturating_mul(2));
    }

    /// The tail was taken, if there was one: what is there now was there at one moment.
    fn end_tail(&mut self) -> Result<(), Error> {
        if self.engine.parts().memory_max.get() == self.memory_bytes_max {
            return Ok(());
        }
        self.settle()?;
        let store = self.engine.parts();
        store.memory_max.set(self.memory_bytes_max);
        usage::check_loading(store, &mut self.engine.worker())
    }

    fn take(&mut self, group: Group) -> Result<(), Error> {
        if group.has_clear() {
            self.settle()?;
            return load::block(&self.engine, &mut self.engine.worker(), &[group], Part::ALL);
        }
        self.block_bytes += group.bytes();
        self.block.push(group);
        if self.block_bytes >= BLOCK_BYTES || self.block.len() >= BLOCK_GROUPS { self.apply() } else { Ok(()) }
    }

    /// Applies the block, or has it applied.
    fn apply(&mut self) -> Result<(), Error> {
        let block = Arc::new(std::mem::take(&mut self.block));
        self.block_bytes = 0;
        if self.threads == 1 {
            return load::block(&self.engine, &mut self.engine.worker(), &block, Part::ALL);
        }
        if self.appliers.is_empty() {
            self.appliers = (0..self.threads).map(|index| Applier::start(&self.engine, index, self.threads)).collect();
        }
        // One that has ended has found an error, which its end tells.
        let is_sent = |applier: &Applier| applier.blocks.send(Arc::clone(&block)).is_ok();
        if self.appliers.iter().all(is_sent) { Ok(()) } else { self.settle() }
    }

    /// Waits until everything that was taken is applied.
    fn settle(&mut self) -> Result<(), Error> {
        let applied = if self.block.is_empty() { Ok(()) } else { self.apply() };
        // All of them, whatever the first says: none may go on when this returns.
        let ended: Vec<_> = self.appliers.drain(..).map(Applier::end).collect();
        ended.into_iter().collect::<Result<(), Error>>().and(applied)
    }

    fn end(mut self) -> Result<Engine, Error> {
        self.end_tail()?;
        self.settle()?;
        let (store, mut worker) = (self.engine.parts(), self.engine.worker());
        Database::all().for_each(|database| store.index_of(database).end_loading(&worker.reader.pin()));
        Ok(self.engine)
    }
}

impl Applier {
    fn start(engine: &Engine, index: usize, threads: usize) -> Applier {
        let (blocks, waiting) = sync_channel::<Arc<Vec<Group>>>(BLOCKS_AHEAD);
        let engine = engine.clone();
        let work = move || {
            let mut worker = engine.worker();
            waiting
                .into_iter()
                .try_for_each(|block| load::block(&engine, &mut worker, &block, Part::of(index, threads)))
        };
        Applier { blocks, thread: std::thread::spawn(work) }
    }

    /// Waits until it has applied what it was sent.
    fn end(self) -> Result<(), Error> {
        drop(self.blocks);
        self.thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}
