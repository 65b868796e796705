//! The load generator: one thread that keeps many connections busy, each with one pipeline at a time. Either a connection asks
//! again once it is answered (closed loop), or pipelines are due at a steady pace and their time counts from when they were due,
//! so that a pause of the server is felt by all that would have come meanwhile. Knows nothing of processes.

mod answer;
mod request;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use hdrhistogram::Histogram;
use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};
use rustix::thread::set_current_timer_slack;

use answer::Answer;
pub(crate) use request::{DIGITS, KEY_BYTES_MIN, Protocol, Shape, digits};
use request::{Name, Pipeline};

/// How late the end of a load may be noticed.
const LOOK_EVERY: Duration = Duration::from_millis(10);
/// A server that answers nothing for so long has failed.
const PATIENCE: Duration = Duration::from_secs(60);
/// What a connection sends in one write to fill a server, if values are not longer.
const FILL_BYTES: usize = 1 << 20;
/// What is read at once, behind what was left of the read before.
const READ_BYTES: usize = 256 << 10;

/// What is asked for, encoded, and the order of the keys.
pub(crate) struct Traffic<'a> {
    /// They take turns.
    pipelines: Vec<Pipeline>,
    /// To a get and to a set.
    answers: [Answer; 2],
    depth: usize,
    /// Indices of keys in the order in which they are asked for, again and again.
    sequence: &'a [u32],
    keys: u32,
    /// Where the next pipeline's draws begin, and which pipeline that is.
    next: (usize, usize),
}

impl<'a> Traffic<'a> {
    /// `sequence` has indices below `keys`, such as those of [`crate::keys::sequence`].
    ///
    /// # Errors
    /// A pipeline has more keys than the sequence, or a batch more than there are.
    pub(crate) fn new(shape: &Shape, keys: u32, sequence: &'a [u32]) -> anyhow::Result<Traffic<'a>> {
        let pipelines = shape.pipelines();
        let draws = pipelines.iter().map(|pipeline| pipeline.draws).max().unwrap_or(0);
        ensure!(draws <= sequence.len(), "{draws} keys in one pipeline, more than the {} to draw", sequence.len());
        let keys_per_request = shape.batch.unwrap_or(1);
        ensure!(keys_per_request <= keys as usize, "{keys_per_request} keys in one request, there are {keys}");
        let answers = [false, true].map(|is_set| shape.answer(is_set));
        Ok(Traffic { pipelines, answers, depth: shape.depth, sequence, keys, next: (0, 0) })
    }

    fn next_pipeline(&mut self) -> (usize, usize) {
        let (begin, pipeline) = self.next;
        let next = begin + self.pipelines[pipeline].draws;
        let around = if next < self.sequence.len() { next } else { next - self.sequence.len() };
        self.next = (around, (pipeline + 1) % self.pipelines.len());
        (begin, pipeline)
    }

    /// The index of a key of the pipeline whose draws begin at `begin`.
    #[inline]
    fn index(sequence: &[u32], keys: u32, begin: usize, name: Name) -> u32 {
        let at = begin + name.draw;
        let drawn = sequence[if at < sequence.len() { at } else { at - sequence.len() }];
        if name.offset == 0 { drawn } else { ((u64::from(drawn) + u64::from(name.offset)) % u64::from(keys)) as u32 }
    }
}

pub(crate) struct Measured {
    pub(crate) seconds: f64,
    pub(crate) requests: u64,
    /// Nanoseconds of every request; those of one pipeline begin together.
    pub(crate) latency: Histogram<u64>,
}

/// Connections to one server.
pub(crate) struct Clients {
    ready: OwnedFd,
    connections: Vec<Connection>,
    idle: VecDeque<usize>,
    /// What a connection reads into; only what is left of a head is kept for it.
    buffer: Vec<u8>,
}

struct Connection {
    stream: TcpStream,
    /// Where the draws of its pipeline begin, and which pipeline it is.
    begin: usize,
    pipeline: usize,
    /// Bytes of the pipeline that were written.
    written: usize,
    /// Its requests that have no answer yet.
    pending: usize,
    /// Bytes that are to come of an answer that has begun.
    rest: usize,
    /// The begin of an answer that does not tell its length yet.
    left: Vec<u8>,
    /// When its pipeline was sent, or was due.
    since: Instant,
    /// It has answered nothing yet.
    is_new: bool,
}

impl Clients {
    /// # Errors
    /// The server does not take so many, or this process may not have them.
    pub(crate) fn connect(address: SocketAddr, connections: usize) -> anyhow::Result<Clients> {
        let ready = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let connect = |index: usize| {
            let stream = TcpStream::connect(address).with_context(|| format!("connection {index} to {address}"))?;
            stream.set_nodelay(true)?;
            stream.set_nonblocking(true)?;
            // Each change is told once: what can be read is read to its end, and what can't be written is written then.
            let changes = epoll::EventFlags::IN | epoll::EventFlags::OUT | epoll::EventFlags::ET;
            epoll::add(&ready, &stream, epoll::EventData::new_u64(index as u64), changes)?;
            Ok(Connection {
                stream,
                begin: 0,
                pipeline: 0,
                written: 0,
                pending: 0,
                rest: 0,
                left: Vec::new(),
                since: Instant::now(),
                is_new: true,
            })
        };
        let connections = (0..connections).map(connect).collect::<anyhow::Result<Vec<_>>>()?;
        let idle = (0..connections.len()).collect();
        Ok(Clients { ready, connections, idle, buffer: vec![0; READ_BYTES] })
    }

