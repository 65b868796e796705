//! A single-threaded load generator with one pipeline in flight per connection.
//!
//! In closed-loop mode, a connection sends again as soon as its responses arrive. In fixed-rate mode, latency is
//! measured from the scheduled send time, which avoids coordinated omission.

mod request;
mod response;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::num::NonZeroU64;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use hdrhistogram::Histogram;
use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};
use rustix::thread::set_current_timer_slack;

pub(crate) use request::{DIGITS, KEY_BYTES_MIN, Protocol, RequestFormat, digits};
use request::{KeySlot, Pipeline};
use response::ExpectedResponse;

/// Maximum interval between checks of the stop condition.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The run fails if the server sends no response for this long.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Target size of one pipeline when loading keys into a server.
const FILL_BYTES: usize = 1 << 20;
const READ_BYTES: usize = 256 << 10;

/// A workload: encoded requests and the order of their keys.
pub(crate) struct Traffic<'a> {
    /// Pipeline templates, used in rotation.
    pipelines: Vec<Pipeline>,
    /// The expected responses to a get and a set, in that order.
    responses: [ExpectedResponse; 2],
    depth: usize,
    /// Key indices in access order. The sequence wraps around.
    sequence: &'a [u32],
    keys: u32,
    /// The next pipeline's offset in `sequence` and its index in `pipelines`.
    next: (usize, usize),
}

impl<'a> Traffic<'a> {
    /// Creates a workload. All indices in `sequence` must be below `keys`. Fails if there are too few keys for a
    /// pipeline or batch.
    pub(crate) fn new(format: &RequestFormat, keys: u32, sequence: &'a [u32]) -> anyhow::Result<Traffic<'a>> {
        let pipelines = format.pipelines();
        let draws = pipelines.iter().map(|pipeline| pipeline.draws).max().unwrap_or(0);
        ensure!(
            draws <= sequence.len(),
            "a pipeline needs {draws} keys, but the key sequence has only {}",
            sequence.len()
        );
        let keys_per_request = format.batch.unwrap_or(1);
        ensure!(keys_per_request <= keys as usize, "a request needs {keys_per_request} keys, but only {keys} exist");

        let responses = [false, true].map(|is_set| format.expected_response(is_set));
        Ok(Traffic { pipelines, responses, depth: format.depth, sequence, keys, next: (0, 0) })
    }

    fn next_pipeline(&mut self) -> (usize, usize) {
        let (begin, pipeline) = self.next;
        let next = begin + self.pipelines[pipeline].draws;
        let wrapped = if next < self.sequence.len() { next } else { next - self.sequence.len() };
        self.next = (wrapped, (pipeline + 1) % self.pipelines.len());
        (begin, pipeline)
    }

    /// Returns the key index for `slot` in the pipeline that starts at offset `begin` of the sequence.
    #[inline]
    fn index(sequence: &[u32], keys: u32, begin: usize, slot: KeySlot) -> u32 {
        let at = begin + slot.draw;
        let drawn = sequence[if at < sequence.len() { at } else { at - sequence.len() }];
        if slot.offset == 0 { drawn } else { ((u64::from(drawn) + u64::from(slot.offset)) % u64::from(keys)) as u32 }
    }
}

pub(crate) struct Measured {
    pub(crate) seconds: f64,
    pub(crate) requests: u64,
    /// Request latencies in nanoseconds. All requests in a pipeline share a start time.
    pub(crate) latency: Histogram<u64>,
}

pub(crate) struct Clients {
    ready: OwnedFd,
    connections: Vec<Connection>,
    idle: VecDeque<usize>,
    /// Read buffer shared by all connections.
    buffer: Vec<u8>,
}

struct Connection {
    stream: TcpStream,
    /// Offset of the current pipeline's first key in the key sequence.
    begin: usize,
    pipeline: usize,
    /// Number of bytes of the current pipeline written so far.
    written: usize,
    /// Number of requests still waiting for a response.
    pending: usize,
    /// Number of bytes remaining in the current response.
    rest: usize,
    /// A partial response whose length is not yet known.
    partial: Vec<u8>,
    /// The time at which the current pipeline was sent or scheduled.
    since: Instant,
    /// Whether the connection has yet to receive its first response.
    is_new: bool,
}

impl Clients {
    pub(crate) fn connect(address: SocketAddr, connections: usize) -> anyhow::Result<Clients> {
        let ready = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let connect = |index: usize| {
            let stream = TcpStream::connect(address).with_context(|| format!("connection {index} to {address}"))?;
            stream.set_nodelay(true)?;
            stream.set_nonblocking(true)?;
            // The socket is edge-triggered, so reads must drain it and blocked writes resume on the next event.
            let changes = epoll::EventFlags::IN | epoll::EventFlags::OUT | epoll::EventFlags::ET;
            epoll::add(&ready, &stream, epoll::EventData::new_u64(index as u64), changes)?;
            Ok(Connection {
                stream,
                begin: 0,
                pipeline: 0,
                written: 0,
                pending: 0,
                rest: 0,
                partial: Vec::new(),
                since: Instant::now(),
                is_new: true,
            })
        };

        let connections = (0..connections).map(connect).collect::<anyhow::Result<Vec<_>>>()?;
        let idle = (0..connections.len()).collect();
        Ok(Clients { ready, connections, idle, buffer: vec![0; READ_BYTES] })
    }

