//! Support for Rust functions that scripts call. Argument conversion and error messages match Lua's C library.

use std::ops::Deref;
use std::rc::Rc;

use mlua::{BorrowedBytes, Function, IntoLua, IntoLuaMulti, Lua, MultiValue, Table, Value};

use crate::context::{Context, READ_ONLY};
use crate::fault::{Outcome, bad_argument, raise};
use crate::limits::{Limits, SLOT_BYTES};
use crate::number;
use crate::stack::{self, Argument, Exit, Stack};

type Body<R> = Box<dyn Fn(&Call<'_>) -> Outcome<R>>;

/// Wraps `body` in a Lua function. The body is boxed so that mlua's generic code is instantiated only once per result
/// type.
pub(crate) fn function<R>(lua: &Lua, context: &Rc<Context>, body: Body<R>) -> mlua::Result<Function>
where
    R: IntoLuaMulti + 'static,
{
    let context = Rc::clone(context);
    lua.create_function(move |lua, values: MultiValue| {
        let call = Call { lua, context: &context, limits: &context.limits, values };
        let outcome = call.limits.spend_values(1 + call.count()).and_then(|()| body(&call));
        drop(call);
        outcome.map_err(|fault| context.throw(lua, fault, 0))
    })
}

/// A builder that adds Rust functions to a Lua library table.
pub(crate) struct Library<'a> {
    pub(crate) lua: &'a Lua,
    pub(crate) context: &'a Rc<Context>,
    pub(crate) table: Table,
}

impl Library<'_> {
    pub(crate) fn add<R>(&self, name: &str, body: impl Fn(&Call<'_>) -> Outcome<R> + 'static) -> mlua::Result<()>
    where
        R: IntoLuaMulti + 'static,
    {
        self.table.raw_set(name, function(self.lua, self.context, Box::new(body))?)
    }

    /// Adds a function that takes its arguments from Lua's stack, and pushes its results there.
    pub(crate) fn add_direct(
        &self,
        name: &str,
        body: impl Fn(&Stack<'_>) -> Outcome<Exit> + 'static,
    ) -> mlua::Result<()> {
        self.table.raw_set(name, stack::function(self.lua, self.context, Box::new(body))?)
    }
}

/// A string argument. As in Lua, a number is accepted and converted to a string.
pub(crate) enum Text {
    String(BorrowedBytes),
    Number(Vec<u8>),
}

impl Text {
    pub(crate) fn of(value: &Value) -> Option<Text> {
        if let Value::String(string) = value {
            return Some(Text::String(string.as_bytes()));
        }
        let mut digits = Vec::new();
        number::write(&mut digits, number::of(value)?, number::LUA_DIGITS);
        Some(Text::Number(digits))
    }
}

impl Deref for Text {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Text::String(bytes) => bytes,
            Text::Number(digits) => digits,
        }
    }
}

/// One call of a Rust function. Its arguments are numbered from 1.
pub(crate) struct Call<'a> {
    pub(crate) lua: &'a Lua,
    pub(crate) context: &'a Rc<Context>,
    pub(crate) limits: &'a Limits,
    pub(crate) values: MultiValue,
}