    /// Sets every key whose index is in `keys`, some of the first ones twice.
    ///
    /// # Errors
    /// As [`Clients::run`].
    pub(crate) fn fill(address: SocketAddr, shape: &Shape, keys: Range<u32>) -> anyhow::Result<()> {
        Clients::fill_at(address, shape, keys, None)
    }

    /// The same at `rate` keys a second.
    ///
    /// # Errors
    /// As [`Clients::run`].
    pub(crate) fn fill_at(
        address: SocketAddr,
        shape: &Shape,
        keys: Range<u32>,
        rate: Option<f64>,
    ) -> anyhow::Result<()> {
        let depth = (FILL_BYTES / shape.value_bytes).clamp(1, 64).min(keys.len());
        let shape = Shape { set_percent: 100, batch: None, depth, ..*shape };
        let count = keys.len() as u64;
        let (end, indices) = (keys.end, keys.collect::<Vec<_>>());
        let mut traffic = Traffic::new(&shape, end, &indices)?;
        Clients::connect(address, 4)?.run(&mut traffic, rate, |_, sent| sent >= count).map(drop)
    }

    /// Until `is_over` says so, which is given the time since the start and the number of requests that were sent; then until all
    /// is answered. `rate` is requests a second in all; without it as many as are answered.
    ///
    /// # Errors
    /// A connection breaks, or an answer is a refusal or another value.
    pub(crate) fn run(
        &mut self,
        traffic: &mut Traffic<'_>,
        rate: Option<f64>,
        is_over: impl FnMut(Duration, u64) -> bool,
    ) -> anyhow::Result<Measured> {
        if rate.is_some() {
            // The kernel may wake a thread 50 us late, to wake others with it: what is due would be sent late.
            set_current_timer_slack(NonZeroU64::new(1))?;
        }
        let measured = self.ask(traffic, rate, is_over);
        // Servers that this thread starts would inherit it.
        set_current_timer_slack(None)?;
        measured
    }

    fn ask(
        &mut self,
        traffic: &mut Traffic<'_>,
        rate: Option<f64>,
        mut is_over: impl FnMut(Duration, u64) -> bool,
    ) -> anyhow::Result<Measured> {
        let mut events = Vec::with_capacity(self.connections.len().min(1024));
        let mut latency = Histogram::new(3).expect("three digits are few enough");
        let interval = rate.map(|rate| Duration::from_secs_f64(traffic.depth as f64 / rate));
        let begun = Instant::now();
        let (mut due, mut answered, mut sent) = (begun, begun, 0);
        loop {
            let mut now = Instant::now();
            let ends = is_over(now - begun, sent);
            if ends && self.idle.len() == self.connections.len() {
                break;
            }
            while !ends
                && due <= now
                && let Some(index) = self.idle.pop_front()
            {
                let since = if interval.is_some() { due } else { now };
                self.send(index, traffic, since)?;
                sent += traffic.depth as u64;
                due += interval.unwrap_or_default();
                now = Instant::now();
            }
            let until_due = if ends || self.idle.is_empty() { LOOK_EVERY } else { due.saturating_duration_since(now) };
            events.clear();
            wait(&self.ready, &mut events, until_due.min(LOOK_EVERY))?;
            for event in &events {
                let index = event.data.u64() as usize;
                let connection = &mut self.connections[index];
                if connection.pending == 0 {
                    // The first change of all is that it can be written to.
                    continue;
                }
                let count = connection.receive(traffic, &mut self.buffer)?;
                if count > 0 {
                    answered = Instant::now();
                    let nanoseconds = answered.duration_since(connection.since).as_nanos() as u64;
                    latency.record_n(nanoseconds, count as u64)?;
                }
                if connection.pending == 0 {
                    self.idle.push_back(index);
                } else {
                    connection.write(traffic)?;
                }
            }
            let waits = self.idle.len() < self.connections.len();
            ensure!(!waits || answered.max(begun).elapsed() < PATIENCE, "no answer for {PATIENCE:?}");
        }
        ensure!(!latency.is_empty(), "nothing was answered");
        Ok(Measured { seconds: answered.duration_since(begun).as_secs_f64(), requests: latency.len(), latency })
    }

