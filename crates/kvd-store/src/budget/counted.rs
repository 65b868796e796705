//! Counts buffers towards the memory usage of the store.

use bytes::Bytes;
use kvd_engine::Buffers;

/// Responses below this size are not counted as buffer usage, to avoid updating a counter that all workers share.
pub const COUNTED_BYTES_MIN: usize = 16 << 10;

/// A guard that counts bytes towards the server's buffer usage until it is dropped.
pub struct Counted {
    buffers: Buffers,
    bytes: u64,
}

impl Counted {
    pub fn new(buffers: &Buffers, bytes: usize) -> Counted {
        let bytes = bytes as u64;
        buffers.add(bytes);
        Counted { buffers: buffers.clone(), bytes }
    }

    pub fn set(&mut self, bytes: usize) {
        let bytes = bytes as u64;
        self.buffers.add(bytes);
        self.buffers.remove(self.bytes);
        self.bytes = bytes;
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.buffers.remove(self.bytes);
    }
}

/// A buffer, and the guard that accounts for it.
pub(super) struct Owned<T, Guard>(pub(super) T, pub(super) Guard);

impl<T: AsRef<[u8]>, Guard> AsRef<[u8]> for Owned<T, Guard> {
    fn as_ref(&self) -> &[u8] {
        self.0.as_ref()
    }
}

/// Wraps outgoing data so that it counts as buffer usage until its last slice is dropped. Counting the body would not
/// be enough, because hyper drops the body while it still buffers unsent data.
pub fn counted_bytes(memory: impl AsRef<[u8]> + Send + 'static, buffers: &Buffers) -> Bytes {
    let counted = Counted::new(buffers, memory.as_ref().len());
    Bytes::from_owner(Owned(memory, counted))
}
