//! The keys of a running operation: their values before it, and the changes that it has made so far.

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use kvd_collections::{Collection, Contents, Draft, Kind, MemoryAccount};
use smallvec::SmallVec;

use super::OperationKey;
use crate::{Deferral, Entry, Error, Ttl, ValueRef, scratch};

/// The number of bytes whose reading costs as much as visiting a member.
const BYTES_PER_MEMBER: usize = 256;

/// The number of keys up to which comparing all of them finds repeated keys faster than a map does.
const COMPARED_KEYS_MAX: usize = 8;

/// Reads a key that the operation does not name, in the database of its first key.
pub type Lookup<'e> = dyn FnMut(&[u8]) -> Result<Option<Entry>, Error> + 'e;

/// Remembers the cardinality of the version of a key that an operation reads.
pub trait CountMemo {
    /// Returns the remembered count, or else calls `count` and remembers its result.
    fn get_or_count(&mut self, count: &dyn Fn() -> Result<i64, Error>) -> Result<i64, Error>;
}

/// The inputs of an operation other than its keys and arguments.
#[derive(Clone, Copy)]
pub struct Environment<'e> {
    /// The current Unix time in milliseconds.
    pub now_ms: u64,
    /// The seed for random choices.
    pub seed: u64,
    /// The number of members that the operation may visit. It is small on a thread that serves other clients.
    pub budget: usize,
    pub account: &'e MemoryAccount,
}

/// The change that an operation made to one key.
pub enum Outcome {
    /// The key's collection was edited. The key keeps its expiry.
    Edited {
        collection: Collection,
        edits: Vec<u8>,
    },
    /// The key has a new collection, which the edits build from nothing. The TTL replaces any earlier expiry.
    Created {
        collection: Collection,
        edits: Vec<u8>,
        ttl: Ttl,
    },
    /// The key has a new string, and keeps its expiry. If there is a range, the string has changed only within it.
    String(Bytes, Option<Range<usize>>),
    /// The key has a new string and a new TTL, as after SET.
    Overwritten(Bytes, Ttl),
    /// A part of the key's string has changed, starting at this offset.
    Range(usize, Bytes),
    Deleted,
}

enum Change<'v> {
    None,
    Edited(Draft<'v>),
    Created(Draft<'v>),
    String(Bytes, Option<Range<usize>>),
    /// A change after which the operation does not use the key again.
    Final(Box<Outcome>),
}

struct Slot<'v> {
    /// The position of the first occurrence of this key in the operation. Only that slot is used.
    first: usize,
    value: Option<ValueRef<'v>>,
    change: Change<'v>,
}

/// The keys of a running operation. Each method takes the position of a key in [`Operation::keys`](super::Operation::keys).
pub struct Operands<'v> {
    /// Most operations have one key, which needs no allocation.
    slots: SmallVec<Slot<'v>, 1>,
    now_ms: u64,
    account: &'v MemoryAccount,
    budget: Cell<usize>,
    random: Cell<u64>,
    lookup: Option<&'v mut Lookup<'v>>,
    memo: Option<&'v mut dyn CountMemo>,
}

impl<'v> Operands<'v> {
    /// Prepares the keys of an operation. `value_of` returns the unexpired value of the key at a position.
    #[inline]
    pub fn new(
        keys: &[OperationKey<'_>],
        mut value_of: impl FnMut(usize) -> Option<ValueRef<'v>>,
        Environment { now_ms, seed, budget, account }: Environment<'v>,
    ) -> Operands<'v> {
        let slots = match keys {
            [_] => SmallVec::from([Slot { first: 0, value: value_of(0), change: Change::None }]),
            _ => slots_of(keys, value_of),
        };
        Operands {
            slots,
            now_ms,
            account,
            budget: Cell::new(budget),
            random: Cell::new(seed),
            lookup: None,
            memo: None,
        }
    }

