//! Replacements for the global functions that must handle read-only proxies or respect the resource limits.

use mlua::{Function, MultiValue, Value};

use crate::fault::{Outcome, bad_argument, fail};
use crate::limits::RESULTS_MAX;
use crate::native::{Call, Library};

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

    library.add("unpack", unpack)?;
    library.add("collectgarbage", collect_garbage)
}

/// Replaces Lua's `unpack`, whose element count can overflow.
fn unpack(call: &Call<'_>) -> Outcome<MultiValue> {
    let table = call.table(1)?;
    let first = call.integer_or(2, 1)?;
    let last = call.integer_or(3, table.raw_len() as i64)?;
    let count = (last - first + 1).max(0) as usize;
    if count + call.count() > RESULTS_MAX {
        return fail("too many results to unpack");
    }

    let mut values = MultiValue::with_capacity(count);
    for index in first..=last {
        call.limits.spend_values(1)?;
        values.push_back(table.raw_get(index)?);
    }
    Ok(values)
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
