//! A `table` library that counts its steps toward the time limit. This is necessary because a sparse table with 31
//! elements can report a length of a billion.

use mlua::{Function, MultiValue, Table, Value};

use crate::context::OWN_CHUNK;
use crate::fault::{Outcome, fail};
use crate::limits::Limits;
use crate::native::{Call, Library, Text, type_name};
use crate::number;

/// The maximum length of a table to sort. Lua's `sort` adds two indexes in a C `int`, which must not overflow.
const SORT_LENGTH_MAX: usize = 1 << 29;

/// A wrapper for `table.sort` in which every comparison runs Lua code, so that the instruction hook can interrupt it.
const SORT: &str = "local sort = table.sort
    local function less(a, b) return a < b end
    return function(list, order) sort(list, order and function(a, b) return order(a, b) end or less) end";

pub(super) fn install(library: &Library<'_>) -> mlua::Result<()> {
    let sort: Function = library.lua.load(SORT).set_name(OWN_CHUNK).call(())?;
    library.add("sort", move |call| {
        let table = call.writable_table(1)?;
        let order = if call.value(2).is_nil() { None } else { Some(call.function(2)?) };
        if table.raw_len() > SORT_LENGTH_MAX {
            return fail("array too big");
        }
        call.invoke(&sort, (table, order)).map(drop)
    })?;

    library.add("insert", insert)?;
    library.add("remove", remove)?;
    library.add("concat", concat)?;
    library.add("maxn", highest_index)?;
    library.add("foreach", |call| {
        let table = call.table(1)?;
        visit(call, call.proxy_target(table)?.as_ref().unwrap_or(table).pairs())
    })?;
    library.add("foreachi", |call| {
        let table = call.table(1)?;
        visit(call, (1..=table.raw_len() as i64).map(|index| Ok((Value::Integer(index), table.raw_get(index)?))))
    })
}

fn insert(call: &Call<'_>) -> Outcome<()> {
    let table = call.writable_table(1)?;
    let end = table.raw_len() as i64 + 1;
    let position = match call.count() {
        2 => end,
        3 => call.integer(2)?,
        _ => return fail("wrong number of arguments to 'insert'"),
    };

    (position..end).rev().try_for_each(|index| copy(call, table, index, index + 1))?;
    call.set(table, position, call.value(call.count()))
}

fn remove(call: &Call<'_>) -> Outcome<MultiValue> {
    let table = call.writable_table(1)?;
    let last = table.raw_len() as i64;
    let position = call.integer_or(2, last)?;
    let mut removed = MultiValue::new();
    if (1..=last).contains(&position) {
        removed.push_back(table.raw_get(position)?);
        (position..last).try_for_each(|index| copy(call, table, index + 1, index))?;
        call.set(table, last, &Value::Nil)?;
    }
    Ok(removed)
}

fn copy(call: &Call<'_>, table: &Table, from: i64, to: i64) -> Outcome<()> {
    // A new key can make Lua rehash the table.
    call.limits.spend_values(8)?;
    call.set(table, to, &table.raw_get(from)?)
}

fn concat(call: &Call<'_>) -> Outcome<Value> {
    let separator = if call.value(2).is_nil() { None } else { Some(call.text(2)?) };
    let table = call.table(1)?;
    let first = call.integer_or(3, 1)?;
    let last = call.integer_or(4, table.raw_len() as i64)?;

    let mut out = Vec::new();
    for index in first..=last {
        call.limits.spend_values(1)?;
        let value = table.raw_get(index)?;
        let Some(text) = Text::of(&value) else {
            return fail(format!("invalid value ({}) at index {index} in table for 'concat'", type_name(&value)));
        };
        call.limits.append(&mut out, &text)?;
        if let Some(separator) = &separator
            && index < last
        {
            call.limits.append(&mut out, separator)?;
        }
    }
    call.string(&out)
}

fn highest_index(call: &Call<'_>) -> Outcome<f64> {
    call.table(1)?.pairs::<Value, Value>().try_fold(0.0, |highest: f64, pair| {
        call.limits.spend_values(2)?;
        Ok(number::of(&pair?.0).map_or(highest, |index| highest.max(index)))
    })
}

fn visit(call: &Call<'_>, pairs: impl Iterator<Item = mlua::Result<(Value, Value)>>) -> Outcome<MultiValue> {
    let visitor = call.function(2)?;
    for pair in pairs {
        let result = call.invoke(visitor, pair?)?;
        if !result.is_nil() {
            return Ok(MultiValue::from_vec(vec![result]));
        }
    }
    Ok(MultiValue::new())
}

/// Returns the number of keys and the highest key of a table, if all keys are positive 32-bit integers.
pub(super) fn indexes(limits: &Limits, table: &Table) -> Outcome<Option<(usize, usize)>> {
    // Charge extra steps, because iteration can be slow in a table whose entries were removed.
    limits.spend_values(16)?;
    let (mut count, mut highest) = (0, 0);
    for pair in table.pairs::<Value, Value>() {
        limits.spend_values(2)?;
        let Value::Integer(index @ 1..=0x7FFF_FFFF) = pair?.0 else { return Ok(None) };
        count += 1;
        highest = highest.max(index as usize);
    }
    Ok(Some((count, highest)))
}
