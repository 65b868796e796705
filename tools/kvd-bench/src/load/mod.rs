//! A single-threaded load generator with one pipeline in flight per connection.
//!
//! In closed-loop mode, a connection sends again as soon as its responses arrive. In fixed-rate mode, latency is
//! measured from the scheduled send time, which avoids coordinated omission.

mod replay;
mod request;
mod response;
mod stream;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::num::NonZeroU64;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use hdrhistogram::Histogram;
use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};
use rustix::io::retry_on_intr;
use rustix::thread::set_current_timer_slack;

pub(crate) use replay::Replay;
pub(crate) use request::{DIGITS, KEY_PREFIX, Protocol, RequestFormat, digits};
use request::{KeySlot, Pipeline};
use response::ExpectedResponse;
pub(crate) use stream::Endpoint;
use stream::Stream;

/// Maximum interval between checks of the stop condition.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The run fails if the server sends no response for this long.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Target size of one pipeline when loading keys into a server.
const FILL_BYTES: usize = 1 << 20;
const READ_BYTES: usize = 256 << 10;

/// A source of pipelines, which also recognizes their responses.
pub(crate) trait Workload {
    /// Returns the number of requests in each pipeline.
    fn depth(&self) -> usize;

    /// Selects the next pipeline to send.
    fn advance(&mut self) -> Position;

    /// Returns the encoded requests of a pipeline.
    fn bytes(&mut self, position: Position) -> &[u8];

    /// Checks the response to the `nth` request of a pipeline, which starts `bytes`. Returns `None` if more data is
    /// needed. `is_new` says that the response is the first on its connection.
    fn response(&self, position: Position, nth: usize, bytes: &[u8], is_new: bool) -> anyhow::Result<Option<Response>>;
}

/// Identifies a pipeline of a workload.
#[derive(Clone, Copy, Default)]
pub(crate) struct Position {
    /// The index of the pipeline's template.
    pipeline: usize,
    /// The offset of the pipeline's first key in the key sequence, if the workload has one.
    begin: usize,
}

pub(crate) struct Response {
    length: usize,
    /// A further request that the connection must send before the current one counts as complete.
    follow_up: Option<Position>,
}

/// A workload of gets and sets: encoded requests and the order of their keys.
pub(crate) struct Traffic<'a> {
    /// Pipeline templates, used in rotation.
    pipelines: Vec<Pipeline>,
    /// The expected responses to a get and a set, in that order.
    responses: [ExpectedResponse; 2],
    depth: usize,
    /// Key indices in access order. The sequence wraps around.
    sequence: &'a [u32],
    keys: u32,
    next: Position,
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
        Ok(Traffic { pipelines, responses, depth: format.depth, sequence, keys, next: Position::default() })
    }

    /// Returns the key index for `slot` in the pipeline that starts at offset `begin` of the sequence.
    #[inline]
    fn index(sequence: &[u32], keys: u32, begin: usize, slot: KeySlot) -> u32 {
        let at = begin + slot.draw;
        let drawn = sequence[if at < sequence.len() { at } else { at - sequence.len() }];
        if slot.offset == 0 { drawn } else { ((u64::from(drawn) + u64::from(slot.offset)) % u64::from(keys)) as u32 }
    }
}

