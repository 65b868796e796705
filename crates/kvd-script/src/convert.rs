//! Converts RESP replies to Lua values and script results to RESP, following the rules of Redis.

use std::str::FromStr;

use mlua::{Lua, LuaString, Table, Value};

use crate::context::Context;
use crate::fault::{Fault, Outcome};
use crate::native::{Call, until_nul};
use crate::number;
use crate::run::{Failure, Run};

/// The field names that mark a Lua table as a RESP type. They are cached because creating them for each reply would be
/// slow.
pub(crate) struct Fields {
    pub(crate) err: LuaString,
    pub(crate) ok: LuaString,
    double: LuaString,
    big_number: LuaString,
    verbatim_string: LuaString,
    map: LuaString,
    set: LuaString,
}

impl Fields {
    pub(crate) fn new(lua: &Lua) -> mlua::Result<Fields> {
        Ok(Fields {
            err: lua.create_string("err")?,
            ok: lua.create_string("ok")?,
            double: lua.create_string("double")?,
            big_number: lua.create_string("big_number")?,
            verbatim_string: lua.create_string("verbatim_string")?,
            map: lua.create_string("map")?,
            set: lua.create_string("set")?,
        })
    }
}

/// Creates a table with a single field.
pub(crate) fn tagged(call: &Call<'_>, field: &LuaString, value: Value) -> Outcome<Value> {
    call.limits.allocate(call.lua, 0, || call.lua.create_table_from([(field, value)])).map(Value::Table)
}

/// Parses one RESP reply from the front of `rest` into a Lua value.
pub(crate) fn read(call: &Call<'_>, fields: &Fields, rest: &mut &[u8]) -> Outcome<Value> {
    call.limits.spend_values(1)?;
    let line_bytes = rest.iter().position(|byte| *byte == b'\r').ok_or_else(malformed)?;
    let (kind, line) = take_line(rest, line_bytes)?.split_first().ok_or_else(malformed)?;

    match kind {
        b':' => Ok(Value::Integer(parse(line)?)),
        b'$' | b'*' if line == b"-1" => Ok(Value::Boolean(false)),
        b'$' => call.string(take_line(rest, parse(line)?)?),
        b'+' => tagged(call, &fields.ok, call.string(line)?),
        b'-' => tagged(call, &fields.err, call.string(line)?),
        b'_' => Ok(Value::Nil),
        b'#' => Ok(Value::Boolean(line == b"t")),
        b',' => tagged(call, &fields.double, Value::Number(parse(line)?)),
        b'(' => tagged(call, &fields.big_number, call.string(line)?),
        b'=' => {
            let (format, text) = take_line(rest, parse(line)?)?.split_at_checked(4).ok_or_else(malformed)?;
            let parts = [("format", call.string(&format[..3])?), ("string", call.string(text)?)];
            tagged(call, &fields.verbatim_string, Value::Table(call.lua.create_table_from(parts)?))
        }
        b'*' => {
            let count: usize = parse(line)?;
            let table = call.new_table(count.min(rest.len()))?;
            for index in 1..=count {
                call.set(&table, index, &read(call, fields, rest)?)?;
            }
            Ok(Value::Table(table))
        }
        b'%' | b'~' => {
            let table = call.new_table(0)?;
            let is_map = *kind == b'%';
            for _ in 0..parse::<usize>(line)? {
                let key = read(call, fields, rest)?;
                let value = if is_map { read(call, fields, rest)? } else { Value::Boolean(true) };
                call.set(&table, key, &value)?;
            }
            tagged(call, if is_map { &fields.map } else { &fields.set }, Value::Table(table))
        }
        _ => Err(malformed()),
    }
}

fn take_line<'a>(rest: &mut &'a [u8], bytes: usize) -> Outcome<&'a [u8]> {
    let line = rest.split_off(..bytes).ok_or_else(malformed)?;
    *rest = rest.strip_prefix(b"\r\n").ok_or_else(malformed)?;
    Ok(line)
}

fn parse<T: FromStr>(line: &[u8]) -> Outcome<T> {
    str::from_utf8(line).ok().and_then(|text| text.parse().ok()).ok_or_else(malformed)
}

fn malformed() -> Fault {
    Fault::Message("the command's reply is not valid RESP".to_owned())
}

/// Appends a script's result to `out` as RESP. This runs no Lua code, because table reads bypass metatables.
pub(crate) fn write(
    context: &Context,
    fields: &Fields,
    run: &Run<'_>,
    value: &Value,
    out: &mut Vec<u8>,
) -> Outcome<()> {
    let end_max = out.len().saturating_add(run.reply_bytes_max);
    Writer { context, fields, is_resp3: run.is_resp3, end_max, out }.value(value, 0)
}

struct Writer<'a> {
    context: &'a Context,
    fields: &'a Fields,
    /// Whether the client uses RESP3.
    is_resp3: bool,
    /// The maximum length of `out`.
    end_max: usize,
    out: &'a mut Vec<u8>,
}

