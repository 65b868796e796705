//! Reads and writes many non-blocking sockets at once. Linux needs two system calls for a whole batch. Other systems, and a Linux
//! that refuses those calls, need one call for each socket.

use std::io;

use crate::SubmissionQueue;
use crate::transfer::{TRANSFERS_MAX, Transfer};

/// Plain calls are at least as cheap for a smaller batch.
const SUBMITTED_MIN: usize = 3;

/// Runs one thread's batches of transfers.
#[derive(Default)]
pub struct Transfers(State);

#[derive(Default)]
enum State {
    /// No batch has needed the queue yet.
    #[default]
    Unopened,
    Open(SubmissionQueue),
    /// Every transfer uses a plain call.
    Closed,
}

impl Transfers {
    /// Runs up to [`TRANSFERS_MAX`] transfers, each on a different socket, and returns when all have results.
    ///
    /// Returns the error if the system has just refused to batch them. This batch and all later ones then use plain calls.
    #[must_use]
    pub fn run(&mut self, transfers: &mut [Transfer<'_>]) -> Option<io::Error> {
        assert!(transfers.len() <= TRANSFERS_MAX, "a batch has at most {TRANSFERS_MAX} transfers");

        let refusal = if transfers.len() >= SUBMITTED_MIN { self.submit(transfers).err() } else { None };
        if refusal.is_some() {
            self.0 = State::Closed;
        }

        for transfer in transfers.iter_mut().filter(|transfer| transfer.result.is_none()) {
            transfer.run_alone();
        }
        refusal
    }

    fn submit(&mut self, transfers: &mut [Transfer<'_>]) -> io::Result<()> {
        if let State::Unopened = self.0 {
            self.0 = State::Open(SubmissionQueue::open()?);
        }
        match &mut self.0 {
            State::Open(queue) => queue.submit(transfers),
            State::Unopened | State::Closed => Ok(()),
        }
    }

    /// Makes all later batches use plain calls. Linux needs tens of milliseconds to free the queue, so another thread does that.
    pub fn close(&mut self) {
        if let State::Open(queue) = std::mem::replace(&mut self.0, State::Closed) {
            // If no thread can start, the closure is dropped and frees the queue here.
            drop(std::thread::Builder::new().name("kvd-close-queue".to_owned()).spawn(move || queue.close()));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::os::fd::AsFd as _;
    use std::os::unix::net::UnixStream;

    use rustix::io::Errno;

    use super::*;

    fn pair() -> (UnixStream, UnixStream) {
        let (local, remote) = UnixStream::pair().unwrap();
        local.set_nonblocking(true).unwrap();
        (local, remote)
    }

    #[test]
    fn each_transfer_has_the_result_of_a_plain_call() {
        for state in [State::Unopened, State::Closed] {
            let [mut open, mut full, empty, mut readable, ended, broken, mut small] = std::array::from_fn(|_| pair());
            while full.0.write(&[0; 4096]).is_ok() {}
            readable.1.write_all(b"request").unwrap();
            drop((ended.1, broken.1));

            let long = vec![7; 16 << 20];
            let [mut first, mut second, mut third] = [[0; 16]; 3];
            let mut transfers = [
                Transfer::send(open.0.as_fd(), b"response"),
                Transfer::send(full.0.as_fd(), b"response"),
                Transfer::send(broken.0.as_fd(), b"response"),
                Transfer::receive(readable.0.as_fd(), &mut first),
                Transfer::receive(empty.0.as_fd(), &mut second),
                Transfer::receive(ended.0.as_fd(), &mut third),
                Transfer::send(small.0.as_fd(), &long),
            ];
            let refusal = Transfers(state).run(&mut transfers);

            let results = transfers.each_ref().map(Transfer::result);
            let expected: [Result<&[u8], Errno>; 6] =
                [Ok(b"response"), Err(Errno::AGAIN), Err(Errno::PIPE), Ok(b"request"), Err(Errno::AGAIN), Ok(b"")];
            assert_eq!(results[..6], expected, "{refusal:?}");

            let mut response = [0; 8];
            open.1.read_exact(&mut response).unwrap();
            assert_eq!(&response, b"response");

            let accepted_len = results[6].unwrap().len();
            drop(small.0);
            assert!(accepted_len < long.len());
            assert_eq!(small.1.read_to_end(&mut Vec::new()).unwrap(), accepted_len);
        }
    }
}
