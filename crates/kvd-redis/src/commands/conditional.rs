//! Parses the conditions of SET, DELEX and DELIFEQ. A condition that the engine supports becomes part of the store
//! command. Any other condition becomes a [`Conditional`].

use kvd_types::{Command, Condition, Delete};

use super::{Action, Built, CommandSpec, Conditional, action, is, key, one};
use crate::compare::Comparison;
use kvd_resp::error;
use kvd_resp::parse::Request;
use crate::reply::ReplyFormat;

/// A parsed condition.
pub(super) enum Test {
    /// A condition that the storage engine evaluates as part of the write.
    Native(Condition),
    /// A comparison that the storage engine does not support, so the server evaluates it in an optimistic transaction.
    Compared(Comparison),
}

impl Test {
    /// Parses IFEQ, IFNE, IFDEQ or IFDNE at `at`, with the operand that follows it.
    pub(super) fn parse(request: &Request<'_>, at: usize) -> Option<Test> {
        let operand = || (at + 1 < request.len()).then(|| request.value(at + 1));
        Some(match request.get(at) {
            word if is(word, "ifeq") => Test::Native(Condition::Value(operand()?)),
            word if is(word, "ifne") => Test::Compared(Comparison::ValueDiffers(operand()?)),
            word if is(word, "ifdeq") => Test::Compared(Comparison::DigestEquals(operand()?)),
            word if is(word, "ifdne") => Test::Compared(Comparison::DigestDiffers(operand()?)),
            _ => return None,
        })
    }

    /// Parses NX or XX.
    pub(super) fn existence(word: &[u8]) -> Option<Condition> {
        is(word, "nx").then_some(Condition::Absent).or_else(|| is(word, "xx").then_some(Condition::Exists))
    }
}

fn delete_if<'r>(request: &Request<'r>, test: Test) -> Built<'r> {
    let key = key(request, 1)?;
    match test {
        Test::Native(condition) => one(Command::Delete(Delete { key, condition }), ReplyFormat::Deleted),
        Test::Compared(comparison) => {
            let write = Command::Delete(Delete::new(key.clone()));
            action(Action::Conditional(Box::new(Conditional { key, comparison, write, shape: ReplyFormat::Deleted })))
        }
    }
}

pub(super) fn delex<'r>(record: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let test = match request.len() {
        2 => Test::Native(Condition::Always),
        4 => Test::parse(request, 2).ok_or("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE")?,
        _ => return Err(error::arity(record.name)),
    };
    delete_if(request, test)
}

pub(super) fn delifeq<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    delete_if(request, Test::Native(Condition::Value(request.value(2))))
}

pub(super) fn digest<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    one(Command::Get { key: key(request, 1)? }, ReplyFormat::Digest)
}