impl Writer<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Outcome<()> {
        self.context.limits.spend_values(1)?;
        if let Some(number) = number::of(value) {
            return self.head(b":", number::truncate(number));
        }
        match value {
            Value::String(string) => self.bulk(b"$", &string.as_bytes()),
            Value::Boolean(truth) if self.context.is_resp3.get() && self.is_resp3 => {
                self.line(b"#", if *truth { b"t" } else { b"f" })
            }
            Value::Boolean(truth) if *truth || self.context.is_resp3.get() => self.head(b":", u8::from(*truth)),
            Value::Table(_) if self.context.limits.is_too_deep(depth) => {
                self.line(b"-", b"ERR reached lua stack limit")
            }
            Value::Table(table) => self.table(table, depth + 1),
            _ => self.line(if self.is_resp3 { b"_" } else { b"$-1" }, b""),
        }
    }

    fn table(&mut self, table: &Table, depth: usize) -> Outcome<()> {
        if self.scalar(table)? {
            return Ok(());
        }

        for (field, is_map) in [(&self.fields.map, true), (&self.fields.set, false)] {
            if let Value::Table(members) = table.raw_get(field)? {
                return self.members(&members, is_map, depth);
            }
        }

        let mut count = 0_usize;
        while !table.raw_get::<Value>(count + 1)?.is_nil() {
            self.context.limits.spend_values(1)?;
            count += 1;
        }
        self.head(b"*", count)?;
        (1..=count).try_for_each(|index| self.value(&table.raw_get(index)?, depth))
    }

    /// Writes the table if it represents a single value, such as an error or a double. Returns whether it did.
    fn scalar(&mut self, table: &Table) -> Outcome<bool> {
        if let Value::String(text) = table.raw_get(&self.fields.err)? {
            self.line(b"-", &one_line(trim_newlines(until_nul(&text.as_bytes()))))?;
        } else if let Value::String(text) = table.raw_get(&self.fields.ok)? {
            self.line(b"+", &one_line(until_nul(&text.as_bytes())))?;
        } else if let Some(double) = number::of(&table.raw_get(&self.fields.double)?) {
            let mut digits = Vec::new();
            number::write_shortest(&mut digits, if double.is_nan() { double.abs() } else { double });
            self.line_or_bulk(b",", &digits)?;
        } else if let Value::String(digits) = table.raw_get(&self.fields.big_number)? {
            self.line_or_bulk(b"(", &one_line(&digits.as_bytes()))?;
        } else if let Value::Table(parts) = table.raw_get(&self.fields.verbatim_string)?
            && let (Value::String(format), Value::String(text)) = (parts.raw_get("format")?, parts.raw_get("string")?)
        {
            if self.is_resp3 {
                let format: Vec<u8> = format.as_bytes().iter().chain(b"   ").take(3).copied().collect();
                self.bulk(b"=", &[&format[..], b":", &text.as_bytes()].concat())?;
            } else {
                self.bulk(b"$", &text.as_bytes())?;
            }
        } else {
            return Ok(false);
        }

        // Charge extra steps, because the conversion can cost much more than the output size suggests.
        self.context.limits.spend_values(32)?;
        Ok(true)
    }

    /// Writes a map or set. The header is written last, because a weak table can lose entries during iteration.
    fn members(&mut self, table: &Table, is_map: bool, depth: usize) -> Outcome<()> {
        let start = self.out.len();
        let mut count = 0_usize;
        for pair in table.pairs::<Value, Value>() {
            let (key, value) = pair?;
            self.value(&key, depth)?;
            if is_map {
                self.value(&value, depth)?;
            }
            count += 1;
        }

        let body_bytes = self.out.len() - start;
        match (self.is_resp3, is_map) {
            (true, true) => self.head(b"%", count),
            (true, false) => self.head(b"~", count),
            (false, true) => self.head(b"*", 2 * count),
            (false, false) => self.head(b"*", count),
        }?;
        self.out[start..].rotate_left(body_bytes);
        self.context.limits.check()
    }

    fn line_or_bulk(&mut self, kind: &[u8], text: &[u8]) -> Outcome<()> {
        if self.is_resp3 { self.line(kind, text) } else { self.bulk(b"$", text) }
    }

    fn bulk(&mut self, kind: &[u8], bytes: &[u8]) -> Outcome<()> {
        self.head(kind, bytes.len())?;
        self.line(b"", bytes)
    }

    fn head(&mut self, kind: &[u8], number: impl itoa::Integer) -> Outcome<()> {
        self.line(kind, itoa::Buffer::new().format(number).as_bytes())
    }

    fn line(&mut self, kind: &[u8], text: &[u8]) -> Outcome<()> {
        if self.out.len() + kind.len() + text.len() + 2 > self.end_max {
            return Err(self.context.limits.abort(Failure::Memory));
        }
        self.context.limits.spend(text.len())?;
        for part in [kind, text, b"\r\n"] {
            self.out.extend_from_slice(part);
        }
        Ok(())
    }
}

pub(crate) fn one_line(text: &[u8]) -> Vec<u8> {
    text.iter().map(|&byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte }).collect()
}

pub(crate) fn trim_newlines(mut text: &[u8]) -> &[u8] {
    while let [rest @ .., b'\r' | b'\n'] = text {
        text = rest;
    }
    text
}
