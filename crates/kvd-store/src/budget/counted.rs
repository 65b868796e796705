//! Counts the server's own tables towards the memory usage of the store.

use kvd_engine::Buffers;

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

    pub(crate) fn bytes(&self) -> usize {
        self.bytes as usize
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
