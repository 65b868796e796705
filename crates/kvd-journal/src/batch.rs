//! Effects as bytes, and back: one batch is what one commit did. Encoded before the commit has a revision, which is
//! stamped into its place later. Knows nothing of records, checksums or files.
//!
//! # Source
//! `docs/format.md`, "Batches".

mod decode;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kvd_types::{ContentType, Database, Effect, Key, Reason, Revision};

pub(crate) use self::decode::{EffectHead, decode_effect, decode_effect_head};
use crate::batch_size::{BatchSize, TIME_BYTES, TooLarge};
use crate::journal_space::Reservation;

/// What stands before the effects of a batch: its revision, their bytes, their count.
pub(crate) const BATCH_HEAD_BYTES: usize = 16;

const PUT: u8 = 1;
const DELETE: u8 = 2;
const CLEAR: u8 = 3;
/// Stands before the effects of a commit whose time is kept.
const TIME: u8 = 4;
/// Stands before the effects of each commit in an entry of a replicated log.
pub(crate) const COMMIT: u8 = 5;
/// Stands first in such an entry: what the members of a cluster tell each other.
pub(crate) const NOTE: u8 = 6;

/// Values from this size on are not copied into a batch, and have memory of their own when they are read.
pub const COPIED_BYTES_MIN: usize = 16 << 10;

/// The flag of a put that has an expiry.
const HAS_EXPIRY: u8 = 1;

/// Where a put has its value's type, beside the flags: 0 for a string.
const TYPE: u8 = 0xf0;

/// Which commit it was, and when.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// Its revision.
    pub revision: Revision,
    /// The time by the system clock, in milliseconds since 1970, where it was kept.
    pub time_ms: Option<u64>,
}

/// Bytes of memory that a thread asks for at once.
const SPACE_BYTES: usize = 64 << 10;

/// Memory for the commits that one thread encodes: they lie one after the other, hundreds in one allocation, which goes with the
/// last of them.
#[derive(Debug, Default)]
pub struct Space(BytesMut);

/// The effects of one commit as bytes, waiting for their revision.
#[derive(Clone, Debug)]
pub struct Encoded {
    /// Stands before them: revision, bytes, count.
    head: [u8; BATCH_HEAD_BYTES],
    /// The effects without the large values.
    pub(crate) bytes: Bytes,
    /// The large values, shared with whoever else has them: each with where in `bytes` it stands.
    pub(crate) shared: Vec<(usize, Bytes)>,
    /// Some effect is of another database than 0.
    pub(crate) has_databases: bool,
}

/// A commit on its way into the journal.
#[derive(Debug)]
pub struct Batch {
    /// The commit's.
    pub revision: Revision,
    /// Of the leader whose it is; 0 without replication.
    pub term: u32,
    /// What it did.
    pub encoded: Encoded,
    /// The room it takes.
    pub reservation: Reservation,
}

