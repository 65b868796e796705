//! Finds the slots of a bucket that have a given tag, using SSE2 on x86-64.
//!
//! The result is a hint. The caller must reload the slot with Acquire and check its tag.

use super::bucket::Bucket;

/// Returns a bit mask of the slots that have this tag, with slot 0 in the lowest bit.
#[cfg(all(target_arch = "x86_64", not(any(kvd_loom, kvd_shuttle, miri))))]
#[inline(always)]
pub(super) fn slots_with_tag(bucket: &Bucket, tag: u16) -> u32 {
    const { assert!(super::bucket::SLOTS == 7) };
    let found: u32;
    // SAFETY: the code only reads the 64 bytes of one `Bucket`, which is aligned to 64 bytes and holds the header
    // followed by seven slots, as `bucket` asserts. The CPU loads each aligned 8-byte word atomically and in program
    // order, as Acquire requires.
    unsafe {
        std::arch::asm!(
            "movd {tags}, {tag:e}",
            "pshuflw {tags}, {tags}, 0",
            "pshufd {tags}, {tags}, 0",
            "movdqa {a}, {tags}",
            "movdqa {b}, {tags}",
            "movdqa {c}, {tags}",
            "pcmpeqw {a}, [{line}]",
            "pcmpeqw {b}, [{line} + 16]",
            "pcmpeqw {c}, [{line} + 32]",
            "pcmpeqw {tags}, [{line} + 48]",
            // Keep the upper half of each word, whose sign bit is the result of the tag comparison, then collect the
            // sign bits.
            "shufps {a}, {b}, 0xdd",
            "shufps {c}, {tags}, 0xdd",
            "packssdw {a}, {c}",
            "packsswb {a}, {a}",
            "pmovmskb {found:e}, {a}",
            line = in(reg) std::ptr::from_ref(bucket),
            tag = in(reg) u32::from(tag),
            tags = out(xmm_reg) _,
            a = out(xmm_reg) _,
            b = out(xmm_reg) _,
            c = out(xmm_reg) _,
            found = lateout(reg) found,
            options(nostack, preserves_flags),
        );
    }
    // The mask holds the eight results twice. Keep one copy and drop the header's bit.
    (found & 0xff) >> 1
}

/// Returns a bit mask of the slots that have this tag, with slot 0 in the lowest bit.
#[cfg(not(all(target_arch = "x86_64", not(any(kvd_loom, kvd_shuttle, miri)))))]
#[inline]
pub(super) fn slots_with_tag(bucket: &Bucket, tag: u16) -> u32 {
    use super::word::Word;
    use crate::sync::{AtomicU64, Ordering};

    // pairs with the atomic store in `Slot::store`
    let has_tag = |slot: &AtomicU64| Word(slot.load(Ordering::Acquire)).tag() == tag;
    bucket.slots.iter().enumerate().map(|(at, slot)| u32::from(has_tag(slot)) << at).sum()
}
