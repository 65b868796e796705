//! Hashes a state to 128 bits, so that the search does not have to store visited states.

use std::hash::{Hash, Hasher};

/// The multiplier of the 128-bit PCG generator. It is odd, so multiplication loses no bits.
const MULTIPLIER: u128 = 0x2360_ED05_1FC6_5DA4_4385_DF64_9FCC_F645;

/// A 128-bit hasher. The standard hasher has only 64 bits and is slow in debug builds.
struct Mixer(u128);

impl Hasher for Mixer {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u8(*byte);
        }
    }

    fn write_u8(&mut self, byte: u8) {
        self.write_usize(byte as usize);
    }

    fn write_usize(&mut self, word: usize) {
        let product = (self.0 ^ word as u128).wrapping_mul(MULTIPLIER);
        // Multiplication only propagates bits upwards, so fold the high half into the low half.
        self.0 = product ^ (product >> 64);
    }

    fn finish(&self) -> u64 {
        self.0 as u64
    }
}

pub(super) fn fingerprint(state: &impl Hash) -> u128 {
    let mut mixer = Mixer(MULTIPLIER);
    state.hash(&mut mixer);
    mixer.0
}
