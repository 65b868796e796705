//! One socket's part of a batch of reads and writes.

use std::os::fd::BorrowedFd;

use rustix::io::{Errno, read, retry_on_intr, write};

/// The maximum number of transfers in a batch.
pub const TRANSFERS_MAX: usize = 64;

/// One read or write of a non-blocking socket.
pub struct Transfer<'a> {
    pub(crate) socket: BorrowedFd<'a>,
    pub(crate) buffer: Buffer<'a>,
    /// `None` until the transfer has been attempted.
    pub(crate) result: Option<Result<usize, Errno>>,
}

pub(crate) enum Buffer<'a> {
    Send(&'a [u8]),
    Receive(&'a mut [u8]),
}

impl<'a> Transfer<'a> {
    /// Describes a write. The process must ignore SIGPIPE, as Rust programs do by default.
    pub fn send(socket: BorrowedFd<'a>, bytes: &'a [u8]) -> Transfer<'a> {
        Transfer { socket, buffer: Buffer::Send(bytes), result: None }
    }

    pub fn receive(socket: BorrowedFd<'a>, space: &'a mut [u8]) -> Transfer<'a> {
        Transfer { socket, buffer: Buffer::Receive(space), result: None }
    }

    /// Returns the bytes that have been sent or received. Call this only after [`Transfers::run`](crate::Transfers::run).
    pub fn result(&self) -> Result<&[u8], Errno> {
        let len = self.result.expect("the transfer has run")?;
        match &self.buffer {
            Buffer::Send(bytes) => Ok(&bytes[..len]),
            Buffer::Receive(space) => Ok(&space[..len]),
        }
    }

    pub(crate) fn run_alone(&mut self) {
        let result = match &mut self.buffer {
            Buffer::Send(bytes) => retry_on_intr(|| write(self.socket, bytes)),
            Buffer::Receive(space) => retry_on_intr(|| read(self.socket, &mut **space)),
        };
        self.result = Some(result);
    }
}
