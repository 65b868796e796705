//! Handles the temporary memory of a large commit.
//!
//! A client's commit reserves its memory in up to three steps, as the sizes become known: for its locks, for its list of
//! mutations, and for installing and encoding them.

use std::borrow::Cow;

use kvd_platform::prefetch;
use kvd_types::{Effect, Error, Key, RECORD_OVERHEAD_BYTES, scratch};

use crate::command::current::Current;
use crate::commit::mutation::Mutation;
use crate::commit::string_delta;
use crate::index::{CompactTarget, Hashed, HomeBucket, NODE_BYTES, PREFETCH_DISTANCE, SHARED_BYTES};
use crate::memory::unsettled::QUEUED_BYTES;
use crate::store::EngineState;

/// A commit of up to this many keys reserves no temporary memory, so that small deletes never wait for it.
const UNRESERVED_KEYS_MAX: usize = 64;

/// The memory for each locked key: its hash, its lock, its current version, its slot, and its position in four lists.
const LOCK_BYTES: usize = size_of::<Hashed<'_>>()
    + size_of::<HomeBucket<'_>>()
    + size_of::<Current<'_>>()
    + size_of::<CompactTarget<'_>>()
    + 4 * size_of::<usize>();

pub(crate) const MUTATION_BYTES: usize = size_of::<(usize, Mutation<'_>)>();

/// The memory for each installed mutation: its position, its version node, and two entries in the list of garbage. The key's
/// current version is freed before the garbage arises.
const INSTALLED_BYTES: usize = 104 - size_of::<Current<'_>>();

/// The peak memory for each key while a [large delete](crate::commit::large_delete) takes its locks: its hash, its lock, the
/// position of that lock, and an entry of four words in the list that is sorted into lock order.
const DELETE_LOCK_BYTES: usize = size_of::<Hashed<'_>>() + size_of::<HomeBucket<'_>>() + 5 * size_of::<usize>();

/// The memory for each key that a large delete removes: its version node, and its entry in the queue of `version_gc`. The
/// position of the key's lock is freed before that entry arises.
const TOMBSTONE_BYTES: usize = NODE_BYTES + QUEUED_BYTES - size_of::<usize>();

/// The size of an effect in the journal, apart from its key and its value.
const EFFECT_HEAD_BYTES: usize = 24;

/// The memory of all steps for a short key and value.
const KEY_BYTES: usize = 448;

/// A streamed commit frees its mutations in groups of this size.
const FREED_MUTATIONS: usize = 1_024;

/// Reserves the memory for locking this many keys, and for a mutation of each.
#[inline]
pub(crate) fn reserve(keys: usize) -> Result<(), Error> {
    reserve_locks(keys, MUTATION_BYTES)
}

/// Reserves the memory for locking this many keys, and `extra_bytes` for each of them.
#[inline]
pub(crate) fn reserve_locks(keys: usize, extra_bytes: usize) -> Result<(), Error> {
    check_total(keys)?;
    reserve_list(keys, LOCK_BYTES + extra_bytes)
}

/// Reserves the memory with which a large delete locks this many keys.
pub(crate) fn reserve_delete_locks(keys: usize) -> Result<(), Error> {
    check_total(keys)?;
    reserve_list(keys, DELETE_LOCK_BYTES)
}

/// Reserves the memory with which a large delete removes this many keys, and encodes them into `journal_bytes`.
pub(crate) fn reserve_tombstones(keys: usize, journal_bytes: usize) -> Result<(), Error> {
    scratch::reserve(keys * TOMBSTONE_BYTES + journal_bytes)
}

/// Fails if a commit of this many keys is too large for a thread that serves other clients. Reservations do not add up there.
#[inline]
pub(crate) fn check_total(keys: usize) -> Result<(), Error> {
    check(keys, keys * KEY_BYTES)
}

/// Works like [`scratch::check`], for a commit of this many keys.
#[inline]
pub(crate) fn check(keys: usize, bytes: usize) -> Result<(), Error> {
    if keys > UNRESERVED_KEYS_MAX { scratch::check(bytes) } else { Ok(()) }
}

/// Reserves the memory for a list of `len` items.
#[inline]
pub(crate) fn reserve_list(len: usize, item_bytes: usize) -> Result<(), Error> {
    scratch::reserve(if len > UNRESERVED_KEYS_MAX { len * item_bytes } else { 0 })
}

/// Reserves the memory for installing and encoding mutations. Each mutation has the position of its key in `keys`.
#[inline]
pub(crate) fn reserve_installation(
    store: &EngineState,
    keys: &[&Key<'_>],
    mutations: &[(usize, Mutation<'_>)],
) -> Result<(), Error> {
    if mutations.len() <= UNRESERVED_KEYS_MAX {
        return Ok(());
    }
    scratch::reserve(installation_bytes(store, keys, mutations))
}

fn installation_bytes(store: &EngineState, keys: &[&Key<'_>], mutations: &[(usize, Mutation<'_>)]) -> usize {
    let is_queued = store.sequencer.queues();
    let is_streamed = is_streamed(store, mutations, is_queued);
    let has_whole_strings = is_queued && has_whole_strings(store, mutations);
    let encodings = usize::from(is_queued) + usize::from(has_whole_strings);
    let copied = |len: usize| if len < SHARED_BYTES { len } else { 0 };

    let mut bytes = 0;
    for (at, mutation) in mutations {
        let key_len = keys[*at].len();
        let empty_record_bytes = key_len + RECORD_OVERHEAD_BYTES as usize;
        let (record_bytes, encoded_bytes) = match mutation {
            // The record takes the place of the mutation's own copy of the value.
            Mutation::Put { value: Cow::Owned(value), .. } if is_streamed && value.is_unique() => {
                (key_len, copied(value.len()))
            }
            Mutation::Put { value, .. } => (empty_record_bytes + copied(value.len()), copied(value.len())),
            Mutation::Patch(patch) => {
                let inline_bytes = patch.collection.inline_bytes().map_or(0, <[u8]>::len);
                (empty_record_bytes + inline_bytes, copied(patch.edits.len()))
            }
            Mutation::Delta(delta) => {
                bytes += if has_whole_strings { copied(delta.value.len()) } else { 0 };
                (empty_record_bytes, delta.edits.len())
            }
            Mutation::Delete(_) => (0, 0),
        };
        bytes += INSTALLED_BYTES + record_bytes + encodings * (EFFECT_HEAD_BYTES + key_len + encoded_bytes);
    }

    if is_streamed {
        bytes.saturating_sub(mutations.len() * MUTATION_BYTES)
    } else {
        bytes + mutations.len() * encodings * size_of::<Effect<'_>>()
    }
}

/// Returns whether a commit encodes and frees each mutation as it installs it, instead of building a list of effects.
#[inline]
pub(crate) fn is_streamed(store: &EngineState, mutations: &[(usize, Mutation<'_>)], is_queued: bool) -> bool {
    mutations.len() > FREED_MUTATIONS && !(is_queued && has_whole_strings(store, mutations))
}

/// Returns whether watches need a second encoding of the commit, with whole strings in place of its deltas.
fn has_whole_strings(store: &EngineState, mutations: &[(usize, Mutation<'_>)]) -> bool {
    !string_delta::has_feed_on_disk(store)
        && mutations.iter().any(|(_, mutation)| matches!(mutation, Mutation::Delta(_)))
}

/// Yields the mutations in order. Under a memory limit, it shrinks their list meanwhile, which costs a pass to reverse it.
pub(crate) fn drain<'c>(
    store: &EngineState,
    mut mutations: Vec<(usize, Mutation<'c>)>,
) -> impl Iterator<Item = (usize, Mutation<'c>)> + use<'c> {
    let mut forward =
        if store.memory_max.get() == u64::MAX { std::mem::take(&mut mutations) } else { Vec::new() }.into_iter();
    mutations.reverse();

    // The CPU does not anticipate these sequential reads among the random ones of the commit.
    let load = |later: *const (usize, Mutation<'c>)| {
        prefetch(later.cast());
        prefetch(later.cast::<u8>().wrapping_add(MUTATION_BYTES / 2));
    };
    std::iter::from_fn(move || {
        if mutations.is_empty() {
            load(forward.as_slice().as_ptr().wrapping_add(PREFETCH_DISTANCE));
            return forward.next();
        }

        if mutations.len().is_multiple_of(FREED_MUTATIONS) {
            mutations.shrink_to_fit();
        }
        load(mutations.as_ptr_range().end.wrapping_sub(PREFETCH_DISTANCE));
        mutations.pop()
    })
}