    /// Sets every key with an index below `keys`. The first few keys may be set twice.
    pub(crate) fn fill(address: SocketAddr, format: &RequestFormat, keys: u32) -> anyhow::Result<()> {
        let depth = (FILL_BYTES / format.value_bytes).clamp(1, 64).min(keys as usize);
        let format = RequestFormat { set_percent: 100, batch: None, depth, ..*format };
        let indices: Vec<u32> = (0..keys).collect();
        let mut traffic = Traffic::new(&format, keys, &indices)?;
        Clients::connect(address, 4)?.run(&mut traffic, None, |_, sent| sent >= u64::from(keys)).map(drop)
    }

    /// Sends requests until `is_over(elapsed, requests_sent)` returns true, then waits for the outstanding responses.
    ///
    /// `rate` limits the total requests per second. Fails on a broken connection or an unexpected response.
    pub(crate) fn run(
        &mut self,
        traffic: &mut Traffic<'_>,
        rate: Option<f64>,
        mut is_over: impl FnMut(Duration, u64) -> bool,
    ) -> anyhow::Result<Measured> {
        if rate.is_some() {
            // The default timer slack of 50 us would delay scheduled requests.
            set_current_timer_slack(NonZeroU64::new(1))?;
        }

        let mut events = Vec::with_capacity(self.connections.len().min(1024));
        let mut latency = Histogram::new(3).expect("three significant digits are supported");
        let interval = rate.map(|rate| Duration::from_secs_f64(traffic.depth as f64 / rate));
        let start = Instant::now();
        let mut due = start;
        let mut last_response = start;
        let mut sent = 0;

        loop {
            let mut now = Instant::now();
            let is_ending = is_over(now - start, sent);
            if is_ending && self.idle.len() == self.connections.len() {
                break;
            }

            while !is_ending
                && due <= now
                && let Some(index) = self.idle.pop_front()
            {
                let since = if interval.is_some() { due } else { now };
                self.send(index, traffic, since)?;
                sent += traffic.depth as u64;
                due += interval.unwrap_or_default();
                now = Instant::now();
            }

            let until_due =
                if is_ending || self.idle.is_empty() { POLL_INTERVAL } else { due.saturating_duration_since(now) };
            events.clear();
            wait(&self.ready, &mut events, until_due.min(POLL_INTERVAL))?;
            for event in &events {
                let index = event.data.u64() as usize;
                let connection = &mut self.connections[index];
                if connection.pending == 0 {
                    // Skip the event: a new socket is reported as writable before it has a request to send.
                    continue;
                }

                let count = connection.receive(traffic, &mut self.buffer)?;
                if count > 0 {
                    last_response = Instant::now();
                    let nanoseconds = last_response.duration_since(connection.since).as_nanos() as u64;
                    latency.record_n(nanoseconds, count as u64)?;
                }
                if connection.pending == 0 {
                    self.idle.push_back(index);
                } else {
                    connection.write(traffic)?;
                }
            }

            let is_waiting = self.idle.len() < self.connections.len();
            ensure!(
                !is_waiting || last_response.max(start).elapsed() < RESPONSE_TIMEOUT,
                "no response for {RESPONSE_TIMEOUT:?}"
            );
        }

        ensure!(!latency.is_empty(), "no responses were received");
        Ok(Measured { seconds: last_response.duration_since(start).as_secs_f64(), requests: latency.len(), latency })
    }

