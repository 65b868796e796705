//! The encoding of a short run of pairs in one byte string.
//!
//! ```text
//!  common prefix of the keys | for each pair: its offset (u16) | for each pair: key length, key, value
//! ```
//!
//! The stored keys lack the common prefix, and offsets count from the first pair. The encoding exists only in memory.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Range;

const OFFSET_BYTES: usize = 2;

/// The numbers that are needed to read a [`Block`]. The block's owner stores them.
#[derive(Clone, Copy, Default)]
pub struct Format {
    prefix_len: u16,
    count: u8,
    /// The size of each key length: 0 if all stored keys are empty, 1 if they are shorter than 256 bytes, and otherwise 8.
    width: u8,
}

impl Format {
    /// Returns the shape of a block without a common prefix, which accepts keys of up to `key_len_max` bytes.
    #[inline]
    pub fn unsorted(key_len_max: usize, count: u8) -> Format {
        Format { prefix_len: 0, count, width: width_for(key_len_max) }
    }

    /// Returns the shape and the encoded size of sorted pairs, of which there must be 1 to 255.
    pub(crate) fn of(pairs: &[Pair<'_>]) -> (Format, usize) {
        let prefix_len = pairs[0].common_prefix_len(&pairs[pairs.len() - 1]).min(u16::MAX.into());
        let width = width_for(pairs.iter().map(Pair::key_len).max().unwrap_or(0) - prefix_len);
        let format = Format { prefix_len: prefix_len as u16, count: pairs.len() as u8, width };
        let pair_bytes: usize = pairs.iter().map(|pair| pair.bytes() - prefix_len).sum();
        (format, prefix_len + format.overhead() + pair_bytes)
    }

    #[inline]
    pub fn count(self) -> usize {
        self.count.into()
    }

    #[inline]
    fn overhead(self) -> usize {
        self.count() * self.overhead_per_pair()
    }

    #[inline]
    pub(crate) fn overhead_per_pair(self) -> usize {
        OFFSET_BYTES + usize::from(self.width)
    }

    /// Returns the total length of the keys and values in a block of `size` bytes.
    #[inline]
    pub fn pair_bytes(self, size: usize) -> usize {
        let prefix_len = usize::from(self.prefix_len);
        size - prefix_len - self.overhead() + self.count() * prefix_len
    }

    /// Returns the shape and the encoded size of this empty block once it has 1 to 255 pairs in any order.
    pub fn filled_with(self, pairs: &[Pair<'_>]) -> (Format, usize) {
        let format = Format { count: pairs.len() as u8, ..self };
        (format, format.overhead() + pairs.iter().map(Pair::bytes).sum::<usize>())
    }

    /// Encodes the pairs that this shape was computed for.
    pub fn encode(self, pairs: &[Pair<'_>], mut to: &mut [u8]) {
        let prefix_len = usize::from(self.prefix_len);
        let head = pairs[0].head;
        let tail = pairs[0].tail;
        append(&mut to, &head[..prefix_len.min(head.len())]);
        append(&mut to, &tail[..prefix_len.saturating_sub(head.len())]);

        let (offsets, mut to) = to.split_at_mut(pairs.len() * OFFSET_BYTES);
        let size = to.len();
        for (pair, offset) in pairs.iter().zip(offsets.as_chunks_mut().0) {
            *offset = ((size - to.len()) as u16).to_le_bytes();
            self.append_key_len(&mut to, pair.key_len() - prefix_len);
            append(&mut to, pair.head.get(prefix_len..).unwrap_or_default());
            append(&mut to, &pair.tail[prefix_len.saturating_sub(pair.head.len())..]);
            append(&mut to, pair.value);
        }
    }

    #[inline]
    fn append_key_len(self, to: &mut &mut [u8], len: usize) {
        match self.width {
            0 => {}
            1 => append(to, &[len as u8]),
            _ => append(to, &(len as u64).to_le_bytes()),
        }
    }
}

#[inline]
fn width_for(key_len: usize) -> u8 {
    match key_len {
        0 => 0,
        1..256 => 1,
        _ => 8,
    }
}

/// Copies `bytes` to the start of `to`, and advances `to` past them.
#[inline]
pub(crate) fn append(to: &mut &mut [u8], bytes: &[u8]) {
    if !bytes.is_empty() {
        to.split_off_mut(..bytes.len()).expect("the size was computed first").copy_from_slice(bytes);
    }
}

/// A borrowed pair. The key is `head` followed by `tail`, so that keys can be read from a block without joining them.
#[derive(Clone, Copy)]
pub struct Pair<'a> {
    pub head: &'a [u8],
    pub tail: &'a [u8],
    pub value: &'a [u8],
}

impl<'a> Pair<'a> {
    /// Returns the key without its first `skip` bytes. It is copied only if the rest is stored in two parts.
    #[inline(always)]
    pub fn key_from(&self, skip: usize) -> Cow<'a, [u8]> {
        if self.head.len() <= skip {
            return Cow::Borrowed(&self.tail[skip - self.head.len()..]);
        }
        let head = &self.head[skip..];
        if self.tail.is_empty() { Cow::Borrowed(head) } else { Cow::Owned([head, self.tail].concat()) }
    }

    pub(crate) fn key_len(&self) -> usize {
        self.head.len() + self.tail.len()
    }

    /// Returns the first 8 bytes of the key as a big-endian number, padded with zeros.
    #[inline]
    pub fn key_start(&self) -> u64 {
        head_of(self.head) | head_of(self.tail).unbounded_shr(8 * self.head.len() as u32)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.key_len() + self.value.len()
    }

    pub(crate) fn key_bytes(&self) -> impl Iterator<Item = u8> {
        self.head.iter().chain(self.tail).copied()
    }

    pub(crate) fn common_prefix_len(&self, other: &Pair<'_>) -> usize {
        self.key_bytes().zip(other.key_bytes()).take_while(|(byte, other)| byte == other).count()
    }
}

/// A view of encoded pairs. The pairs before the last one must be smaller than 64 KiB in total.
#[derive(Clone, Copy, Default)]
pub struct Block<'b> {
    format: Format,
    prefix: &'b [u8],
    offsets: &'b [[u8; OFFSET_BYTES]],
    pairs: &'b [u8],
}

