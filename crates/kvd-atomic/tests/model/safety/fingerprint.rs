//! Stands for a state by 128 bits, so that a search need not keep the states that it has left behind.

use std::hash::{Hash, Hasher};

/// Odd, so that multiplying loses no bit. The source is the 128-bit generator of PCG.
const MULTIPLIER: u128 = 0x2360_ED05_1FC6_5DA4_4385_DF64_9FCC_F645;

/// The standard hasher has only 64 bits, and is slow without optimisation.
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
        // A product carries bits only upwards, so the high half must come down again.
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
