//! One queue of the results of writes to strings, oldest first.
//!
//! When a delta edits a result that is still queued, the edits that undo the delta replace that result. The queue thus holds only
//! the newest value of a key, which it shares with the store, and the memory of older values can be reused at once. A result
//! depends only on later writes, so the oldest write can always be dropped.

use std::collections::{BTreeMap, VecDeque};

use hashbrown::HashTable;
use kvd_tree::allocated_bytes;
use kvd_types::{Key, Revision, delta};
use rapidhash::v3::rapidhash_v3;

use super::WholeString;
use super::volume::Volume;

/// The most deltas that must be undone to rebuild a result.
const UNDONE_MAX: u32 = 64;

/// The memory of a write, apart from its key and its result: its places in a queue and a table that may be half empty, and in
/// the index.
const WRITE_BYTES: usize = 2 * (size_of::<Write>() + size_of::<Editable>()) + size_of::<(WriteId, u64)>();

/// The number of unused places that a queue may keep, apart from one for each write.
const SPARE_WRITES: usize = 16;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WriteId {
    /// The revision of the version that the write changed.
    pub(super) base: Revision,
    pub(super) key: Key<'static>,
    /// Whether the write is a delta without edits.
    pub(super) is_expiry_change: bool,
}

/// When a write was made.
pub(super) struct Stamp {
    /// The revision that the write gets, unless a concurrent commit comes first.
    pub(super) revision: Revision,
    pub(super) time_ms: u64,
    /// The volume of the earlier writes of all queues.
    pub(super) volume: Volume,
}

struct Write {
    id: WriteId,
    stamp: Stamp,
    result: StoredResult,
    /// The most memory that a plain result can keep allocated. It is 0 for a paged string.
    plain_bytes: usize,
}

enum StoredResult {
    Whole(WholeString),
    /// The edits that lead back from the result of the write with the serial number `next`.
    Undo {
        next: u64,
        edits: Vec<u8>,
    },
}

/// A whole result that a later delta can replace. The queue keeps its value allocated, so the address identifies it.
struct Editable {
    address: usize,
    serial: u64,
    /// The number of earlier results that are rebuilt from this one.
    dependents: u32,
}

#[derive(Default)]
pub(super) struct Queue {
    /// The serial numbers of the writes start at `first_serial`.
    writes: VecDeque<Write>,
    first_serial: u64,
    /// The serial numbers of the writes below `indexed_serial`. Lookups extend this index, so that writers need not.
    serials: BTreeMap<WriteId, u64>,
    indexed_serial: u64,
    editable: HashTable<Editable>,
    /// The revision of the newest write whose result has been dropped.
    pub(super) dropped_through: Revision,
    /// The total memory of the plain results, and the part of it that the store's total includes.
    pub(super) plain_bytes: u64,
    pub(super) published_bytes: u64,
    /// The volume of the writes that the store's total does not include yet.
    pub(super) unpublished: Volume,
}

fn hash(address: usize) -> u64 {
    rapidhash_v3(&address.to_ne_bytes())
}

impl Queue {
    fn next_serial(&self) -> u64 {
        self.first_serial + self.writes.len() as u64
    }

    pub(super) fn push(&mut self, id: WriteId, stamp: Stamp, result: WholeString) {
        let plain_bytes = match &result {
            WholeString::Plain(value, _) => WRITE_BYTES + 2 * id.key.len() + allocated_bytes(value.len()),
            WholeString::Paged(_) => 0,
        };
        self.plain_bytes += plain_bytes as u64;
        self.unpublished += match &result {
            WholeString::Plain(..) => Volume::of_plain(plain_bytes),
            WholeString::Paged(pages) => Volume::of_pages(pages),
        };
        self.writes.push_back(Write { id, stamp, result: StoredResult::Whole(result), plain_bytes });
    }

