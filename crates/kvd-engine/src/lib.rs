//! The storage engine: an in-memory MVCC hash index with lock-free reads and atomic multi-key commits.
//!
//! ```
//! use kvd_engine::{Config, Engine};
//! use kvd_types::{Command, Condition, Key, Reply, Set};
//!
//! let engine = Engine::open(Config::default());
//! let mut worker = engine.worker();
//! let key = Key::new(b"greeting")?;
//! let set = Set { condition: Condition::Absent, ..Set::new(key.borrow(), "hello") };
//! engine.execute(&mut worker, &Command::Set(set))?;
//! let Reply::Got { entry: Some(entry), .. } = engine.execute(&mut worker, &Command::Get { key })? else { panic!() };
//! assert_eq!(entry.value, "hello");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # API
//!
//! [`Engine::execute`] runs a command. [`Engine::get_with`] reads a value without copying it, and [`Engine::get_many`]
//! reads many keys with prefetching. [`Engine::view`] and [`Engine::update`] start interactive transactions, which run
//! commands through [`View::execute`] and [`Update::execute`].
//!
//! Each thread needs its own [`Worker`], which holds its counters, epoch pin and retired memory. The engine does not
//! use sockets, clocks, random numbers or the environment. Time comes from [`Engine::tick`], and everything else from
//! [`Config`].
//!
//! # The commit protocol
//!
//! **Commit order.** Every commit gets the next revision under one mutex, the sequencer (SEQ). It is queued for the
//! journal and published in the same critical section, so revisions, the journal and visibility share one order. Before
//! SEQ, a commit can be undone and uses no revision. After SEQ, it cannot fail. A thread that sees commit `r` sees all
//! commits up to `r`. LAST is the newest revision, and VISIBLE is the newest revision that readers see.
//!
//! | Step of a multi-key commit | Effect | Readers |
//! |---|---|---|
//! | Lock the keys' home buckets in address order | Other writers of these buckets wait | Unaffected |
//! | Evaluate conditions on the newest versions | The commit may be rejected | Unaffected |
//! | Install a node with revision 0 in each slot | | Use `old` |
//! | In SEQ: queue, and write revision 8 to the nodes' shared cell | The commit point | Use `new` for all keys |
//! | Prune each slot and unlock | | Use the record |
//!
//! ```text
//!            before             in flight                committed                pruned
//!  slot a -> record 5    slot a -> node{rec,5}--.   slot a -> node{rec,5}--.    slot a -> record 8
//!  slot b -> record 7    slot b -> node{rec,7}--+>0 slot b -> node{rec,7}--+>8  slot b -> record 8
//! ```
//!
//! A single-key commit needs no node if no reader needs the old version (checked in SEQ). The record is stored in the
//! slot in SEQ, just before VISIBLE advances. With or without nodes, the consecutive single-key writes of a pipeline
//! enter SEQ only once (see `pass`).
//!
//! **Reads are wait-free.** They only perform loads and never retry, even if a writer is descheduled mid-commit.
//!
//! ```text
//!  first load now = the reader time, then p = slot
//!  p is a record:  use it                                (a record without a node is visible to all)
//!  p is a node:    load o = p.old, r = p.revision, v = VISIBLE, in this order, for every node
//!                  if 0 < r <= v, use p.new; otherwise repeat with p = o
//!  the key is absent if the result is a tombstone or has expired at now
//! ```
//!
//! The order of the loads matters. Pruning only unlinks versions that no read point needs. If `old` was already pruned,
//! the later loads of `r` and VISIBLE therefore show that the node is visible.
//!
//! **Time.** Relative TTLs use the monotonic clock, and absolute expiry times use the system clock
//! ([`kvd_types::Now`]). Commits check expiry against the store's time, NOW. Reads use a reader time that advances with
//! VISIBLE (see `clocks`).
//!
//! **Version retention.** A *read point* is a revision at which a reader may still read: a transaction's pin, VISIBLE,
//! or the end of a group in flight. A version with revision `a` that was replaced at revision `b` is pruned when
//! no read point lies in `a..b`. Any future read point is either a current one or at least LAST, so it cannot need a
//! pruned version. Keys with retained versions are pruned again when the oldest read point advances (see `version_gc`).
//! With history on, a fixed number of older versions also stays, even for deleted keys (see `history`).
//!
//! **Consistent multi-key reads.** A multi-get of up to 128 keys uses a double collect. If two passes find the same
//! records, and the buckets of absent keys are unchanged, the result is the state at the highest revision seen.
//! One pass is enough if it finds every key, and none is newer than the VISIBLE that was loaded before it. If the passes
//! disagree, it pins a read point, like a read-only transaction. A read-write transaction locks both its read set and
//! its write set at commit, and checks that nothing it read has changed.
//!
//! **Read-modify-write.** A [`Modify`](kvd_types::Modify) or a single-request transaction runs with the home buckets of
//! all its keys locked, so it never conflicts with other commits. If the result needs more capacity than was reserved,
//! it unlocks, reserves more and restarts. The journal records results, never operations.
//!
//! | Type | Reads | Writes | Conflicts |
//! |---|---|---|---|
//! | [`Transaction`](kvd_types::Transaction) | The newest versions, locked | Buffered, one commit | Never |
//! | [`Update`] | One revision | Buffered, one commit | If data in a response has changed |
//! | [`OptimisticTxn`] | The newest versions, or a pinned revision | Buffered, one commit | If a key that it read has changed |
//! | [`View`] | One revision | None | Never |
//!
//! The first three share the code that executes commands (`overlay`).
//!
//! **Progress.** Work that keeps conflicting with other commits or with expiries makes a [`LastAttempt`], which cannot conflict.
//! A thread that serves many clients never waits for one, nor for a bucket or for capacity ([`request_thread`]).
//!
//! **Clear.** A clear is a commit on the index *root*, which versions the entire table as a node versions one key. A
//! new root is installed and gets its revision in SEQ. Reads resolve the root first. Every commit checks in SEQ that
//! its root is still the newest, and retries otherwise (see `index/root`). A write that finds a new root first waits
//! until the clear has left SEQ, so that even a write that changes nothing reports the clear's revision.
//!
//! **Databases.** Each of the 16 databases has its own index and root. They share the sequencer, the journal and the
//! memory limit. A commit locks databases in ascending order and checks each root. A clear of several databases gives
//! all new roots the same revision.
//!
//! **Hash flooding.** An overfull bucket triggers an incremental rehash into a table with a keyed hash. Each bucket's
//! words are copied before the bucket is marked as moved, and a thread that sees the mark continues in the next root
//! (see `index/rehash`).
//!
//! **Listing in order.** A database that is listed gets a second index, a B+tree of its keys. Commits only log the keys
//! that appear and disappear, and [`Engine::maintain_ordered_indexes`] or the next listing applies the logs (see
//! `index/ordered`).
//!
//! # Durability
//!
//! [`Engine::recover`] opens a store in a data directory, and [`Engine::open`] opens one without persistence. A commit
//! reserves journal space before it takes any lock, and its encoded effects are queued in SEQ. [`Engine::append`] writes
//! the queue to the journal, and [`Engine::flush`] also fsyncs it. A response may be sent once its position is visible and
//! in the journal ([`Worker::position`], [`Engine::reached`]); `flusher` lists each command's position. A snapshot scans the
//! live index ([`SnapshotRun`]) and is consistent once the journal's tail is replayed on it.
//!
//! # Memory
//!
//! A write reserves memory before it takes any lock. Eviction is a separate, earlier commit that deletes keys with
//! [`kvd_types::Reason::Evicted`]. Victims are chosen by access frequency (`evict`), which is tracked in per-worker
//! buffers (`access_log`). Sizes are those of the blocks that the allocator hands out. Several stores can share a limit
//! ([`MemoryPool`]), and records can move to free the allocator's sparse pages ([`Heap`]).
//!
//! # Replication
//!
//! A cluster member uses the Raft log instead of its own journal ([`ReplicatedLog`]). On the leader,
//! [`Engine::seal_overlapping`] returns the new commits as a group, and [`Engine::publish_committed`] makes them visible once a
//! quorum has them on disk. Up to [`GROUPS_MAX`] groups are in flight, and they become visible in order (see `groups`). If a
//! group can no longer commit, [`Engine::discard_uncommitted`] discards it and all later commits, and their revisions are reused.
//! The store is then a follower and receives commits through [`Engine::apply`].
//!
//! # Watches
//!
//! [`Engine::watch`] delivers all visible commits in order, from a given revision. Each append adds its
//! batches to a shared feed (`change_feed`). A watch has no queue of its own, and fails once it falls out of the feed. A
//! standalone store with a journal keeps the feed on disk, and [`Engine::load_for_watches`] reads the parts that watches
//! need. A store without a journal starts queueing commits when its first watch starts.
//!
//! # Memory reclamation
//!
//! Memory is freed with epoch-based reclamation.
//!
//! | State of a record | Reachable by | Entered when |
//! |---|---|---|
//! | Draft | Its writer | It is allocated |
//! | Published | All pinned threads | It is stored in a slot or a node |
//! | Retired | Threads that pinned earlier | It is overwritten, pruned or discarded |
//! | Freed | No thread | Two epochs have passed |
//!
//! Pinning an epoch is one memory write to the worker's own cache line; `reclaim` explains why it needs no fence. An
//! epoch pin lasts for one call. Transactions hold read points instead, which retain versions but do not block the
//! epoch.

