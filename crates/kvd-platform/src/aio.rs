//! Submits socket transfers through Linux's asynchronous I/O interface. On a non-blocking socket, `io_submit` completes each
//! transfer before it returns, and `io_getevents` only collects the results.

use std::io;
use std::os::fd::AsRawFd as _;
use std::ptr;

use libc::{c_long, c_ulong};
use rustix::io::Errno;

use crate::transfer::{Buffer, TRANSFERS_MAX, Transfer};

/// The operations `IOCB_CMD_PREAD` and `IOCB_CMD_PWRITE`.
const READ: u16 = 0;
const WRITE: u16 = 1;

/// The results with which an emulated kernel reports that it cannot do this with a socket. Nothing has been transferred.
const UNSUPPORTED: [Errno; 4] = [Errno::INVAL, Errno::SPIPE, Errno::NOSYS, Errno::OPNOTSUPP];

/// The kernel's `struct iocb`.
#[derive(Clone, Copy, Default)]
#[repr(C)]
struct Request {
    /// The kernel copies this number to the request's [`Completion`].
    index: u64,
    key_and_flags: u64,
    operation: u16,
    priority: i16,
    descriptor: i32,
    buffer: u64,
    len: u64,
    unused: [u64; 3],
}

/// The kernel's `struct io_event`.
#[derive(Clone, Copy, Default)]
#[repr(C)]
struct Completion {
    index: u64,
    request: u64,
    /// The number of bytes, or a negated error number.
    result: i64,
    unused: i64,
}

const _: () = assert!(size_of::<Request>() == 64 && size_of::<Completion>() == 32);

/// An asynchronous I/O context, with space for one batch.
pub(crate) struct SubmissionQueue {
    /// The kernel's handle, or 0 after it has been destroyed.
    context: c_ulong,
    requests: Box<[Request; TRANSFERS_MAX]>,
    completions: Box<[Completion; TRANSFERS_MAX]>,
}

/// Converts the result of a system call that returns a count.
fn check(returned: c_long) -> io::Result<usize> {
    usize::try_from(returned).map_err(|_| io::Error::last_os_error())
}

impl SubmissionQueue {
    /// Fails if a seccomp filter forbids the calls, or if the system has reached `fs.aio-max-nr`.
    pub(crate) fn open() -> io::Result<SubmissionQueue> {
        let mut context: c_ulong = 0;
        // SAFETY: the kernel writes only the handle.
        check(unsafe { libc::syscall(libc::SYS_io_setup, TRANSFERS_MAX as c_long, &raw mut context) })?;

        let mut queue = SubmissionQueue {
            context,
            requests: Box::new([Request::default(); TRANSFERS_MAX]),
            completions: Box::new([Completion::default(); TRANSFERS_MAX]),
        };
        // A refusal of this call after a submission would lose the results.
        queue.collect(0)?;
        Ok(queue)
    }

    /// Runs the transfers and sets their results. A transfer that is left without a result has not been attempted.
    pub(crate) fn submit(&mut self, transfers: &mut [Transfer<'_>]) -> io::Result<()> {
        let submitted = self.start(transfers)?;

        // If the results cannot be collected, these sockets are in an unknown state and must be closed.
        for transfer in &mut transfers[..submitted] {
            transfer.result = Some(Err(Errno::IO));
        }

        let mut outcome = Ok(());
        let mut remaining = submitted;
        while remaining > 0 {
            let count = self.collect(remaining).inspect_err(|_| self.destroy())?;
            remaining -= count;

            for completion in &self.completions[..count] {
                let result = usize::try_from(completion.result);
                let result = result.map_err(|_| Errno::from_raw_os_error(-completion.result as i32));
                transfers[completion.index as usize].result = match result {
                    Err(errno) if UNSUPPORTED.contains(&errno) => {
                        outcome = Err(errno.into());
                        None
                    }
                    result => Some(result),
                };
            }
        }
        outcome
    }

    /// Passes the transfers to the kernel, and returns how many of the first ones it has accepted.
    fn start(&mut self, transfers: &mut [Transfer<'_>]) -> io::Result<usize> {
        let mut pointers = [ptr::null_mut::<Request>(); TRANSFERS_MAX];
        for (index, (transfer, request)) in transfers.iter_mut().zip(self.requests.iter_mut()).enumerate() {
            let (operation, address, len) = match &mut transfer.buffer {
                Buffer::Send(bytes) => (WRITE, bytes.as_ptr().expose_provenance(), bytes.len()),
                Buffer::Receive(space) => (READ, space.as_mut_ptr().expose_provenance(), space.len()),
            };
            *request = Request {
                index: index as u64,
                operation,
                descriptor: transfer.socket.as_raw_fd(),
                buffer: address as u64,
                len: len as u64,
                ..Request::default()
            };
            pointers[index] = request;
        }

        let count = transfers.len().min(TRANSFERS_MAX) as c_long;
        // SAFETY: the first `count` pointers are valid. The transfers borrow their sockets and buffers, and `submit` returns only
        // after it has collected every completion or destroyed the context, which waits for them.
        check(unsafe { libc::syscall(libc::SYS_io_submit, self.context, count, pointers.as_mut_ptr()) })
    }

    /// Waits for `count` completions, and returns how many it has stored. A signal can end the wait early.
    fn collect(&mut self, count: usize) -> io::Result<usize> {
        let completions = self.completions[..count].as_mut_ptr();
        let no_timeout = ptr::null_mut::<libc::timespec>();
        let count = count as c_long;

        // SAFETY: the kernel writes at most `count` completions.
        let returned =
            unsafe { libc::syscall(libc::SYS_io_getevents, self.context, count, count, completions, no_timeout) };
        match check(returned) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(0),
            collected => collected,
        }
    }

    pub(crate) fn close(mut self) {
        self.destroy();
    }

    /// Waits until no transfer is in flight, and frees the context.
    fn destroy(&mut self) {
        let context = std::mem::take(&mut self.context);
        if context != 0 {
            // SAFETY: the call only unmaps the kernel's ring, which this module never reads. If the call is refused, the context
            // lasts until the process exits.
            unsafe { libc::syscall(libc::SYS_io_destroy, context) };
        }
    }
}

impl Drop for SubmissionQueue {
    fn drop(&mut self) {
        self.destroy();
    }
}
