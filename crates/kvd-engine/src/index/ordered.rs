//! The ordered index: a tree of the keys that occupy slots in one table, and the logs that keep it current.
//!
//! The tree has no revisions. A key is logged as added when it takes a vacant slot, before its commit is visible. It is
//! logged as removed when the slot becomes empty, which happens only when no reader needs any version of the key. With
//! the logs applied, the tree is therefore a superset of the keys at every revision that is pinned.
//!
//! A writer appends under its bucket lock, and a key always uses the same log, so the entries of a key are in order.
//! Writers never touch the tree and never wait for it. If the logs grow too large, logging stops, and the tree is
//! invalid until it is built again.
//!
//! | State | Logging | Tree |
//! |---|---|---|
//! | Absent | Off | None, or an invalid tree that has not been freed yet |
//! | Being built | On | None; the builder owns it |
//! | Ready | On | Some |

use std::sync::{Arc, OnceLock, atomic};

use kvd_failpoints::failpoint;
use kvd_tree::{Edit, Tree};

use super::scan::Reordered;
use super::version::{self, Newest};
use super::word::Word;
use super::{Hashed, Horizon, Index, root};
use crate::memory::reclaim::Guard;
use crate::sync::{AtomicBool, Mutex, Ordering, Padded, lock};

/// The number of logs. Writers of different keys rarely use the same log at the same time.
const LOGS: usize = if cfg!(any(kvd_loom, kvd_shuttle)) { 2 } else { 64 };

/// The size of the logs up to which a thread that serves connections applies them itself.
const BRIEF_LOG_BYTES: u64 = 32 << 10;

/// A sequence of added and removed keys. Each entry is a `u32` of twice the key's length, plus one for an addition,
/// followed by the key.
#[derive(Default)]
pub(crate) struct KeyLog(Vec<u8>);

impl KeyLog {
    fn push(&mut self, key: &[u8], is_added: bool) {
        self.0.extend_from_slice(&((key.len() as u32) << 1 | u32::from(is_added)).to_ne_bytes());
        self.0.extend_from_slice(key);
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.0.capacity() as u64
    }

    fn edits(&self) -> impl Iterator<Item = Edit<'_>> {
        let mut unread = &self.0[..];
        std::iter::from_fn(move || {
            let (header, rest) = unread.split_first_chunk()?;
            let header = u32::from_ne_bytes(*header);
            let (key, rest) = rest.split_at(header as usize >> 1);
            unread = rest;
            Some((key, (header & 1 == 1).then_some(&[][..])))
        })
    }
}

/// The ordered index of one table. Its counters are standard atomics even in model checker builds, because they
/// synchronize no other data.
#[derive(Default)]
pub(crate) struct OrderedIndex {
    /// Whether writers log their keys. Only the builder turns logging on, and any thread may turn it off.
    is_logging: AtomicBool,
    /// The logs, which are allocated by the first build.
    logs: OnceLock<Box<[Padded<Mutex<KeyLog>>]>>,
    /// The finished tree. The lock is held while logs are applied, so that they are applied in order.
    tree: Mutex<Option<Tree>>,
    is_built: atomic::AtomicBool,
    tree_bytes: atomic::AtomicU64,
    log_bytes: atomic::AtomicU64,
    log_bytes_max: atomic::AtomicU64,
    longest_key: atomic::AtomicUsize,
    /// One more than the store's time of the last listing, or 0 if no listing has asked for the index.
    wanted_at_ms: atomic::AtomicU64,
}

impl OrderedIndex {
    /// Logs that a key has taken a slot or left it. The key's bucket must be locked.
    #[inline]
    pub(super) fn log(&self, key: Hashed<'_>, is_added: bool) {
        if self.is_logging() {
            self.append(key, is_added);
        }
    }

    #[cold]
    fn append(&self, key: Hashed<'_>, is_added: bool) {
        let mut log = lock(&self.logs()[key.fast() as usize % LOGS]);
        let before = log.bytes();
        log.push(key.key(), is_added);

        // Count only reallocations, because all writers share the counter.
        let grown = log.bytes() - before;
        if grown > 0 {
            // Relaxed: the counters synchronize no other data.
            let bytes = self.log_bytes.fetch_add(grown, Ordering::Relaxed) + grown;
            let bytes_max = self.log_bytes_max.load(Ordering::Relaxed); // Relaxed: published by `is_logging`
            if bytes > bytes_max {
                self.invalidate();
            }
        }
    }

