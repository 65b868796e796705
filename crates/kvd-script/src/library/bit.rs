//! The `bit` library: operations on signed 32-bit integers, with the interface of LuaBitOp.

use mlua::Value;

use crate::fault::Outcome;
use crate::native::{Call, Library};

pub(super) fn install(library: &Library<'_>) -> mlua::Result<()> {
    let unary = |name, apply: fn(i32) -> i32| library.add(name, move |call| Ok(f64::from(apply(bits(call, 1)?))));
    unary("tobit", |bits| bits)?;
    unary("bnot", |bits| !bits)?;
    unary("bswap", i32::swap_bytes)?;

    let fold = |name, apply: fn(i32, i32) -> i32| {
        library.add(name, move |call| {
            (2..=call.count()).try_fold(bits(call, 1)?, |all, at| Ok(apply(all, bits(call, at)?))).map(f64::from)
        })
    };
    fold("band", |a, b| a & b)?;
    fold("bor", |a, b| a | b)?;
    fold("bxor", |a, b| a ^ b)?;

    let shift = |name, apply: fn(i32, u32) -> i32| {
        library.add(name, move |call| Ok(f64::from(apply(bits(call, 1)?, bits(call, 2)? as u32 % 32))))
    };
    shift("lshift", i32::wrapping_shl)?;
    shift("rshift", |bits, by| (bits as u32 >> by) as i32)?;
    shift("arshift", i32::wrapping_shr)?;
    shift("rol", i32::rotate_left)?;
    shift("ror", i32::rotate_right)?;
    library.add("tohex", to_hex)
}

/// Converts an argument to a 32-bit integer. Adding 2^52 + 2^51 rounds the number and leaves the result in the low bits
/// of the mantissa.
fn bits(call: &Call<'_>, at: usize) -> Outcome<i32> {
    Ok((call.number(at)? + (3_u64 << 51) as f64).to_bits() as i32)
}

fn to_hex(call: &Call<'_>) -> Outcome<Value> {
    let value = bits(call, 1)?;
    let digits = if call.count() < 2 { 8 } else { bits(call, 2)? };
    let hex = if digits < 0 { format!("{value:08X}") } else { format!("{value:08x}") };
    call.string(&hex.as_bytes()[8 - digits.unsigned_abs().min(8) as usize..])
}
