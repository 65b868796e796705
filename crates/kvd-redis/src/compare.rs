//! The value comparisons of SET and DELEX that the engine's [`Condition`](kvd_types::Condition) cannot express, and the digests
//! that they compare. The server evaluates them in an optimistic transaction.

use bytes::Bytes;
use twox_hash::XxHash3_64;

/// The length of a digest in hexadecimal digits.
const DIGEST_DIGITS: usize = 16;

/// Returns the reply of DIGEST: the 64-bit XXH3 hash of a value, in hexadecimal.
pub fn digest(value: &[u8]) -> String {
    format!("{:0DIGEST_DIGITS$x}", XxHash3_64::oneshot(value))
}

/// A test of a key's current value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// IFNE: the key is absent or has another value.
    ValueDiffers(Bytes),
    /// IFDEQ: the key exists and its value has this digest.
    DigestEquals(Bytes),
    /// IFDNE: the key is absent or its value has another digest.
    DigestDiffers(Bytes),
}

impl Comparison {
    /// Returns whether the comparison passes for `value`, which is `None` for an absent key.
    ///
    /// # Errors
    /// Fails if the key exists and the given digest does not have 16 characters.
    pub fn holds(&self, value: Option<&[u8]>) -> Result<bool, &'static str> {
        let has_digest = |given: &Bytes| match value {
            None => Ok(false),
            Some(_) if given.len() != DIGEST_DIGITS => Err("ERR must be exactly 16 hexadecimal characters"),
            Some(value) => Ok(given.eq_ignore_ascii_case(digest(value).as_bytes())),
        };
        match self {
            Comparison::ValueDiffers(given) => Ok(value != Some(&given[..])),
            Comparison::DigestEquals(given) => has_digest(given),
            Comparison::DigestDiffers(given) => has_digest(given).map(|is_equal| !is_equal),
        }
    }
}
