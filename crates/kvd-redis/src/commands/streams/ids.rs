//! Parses the IDs in the arguments of commands.

use kvd_types::Error;
use kvd_types::collections::stream::Id;

use crate::arguments::invalid;

const INVALID_ID: Error = invalid("ERR Invalid stream ID specified as stream command argument");

/// The length of the longest ID that Redis parses.
const ID_BYTES_MAX: usize = 127;

fn number(text: &str) -> Result<u64, Error> {
    text.trim_ascii_start().parse().map_err(|_| INVALID_ID)
}

/// Returns the time of an ID, and the text of its sequence number if it has one.
fn split(argument: &[u8]) -> Result<(u64, Option<&str>), Error> {
    let text = str::from_utf8(argument).ok().filter(|text| text.len() <= ID_BYTES_MAX).ok_or(INVALID_ID)?;
    let (ms, sequence) = text.split_once('-').map_or((text, None), |(ms, sequence)| (ms, Some(sequence)));
    Ok((number(ms)?, sequence))
}

fn with_default(argument: &[u8], default_sequence: u64) -> Result<Id, Error> {
    let (ms, sequence) = split(argument)?;
    Ok(Id { ms, sequence: sequence.map_or(Ok(default_sequence), number)? })
}

/// Parses `ms` or `ms-sequence`.
pub(super) fn explicit(argument: &[u8]) -> Result<Id, Error> {
    with_default(argument, 0)
}

/// Parses an explicit ID, `-` or `+`.
pub(super) fn explicit_or_extreme(argument: &[u8], default_sequence: u64) -> Result<Id, Error> {
    match argument {
        b"-" => Ok(Id::MIN),
        b"+" => Ok(Id::MAX),
        _ => with_default(argument, default_sequence),
    }
}

/// Returns the first ID of an interval. The prefix `(` excludes the given ID.
pub(super) fn interval_start(argument: &[u8]) -> Result<Id, Error> {
    match argument.strip_prefix(b"(") {
        Some(id) => explicit(id)?.next().ok_or(invalid("ERR invalid start ID for the interval")),
        None => explicit_or_extreme(argument, 0),
    }
}

/// Returns the last ID of an interval. The prefix `(` excludes the given ID.
pub(super) fn interval_end(argument: &[u8]) -> Result<Id, Error> {
    match argument.strip_prefix(b"(") {
        Some(id) => with_default(id, u64::MAX)?.previous().ok_or(invalid("ERR invalid end ID for the interval")),
        None => explicit_or_extreme(argument, u64::MAX),
    }
}

/// The ID that XADD requests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NewId {
    /// `*`
    Automatic,
    /// `ms-*`
    AtTime(u64),
    Explicit(Id),
}

impl NewId {
    pub(super) fn parse(argument: &[u8]) -> Result<NewId, Error> {
        if argument == b"*" {
            return Ok(NewId::Automatic);
        }
        match split(argument)? {
            (ms, Some("*")) => Ok(NewId::AtTime(ms)),
            (ms, sequence) => Ok(NewId::Explicit(Id { ms, sequence: sequence.map_or(Ok(0), number)? })),
        }
    }

    /// Returns the ID of the entry that follows `last`.
    pub(super) fn after(self, last: Id, now_ms: u64) -> Result<Id, Error> {
        let exhausted = || invalid("ERR The stream has exhausted the last possible ID, unable to add more items");
        let next = last.next().ok_or_else(exhausted)?;

        match self {
            NewId::Automatic => last.next_at(now_ms).ok_or_else(exhausted),
            NewId::AtTime(ms) if ms >= next.ms => Ok(next.max(Id { ms, sequence: 0 })),
            NewId::Explicit(id) if id >= next => Ok(id),
            _ => Err(invalid("ERR The ID specified in XADD is equal or smaller than the target stream top item")),
        }
    }
}