impl<'b> Block<'b> {
    #[inline]
    pub fn new(format: Format, bytes: &'b [u8]) -> Block<'b> {
        let (prefix, rest) = bytes.split_at(format.prefix_len.into());
        let (offsets, pairs) = rest.split_at(format.count() * OFFSET_BYTES);
        Block { format, prefix, offsets: offsets.as_chunks().0, pairs }
    }

    #[inline]
    pub fn count(&self) -> usize {
        self.offsets.len()
    }

    #[inline]
    fn offset(&self, index: usize) -> usize {
        self.offsets.get(index).map_or(self.pairs.len(), |offset| u16::from_le_bytes(*offset).into())
    }

    /// Returns the location in `pairs` of the stored key of the pair that starts at `offset`.
    #[inline]
    fn key_range(&self, offset: usize) -> Range<usize> {
        let (start, len) = match self.format.width {
            1 => (offset + 1, self.pairs[offset].into()),
            0 => (offset, 0),
            _ => (offset + 8, self.pairs[offset..].first_chunk().map_or(0, |len| u64::from_le_bytes(*len) as usize)),
        };
        start..start + len
    }

    #[inline(always)]
    pub fn pair(&self, index: usize) -> Pair<'b> {
        let key = self.key_range(u16::from_le_bytes(self.offsets[index]).into());
        Pair { head: self.prefix, value: &self.pairs[key.end..self.offset(index + 1)], tail: &self.pairs[key] }
    }

    /// Returns the location of a pair's value in the block's bytes.
    #[inline]
    pub fn value_range(&self, index: usize) -> Range<usize> {
        let start = self.prefix.len() + self.count() * OFFSET_BYTES;
        start + self.key_range(self.offset(index)).end..start + self.offset(index + 1)
    }