impl Workload for Traffic<'_> {
    fn depth(&self) -> usize {
        self.depth
    }

    fn advance(&mut self) -> Position {
        let position = self.next;
        let end = position.begin + self.pipelines[position.pipeline].draws;
        self.next.begin = if end < self.sequence.len() { end } else { end - self.sequence.len() };
        self.next.pipeline = (position.pipeline + 1) % self.pipelines.len();
        position
    }

    /// Fills in the keys on each call, because the connections share the template.
    fn bytes(&mut self, position: Position) -> &[u8] {
        let pipeline = &mut self.pipelines[position.pipeline];
        pipeline.fill_keys(|slot| Traffic::index(self.sequence, self.keys, position.begin, slot));
        &pipeline.bytes
    }

    fn response(&self, position: Position, nth: usize, bytes: &[u8], is_new: bool) -> anyhow::Result<Option<Response>> {
        let (is_set, slot) = self.pipelines[position.pipeline].requests[nth];
        // Only the first response in a pipeline has its value checked against the key.
        let expected_digits =
            (nth == 0 && !is_set).then(|| digits(Traffic::index(self.sequence, self.keys, position.begin, slot)));

        let length = self.responses[usize::from(is_set)].measure(bytes, expected_digits, is_new)?;
        Ok(length.map(|length| Response { length, follow_up: None }))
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
    stream: Box<dyn Stream>,
    position: Position,
    follow_up: Option<Position>,
    /// Number of bytes of the current pipeline written so far, or `None` if all of them have been written.
    written: Option<usize>,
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
    pub(crate) fn connect(endpoint: &Endpoint, connections: usize) -> anyhow::Result<Clients> {
        let ready = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let connect = |index: usize| {
            let stream = endpoint.connect().with_context(|| format!("connection {index} to {}", endpoint.address))?;
            // The socket is edge-triggered, so reads must drain it and blocked writes resume on the next event.
            let changes = epoll::EventFlags::IN | epoll::EventFlags::OUT | epoll::EventFlags::ET;
            epoll::add(&ready, stream.socket(), epoll::EventData::new_u64(index as u64), changes)?;
            Ok(Connection {
                stream,
                position: Position::default(),
                follow_up: None,
                written: None,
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
    pub(crate) fn fill(endpoint: &Endpoint, format: &RequestFormat, keys: u32) -> anyhow::Result<()> {
        let depth = (FILL_BYTES / format.value_bytes).clamp(1, 64).min(keys as usize);
        let format = RequestFormat { set_percent: 100, batch: None, depth, ..*format };
        let indices: Vec<u32> = (0..keys).collect();
        let mut traffic = Traffic::new(&format, keys, &indices)?;
        Clients::connect(endpoint, 4)?.run(&mut traffic, None, |_, sent| sent >= u64::from(keys)).map(drop)
    }

    /// Sends requests until `is_over(elapsed, requests_sent)` returns true, then waits for the outstanding responses.
    ///
    /// `rate` limits the total requests per second. Fails on a broken connection or an unexpected response.
    pub(crate) fn run(
        &mut self,
        workload: &mut dyn Workload,
        rate: Option<f64>,
        mut is_over: impl FnMut(Duration, u64) -> bool,
    ) -> anyhow::Result<Measured> {
        if rate.is_some() {
            // The default timer slack of 50 us would delay scheduled requests.
            set_current_timer_slack(NonZeroU64::new(1))?;
        }

        let mut events = Vec::with_capacity(self.connections.len().min(1024));
        let mut latency = Histogram::new(3).expect("three significant digits are supported");
        let depth = workload.depth();
        let interval = rate.map(|rate| Duration::from_secs_f64(depth as f64 / rate));
        let start = Instant::now();
        let mut due = start;
        let mut last_response = start;
        let mut sent = 0;

        // Sends on idle connections. Returns the time until the next pipeline is due, or `None` if the run is over.
        let mut send_due = |clients: &mut Clients, workload: &mut dyn Workload| -> anyhow::Result<Option<Duration>> {
            while !clients.idle.is_empty() {
                let now = Instant::now();
                if is_over(now - start, sent) {
                    return Ok(None);
                }
                if due > now {
                    return Ok(Some(due - now));
                }

                let index = clients.idle.pop_front().expect("a connection is idle");
                let since = if interval.is_some() { due } else { now };
                clients.connections[index].send(workload, since)?;
                sent += depth as u64;
                due += interval.unwrap_or_default();
            }
            Ok(Some(POLL_INTERVAL))
        };

        loop {
            let until_due = send_due(self, workload)?;
            if until_due.is_none() && self.idle.len() == self.connections.len() {
                break;
            }

            events.clear();
            wait(&self.ready, &mut events, until_due.unwrap_or(POLL_INTERVAL).min(POLL_INTERVAL))?;
            for event in &events {
                let index = event.data.u64() as usize;
                let connection = &mut self.connections[index];
                if connection.pending == 0 {
                    // Skip the event: a new socket is reported as writable before it has a request to send.
                    continue;
                }

                let count = connection.receive(workload, &mut self.buffer)?;
                if count > 0 {
                    last_response = Instant::now();
                    let nanoseconds = last_response.duration_since(connection.since).as_nanos() as u64;
                    latency.record_n(nanoseconds, count as u64)?;
                }
                if connection.pending == 0 {
                    // Reading all ready connections first would send the load in waves, between which the server idles.
                    self.idle.push_back(index);
                    send_due(self, workload)?;
                } else {
                    connection.write(workload)?;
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
}

impl Connection {
    fn send(&mut self, workload: &mut dyn Workload, since: Instant) -> anyhow::Result<()> {
        self.position = workload.advance();
        self.written = Some(0);
        self.pending = workload.depth();
        self.since = since;
        self.write(workload)
    }

    /// Writes as much of the pipeline as the socket accepts.
    fn write(&mut self, workload: &mut dyn Workload) -> anyhow::Result<()> {
        let Some(mut written) = self.written else { return Ok(()) };

        let bytes = workload.bytes(self.position);
        while written < bytes.len() {
            match self.stream.write(&bytes[written..]) {
                Ok(count) => written += count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error).context("cannot send a request"),
            }
        }

        self.written = (written < bytes.len()).then_some(written);
        Ok(())
    }

    /// Reads the available data and returns the number of completed requests.
    fn receive(&mut self, workload: &dyn Workload, buffer: &mut [u8]) -> anyhow::Result<usize> {
        let before = self.pending;
        loop {
            let partial = self.partial.len();
            ensure!(partial < buffer.len(), "expected a response of less than {partial} bytes, found a longer one");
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
            self.count(workload, &buffer[..partial + read])?;
            let is_drained = partial + read < buffer.len() && self.stream.is_drained_by_short_read();
            if is_drained || self.pending == 0 {
                break;
            }
        }

        if let Some(position) = self.follow_up.take() {
            self.position = position;
            self.written = Some(0);
            self.pending += 1;
        }
        Ok(before - self.pending)
    }

    fn count(&mut self, workload: &dyn Workload, mut bytes: &[u8]) -> anyhow::Result<()> {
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
            let nth = workload.depth() - self.pending;
            let Some(response) = workload.response(self.position, nth, bytes, self.is_new)? else {
                self.partial.extend_from_slice(bytes);
                return Ok(());
            };
            self.rest = response.length;
            self.follow_up = response.follow_up;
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
    // A benchmark may suspend this process, which interrupts the call.
    retry_on_intr(|| epoll::wait(ready, rustix::buffer::spare_capacity(events), Some(&timeout)))?;
    Ok(())
}
