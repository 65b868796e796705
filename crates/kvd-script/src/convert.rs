//! Converts RESP replies to Lua values and script results to RESP, following the rules of Redis.

use std::str::FromStr;

use mlua::{Lua, LuaString, Table, Value};

use crate::context::Context;
use crate::fault::{Fault, Outcome};
use crate::native::{Call, until_nul};
use crate::number;
use crate::run::{Failure, Run};
use crate::stack::Stack;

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

/// Pushes a table with a single field, whose value `push_value` pushes.
pub(crate) fn push_tagged(stack: &Stack<'_>, field: &str, mut push_value: impl FnMut() -> Outcome<()>) -> Outcome<()> {
    stack.push_table(1, |_| {
        stack.push_string(field.as_bytes())?;
        push_value()
    })
}

/// Parses one RESP reply from the front of `rest`, and pushes it as a Lua value.
pub(crate) fn push_reply(stack: &Stack<'_>, rest: &mut &[u8]) -> Outcome<()> {
    stack.limits.spend_values(1)?;
    let line_bytes = rest.iter().position(|byte| *byte == b'\r').ok_or_else(malformed)?;
    let (kind, line) = take_line(rest, line_bytes)?.split_first().ok_or_else(malformed)?;

    match kind {
        b':' => stack.push_number(parse_integer(line)? as f64),
        b'$' | b'*' if line == b"-1" => stack.push_boolean(false),
        b'$' => stack.push_string(take_line(rest, parse_count(line, rest)?)?),
        b'+' => push_tagged(stack, "ok", || stack.push_string(line)),
        b'-' => push_tagged(stack, "err", || stack.push_string(line)),
        b'_' => stack.push_nil(),
        b'#' => stack.push_boolean(line == b"t"),
        b',' => push_tagged(stack, "double", || stack.push_number(parse(line)?)),
        b'(' => push_tagged(stack, "big_number", || stack.push_string(line)),
        b'=' => {
            let (format, text) =
                take_line(rest, parse_count(line, rest)?)?.split_at_checked(4).ok_or_else(malformed)?;
            let parts = [(b"format", &format[..3]), (b"string", text)];
            let push_part = |index: usize| {
                let (name, value) = parts[index];
                stack.push_string(name)?;
                stack.push_string(value)
            };
            push_tagged(stack, "verbatim_string", || stack.push_table(parts.len(), push_part))
        }
        b'*' => stack.push_array(parse_count(line, rest)?, |_| push_reply(stack, rest)),
        b'%' => push_tagged(stack, "map", || push_members(stack, parse_count(line, rest)?, true, rest)),
        b'~' => push_tagged(stack, "set", || push_members(stack, parse_count(line, rest)?, false, rest)),
        _ => Err(malformed()),
    }
}

/// Pushes the entries of a map as a table, or the members of a set as a table whose values are `true`.
fn push_members(stack: &Stack<'_>, count: usize, is_map: bool, rest: &mut &[u8]) -> Outcome<()> {
    stack.push_table(count, |_| {
        push_reply(stack, rest)?;
        if is_map { push_reply(stack, rest) } else { stack.push_boolean(true) }
    })
}

/// Parses the number of elements or bytes that follow in `rest`.
fn parse_count(line: &[u8], rest: &[u8]) -> Outcome<usize> {
    let count = usize::try_from(parse_integer(line)?);
    count.ok().filter(|count| *count <= rest.len()).ok_or_else(malformed)
}

fn parse_integer(line: &[u8]) -> Outcome<i64> {
    number::parse_digits(line).map_or_else(|| parse(line), Ok)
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

/// Appends a script's result to a buffer as RESP. It runs no Lua code, because table reads bypass metatables.
pub(crate) struct Writer<'a> {
    context: &'a Context,
    fields: &'a Fields,
    /// Whether the client uses RESP3.
    is_resp3: bool,
    /// The maximum length of `out`.
    end_max: usize,
    out: &'a mut Vec<u8>,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(context: &'a Context, fields: &'a Fields, run: &Run<'_>, out: &'a mut Vec<u8>) -> Writer<'a> {
        let end_max = out.len().saturating_add(run.reply_bytes_max);
        Writer { context, fields, is_resp3: run.is_resp3, end_max, out }
    }

    pub(crate) fn result(&mut self, value: &Value) -> Outcome<()> {
        self.value(value, 0)
    }

    pub(crate) fn string_result(&mut self, bytes: &[u8]) -> Outcome<()> {
        self.context.limits.spend_values(1)?;
        self.bulk(b"$", bytes)
    }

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
