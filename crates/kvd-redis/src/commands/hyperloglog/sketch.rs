//! The registers of a HyperLogLog, and their encoding as a string in Redis's format.
//!
//! The string starts with `HYLL`, a byte for the encoding, three unused bytes, and a cached count of 8 little-endian bytes whose
//! top bit marks it as stale. The dense encoding then has 6 bits for each register, lowest bit first. The sparse encoding has
//! runs of equal registers:
//!
//! | Bits | Meaning |
//! |---|---|
//! | `00nnnnnn` | n + 1 zeros |
//! | `01nnnnnn nnnnnnnn` | n + 1 zeros |
//! | `1vvvvvnn` | n + 1 registers with the value v + 1 |

use kvd_types::Error;

use super::estimate::{REGISTER_VALUES, REGISTERS, cardinality};
use crate::arguments::invalid;

const HEADER_BYTES: usize = 16;
const DENSE: u8 = 0;
const SPARSE: u8 = 1;
const DENSE_BYTES: usize = HEADER_BYTES + REGISTERS * 6 / 8;
const SPARSE_BYTES_MAX: usize = 3_000;
const SPARSE_VALUE_MAX: u8 = 32;
const SPARSE_RUN_MAX: usize = 4;

const CORRUPTED: Error = invalid("INVALIDOBJ Corrupted HLL object detected");

pub(super) enum Sketch {
    /// The index and value of each register that is not zero, in the order of indexes.
    Sparse(Vec<(u16, u8)>),
    /// The whole string.
    Dense(Vec<u8>),
}

/// Checks that a string has the header and the length of a HyperLogLog. Returns its cached count, unless that is stale.
pub(super) fn check_header(string: &[u8]) -> Result<Option<i64>, Error> {
    match string.first_chunk::<HEADER_BYTES>() {
        Some(&[b'H', b'Y', b'L', b'L', encoding, _, _, _, ref count @ ..])
            if encoding == SPARSE || encoding == DENSE && string.len() == DENSE_BYTES =>
        {
            Ok(Some(i64::from_le_bytes(*count)).filter(|count| *count >= 0))
        }
        _ => Err(invalid("WRONGTYPE Key is not a valid HyperLogLog string value.")),
    }
}

/// Returns a header with a stale count.
fn header(encoding: u8) -> Vec<u8> {
    [&b"HYLL"[..], &[encoding, 0, 0, 0], &i64::MIN.to_le_bytes()].concat()
}

/// Returns the position in a dense string of the three bytes that hold a register, and the register's offset in bits.
fn dense_position(index: usize) -> (usize, usize) {
    (HEADER_BYTES + index / 4 * 3, index % 4 * 6)
}

fn word_of(bytes: &[u8]) -> u32 {
    u32::from_le_bytes([bytes[0], bytes[1], bytes[2], 0])
}

impl Sketch {
    pub(super) const EMPTY: Sketch = Sketch::Sparse(Vec::new());

    pub(super) fn decode(string: Vec<u8>) -> Result<Sketch, Error> {
        check_header(&string)?;
        if string[4] == DENSE {
            return Ok(Sketch::Dense(string));
        }

        let mut registers = Vec::new();
        let mut index = 0;
        let mut runs = string[HEADER_BYTES..].iter();
        while let Some(&code) = runs.next() {
            let low_bits = usize::from(code & 0x3f);
            let (value, len) = match code {
                0x00..0x40 => (0, low_bits + 1),
                0x40..0x80 => (0, (low_bits << 8 | usize::from(*runs.next().ok_or(CORRUPTED)?)) + 1),
                _ => ((code >> 2 & 0x1f) + 1, low_bits % SPARSE_RUN_MAX + 1),
            };
            if index + len > REGISTERS {
                return Err(CORRUPTED);
            }

            if value > 0 {
                registers.extend((index..index + len).map(|index| (index as u16, value)));
            }
            index += len;
        }

        if index == REGISTERS { Ok(Sketch::Sparse(registers)) } else { Err(CORRUPTED) }
    }

