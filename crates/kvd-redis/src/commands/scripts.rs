//! Parses EVAL and SCRIPT commands into an [`Action`].

use super::{Action, Built, CommandSpec, Eval, Flags, action, integer, is};
use kvd_resp::parse::Request;

/// Parses EVAL, EVALSHA and their read-only variants.
pub(super) fn eval<'r>(record: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let keys = usize::try_from(integer(request, 2)?).map_err(|_| "ERR Number of keys can't be negative")?;
    if keys > request.len() - 3 {
        return Err("ERR Number of keys can't be greater than number of args".into());
    }
    let (is_digest, is_read_only) = (record.name.starts_with("evalsha"), record.flags.has(Flags::READ));
    action(Action::Eval(Eval {
        script: request.get(1),
        is_digest,
        is_read_only,
        words: request.from(3).collect(),
        keys,
    }))
}

pub(super) fn load<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::ScriptLoad(request.get(2)))
}

pub(super) fn exists<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::ScriptExists(request.from(2).collect()))
}

pub(super) fn flush<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    if request.len() > 3 || !request.from(2).all(|word| is(word, "sync") || is(word, "async")) {
        return Err("ERR SCRIPT FLUSH only support SYNC|ASYNC option".into());
    }
    action(Action::ScriptFlush)
}

pub(super) fn kill<'r>(_: &'static CommandSpec, _: &Request<'r>) -> Built<'r> {
    action(Action::ScriptKill)
}
