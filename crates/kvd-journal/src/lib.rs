//! kvd's storage layer: a write-ahead journal of commits in revision order, snapshots that allow the journal to be
//! purged, and crash recovery. The crate starts no threads and reads no clock.
//!
//! `docs/internals/format.md` specifies the file formats. This page explains why they are crash-safe.
//!
//! # The commit path
//!
//! | Step | Thread | Purpose |
//! |---|---|---|
//! | [`JournalSpace::reserve`] | committer | reserves space for a [`BatchSize`]; the last step that can reject the write |
//! | [`Encoded::new`] | committer | encodes the effects, before the commit has a revision |
//! | [`Writer::append`] | any, one at a time | fills in the revisions and writes the batches as one record, a *group* |
//! | [`Writer::sync_if_due`] | flusher | fsyncs according to the [`Policy`], which advances [`Writer::durable`] |
//! | [`Writer::begin_sync`] | flusher | starts an fsync during which other threads can append |
//! | [`Writer::ensure_space`] | flusher | starts the next segment before the current one is full |
//! | [`Writer::mark`], [`Writer::close`] | flusher | records how much of the journal is durable when no group follows |
//!
//! Small commits take a cheaper path. The committer reserves space for many of them at once, and encodes them in a
//! [`Staging`] buffer. They wait in its own [`Lane`], and the appending thread calls [`merge`] and [`Writer::append_runs`].
//!
//! A write either succeeds, is rejected without any effect, or has an unknown outcome because a write or fsync failed
//! after it was appended. Such a failure is permanent: the kernel may have dropped the dirty pages and report the next
//! fsync as successful. So nothing is retried, and every later call fails until the process restarts.
//!
//! Failures that change nothing are retried ([`Error::is_transient`]). These are a lack of space, file descriptors or
//! memory when creating a segment, and a lack of space when appending to preallocated space. The latter leaves at most
//! a torn record, which the retry overwrites.
//!
//! # Torn writes and damage
//!
//! A power failure can lose, tear or reorder anything written since the last fsync, so valid records can follow an
//! invalid one. To distinguish this from corruption, each record has a `synced` field: how much of the journal was
//! durable when the record was written.
//!
//! ```text
//!   | 41 synced=40 | 42 synced=40 |  bad  | 44 synced=40 |    43 is not known to have been durable: truncate there
//!   | 41 synced=40 | 42 synced=40 |  bad  | 44 synced=43 |    44 proves that 43 was durable: damage, refuse to start
//! ```
//!
//! A segment is fsynced before its successor gets its final name, so any invalid record in an older segment is damage.
//! When the journal is idle and at a clean shutdown, a *mark* record follows the last group to protect that group too.
//!
//! Every startup creates a new segment, or recreates the last one if nothing was appended to it. That is because a
//! directory fsync may have failed for its name, which later processes can see but cannot make durable. A segment that
//! was appended to already had a durable name.
//!
//! Records of the last segment that are not known to be durable are copied into the new segment, which is fsynced
//! before it gets its final name. So data that was only in the page cache is durable before anything relies on it, and
//! remains of the old tail can never follow a new record. After an unclean shutdown, revisions jump by
//! [`REVISION_JUMP`], so that a revision that clients saw and the crash lost is never reused.
//!
//! # Snapshots
//!
//! Snapshots are *fuzzy* and pin no versions. The writer notes the last revision as R0, and the caller scans its index
//! and adds each key's newest version with its revision. The writer then notes the last revision as R1, waits until the
//! journal is durable up to R1, and appends the batches R0+1 to R1 as the snapshot's *tail*. Loading the entries and
//! replaying the tail yields exactly the state at R1.
//!
//! With [`Recovery::keep_history`], a snapshot also holds each key's older versions, newest first, including those of
//! deleted keys, and commits carry timestamps. Such files have base format 2. [`HistoryMetadata`] holds the history metadata
//! that the keys do not imply.
//!
//! # The rule of replay
//!
//! The caller applies the batches in order. A batch either names each key at most once, or is a single clear.
//!
//! | Effect in a batch of revision r | Rule |
//! |---|---|
//! | put, delete, patch without a base | applies unless the key exists with revision r or higher |
//! | patch with base b | is skipped if the key has revision r or higher, and applies if the key has revision b |
//! | clear | removes exactly the keys whose revision is lower than r |
//!
//! A key's snapshot entry may be newer than the first batches of the tail, which must then leave it unchanged. This
//! includes clears: a fuzzy snapshot can contain keys that were written after a clear in its tail. A clear is a barrier
//! for parallel replay. Deleted keys need no tombstones, because older batches are replayed before the deletion.
//!
//! A patch in the tail can find its key missing, because the key was deleted before the scan reached it. The patch is then
//! skipped, and the deletion must follow in the tail. A patch that finds its key in any other state proves damage.
//!
//! # A replicated log
//!
//! With [`Recovery::replicate`], the journal is a cluster member's Raft log. A "revision" in this crate is then a log
//! index, and an [entry](Encoded::entry) holds any number of commits with their own revisions. Indexes do not jump
//! after a crash, because an entry becomes visible only after a quorum has it on disk.
//!
//! | Raft log operation | Method |
//! |---|---|
//! | append | [`Writer::append`]; each [`Batch`] has an index and a term |
//! | read | [`entries_between`] |
//! | truncate a suffix | [`Writer::truncate_after`] |
//! | purge a prefix | [`Snapshots::purge`] |
//! | save the vote | [`Writer::save_hard_state`], ordered with the entries |
//! | save the commit index | [`Writer::stage_hard_state`], written with the next entry |
//! | install a snapshot | [`Snapshots::receive`]; the next startup continues after it |
//!
//! `docs/decisions/0018-replicated-log.md` records the design. The logs of a node's replicas share their fsyncs through a
//! [`SharedJournal`].

