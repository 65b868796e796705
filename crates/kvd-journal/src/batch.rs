//! Encodes and decodes batches. A batch holds the effects of one commit. It is encoded before the commit has a
//! revision, which is filled in later. See "Batches" in `docs/internals/format.md`.

mod decode;

use std::borrow::Borrow;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kvd_types::{ContentType, Effect, Key, Reason, Revision};

pub(crate) use self::decode::{EffectHead, decode_effect, decode_effect_head};
use crate::batch_size::{BATCH_HEAD_BYTES, BatchSize, TIME_BYTES, TooLarge};
use crate::gather::GatherBuffer;
use crate::journal_space::Reservation;

const PUT: u8 = 1;
const DELETE: u8 = 2;
const CLEAR: u8 = 3;
/// The tag of the timestamp that precedes a commit's effects when history is kept.
const TIME: u8 = 4;
/// The tag that starts each commit within a Raft log entry.
pub(crate) const COMMIT: u8 = 5;
/// The tag of the cluster's control data, which comes first in a Raft log entry.
pub(crate) const NOTE: u8 = 6;

/// The tag of a patch, which creates or edits a collection.
const PATCH: u8 = 7;

/// The type of a patch that is a delta. The other types are the numbers of the kinds of collection.
const PLAIN_STRING: u8 = 0;

/// Values of at least this size are shared instead of copied into a batch, and get their own allocation when read.
pub const COPIED_BYTES_MIN: usize = 16 << 10;

/// A batch or a value of at least this size has a record of its own. A second copy of such a value would be a large part of
/// the process's fixed memory, so the value keeps the buffer into which its record was read.
pub const HUGE_BYTES_MIN: usize = 8 << 20;

/// A huge value keeps its buffer only if the rest of the buffer is at most this large, because the store does not count the rest.
const HUGE_WASTE_BYTES_MAX: usize = 128 << 10;

/// The flag bit of a put that has an expiry time.
const HAS_EXPIRY: u8 = 1;

/// The bits of a put's flags that hold the value type. 0 is a string.
const TYPE: u8 = 0xf0;

/// The revision and time of a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    pub revision: Revision,
    /// The wall-clock time in ms since the Unix epoch, if it was recorded.
    pub time_ms: Option<u64>,
}

/// The size of each allocation of an encoding buffer.
const SPACE_BYTES: usize = 64 << 10;

/// A commit of more than this size gets an allocation of its own.
const SHARING_BYTES_MAX: usize = SPACE_BYTES / 4;

/// A per-thread buffer for encoding commits. Hundreds of commits share one allocation, which is freed when the last of
/// them is dropped.
#[derive(Debug, Default)]
pub struct EncodeBuffer(BytesMut);

impl EncodeBuffer {
    /// Prepares for a commit of about `bytes`, so that a large one is not copied as it grows.
    pub fn reserve(&mut self, bytes: usize) {
        if bytes > SPACE_BYTES {
            self.0 = BytesMut::with_capacity(bytes);
        }
    }
}

/// The encoded effects of one commit, whose revision is filled in later.
#[derive(Clone, Debug)]
pub struct Encoded {
    /// The batch header: revision, length and count.
    head: [u8; BATCH_HEAD_BYTES],
    /// The encoded effects, excluding large values.
    pub(crate) bytes: Bytes,
    /// The large values, shared by reference, each with the offset in `bytes` at which it belongs.
    pub(crate) shared: Vec<(usize, Bytes)>,
}

/// A commit that is ready to be appended to the journal.
#[derive(Debug)]
pub struct Batch {
    pub revision: Revision,
    /// The Raft term, or 0 on a standalone server.
    pub term: u32,
    pub encoded: Encoded,
    pub reservation: Reservation,
}

