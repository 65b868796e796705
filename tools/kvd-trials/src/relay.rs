//! TCP relays that hold every byte for half a round trip in each direction.
//!
//! A relay takes a member's peer address, and the member listens on its machine's loopback interface instead. Each direction
//! of a connection has a thread that waits in `ppoll`, because the timers of tokio and wirefilter have a resolution of 1 ms.
//! Only data is delayed, so the TCP handshake is immediate, and the bandwidth is not limited.

use std::collections::VecDeque;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use kvd_testkit::Machine;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::thread::set_current_timer_slack;

use crate::links::median_rtt;

/// The most bytes that a relay reads at a time.
const CHUNK_BYTES_MAX: usize = 64 << 10;

/// The delay that a set of relays shares. It can change while connections are open, and is zero at first.
#[derive(Clone, Default)]
pub(crate) struct Delay {
    one_way_ns: Arc<AtomicU64>,
}

impl Delay {
    pub(crate) fn set_rtt(&self, rtt: Duration) {
        self.one_way_ns.store((rtt / 2).as_nanos() as u64, Ordering::Relaxed); // Relaxed: the delay guards no other data.
    }

    fn one_way(&self) -> Duration {
        Duration::from_nanos(self.one_way_ns.load(Ordering::Relaxed)) // Relaxed: the delay guards no other data.
    }

    /// Starts a relay from a port of a machine's address to the same port of its loopback interface. The relay runs until the
    /// program exits.
    pub(crate) fn start_relay(&self, machine: &Machine, port: u16) -> io::Result<()> {
        machine.within(|| {
            let listener = TcpListener::bind((machine.address(), port))?;
            let delay = self.clone();

            // The new thread inherits the machine's network namespace.
            thread::spawn(move || {
                for client in listener.incoming() {
                    let client = client.expect("a relay can accept a connection");
                    // If the member is not listening yet, the client sees a closed connection and tries again.
                    drop(delay.connect(client, SocketAddr::from((Ipv4Addr::LOCALHOST, port))));
                }
            });
            Ok(())
        })
    }

    /// Measures the median round trip through a relay, which includes the time that the relay's threads need to wake.
    pub(crate) fn measure_rtt(&self) -> io::Result<Duration> {
        let (near, far) = self.delayed_pair()?;
        median_rtt(near, far)
    }

    /// Returns the two ends of a connection through a relay.
    fn delayed_pair(&self) -> io::Result<(TcpStream, TcpStream)> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let near = TcpStream::connect(listener.local_addr()?)?;
        self.connect(listener.accept()?.0, listener.local_addr()?)?;
        let far = listener.accept()?.0;

        near.set_nodelay(true)?;
        far.set_nodelay(true)?;
        Ok((near, far))
    }

    /// Connects a client to a server, and starts the threads that copy their data.
    fn connect(&self, client: TcpStream, server: SocketAddr) -> io::Result<()> {
        let client = Arc::new(client);
        let server = Arc::new(TcpStream::connect(server)?);

        for (source, sink) in [(Arc::clone(&client), Arc::clone(&server)), (server, client)] {
            sink.set_nodelay(true)?;
            let delay = self.clone();
            thread::spawn(move || {
                let closed = if delay.copy(&source, &sink).is_ok() { Shutdown::Write } else { Shutdown::Both };
                // This call fails only if the connection has ended already.
                drop(sink.shutdown(closed));
            });
        }
        Ok(())
    }

    /// Copies each chunk of data when its delay has passed, until the source ends.
    fn copy(&self, mut source: &TcpStream, mut sink: &TcpStream) -> io::Result<()> {
        // By default, the kernel may extend each wait by 50 µs.
        set_current_timer_slack(NonZeroU64::new(1))?;
        let mut buffer = vec![0; CHUNK_BYTES_MAX];
        let mut held: VecDeque<(Instant, Vec<u8>)> = VecDeque::new();
        let mut is_open = true;

        while is_open || !held.is_empty() {
            let timeout = held.front().map(|(due, _)| due.saturating_duration_since(Instant::now()));
            if wait_readable(is_open.then_some(source), timeout)? {
                let len = source.read(&mut buffer)?;
                is_open = len > 0;
                held.push_back((Instant::now() + self.one_way(), buffer[..len].to_vec()));
            }

            while let Some((_, chunk)) = held.pop_front_if(|(due, _)| *due <= Instant::now()) {
                sink.write_all(&chunk)?;
            }
        }
        Ok(())
    }
}

/// Waits until the stream is readable or the timeout has passed. Returns whether the stream is readable.
fn wait_readable(stream: Option<&TcpStream>, timeout: Option<Duration>) -> io::Result<bool> {
    let timeout = timeout.map(Timespec::try_from).transpose().map_err(io::Error::other)?;
    let mut polled = stream.map(|stream| PollFd::new(stream, PollFlags::IN));
    match poll(polled.as_mut_slice(), timeout.as_ref()) {
        Err(Errno::INTR) => Ok(false),
        ready => Ok(ready? > 0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_takes_at_least_the_delay() {
        let delay = Delay::default();
        delay.set_rtt(Duration::from_millis(2));

        assert!(delay.measure_rtt().unwrap() >= Duration::from_millis(2));
    }

    #[test]
    fn held_data_arrives_in_order_before_the_connection_closes() {
        let delay = Delay::default();
        delay.set_rtt(Duration::from_millis(20));
        let (mut near, mut far) = delay.delayed_pair().unwrap();
        let sent = Vec::from_iter((0..10 * CHUNK_BYTES_MAX).map(|at| (at % 251) as u8));

        let mut received = Vec::new();
        thread::scope(|scope| {
            scope.spawn(|| near.write_all(&sent).and_then(|()| near.shutdown(Shutdown::Write)).unwrap());
            far.read_to_end(&mut received).unwrap();
        });

        assert!(received == sent);
    }
}