impl Call<'_> {
    pub(crate) fn count(&self) -> usize {
        self.values.len()
    }

    /// Returns the argument at position `at`, or nil if it is missing.
    pub(crate) fn value(&self, at: usize) -> &Value {
        self.values.get(at - 1).unwrap_or(&Value::Nil)
    }

    pub(crate) fn any(&self, at: usize) -> Outcome<&Value> {
        self.values.get(at - 1).map_or_else(|| bad_argument(at, "value expected"), Ok)
    }

    pub(crate) fn text(&self, at: usize) -> Outcome<Text> {
        Text::of(self.value(at)).map_or_else(|| self.expected(at, "string"), Ok)
    }

    /// Converts a number or a numeric string to a number.
    pub(crate) fn to_number(&self, value: &Value) -> Outcome<Option<f64>> {
        let Value::String(string) = value else { return Ok(number::of(value)) };
        self.limits.spend(string.as_bytes().len())?;
        Ok(self.lua.coerce_number(value.clone())?)
    }

    pub(crate) fn number(&self, at: usize) -> Outcome<f64> {
        self.to_number(self.value(at))?.map_or_else(|| self.expected(at, "number"), Ok)
    }

    /// Returns an integer argument, clamped by [`to_position`].
    pub(crate) fn integer(&self, at: usize) -> Outcome<i64> {
        self.number(at).map(to_position)
    }

    pub(crate) fn integer_or(&self, at: usize, default: i64) -> Outcome<i64> {
        if self.value(at).is_nil() { Ok(default) } else { self.integer(at) }
    }

    pub(crate) fn function(&self, at: usize) -> Outcome<&Function> {
        self.value(at).as_function().map_or_else(|| self.expected(at, "function"), Ok)
    }

    pub(crate) fn table(&self, at: usize) -> Outcome<&Table> {
        self.value(at).as_table().map_or_else(|| self.expected(at, "table"), Ok)
    }

    /// Returns the underlying table if `table` is a read-only proxy. The result must never be exposed to a script.
    pub(crate) fn proxy_target(&self, table: &Table) -> Outcome<Option<Table>> {
        if table.has_metatable() { Ok(self.context.proxies.raw_get(table)?) } else { Ok(None) }
    }

    pub(crate) fn writable_table(&self, at: usize) -> Outcome<&Table> {
        let table = self.table(at)?;
        if self.proxy_target(table)?.is_some() { raise(self.string(READ_ONLY.as_bytes())?) } else { Ok(table) }
    }

    pub(crate) fn string(&self, bytes: &[u8]) -> Outcome<Value> {
        self.context.string(self.lua, bytes)
    }

    /// Creates a table with room for an array of `capacity` values.
    pub(crate) fn new_table(&self, capacity: usize) -> Outcome<Table> {
        self.limits.allocate(self.lua, capacity * SLOT_BYTES, || self.lua.create_table_with_capacity(capacity, 0))
    }

    /// Sets a field of a table, bypassing its metatable.
    pub(crate) fn set(&self, table: &Table, key: impl IntoLua, value: &Value) -> Outcome<()> {
        self.limits.allocate(self.lua, 0, || table.raw_set(key, value))
    }

    pub(crate) fn invoke(&self, function: &Function, arguments: impl IntoLuaMulti) -> Outcome<Value> {
        self.context.invoke(self.lua, function, arguments)
    }

    fn expected<T>(&self, at: usize, kind: &str) -> Outcome<T> {
        bad_argument(at, format!("{kind} expected, got {}", self.values.get(at - 1).map_or("no value", type_name)))
    }
}

/// The argument conversions of [`Call`], for functions that work on Lua's stack.
impl Stack<'_> {
    /// Converts an argument that is a number or a numeric string to a number.
    pub(crate) fn to_number(&self, at: usize) -> Outcome<Option<f64>> {
        match self.argument(at) {
            Argument::Number(number) => Ok(Some(number)),
            Argument::String(text) => {
                self.limits.spend(text.len())?;
                Ok(number::parse_decimal(text).or_else(|| self.coerce_string(at)))
            }
            _ => Ok(None),
        }
    }

    pub(crate) fn number(&self, at: usize) -> Outcome<f64> {
        self.to_number(at)?.map_or_else(|| self.expected(at, "number"), Ok)
    }

    /// Returns a numeric argument, or `None` if it is nil or missing.
    pub(crate) fn optional_number(&self, at: usize) -> Outcome<Option<f64>> {
        if matches!(self.argument(at), Argument::Missing | Argument::Nil) {
            return Ok(None);
        }
        self.number(at).map(Some)
    }

    pub(crate) fn integer_or(&self, at: usize, default: i64) -> Outcome<i64> {
        Ok(self.optional_number(at)?.map_or(default, to_position))
    }

    pub(crate) fn expected<T>(&self, at: usize, kind: &str) -> Outcome<T> {
        bad_argument(at, format!("{kind} expected, got {}", self.type_name(at).to_string_lossy()))
    }
}

/// Truncates a number, and clamps it to 53 bits so that sums of positions cannot overflow.
fn to_position(number: f64) -> i64 {
    number::truncate(number).clamp(-(1 << 53), 1 << 53)
}

/// Returns the type name as reported by Lua's `type`.
pub(crate) fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Integer(_) => "number",
        Value::LightUserData(_) => "userdata",
        other => other.type_name(),
    }
}

pub(crate) fn is_true(value: &Value) -> bool {
    !matches!(value, Value::Nil | Value::Boolean(false))
}

/// Returns the bytes before the first NUL, which is all that a C function sees of a string.
pub(crate) fn until_nul(bytes: &[u8]) -> &[u8] {
    &bytes[..memchr::memchr(0, bytes).unwrap_or(bytes.len())]
}
