//! The result of an operation, in a form that does not depend on the protocol.

use std::time::Duration;

use crate::output::PIECE_BYTES;
use crate::scratch;

/// One item of an answer. An aggregate is followed by its contents.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Item<'a> {
    /// A missing value.
    Null,
    /// A missing array. RESP2 distinguishes it from a missing value.
    NullArray,
    /// A short status, such as `OK`.
    Status(&'a str),
    Integer(i64),
    Double(f64),
    /// A floating-point number that is already formatted.
    Decimal(&'a str),
    Bytes(&'a [u8]),
    Array(usize),
    Set(usize),
    /// A number of names and values. RESP3 sends a map, and RESP2 a flat array.
    Map(usize),
    /// A number of pairs. RESP3 sends an array of two-element arrays, and RESP2 a flat array.
    Pairs(usize),
    /// A number of names and values. RESP3 sends a map, and RESP2 an array of two-element arrays.
    NestedMap(usize),
}

/// The result of an operation: a tree of items, which are stored in pre-order. A large answer consists of pieces, so that it is
/// never copied as it grows, and can be freed while it is encoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The last piece. For each item, it has a tag and an 8-byte number. The number of a string is its length, and its bytes
    /// follow.
    encoded: Vec<u8>,
    earlier: Option<Box<Pieces>>,
    /// The length of the last piece at which the answer stops storing items, or `usize::MAX` for no limit.
    bytes_max: usize,
    /// The size of the items that were not stored because of the limit.
    dropped_bytes: usize,
    wait: Option<Box<Wait>>,
}

/// The full pieces of an answer. No item continues in the next piece.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Pieces {
    pieces: Vec<Vec<u8>>,
    bytes: usize,
}

/// The items of an answer, in pre-order.
pub trait Items {
    fn next_item(&mut self) -> Option<Item<'_>>;
}

/// An iterator over the items of a borrowed answer.
pub struct Iter<'a> {
    rest: &'a [u8],
    later: &'a [Vec<u8>],
    last: &'a [u8],
}

impl<'a> Iterator for Iter<'a> {
    type Item = Item<'a>;

    #[inline]
    fn next(&mut self) -> Option<Item<'a>> {
        while self.rest.is_empty() {
            self.rest = match self.later.split_off_first() {
                Some(piece) => piece,
                None if self.last.is_empty() => return None,
                None => std::mem::take(&mut self.last),
            };
        }

        let item;
        (item, self.rest) = decode(self.rest)?;
        Some(item)
    }
}

impl Items for Iter<'_> {
    #[inline]
    fn next_item(&mut self) -> Option<Item<'_>> {
        self.next()
    }
}

/// Frees each piece of an answer once its items have been read.
struct Drain<P> {
    piece: Vec<u8>,
    offset: usize,
    later: P,
}

impl<P: Iterator<Item = Vec<u8>>> Items for Drain<P> {
    fn next_item(&mut self) -> Option<Item<'_>> {
        while self.offset == self.piece.len() {
            self.piece = self.later.next()?;
            self.offset = 0;
        }

        let (item, rest) = decode(&self.piece[self.offset..])?;
        self.offset = self.piece.len() - rest.len();
        Some(item)
    }
}

/// A blocking command's request to run again when one of its keys changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wait {
    /// How long to wait, or `None` to wait indefinitely.
    pub timeout: Option<Duration>,
    /// The positions and new values of the arguments to replace, such as XREAD's `$`.
    pub replaced_arguments: Vec<(usize, Vec<u8>)>,
}

/// An aggregate whose length is not known yet.
#[must_use = "the aggregate must be closed"]
pub struct OpenItem {
    piece: usize,
    offset: usize,
}

const HEAD_BYTES: usize = 9;

/// The capacity that an aggregate reserves for each element, and in total. It saves most answers from growing several times.
const ELEMENT_BYTES: usize = 96;
const AGGREGATE_BYTES_MIN: usize = 480;
const AGGREGATE_BYTES_MAX: usize = 4 << 10;

impl Default for Answer {
    fn default() -> Answer {
        Answer::with_limit(usize::MAX)
    }
}

impl Answer {
    /// Creates an answer that stops storing items once it has `bytes_max` bytes, or if it cannot [reserve](scratch) a piece.
    pub fn with_limit(bytes_max: usize) -> Answer {
        Answer { encoded: Vec::new(), earlier: None, bytes_max, dropped_bytes: 0, wait: None }
    }

