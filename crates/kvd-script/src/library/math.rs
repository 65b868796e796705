//! Replacements in the `math` library. Lua's `random` shares one generator between all threads. Its `min` and `max`
//! can parse thousands of long strings in one call.

use crate::fault::{Outcome, bad_argument, fail};
use crate::native::{Call, Library};
use crate::stack::{Exit, Stack};

pub(super) fn install(library: &Library<'_>) -> mlua::Result<()> {
    library.add_direct("min", |stack| extreme(stack, f64::lt))?;
    library.add_direct("max", |stack| extreme(stack, f64::gt))?;
    library.add("random", random)?;
    library.add("randomseed", |call| {
        call.context.random.set(u64::from(call.integer(1)? as u32) << 16 | 0x330E);
        Ok(())
    })
}

fn extreme(stack: &Stack<'_>, beats: fn(&f64, &f64) -> bool) -> Outcome<Exit> {
    let mut best = stack.number(1)?;
    for at in 2..=stack.count() {
        let number = stack.number(at)?;
        if beats(&number, &best) {
            best = number;
        }
    }

    stack.push_number(best)?;
    Ok(Exit::Return)
}

/// Implements `math.random` with the POSIX `lrand48` generator, so that a given seed yields the same numbers as in
/// Redis.
fn random(call: &Call<'_>) -> Outcome<f64> {
    let state = call.context.random.get().wrapping_mul(0x5_DEEC_E66D).wrapping_add(11) % (1 << 48);
    call.context.random.set(state);
    let fraction = f64::from((state >> 17) as i32 % i32::MAX) / f64::from(i32::MAX);

    let (low, high) = match call.count() {
        0 => return Ok(fraction),
        1 => (1, call.integer(1)?),
        2 => (call.integer(1)?, call.integer(2)?),
        _ => return fail("wrong number of arguments"),
    };
    if low > high {
        return bad_argument(call.count(), "interval is empty");
    }
    Ok((fraction * (high - low + 1) as f64).floor() + low as f64)
}
