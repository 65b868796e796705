//! Replacements in the `string` library, apart from the functions that take patterns.

use mlua::{Function, MultiValue, Value};

use crate::fault::{Outcome, bad_argument, fail};
use crate::limits::RESULTS_MAX;
use crate::native::{Call, Library, Text, until_nul};
use crate::number;

pub(super) fn install(library: &Library<'_>) -> mlua::Result<()> {
    let stock_format: Function = library.table.raw_get("format")?;
    library.add("format", move |call| format(call, &stock_format))?;
    library.add("rep", repeat)?;
    library.add("byte", bytes)?;
    library.add("char", |call| {
        let byte = |at| u8::try_from(call.integer(at)?).or_else(|_| bad_argument(at, "invalid value"));
        call.string(&(1..=call.count()).map(byte).collect::<Outcome<Vec<u8>>>()?)
    })?;
    // Lua's built-in versions of these functions produce garbage several times the size of the string.
    library.add("lower", |call| call.string(&call.text(1)?.to_ascii_lowercase()))?;
    library.add("upper", |call| call.string(&call.text(1)?.to_ascii_uppercase()))?;
    library.add("reverse", |call| call.string(&call.text(1)?.iter().rev().copied().collect::<Vec<u8>>()))?;
    library.table.raw_set("dump", Value::Nil)
}

/// Converts a string position to count from the start. Negative positions count from the end.
pub(super) fn from_start(position: i64, length: usize) -> usize {
    (if position < 0 { position + length as i64 + 1 } else { position }).max(0) as usize
}

fn repeat(call: &Call<'_>) -> Outcome<Value> {
    let text = call.text(1)?;
    let count = call.integer(2)?.max(0) as usize;
    call.limits.allow_bytes(text.len().saturating_mul(count))?;
    call.string(&text.repeat(count))
}

/// Replaces `string.byte`, which reports memory exhaustion as an error that a script could catch.
fn bytes(call: &Call<'_>) -> Outcome<MultiValue> {
    let text = call.text(1)?;
    let first = from_start(call.integer_or(2, 1)?, text.len());
    let last = from_start(call.integer_or(3, first as i64)?, text.len()).min(text.len());
    let slice = text.get(first.saturating_sub(1)..last).unwrap_or_default();
    if slice.len() + call.count() > RESULTS_MAX {
        return fail("stack overflow (string slice too long)");
    }
    call.limits.spend_values(slice.len())?;
    Ok(slice.iter().map(|&byte| Value::Integer(byte.into())).collect())
}

/// Implements `string.format`. Handles `%d` and `%s` directly, and passes other directives to the built-in `format` one
/// at a time.
fn format(call: &Call<'_>, stock: &Function) -> Outcome<Value> {
    let template = call.text(1)?;
    let mut rest = &*template;
    let mut out = Vec::new();
    let mut at = 1;
    while let Some(percent) = memchr::memchr(b'%', rest) {
        call.limits.append(&mut out, &rest[..percent])?;
        rest = &rest[percent..];
        if let Some(after) = rest.strip_prefix(b"%%") {
            out.push(b'%');
            rest = after;
            continue;
        }

        at += 1;
        if at > call.count() {
            return bad_argument(at, "no value");
        }

        let directive;
        (directive, rest) = rest.split_at(directive_length(rest)?);
        let argument = match directive {
            b"%d" => {
                out.extend_from_slice(itoa::Buffer::new().format(number::truncate(call.number(at)?)).as_bytes());
                continue;
            }
            b"%s" => {
                // Lua passes only short strings to C's `sprintf`, so only short strings are truncated at a NUL byte.
                let text = call.text(at)?;
                call.limits.append(&mut out, if text.len() < 100 { until_nul(&text) } else { &text })?;
                continue;
            }
            [.., b's' | b'q'] => call.text(at).map(|_| call.value(at).clone())?,
            _ => Value::Number(call.number(at)?),
        };
        let piece = call.invoke(stock, (call.string(directive)?, argument))?;
        call.limits.append(&mut out, &Text::of(&piece).expect("`format` returns a string"))?;
    }

    call.limits.append(&mut out, rest)?;
    call.string(&out)
}

fn directive_length(text: &[u8]) -> Outcome<usize> {
    let after_digits = |at: usize| at + text[at..].iter().take(2).take_while(|byte| byte.is_ascii_digit()).count();
    let flags = text[1..].iter().take(6).take_while(|byte| b"-+ #0".contains(byte)).count();
    if flags > 5 {
        return fail("invalid format (repeated flags)");
    }

    let mut end = after_digits(1 + flags);
    if text.get(end) == Some(&b'.') {
        end = after_digits(end + 1);
    }
    match text.get(end) {
        Some(letter) if b"cdiouxXeEfgGqs".contains(letter) => Ok(end + 1),
        Some(b'0'..=b'9') => fail("invalid format (width or precision too long)"),
        Some(0) | None => fail("invalid option '%' to 'format'"),
        Some(&other) => fail(format!("invalid option '%{}' to 'format'", char::from(other))),
    }
}