    /// Allows the operation to read keys that it does not name.
    #[must_use]
    pub fn with_lookup(self, lookup: &'v mut Lookup<'v>) -> Operands<'v> {
        Operands { lookup: Some(lookup), ..self }
    }

    /// Lets the operation remember the cardinality of its only key.
    #[inline]
    pub fn set_memo(&mut self, memo: &'v mut dyn CountMemo) {
        self.memo = Some(memo);
    }

    /// Returns the cardinality of the only key, which `count` computes unless an earlier read of this version has done so.
    pub fn remembered(&mut self, count: &dyn Fn() -> Result<i64, Error>) -> Result<i64, Error> {
        self.memo.as_mut().map_or_else(count, |memo| memo.get_or_count(count))
    }

    /// Replaces the collection of the only key with a later version. Nodes that no other version shares are edited in place.
    #[doc(hidden)]
    pub fn lend(&mut self, collection: Collection) {
        self.slots[0].change = Change::Edited(Draft::taking(collection, self.account));
    }

    /// Returns the collection that was passed to [`lend`](Self::lend), unless the operation has changed the key.
    #[doc(hidden)]
    pub fn take_back(&mut self) -> Option<Collection> {
        let change = &mut self.slots[0].change;
        match std::mem::replace(change, Change::None) {
            Change::Edited(draft) if draft.edits().is_empty() => Some(draft.finish().0),
            other => {
                *change = other;
                None
            }
        }
    }

    /// Returns the size of the edits that have been made to a key's collection so far.
    pub fn edits_len(&self, at: usize) -> usize {
        match &self.slot(at).change {
            Change::Edited(draft) | Change::Created(draft) => draft.edits().len(),
            _ => 0,
        }
    }

    /// Returns the number of keys, including repeated ones.
    pub fn count(&self) -> usize {
        self.slots.len()
    }

    /// Returns whether two positions have the same key.
    pub fn are_same(&self, left: usize, right: usize) -> bool {
        self.slots[left].first == self.slots[right].first
    }

    /// Returns the Unix time in milliseconds. It does not change while the operation runs.
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Returns a random number below `bound`, from a SplitMix64 generator (Steele, Lea and Flood 2014).
    pub fn random_below(&self, bound: usize) -> usize {
        self.random.set(self.random.get().wrapping_add(0x9e37_79b9_7f4a_7c15));
        let mix = |bits: u64, shift: u32, factor: u64| (bits ^ bits >> shift).wrapping_mul(factor);
        let bits = mix(mix(mix(self.random.get(), 30, 0xbf58_476d_1ce4_e5b9), 27, 0x94d0_49bb_1331_11eb), 31, 1);
        ((u128::from(bits) * bound as u128) >> 64) as usize
    }

    /// Accounts for visiting `members` members. An operation calls it before any work that can exceed the size of its request.
    ///
    /// # Errors
    /// [`Error::Deferred`] if the operation must run again on a thread of its own, or with more memory.
    #[inline]
    pub fn charge(&self, members: usize) -> Result<(), Error> {
        match self.budget.get() {
            usize::MAX => scratch::reserve(0)?,
            budget if budget < members => return Err(Error::Deferred(Deferral::Work)),
            budget => self.budget.set(budget - members),
        }
        Ok(())
    }

    /// Returns whether the operation runs on a thread that serves other clients.
    pub(super) fn is_brief(&self) -> bool {
        self.budget.get() != usize::MAX
    }

    /// Discards all changes, and makes the keys of any type other than `kind` appear missing.
    pub(super) fn reset_to_kind(&mut self, kind: Kind) {
        for slot in &mut self.slots {
            slot.change = Change::None;
            slot.value.take_if(|value| !matches!(value, ValueRef::Collection(collection) if collection.kind() == kind));
        }
    }

    fn slot(&self, at: usize) -> &Slot<'v> {
        &self.slots[self.slots[at].first]
    }

    /// Returns the key's collection of any kind, or `None` if the key is missing. Fails if the key has a plain string.
    pub fn any_collection(&self, at: usize) -> Result<Option<&Contents>, Error> {
        let slot = self.slot(at);
        let contents: &Contents = match (&slot.change, slot.value) {
            (Change::Edited(draft) | Change::Created(draft), _) => draft,
            (Change::None, Some(ValueRef::Collection(collection))) => collection.contents(),
            (Change::None, None) => return Ok(None),
            (Change::String(..) | Change::Final(_), _) | (Change::None, Some(ValueRef::String(_))) => {
                return Err(Error::WrongType);
            }
        };
        Ok(exists(contents, self.now_ms).then_some(contents))
    }

    /// Returns the key's collection, or `None` if the key is missing. Fails if the key has another type.
    #[inline]
    pub fn get(&self, at: usize, kind: Kind) -> Result<Option<&Contents>, Error> {
        match self.any_collection(at)? {
            Some(contents) if contents.kind() != kind => Err(Error::WrongType),
            contents => Ok(contents),
        }
    }

    /// Returns the key's collection for editing, or an empty one if the key is missing. Fails if the key has another type.
    ///
    /// The key does not change unless the draft records an edit. A draft that ends up empty deletes the key, except for a
    /// stream.
    pub fn edit(&mut self, at: usize, kind: Kind) -> Result<&mut Draft<'v>, Error> {
        if self.get(at, kind)?.is_none() && matches!(self.slot(at).change, Change::None) {
            let first = self.slots[at].first;
            // A hash whose fields have all expired counts as missing, and stays untouched if the draft records nothing.
            self.slots[first].value = None;
            return Ok(self.replace(at, kind));
        }

        let first = self.slots[at].first;
        let slot = &mut self.slots[first];
        if let (Change::None, Some(ValueRef::Collection(base))) = (&slot.change, slot.value) {
            slot.change = Change::Edited(Draft::after(base, self.account));
        }

        match &mut slot.change {
            Change::Edited(draft) | Change::Created(draft) if draft.kind() == kind => Ok(draft),
            _ => Err(Error::WrongType),
        }
    }

    /// Replaces the key's value of any type with an empty collection, and returns it for editing.
    pub fn replace(&mut self, at: usize, kind: Kind) -> &mut Draft<'v> {
        let first = self.slots[at].first;
        let change = &mut self.slots[first].change;
        *change = Change::Created(Draft::new(kind, self.account));
        let Change::Created(draft) = change else { unreachable!("the draft was just stored") };
        draft
    }

    /// Replaces the key's string. `changed` is the only range in which it differs from the stored string, if that is known.
    pub fn set_string(&mut self, at: usize, value: Bytes, changed: Option<Range<usize>>) {
        let first = self.slots[at].first;
        self.slots[first].change = Change::String(value, changed);
    }

    /// Returns the key's string as it was before the operation, or `None` if the key is missing. Fails if it has another type.
    pub fn stored_string(&self, at: usize) -> Result<Option<ValueRef<'v>>, Error> {
        match self.slot(at).value {
            Some(value) if value.string_len().is_none() => Err(Error::WrongType),
            value => Ok(value),
        }
    }

    /// Returns the bytes of [`stored_string`](Self::stored_string), and accounts for reading all of them.
    pub fn whole_string(&self, at: usize) -> Result<Option<Cow<'v, [u8]>>, Error> {
        let string = self.stored_string(at)?;
        let len = string.and_then(ValueRef::string_len).unwrap_or(0);
        self.charge(len / BYTES_PER_MEMBER)?;
        if let Some(ValueRef::Collection(_)) = string {
            scratch::reserve(len)?;
        }
        Ok(string.and_then(ValueRef::string))
    }

    /// Replaces the key's value of any type, as SET does. The operation cannot use the key afterwards.
    pub fn overwrite(&mut self, at: usize, value: Bytes, ttl: Ttl) {
        self.finish_key(at, Outcome::Overwritten(value, ttl));
    }

    /// Starts a collection that belongs to no key yet, for [`overwrite_collection`](Self::overwrite_collection).
    pub fn new_draft(&self, kind: Kind) -> Draft<'static> {
        Draft::new(kind, self.account)
    }

    /// Works like [`overwrite`](Self::overwrite), with a collection. A draft that does not count as a value deletes the key.
    pub fn overwrite_collection(&mut self, at: usize, draft: Draft<'_>, ttl: Ttl) {
        if exists(&draft, self.now_ms) {
            let (collection, edits) = draft.finish();
            self.finish_key(at, Outcome::Created { collection, edits, ttl });
        } else {
            self.replace(at, Kind::List);
        }
    }

    /// Overwrites a part of the key's string, as SETRANGE does. The write must change the string.
    pub fn write_range(&mut self, at: usize, offset: usize, bytes: Bytes) {
        self.finish_key(at, Outcome::Range(offset, bytes));
    }

    /// Deletes the key if it exists.
    pub fn delete(&mut self, at: usize) {
        if self.slot(at).value.is_some() {
            self.finish_key(at, Outcome::Deleted);
        }
    }

    fn finish_key(&mut self, at: usize, outcome: Outcome) {
        let first = self.slots[at].first;
        self.slots[first].change = Change::Final(Box::new(outcome));
    }

    /// Reads a key that the operation does not name, as it was before the operation.
    ///
    /// # Errors
    /// [`Deferral::UndeclaredKey`] if the operation must run again as an optimistic transaction, which can read any key.
    pub fn look_up(&mut self, key: &[u8]) -> Result<Option<Entry>, Error> {
        self.lookup.as_mut().ok_or(Error::Deferred(Deferral::UndeclaredKey))?(key)
    }

    /// Returns the changed keys, each with its first position.
    #[inline]
    pub fn finish(self) -> impl Iterator<Item = (usize, Outcome)> + use<'v> {
        let now_ms = self.now_ms;
        self.slots.into_iter().filter_map(move |slot| {
            let outcome = match slot.change {
                Change::None => return None,
                Change::String(bytes, changed) => Outcome::String(bytes, changed),
                Change::Final(outcome) => *outcome,
                Change::Edited(draft) if draft.edits().is_empty() => return None,
                Change::Edited(draft) | Change::Created(draft) if !exists(&draft, now_ms) => {
                    slot.value.map(|_| Outcome::Deleted)?
                }
                Change::Created(draft) if draft.edits().is_empty() => slot.value.map(|_| Outcome::Deleted)?,
                Change::Edited(draft) => {
                    let (collection, edits) = draft.finish();
                    Outcome::Edited { collection, edits }
                }
                Change::Created(draft) => {
                    let (collection, edits) = draft.finish();
                    Outcome::Created { collection, edits, ttl: Ttl::Default }
                }
            };
            Some((slot.first, outcome))
        })
    }
}

/// Returns a slot for each key. A repeated key refers to its first slot.
fn slots_of<'v>(
    keys: &[OperationKey<'_>],
    mut value_of: impl FnMut(usize) -> Option<ValueRef<'v>>,
) -> SmallVec<Slot<'v>, 1> {
    let mut firsts = BTreeMap::new();
    let slot = |at: usize| {
        let first = if keys.len() <= COMPARED_KEYS_MAX {
            keys[..at].iter().position(|earlier| earlier.key == keys[at].key).unwrap_or(at)
        } else {
            *firsts.entry(&keys[at].key).or_insert(at)
        };
        Slot { first, value: value_of(at), change: Change::None }
    };
    (0..keys.len()).map(slot).collect()
}

/// Returns whether a collection counts as a value. Only a stream can exist without members.
#[inline]
fn exists(contents: &Contents, now_ms: u64) -> bool {
    contents.kind() == Kind::Stream || contents.len() > contents.fields_expired_by(now_ms)
}