mod archive;
mod batch;
mod batch_size;
mod cursor;
mod disk;
mod disk_refusal;
mod entry;
mod error;
mod file_version;
mod gather;
mod group;
mod inspect;
mod journal_space;
mod lane;
mod new_segment;
mod read;
mod real_disk;
mod record;
mod recover;
mod report;
mod reread;
mod run;
mod salvage;
mod segment;
mod shared;
mod snapshot;
mod start;
mod writer;

pub use archive::Archive;
pub use batch::{Batch, COPIED_BYTES_MIN, EncodeBuffer, Encoded, HUGE_BYTES_MIN, Stamp};
pub use batch_size::{BatchSize, NOTE_BYTES_MAX, TooLarge};
pub use cursor::EffectCursor;
pub use disk::{Disk, DiskFile, DiskLock};
pub use disk_refusal::DiskRefusal;
pub use entry::{EntryCommit, LogEntry};
pub use error::{Error, ReserveError};
pub use gather::GatherBuffer;
pub use group::{Commit, Group};
pub use inspect::{Inspected, PartContents, inspect};
pub use journal_space::{JournalSpace, Purpose, Reservation};
pub use lane::{Lane, STAGED_BYTES_MAX, Staging, merge};
pub use read::{between, entries_between};
pub use real_disk::{RealDisk, make_for_owner};
pub use record::record_bytes;
pub use recover::{Checked, Load, Recovery, ReplayProgress, Replayed, check, check_files, check_member, lock_shared};
pub use report::{Jump, Report, TornTail};
pub use run::{Appended, Commits, RecordAddress, Run};
pub use salvage::{Salvaged, create_store, is_member, read_member, salvage};
pub use shared::{Redo, SharedFile, SharedJournal};
pub use snapshot::{
    Chunk, Content, ENTRY_BYTES, Entry, EntryRef, FileUsage, History, HistoryMetadata, IncomingSnapshot, Piece, Pieces,
    Purged, Retention, SharedState, Snapshot, SnapshotWriter, Snapshots, Version,
};
pub use writer::{FinishedSync, Options, PendingSync, Policy, SHARED_BYTES_MAX, Writer};

/// The newest file format version that this crate can read.
pub const FORMAT: u32 = 18;

/// The base format without history.
const FORMAT_PLAIN: u32 = 1;

/// The base format with history, which adds commit timestamps and older versions in snapshots.
const FORMAT_HISTORY: u32 = 2;

/// The base format of a cluster member, which adds terms, votes, and segments that truncate earlier ones.
const FORMAT_REPLICATED: u32 = 3;

/// How far revisions jump after an unclean shutdown. It also bounds how far assigned revisions may run ahead of the
/// disk.
pub const REVISION_JUMP: u64 = 1 << 24;