impl Encoded {
    /// Encodes the effects of one commit. Fails if they take 2 GiB or more.
    pub fn new<'a, 'k: 'a>(effects: impl IntoIterator<Item = &'a Effect<'k>>) -> Result<Encoded, TooLarge> {
        Encoded::at(None, effects)
    }

    /// Encodes the effects of one commit, with its time if given. Fails if they take 2 GiB or more.
    pub fn at<'a, 'k: 'a>(
        time_ms: Option<u64>,
        effects: impl IntoIterator<Item = &'a Effect<'k>>,
    ) -> Result<Encoded, TooLarge> {
        Encoded::in_memory(BytesMut::new(), time_ms, effects).0
    }

    /// Encodes a commit into the reusable buffer `buffer`, to avoid an allocation per commit. Fails at 2 GiB or more.
    pub fn within<'k>(
        buffer: &mut EncodeBuffer,
        time_ms: Option<u64>,
        effects: impl IntoIterator<Item = impl Borrow<Effect<'k>>>,
    ) -> Result<Encoded, TooLarge> {
        let EncodeBuffer(memory) = buffer;
        if memory.capacity() == 0 {
            // `BytesMut` remembers its initial capacity and allocates that much again when it runs out.
            *memory = BytesMut::with_capacity(SPACE_BYTES);
        }

        let (encoded, rest) = Encoded::in_memory(std::mem::take(memory), time_ms, effects);
        *memory = rest;
        encoded
    }

    /// Encodes a commit into `bytes`, and also returns the unused rest of the buffer.
    fn in_memory<'k>(
        mut bytes: BytesMut,
        time_ms: Option<u64>,
        effects: impl IntoIterator<Item = impl Borrow<Effect<'k>>>,
    ) -> (Result<Encoded, TooLarge>, BytesMut) {
        let mut shared = Vec::new();
        let mut shared_len = 0;
        let mut count = 0_u32;

        if let Some(time_ms) = time_ms {
            encode_time(&mut bytes, time_ms);
            count += 1;
        }
        for effect in effects {
            if let Some(value) = encode_effect(&mut bytes, effect.borrow()) {
                shared_len += value.len();
                shared.push((bytes.len(), value));
            }
            count += 1;
        }

        let len = bytes.len() + shared_len;
        let own = if bytes.len() <= SHARING_BYTES_MAX {
            bytes.split().freeze()
        } else {
            // A retained commit counts only with its length, so it must not keep the rest of a larger allocation.
            Vec::from(std::mem::take(&mut bytes)).into_boxed_slice().into()
        };

        let encoded = Encoded::of_parts(own, shared, len, count);
        (BatchSize::of(BATCH_HEAD_BYTES + len).check().map(|()| encoded), bytes)
    }

    /// Builds a batch from encoded parts that total `len` bytes and contain `count` items.
    pub(crate) fn of_parts(bytes: Bytes, shared: Vec<(usize, Bytes)>, len: usize, count: u32) -> Encoded {
        let mut head = [0; BATCH_HEAD_BYTES];
        head[8..12].copy_from_slice(&u32_len(len).to_le_bytes());
        head[12..16].copy_from_slice(&count.to_le_bytes());
        Encoded { head, bytes, shared }
    }

    /// Returns the number of items: effects, plus timestamps and entry markers.
    pub(crate) fn items_count(&self) -> u32 {
        (&self.head[12..]).get_u32_le()
    }

    /// Returns the number of effects.
    pub fn count(&self) -> usize {
        self.items_count() as usize - usize::from(self.time_bytes() > 0)
    }

    /// Returns the size of the timestamp that precedes the effects, or 0 if there is none.
    pub(crate) fn time_bytes(&self) -> usize {
        if Encoded::starts_with_time(&self.bytes) { TIME_BYTES } else { 0 }
    }

    pub(crate) fn starts_with_time(effects: &[u8]) -> bool {
        effects.first() == Some(&TIME)
    }

    pub fn size(&self) -> BatchSize {
        BatchSize::of(self.len())
    }

    /// Returns the memory used in bytes, including large values.
    pub fn memory_bytes(&self) -> usize {
        self.own_bytes() + self.shared.iter().map(|(_, value)| value.len()).sum::<usize>()
    }

    /// Returns the memory used in bytes, excluding large values, which are shared.
    pub fn own_bytes(&self) -> usize {
        size_of::<Encoded>() + self.bytes.len() + self.shared.capacity() * size_of::<(usize, Bytes)>()
    }

    /// Returns the batch's size in the journal, excluding the record framing.
    pub(crate) fn len(&self) -> usize {
        BATCH_HEAD_BYTES + (&self.head[8..]).get_u32_le() as usize
    }

    pub(crate) fn stamp(&mut self, revision: Revision) {
        self.head[..8].copy_from_slice(&revision.0.to_le_bytes());
    }

    /// Returns the batch's bytes as slices, with the revision that was last stamped.
    pub(crate) fn parts(&self) -> impl Iterator<Item = &[u8]> {
        let begins = [0].into_iter().chain(self.shared.iter().map(|(at, _)| *at));
        let ends = self.shared.iter().map(|(at, _)| *at).chain([self.bytes.len()]);
        let values = self.shared.iter().map(|(_, value)| &value[..]).chain([&[][..]]);
        let inline_parts = begins.zip(ends).map(|(begin, end)| &self.bytes[begin..end]);
        let effects =
            inline_parts.zip(values).flat_map(|(inline, value)| [inline, value]).filter(|part| !part.is_empty());

        [&self.head[..]].into_iter().chain(effects)
    }

    /// Returns the batch's bytes without copying its large parts.
    pub fn gather(&self) -> GatherBuffer {
        let mut buffer = GatherBuffer::from(self.head.to_vec());
        let mut start = 0;

        for (offset, value) in &self.shared {
            buffer.push(&self.bytes.slice(start..*offset));
            buffer.push(value);
            start = *offset;
        }

        buffer.push(&self.bytes.slice(start..));
        buffer
    }
}

