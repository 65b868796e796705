//! Implements Redis bitmap operations on values. Bit 0 is the most significant bit of the first byte, and bits past the
//! end of a value read as zero.

use std::borrow::Cow;
use std::ops::Range;

use kvd_types::ValueRef;

use kvd_resp::encode::Output;

/// A bitmap operation on one value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Bits {
    /// GETBIT or SETBIT.
    One(Field),
    Fields(Vec<Field>),
    Count(Span),
    /// BITPOS, which finds the first bit with the given value.
    Position(bool, Span),
}

/// An inclusive range within a value. Negative indexes count from the end of the value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Span {
    pub(crate) start: i64,
    pub(crate) end: Option<i64>,
    /// Whether the indexes count bits instead of bytes.
    pub(crate) in_bits: bool,
}

/// An integer bit field within a value, and the operation to apply to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Field {
    /// The position of the field's most significant bit.
    pub(crate) offset: u64,
    /// The width of the field, from 1 to 64 bits.
    pub(crate) width: u32,
    pub(crate) is_signed: bool,
    pub(crate) access: Access,
    pub(crate) overflow: Overflow,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Get,
    Set(i64),
    Increment(i64),
}

/// The BITFIELD policy for a result that does not fit in its field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

/// The bitwise operator of BITOP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operator {
    And,
    Or,
    Xor,
    Not,
}

/// Bytes that overwrite part of a value, starting at `offset`.
#[derive(Debug, PartialEq, Eq)]
pub struct Patch {
    pub offset: usize,
    pub bytes: Vec<u8>,
}

impl Bits {
    fn fields(&self) -> &[Field] {
        match self {
            Bits::One(field) => std::slice::from_ref(field),
            Bits::Fields(fields) => fields,
            Bits::Count(_) | Bits::Position(..) => &[],
        }
    }

    /// Returns the smallest byte range that covers all writes, or `None` if the operation only reads.
    pub fn written(&self) -> Option<Range<usize>> {
        let writes = self.fields().iter().filter(|field| field.access != Access::Get);
        let bytes = writes.map(|field| (field.offset / 8) as usize..field.bits().end.div_ceil(8) as usize);
        bytes.reduce(|all, one| all.start.min(one.start)..all.end.max(one.end))
    }

    /// Estimates how many bytes the operation processes in a value of `value_len` bytes.
    pub fn work_bytes(&self, value_len: usize) -> usize {
        match self {
            Bits::Count(_) | Bits::Position(..) => value_len,
            _ => self.written().map_or(0, |written| written.len()) + 64 * self.fields().len(),
        }
    }

    /// Evaluates the operation on `value`, which is `None` for a missing key, and writes the reply. Returns the patch
    /// to store if the value changes.
    pub fn answer(&self, value: Option<ValueRef<'_>>, output: &mut Output) -> Option<Patch> {
        let old = value.unwrap_or(ValueRef::String(&[]));
        match self {
            Bits::Count(span) => output.count(span.count(&part(old, 0..usize::MAX))),
            Bits::Position(bit, _) if value.is_none() => output.integer(if *bit { -1 } else { 0 }),
            Bits::Position(bit, span) => output.integer(span.position(&part(old, 0..usize::MAX), *bit)),
            Bits::Fields(fields) => output.array(fields.len()),
            Bits::One(_) => {}
        }
        let written = self.written().unwrap_or_default();
        let before = part(old, written.clone());
        let mut patch = Patch { offset: written.start, bytes: before.to_vec() };
        patch.bytes.resize(written.len(), 0);
        for field in self.fields() {
            match field.apply(old, &mut patch) {
                Some(number) => output.integer(number),
                None => output.null(),
            }
        }
        (patch.bytes != *before).then_some(patch)
    }
}

