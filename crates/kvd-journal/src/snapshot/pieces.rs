//! The encoding of a snapshot's keys that have a collection in any version. Such a key is a sequence of *pieces*, which may
//! span records. See "Snapshots with collections" in `docs/internals/format.md`.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use kvd_types::{Effect, Revision};

use crate::batch::{Stamp, Values, decode_effect, encode_effect, take};
use crate::error::Error;
use crate::gather::GatherBuffer;

const IS_FIRST: u8 = 1;
const IS_TRUNCATED: u8 = 2;
const HAS_TIME: u8 = 4;

/// One version of a key, or a part of one. A key's versions are stored oldest first. A patch whose base is its own revision
/// continues the version of the preceding piece.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece<'a> {
    /// The revision and time of the commit that wrote the version.
    pub stamp: Stamp,
    /// Whether this is the key's first piece.
    pub is_first: bool,
    /// Whether older versions of the key existed and were dropped. Only a first piece sets this flag.
    pub is_truncated: bool,
    /// A put, a delete or a patch.
    pub effect: Effect<'a>,
}

/// A record of pieces whose checksum has been verified.
pub struct Pieces {
    pub(crate) file: Arc<str>,
    /// The record's offset in the file.
    pub(crate) offset: u64,
    /// The number of keys that start in the record. If it is 0, the record continues the last key of the preceding record.
    pub(crate) keys: u32,
    pub(crate) body: Bytes,
}

impl<'a> Piece<'a> {
    pub(super) fn encode(&self, buffer: &mut GatherBuffer) {
        let to = buffer.tail();
        let flag = |is_set: bool, bit: u8| if is_set { bit } else { 0 };
        let Stamp { revision, time_ms } = self.stamp;

        to.put_u64_le(revision.0);
        to.put_u8(
            flag(self.is_first, IS_FIRST) | flag(self.is_truncated, IS_TRUNCATED) | flag(time_ms.is_some(), HAS_TIME),
        );
        if let Some(time_ms) = time_ms {
            to.put_u64_le(time_ms);
        }

        if let Some(large) = encode_effect(to, &self.effect) {
            buffer.push(&large);
        }
    }

    fn decode(whole: &Bytes, from: &mut &'a [u8]) -> Result<Piece<'a>, &'static str> {
        let mut head = take(from, 9)?;
        let revision = Revision(head.get_u64_le());
        let flags = head.get_u8();
        if flags & !(IS_FIRST | IS_TRUNCATED | HAS_TIME) != 0 {
            return Err("a piece has an unknown flag");
        }

        let time_ms = if flags & HAS_TIME == 0 { None } else { Some(take(from, 8)?.get_u64_le()) };
        let is_first = flags & IS_FIRST != 0;
        let is_truncated = flags & IS_TRUNCATED != 0;
        match decode_effect(Values::Shared(whole), from)? {
            Effect::Clear(_) => Err("a piece is a clear"),
            Effect::Delta { .. } => Err("a piece is a delta"),
            effect => Ok(Piece { stamp: Stamp { revision, time_ms }, is_first, is_truncated, effect }),
        }
    }

    pub(crate) fn into_owned(self) -> Piece<'static> {
        let Piece { stamp, is_first, is_truncated, effect } = self;
        Piece { stamp, is_first, is_truncated, effect: effect.into_owned() }
    }
}

impl Pieces {
    /// Calls `visit` for each piece, in order. Stops at damage or at the first error from `visit`. Retaining a value smaller
    /// than [`COPIED_BYTES_MIN`](crate::COPIED_BYTES_MIN) keeps the record's entire buffer alive.
    pub fn each<'a>(&'a self, visit: &mut dyn FnMut(Piece<'a>) -> Result<(), Error>) -> Result<(), Error> {
        let mut rest = &self.body[..];
        let mut keys = 0;
        while !rest.is_empty() {
            let piece = Piece::decode(&self.body, &mut rest).map_err(|what| self.damaged(what))?;
            keys += u32::from(piece.is_first);
            if keys > self.keys || keys == 0 && self.keys > 0 {
                return Err(self.damaged("a piece does not belong to any of the record's keys"));
            }
            visit(piece)?;
        }

        if keys == self.keys { Ok(()) } else { Err(self.damaged("a record's key count does not match its header")) }
    }

    /// Returns the error for damage in this record.
    pub fn damaged(&self, what: impl Into<String>) -> Error {
        Error::damaged(&self.file, self.offset, what)
    }
}
