//! A buffer for gather writes, which refers to large values instead of copying them.

use bytes::Bytes;

/// Below this size, a copy costs less than a separate write.
const SHARED_BYTES_MIN: usize = 256 << 10;

/// A sequence of bytes whose large parts are shared with their owners.
#[derive(Clone, Debug, Default)]
pub struct GatherBuffer {
    copied: Vec<u8>,
    /// The large parts, each with the offset in `copied` at which it belongs.
    shared: Vec<(usize, Bytes)>,
    shared_len: usize,
}

impl GatherBuffer {
    /// Returns a vector to which the caller may append bytes.
    pub fn tail(&mut self) -> &mut Vec<u8> {
        &mut self.copied
    }

    /// Appends `part`, and copies it only if it is small.
    pub fn push(&mut self, part: &Bytes) {
        if part.len() < SHARED_BYTES_MIN {
            self.copied.extend_from_slice(part);
        } else {
            self.shared.push((self.copied.len(), part.clone()));
            self.shared_len += part.len();
        }
    }

    pub fn len(&self) -> usize {
        self.copied.len() + self.shared_len
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Removes all bytes, and keeps the capacity for small parts.
    pub fn clear(&mut self) {
        self.copied.clear();
        self.shared.clear();
        self.shared_len = 0;
    }

    /// Returns the bytes in order. No slice is empty.
    pub fn parts(&self) -> impl Iterator<Item = &[u8]> {
        let mut start = 0;
        let through_shared = self.shared.iter().flat_map(move |(offset, part)| {
            let copied = &self.copied[start..*offset];
            start = *offset;
            [copied, part]
        });
        let rest_start = self.shared.last().map_or(0, |(offset, _)| *offset);

        through_shared.chain([&self.copied[rest_start..]]).filter(|part| !part.is_empty())
    }

    /// Returns the parts that were not copied, in order.
    pub fn shared_parts(&self) -> impl Iterator<Item = &Bytes> {
        self.shared.iter().map(|(_, part)| part)
    }

    /// Returns the bytes in one allocation, which needs a copy only if a part is shared.
    pub fn into_bytes(self) -> Bytes {
        if self.shared.is_empty() {
            return self.copied.into();
        }

        self.parts().collect::<Vec<_>>().concat().into()
    }
}

impl From<Vec<u8>> for GatherBuffer {
    fn from(copied: Vec<u8>) -> GatherBuffer {
        GatherBuffer { copied, ..GatherBuffer::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_parts_are_shared_and_keep_their_order() {
        let small = Bytes::from(vec![1; SHARED_BYTES_MIN - 1]);
        let large = Bytes::from(vec![2; SHARED_BYTES_MIN]);
        let pushed = [&large, &small, &large, &large, &small];

        let mut buffer = GatherBuffer::default();
        for part in pushed {
            buffer.push(part);
        }

        let addresses: Vec<_> = buffer.shared_parts().map(|part| part.as_ptr()).collect();
        assert_eq!(addresses, [large.as_ptr(); 3]);

        let expected = pushed.map(|part| &part[..]).concat();
        assert_eq!(buffer.len(), expected.len());
        assert!(buffer.into_bytes() == expected);
    }
}
