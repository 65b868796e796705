//! The operation that increments a hash's field or a score. It calls the function of HINCRBY, HINCRBYFLOAT or ZINCRBY.
//!
//! The client library depends on this crate, so this crate does not depend on the Redis commands. The server supplies them.

use std::borrow::Cow;

use kvd_types::{Answer, Call, Error, Kind, OperationFn};

use super::{finish, invalid};
use crate::collections::{MembersChanged, page};

/// The number of bytes whose parsing costs as much as visiting a member.
const BYTES_PER_MEMBER: usize = 256;

/// Increments a member. `redis_function` returns the function of the Redis command with a given name.
///
/// The arguments are the kind of the collection, the member's name, and the amount as decimal text.
pub fn increment(call: &mut Call, redis_function: fn(&str) -> OperationFn) -> Result<(), Error> {
    let [kind, name, by] = call.arguments else { unreachable!("an increment has three arguments") };
    let kind = Kind::from_number(kind[0]).expect("the first argument is a kind");
    call.limits.check_value_bytes(name.len(), 0)?;

    let now_ms = call.keys.now_ms();
    let contents = call.keys.get(0, kind)?.filter(|contents| !contents.field_has_expired(name, now_ms));
    let stored = contents.and_then(|contents| contents.get(name));
    let is_new = stored.is_none();
    call.keys.charge(stored.map_or(0, <[u8]>::len) / BYTES_PER_MEMBER)?;

    let (command, first, second) = match stored {
        _ if kind == Kind::SortedSet => ("zincrby", by, name),
        Some(stored) if !is_finite_number(stored) => return Err(Error::NotANumber),
        _ if is_integer(by) && stored.is_none_or(is_integer) => ("hincrby", name, by),
        _ => ("hincrbyfloat", name, by),
    };

    // A function finds its key by position, and ignores the argument that names it.
    let arguments = [command.as_bytes(), b"", first, second].map(Cow::Borrowed);
    let mut redis_call =
        Call { keys: call.keys, arguments: &arguments, reply: &mut Answer::default(), limits: call.limits };
    // Both operands are numbers, so the command can reject only their sum.
    redis_function(command)(&mut redis_call)
        .map_err(|error| if matches!(error, Error::Invalid(_)) { Error::Overflow } else { error })?;

    let contents = call.keys.get(0, kind)?.expect("an increment creates its collection");
    let members = page::named(contents, name, now_ms)?.into_iter().collect();
    finish(call.keys, MembersChanged { count: u64::from(is_new), members, ..MembersChanged::default() }, call.reply)
}

/// Takes the place of the server's function in a command that is only decoded.
pub(crate) fn without_server(_: &mut Call) -> Result<(), Error> {
    Err(invalid("only a server can increment a member"))
}

/// Returns whether the text is a 64-bit integer without a plus sign or leading zeros, as HINCRBY requires.
fn is_integer(text: &[u8]) -> bool {
    let number = str::from_utf8(text).ok().and_then(|text| text.parse::<i64>().ok());
    number.is_some_and(|number| itoa::Buffer::new().format(number).as_bytes() == text)
}

fn is_finite_number(text: &[u8]) -> bool {
    str::from_utf8(text).ok().and_then(|text| text.parse().ok()).is_some_and(f64::is_finite)
}