pub(crate) fn encode_time(to: &mut impl BufMut, time_ms: u64) {
    to.put_slice(&[TIME, 0, 0, 0]);
    to.put_u64_le(time_ms);
}

/// Encodes an effect. A large value is not copied, but returned so that the caller can share it.
pub(crate) fn encode_effect(to: &mut impl BufMut, effect: &Effect<'_>) -> Option<Bytes> {
    match effect {
        Effect::Put { key, value, content_type, expires_at_ms } => {
            encode_put_head(to, key, value, content_type_text(content_type.as_ref()), *expires_at_ms);
            if value.len() >= COPIED_BYTES_MIN {
                return Some(Bytes::clone(value));
            }
            to.put_slice(value);
        }
        Effect::Patch { key, kind, base, edits, expires_at_ms } => {
            return encode_patch(to, key, *kind as u8, *base, edits, *expires_at_ms);
        }
        Effect::Delta { key, base, edits, expires_at_ms } => {
            return encode_patch(to, key, PLAIN_STRING, Some(*base), edits, *expires_at_ms);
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

/// Encodes a patch or a delta. Large edits are not copied, but returned so that the caller can share them.
fn encode_patch(
    to: &mut impl BufMut,
    key: &Key<'_>,
    value_type: u8,
    base: Option<Revision>,
    edits: &Bytes,
    expires_at_ms: Option<u64>,
) -> Option<Bytes> {
    encode_patch_head(to, key, value_type, base, edits.len(), expires_at_ms);
    if edits.len() >= COPIED_BYTES_MIN {
        return Some(Bytes::clone(edits));
    }
    to.put_slice(edits);
    None
}

/// Encodes the part of a patch or a delta that precedes its edits.
#[inline]
pub(crate) fn encode_patch_head(
    to: &mut impl BufMut,
    key: &Key<'_>,
    value_type: u8,
    base: Option<Revision>,
    edits_len: usize,
    expires_at_ms: Option<u64>,
) {
    let flags = if expires_at_ms.is_some() { HAS_EXPIRY } else { 0 };
    to.put_slice(&[PATCH, flags, value_type, key.database().number()]);
    to.put_u32_le(u32_len(key.len()));
    to.put_u32_le(u32_len(edits_len));
    to.put_u64_le(base.map_or(0, |base| base.0));
    if let Some(expires_at_ms) = expires_at_ms {
        to.put_u64_le(expires_at_ms);
    }
    to.put_slice(key.as_bytes());
}

/// Encodes a put, and copies its value.
#[inline]
pub(crate) fn encode_put(
    to: &mut Vec<u8>,
    key: &Key<'_>,
    value: &[u8],
    content_type: Option<&ContentType>,
    expires_at_ms: Option<u64>,
) {
    encode_put_head(to, key, value, content_type_text(content_type), expires_at_ms);
    to.put_slice(value);
}

/// Returns the text of a content type, which is empty for the default type.
#[inline]
pub(crate) fn content_type_text(content_type: Option<&ContentType>) -> &[u8] {
    content_type.map_or(&[], |content_type| content_type.as_bytes())
}

/// Encodes a put up to, but not including, its value.
#[inline]
pub(crate) fn encode_put_head(
    to: &mut impl BufMut,
    key: &Key<'_>,
    value: &[u8],
    content_type: &[u8],
    expires_at_ms: Option<u64>,
) {
    let flags = if expires_at_ms.is_some() { HAS_EXPIRY } else { 0 };
    let content_type_len = u8::try_from(content_type.len()).expect("ContentType has at most 255 bytes");

    let mut head = [PUT, flags, content_type_len, key.database().number(), 0, 0, 0, 0, 0, 0, 0, 0];
    head[4..8].copy_from_slice(&u32_len(key.len()).to_le_bytes());
    head[8..].copy_from_slice(&u32_len(value.len()).to_le_bytes());
    to.put_slice(&head);

    if let Some(at) = expires_at_ms {
        to.put_u64_le(at);
    }
    to.put_slice(key.as_bytes());
    if !content_type.is_empty() {
        to.put_slice(content_type);
    }
}

/// Narrows a length to 32 bits. A saturated length never reaches the disk, because its batch is rejected as too large.
fn u32_len(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}

/// How decoded values are stored.
#[derive(Clone, Copy)]
pub(crate) enum Values<'a> {
    /// Each value is copied into its own allocation.
    Copied,
    /// Small values are slices of this buffer, for callers that copy them anyway. Retaining one keeps the entire buffer
    /// alive. A huge value that fills the buffer is a slice too.
    Shared(&'a Bytes),
    /// All values are empty, for callers that only validate the encoding.
    Skipped,
}

impl Values<'_> {
    fn of(self, value: &[u8]) -> Bytes {
        let fills = |whole: &Bytes| value.len() >= HUGE_BYTES_MIN && whole.len() - value.len() <= HUGE_WASTE_BYTES_MAX;

        match self {
            Values::Shared(whole) if value.len() < COPIED_BYTES_MIN || fills(whole) => whole.slice_ref(value),
            Values::Shared(_) | Values::Copied => Bytes::copy_from_slice(value),
            Values::Skipped => Bytes::new(),
        }
    }
}

/// A batch within a group's body, with its effects not yet decoded.
#[derive(Clone, Copy)]
pub(crate) struct RawBatch<'a> {
    /// The stamp of the commit whose effects are decoded next.
    pub(crate) stamp: Stamp,
    /// The entire batch, including its header.
    pub(crate) whole: &'a [u8],
    /// Whether the batch is a Raft log entry, in which each commit has its own revision.
    pub(crate) is_entry: bool,
    /// The number of items left in `bytes`.
    count: u32,
    bytes: &'a [u8],
}

impl<'a> RawBatch<'a> {
    /// Splits the next batch off `body`, or returns `None` at its end. Fails with a description if the batch is
    /// malformed.
    pub(crate) fn next(body: &mut &'a [u8]) -> Result<Option<RawBatch<'a>>, &'static str> {
        if body.is_empty() {
            return Ok(None);
        }

        let from_here = *body;
        let mut head = take(body, BATCH_HEAD_BYTES)?;
        let revision = Revision(head.get_u64_le());
        let length = head.get_u32_le();
        let count = head.get_u32_le();
        let bytes = take(body, length as usize)?;
        let whole = &from_here[..BATCH_HEAD_BYTES + bytes.len()];

        let batch = RawBatch::of_items(revision, count, bytes)?;
        Ok(Some(RawBatch { whole, ..batch }))
    }

    /// Starts decoding the `count` items that follow a batch's header. The result's `whole` is empty.
    pub(crate) fn of_items(revision: Revision, count: u32, bytes: &'a [u8]) -> Result<RawBatch<'a>, &'static str> {
        let stamp = Stamp { revision, time_ms: None };
        let mut batch = RawBatch { stamp, whole: &[], is_entry: false, count, bytes };

        if batch.is_next(NOTE) {
            let [NOTE, 0, 0, 0] = *take(&mut batch.bytes, 4)? else {
                return Err("an entry's control data has an unknown flag");
            };
            let len = take(&mut batch.bytes, 4)?.get_u32_le() as usize;
            take(&mut batch.bytes, len)?;
            batch.is_entry = true;
            batch.count -= 1;
        }

        batch.take_time()?;
        Ok(batch)
    }

    fn is_next(&self, kind: u8) -> bool {
        self.count > 0 && self.bytes.first() == Some(&kind)
    }

    /// Reads the timestamp at the start of a commit, if there is one.
    fn take_time(&mut self) -> Result<(), &'static str> {
        self.stamp.time_ms = None;
        if self.is_next(TIME) {
            let [TIME, 0, 0, 0] = *take(&mut self.bytes, 4)? else { return Err("a commit's time has an unknown flag") };
            self.stamp.time_ms = Some(take(&mut self.bytes, 8)?.get_u64_le());
            self.count -= 1;
        }
        Ok(())
    }

    /// Decodes the next effect without its value, or returns `None` at the start of a commit.
    fn next_head(&mut self) -> Result<Option<EffectHead<'a>>, &'static str> {
        self.count -= 1;
        if !(self.is_entry && self.bytes.first() == Some(&COMMIT)) {
            return decode_effect_head(&mut self.bytes).map(Some);
        }

        let [COMMIT, 0, 0, 0] = *take(&mut self.bytes, 4)? else { return Err("a commit has an unknown flag") };
        self.stamp.revision = Revision(take(&mut self.bytes, 8)?.get_u64_le());
        self.take_time().map(|()| None)
    }

    /// Iterates over the effects with their commit's stamp. In a Raft log entry, `None` marks the start of each commit.
    /// Iteration stops after the first error.
    pub(crate) fn items(
        mut self,
        values: Values<'a>,
    ) -> impl Iterator<Item = Result<(Stamp, Option<Effect<'a>>), &'static str>> {
        std::iter::from_fn(move || {
            if self.count == 0 {
                let rest = std::mem::take(&mut self.bytes);
                return (!rest.is_empty()).then_some(Err("extra bytes follow the last effect of a batch"));
            }

            let head = self.next_head();
            let effect = head.and_then(|head| {
                let value = |len| take(&mut self.bytes, len).map(|value| values.of(value));
                head.map(|head| head.with_value(value)).transpose()
            });
            if effect.is_err() {
                self.count = 0;
                self.bytes = &[];
            }

            Some(effect.map(|effect| (self.stamp, effect)))
        })
    }

    /// Iterates over the effects with their commit's stamp, skipping the start-of-commit markers.
    pub(crate) fn effects(self, values: Values<'a>) -> impl Iterator<Item = Result<(Stamp, Effect<'a>), &'static str>> {
        let effect = |(stamp, effect): (Stamp, Option<Effect<'a>>)| effect.map(|effect| (stamp, effect));
        self.items(values).filter_map(move |item| item.map(effect).transpose())
    }

    /// Returns whether the batch contains a clear. A commit with a clear contains only clears.
    pub(crate) fn has_clear(mut self) -> bool {
        while self.count > 0 {
            match self.next_head() {
                Ok(Some(EffectHead::Clear(_))) => return true,
                // The first effect is not a clear, so no other effect of this commit is.
                Ok(Some(_)) if !self.is_entry => return false,
                Ok(Some(head)) if take(&mut self.bytes, head.value_len().unwrap_or(0)).is_ok() => {}
                Ok(None) => {}
                // `effects` reports malformed data.
                _ => return false,
            }
        }
        false
    }
}

/// Splits off `len` bytes. The length is checked first, so a corrupt length never causes an allocation.
pub(crate) fn take<'a>(from: &mut &'a [u8], len: usize) -> Result<&'a [u8], &'static str> {
    from.split_off(..len).ok_or("a length extends past the end of its record")
}

#[cfg(test)]
pub(crate) mod tests;