    /// Returns the size of all items. If it exceeds the limit, the answer is incomplete.
    pub fn size(&self) -> usize {
        self.earlier.as_ref().map_or(0, |earlier| earlier.bytes) + self.encoded.len() + self.dropped_bytes
    }

    fn earlier_pieces(&self) -> &[Vec<u8>] {
        self.earlier.as_ref().map_or(&[], |earlier| &earlier.pieces)
    }

    /// Returns whether the answer has exceeded its limit, so that further items are pointless.
    pub fn is_incomplete(&self) -> bool {
        self.dropped_bytes > 0
    }

    #[inline]
    pub fn push(&mut self, item: Item<'_>) {
        let (tag, number, string): (u8, u64, &[u8]) = match item {
            Item::Null => (0, 0, &[]),
            Item::NullArray => (1, 0, &[]),
            Item::Status(text) => (2, text.len() as u64, text.as_bytes()),
            Item::Integer(number) => (3, number.cast_unsigned(), &[]),
            Item::Double(number) => (4, number.to_bits(), &[]),
            Item::Bytes(bytes) => (5, bytes.len() as u64, bytes),
            Item::Array(len) => (6, len as u64, &[]),
            Item::Set(len) => (7, len as u64, &[]),
            Item::Map(len) => (8, len as u64, &[]),
            Item::Pairs(len) => (9, len as u64, &[]),
            Item::NestedMap(len) => (10, len as u64, &[]),
            Item::Decimal(text) => (11, text.len() as u64, text.as_bytes()),
        };
        self.append(tag, number, string);
    }

    fn append(&mut self, tag: u8, number: u64, string: &[u8]) {
        let bytes = HEAD_BYTES + string.len();
        if self.encoded.len() + bytes > self.bytes_max.min(PIECE_BYTES) && !self.make_room(bytes) {
            self.dropped_bytes += bytes;
            return;
        }

        if self.encoded.capacity() == 0 {
            let estimate =
                || (number as usize).saturating_mul(ELEMENT_BYTES).clamp(AGGREGATE_BYTES_MIN, AGGREGATE_BYTES_MAX);
            let is_aggregate = matches!(tag, 6..=10);
            self.encoded = Vec::with_capacity(if is_aggregate { estimate() } else { bytes });
        }

        let mut head = [tag; HEAD_BYTES];
        head[1..].copy_from_slice(&number.to_le_bytes());
        self.encoded.extend_from_slice(&head);
        self.encoded.extend_from_slice(string);
    }

    /// Starts a new piece if an item of `bytes` needs one. Returns `false` if the item must be dropped.
    #[cold]
    fn make_room(&mut self, bytes: usize) -> bool {
        if self.is_incomplete() || self.encoded.len() > self.bytes_max {
            return false;
        }
        if self.encoded.len() + bytes <= PIECE_BYTES {
            return true;
        }

        let capacity = bytes.max(PIECE_BYTES);
        let is_limited = self.bytes_max != usize::MAX;
        if is_limited && scratch::reserve(capacity).is_err() {
            self.bytes_max = 0;
            return false;
        }

        let mut full = std::mem::replace(&mut self.encoded, Vec::with_capacity(capacity));
        full.shrink_to_fit();
        if is_limited {
            self.bytes_max -= full.len();
        }
        let earlier = self.earlier.get_or_insert_default();
        earlier.bytes += full.len();
        earlier.pieces.push(full);
        true
    }

    pub fn ok(&mut self) {
        self.push(Item::Status("OK"));
    }

    pub fn count(&mut self, count: usize) {
        self.push(Item::Integer(count as i64));
    }