    fn send(&mut self, index: usize, traffic: &mut Traffic<'_>, since: Instant) -> anyhow::Result<()> {
        let connection = &mut self.connections[index];
        (connection.begin, connection.pipeline) = traffic.next_pipeline();
        (connection.written, connection.pending, connection.since) = (0, traffic.depth, since);
        connection.write(traffic)
    }
}

impl Connection {
    /// What the socket takes. A pipeline's bytes belong to whoever writes: the keys are put in again when it goes on.
    fn write(&mut self, traffic: &mut Traffic<'_>) -> anyhow::Result<()> {
        let Traffic { pipelines, sequence, keys, .. } = traffic;
        let pipeline = &mut pipelines[self.pipeline];
        if self.written == pipeline.bytes.len() {
            return Ok(());
        }
        let begin = self.begin;
        pipeline.name(|name| Traffic::index(sequence, *keys, begin, name));
        while self.written < pipeline.bytes.len() {
            match self.stream.write(&pipeline.bytes[self.written..]) {
                Ok(written) => self.written += written,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error).context("the server does not take a request"),
            }
        }
        Ok(())
    }

    /// Reads what there is; how many answers have ended.
    fn receive(&mut self, traffic: &Traffic<'_>, buffer: &mut [u8]) -> anyhow::Result<usize> {
        let before = self.pending;
        loop {
            let left = self.left.len();
            buffer[..left].copy_from_slice(&self.left);
            self.left.clear();
            let read = match self.stream.read(&mut buffer[left..]) {
                Ok(read) => read,
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.left.extend_from_slice(&buffer[..left]);
                    break;
                }
                Err(error) => return Err(error).context("the connection broke"),
            };
            ensure!(read > 0, "the server closed the connection");
            self.count(traffic, &buffer[..left + read])?;
            // Less than there was room for was all there is.
            if left + read < buffer.len() {
                break;
            }
        }
        Ok(before - self.pending)
    }

    fn count(&mut self, traffic: &Traffic<'_>, mut bytes: &[u8]) -> anyhow::Result<()> {
        loop {
            let of_this = self.rest.min(bytes.len());
            bytes = &bytes[of_this..];
            self.rest -= of_this;
            if self.rest > 0 {
                return Ok(());
            }
            if of_this > 0 {
                self.pending -= 1;
            }
            if bytes.is_empty() {
                return Ok(());
            }
            ensure!(self.pending > 0, "more answers than requests");
            let nth = traffic.depth - self.pending;
            let (is_set, name) = traffic.pipelines[self.pipeline].requests[nth];
            // The first of each pipeline is asked whose value it is; the others have its length.
            let whose =
                (nth == 0 && !is_set).then(|| digits(Traffic::index(traffic.sequence, traffic.keys, self.begin, name)));
            let length = traffic.answers[usize::from(is_set)].measure(bytes, whose, self.is_new)?;
            let Some(length) = length else {
                self.left.extend_from_slice(bytes);
                return Ok(());
            };
            (self.rest, self.is_new) = (length, false);
        }
    }
}

/// epoll's own timeout counts in milliseconds, which is too coarse for a pace.
fn wait(ready: &OwnedFd, events: &mut Vec<epoll::Event>, timeout: Duration) -> anyhow::Result<()> {
    let mut timeout = Timespec::try_from(timeout)?;
    if timeout.tv_nsec % 1_000_000 != 0 {
        poll(&mut [PollFd::new(ready, PollFlags::IN)], Some(&timeout))?;
        timeout = Timespec { tv_sec: 0, tv_nsec: 0 };
    }
    epoll::wait(ready, rustix::buffer::spare_capacity(events), Some(&timeout))?;
    Ok(())
}