    /// Returns the string, which is sparse if the sketch was sparse so far and is still small.
    pub(super) fn encode(mut self) -> Vec<u8> {
        if let Sketch::Sparse(registers) = &self
            && let Some(string) = encode_sparse(registers)
        {
            return string;
        }

        self.make_dense();
        let Sketch::Dense(mut string) = self else { unreachable!("the sketch was just made dense") };
        string[..HEADER_BYTES].copy_from_slice(&header(DENSE));
        string
    }

    fn make_dense(&mut self) {
        if let Sketch::Sparse(_) = self {
            let sparse = std::mem::replace(self, Sketch::Dense(vec![0; DENSE_BYTES]));
            self.merge(&sparse);
        }
    }

    /// Raises a register to `value`. Returns whether it was lower.
    pub(super) fn raise(&mut self, index: usize, value: u8) -> bool {
        match self {
            Sketch::Sparse(registers) => {
                match registers.binary_search_by_key(&(index as u16), |(index, _)| *index) {
                    Ok(at) if registers[at].1 >= value => return false,
                    Ok(at) => registers[at].1 = value,
                    Err(at) => registers.insert(at, (index as u16, value)),
                }

                // This bounds the cost of an insertion.
                if registers.len() > SPARSE_BYTES_MAX {
                    self.make_dense();
                }
            }
            Sketch::Dense(string) => {
                let (at, shift) = dense_position(index);
                let word = word_of(&string[at..]);
                if word >> shift & 0x3f >= u32::from(value) {
                    return false;
                }

                let raised = word & !(0x3f << shift) | u32::from(value) << shift;
                string[at..at + 3].copy_from_slice(&raised.to_le_bytes()[..3]);
            }
        }
        true
    }

    /// Adds the elements of another sketch. Returns whether any register has changed.
    pub(super) fn merge(&mut self, other: &Sketch) -> bool {
        if let Sketch::Dense(_) = other {
            self.make_dense();
        }

        let mut has_changed = false;
        other.visit(|index, value| has_changed |= self.raise(index, value));
        has_changed
    }

    /// Visits the index and value of each register, except that a sparse sketch omits zeros.
    fn visit(&self, mut visit: impl FnMut(usize, u8)) {
        match self {
            Sketch::Sparse(registers) => {
                for (index, value) in registers {
                    visit(usize::from(*index), *value);
                }
            }
            Sketch::Dense(string) => {
                for (group, word) in string[HEADER_BYTES..].chunks_exact(3).map(word_of).enumerate() {
                    for at in 0..4 {
                        visit(group * 4 + at, (word >> (at * 6) & 0x3f) as u8);
                    }
                }
            }
        }
    }

    pub(super) fn count(&self) -> i64 {
        let mut histogram = [0; REGISTER_VALUES];
        self.visit(|_, value| histogram[usize::from(value)] += 1);
        histogram[0] = REGISTERS as u32 - histogram[1..].iter().sum::<u32>();
        cardinality(&histogram)
    }
}

/// Returns the sparse string, or `None` if it would be too long or a value is too high for it.
fn encode_sparse(registers: &[(u16, u8)]) -> Option<Vec<u8>> {
    let push_zeros = |string: &mut Vec<u8>, len: usize| match len {
        0 => {}
        1..=64 => string.push(len as u8 - 1),
        _ => string.extend((0x4000 | (len as u16 - 1)).to_be_bytes()),
    };

    let mut string = header(SPARSE);
    let mut next = 0;
    let runs = registers.chunk_by(|a, b| a.0 + 1 == b.0 && a.1 == b.1);
    for run in runs.flat_map(|run| run.chunks(SPARSE_RUN_MAX)) {
        let index = usize::from(run[0].0);
        let value = run[0].1;
        if value > SPARSE_VALUE_MAX {
            return None;
        }

        push_zeros(&mut string, index - next);
        string.push(0x80 | (value - 1) << 2 | (run.len() as u8 - 1));
        next = index + run.len();
    }

    push_zeros(&mut string, REGISTERS - next);
    (string.len() <= SPARSE_BYTES_MAX).then_some(string)
}
