//! Revisions, which order commits; epochs, which identify stores; and ETags, which combine the two.

use std::fmt;
use std::str::FromStr;

/// The sequence number of a commit, across all keys. An empty store is at revision 0.
///
/// Revisions fit in 53 bits, so JSON parsers represent them exactly.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Revision(pub u64);

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A random ID chosen when a store is created. It distinguishes equal revisions from different stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Epoch(pub u32);

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

/// A strong entity tag that identifies one version of a key in one store.
///
/// The format is `e1b2c3d4-42`: the epoch as eight lowercase hex digits, a dash, and the revision in decimal. It is
/// quoted in HTTP headers and unquoted in bodies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Etag {
    /// The ID of the store.
    pub epoch: Epoch,
    /// The key's revision in that store.
    pub revision: Revision,
}

/// A wildcard ETag that matches every string in a condition. No commit has its revision.
pub const ANY_STRING: Etag = Etag { epoch: Epoch(0), revision: Revision(u64::MAX) };

/// A wildcard ETag that matches every hash, set, list, sorted set and stream in a condition.
pub const ANY_COLLECTION: Etag = Etag { epoch: Epoch(1), revision: Revision(u64::MAX) };

impl fmt::Display for Etag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.epoch, self.revision)
    }
}

impl FromStr for Etag {
    type Err = ();

    /// Parses an ETag in the exact format that [`Display`](fmt::Display) writes. A tag in any other format was not
    /// issued by kvd and never matches a key.
    fn from_str(text: &str) -> Result<Self, ()> {
        Etag::from_ascii(text.as_bytes()).ok_or(())
    }
}

impl Etag {
    /// Parses an ETag as [`FromStr`] does, from bytes that may not be text.
    pub fn from_ascii(text: &[u8]) -> Option<Etag> {
        let (epoch, [b'-', revision @ ..]) = text.split_first_chunk::<8>()? else { return None };
        if matches!(revision, [] | [b'0', _, ..]) {
            return None;
        }

        let add_hex_digit = |number: u32, digit: &u8| match digit {
            b'0'..=b'9' => Some(number << 4 | u32::from(digit - b'0')),
            b'a'..=b'f' => Some(number << 4 | u32::from(digit - b'a' + 10)),
            _ => None,
        };
        let add_digit =
            |number: u64, digit: &u8| number.checked_mul(10)?.checked_add(char::from(*digit).to_digit(10)?.into());
        Some(Etag {
            epoch: Epoch(epoch.iter().try_fold(0, add_hex_digit)?),
            revision: Revision(revision.iter().try_fold(0, add_digit)?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etag_parsing_accepts_only_the_canonical_form() {
        let tag = Etag { epoch: Epoch(0x0b2c3d4), revision: Revision(42) };
        assert_eq!(tag.to_string(), "00b2c3d4-42");
        assert_eq!("00b2c3d4-42".parse(), Ok(tag));

        for other in ["b2c3d4-42", "00B2C3D4-42", "00b2c3d4-042", "00b2c3d4-+42", "00b2c3d4-", "-42", "x", ""] {
            assert_eq!(other.parse::<Etag>(), Err(()), "{other}");
        }
    }
}
