//! Turns what an operation has done to a string into a mutation.

use std::borrow::Cow;
use std::ops::Range;

use bytes::Bytes;
use kvd_types::{Error, Ttl};

use crate::command::current::Current;
use crate::command::modify;
use crate::command::moment::Moment;
use crate::command::paged::{Edited, PartialWrite};
use crate::commit::mutation::{Mutation, Patch};
use crate::commit::string_delta;
use crate::request_thread;
use crate::store::EngineState;

/// Replaces the string, and keeps its content type and expiry. `value` must fill its allocation.
pub(super) fn changed(
    store: &EngineState,
    current: &Current<'_>,
    moment: Moment,
    value: Bytes,
    range: Option<Range<usize>>,
) -> Mutation<'static> {
    let content_type = current.alive.and_then(|version| version.record.content_type()).map(Cow::Owned);
    let expiry = moment.expiry(Ttl::Keep, current.alive.map(|version| version.record.expiry()));
    Mutation::Put { value: Cow::Owned(value), content_type, expiry }.derived_from(store, current.alive, range)
}

/// Replaces a value of any type, as SET does.
pub(super) fn overwritten(
    store: &EngineState,
    current: &Current<'_>,
    moment: Moment,
    value: Bytes,
    ttl: Ttl,
) -> Result<Mutation<'static>, Error> {
    store.limits.check_value_bytes(value.len(), 0)?;

    let value = Cow::Owned(string_delta::shrunk(value));
    let expiry = moment.expiry(ttl, current.alive.map(|version| version.record.expiry()));
    // A result that is computed again often differs little from the stored one.
    Ok(Mutation::Put { value, content_type: None, expiry }.derived_from(store, current.alive, None))
}

/// Overwrites a part of the string, as SETRANGE does.
pub(super) fn written(
    store: &EngineState,
    current: &Current<'_>,
    moment: Moment,
    offset: usize,
    bytes: Bytes,
) -> Result<Mutation<'static>, Error> {
    let range = offset..offset.saturating_add(bytes.len());
    let stored = current.alive.map(|version| version.record.value_ref());
    let Some(len) = stored.map_or(Some(0), |stored| stored.string_len()) else { return Err(Error::WrongType) };
    store.limits.check_value_bytes(len.max(range.end), len)?;

    if let Some(partial) = stored.and_then(|stored| PartialWrite::at(stored, Some(offset), &bytes))
        && current.alive.is_some_and(|version| version.record.content_type_text().is_none())
    {
        let Edited { after, edits, .. } = partial.write(store)?;
        return Ok(Mutation::Patch(Patch::new(current.alive, after, edits.into(), current.expiry())));
    }

    request_thread::check_copy(len.max(range.end))?;
    let old = stored.map(|stored| stored.string_range(0..len)).unwrap_or_default();
    Ok(changed(store, current, moment, modify::overwritten(&old, offset, &bytes), Some(range)))
}