    fn logs(&self) -> &[Padded<Mutex<KeyLog>>] {
        self.logs.get().map_or(&[], |logs| logs)
    }

    #[inline]
    pub(crate) fn is_logging(&self) -> bool {
        self.is_logging.load(Ordering::Acquire) // Acquire: pairs with the atomic store in `begin_build`
    }

    /// Returns whether there is a tree, which may be invalid.
    pub(crate) fn is_built(&self) -> bool {
        self.is_built.load(Ordering::Relaxed) // Relaxed: readers check again under the tree's lock
    }

    /// Returns the size of the tree and the logs. An invalid index does not count, because it is about to be freed.
    #[inline]
    pub(crate) fn bytes(&self) -> u64 {
        // Relaxed: the counter synchronizes no other data.
        if self.is_logging() { self.tree_bytes.load(Ordering::Relaxed) + self.log_bytes() } else { 0 }
    }

    /// Returns the size of the logs that have not been applied yet.
    pub(crate) fn log_bytes(&self) -> u64 {
        self.log_bytes.load(Ordering::Relaxed) // Relaxed: the counter synchronizes no other data
    }

    /// Returns the length of the longest key that the index has ever held.
    pub(crate) fn longest_key(&self) -> usize {
        self.longest_key.load(Ordering::Relaxed) // Relaxed: the value synchronizes no other data
    }

    /// Records that a listing could use the index at the store's time `now_ms`.
    pub(crate) fn want(&self, now_ms: u64) {
        self.wanted_at_ms.store(now_ms + 1, Ordering::Relaxed); // Relaxed: the value synchronizes no other data
    }

    /// Returns the store's time of the last listing since the index was dropped.
    pub(crate) fn wanted_at_ms(&self) -> Option<u64> {
        self.wanted_at_ms.load(Ordering::Relaxed).checked_sub(1) // Relaxed: the value synchronizes no other data
    }

    /// Returns the tree with all logged keys, or `None` if the index is not ready. The caller must pin its revision first.
    ///
    /// Unless `may_wait` is set, also returns `None` instead of waiting for another thread or applying long logs.
    pub(crate) fn current(&self, may_wait: bool) -> Option<Tree> {
        if !self.is_built() || !may_wait && self.log_bytes() > BRIEF_LOG_BYTES {
            return None;
        }

        let mut tree = if may_wait { lock(&self.tree) } else { self.tree.try_lock().ok()? };
        let tree = tree.as_mut()?;
        if !failpoint!(KeyLogsNotApplied) {
            self.apply_logs(tree, 0);
        }

        // A commit that skipped the log had seen the flag turned off. If the caller can see that commit, it sees the
        // flag too.
        (self.is_logging() || failpoint!(InvalidTreeUsed)).then(|| tree.clone())
    }

    /// Applies the logs to `tree`, and records its size plus `extra_bytes`.
    pub(crate) fn apply_logs(&self, tree: &mut Tree, extra_bytes: u64) {
        self.apply(tree, &self.take_logs());
        self.tree_bytes.store(tree.bytes() as u64 + extra_bytes, Ordering::Relaxed); // Relaxed: only a size
    }

    /// Applies the last entry of each key to `tree`.
    pub(crate) fn apply(&self, tree: &mut Tree, logs: &[KeyLog]) {
        let mut edits: Vec<Edit<'_>> = logs.iter().flat_map(KeyLog::edits).collect();
        // The sort is stable, so after the reversal the newest entry of each key comes first.
        edits.reverse();
        edits.sort_by_key(|(key, _)| *key);
        edits.dedup_by_key(|(key, _)| *key);

        if let Some(longest) = edits.iter().map(|(key, _)| key.len()).max() {
            self.longest_key.fetch_max(longest, Ordering::Relaxed); // Relaxed: the value synchronizes no other data
        }
        tree.apply(&edits);
    }

