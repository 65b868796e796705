//! The pending write of one key in a transaction.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use kvd_types::collections::{Draft, Edit, MemoryAccount};
use kvd_types::{
    Collection, Command, Condition, ContentType, Delete, Error, ExpiryCondition, Key, Kind, Modify, Now, Reason,
    Revision, Rule, Set, Ttl, ValueRef,
};

use crate::command::moment::{Moment, PendingExpiry};
use crate::commit::mutation::{CapacityDemand, Mutation, Patch};
use crate::index::{SHARED_BYTES, Version};
use crate::store::EngineState;

const CROSS_PARTITION: &str = "CROSSSLOT a transaction with keys in several partitions cannot change the members of a \
    collection; nothing was changed. Give the keys the same hash tag, as in {user1}:a and {user1}:b";

/// The size of the edit that names the notification `expire` or `persist`.
const EXPIRY_EVENT_BYTES_MAX: usize = 9;

/// A write that is not committed yet.
#[derive(Clone)]
pub(crate) enum Write {
    Put {
        value: Bytes,
        content_type: Option<ContentType>,
        /// The expiry. `Keep` preserves the stored key's expiry.
        end: PendingExpiry,
        origin: Origin,
    },
    Collection {
        pending: PendingCollection,
        end: PendingExpiry,
    },
    Delete,
}

/// Where the value of a pending put comes from.
#[derive(Clone)]
pub(crate) enum Origin {
    /// It is the stored value, so the write changes only the expiry.
    Stored,
    /// It is the stored value, except for this range and any appended bytes.
    Edited(Range<usize>),
    /// A command has computed it, so it may resemble the key's previous value.
    Derived,
    /// It comes from the client or from another key.
    Supplied,
}

impl Origin {
    /// Returns the origin of a string that a command has computed from the key's existing value. `pending` is the key's previous
    /// write, and `changed` is the range that the command has changed, if it knows one.
    pub(crate) fn after(pending: Option<&Write>, changed: Option<Range<usize>>) -> Origin {
        match (pending, changed) {
            (None | Some(Write::Put { origin: Origin::Stored, .. }), Some(changed)) => Origin::Edited(changed),
            (Some(Write::Put { origin: Origin::Edited(earlier), .. }), Some(changed)) => {
                Origin::Edited(earlier.start.min(changed.start)..earlier.end.max(changed.end))
            }
            _ => Origin::Derived,
        }
    }
}

impl Write {
    pub(crate) fn set(set: &Set<'_>) -> Write {
        let value = set.value.clone();
        let content_type = set.content_type.clone();
        Write::Put { value, content_type, end: PendingExpiry::Requested(set.ttl), origin: Origin::Supplied }
    }

    /// Returns the bytes that the buffered value uses. A large value shared with the store counts as 0.
    pub(crate) fn value_len(&self) -> usize {
        match self {
            Write::Put { value, origin: Origin::Stored, .. } if value.len() >= SHARED_BYTES => 0,
            Write::Put { value, .. } => value.len(),
            Write::Collection { pending, .. } => pending.edits_len(),
            Write::Delete => 0,
        }
    }

    /// Adds the capacity that committing this write needs to `demand`.
    pub(crate) fn add_demand(&self, demand: CapacityDemand, key: &Key<'_>) -> CapacityDemand {
        match self {
            Write::Put { value, content_type, .. } => demand.put(key, value.len(), content_type.as_ref()),
            Write::Collection { pending, .. } => {
                let grown_bytes = pending.collection.node_bytes().saturating_sub(pending.base_bytes);
                let edits_len = pending.edits_len() + EXPIRY_EVENT_BYTES_MAX;
                demand.patch(key, edits_len, grown_bytes.max(pending.edits_len()), pending.adds_data)
            }
            Write::Delete => demand.delete(key),
        }
    }

    /// Returns the expiry, or `None` for a delete.
    pub(crate) fn end(&self) -> Option<PendingExpiry> {
        match self {
            Write::Put { end, .. } | Write::Collection { end, .. } => Some(*end),
            Write::Delete => None,
        }
    }

