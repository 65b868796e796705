//! Replacements for the global functions that must handle read-only proxies or respect the resource limits, and for
//! `tonumber`, which in Lua parses each string twice.

use mlua::{Function, MultiValue, Value};

use crate::fault::{Outcome, bad_argument, fail};
use crate::limits::RESULTS_MAX;
use crate::native::{Call, Library, until_nul};
use crate::number;
use crate::stack::{Argument, Exit, Stack};

pub(super) fn install(library: &Library<'_>) -> mlua::Result<()> {
    let stock_next: Function = library.table.raw_get("next")?;
    let next = stock_next.clone();
    library.add("next", move |call| {
        let table = call.table(1)?;
        // Check the limits, because finding the next key can be slow in a table whose entries were removed.
        call.limits.on_hook(call.lua)?;
        Ok(next.call::<MultiValue>((call.proxy_target(table)?.as_ref().unwrap_or(table), call.value(2)))?)
    })?;

    let proxy_next: Function = library.table.raw_get("next")?;
    library.add("pairs", move |call| {
        let table = call.table(1)?;
        let next = if call.proxy_target(table)?.is_some() { &proxy_next } else { &stock_next };
        Ok((next.clone(), table.clone(), Value::Nil))
    })?;

    library.add("rawget", |call| {
        let table = call.table(1)?;
        Ok(call.proxy_target(table)?.as_ref().unwrap_or(table).raw_get::<Value>(call.any(2)?)?)
    })?;
    library.add("rawset", |call| {
        call.writable_table(1)?.raw_set(call.any(2)?, call.any(3)?)?;
        Ok(call.value(1).clone())
    })?;

    library.add_direct("tonumber", to_number)?;
    library.add_direct("unpack", unpack)?;
    library.add("collectgarbage", collect_garbage)
}

fn to_number(stack: &Stack<'_>) -> Outcome<Exit> {
    // Lua casts the base to a C `int`.
    let base = stack.optional_number(2)?.map_or(10, |base| number::truncate(base) as i32);
    let number = match base {
        10 if stack.count() == 0 => return bad_argument(1, "value expected"),
        10 => stack.to_number(1)?,
        _ => to_unsigned(stack, base)?.map(|number| number as f64),
    };

    match number {
        Some(number) => stack.push_number(number)?,
        None => stack.push_nil()?,
    }
    Ok(Exit::Return)
}

/// Parses the first argument of `tonumber` in a base other than 10.
fn to_unsigned(stack: &Stack<'_>, base: i32) -> Outcome<Option<u64>> {
    let mut digits = Vec::new();
    let text = match stack.argument(1) {
        Argument::String(text) => text,
        Argument::Number(number) => {
            number::write(&mut digits, number, number::LUA_DIGITS);
            &digits
        }
        _ => return stack.expected(1, "string"),
    };
    if !(2..=36).contains(&base) {
        return bad_argument(2, "base out of range");
    }

    stack.limits.spend(text.len())?;
    Ok(number::parse_unsigned(until_nul(text), base as u32))
}

/// Replaces Lua's `unpack`, whose element count can overflow.
fn unpack(stack: &Stack<'_>) -> Outcome<Exit> {
    let Some(len) = stack.table_len(1) else { return stack.expected(1, "table") };
    let first = stack.integer_or(2, 1)?;
    let last = stack.integer_or(3, len as i64)?;
    let count = (last - first + 1).max(0) as usize;
    if count + stack.count() > RESULTS_MAX {
        return fail("too many results to unpack");
    }

    for index in first..=last {
        stack.limits.spend_values(1)?;
        stack.push_element(1, index as f64)?;
    }
    Ok(Exit::Return)
}

/// Implements `collectgarbage`. Only the `count` option does anything, because collector settings would outlive the
/// run.
fn collect_garbage(call: &Call<'_>) -> Outcome<Value> {
    if call.value(1).is_nil() {
        return Ok(Value::Integer(0));
    }
    match &*call.text(1)? {
        b"count" => Ok(Value::Number(call.lua.used_memory() as f64 / 1024.0)),
        b"step" => Ok(Value::Boolean(true)),
        b"collect" | b"stop" | b"restart" | b"setpause" | b"setstepmul" => Ok(Value::Integer(0)),
        other => bad_argument(1, format!("invalid option '{}'", String::from_utf8_lossy(other))),
    }
}
