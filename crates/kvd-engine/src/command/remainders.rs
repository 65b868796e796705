//! Names that sorted lists have found and not shown yet: they stay in the store until the next page asks for them. Owns how much
//! memory they take and how long they stay; without them a page is the same, and costs a walk over all keys.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use kvd_types::{Database, Key, ListSorted, Now, Revision};

use crate::memory::buffers::Buffers;
use crate::sync::{Mutex, lock};
use crate::txn::pinned::Pinned;

/// Memory for the names of all lists together, where the store is small.
const BYTES_MIN: u64 = 64 << 20;

/// Of the store, the part that they may take where that is more: so a list takes a few walks however many keys there are.
const STORE_SHARE: u64 = 16;

/// Of the memory limit, the part that they may take at most.
const LIMIT_SHARE: u64 = 16;

/// What a remainder takes in memory beside its names and texts.
const REMAINDER_OVERHEAD_BYTES: usize = 256;

/// What a name takes in memory beside its bytes.
const NAME_OVERHEAD_BYTES: usize = 64;

/// Which state a list shows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    /// With each page the newest.
    Newest,
    /// That of a view.
    Of { revision: Revision, now: Now },
}

impl State {
    pub(crate) fn of_view(pinned: &Pinned) -> State {
        State::Of { revision: pinned.revision, now: pinned.now }
    }
}

/// A name, and of a folder a key that lies in it.
pub(crate) type Name = (Box<[u8]>, Option<Box<[u8]>>);

/// Names that follow a place, each with the key that it stands for.
pub(crate) struct Names {
    /// Of a folder the key is one that lies in it: as long as that is there, the folder is. An item is its own.
    pub(crate) found: BTreeMap<Box<[u8]>, Option<Box<[u8]>>>,
    /// Bytes of them.
    pub(crate) bytes: usize,
    /// Nothing follows the last of them.
    pub(crate) is_whole: bool,
    /// What the walk might have held.
    pub(crate) room: u64,
    pub(crate) held: Held,
}

impl Names {
    /// Whether none is left, and others follow.
    pub(crate) fn are_used_up(&self) -> bool {
        self.found.is_empty() && !self.is_whole
    }

    /// Whether none is left, and none follows.
    pub(crate) fn are_last(&self) -> bool {
        self.found.is_empty() && self.is_whole
    }

    /// The first name, the key to look for, and whether that only lies in a folder of this name.
    pub(crate) fn first(&self) -> Option<(&[u8], &[u8], bool)> {
        let (name, within) = self.found.first_key_value()?;
        Some((name, within.as_ref().unwrap_or(name), within.is_some()))
    }

    /// The keys that the next names stand for.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.found.iter().map(|(name, within)| &**within.as_ref().unwrap_or(name))
    }

    /// Takes the first name out, as a key of this database.
    pub(crate) fn take_first(&mut self, database: Database) -> Option<Key<'static>> {
        let (name, within) = self.found.pop_first()?;
        self.bytes -= cost(&name, within.as_deref());
        Some(Key::new(name.into_vec()).expect("the begin of a key is one").in_database(database))
    }

    /// Puts names back that were taken out.
    pub(crate) fn put_back(&mut self, taken: Vec<Name>) {
        self.bytes += taken.iter().map(|(name, within)| cost(name, within.as_deref())).sum::<usize>();
        self.found.extend(taken);
    }

    /// Leaves those that come after `place`.
    fn pass(&mut self, place: &[u8]) {
        while let Some(first) = self.found.first_entry().filter(|first| **first.key() <= *place) {
            let (name, within) = first.remove_entry();
            self.bytes -= cost(&name, within.as_deref());
        }
    }

    /// They are of no use any more: what follows is to be found anew.
    pub(crate) fn forget(&mut self) {
        self.found.clear();
        (self.bytes, self.is_whole) = (0, false);
    }

    /// Counts what is left of them, and `beside` what goes with them.
    pub(crate) fn count(&mut self, beside: usize) {
        self.held.set((self.bytes + beside) as u64);
    }

    /// Counts them no more: they are about to be dropped.
    pub(crate) fn uncount(&mut self) {
        self.held.set(0);
    }
}

pub(crate) fn cost(name: &[u8], within: Option<&[u8]>) -> usize {
    name.len() + within.map_or(0, <[u8]>::len) + NAME_OVERHEAD_BYTES
}

/// Memory that names take, counted until it is dropped.
pub(crate) struct Held {
    all: Buffers,
    buffers: Buffers,
    bytes: u64,
}

