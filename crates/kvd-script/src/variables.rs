//! Detects whether an interrupted call has changed the variables of its library.
//!
//! Such a call may have left the variables half changed, so the library would have to be loaded again, at a cost that grows with
//! its size. Conflicts interrupt many calls, but few functions change any variable. A function can change only its upvalues and
//! the values that they refer to, so a hash of those values suffices to show that nothing has changed.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::mem::discriminant;

use mlua::{Function, Lua, Value};

use crate::stack::upvalues;

/// The most values that are hashed. It keeps the time below about 0.2 ms, and the handles within the limit of mlua.
const VALUES_MAX: usize = 4096;
/// The number of a string's bytes that count as a further value.
const BYTES_PER_VALUE: usize = 64;

/// Returns a hash of all values that `function` can change. Returns `None` if there are too many, or if one cannot be inspected.
pub(crate) fn fingerprint(lua: &Lua, function: Function) -> Option<u64> {
    let mut hasher = DefaultHasher::new();
    let mut visited = BTreeSet::new();
    let mut pending = vec![Value::Function(function)];
    let mut count = 0;

    while let Some(value) = pending.pop() {
        let pending_before = pending.len();
        discriminant(&value).hash(&mut hasher);
        match &value {
            Value::Nil => {}
            Value::Boolean(truth) => truth.hash(&mut hasher),
            Value::Integer(integer) => integer.hash(&mut hasher),
            Value::Number(number) => number.to_bits().hash(&mut hasher),
            Value::String(string) => {
                let bytes = string.as_bytes();
                count += bytes.len() / BYTES_PER_VALUE;
                (count <= VALUES_MAX).then(|| bytes[..].hash(&mut hasher))?;
            }
            Value::LightUserData(_) | Value::Function(_) | Value::Table(_) => value.to_pointer().hash(&mut hasher),
            _ => return None,
        }

        match &value {
            Value::Function(function) if visited.insert(value.to_pointer()) => {
                pending.extend(upvalues(lua, function).ok()?);
            }
            Value::Table(table) if visited.insert(value.to_pointer()) => {
                pending.push(table.metatable().map_or(Value::Nil, Value::Table));
                let pairs_max = (VALUES_MAX - count) / 2 + 1;
                for pair in table.pairs::<Value, Value>().take(pairs_max) {
                    pending.extend(<[Value; 2]>::from(pair.ok()?));
                }
            }
            _ => {}
        }

        let children = pending.len() - pending_before;
        children.hash(&mut hasher);
        count += children;
        if count > VALUES_MAX {
            return None;
        }
    }
    Some(hasher.finish())
}
