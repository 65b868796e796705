//! The commands on HyperLogLogs, which estimate the number of distinct elements. A HyperLogLog is stored as a string.

mod dense;
mod estimate;
mod sketch;
mod sparse;

use std::borrow::Cow;

use kvd_types::{Call, Error, Item, Kind, Operands, ValueRef};

use self::estimate::{REGISTERS, register_of};
use self::sketch::{Sketch, check_header, dense_bytes_of};
use crate::members::charge_member;
use crate::spec::{CommandSpec, commands};

pub(super) const COMMANDS: &[CommandSpec] = commands! {
    "pfadd" -2 [WRITE DENYOOM FAST] ONE HyperLogLog "2.8.9" "O(M) for M elements"
        "key [element [element ...]]" "Record elements in a HyperLogLog's count of distinct elements." Operation(pfadd);
    "pfcount" -2 [READ] ALL HyperLogLog "2.8.9" "O(K) for K keys"
        "key [key ...]" "Estimate the number of distinct elements in HyperLogLogs." Operation(pfcount);
    "pfmerge" -2 [WRITE DENYOOM] DESTINATION_FIRST HyperLogLog "2.8.9" "O(K) for K keys"
        "destkey [sourcekey [sourcekey ...]]" "Add the elements of HyperLogLogs to another HyperLogLog." Operation(pfmerge);
};

/// The factor by which decoding a string's registers is slower than copying it.
const DECODING_COST: usize = 4;

/// The number of elements up to which searching a sparse string for each of them is cheaper than decoding it.
const SEARCHED_ELEMENTS_MAX: usize = 8;

fn string<'v>(operands: &Operands<'v>, at: usize) -> Result<Option<Cow<'v, [u8]>>, Error> {
    // The key can differ from its stored value: it may have a draft from earlier commands, or only expired fields.
    match operands.any_collection(at) {
        Ok(None) => return Ok(None),
        Ok(Some(contents)) if contents.kind() != Kind::PagedString => return Err(Error::WrongType),
        // A plain string is no collection, so it causes an error here.
        Ok(Some(_)) | Err(_) => {}
    }

    let string = operands.stored_string(at)?;
    charge_member(operands, string.and_then(ValueRef::string_len).unwrap_or(0) * DECODING_COST)?;
    Ok(string.and_then(ValueRef::string))
}

fn load<'v>(operands: &Operands<'v>, at: usize) -> Result<Option<Sketch<'v>>, Error> {
    string(operands, at)?.map(Sketch::decode).transpose()
}

/// Merges all keys but the first into `sketch`. Returns whether it has changed.
fn merge_others(operands: &Operands, sketch: &mut Sketch) -> Result<bool, Error> {
    let mut has_changed = false;
    for at in 1..operands.count() {
        if let Some(other) = load(operands, at)? {
            has_changed |= sketch.merge(other)?;
        }
    }
    Ok(has_changed)
}

fn pfadd(call: &mut Call) -> Result<(), Error> {
    let stored = load(call.keys, 0)?;
    let is_new = stored.is_none();
    let mut sketch = stored.unwrap_or(Sketch::EMPTY);
    let has_fixed_layout = sketch.has_fixed_layout();

    let elements = &call.arguments[2..];
    if elements.len() > SEARCHED_ELEMENTS_MAX {
        sketch.make_listed()?;
    }
    let mut start = REGISTERS;
    let mut end = 0;
    for (index, value) in elements.iter().map(|element| register_of(element)) {
        if sketch.raise(index, value)? {
            start = start.min(index);
            end = end.max(index + 1);
        }
    }

    let has_changed = is_new || start < end;
    if has_changed {
        let changed = has_fixed_layout.then(|| dense_bytes_of(start..end));
        call.keys.set_string(0, sketch.encode()?.into(), changed);
    }
    call.reply.count(has_changed.into());
    Ok(())
}

/// Unlike in Redis, the command is a pure read. The worker remembers a count that is stale in the string.
fn pfcount(call: &mut Call) -> Result<(), Error> {
    let mut sketch = Sketch::EMPTY;
    if let Some(string) = string(call.keys, 0)? {
        if call.keys.count() == 1 {
            let count = match check_header(&string)? {
                Some(cached) => cached,
                None => call.keys.remembered(&|| Sketch::decode(Cow::Borrowed(&string))?.count())?,
            };
            call.reply.push(Item::Integer(count));
            return Ok(());
        }
        sketch = Sketch::decode(string)?;
    }

    merge_others(call.keys, &mut sketch)?;
    call.reply.push(Item::Integer(sketch.count()?));
    Ok(())
}

fn pfmerge(call: &mut Call) -> Result<(), Error> {
    let stored = load(call.keys, 0)?;
    let is_new = stored.is_none();
    let mut sketch = stored.unwrap_or(Sketch::EMPTY);

    if merge_others(call.keys, &mut sketch)? || is_new {
        call.keys.set_string(0, sketch.encode()?.into(), None);
    }
    call.reply.ok();
    Ok(())
}