    #[inline]
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.push(Item::Bytes(bytes));
    }

    pub fn bytes_or_null(&mut self, bytes: Option<&[u8]>) {
        self.push(bytes.map_or(Item::Null, Item::Bytes));
    }

    /// Starts an aggregate, such as `Item::Array`, whose length is given to [`close`](Answer::close).
    pub fn open(&mut self, aggregate: fn(usize) -> Item<'static>) -> OpenItem {
        self.push(aggregate(0));
        OpenItem { piece: self.earlier_pieces().len(), offset: self.encoded.len().saturating_sub(HEAD_BYTES) }
    }

    pub fn close(&mut self, OpenItem { piece, offset }: OpenItem, len: usize) {
        // An incomplete answer may lack the aggregate, and is never sent.
        if self.is_incomplete() {
            return;
        }

        let earlier = self.earlier.as_mut().and_then(|earlier| earlier.pieces.get_mut(piece));
        let piece = earlier.unwrap_or(&mut self.encoded);
        piece[offset + 1..offset + HEAD_BYTES].copy_from_slice(&(len as u64).to_le_bytes());
    }

    /// Marks the answer as that of a blocking command that found nothing. The items are its reply if it cannot wait.
    pub fn set_wait(&mut self, wait: Wait) {
        self.wait = Some(Box::new(wait));
    }

    pub fn wait(&self) -> Option<&Wait> {
        self.wait.as_deref()
    }

    /// Returns the items in pre-order.
    pub fn items(&self) -> Iter<'_> {
        Iter { rest: &[], later: self.earlier_pieces(), last: &self.encoded }
    }

    /// Returns the items, and frees the answer's memory as they are read.
    pub fn into_items(self) -> impl Items {
        let earlier = self.earlier.map(|earlier| earlier.pieces).unwrap_or_default();
        Drain { piece: Vec::new(), offset: 0, later: earlier.into_iter().chain([self.encoded]) }
    }
}

/// Returns the first item of a piece, and the bytes that follow it.
#[inline]
fn decode(piece: &[u8]) -> Option<(Item<'_>, &[u8])> {
    let (&[tag, ref number @ ..], after) = piece.split_first_chunk::<HEAD_BYTES>()?;
    let number = u64::from_le_bytes(*number);
    let len = number as usize;
    let (string, rest) = after.split_at(if matches!(tag, 2 | 5 | 11) { len } else { 0 });

    let item = match tag {
        0 => Item::Null,
        1 => Item::NullArray,
        2 => Item::Status(str::from_utf8(string).expect("a status is text")),
        3 => Item::Integer(number.cast_signed()),
        4 => Item::Double(f64::from_bits(number)),
        5 => Item::Bytes(string),
        6 => Item::Array(len),
        7 => Item::Set(len),
        8 => Item::Map(len),
        9 => Item::Pairs(len),
        10 => Item::NestedMap(len),
        _ => Item::Decimal(str::from_utf8(string).expect("a number is text")),
    };
    Some((item, rest))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scratch::tests::Total;

    /// Writes an array of arrays whose strings have these lengths.
    fn write(answer: &mut Answer, lengths: &[usize]) {
        let outer = answer.open(Item::Array);
        for len in lengths {
            let inner = answer.open(Item::Array);
            answer.bytes(&vec![7; *len]);
            answer.close(inner, 1);
        }
        answer.close(outer, lengths.len());
    }

    #[test]
    fn items_are_the_same_wherever_the_pieces_end() {
        for first_len in PIECE_BYTES - 5 * HEAD_BYTES..PIECE_BYTES {
            let lengths = [first_len, 3, 2 * PIECE_BYTES, 0];
            let mut answer = Answer::with_limit(4 * PIECE_BYTES);
            write(&mut answer, &lengths);

            let strings = lengths.map(|len| vec![7; len]);
            let elements = strings.iter().flat_map(|string| [Item::Array(1), Item::Bytes(string)]);
            let expected: Vec<_> = [Item::Array(4)].into_iter().chain(elements).collect();
            assert!(answer.items().eq(expected.iter().copied()), "{first_len}");
            assert_eq!(answer.size(), 9 * HEAD_BYTES + lengths.iter().sum::<usize>());

            let mut drained = answer.into_items();
            assert!(expected.iter().all(|item| drained.next_item() == Some(*item)), "{first_len}");
            assert_eq!(drained.next_item(), None);
        }
    }

    #[test]
    fn an_answer_stops_at_its_limit_or_without_memory_and_knows_its_size() {
        let lengths = [1_000; 1_000];
        for (bytes_max, granted) in [(2 * PIECE_BYTES + 1, usize::MAX), (1 << 30, PIECE_BYTES)] {
            let mut answer = Answer::with_limit(bytes_max);
            scratch::metered(Box::new(Total(granted.into())), || write(&mut answer, &lengths));

            assert!(answer.is_incomplete() && answer.items().count() < 1_100, "{bytes_max}");
            assert_eq!(answer.size(), 2_001 * HEAD_BYTES + 1_000_000);
        }
    }
}