impl Encoded {
    /// Encodes all effects of one commit.
    ///
    /// # Errors
    /// [`TooLarge`] at 2 GiB.
    pub fn new<'a, 'k: 'a>(effects: impl IntoIterator<Item = &'a Effect<'k>>) -> Result<Encoded, TooLarge> {
        Encoded::at(None, effects)
    }

    /// The same, with the time of the commit where that is to be kept.
    ///
    /// # Errors
    /// As in `new`.
    pub fn at<'a, 'k: 'a>(
        time_ms: Option<u64>,
        effects: impl IntoIterator<Item = &'a Effect<'k>>,
    ) -> Result<Encoded, TooLarge> {
        Encoded::in_memory(BytesMut::new(), time_ms, effects).0
    }

    /// The same, in memory of the caller, who has many.
    ///
    /// # Errors
    /// As in `new`.
    pub fn within<'a, 'k: 'a>(
        space: &mut Space,
        time_ms: Option<u64>,
        effects: impl IntoIterator<Item = &'a Effect<'k>>,
    ) -> Result<Encoded, TooLarge> {
        let Space(memory) = space;
        if memory.capacity() == 0 {
            // It remembers how much it began with, and asks for as much when this is used up.
            *memory = BytesMut::with_capacity(SPACE_BYTES);
        }
        let (encoded, rest) = Encoded::in_memory(std::mem::take(memory), time_ms, effects);
        // A long commit has asked for memory of its own length: the next ones must not keep that.
        if encoded.as_ref().is_ok_and(|encoded| encoded.bytes.len() <= SPACE_BYTES / 4) {
            *memory = rest;
        }
        encoded
    }

    /// Returns what is left of the memory, too.
    fn in_memory<'a, 'k: 'a>(
        mut bytes: BytesMut,
        time_ms: Option<u64>,
        effects: impl IntoIterator<Item = &'a Effect<'k>>,
    ) -> (Result<Encoded, TooLarge>, BytesMut) {
        let (mut shared, mut shared_len) = (Vec::new(), 0);
        let (mut count, mut has_databases) = (0_u32, false);
        if let Some(time_ms) = time_ms {
            bytes.put_slice(&[TIME, 0, 0, 0]);
            bytes.put_u64_le(time_ms);
            count += 1;
        }
        for effect in effects {
            has_databases |= database_of(effect) != Database::ZERO;
            if let Some(value) = encode_effect(&mut bytes, effect) {
                shared_len += value.len();
                shared.push((bytes.len(), value));
            }
            count += 1;
        }
        let len = bytes.len() + shared_len;
        let encoded = Encoded::of_parts(bytes.split().freeze(), shared, len, count, has_databases);
        (BatchSize::of(BATCH_HEAD_BYTES + len).check().map(|()| encoded), bytes)
    }

    /// Of `len` bytes together, which have so many effects and what is counted with them.
    pub(crate) fn of_parts(
        bytes: Bytes,
        shared: Vec<(usize, Bytes)>,
        len: usize,
        count: u32,
        has_databases: bool,
    ) -> Encoded {
        let mut head = [0; BATCH_HEAD_BYTES];
        head[8..12].copy_from_slice(&u32_len(len).to_le_bytes());
        head[12..16].copy_from_slice(&count.to_le_bytes());
        Encoded { head, bytes, shared, has_databases }
    }

    /// Effects, and what is counted with them.
    pub(crate) fn items_count(&self) -> u32 {
        (&self.head[12..]).get_u32_le()
    }

    /// How many effects it has.
    pub fn count(&self) -> usize {
        self.items_count() as usize - usize::from(self.time_bytes() > 0)
    }

    /// What stands before its effects: its time, if that is kept.
    pub(crate) fn time_bytes(&self) -> usize {
        if self.bytes.first() == Some(&TIME) { TIME_BYTES } else { 0 }
    }

    /// Its size.
    pub fn size(&self) -> BatchSize {
        BatchSize::of(self.len())
    }

    /// Memory that it holds, in bytes, large values included.
    pub fn memory_bytes(&self) -> usize {
        self.own_bytes() + self.shared.iter().map(|(_, value)| value.len()).sum::<usize>()
    }

    /// The same without large values, which others have, too.
    pub fn own_bytes(&self) -> usize {
        size_of::<Encoded>() + self.bytes.len() + self.shared.capacity() * size_of::<(usize, Bytes)>()
    }

    /// Its bytes in the journal, without what surrounds a group.
    pub(crate) fn len(&self) -> usize {
        BATCH_HEAD_BYTES + (&self.head[8..]).get_u32_le() as usize
    }

    /// Gives the batch its revision.
    pub(crate) fn stamp(&mut self, revision: Revision) {
        self.head[..8].copy_from_slice(&revision.0.to_le_bytes());
    }

    /// The batch as it was last stamped, in pieces.
    pub(crate) fn parts(&self) -> impl Iterator<Item = &[u8]> {
        let begins = [0].into_iter().chain(self.shared.iter().map(|(at, _)| *at));
        let ends = self.shared.iter().map(|(at, _)| *at).chain([self.bytes.len()]);
        let values = self.shared.iter().map(|(_, value)| &value[..]).chain([&[][..]]);
        let own = begins.zip(ends).map(|(begin, end)| &self.bytes[begin..end]);
        let effects = own.zip(values).flat_map(|(own, value)| [own, value]).filter(|part| !part.is_empty());
        [&self.head[..]].into_iter().chain(effects)
    }
}

