//! Writes to the members of a collection, as a request describes them.

use std::fmt;

use kvd_types::{Command, Key};

use super::{End, Member, ValueType};

/// The number that an increment adds to a field or a score.
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub enum Amount {
    /// An integer, which is added exactly to a field that holds an integer.
    Integer(i64),
    /// A floating-point number, which must be finite.
    Float(f64),
}

impl Amount {
    /// Parses a decimal number. Returns `None` if the text is not a finite number.
    pub fn parse(text: &str) -> Option<Amount> {
        let float = || text.parse::<f64>().ok().filter(|number| number.is_finite()).map(Amount::Float);
        text.parse().ok().map(Amount::Integer).or_else(float)
    }

    pub(crate) fn to_f64(self) -> f64 {
        match self {
            Amount::Integer(number) => number as f64,
            Amount::Float(number) => number,
        }
    }
}

impl From<i32> for Amount {
    fn from(number: i32) -> Amount {
        Amount::Integer(number.into())
    }
}

impl From<i64> for Amount {
    fn from(number: i64) -> Amount {
        Amount::Integer(number)
    }
}

impl From<f64> for Amount {
    fn from(number: f64) -> Amount {
        Amount::Float(number)
    }
}

impl fmt::Display for Amount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Amount::Integer(number) => number.fmt(f),
            Amount::Float(number) => number.fmt(f),
        }
    }
}

/// A write to the members of one collection.
#[derive(Clone, Debug, PartialEq)]
pub enum MemberWrite {
    /// Adds or replaces members.
    Add {
        /// The type of the collection.
        value_type: ValueType,
        /// The members.
        members: Vec<Member>,
        /// The end of a list at which to add. The default is the back.
        end: Option<End>,
    },
    /// Removes members.
    Remove {
        /// The names of the members.
        names: Vec<Vec<u8>>,
    },
    /// Adds a number to a hash's field or to the score of a sorted set's member.
    Increment {
        /// The type of the collection.
        value_type: ValueType,
        /// The name of the field or member.
        name: Vec<u8>,
        /// The number to add.
        by: Amount,
    },
}

/// One operation of a request to `/v1/txn`.
#[derive(Clone, Debug, PartialEq)]
pub enum Step<'a> {
    /// An operation on a string, or on a whole key of any type.
    Key(Command<'a>),
    /// A write to the members of this key.
    Members(Key<'a>, MemberWrite),
}
