//! The comparisons of SET and DELEX that the engine's [`Condition`](kvd_types::Condition) cannot express, and the digests that
//! they compare.

use kvd_types::Error;
use twox_hash::XxHash3_64;

use crate::arguments::invalid;

/// The length of a digest in hexadecimal digits.
const DIGEST_DIGITS: usize = 16;

/// Returns the reply of DIGEST: the 64-bit XXH3 hash of a value, in hexadecimal.
pub(crate) fn digest(value: &[u8]) -> String {
    format!("{:0DIGEST_DIGITS$x}", XxHash3_64::oneshot(value))
}

/// A test of a key's current value against an operand.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Comparison {
    /// IFNE: the key is absent or has another value.
    ValueDiffers,
    /// IFDEQ: the key exists and its value has this digest.
    DigestEquals,
    /// IFDNE: the key is absent or its value has another digest.
    DigestDiffers,
}

impl Comparison {
    /// Returns whether the comparison passes for `value`, which is `None` for an absent key. Fails if the key exists and a digest
    /// does not have 16 characters.
    pub(crate) fn holds(self, value: Option<&[u8]>, operand: &[u8]) -> Result<bool, Error> {
        let has_digest = || match value {
            None => Ok(false),
            Some(_) if operand.len() != DIGEST_DIGITS => Err(invalid("ERR must be exactly 16 hexadecimal characters")),
            Some(value) => Ok(operand.eq_ignore_ascii_case(digest(value).as_bytes())),
        };

        match self {
            Comparison::ValueDiffers => Ok(value != Some(operand)),
            Comparison::DigestEquals => has_digest(),
            Comparison::DigestDiffers => Ok(!has_digest()?),
        }
    }
}
