//! The output buffer of a connection. Small writes are copied into it, and large values are referenced without copying.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::ops::Range;

use bytes::{Buf, Bytes, BytesMut};

use crate::{Collection, LARGE_BYTES};

/// Below this size, copying data is cheaper than referencing it.
const COPIED_BYTES_MAX: usize = 256 << 10;

/// The size of the pieces of a large result.
pub const PIECE_BYTES: usize = 256 << 10;

/// The space that a piece keeps for the framing and the short items that follow a string.
const FRAMING_BYTES: usize = 1 << 10;

/// The data queued for one connection. Its [`Buf`] implementation yields the unsent bytes.
#[derive(Debug, Default)]
pub struct Output {
    /// The non-empty chunks to send before the contents of `tail`.
    parts: VecDeque<Part>,
    /// The buffer that receives new writes.
    tail: BytesMut,
    /// The number of bytes of `tail` that have been sent.
    sent: usize,
    parts_bytes: usize,
}

#[derive(Debug)]
struct Part {
    bytes: Bytes,
    /// Whether the bytes reference the store's memory.
    is_shared: bool,
    /// The memory that the bytes keep allocated, which does not shrink as they are sent.
    allocated_bytes: usize,
}

/// One of the [slices](crate::collections::Contents::slices) of a paged string.
struct Page {
    string: Collection,
    range: Range<usize>,
}

impl AsRef<[u8]> for Page {
    fn as_ref(&self) -> &[u8] {
        self.string.slices(self.range.clone()).next().unwrap_or_default()
    }
}

impl Output {
    /// Returns the capacity of the write buffer in bytes.
    pub fn capacity(&self) -> usize {
        self.tail.capacity()
    }

    /// Returns the number of unsent bytes.
    pub fn len(&self) -> usize {
        self.parts_bytes + self.tail.len() - self.sent
    }

    /// Returns the memory that only this output keeps allocated. That includes the values that the store has dropped since they
    /// were shared.
    #[inline]
    pub fn held_bytes(&self) -> usize {
        let is_held = |part: &&Part| !part.is_shared || part.bytes.is_unique();
        let part_bytes: usize = self.parts.iter().filter(is_held).map(|part| part.allocated_bytes).sum();
        self.tail.capacity() + self.parts.capacity() * size_of::<Part>() + part_bytes
    }

    /// Returns the unsent bytes if they are contiguous.
    #[inline]
    pub fn as_contiguous(&self) -> Option<&[u8]> {
        self.parts.is_empty().then(|| &self.tail[self.sent..])
    }

    /// Returns the unsent bytes. Each call of [`Output::extend`] has written to only one of the chunks.
    pub fn chunks(&self) -> impl Iterator<Item = &[u8]> {
        self.parts.iter().map(|part| &part.bytes[..]).chain([&self.tail[self.sent..]])
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Discards everything after the first `len` unsent bytes.
    pub fn truncate(&mut self, len: usize) {
        while self.parts_bytes > len {
            self.clear_tail();
            let mut part = self.parts.pop_back().expect("parts_bytes is positive, so a part exists");
            self.parts_bytes -= part.bytes.len();
            part.bytes.truncate(len.saturating_sub(self.parts_bytes));
            self.push(part);
        }

        self.tail.truncate(self.sent + len - self.parts_bytes);
    }

    /// Frees the memory of an empty output.
    #[cold]
    pub fn free(&mut self) {
        debug_assert!(self.is_empty());
        *self = Output::default();
    }

    /// Clears the write buffer and keeps its capacity.
    fn clear_tail(&mut self) {
        self.tail.clear();
        self.sent = 0;
    }

    fn push(&mut self, part: Part) {
        if !part.bytes.is_empty() {
            self.parts_bytes += part.bytes.len();
            self.parts.push_back(part);
        }
    }

    #[inline]
    pub fn extend(&mut self, bytes: &[u8]) {
        self.tail.extend_from_slice(bytes);
    }

    /// Prepares for a string of `bytes`, and starts a new piece if the current one is full. An output that grows this way is
    /// never copied, and is freed piece by piece as it is sent.
    #[inline]
    pub fn make_room(&mut self, bytes: usize) {
        if self.tail.len() + bytes + FRAMING_BYTES > PIECE_BYTES {
            self.start_piece(bytes);
        }
    }

    #[cold]
    fn start_piece(&mut self, bytes: usize) {
        self.end_tail();
        self.tail = BytesMut::with_capacity(PIECE_BYTES.max(bytes + FRAMING_BYTES));
    }

    /// Turns the unsent bytes of the write buffer into a chunk.
    fn end_tail(&mut self) {
        let mut bytes = self.tail.split().freeze();
        let allocated_bytes = bytes.len();
        bytes.advance(std::mem::take(&mut self.sent));
        self.push(Part { bytes, is_shared: false, allocated_bytes });
    }

    /// Moves the first `len` bytes of `other` to this buffer. Large chunks are not copied.
    pub fn take_from(&mut self, other: &mut Output, mut len: usize) {
        assert!(len <= other.len(), "len exceeds the length of the source");
        if other.tail.len() >= COPIED_BYTES_MAX {
            other.end_tail();
            other.tail = BytesMut::new();
        }

        while len > 0 {
            let chunk_len = len.min(other.chunk().len());
            match other.parts.front() {
                Some(part) if part.is_shared || chunk_len >= LARGE_BYTES => {
                    self.end_tail();
                    let bytes = part.bytes.slice(..chunk_len);
                    self.push(Part { bytes, is_shared: part.is_shared, allocated_bytes: chunk_len });
                }
                _ => self.extend(&other.chunk()[..chunk_len]),
            }
            other.advance(chunk_len);
            len -= chunk_len;
        }
    }

    /// Appends a large buffer without copying it.
    pub fn append(&mut self, bytes: Vec<u8>) {
        self.end_tail();
        self.push(Part { allocated_bytes: bytes.len(), bytes: bytes.into(), is_shared: false });
    }

    /// Appends bytes from the store without copying them.
    pub fn share(&mut self, bytes: Bytes) {
        self.end_tail();
        self.push(Part { allocated_bytes: bytes.len(), bytes, is_shared: true });
    }

    /// Appends a range of a paged string. The pages of a large range are not copied.
    pub fn share_pages(&mut self, string: &Collection, range: Range<usize>) {
        let mut offset = range.start;
        for slice in string.slices(range.clone()) {
            let end = offset + slice.len();
            if range.len() < COPIED_BYTES_MAX {
                self.extend(slice);
            } else {
                self.share(Bytes::from_owner(Page { string: string.clone(), range: offset..end }));
            }
            offset = end;
        }
    }

    /// Removes and returns all unsent bytes. A single large chunk is not copied.
    pub fn take_all(&mut self) -> Bytes {
        let len = self.len();
        if len < COPIED_BYTES_MAX || self.chunk().len() < len {
            return self.copy_to_bytes(len);
        }

        let Output { mut parts, tail, sent, .. } = std::mem::take(self);
        parts.pop_front().map_or_else(|| tail.freeze().split_off(sent), |part| part.bytes)
    }
}

impl Buf for Output {
    fn remaining(&self) -> usize {
        self.len()
    }

