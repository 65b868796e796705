//! A reference-counted allocation with a header and a variable number of bytes.

use std::any::Any;

use triomphe::{Arc, ThinArc};

use crate::meter::allocated_bytes;

static ZEROS: [u8; 4_096] = [0; _];

/// A shared header and byte string in one allocation. The handle has the size of one pointer.
pub struct Buffer<H>(ThinArc<H, u8>);

impl<H> Clone for Buffer<H> {
    #[inline]
    fn clone(&self) -> Buffer<H> {
        Buffer(self.0.clone())
    }
}

impl<H> Buffer<H> {
    /// Returns the size of an allocation with `len` bytes, including its reference count, length and header.
    pub const fn size_for(len: usize) -> usize {
        (2 * size_of::<usize>() + size_of::<H>() + len).next_multiple_of(size_of::<usize>())
    }

    /// Returns the size of the block that the allocator hands out for a buffer with `len` bytes.
    #[inline]
    pub const fn allocated_for(len: usize) -> usize {
        allocated_bytes(Self::size_for(len))
    }

    #[inline]
    pub fn new(header: H, bytes: &[u8]) -> Buffer<H> {
        Buffer(ThinArc::from_header_and_slice(header, bytes))
    }

    /// Allocates `len` zeros, and lets `fill` overwrite them.
    #[inline]
    pub fn filled(header: H, len: usize, fill: impl FnOnce(&mut [u8])) -> Buffer<H> {
        let mut buffer = match ZEROS.get(..len) {
            Some(zeros) => Buffer::new(header, zeros),
            None => Buffer(ThinArc::from_header_and_iter(header, std::iter::repeat_n(0, len))),
        };
        buffer.change_bytes(fill);
        buffer
    }

    #[inline]
    pub fn header(&self) -> &H {
        &self.0.header.header
    }

    #[inline]
    pub fn bytes(&self) -> &[u8] {
        &self.0.slice
    }

    /// Returns the address of the allocation, without reading it.
    #[inline]
    pub fn address(&self) -> *const u8 {
        self.0.heap_ptr().cast()
    }

    #[inline]
    pub(crate) fn reference_count(&self) -> usize {
        ThinArc::strong_count(&self.0)
    }

    #[inline]
    pub fn is_shared(&self) -> bool {
        self.reference_count() > 1
    }

    /// Changes the header in place. Panics if the buffer is shared.
    #[inline]
    pub fn change_header<R>(&mut self, change: impl FnOnce(&mut H) -> R) -> R {
        self.0.with_arc_mut(|arc| change(Arc::get_mut(arc).expect("the buffer has one owner").header_mut()))
    }

    /// Changes the bytes in place. Panics if the buffer is shared.
    #[inline]
    pub fn change_bytes(&mut self, change: impl FnOnce(&mut [u8])) {
        self.0.with_arc_mut(|arc| change(Arc::get_mut(arc).expect("the buffer has one owner").slice_mut()));
    }
}

impl<H: Clone + Any> Buffer<H> {
    /// Returns a copy in a new allocation, if `should_move` selects this one.
    pub(crate) fn relocated(&self, should_move: &mut dyn FnMut(&dyn Any) -> bool) -> Option<Buffer<H>> {
        should_move(self.header()).then(|| Buffer::new(self.header().clone(), self.bytes()))
    }
}
