//! The sparse encoding of a HyperLogLog's registers, which has runs of equal registers.
//!
//! | Bits | Meaning |
//! |---|---|
//! | `00nnnnnn` | n + 1 zeros |
//! | `01nnnnnn nnnnnnnn` | n + 1 zeros |
//! | `1vvvvvnn` | n + 1 registers with the value v + 1 |

use std::hint;

use kvd_types::Error;

use super::estimate::{REGISTERS, cardinality_of_weights, weight};
use crate::arguments::invalid;

pub(super) const VALUE_MAX: u8 = 32;
const RUN_MAX: usize = 4;

const CORRUPTED: Error = invalid("INVALIDOBJ Corrupted HLL object detected");

/// The meaning of a run's first byte.
#[derive(Clone, Copy)]
struct Code {
    value: u8,
    /// The number of registers, to which a second byte is added.
    len: u16,
    nonzero_len: u32,
    weights: u64,
}

/// The kinds of runs follow each other at random, so a table is faster than branches.
static CODES: [Code; 256] = {
    let mut codes = [Code { value: 0, len: 0, nonzero_len: 0, weights: 0 }; 256];
    let mut byte = 0;
    while byte < codes.len() {
        let code = &mut codes[byte];
        match byte {
            0x00..0x40 => code.len = byte as u16 + 1,
            0x40..0x80 => code.len = (byte as u16 - 0x40) * 256 + 1,
            _ => {
                code.value = (byte >> 2 & 0x1f) as u8 + 1;
                code.len = (byte % RUN_MAX) as u16 + 1;
                code.nonzero_len = code.len as u32;
                code.weights = code.len as u64 * weight(code.value);
            }
        }
        byte += 1;
    }
    codes
};

/// Removes the first run, and returns its code and its length. An incomplete run is longer than any valid one.
#[inline(always)]
fn take_run(runs: &mut &[u8]) -> Option<(&'static Code, usize)> {
    let byte = *runs.split_off_first()?;
    let code = &CODES[usize::from(byte)];
    let mut len = usize::from(code.len);
    if (0x40..0x80).contains(&byte) {
        hint::cold_path();
        len += runs.split_off_first().map_or(REGISTERS, |second| usize::from(*second));
    }
    Some((code, len))
}

/// Returns the first eight runs if each has one byte, which is usual in a long string.
#[inline(always)]
fn short_runs(runs: &[u8]) -> Option<&[u8; 8]> {
    let bytes = runs.first_chunk()?;
    let word = u64::from_ne_bytes(*bytes);
    (word & !(word >> 1) & 0x4040_4040_4040_4040 == 0).then_some(bytes)
}

/// Returns the number of registers in the result of [`short_runs`].
#[inline(always)]
fn len_of(short_runs: &[u8; 8]) -> usize {
    short_runs.iter().map(|byte| CODES[usize::from(*byte)].len).sum::<u16>().into()
}

/// Appends `len` registers with a value of at most [`VALUE_MAX`].
#[inline]
fn push_runs(to: &mut Vec<u8>, value: u8, len: usize) {
    match (value, len) {
        (_, 0) => {}
        (0, 1..=64) => to.push(len as u8 - 1),
        (0, _) => to.extend((0x4000 | (len as u16 - 1)).to_be_bytes()),
        _ => {
            for start in (0..len).step_by(RUN_MAX) {
                to.push(0x80 | (value - 1) << 2 | ((len - start).min(RUN_MAX) as u8 - 1));
            }
        }
    }
}

/// Checks the runs, and estimates the number of distinct elements.
pub(super) fn count(mut runs: &[u8]) -> Result<i64, Error> {
    let mut total = 0;
    let mut nonzero = 0_u32;
    let mut weights = 0_u64;
    let mut add = |code: &Code| {
        nonzero = nonzero.wrapping_add(code.nonzero_len);
        weights = weights.wrapping_add(code.weights);
    };
    while let Some((code, len)) = take_run(&mut runs) {
        total += len;
        add(code);

        while let Some(bytes) = short_runs(runs) {
            total += len_of(bytes);
            for byte in bytes {
                add(&CODES[usize::from(*byte)]);
            }
            runs = &runs[bytes.len()..];
        }
    }

    if total != REGISTERS {
        return Err(CORRUPTED);
    }
    Ok(cardinality_of_weights(weights, REGISTERS as u32 - nonzero))
}