mod awaited;
mod blocked;
mod command;
mod commit;
mod config;
mod databases;
mod durability;
mod engine;
mod index;
mod large_commit;
mod memory;
pub mod no_touch;
mod ordering;
mod rehash;
pub mod request_thread;
mod stats;
mod store;
mod sync;
mod txn;

pub use awaited::{Awaited, Waiter};
pub use blocked::BlockedClient;
pub use command::read::Found;
pub use commit::apply::NotApplied;
pub use commit::change_feed::{Change, NotRetained};
pub use commit::last_attempt::LastAttempt;
pub use commit::position::Position;
pub use commit::queue::Batch;
pub use commit::sequencer::{GROUPS_MAX, Visibility, Writer};
pub use commit::timelines::Timelines;
pub use commit::visibility::VisibilityFuture;
pub use commit::watch::Watch;
pub use config::{Config, OrderedIndexPolicy};
pub use durability::disk_budget::DiskBudget;
pub use durability::flusher::{Durability, Flushed};
pub use durability::member::Member;
pub use durability::pause::Pause;
pub use durability::recover::Loading;
pub use durability::replicated_log::ReplicatedLog;
pub use durability::schedule::Schedule;
pub use durability::snapshot::{SnapshotResult, SnapshotRun};
pub use kvd_journal::EffectCursor;
pub use memory::buffers::Buffers;
pub use memory::heap::{Defragmentation, Footprint, Heap};
pub use memory::policy::MemoryPolicy;
pub use memory::pool::{MemoryPool, PoolReservation};
pub use memory::usage::tolerated_bytes;
pub use stats::{DatabaseTotals, Operations, Stats, Totals, WatchStats};
pub use store::{Engine, Worker};
pub use txn::batch_transaction::fill_in_revision;
pub use txn::interactive::{FinishedUpdate, Update, View};
pub use txn::optimistic::{Abort, OptimisticTxn, Scope, SuppliedKeys, WriteSet};

/// The length in bytes from which the store shares a value with its writer instead of copying it.
pub const SHARED_BYTES: usize = index::SHARED_BYTES;
