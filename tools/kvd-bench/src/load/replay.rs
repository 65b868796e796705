//! Replays operations in the Redis protocol from a file, which `bench/workloads/mix_runner.py` writes.
//!
//! An operation is a group of requests that an application sends together. It counts as one request with one latency.

use std::fs;
use std::path::Path;

use anyhow::{Context, ensure};
use memchr::memchr;
use serde::Deserialize;

use super::response::unexpected_response;
use super::{Position, Response, Workload};

const NULL: &[u8] = b"$-1\r\n";
const LINE_END_BYTES: usize = 2;

#[derive(Deserialize)]
pub(crate) struct Replay {
    /// The distinct operations.
    operations: Vec<Operation>,
    /// Indices into `operations`, in the order of sending. The sequence wraps around.
    sequence: Vec<usize>,
    #[serde(skip)]
    next: usize,
}

#[derive(Deserialize)]
struct Operation {
    requests: String,
    replies: usize,
    /// For a cache lookup, the index of the operation that follows a null reply. The lookup's latency includes it.
    on_miss: Option<usize>,
}

impl Replay {
    pub(crate) fn read(path: &Path) -> anyhow::Result<Replay> {
        let context = || format!("cannot read the operations in {}", path.display());
        let json = fs::read(path).with_context(context)?;
        Replay::parse(&json).with_context(context)
    }

    pub(super) fn parse(json: &[u8]) -> anyhow::Result<Replay> {
        let replay: Replay = serde_json::from_slice(json)?;
        ensure!(!replay.sequence.is_empty(), "expected a sequence of operations, found an empty one");

        let count = replay.operations.len();
        for operation in &replay.operations {
            ensure!(operation.replies > 0, "expected at least one reply for each operation, found 0");
        }
        let follow_ups = replay.operations.iter().filter_map(|operation| operation.on_miss);
        for index in follow_ups.chain(replay.sequence.iter().copied()) {
            ensure!(index < count, "expected the index of an operation, below {count}, found {index}");
        }
        Ok(replay)
    }
}

impl Workload for Replay {
    fn depth(&self) -> usize {
        1
    }

    fn advance(&mut self) -> Position {
        let pipeline = self.sequence[self.next];
        self.next = (self.next + 1) % self.sequence.len();
        Position { pipeline, begin: 0 }
    }

    fn bytes(&mut self, position: Position) -> &[u8] {
        self.operations[position.pipeline].requests.as_bytes()
    }

    fn response(&self, position: Position, _: usize, bytes: &[u8], _: bool) -> anyhow::Result<Option<Response>> {
        let operation = &self.operations[position.pipeline];
        if let Some(pipeline) = operation.on_miss
            && bytes.starts_with(NULL)
        {
            return Ok(Some(Response { length: NULL.len(), follow_up: Some(Position { pipeline, begin: 0 }) }));
        }

        let length = replies_length(bytes, operation.replies)?;
        Ok(length.map(|length| Response { length, follow_up: None }))
    }
}

/// Returns the length of the first `count` RESP2 replies, or `None` if more data is needed. Fails on an error or a
/// null, also inside an array, because such a request has not done its work.
fn replies_length(bytes: &[u8], count: usize) -> anyhow::Result<Option<usize>> {
    let mut missing = count;
    let mut length = 0;

    while missing > 0 {
        let rest = bytes.get(length..).unwrap_or_default();
        let Some(line_bytes) = memchr(b'\n', rest) else { return Ok(None) };
        length += line_bytes + 1;
        missing -= 1;

        match &rest[..line_bytes] {
            [b'+' | b':', ..] => {}
            [b'$' | b'*', b'-', ..] => return unexpected_response(rest),
            [b'$', digits @ .., b'\r'] => length += parse_size(digits)? + LINE_END_BYTES,
            [b'*', digits @ .., b'\r'] => missing += parse_size(digits)?,
            _ => return unexpected_response(rest),
        }
    }
    Ok((length <= bytes.len()).then_some(length))
}

fn parse_size(digits: &[u8]) -> anyhow::Result<usize> {
    let size: u32 = std::str::from_utf8(digits)?.parse().context("invalid size in a reply")?;
    Ok(size as usize)
}