    fn send(&mut self, index: usize, traffic: &mut Traffic<'_>, since: Instant) -> anyhow::Result<()> {
        let connection = &mut self.connections[index];
        (connection.begin, connection.pipeline) = traffic.next_pipeline();
        connection.written = 0;
        connection.pending = traffic.depth;
        connection.since = since;
        connection.write(traffic)
    }
}

impl Connection {
    /// Writes as much of the pipeline as the socket accepts. Connections share the template, so the keys are filled in
    /// again on each call.
    fn write(&mut self, traffic: &mut Traffic<'_>) -> anyhow::Result<()> {
        let Traffic { pipelines, sequence, keys, .. } = traffic;
        let pipeline = &mut pipelines[self.pipeline];
        if self.written == pipeline.bytes.len() {
            return Ok(());
        }

        let begin = self.begin;
        pipeline.fill_keys(|slot| Traffic::index(sequence, *keys, begin, slot));
        while self.written < pipeline.bytes.len() {
            match self.stream.write(&pipeline.bytes[self.written..]) {
                Ok(written) => self.written += written,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error).context("cannot send a request"),
            }
        }
        Ok(())
    }

    /// Reads the available data and returns the number of completed responses.
    fn receive(&mut self, traffic: &Traffic<'_>, buffer: &mut [u8]) -> anyhow::Result<usize> {
        let before = self.pending;
        loop {
            let partial = self.partial.len();
            buffer[..partial].copy_from_slice(&self.partial);
            self.partial.clear();
            let read = match self.stream.read(&mut buffer[partial..]) {
                Ok(read) => read,
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.partial.extend_from_slice(&buffer[..partial]);
                    break;
                }
                Err(error) => return Err(error).context("cannot read a response"),
            };

            ensure!(read > 0, "the server closed the connection");
            self.count(traffic, &buffer[..partial + read])?;
            // A short read means that the socket is drained.
            if partial + read < buffer.len() {
                break;
            }
        }
        Ok(before - self.pending)
    }

    fn count(&mut self, traffic: &Traffic<'_>, mut bytes: &[u8]) -> anyhow::Result<()> {
        loop {
            let consumed = self.rest.min(bytes.len());
            bytes = &bytes[consumed..];
            self.rest -= consumed;
            if self.rest > 0 {
                return Ok(());
            }
            if consumed > 0 {
                self.pending -= 1;
            }
            if bytes.is_empty() {
                return Ok(());
            }

            ensure!(self.pending > 0, "received more responses than requests");
            let nth = traffic.depth - self.pending;
            let (is_set, slot) = traffic.pipelines[self.pipeline].requests[nth];
            // Only the first response in a pipeline has its value checked against the key.
            let expected_digits =
                (nth == 0 && !is_set).then(|| digits(Traffic::index(traffic.sequence, traffic.keys, self.begin, slot)));
            let length = traffic.responses[usize::from(is_set)].measure(bytes, expected_digits, self.is_new)?;
            let Some(length) = length else {
                self.partial.extend_from_slice(bytes);
                return Ok(());
            };
            self.rest = length;
            self.is_new = false;
        }
    }
}

/// Waits for events. Uses `poll` for fractional timeouts, because epoll's millisecond resolution is too coarse for
/// pacing.
fn wait(ready: &OwnedFd, events: &mut Vec<epoll::Event>, timeout: Duration) -> anyhow::Result<()> {
    let mut timeout = Timespec::try_from(timeout)?;
    if timeout.tv_nsec % 1_000_000 != 0 {
        poll(&mut [PollFd::new(ready, PollFlags::IN)], Some(&timeout))?;
        timeout = Timespec { tv_sec: 0, tv_nsec: 0 };
    }
    epoll::wait(ready, rustix::buffer::spare_capacity(events), Some(&timeout))?;
    Ok(())
}
