//! The encoding of the numbers, strings and IDs in a stream's pairs, which is part of the storage format.
//!
//! A number below 248 is one byte. A larger number is the byte 247 + N and N big-endian bytes, without leading zeros. Encoded
//! numbers therefore sort in numerical order. An ID is two numbers, and a string is its length and its bytes.

use super::Id;
use crate::Damaged;

const ONE_BYTE_MAX: u8 = 247;
const INCOMPLETE: Damaged = Damaged("a record of a stream is incomplete");

/// Up to five encoded numbers. The buffer is on the stack, so that XADD does not allocate it.
pub(super) struct Numbers {
    bytes: [u8; 45],
    len: usize,
}

impl Numbers {
    pub(super) fn new(numbers: &[u64]) -> Numbers {
        let mut bytes = [0; 45];
        let mut len = 0;
        for &number in numbers {
            if number <= u64::from(ONE_BYTE_MAX) {
                bytes[len] = number as u8;
            } else {
                let zero_bytes = number.leading_zeros() as usize / 8;
                bytes[len] = ONE_BYTE_MAX + (8 - zero_bytes) as u8;
                bytes[len + 1..len + 9].copy_from_slice(&(number << (8 * zero_bytes)).to_be_bytes());
                len += 8 - zero_bytes;
            }
            len += 1;
        }
        Numbers { bytes, len }
    }

    pub(super) fn of_id(id: Id) -> Numbers {
        Numbers::new(&[id.ms, id.sequence])
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

pub(super) fn put_string(to: &mut Vec<u8>, string: &[u8]) {
    match u8::try_from(string.len()) {
        Ok(len) if len <= ONE_BYTE_MAX => to.push(len),
        _ => to.extend_from_slice(Numbers::new(&[string.len() as u64]).bytes()),
    }
    to.extend_from_slice(string);
}

/// The bytes that are still to be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Reader<'b>(pub(super) &'b [u8]);

impl<'b> Reader<'b> {
    pub(super) fn number(&mut self) -> Result<u64, Damaged> {
        let first = *self.0.split_off_first().ok_or(INCOMPLETE)?;
        if first <= ONE_BYTE_MAX {
            return Ok(first.into());
        }
        let bytes = self.0.split_off(..usize::from(first - ONE_BYTE_MAX)).ok_or(INCOMPLETE)?;
        Ok(bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    /// Decodes a number that may be absent at the end of a record.
    pub(super) fn last_number(&mut self) -> Result<Option<u64>, Damaged> {
        (!self.0.is_empty()).then(|| self.number()).transpose()
    }

    pub(super) fn id(&mut self) -> Result<Id, Damaged> {
        Ok(Id { ms: self.number()?, sequence: self.number()? })
    }

    pub(super) fn string(&mut self) -> Result<&'b [u8], Damaged> {
        let len = usize::try_from(self.number()?).map_err(|_| INCOMPLETE)?;
        self.0.split_off(..len).ok_or(INCOMPLETE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_keep_their_order_and_value() {
        let numbers = [0, 1, 247, 248, 255, 256, 65_535, 65_536, 1 << 40, (1 << 56) - 1, 1 << 56, u64::MAX];
        let encoded = numbers.map(|number| Numbers::new(&[number; 5]).bytes().to_vec());
        assert!(encoded.is_sorted());
        assert_eq!(encoded.map(|bytes| Reader(&bytes).number()), numbers.map(Ok));
    }

    #[test]
    fn the_encoding_never_changes() {
        assert_eq!(Numbers::new(&[247, 248, 0x0102]).bytes(), [247, 248, 248, 249, 1, 2]);
    }

    #[test]
    fn incomplete_input_is_an_error() {
        for bytes in [&[][..], &[249, 1], &[3, b'a'], &[255; 9]] {
            assert_eq!(Reader(bytes).string(), Err(INCOMPLETE));
        }
    }
}