pub(crate) fn database_of(effect: &Effect<'_>) -> Database {
    match effect {
        Effect::Put { key, .. } | Effect::Delete { key, .. } => key.database(),
        Effect::Clear(database) => *database,
    }
}

/// Returns the value that is to follow, if it is so large that it isn't copied.
fn encode_effect(to: &mut BytesMut, effect: &Effect<'_>) -> Option<Bytes> {
    match effect {
        Effect::Put { key, value, content_type, expires_at_ms } => {
            encode_put_head(to, key, value, content_type.as_ref(), *expires_at_ms);
            if value.len() >= COPIED_BYTES_MIN {
                return Some(Bytes::clone(value));
            }
            to.put_slice(value);
        }
        Effect::Delete { key, reason } => {
            let reason = match reason {
                Reason::Asked => 0,
                Reason::Expired => 1,
                Reason::Evicted => 2,
            };
            to.put_slice(&[DELETE, reason, 0, key.database().number()]);
            to.put_u32_le(u32_len(key.len()));
            to.put_slice(key.as_bytes());
        }
        Effect::Clear(database) => to.put_slice(&[CLEAR, 0, 0, database.number()]),
    }
    None
}

/// A put, as journal and snapshots have it.
pub(crate) fn encode_put(
    to: &mut Vec<u8>,
    key: &Key<'_>,
    value: &Bytes,
    content_type: Option<&ContentType>,
    expires_at_ms: Option<u64>,
) {
    encode_put_head(to, key, value, content_type, expires_at_ms);
    to.put_slice(value);
}

/// A put but for its value, which ends it.
fn encode_put_head(
    to: &mut impl BufMut,
    key: &Key<'_>,
    value: &Bytes,
    content_type: Option<&ContentType>,
    expires_at_ms: Option<u64>,
) {
    let content_type = content_type.map_or(&[][..], |content_type| content_type.as_bytes());
    let flags = if expires_at_ms.is_some() { HAS_EXPIRY } else { 0 };
    let content_type_len = u8::try_from(content_type.len()).expect("ContentType has at most 255 bytes");
    to.put_slice(&[PUT, flags, content_type_len, key.database().number()]);
    to.put_u32_le(u32_len(key.len()));
    to.put_u32_le(u32_len(value.len()));
    if let Some(at) = expires_at_ms {
        to.put_u64_le(at);
    }
    to.put_slice(key.as_bytes());
    to.put_slice(content_type);
}

/// A length that does not fit never reaches the disk: a batch with it is too large.
fn u32_len(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}

/// What becomes of values that are decoded.
#[derive(Clone, Copy)]
pub(crate) enum Values<'a> {
    /// Each is copied: it may live for as long as it likes.
    Copied,
    /// Small ones are parts of these bytes, for callers that copy them anyway: one that is kept keeps all of the bytes.
    Shared(&'a Bytes),
}

impl Values<'_> {
    fn of(self, value: &[u8]) -> Bytes {
        match self {
            Values::Shared(whole) if value.len() < COPIED_BYTES_MIN => whole.slice_ref(value),
            _ => Bytes::copy_from_slice(value),
        }
    }
}

/// A batch of a group's body, whose effects are still bytes.
#[derive(Clone, Copy)]
pub(crate) struct RawBatch<'a> {
    /// Of the commit whose effects come next.
    pub(crate) stamp: Stamp,
    /// All of it.
    pub(crate) whole: &'a [u8],
    /// Whether it is an entry of a replicated log, in which each commit has its own revision.
    pub(crate) is_entry: bool,
    /// Effects that follow, and what is counted with them; and their bytes.
    count: u32,
    bytes: &'a [u8],
}

