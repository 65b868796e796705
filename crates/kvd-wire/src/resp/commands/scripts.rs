//! EVAL and SCRIPT: how their arguments become an [`Action`]. Knows nothing of Lua.

use super::{Action, Built, CommandSpec, Flags, action, integer, is};
use crate::resp::parse::Request;

/// A script that is to run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Eval<'r> {
    /// Its text, or the SHA-1 of that in hexadecimal.
    pub script: &'r [u8],
    /// `script` is a SHA-1.
    pub is_digest: bool,
    /// It must not write.
    pub is_read_only: bool,
    /// The keys, then the other arguments.
    words: Vec<&'r [u8]>,
    /// How many of `words` are keys.
    keys: usize,
}

impl<'r> Eval<'r> {
    /// The keys that it declares: KEYS.
    pub fn keys(&self) -> &[&'r [u8]] {
        &self.words[..self.keys]
    }

    /// The other arguments: ARGV.
    pub fn arguments(&self) -> &[&'r [u8]] {
        &self.words[self.keys..]
    }
}

/// EVAL, EVALSHA and their read-only forms.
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