    fn chunk(&self) -> &[u8] {
        self.parts.front().map_or(&self.tail[self.sent..], |part| &part.bytes[..])
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let tail = Some(&self.tail[self.sent..]).filter(|tail| !tail.is_empty());
        let parts = self.parts.iter().map(|part| &part.bytes[..]).chain(tail);

        let mut filled = 0;
        for (slice, part) in slices.iter_mut().zip(parts) {
            *slice = IoSlice::new(part);
            filled += 1;
        }
        filled
    }

    fn advance(&mut self, mut bytes: usize) {
        while let Some(part) = self.parts.front_mut() {
            let consumed = bytes.min(part.bytes.len());
            part.bytes.advance(consumed);
            self.parts_bytes -= consumed;
            bytes -= consumed;
            if !part.bytes.is_empty() {
                return;
            }
            self.parts.pop_front();
        }

        self.sent += bytes;
        if self.sent == self.tail.len() {
            self.clear_tail();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(large: &Bytes) -> Output {
        let mut output = Output::default();
        for byte in 0..3 {
            output.extend(&[byte; 5]);
            output.share(large.clone());
            output.share(large.slice(..100));
        }
        output.extend(b"end");
        output
    }

    #[test]
    fn shared_chunks_are_sent_in_order_without_copying() {
        let large = Bytes::from(vec![7; 50_000]);
        let mut output = write(&large);
        let expected: Vec<u8> = (0..3).flat_map(|byte| [&[byte; 5], &large[..], &large[..100]].concat()).collect();
        let expected = [&expected[..], b"end"].concat();

        assert!(output.parts.iter().any(|part| part.bytes.as_ptr() == large.as_ptr()), "copied");
        assert_eq!(output.len(), expected.len());

        let mut sent = Vec::new();
        while output.has_remaining() {
            let mut slices = [IoSlice::new(&[]); 2];
            let filled = output.chunks_vectored(&mut slices);
            let written: Vec<u8> = slices[..filled].iter().flat_map(|slice| slice.to_vec()).take(5_000).collect();
            output.advance(written.len());
            sent.extend(written);
        }
        assert_eq!(sent, expected);
    }

    #[test]
    fn a_shared_value_counts_once_the_store_has_dropped_it() {
        let large = Bytes::from(vec![7; 50_000]);
        let mut output = Output::default();
        output.share(large.clone());
        assert!(output.held_bytes() < 1_000);

        drop(large);
        output.advance(49_000);
        assert!(output.held_bytes() >= 50_000);
    }

    #[test]
    fn a_large_output_is_moved_and_freed_in_pieces() {
        let mut source = Output::default();
        for _ in 0..4_000 {
            source.make_room(1_000);
            source.extend(&[7; 1_000]);
        }
        let first = source.chunk().as_ptr();

        let mut output = Output::default();
        output.take_from(&mut source, 4_000_000);
        assert_eq!((output.chunk().as_ptr(), output.len()), (first, 4_000_000));

        output.advance(3_000_000);
        assert!((1_000_000..1_000_000 + 2 * PIECE_BYTES).contains(&output.held_bytes()));
    }

    #[test]
    fn output_can_be_truncated_at_any_offset() {
        let large = Bytes::from(vec![7; 1_000]);
        let mut output = write(&large);
        let whole = output.copy_to_bytes(output.len());

        for len in [0, 3, 5, 6, 1_004, 1_005, 1_006, 1_105, 1_110, 2_200, whole.len() - 1, whole.len()] {
            let mut output = write(&large);
            output.truncate(len);
            assert_eq!(output.len(), len);
            output.extend(b"anew");
            assert_eq!(output.copy_to_bytes(output.len()), [&whole[..len], b"anew"].concat());
        }
    }
}
