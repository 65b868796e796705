//! The result of an operation, in a form that does not depend on the protocol.

use std::time::Duration;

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

/// The result of an operation: a tree of items, which are stored in pre-order in one buffer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Answer {
    /// For each item, a tag and an 8-byte number. The number of a string is its length, and its bytes follow.
    encoded: Vec<u8>,
    /// The size at which the answer stops storing items, or `None` for no limit.
    bytes_max: Option<usize>,
    /// The size of the items that were not stored because of the limit.
    dropped_bytes: usize,
    wait: Option<Box<Wait>>,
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
pub struct OpenItem(usize);

const HEAD_BYTES: usize = 9;

/// The capacity that an aggregate reserves for each element, and in total. It saves most answers from growing several times.
const ELEMENT_BYTES: usize = 96;
const AGGREGATE_BYTES_MIN: usize = 480;
const AGGREGATE_BYTES_MAX: usize = 4 << 10;

impl Answer {
    /// Creates an answer that stops storing items once it has `bytes_max` bytes.
    pub fn with_limit(bytes_max: usize) -> Answer {
        Answer { bytes_max: Some(bytes_max), ..Answer::default() }
    }

    /// Returns the size of all items. If it exceeds the limit, the answer is incomplete.
    pub fn size(&self) -> usize {
        self.encoded.len() + self.dropped_bytes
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
        if self.bytes_max.is_some_and(|max| self.encoded.len() > max) {
            self.dropped_bytes += HEAD_BYTES + string.len();
            return;
        }

        if self.encoded.capacity() == 0 {
            let estimate =
                || (number as usize).saturating_mul(ELEMENT_BYTES).clamp(AGGREGATE_BYTES_MIN, AGGREGATE_BYTES_MAX);
            let is_aggregate = matches!(tag, 6..=10);
            self.encoded = Vec::with_capacity(if is_aggregate { estimate() } else { HEAD_BYTES + string.len() });
        }

        let mut head = [tag; HEAD_BYTES];
        head[1..].copy_from_slice(&number.to_le_bytes());
        self.encoded.extend_from_slice(&head);
        self.encoded.extend_from_slice(string);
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
        let open = OpenItem(self.encoded.len());
        self.push(aggregate(0));
        open
    }

    pub fn close(&mut self, OpenItem(offset): OpenItem, len: usize) {
        // The aggregate is absent if the answer was already incomplete when it was opened.
        if let Some(number) = self.encoded.get_mut(offset + 1..offset + HEAD_BYTES) {
            number.copy_from_slice(&(len as u64).to_le_bytes());
        }
    }

    /// Marks the answer as that of a blocking command that found nothing. The items are its reply if it cannot wait.
    pub fn set_wait(&mut self, wait: Wait) {
        self.wait = Some(Box::new(wait));
    }

    pub fn wait(&self) -> Option<&Wait> {
        self.wait.as_deref()
    }

    /// Returns the items in pre-order.
    pub fn items(&self) -> impl Iterator<Item = Item<'_>> {
        let mut rest = &self.encoded[..];
        std::iter::from_fn(move || {
            let (&[tag, ref number @ ..], after) = rest.split_first_chunk::<HEAD_BYTES>()?;
            let number = u64::from_le_bytes(*number);
            let len = number as usize;
            let string;
            (string, rest) = after.split_at(if matches!(tag, 2 | 5 | 11) { len } else { 0 });

            Some(match tag {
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
            })
        })
    }
}