    /// Returns `key` without the block's prefix, or `None` if the key does not start with it.
    #[inline]
    fn stored_key<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        // Most prefixes have a few bytes, for which a loop is faster than a call to `memcmp`.
        let (head, tail) = key.split_at_checked(self.prefix.len())?;
        head.iter().zip(self.prefix).all(|(byte, other)| byte == other).then_some(tail)
    }

    /// Searches sorted pairs. Returns the index of `key`, or the index at which it would be inserted as the error.
    #[inline]
    pub(crate) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let Some(key) = self.stored_key(key) else { return Err(if key < self.prefix { 0 } else { self.count() }) };

        // Most keys differ in their first 4 bytes, which are compared without a call to `memcmp`.
        let start = key.first_chunk().map(|start| u32::from_be_bytes(*start));
        let start = if self.format.width == 1 { start } else { None };

        let mut low = 0;
        let mut high = self.count();
        while low < high {
            let middle = (low + high) / 2;
            let offset = usize::from(u16::from_le_bytes(self.offsets[middle]));
            let order = match (self.pairs.get(offset..offset + 5), start) {
                (Some(&[4..=u8::MAX, a, b, c, d]), Some(start)) if u32::from_be_bytes([a, b, c, d]) != start => {
                    u32::from_be_bytes([a, b, c, d]).cmp(&start)
                }
                _ => compare(&self.pairs[self.key_range(offset)], key),
            };
            match order {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// Searches pairs that are in any order, and returns the index of `key`.
    #[inline]
    pub fn find(&self, key: &[u8]) -> Option<usize> {
        let key = self.stored_key(key)?;
        let offsets = self.offsets.iter().map(|offset| usize::from(u16::from_le_bytes(*offset)));
        match (self.format.width, key.last()) {
            // Keys of the same length tend to differ at the end, so the last byte rules out most of them.
            (1, Some(last)) => offsets.into_iter().position(|offset| {
                self.pairs.get(offset + key.len()) == Some(last) && self.pairs[self.key_range(offset)] == *key
            }),
            _ => offsets.into_iter().position(|offset| self.pairs[self.key_range(offset)] == *key),
        }
    }

    /// Plans to replace the pairs in `range` with at most one pair. Returns `None` if the key does not start with the block's
    /// prefix, or is too long for its key lengths.
    #[inline]
    pub fn splice<'s>(&'s self, range: Range<usize>, pair: Option<(&'s [u8], &'s [u8])>) -> Option<Splice<'s>> {
        let (pair, added) = match pair {
            Some((key, value)) => {
                let key = self.stored_key(key).filter(|key| width_for(key.len()) <= self.format.width)?;
                (Some((key, value)), usize::from(self.format.width) + key.len() + value.len())
            }
            None => (None, 0),
        };

        let count = self.count() - range.len() + usize::from(pair.is_some());
        let removed = self.offset(range.start)..self.offset(range.end);
        let size = self.prefix.len() + count * OFFSET_BYTES + self.pairs.len() - removed.len() + added;
        let format = Format { count: count.try_into().ok()?, ..self.format };
        Some(Splice { format, size, block: self, range, removed, added, pair })
    }
}

#[inline]
fn compare(left: &[u8], right: &[u8]) -> Ordering {
    left.first().cmp(&right.first()).then_with(|| left.cmp(right))
}

/// A changed copy of a block that has not been written yet.
pub struct Splice<'s> {
    pub format: Format,
    pub size: usize,
    block: &'s Block<'s>,
    /// The indexes of the removed pairs.
    range: Range<usize>,
    /// The location of the removed pairs.
    removed: Range<usize>,
    /// The encoded size of the new pair.
    added: usize,
    pair: Option<(&'s [u8], &'s [u8])>,
}

impl Splice<'_> {
    /// Writes the new block. `to` must have [`size`](Splice::size) bytes.
    #[inline]
    pub fn write(&self, mut to: &mut [u8]) {
        let block = self.block;
        let to = &mut to;
        append(to, block.prefix);
        append(to, block.offsets[..self.range.start].as_flattened());
        if self.pair.is_some() {
            append(to, &(self.removed.start as u16).to_le_bytes());
        }

        let later = &block.offsets[self.range.end..];
        let shift = self.added.wrapping_sub(self.removed.len()) as u16;
        let shifted = to.split_off_mut(..later.len() * OFFSET_BYTES).expect("the size was computed first");
        for (new, old) in shifted.as_chunks_mut().0.iter_mut().zip(later) {
            *new = u16::from_le_bytes(*old).wrapping_add(shift).to_le_bytes();
        }

        append(to, &block.pairs[..self.removed.start]);
        if let Some((key, value)) = self.pair {
            self.format.append_key_len(to, key.len());
            append(to, key);
            append(to, value);
        }
        append(to, &block.pairs[self.removed.end..]);
    }
}

/// Returns the first 8 bytes of a key, padded with zeros. Keys with different heads compare as their heads do.
#[inline]
pub fn head_of(key: &[u8]) -> u64 {
    if let Some(head) = key.first_chunk() {
        return u64::from_be_bytes(*head);
    }

    // A shorter key is read in parts that may overlap.
    let len = key.len();
    if let (Some(first), Some(last)) = (key.first_chunk(), key.last_chunk()) {
        return u64::from(u32::from_be_bytes(*first)) << 32 | u64::from(u32::from_be_bytes(*last)) << (64 - 8 * len);
    }
    let byte_at = |index: usize| u64::from(key[index]) << (56 - 8 * index);
    if len == 0 { 0 } else { byte_at(0) | byte_at(len / 2) | byte_at(len - 1) }
}