    /// Notes that the next write applies `edits` to the value at `base_address`, and produces the value at `address`.
    pub(super) fn link_next(&mut self, base_address: usize, edits: &[u8], address: usize) {
        let serial = self.next_serial();
        let mut dependents = 0;
        if let Some(base) = self.take_editable(base_address).filter(|base| base.dependents < UNDONE_MAX) {
            self.replace_with_undo(base.serial, edits, serial);
            dependents = base.dependents + 1;
        }

        self.editable
            .insert_unique(hash(address), Editable { address, serial, dependents }, |other| hash(other.address));
    }

    fn take_editable(&mut self, address: usize) -> Option<Editable> {
        let found = self.editable.find_entry(hash(address), |other| other.address == address).ok()?;
        Some(found.remove().0)
    }

    fn replace_with_undo(&mut self, serial: u64, edits: &[u8], next: u64) {
        let write = &mut self.writes[(serial - self.first_serial) as usize];
        let StoredResult::Whole(WholeString::Plain(value, _)) = &write.result else {
            unreachable!("only a whole plain string is editable")
        };
        let edits = delta::inverse(value, edits);

        let plain_bytes = write.plain_bytes - allocated_bytes(value.len()) + allocated_bytes(edits.capacity());
        self.plain_bytes = self.plain_bytes + plain_bytes as u64 - write.plain_bytes as u64;
        write.plain_bytes = plain_bytes;
        write.result = StoredResult::Undo { next, edits };
    }

    /// Returns a string, and the edits that turn it into the result of the newest write with this ID.
    pub(super) fn find(&mut self, id: &WriteId) -> Option<(WholeString, Vec<u8>)> {
        self.extend_index();

        let mut serial = *self.serials.get(id)?;
        let mut steps = Vec::new();
        loop {
            match &self.writes[(serial - self.first_serial) as usize].result {
                StoredResult::Undo { next, edits } => {
                    steps.push(&edits[..]);
                    serial = *next;
                }
                StoredResult::Whole(string) => {
                    steps.reverse();
                    return Some((string.clone(), steps.concat()));
                }
            }
        }
    }

    fn extend_index(&mut self) {
        self.indexed_serial = self.indexed_serial.max(self.first_serial);
        for write in self.writes.range((self.indexed_serial - self.first_serial) as usize..) {
            self.serials.insert(write.id.clone(), self.indexed_serial);
            self.indexed_serial += 1;
        }
    }

    /// Drops the oldest writes for as long as they are outdated.
    pub(super) fn trim(&mut self, is_outdated: impl Fn(&Stamp) -> bool) {
        while self.writes.front().is_some_and(|oldest| is_outdated(&oldest.stamp)) {
            self.drop_oldest();
        }
    }

    /// Drops the older half of the writes. Returns whether there were any.
    pub(super) fn halve(&mut self) -> bool {
        let count = self.writes.len();
        while self.writes.len() > count / 2 {
            self.drop_oldest();
        }
        count > 0
    }

    pub(super) fn release_spare_capacity(&mut self) {
        if self.writes.capacity() > 2 * self.writes.len() + SPARE_WRITES {
            self.writes.shrink_to_fit();
            self.editable.shrink_to_fit(|other| hash(other.address));
        }
    }

    fn drop_oldest(&mut self) {
        let Some(oldest) = self.writes.pop_front() else { return };
        if self.serials.get(&oldest.id) == Some(&self.first_serial) {
            self.serials.remove(&oldest.id);
        }
        if let StoredResult::Whole(WholeString::Plain(value, _)) = &oldest.result
            && !oldest.id.is_expiry_change
            && let Ok(editable) =
                self.editable.find_entry(hash(value.as_ptr().addr()), |other| other.serial == self.first_serial)
        {
            editable.remove();
        }

        self.first_serial += 1;
        self.dropped_through = self.dropped_through.max(oldest.stamp.revision);
        self.plain_bytes -= oldest.plain_bytes as u64;
    }
}