impl<'a> RawBatch<'a> {
    /// The next batch; none at the body's end.
    ///
    /// # Errors
    /// What is wrong with it, although its checksum is right.
    pub(crate) fn next(body: &mut &'a [u8]) -> Result<Option<RawBatch<'a>>, &'static str> {
        if body.is_empty() {
            return Ok(None);
        }
        let from_here = *body;
        let mut head = take(body, BATCH_HEAD_BYTES)?;
        let (revision, length, count) = (Revision(head.get_u64_le()), head.get_u32_le(), head.get_u32_le());
        let bytes = take(body, length as usize)?;
        let (stamp, whole) = (Stamp { revision, time_ms: None }, &from_here[..BATCH_HEAD_BYTES + bytes.len()]);
        let mut batch = RawBatch { stamp, whole, is_entry: false, count, bytes };
        if batch.is_next(NOTE) {
            let [NOTE, 0, 0, 0] = *take(&mut batch.bytes, 4)? else { return Err("a note has an unknown flag") };
            let len = take(&mut batch.bytes, 4)?.get_u32_le() as usize;
            take(&mut batch.bytes, len)?;
            (batch.is_entry, batch.count) = (true, batch.count - 1);
        }
        batch.take_time()?;
        Ok(Some(batch))
    }

    fn is_next(&self, kind: u8) -> bool {
        self.count > 0 && self.bytes.first() == Some(&kind)
    }

    /// The time of the commit that begins here, if that is kept.
    fn take_time(&mut self) -> Result<(), &'static str> {
        self.stamp.time_ms = None;
        if self.is_next(TIME) {
            let [TIME, 0, 0, 0] = *take(&mut self.bytes, 4)? else { return Err("a commit's time has an unknown flag") };
            self.stamp.time_ms = Some(take(&mut self.bytes, 8)?.get_u64_le());
            self.count -= 1;
        }
        Ok(())
    }

    /// What comes next: an effect but for its value, or none where a commit begins.
    fn next_head(&mut self) -> Result<Option<EffectHead<'a>>, &'static str> {
        self.count -= 1;
        if !(self.is_entry && self.bytes.first() == Some(&COMMIT)) {
            return decode_effect_head(&mut self.bytes).map(Some);
        }
        let [COMMIT, 0, 0, 0] = *take(&mut self.bytes, 4)? else { return Err("a commit has an unknown flag") };
        self.stamp.revision = Revision(take(&mut self.bytes, 8)?.get_u64_le());
        self.take_time().map(|()| None)
    }

    /// Its effects, each with its commit's stamp, and in an entry none where a commit begins; the first that is wrong ends them.
    pub(crate) fn items(
        mut self,
        values: Values<'a>,
    ) -> impl Iterator<Item = Result<(Stamp, Option<Effect<'a>>), &'static str>> {
        std::iter::from_fn(move || {
            if self.count == 0 {
                let rest = std::mem::take(&mut self.bytes);
                return (!rest.is_empty()).then_some(Err("bytes follow the last effect of a batch"));
            }
            let head = self.next_head();
            let effect = head.and_then(|head| {
                let value = |len| take(&mut self.bytes, len).map(|value| values.of(value));
                head.map(|head| head.with_value(value)).transpose()
            });
            if effect.is_err() {
                (self.count, self.bytes) = (0, &[]);
            }
            Some(effect.map(|effect| (self.stamp, effect)))
        })
    }

    /// The same without the begins.
    pub(crate) fn effects(self, values: Values<'a>) -> impl Iterator<Item = Result<(Stamp, Effect<'a>), &'static str>> {
        let effect = |(stamp, effect): (Stamp, Option<Effect<'a>>)| effect.map(|effect| (stamp, effect));
        self.items(values).filter_map(move |item| item.map(effect).transpose())
    }

    /// Whether it has a clear, whose commit has clears alone.
    pub(crate) fn has_clear(mut self) -> bool {
        while self.count > 0 {
            match self.next_head() {
                Ok(Some(EffectHead::Clear(_))) => return true,
                // Another effect of the same commit is none either.
                Ok(Some(_)) if !self.is_entry => return false,
                Ok(Some(EffectHead::Put { value_len, .. })) if take(&mut self.bytes, value_len).is_ok() => {}
                Ok(Some(EffectHead::Delete { .. }) | None) => {}
                // What can't be read is an error of `effects`.
                _ => return false,
            }
        }
        false
    }
}

/// Checks before anything is allocated, so that a wrong length costs nothing.
pub(crate) fn take<'a>(from: &mut &'a [u8], len: usize) -> Result<&'a [u8], &'static str> {
    from.split_off(..len).ok_or("a length reaches beyond its record")
}

#[cfg(test)]
pub(crate) mod tests;
