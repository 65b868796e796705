//! Derives the size of a budget from `memory.max` and from the resident memory of the process, and estimates what writes reserve.

/// The memory that a client may hold without a charge. It is a part of the cost of a connection.
pub const SMALL_BYTES: usize = 4 << 10;

/// The memory that a client may allocate without asking, while little of the budget is in use and while much is.
pub const TURN_BYTES_MAX: usize = 1 << 20;
pub(super) const TURN_BYTES_BUSY: usize = 64 << 10;

/// The clients share at least this many bytes plus `memory.max` divided by `SHARED_SHARE`.
const SHARED_BYTES_MIN: usize = 8 << 20;
const SHARED_SHARE: usize = 12;

/// A loan of this many bytes plus `memory.max` divided by `LOAN_SHARE` is never refused.
const LOAN_BYTES_MIN: usize = 24 << 20;
const LOAN_SHARE: usize = 64;

/// The resident memory of an empty server.
const PROGRAM_BYTES: usize = 24 << 20;

/// The distance from the bound at which no further large work starts.
const MARGIN_BYTES: usize = 12 << 20;

/// A write whose commit needs more than this runs alone anyway, and could be refused for the full amount although it fits.
const COMMIT_BYTES_MAX: usize = 10 << 20;

/// A short item of a REST body takes this many times its length once it is parsed. The number of items is limited, and so is
/// their total.
const PARSED_FACTOR: usize = 8;
const PARSED_ITEMS_BYTES_MAX: usize = 3 << 20;

/// The operations of `/v1/txn` need up to this much more than the items of other batches, because each has the fields of all
/// kinds of operation and a reply of its own.
const OPERATIONS_BYTES_MAX: usize = 10 << 20;

/// Returns the memory for committing a write of `bytes`, which is copied into records or edits and into the journal.
fn commit_bytes(bytes: usize) -> usize {
    (2 * bytes).min(COMMIT_BYTES_MAX)
}

/// Returns what a Redis write that holds `held_bytes` reserves for committing its `large_bytes` of arguments. The result may
/// delay the write but never refuses it, because only the store knows whether the write fits.
pub fn redis_commit_bytes(large_bytes: usize, held_bytes: usize) -> usize {
    commit_bytes(large_bytes).min(LOAN_BYTES_MIN.saturating_sub(held_bytes))
}

/// Returns the memory for the commands of a REST body with this length, whose values exist in `copies` copies.
pub fn parsed_body_bytes(length: usize, copies: usize) -> usize {
    copies * length + (PARSED_FACTOR * length).min(PARSED_ITEMS_BYTES_MAX)
}

/// Returns the memory for parsing and committing a REST batch with this length.
pub fn batch_bytes(length: usize) -> usize {
    parsed_body_bytes(length, 1) + commit_bytes(length)
}

/// Returns the memory for a body of `/v1/txn`. Much of it is freed before the commit, so a transaction that cannot get this
/// amount runs with [`batch_bytes`].
pub fn transaction_bytes(length: usize) -> usize {
    batch_bytes(length) + (PARSED_FACTOR * length).min(OPERATIONS_BYTES_MAX)
}

/// The state of the process's memory, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sizes {
    /// `memory.max`, or `usize::MAX` if there is no limit.
    pub(crate) memory_max: usize,
    /// The resident memory that the process must not exceed.
    pub(crate) bound: usize,
    /// How much a cache evicts at most to free memory for a request.
    pub(crate) evictable: usize,
    pub(crate) resident: usize,
    /// The memory that the stores use.
    pub(crate) stored: usize,
    /// The memory that the other budgets of the process hold.
    pub(crate) held_elsewhere: usize,
}

impl Sizes {
    pub(crate) const UNLIMITED: Sizes =
        Sizes { memory_max: usize::MAX, bound: usize::MAX, evictable: 0, resident: 0, stored: 0, held_elsewhere: 0 };

    /// Returns the memory that the clients share. They may also use most of the part of `memory.max` that is free.
    pub(super) fn shared_bytes(&self) -> usize {
        self.shared_bytes_min().max(self.memory_max.saturating_sub(self.stored) / 4 * 3)
    }

    /// Returns how much of the shared part input may fill. The rest is left for running those requests.
    pub(super) fn input_bytes_max(&self) -> usize {
        self.shared_bytes() - self.shared_bytes_min() / 2
    }

    fn shared_bytes_min(&self) -> usize {
        SHARED_BYTES_MIN + self.memory_max / SHARED_SHARE
    }

    pub(super) fn assured_loan_bytes(&self) -> usize {
        LOAN_BYTES_MIN + self.memory_max / LOAN_SHARE
    }

    /// Returns these sizes for the borrower. It must leave room for the `running_bytes` of other clients, which may not have been
    /// allocated yet. The waiters release nothing before it has finished, so it may use a part of the margin in their place.
    pub(super) fn for_borrower(self, waiting_bytes: usize, running_bytes: usize) -> Sizes {
        Sizes { bound: (self.bound + waiting_bytes.min(MARGIN_BYTES / 2)).saturating_sub(running_bytes), ..self }
    }

    /// Returns the resident memory beyond a full store and the program. Earlier requests may have left it, such as replaced
    /// values and commits that wait for the journal, and then it is about to be freed.
    pub(super) fn excess_bytes(&self) -> usize {
        self.resident.saturating_sub(self.memory_max.saturating_add(PROGRAM_BYTES))
    }

    /// Returns how much of `memory.max` a cache must keep free, so that the process can allocate `bytes`. The margin covers the
    /// pages that stay resident because they are only partly free.
    pub(super) fn evicted_bytes(&self, bytes: usize) -> usize {
        let free_bytes = self.memory_max.saturating_sub(self.stored);
        (free_bytes + bytes.saturating_sub(self.room()) + MARGIN_BYTES).min(self.evictable)
    }

    /// Returns by how much the process may grow. It is 0 near the bound.
    pub(crate) fn room(&self) -> usize {
        self.bound.saturating_sub(MARGIN_BYTES).saturating_sub(self.resident)
    }
}