    /// Returns the mutation to commit, given the key's live version. Returns `None` for a delete of a missing key.
    pub(crate) fn mutation(
        &self,
        store: &EngineState,
        alive: Option<Version<'_>>,
        moment: Moment,
    ) -> Option<Mutation<'static>> {
        match self {
            Write::Put { value, content_type, end, origin } => {
                let put = Mutation::Put {
                    value: Cow::Owned(value.clone()),
                    content_type: content_type.clone().map(Cow::Owned),
                    expiry: end.expiry(moment, alive.map(|version| version.record.expiry())),
                };
                Some(match origin {
                    Origin::Stored => put.derived_from(store, alive, Some(0..0)),
                    Origin::Edited(changed) => put.derived_from(store, alive, Some(changed.clone())),
                    Origin::Derived => put.derived_from(store, alive, None),
                    Origin::Supplied => put,
                })
            }
            Write::Collection { pending, end } => Some(Mutation::Patch(Patch {
                edits: pending.joined_edits(*end).into(),
                collection: pending.collection.clone(),
                base: pending.base,
                base_bytes: pending.base_bytes,
                expiry: end.expiry(moment, alive.map(|version| version.record.expiry())),
                adds_data: pending.adds_data,
            })),
            Write::Delete => alive.is_some().then_some(Mutation::Delete(Reason::Asked)),
        }
    }

    /// Converts the write to an equivalent command for a cross-partition commit. Fails if the write changes members.
    pub(crate) fn into_command(self, key: Key<'static>, now: Now) -> Result<Command<'static>, Error> {
        let ttl = |end| match end {
            PendingExpiry::Requested(ttl) => ttl,
            PendingExpiry::Copied(expiry) => expiry.map_or(Ttl::None, |expiry| Ttl::At(now.wall_ms_at(expiry))),
        };

        Ok(match self {
            Write::Put { value, content_type, end, .. } => {
                Command::Set(Set { content_type, ttl: ttl(end), ..Set::new(key, value) })
            }
            Write::Collection { pending, end } if pending.edits.is_none() => {
                let rule = Rule::Expire { ttl: ttl(end), only: ExpiryCondition::Always };
                Command::Modify(Modify { key, rule, condition: Condition::Always })
            }
            Write::Collection { pending, end } if pending.collection.kind() == Kind::PagedString => {
                let value = ValueRef::from(&pending.collection).string_range(0..pending.collection.len()).into_owned();
                Command::Set(Set { ttl: ttl(end), ..Set::new(key, value) })
            }
            Write::Collection { .. } => return Err(Error::Invalid(CROSS_PARTITION.into())),
            Write::Delete => Command::Delete(Delete::new(key)),
        })
    }

    /// Resolves a `Keep` TTL against `before`, the previous pending write of the same key.
    pub(crate) fn after(mut self, before: Option<&Write>, moment: Moment) -> Write {
        if let Write::Put { end, .. } | Write::Collection { end, .. } = &mut self
            && let Some(before) = before
            && end.is_kept()
        {
            *end = match before.end() {
                Some(kept) if before.is_alive(moment) => kept,
                // If the key was deleted or has expired, there is no expiry to keep.
                _ => PendingExpiry::Requested(Ttl::Default),
            };
        }
        self
    }

    /// Returns whether the key has an unexpired value after this write.
    pub(crate) fn is_alive(&self, moment: Moment) -> bool {
        // An expiry that is preserved from the existing key cannot have passed, because that key is live.
        self.end().is_some_and(|end| end.is_kept() || moment.is_before(end.expiry(moment, None)))
    }
}

/// A new version of a collection, and all edits that the transaction has made to it.
#[derive(Clone)]
pub(crate) struct PendingCollection {
    pub(crate) collection: Collection,
    /// The revision of the stored version that the edits change, or `None` if they build the collection from nothing.
    base: Option<Revision>,
    /// The memory of that version, in bytes.
    base_bytes: usize,
    edits: Option<Arc<Edits>>,
    adds_data: bool,
}

/// The edits of one command, with a link to those of the previous command. A savepoint can share the list.
struct Edits {
    earlier: Option<Arc<Edits>>,
    bytes: Vec<u8>,
    /// The size of these edits and all earlier ones.
    total_len: usize,
}

impl PendingCollection {
    /// Returns an unchanged collection that is stored with revision `base`, or an empty list of edits for a new collection.
    pub(crate) fn unedited(collection: Collection, base: Option<Revision>) -> PendingCollection {
        let base_bytes = base.map_or(0, |_| collection.node_bytes());
        PendingCollection { collection, base, base_bytes, edits: None, adds_data: false }
    }

    /// Returns the version that `edits` turn this one into.
    pub(crate) fn then(self, collection: Collection, edits: Vec<u8>, adds_data: bool) -> PendingCollection {
        let total_len = self.edits_len() + edits.len();
        let edits = Some(Arc::new(Edits { earlier: self.edits, bytes: edits, total_len }));
        PendingCollection { collection, edits, adds_data: self.adds_data || adds_data, ..self }
    }

    /// Returns whether the edits build the collection from nothing.
    pub(crate) fn is_new(&self) -> bool {
        self.base.is_none()
    }

    /// Builds the collection again from `origin`, which is the version before all edits.
    pub(crate) fn replay(&self, origin: &Collection, account: &MemoryAccount) -> Collection {
        let edits = self.joined_edits(PendingExpiry::Requested(Ttl::Keep));
        let mut draft = Draft::after(origin, account);
        draft.replay(&edits).expect("the edits were recorded on this version");
        draft.finish().0
    }

    fn edits_len(&self) -> usize {
        self.edits.as_ref().map_or(0, |edits| edits.total_len)
    }

    /// Returns all edits, for a commit that gives the key the expiry `end`.
    fn joined_edits(&self, end: PendingExpiry) -> Vec<u8> {
        let mut joined = Vec::with_capacity(self.edits_len() + EXPIRY_EVENT_BYTES_MAX);
        joined.resize(self.edits_len(), 0);
        for edits in std::iter::successors(self.edits.as_ref(), |edits| edits.earlier.as_ref()) {
            joined[edits.total_len - edits.bytes.len()..edits.total_len].copy_from_slice(&edits.bytes);
        }

        // A patch without edits stands for a change of the expiry. With edits, the notification must be explicit.
        if !joined.is_empty() && self.collection.kind() != Kind::PagedString {
            match end {
                PendingExpiry::Requested(Ttl::Ms(_) | Ttl::At(_)) => Edit::Event("expire").encode(&mut joined),
                PendingExpiry::Requested(Ttl::None) if self.base.is_some() => {
                    Edit::Event("persist").encode(&mut joined)
                }
                _ => {}
            }
        }
        joined
    }
}

impl Drop for Edits {
    /// Drops the list iteratively, so that a long list cannot overflow the stack.
    fn drop(&mut self) {
        let mut earlier = self.earlier.take();
        while let Some(mut edits) = earlier.and_then(Arc::into_inner) {
            earlier = edits.earlier.take();
        }
    }
}
