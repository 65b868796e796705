//! The keys that a request needs in one partition, by their hashes. Two keys with one hash only wait for each other.

use kvd_types::Key;
use minicbor::{Decode, Encode};

/// Logs have it, so the hash must never change.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Footprint {
    /// Some keys.
    #[n(0)]
    Keys(#[n(0)] Vec<u32>),
    /// All keys, also absent ones.
    #[n(1)]
    Whole,
}

impl Footprint {
    /// No key.
    pub const NONE: Footprint = Footprint::Keys(Vec::new());

    /// Adds the key with these bytes in every database, since a pipeline may select another.
    pub fn add(&mut self, key: &[u8]) {
        if let Footprint::Keys(hashes) = self {
            hashes.push(crc32c::crc32c(key));
        }
    }

    /// Of these keys.
    pub fn of<'k>(keys: impl IntoIterator<Item = &'k Key<'k>>) -> Footprint {
        let mut footprint = Footprint::NONE;
        keys.into_iter().for_each(|key| footprint.add(key.as_bytes()));
        footprint
    }

    pub(crate) fn sorted(mut self) -> Footprint {
        if let Footprint::Keys(hashes) = &mut self {
            hashes.sort_unstable();
        }
        self
    }

    /// Both are sorted.
    pub(crate) fn overlaps(&self, other: &Footprint) -> bool {
        match (self, other) {
            (Footprint::Keys(one), Footprint::Keys(other)) => {
                let (few, many) = if one.len() < other.len() { (one, other) } else { (other, one) };
                few.iter().any(|hash| many.binary_search(hash).is_ok())
            }
            (Footprint::Keys(hashes), Footprint::Whole) | (Footprint::Whole, Footprint::Keys(hashes)) => {
                !hashes.is_empty()
            }
            (Footprint::Whole, Footprint::Whole) => true,
        }
    }
}
