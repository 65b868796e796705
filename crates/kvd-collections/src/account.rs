//! Counts the memory of a store's collections, and frees large ones in steps.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kvd_tree::{Disposal, Tree, measure};

/// The number of nodes that dropping a version or cutting a range frees at once.
pub(crate) const NODES_PER_DROP: usize = 64;

/// The number of nodes that [`MemoryAccount::free_some`] frees.
const NODES_PER_STEP: usize = 2_048;

/// Counts the memory of one store's collections, and holds the nodes that are waiting to be freed.
#[derive(Clone, Default)]
pub struct MemoryAccount(Arc<Shared>);

/// The counters synchronize no other data, so all accesses are relaxed.
#[derive(Default)]
struct Shared {
    allocated_bytes: AtomicI64,
    /// The sum of the estimates in `waiting`.
    waiting_bytes: AtomicU64,
    /// Subtrees that no version uses, each with an estimate of the bytes that it will free. Nodes do not refer to the account,
    /// so the last reference to the account frees them.
    waiting: Mutex<Vec<(Tree, u64)>>,
}

impl MemoryAccount {
    /// Returns the size of all allocated nodes, including those of old versions and those that are waiting to be freed. The
    /// nodes of a draft count once it is finished.
    #[inline]
    pub fn allocated_bytes(&self) -> u64 {
        self.0.allocated_bytes.load(Ordering::Relaxed).cast_unsigned() // Relaxed: only a size
    }

    /// Estimates the part of [`allocated_bytes`](MemoryAccount::allocated_bytes) that is waiting to be freed. It is not 0 while
    /// any nodes are in the queue.
    #[inline]
    pub fn waiting_bytes(&self) -> u64 {
        self.0.waiting_bytes.load(Ordering::Relaxed).min(self.allocated_bytes()) // Relaxed: only a size
    }

    /// Frees up to about a millisecond's worth of waiting nodes. Returns whether more are waiting.
    pub fn free_some(&self) -> bool {
        let mut disposal = Disposal::new(NODES_PER_STEP);
        let ((), change) = measure(|| {
            while !disposal.is_exhausted() {
                let Some((mut tree, estimate)) = self.waiting().pop() else { break };
                self.0.waiting_bytes.fetch_sub(estimate, Ordering::Relaxed); // Relaxed: only a size
                disposal.release(&mut tree);
            }
        });
        self.add(change);
        self.defer(disposal.into_remaining());
        !self.waiting().is_empty()
    }

    #[inline]
    pub(crate) fn add(&self, bytes: isize) {
        if bytes != 0 {
            self.0.allocated_bytes.fetch_add(bytes as i64, Ordering::Relaxed); // Relaxed: only a size
        }
    }

    /// Queues subtrees for [`free_some`](MemoryAccount::free_some). Their nodes must have been counted.
    #[inline]
    pub(crate) fn defer(&self, trees: Vec<Tree>) {
        for tree in trees {
            let estimate = tree.unshared_bytes_estimate().max(1) as u64;
            self.0.waiting_bytes.fetch_add(estimate, Ordering::Relaxed); // Relaxed: only a size
            self.waiting().push((tree, estimate));
        }
    }

    fn waiting(&self) -> MutexGuard<'_, Vec<(Tree, u64)>> {
        self.0.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
