//! The two 64-bit hash functions of the index.
//!
//! - The fast hash is rapidhash, seeded from the hash key. Every store starts with it.
//! - The keyed hash is SipHash-1-3, which is slower but resists hash flooding.
//!
//! rapidhash does not guarantee that collisions are hard to find without the seed. An overfull bucket is therefore
//! treated as an attack, and all keys move to a table that uses the keyed hash (see `rehash`).

use std::hash::Hasher;

use rapidhash::v3::{RapidSecrets, rapidhash_v3_micro_inline};
use siphasher::sip::SipHasher13;

pub(crate) struct Hashing {
    pub(super) fast: RapidSecrets,
    keyed: [u64; 2],
}

/// A key with its precomputed fast hash.
#[derive(Clone, Copy)]
pub(crate) struct Hashed<'k> {
    key: &'k [u8],
    fast: u64,
}

impl Hashing {
    pub(super) fn new(hash_key: [u64; 2]) -> Hashing {
        let keyed = |key: &[u8]| sip(hash_key, key);
        // Derive the seed with a one-way function, so that learning the seed does not reveal the hash key.
        Hashing { fast: RapidSecrets::seed(keyed(b"seed of the fast hash")), keyed: hash_key }
    }

    #[inline]
    pub(super) fn hash<'k>(&self, key: &'k [u8]) -> Hashed<'k> {
        Hashed { key, fast: rapidhash_v3_micro_inline::<true, false>(key, &self.fast) }
    }

    /// Returns the hash that locates `key`: the keyed hash if `is_keyed`, and the fast hash otherwise.
    #[inline]
    pub(super) fn hash_for(&self, key: Hashed<'_>, is_keyed: bool) -> u64 {
        if is_keyed { sip(self.keyed, key.key) } else { key.fast }
    }
}

impl<'k> Hashed<'k> {
    /// A placeholder for initializing arrays.
    pub(crate) const NONE: Hashed<'static> = Hashed { key: &[], fast: 0 };

    pub(crate) fn key(&self) -> &'k [u8] {
        self.key
    }

    /// Returns the fast hash, which callers can use to find duplicate keys.
    pub(crate) fn fast(&self) -> u64 {
        self.fast
    }
}

#[cold]
#[inline(never)]
fn sip(hash_key: [u64; 2], key: &[u8]) -> u64 {
    let mut hasher = SipHasher13::new_with_keys(hash_key[0], hash_key[1]);
    hasher.write(key);
    hasher.finish()
}