/// Returns `header` and a copy of the runs in which one register is raised to `value`, or `None` if the register is not lower.
/// The value must not exceed [`VALUE_MAX`].
pub(super) fn raised(header: &[u8], runs: &[u8], index: usize, value: u8) -> Result<Option<Vec<u8>>, Error> {
    let mut after = runs;
    let mut end = 0;
    let mut previous = runs;
    let mut current = runs;
    let (code, len) = loop {
        let Some((code, len)) = take_run(&mut after) else { return Err(CORRUPTED) };
        end += len;
        if end > index {
            break (code, len);
        }
        previous = current;

        while let Some(bytes) = short_runs(after)
            && end + len_of(bytes) <= index
        {
            end += len_of(bytes);
            previous = &after[bytes.len() - 1..];
            after = &after[bytes.len()..];
        }
        current = after;
    };
    if end > REGISTERS {
        return Err(CORRUPTED);
    }
    if code.value >= value {
        return Ok(None);
    }

    // The register splits its run, and joins the neighbouring runs that have its new value.
    let len_after = end - index - 1;
    let len_before = len - len_after - 1;
    let equal_len = |mut runs: &[u8]| take_run(&mut runs).filter(|(code, _)| code.value == value).map(|(_, len)| len);
    let mut joined_len = 1;
    if len_before == 0
        && let Some(len) = equal_len(previous)
    {
        joined_len += len;
        current = previous;
    }
    if len_after == 0
        && let Some(len) = equal_len(after)
    {
        joined_len += len;
        after = &after[1..];
    }

    let mut string = Vec::with_capacity(header.len() + runs.len() + 3);
    string.extend_from_slice(header);
    string.extend_from_slice(&runs[..runs.len() - current.len()]);
    push_runs(&mut string, code.value, len_before);
    push_runs(&mut string, value, joined_len);
    push_runs(&mut string, code.value, len_after);
    string.extend_from_slice(after);
    Ok(Some(string))
}

/// Returns the index and value of each register that is not zero, in the order of indexes.
pub(super) fn decode(mut runs: &[u8]) -> Result<Vec<(u16, u8)>, Error> {
    let mut registers = Vec::with_capacity(runs.len().min(REGISTERS));
    let mut index = 0;
    while let Some((code, len)) = take_run(&mut runs) {
        if index + len > REGISTERS {
            return Err(CORRUPTED);
        }

        for offset in 0..code.nonzero_len {
            registers.push((index as u16 + offset as u16, code.value));
        }
        index += len;
    }

    if index == REGISTERS { Ok(registers) } else { Err(CORRUPTED) }
}

/// Reverses [`decode`], and returns `header` and the runs.
pub(super) fn encode(header: &[u8], registers: &[(u16, u8)]) -> Vec<u8> {
    let mut string = Vec::with_capacity(header.len() + 3 * registers.len() + 2);
    string.extend_from_slice(header);

    let mut next = 0;
    for run in registers.chunk_by(|a, b| a.0 + 1 == b.0 && a.1 == b.1) {
        let index = usize::from(run[0].0);
        push_runs(&mut string, 0, index - next);
        push_runs(&mut string, run[0].1, run.len());
        next = index + run.len();
    }

    push_runs(&mut string, 0, REGISTERS - next);
    string
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::super::dense;
    use super::*;

    #[test]
    fn raising_a_register_changes_no_other_register() {
        let mut rng = fastrand::Rng::with_seed(1);
        for (indexes, value_max) in [(0..40, 3), (0..300, 2), (REGISTERS - 40..REGISTERS, 2), (0..REGISTERS, VALUE_MAX)]
        {
            let mut runs = encode(&[], &[]);
            let mut model = BTreeMap::new();
            let mut registers = [0; dense::BYTES];
            for _ in 0..300 {
                let index = rng.usize(indexes.clone());
                let value = rng.u8(1..=value_max);
                let changed = raised(&[], &runs, index, value).unwrap();
                assert_eq!(changed.is_some(), dense::get(&registers, index) < value);

                if let Some(changed) = changed {
                    runs = changed;
                    model.insert(index as u16, value);
                    dense::set(&mut registers, index, value);
                }
                assert!(decode(&runs).unwrap().into_iter().eq(model.clone()));
            }
            assert_eq!(count(&runs).unwrap(), dense::count(&registers));
        }
    }
}
