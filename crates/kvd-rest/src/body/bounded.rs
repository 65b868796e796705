//! Deserialization of arrays with a length limit. Parsing stops at the first item over the limit.

use std::cell::Cell;
use std::fmt;

use kvd_types::{Limit, LimitExceeded, Limits};
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, SeqAccess, Visitor};

use super::codec::InvalidMessage;
use crate::problem::Problem;

/// The limits that apply while a body is decoded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    pub(super) items_max: usize,
    pub(super) ops_max: usize,
    /// The limit reported in the error for a key that is longer than any configuration allows.
    pub(super) key_bytes_max: usize,
}

impl From<&Limits> for Bounds {
    fn from(limits: &Limits) -> Bounds {
        Bounds {
            items_max: limits.batch_items_max,
            ops_max: limits.transaction_ops_max,
            key_bytes_max: limits.key_bytes_max,
        }
    }
}

/// The maximum number of items in each array of a request body.
pub(super) struct ArrayLimit {
    limit: Limit,
    items_max: usize,
    /// Set when the limit is exceeded, because serde errors carry only text.
    is_exceeded: Cell<bool>,
}

impl ArrayLimit {
    pub(super) fn new(limit: Limit, items_max: usize) -> ArrayLimit {
        ArrayLimit { limit, items_max, is_exceeded: Cell::new(false) }
    }

    /// Returns a seed that deserializes an array within this limit.
    pub(super) fn array<T>(&self) -> ArraySeed<'_, T> {
        ArraySeed { array_limit: self, check: None }
    }

    /// Like [`array`](Self::array), but also stops at the first item that fails `check`.
    pub(super) fn checked_array<'r, T>(&'r self, check: ItemCheck<'r, T>) -> ArraySeed<'r, T> {
        ArraySeed { array_limit: self, check: Some(check) }
    }

    /// Converts a decoding error to an error response, reporting an exceeded limit as such.
    pub(super) fn to_problem(&self, why: InvalidMessage) -> Problem {
        if self.is_exceeded.get() {
            let max = self.items_max as u64;
            return LimitExceeded { limit: self.limit, max, actual: None, item: None }.into();
        }
        Problem::from(why)
    }
}

/// Stores a field's value, or fails if the field is a duplicate.
pub(super) fn once<T, E: Error>(slot: &mut Option<T>, name: &'static str, value: T) -> Result<(), E> {
    match slot.replace(value) {
        None => Ok(()),
        Some(_) => Err(E::duplicate_field(name)),
    }
}

/// Returns an error message if an array must not contain the item.
pub(super) type ItemCheck<'r, T> = &'r dyn Fn(&T) -> Result<(), String>;

pub(super) struct ArraySeed<'r, T> {
    array_limit: &'r ArrayLimit,
    check: Option<ItemCheck<'r, T>>,
}

impl<'de, T: Deserialize<'de>> DeserializeSeed<'de> for ArraySeed<'_, T> {
    type Value = Vec<T>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Vec<T>, D::Error> {
        deserializer.deserialize_seq(self)
    }
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for ArraySeed<'_, T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Vec<T>, A::Error> {
        // Do not preallocate: the array length declared in CBOR is untrusted.
        let mut items = Vec::new();
        while let Some(item) = array.next_element()? {
            if items.len() == self.array_limit.items_max {
                self.array_limit.is_exceeded.set(true);
                return Err(A::Error::custom("too many items"));
            }
            if let Some(check) = self.check {
                check(&item).map_err(A::Error::custom)?;
            }
            items.push(item);
        }
        Ok(items)
    }
}