/// Returns the bytes of `string` that lie in `range`.
fn part(string: ValueRef<'_>, range: Range<usize>) -> Cow<'_, [u8]> {
    let len = string.string_len().expect("the value is a string");
    string.string_range(range.start.min(len)..range.end.min(len))
}

impl Field {
    fn bits(&self) -> Range<u64> {
        self.offset..self.offset + u64::from(self.width)
    }

    /// Applies the field operation to `patch` and returns the integer for the reply, or `None` on an overflow with
    /// `OVERFLOW FAIL`.
    fn apply(&self, old: ValueRef<'_>, patch: &mut Patch) -> Option<i64> {
        let first = (self.offset / 8) as usize;
        let old = part(old, first..self.bits().end.div_ceil(8) as usize);
        let byte = |at: usize| *patch.bytes.get(at.wrapping_sub(patch.offset)).or(old.get(at - first)).unwrap_or(&0);
        let raw = self.bits().fold(0, |raw, bit| raw << 1 | i128::from(byte((bit / 8) as usize) >> (7 - bit % 8) & 1));
        let size = 1_i128 << self.width;
        let min = if self.is_signed { -size / 2 } else { 0 };
        let wrapped = |number: i128| ((number - min) & (size - 1)) + min;
        let before = wrapped(raw);
        let wanted = match self.access {
            Access::Get => return Some(before as i64),
            Access::Set(number) if self.is_signed => i128::from(number),
            // For an unsigned field, Redis reinterprets a negative argument as a large unsigned number.
            Access::Set(number) => i128::from(number.cast_unsigned()),
            Access::Increment(by) => before + i128::from(by),
        };
        let after = match self.overflow {
            Overflow::Saturate => wanted.clamp(min, min + size - 1),
            Overflow::Fail if wrapped(wanted) != wanted => return None,
            Overflow::Wrap | Overflow::Fail => wrapped(wanted),
        };
        for (shift, bit) in self.bits().rev().enumerate() {
            let (byte, mask) = (&mut patch.bytes[(bit / 8) as usize - patch.offset], 0x80 >> (bit % 8));
            *byte = if after >> shift & 1 == 1 { *byte | mask } else { *byte & !mask };
        }
        Some(if matches!(self.access, Access::Set(_)) { before } else { after } as i64)
    }
}

impl Span {
    /// Returns the positions of the range's first and last bits in `value`, or `None` if the range is empty.
    fn bits(self, value: &[u8]) -> Option<(usize, usize)> {
        let unit = if self.in_bits { 1 } else { 8 };
        let len = (value.len() * 8 / unit) as i64;
        let place = |place: i64| if place < 0 { (len + place).max(0) } else { place };
        let (start, end) = (place(self.start), place(self.end.unwrap_or(-1)).min(len - 1));
        (start <= end).then(|| (start as usize * unit, (end as usize + 1) * unit - 1))
    }

    fn count(self, value: &[u8]) -> usize {
        let is_reversed = self.end.is_some_and(|end| end < self.start && self.start < 0);
        let Some((first, last)) = self.bits(value).filter(|_| !is_reversed) else { return 0 };
        let ones = |word: u64| word.count_ones() as usize;
        let (words, rest) = value[first / 8..=last / 8].as_chunks::<8>();
        let words = words.iter().map(|word| u64::from_ne_bytes(*word)).chain(rest.iter().map(|byte| u64::from(*byte)));
        let before = u64::from(value[first / 8]) >> (8 - first % 8);
        let after = u64::from(value[last / 8]) & 0x7f >> (last % 8);
        words.map(ones).sum::<usize>() - ones(before) - ones(after)
    }

    fn position(self, value: &[u8], bit: bool) -> i64 {
        let Some((first, last)) = self.bits(value) else { return -1 };
        let (flip, mut mask) = (if bit { 0 } else { 0xff }, 0xff >> (first % 8));
        let found = (first / 8..=last / 8).find_map(|at| {
            let matching = (value[at] ^ flip) & std::mem::replace(&mut mask, 0xff);
            (matching != 0).then(|| at * 8 + matching.leading_zeros() as usize)
        });
        match found {
            Some(found) if found <= last => found as i64,
            // If no end index was given, the implicit zeros after the value count as a match.
            _ if !bit && self.end.is_none() => last as i64 + 1,
            _ => -1,
        }
    }
}

impl Operator {
    /// Folds `value` into the running BITOP result. Pass `None` as `result` for the first value.
    pub fn combine(self, result: Option<Vec<u8>>, value: &[u8]) -> Vec<u8> {
        let Some(mut result) = result else {
            return if self == Operator::Not { value.iter().map(|byte| !byte).collect() } else { value.to_vec() };
        };
        result.resize(result.len().max(value.len()), 0);
        let (shared, rest) = result.split_at_mut(value.len());
        let pairs = shared.iter_mut().zip(value);
        match self {
            Operator::And => {
                pairs.for_each(|(byte, other)| *byte &= other);
                rest.fill(0);
            }
            Operator::Or => pairs.for_each(|(byte, other)| *byte |= other),
            Operator::Xor => pairs.for_each(|(byte, other)| *byte ^= other),
            Operator::Not => unreachable!("NOT has exactly one operand"),
        }
        result
    }
}
