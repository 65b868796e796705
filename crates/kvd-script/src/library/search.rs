//! Implements `string.find`, `match`, `gmatch` and `gsub` with an interruptible matcher.

use std::ops::Range;

use mlua::{Function, MultiValue, Value};

use super::pattern::{Capture, Matcher};
use super::string::from_start;
use crate::context::OWN_CHUNK;
use crate::fault::{Outcome, bad_argument, fail};
use crate::native::{self, Call, Library, Text, is_true, type_name, until_nul};

/// Lua helpers for `gmatch` and `gsub`. The `gmatch` iterator is a Lua closure so that Lua accounts for its memory and
/// collects it.
const HELPERS: &str = "local next_match = ...
    return function(subject, pattern)
      local from = 0
      local function keep(next_from, ...) from = next_from return ... end
      return function() return keep(next_match(subject, pattern, from)) end
    end, function(map, key) return map[key] end";

pub(super) fn install(library: &Library<'_>) -> mlua::Result<()> {
    let next_match = native::function(library.lua, library.context, Box::new(next_match))?;
    let (iterate, index): (Function, Function) = library.lua.load(HELPERS).set_name(OWN_CHUNK).call(next_match)?;
    library.add("find", |call| search(call, true))?;
    library.add("match", |call| search(call, false))?;
    library.add("gsub", move |call| substitute(call, &index))?;
    library.add("gmatch", move |call| {
        call.text(1).and(call.text(2))?;
        call.invoke(&iterate, (call.value(1), call.value(2)))
    })?;
    library.table.raw_set("gfind", library.table.raw_get::<Value>("gmatch")?)
}

fn without_anchor(pattern: &[u8]) -> (&[u8], bool) {
    let pattern = until_nul(pattern);
    pattern.strip_prefix(b"^").map_or((pattern, false), |rest| (rest, true))
}

fn search(call: &Call<'_>, is_find: bool) -> Outcome<MultiValue> {
    let subject = call.text(1)?;
    let text = call.text(2)?;
    let from = from_start(call.integer_or(3, 1)?, subject.len()).saturating_sub(1).min(subject.len());
    let (pattern, is_anchored) = without_anchor(&text);
    let mut matcher = Matcher::new(call.limits, &subject, pattern);

    let is_special = |byte: &u8| matches!(byte, b'^' | b'$' | b'*' | b'+' | b'?' | b'.' | b'(' | b'[' | b'%' | b'-');
    let found = if is_find && (is_true(call.value(4)) || !is_anchored && !pattern.iter().any(is_special)) {
        call.limits.spend(subject.len() - from + text.len())?;
        memchr::memmem::find(&subject[from..], &text).map(|at| from + at..from + at + text.len())
    } else {
        matcher.find(from, is_anchored)?
    };

    match found {
        None => Ok(MultiValue::from_vec(vec![Value::Nil])),
        Some(whole) if is_find => {
            let ends = [whole.start + 1, whole.end].map(|at| Ok(Value::Integer(at as i64)));
            ends.into_iter()
                .chain((0..matcher.captures.len()).map(|index| capture(call, &matcher, &whole, index)))
                .collect()
        }
        Some(whole) => captures(call, &matcher, &whole),
    }
}

/// Advances a `gmatch` iterator. Returns the offset for the next search, followed by the captures.
fn next_match(call: &Call<'_>) -> Outcome<MultiValue> {
    let subject = call.text(1)?;
    let pattern = call.text(2)?;
    let from = call.integer(3)? as usize;
    let mut matcher = Matcher::new(call.limits, &subject, until_nul(&pattern));
    let (next_from, mut results) = match matcher.find(from, false)? {
        Some(whole) => (whole.end + usize::from(whole.is_empty()), captures(call, &matcher, &whole)?),
        None => (from, MultiValue::new()),
    };
    results.push_front(Value::Integer(next_from as i64));
    Ok(results)
}

fn captures(call: &Call<'_>, matcher: &Matcher<'_>, whole: &Range<usize>) -> Outcome<MultiValue> {
    (0..matcher.captures.len().max(1)).map(|index| capture(call, matcher, whole, index)).collect()
}

/// Returns the capture at `index`. If the pattern has no captures, index 0 is the entire match.
fn capture(call: &Call<'_>, matcher: &Matcher<'_>, whole: &Range<usize>, index: usize) -> Outcome<Value> {
    call.limits.spend_values(1)?;
    match matcher.captures.get(index) {
        Some(&Capture::Closed(start, end)) => call.string(&matcher.subject[start..end]),
        Some(&Capture::Position(at)) => Ok(Value::Integer(at as i64 + 1)),
        Some(Capture::Open(_)) => fail("unfinished capture"),
        None if index == 0 => call.string(&matcher.subject[whole.clone()]),
        None => fail("invalid capture index"),
    }
}

fn substitute(call: &Call<'_>, index: &Function) -> Outcome<(Value, i64)> {
    let subject = call.text(1)?;
    let pattern = call.text(2)?;
    let (pattern, is_anchored) = without_anchor(&pattern);
    let count_max = call.integer_or(4, i64::MAX)?.min(if is_anchored { 1 } else { i64::MAX });
    let replacement = call.value(3);
    let template = Text::of(call.value(3));
    if template.is_none() && !replacement.is_function() && !replacement.is_table() {
        return bad_argument(3, "string/function/table expected");
    }

    let mut matcher = Matcher::new(call.limits, &subject, pattern);
    let mut out = Vec::new();
    let mut copied = 0;
    let mut from = 0;
    let mut count = 0;
    while count < count_max
        && let Some(whole) = matcher.find(from, is_anchored)?
    {
        call.limits.append(&mut out, &subject[copied..whole.start])?;
        if let Some(template) = &template {
            expand(call, &matcher, &whole, template, &mut out)?;
        } else {
            let value = call.limits.holding(out.len() + matcher.memory_bytes(), || match replacement {
                Value::Function(function) => call.invoke(function, captures(call, &matcher, &whole)?),
                table => call.invoke(index, (table, capture(call, &matcher, &whole, 0)?)),
            })?;
            match Text::of(&value) {
                Some(text) => call.limits.append(&mut out, &text)?,
                None if is_true(&value) => return fail(format!("invalid replacement value (a {})", type_name(&value))),
                None => call.limits.append(&mut out, &subject[whole.clone()])?,
            }
        }
        copied = whole.end;
        from = whole.end + usize::from(whole.is_empty());
        count += 1;
    }

    call.limits.append(&mut out, &subject[copied..])?;
    Ok((call.string(&out)?, count))
}

fn expand(
    call: &Call<'_>,
    matcher: &Matcher<'_>,
    whole: &Range<usize>,
    mut template: &[u8],
    out: &mut Vec<u8>,
) -> Outcome<()> {
    while let Some(percent) = memchr::memchr(b'%', template) {
        call.limits.append(out, &template[..percent])?;
        // If the template ends with `%`, Lua reads the terminating NUL as the escaped character.
        match template.get(percent + 1).copied().unwrap_or(0) {
            b'0' => call.limits.append(out, &matcher.subject[whole.clone()])?,
            digit @ b'1'..=b'9' => {
                let value = capture(call, matcher, whole, usize::from(digit - b'1'))?;
                call.limits.append(out, &Text::of(&value).expect("a capture is a string or a number"))?;
            }
            other => out.push(other),
        }
        template = template.get(percent + 2..).unwrap_or_default();
    }
    call.limits.append(out, template)
}