impl Held {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// It is so much now.
    pub(crate) fn set(&mut self, bytes: u64) {
        for counter in [&self.all, &self.buffers] {
            counter.add(bytes);
            counter.remove(self.bytes);
        }
        self.bytes = bytes;
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// What is left of all lists.
pub(crate) struct Remainders {
    kept: Mutex<Kept>,
    /// Memory that names take, or may take in walks under way.
    bytes: Buffers,
    /// The same among all that surrounds the store.
    buffers: Buffers,
    /// Keys that walks have looked at.
    looked_at: AtomicU64,
}

#[derive(Default)]
struct Kept {
    /// By number: the oldest first.
    lists: BTreeMap<u64, Remainder>,
    next_number: u64,
}

/// What is left of one list.
struct Remainder {
    prefix: Key<'static>,
    delimiter: Option<Box<[u8]>>,
    /// The place that they begin behind.
    after: Box<[u8]>,
    state: State,
    names: Names,
    /// Nobody has asked for them since somebody last looked.
    is_idle: bool,
}

impl Remainder {
    /// Whether this is what `list` goes on with: at its place, or with `may_pass` anywhere behind that.
    fn is_of(&self, list: &ListSorted<'_>, state: State, may_pass: bool) -> bool {
        let fits = |after: &[u8]| *self.after == *after || may_pass && *self.after < *after;
        self.state == state
            && list.after.as_ref().is_some_and(|after| fits(after.as_bytes()))
            && self.prefix == list.prefix
            && self.delimiter.as_deref() == list.delimiter.as_ref().map(|delimiter| delimiter.as_bytes())
    }
}

impl Remainders {
    pub(crate) fn new(buffers: Buffers) -> Remainders {
        let (kept, looked_at) = (Mutex::new(Kept::default()), AtomicU64::new(0));
        Remainders { kept, bytes: Buffers::default(), buffers, looked_at }
    }

    /// The names that a list goes on with, if they are still there. Whoever asks for the same page again finds none, and so is
    /// shown what came meanwhile.
    pub(crate) fn take(&self, list: &ListSorted<'_>, state: State, may_pass: bool) -> Option<Names> {
        let number = list.rest?;
        let mut kept = lock(&self.kept);
        kept.lists.get(&number).filter(|remainder| remainder.is_of(list, state, may_pass))?;
        let mut names = kept.lists.remove(&number)?.names;
        drop(kept);
        names.pass(list.after.as_ref()?.as_bytes());
        Some(names)
    }

    /// Keeps names for the page that comes `after` this place. Returns their number.
    pub(crate) fn keep(&self, list: &ListSorted<'_>, after: &[u8], state: State, mut names: Names) -> u64 {
        let (prefix, after): (_, Box<[u8]>) = (list.prefix.borrow().into_owned(), after.into());
        let delimiter: Option<Box<[u8]>> = list.delimiter.as_ref().map(|delimiter| delimiter.as_bytes().into());
        let texts = prefix.len() + after.len() + delimiter.as_ref().map_or(0, |delimiter| delimiter.len());
        names.count(REMAINDER_OVERHEAD_BYTES + texts);
        let mut kept = lock(&self.kept);
        let number = kept.next_number;
        kept.next_number += 1;
        kept.lists.insert(number, Remainder { prefix, delimiter, after, state, names, is_idle: false });
        number
    }

    /// Memory for the names of a walk, as much of `wanted` as there may be in a store of this size and limit. The oldest lists
    /// give way.
    pub(crate) fn reserve(&self, wanted: u64, used_bytes: u64, limit: u64) -> Held {
        let bytes_max = BYTES_MIN.max(used_bytes / STORE_SHARE).min(limit / LIMIT_SHARE);
        let wanted = wanted.min(bytes_max);
        let mut kept = lock(&self.kept);
        let mut gone = Vec::new();
        while self.bytes.bytes() + wanted > bytes_max {
            let Some((_, mut oldest)) = kept.lists.pop_first() else { break };
            oldest.names.uncount();
            gone.push(oldest);
        }
        let mut held = Held { all: self.bytes.clone(), buffers: self.buffers.clone(), bytes: 0 };
        held.set(wanted.min(bytes_max.saturating_sub(self.bytes.bytes())));
        drop(kept);
        // Freed without the lock.
        drop(gone);
        held
    }

    /// Memory is short: nothing is kept. Returns whether something was.
    pub(crate) fn forget(&self) -> bool {
        let gone = std::mem::take(&mut lock(&self.kept).lists);
        !gone.is_empty()
    }

    pub(crate) fn forget_idle(&self) {
        let mut kept = lock(&self.kept);
        let idle: Vec<_> =
            kept.lists.extract_if(.., |_, remainder| std::mem::replace(&mut remainder.is_idle, true)).collect();
        drop(kept);
        // Freed without the lock.
        drop(idle);
    }

    /// A walk has looked at so many keys more.
    pub(crate) fn count_looks(&self, keys: usize) {
        self.looked_at.fetch_add(keys as u64, Ordering::Relaxed); // a figure that stands for nothing else
    }

    /// Keys that walks have looked at.
    pub(crate) fn looks(&self) -> u64 {
        self.looked_at.load(Ordering::Relaxed) // as above
    }
}