    fn take_logs(&self) -> Vec<KeyLog> {
        let taken = self.logs().iter().map(|log| std::mem::take(&mut *lock(log)));
        let logs: Vec<KeyLog> = taken.filter(|log| log.bytes() > 0).collect();
        self.log_bytes.fetch_sub(logs.iter().map(KeyLog::bytes).sum(), Ordering::Relaxed); // Relaxed: only a size
        logs
    }

    /// Turns logging on. The builder must then lock each bucket and read its keys. A writer of that bucket either has
    /// finished by then, or sees that logging is on.
    pub(crate) fn begin_build(&self, log_bytes_max: u64) {
        self.free();
        self.logs.get_or_init(|| (0..LOGS).map(|_| Padded(Mutex::new(KeyLog::default()))).collect());
        self.log_bytes_max.store(log_bytes_max, Ordering::Relaxed); // Relaxed: published by the next store
        self.is_logging.store(true, Ordering::Release); // Release: pairs with the load in `is_logging`
        // A slow writer may have appended to the logs of an earlier build, and later changes of its key were not logged.
        // Empty the logs only now, when every later change is certain to be logged.
        drop(self.take_logs());
    }

    /// Publishes the tree that the builder has made.
    pub(crate) fn end_build(&self, mut tree: Tree) {
        self.apply_logs(&mut tree, 0);
        *lock(&self.tree) = Some(tree);
        self.is_built.store(true, Ordering::Relaxed); // Relaxed: readers check again under the tree's lock
    }

    /// Turns logging off, and cancels the request for the index. A build in progress ends at its next step.
    pub(crate) fn invalidate(&self) {
        self.is_logging.store(false, Ordering::Release); // Release: pairs with the load in `is_logging`
        self.wanted_at_ms.store(0, Ordering::Relaxed); // Relaxed: the value synchronizes no other data
    }

    /// Frees the tree and the logs of an invalid index. Only the thread that builds indexes may call this.
    pub(crate) fn free(&self) {
        self.is_built.store(false, Ordering::Relaxed); // Relaxed: readers check again under the tree's lock
        let tree = lock(&self.tree).take();
        self.tree_bytes.store(0, Ordering::Relaxed); // Relaxed: only a size
        drop((tree, self.take_logs()));
    }
}

impl Index {
    /// Returns the ordered index of the table that is visible at `horizon`.
    pub(crate) fn ordered<'g>(&self, horizon: impl Horizon, guard: &'g Guard<'_>) -> &'g Arc<OrderedIndex> {
        &root::resolve(&self.root, horizon, guard).ordered
    }

    /// Appends the keys of all occupied slots in the bucket of `from`, including deleted keys whose versions are still
    /// kept. Returns their number and the hash at which to continue.
    ///
    /// Fails if the table is being rehashed, or if it is not the one that `ordered` belongs to.
    pub(crate) fn scan_slots(
        &self,
        ordered: &Arc<OrderedIndex>,
        (from, is_keyed): (u64, bool),
        found: &mut KeyLog,
        guard: &Guard<'_>,
    ) -> Result<(u64, Option<u64>), Reordered> {
        let root = self.root_to_scan(Newest, guard);
        if root.is_keyed != is_keyed || !Arc::ptr_eq(&root.ordered, ordered) {
            return Err(Reordered);
        }

        let (segment, bucket) = root.table.locate(from, guard).ok_or(Reordered)?;
        if !cfg!(any(kvd_loom, kvd_shuttle)) {
            bucket.for_each_word(guard, Word::prefetch);
        }
        let (segment, bucket, _locked) = if failpoint!(BuildSkipsBucketLock) {
            (segment, bucket, None)
        } else {
            let (segment, locked) = root.table.lock(from, guard).ok_or(Reordered)?;
            (segment, locked.bucket, Some(locked))
        };

        let mut count = 0;
        bucket.for_each_word(guard, |word| {
            if let Some(record) = version::any_record(word, guard) {
                found.push(record.key(), true);
                count += 1;
            }
        });
        Ok((count, segment.next_hash(segment.index_of(from), guard)))
    }
}
