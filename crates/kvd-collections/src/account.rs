//! Counts the memory of a store's collections, and frees large ones in steps.
//!
//! Each version refers to its account, and each write changes both that reference count and the size. The account therefore has a
//! shard of both for each thread, so that writers of different collections write no common cache line.

use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use kvd_tree::{Disposal, Tree, measure};

/// The number of nodes that dropping a version or cutting a range frees at once.
pub(crate) const NODES_PER_DROP: usize = 64;

/// The number of nodes that [`MemoryAccount::free_some`] frees.
const NODES_PER_STEP: usize = 2_048;

/// The number of shards. If there are more threads, some of them share a shard.
const SHARDS: usize = 16;

/// Counts the memory of one store's collections, and holds the nodes that are waiting to be freed.
#[derive(Clone)]
pub struct MemoryAccount(Arc<[Shard; SHARDS]>);

/// A version's reference to its account.
#[derive(Clone)]
pub(crate) struct Shard(Arc<ShardInner>);

/// The alignment keeps the reference count out of the cache line of the field, which other threads read.
#[repr(align(128))]
struct ShardInner {
    shared: Arc<Shared>,
}

/// The counters synchronize no other data, so all accesses are relaxed.
#[derive(Default)]
struct Shared {
    /// Each shard's part of the size. A part can be negative, because any version can free the nodes of another.
    allocated_bytes: [Counter; SHARDS],
    shards: OnceLock<[Weak<ShardInner>; SHARDS]>,
    /// The sum of the estimates in `waiting`.
    waiting_bytes: AtomicU64,
    /// Subtrees that no version uses, each with an estimate of the bytes that it will free. Nodes do not refer to the account,
    /// so the last reference to the account frees them.
    waiting: Mutex<Vec<(Tree, u64)>>,
}

#[derive(Default)]
#[repr(align(128))]
struct Counter(AtomicI64);

/// Returns the index of this thread's shard.
#[inline]
fn thread_index() -> usize {
    static THREADS: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static INDEX: usize = THREADS.fetch_add(1, Ordering::Relaxed) % SHARDS; // Relaxed: only a count
    }
    INDEX.with(|index| *index)
}

impl Default for MemoryAccount {
    fn default() -> MemoryAccount {
        let shared = Arc::<Shared>::default();
        let shards = std::array::from_fn(|_| Shard(Arc::new(ShardInner { shared: Arc::clone(&shared) })));
        shared.shards.get_or_init(|| shards.each_ref().map(|shard| Arc::downgrade(&shard.0)));
        MemoryAccount(Arc::new(shards))
    }
}

impl MemoryAccount {
    /// Returns the size of all allocated nodes, including those of old versions and those that are waiting to be freed. The
    /// nodes of a draft count once it is finished. The shards are read one by one, so concurrent changes can be counted in part.
    #[inline]
    pub fn allocated_bytes(&self) -> u64 {
        let parts = self.shared().allocated_bytes.iter().map(|part| part.0.load(Ordering::Relaxed)); // Relaxed: only a size
        parts.sum::<i64>().max(0).cast_unsigned()
    }

    /// Estimates the part of [`allocated_bytes`](MemoryAccount::allocated_bytes) that is waiting to be freed. It is not 0 while
    /// any nodes are in the queue.
    #[inline]
    pub fn waiting_bytes(&self) -> u64 {
        // Relaxed: only a size.
        match self.shared().waiting_bytes.load(Ordering::Relaxed) {
            0 => 0,
            estimate => estimate.min(self.allocated_bytes()),
        }
    }

    /// Frees up to about a millisecond's worth of waiting nodes. Returns whether more are waiting.
    pub fn free_some(&self) -> bool {
        let shared = self.shared();
        let mut disposal = Disposal::new(NODES_PER_STEP);
        let ((), change) = measure(|| {
            while !disposal.is_exhausted() {
                let Some((mut tree, estimate)) = shared.waiting().pop() else { break };
                shared.waiting_bytes.fetch_sub(estimate, Ordering::Relaxed); // Relaxed: only a size
                disposal.release(&mut tree);
            }
        });

        self.shard().add(change);
        self.shard().defer(disposal.into_remaining());
        !shared.waiting().is_empty()
    }

    /// Returns this thread's shard.
    #[inline]
    pub(crate) fn shard(&self) -> &Shard {
        &self.0[thread_index()]
    }

    #[inline]
    fn shared(&self) -> &Shared {
        &self.0[0].0.shared
    }
}

impl Shard {
    /// Returns this thread's shard of the same account, or this shard if the account's owner has dropped the others.
    #[inline]
    pub(crate) fn of_this_thread(&self) -> Shard {
        let own = self.0.shared.shards.get().and_then(|shards| shards[thread_index()].upgrade());
        own.map_or_else(|| self.clone(), Shard)
    }

    /// Adds to this thread's part of the size, whichever thread the shard belongs to.
    #[inline]
    pub(crate) fn add(&self, bytes: isize) {
        if bytes != 0 {
            let part = &self.0.shared.allocated_bytes[thread_index()];
            part.0.fetch_add(bytes as i64, Ordering::Relaxed); // Relaxed: only a size
        }
    }

    /// Queues subtrees for [`MemoryAccount::free_some`]. Their nodes must have been counted.
    #[inline]
    pub(crate) fn defer(&self, trees: Vec<Tree>) {
        let shared = &self.0.shared;
        for tree in trees {
            let estimate = tree.unshared_bytes_estimate().max(1) as u64;
            shared.waiting_bytes.fetch_add(estimate, Ordering::Relaxed); // Relaxed: only a size
            shared.waiting().push((tree, estimate));
        }
    }
}

impl Shared {
    fn waiting(&self) -> MutexGuard<'_, Vec<(Tree, u64)>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;
    use crate::{Collection, Draft, Kind};

    fn with_member(base: &Collection, number: usize) -> Collection {
        let mut draft = Draft::taking(base.clone(), &MemoryAccount::default());
        draft.put(number.to_string().as_bytes(), b"value");
        draft.finish().0
    }

    #[test]
    fn size_is_exact_when_threads_edit_and_drop_each_others_versions() {
        let account = MemoryAccount::default();
        let mut hash = Draft::new(Kind::Hash, &account).finish().0;
        for round in 0..2 * SHARDS {
            let members = round * 100..(round + 1) * 100;
            hash = thread::spawn(move || members.fold(hash, |hash, number| with_member(&hash, number))).join().unwrap();
            while account.free_some() {}
            assert_eq!(account.allocated_bytes(), hash.node_bytes() as u64);
        }

        drop(hash);
        while account.free_some() {}
        assert_eq!(account.allocated_bytes(), 0);
    }

    #[test]
    fn version_can_be_edited_after_its_account_is_dropped() {
        let hash = Draft::new(Kind::Hash, &MemoryAccount::default()).finish().0;
        assert_eq!(thread::spawn(move || with_member(&hash, 1).len()).join().unwrap(), 1);
    }
}
