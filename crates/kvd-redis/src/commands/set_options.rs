//! Parses the conditions and expiry options that SET shares with other commands. The allowed combinations and the order of errors
//! follow Redis.

use kvd_resp::error::{self, RespError};
use kvd_types::Ttl;

use super::expiry::TimeFormat;
use crate::arguments::{choice, is};
use crate::compare::Comparison;

/// The condition of a write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Test {
    Absent,
    Exists,
    ValueEquals,
    /// A test that the engine does not have, so the command runs as an operation.
    Compared(Comparison),
}

impl Test {
    pub(super) fn named(word: &[u8]) -> Option<Test> {
        const NAMES: [(&str, Test); 6] = [
            ("nx", Test::Absent),
            ("xx", Test::Exists),
            ("ifeq", Test::ValueEquals),
            ("ifne", Test::Compared(Comparison::ValueDiffers)),
            ("ifdeq", Test::Compared(Comparison::DigestEquals)),
            ("ifdne", Test::Compared(Comparison::DigestDiffers)),
        ];
        choice(word, &NAMES)
    }

    pub(super) fn has_operand(self) -> bool {
        !matches!(self, Test::Absent | Test::Exists)
    }
}

/// An expiry option.
#[derive(Clone, Copy)]
pub(super) enum Expiry<'a> {
    /// An option without an argument: KEEPTTL or PERSIST.
    Plain(Ttl),
    Time(TimeFormat, &'a [u8]),
}

impl<'a> Expiry<'a> {
    /// Parses the option `word`, and takes its argument from `rest`. `plain` is the command's option without an argument, and its
    /// meaning. Fails if the option is unknown, or conflicts with an `earlier` one.
    pub(super) fn parse(
        word: &[u8],
        rest: &mut impl Iterator<Item = &'a [u8]>,
        earlier: Option<Expiry<'_>>,
        plain: (&str, Ttl),
    ) -> Result<Expiry<'a>, RespError> {
        match (TimeFormat::named(word), earlier) {
            (None, None | Some(Expiry::Plain(_))) if is(word, plain.0) => Ok(Expiry::Plain(plain.1)),
            (Some(format), Some(Expiry::Time(earlier, _))) if format != earlier => Err(error::SYNTAX.into()),
            (Some(format), None | Some(Expiry::Time(..))) => {
                Ok(Expiry::Time(format, rest.next().ok_or(error::SYNTAX)?))
            }
            _ => Err(error::SYNTAX.into()),
        }
    }

    /// Returns the TTL. `command` is the name for an error message.
    pub(super) fn ttl(self, command: &str) -> Result<Ttl, RespError> {
        match self {
            Expiry::Plain(ttl) => Ok(ttl),
            Expiry::Time(format, text) => format.ttl(command, text),
        }
    }
}

/// The options of SET.
pub(super) struct SetOptions<'a> {
    pub(super) ttl: Ttl,
    pub(super) test: Option<Test>,
    /// The value or digest that the test compares.
    pub(super) operand: &'a [u8],
    pub(super) returns_previous: bool,
}

impl<'a> SetOptions<'a> {
    pub(super) fn parse(mut words: impl Iterator<Item = &'a [u8]>) -> Result<SetOptions<'a>, RespError> {
        let mut options = SetOptions { ttl: Ttl::Default, test: None, operand: &[], returns_previous: false };
        let mut expiry = None;

        while let Some(word) = words.next() {
            if let Some(test) = Test::named(word) {
                // A condition may be repeated, but not combined with another condition.
                if options.test.replace(test).is_some_and(|earlier| earlier != test) {
                    return Err(error::SYNTAX.into());
                }
                if test.has_operand() {
                    options.operand = words.next().ok_or(error::SYNTAX)?;
                }
            } else if is(word, "get") {
                options.returns_previous = true;
            } else {
                expiry = Some(Expiry::parse(word, &mut words, expiry, ("keepttl", Ttl::Keep))?);
            }
        }

        if let Some(expiry) = expiry {
            options.ttl = expiry.ttl("set")?;
        }
        Ok(options)
    }
}
