//! The registers of a HyperLogLog, and their encoding as a string in Redis's format.
//!
//! The string starts with `HYLL`, a byte for the encoding, three unused bytes, and a cached count of 8 little-endian bytes whose
//! top bit marks it as stale. The registers follow in the [`dense`] or the [`sparse`] encoding.

use std::borrow::Cow;
use std::ops::Range;

use kvd_types::Error;

use super::estimate::{REGISTERS, cardinality_of_weights, weight};
use super::{dense, sparse};
use crate::arguments::invalid;

const HEADER_BYTES: usize = 16;
const DENSE: u8 = 0;
const SPARSE: u8 = 1;
const DENSE_BYTES: usize = HEADER_BYTES + dense::BYTES;
const SPARSE_BYTES_MAX: usize = 3_000;

/// The bit in the header's last byte that marks the cached count as stale.
const STALE: u8 = 0x80;

/// A HyperLogLog, which borrows its string until a register changes.
pub(super) enum Sketch<'s> {
    /// A whole string in the sparse encoding.
    Sparse(Cow<'s, [u8]>),
    /// The index and value of each register that is not zero, in the order of indexes. It suits many changes to a sparse sketch.
    Listed(Vec<(u16, u8)>),
    /// A whole string in the dense encoding.
    Dense(Cow<'s, [u8]>),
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

/// Returns the bytes of a dense string that hold a range of registers.
pub(super) fn dense_bytes_of(indexes: Range<usize>) -> Range<usize> {
    let bytes = dense::bytes_of(indexes);
    HEADER_BYTES + bytes.start..HEADER_BYTES + bytes.end
}

impl<'s> Sketch<'s> {
    pub(super) const EMPTY: Sketch<'static> = Sketch::Listed(Vec::new());

    pub(super) fn decode(string: Cow<'s, [u8]>) -> Result<Sketch<'s>, Error> {
        let cached_count = check_header(&string)?;
        if string[4] == DENSE {
            return Ok(Sketch::Dense(string));
        }

        // The runs of a string with a cached count were checked when they were counted.
        if cached_count.is_none() {
            sparse::count(&string[HEADER_BYTES..])?;
        }
        Ok(Sketch::Sparse(string))
    }

    /// Returns whether a change of registers leaves all other bytes of the string as they are.
    pub(super) fn has_fixed_layout(&self) -> bool {
        matches!(self, Sketch::Dense(string) if string[HEADER_BYTES - 1] & STALE != 0)
    }

    /// Returns the string. It is sparse if the sketch was sparse so far and is still small.
    ///
    /// The count of a dense string is marked as stale. A sparse string gets its count, because the next write would otherwise
    /// have to check all its runs, which costs as much.
    pub(super) fn encode(mut self) -> Result<Vec<u8>, Error> {
        if let Sketch::Listed(registers) = &self {
            self = Sketch::Sparse(sparse::encode(&[0; HEADER_BYTES], registers).into());
        }
        if matches!(&self, Sketch::Sparse(string) if string.len() > SPARSE_BYTES_MAX) {
            self.make_dense()?;
        }

        let (encoding, mut string) = match self {
            Sketch::Sparse(string) => (SPARSE, string.into_owned()),
            Sketch::Dense(string) => (DENSE, string.into_owned()),
            Sketch::Listed(_) => unreachable!("the list was just encoded"),
        };
        string[..5].copy_from_slice(&[b'H', b'Y', b'L', b'L', encoding]);
        if encoding == DENSE {
            string[HEADER_BYTES - 1] |= STALE;
        } else {
            let count = sparse::count(&string[HEADER_BYTES..])?;
            string[8..HEADER_BYTES].copy_from_slice(&count.to_le_bytes());
        }
        Ok(string)
    }

    /// Prepares a sparse sketch for many changes.
    pub(super) fn make_listed(&mut self) -> Result<(), Error> {
        if let Sketch::Sparse(string) = self {
            *self = Sketch::Listed(sparse::decode(&string[HEADER_BYTES..])?);
        }
        Ok(())
    }

    fn make_dense(&mut self) -> Result<(), Error> {
        self.make_listed()?;
        if let Sketch::Listed(registers) = self {
            let mut string = vec![0; DENSE_BYTES];
            for (index, value) in registers {
                dense::set(&mut string[HEADER_BYTES..], usize::from(*index), *value);
            }
            *self = Sketch::Dense(string.into());
        }
        Ok(())
    }

    /// Raises a register to `value`. Returns whether it was lower.
    #[inline(always)]
    pub(super) fn raise(&mut self, index: usize, value: u8) -> Result<bool, Error> {
        if value > sparse::VALUE_MAX {
            self.make_dense()?;
        }

        match self {
            Sketch::Sparse(string) => {
                let (header, runs) = string.split_at(HEADER_BYTES);
                let Some(raised) = sparse::raised(header, runs, index, value)? else { return Ok(false) };
                *string = raised.into();
            }
            Sketch::Listed(registers) => {
                match registers.binary_search_by_key(&(index as u16), |(index, _)| *index) {
                    Ok(at) if registers[at].1 >= value => return Ok(false),
                    Ok(at) => registers[at].1 = value,
                    Err(at) => registers.insert(at, (index as u16, value)),
                }

                // This bounds the cost of an insertion.
                if registers.len() > SPARSE_BYTES_MAX {
                    self.make_dense()?;
                }
            }
            Sketch::Dense(string) if dense::get(&string[HEADER_BYTES..], index) >= value => return Ok(false),
            Sketch::Dense(string) => dense::set(&mut string.to_mut()[HEADER_BYTES..], index, value),
        }
        Ok(true)
    }

    /// Adds the elements of another sketch. Returns whether any register has changed.
    pub(super) fn merge(&mut self, mut other: Sketch<'_>) -> Result<bool, Error> {
        self.make_listed()?;
        other.make_listed()?;
        if matches!(other, Sketch::Dense(_))
            || matches!(self, Sketch::Listed(registers) if registers.len() > SPARSE_BYTES_MAX)
        {
            self.make_dense()?;
        }

        match (&mut *self, other) {
            (Sketch::Dense(string), Sketch::Dense(other)) => {
                Ok(dense::merge(&mut string.to_mut()[HEADER_BYTES..], &other[HEADER_BYTES..]))
            }
            (Sketch::Listed(registers), Sketch::Listed(others)) => {
                let merged = merge_lists(registers, &others);
                let has_changed = merged != *registers;
                *registers = merged;
                Ok(has_changed)
            }
            (_, Sketch::Listed(others)) => {
                let mut has_changed = false;
                for (index, value) in others {
                    has_changed |= self.raise(index.into(), value)?;
                }
                Ok(has_changed)
            }
            _ => unreachable!("the sketches were just converted"),
        }
    }

    pub(super) fn count(&self) -> Result<i64, Error> {
        match self {
            Sketch::Sparse(string) => sparse::count(&string[HEADER_BYTES..]),
            Sketch::Dense(string) => Ok(dense::count(&string[HEADER_BYTES..])),
            Sketch::Listed(registers) => {
                let weights = registers.iter().map(|(_, value)| weight(*value)).sum();
                Ok(cardinality_of_weights(weights, (REGISTERS - registers.len()) as u32))
            }
        }
    }
}

/// Merges two lists of registers, and keeps the higher value of a register that is in both.
fn merge_lists(mut left: &[(u16, u8)], mut right: &[(u16, u8)]) -> Vec<(u16, u8)> {
    let mut merged = Vec::with_capacity(left.len() + right.len());
    while let (Some(&one), Some(&other)) = (left.first(), right.first()) {
        merged.push(if one.0 == other.0 { one.max(other) } else { one.min(other) });
        left = &left[usize::from(one.0 <= other.0)..];
        right = &right[usize::from(other.0 <= one.0)..];
    }

    merged.extend_from_slice(left);
    merged.extend_from_slice(right);
    merged
}
