//! Parses EVAL and SCRIPT commands into an [`Action`].

use super::{Built, CommandSpec, action, container, help, integer, is};
use crate::action::{Action, Eval};
use crate::flags::Flags;
use crate::spec::commands;
use kvd_resp::parse::Request;

pub(super) const COMMANDS: &[CommandSpec] = commands! {
    "eval" -3 [NOSCRIPT STALE SKIP_MONITOR NO_MANDATORY_KEYS MOVABLE_KEYS] SCRIPT Scripting "2.6.0" "Depends on the script."
        "script numkeys [key...] [arg...]" "Runs a Lua script as one transaction."
        Plan(|spec, request| eval(spec, request, Source::Text));
    "eval_ro" -3 [READ NOSCRIPT STALE SKIP_MONITOR NO_MANDATORY_KEYS MOVABLE_KEYS] SCRIPT Scripting "7.0.0"
        "Depends on the script."
        "script numkeys [key...] [arg...]" "Runs a read-only Lua script."
        Plan(|spec, request| eval(spec, request, Source::Text));
    "evalsha" -3 [NOSCRIPT STALE SKIP_MONITOR NO_MANDATORY_KEYS MOVABLE_KEYS] SCRIPT Scripting "2.6.0" "Depends on the script."
        "sha1 numkeys [key...] [arg...]" "Runs a cached Lua script as one transaction."
        Plan(|spec, request| eval(spec, request, Source::Digest));
    "evalsha_ro" -3 [READ NOSCRIPT STALE SKIP_MONITOR NO_MANDATORY_KEYS MOVABLE_KEYS] SCRIPT Scripting "7.0.0"
        "Depends on the script."
        "sha1 numkeys [key...] [arg...]" "Runs a cached read-only Lua script."
        Plan(|spec, request| eval(spec, request, Source::Digest));
    "script" -2 [CONTAINER] NONE Scripting "2.6.0" "Depends on subcommand."
        "" "A container for script cache commands." Plan(container);
    "script|exists" -3 [NOSCRIPT STALE] NONE Scripting "2.6.0" "O(N) where N is the number of scripts"
        "sha1..." "Determines whether scripts are in the script cache." Plan(exists);
    "script|flush" -2 [NOSCRIPT STALE] NONE Scripting "2.6.0" "O(N) where N is the number of cached scripts"
        "[ASYNC|SYNC]" "Empties the script cache." Plan(flush);
    "script|help" 2 [LOADING STALE] NONE Scripting "5.0.0" "O(1)"
        "" "Lists the subcommands of SCRIPT and their arguments." Plan(help);
    "script|kill" 2 [NOSCRIPT ALLOW_BUSY] NONE Scripting "2.6.0" "O(1)"
        "" "Stops all long-running scripts and discards their writes." Plan(kill);
    "script|load" 3 [NOSCRIPT STALE] NONE Scripting "2.6.0" "O(N) with N being the length of the script"
        "script" "Adds a script to the script cache and returns its SHA-1 digest." Plan(load);
};

/// How a request identifies its script.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Text,
    Digest,
}

/// Parses EVAL, EVALSHA and their read-only variants.
fn eval<'r>(spec: &CommandSpec, request: &Request<'r>, source: Source) -> Built<'r> {
    let keys = usize::try_from(integer(request, 2)?).map_err(|_| "ERR Number of keys can't be negative")?;
    if keys > request.len() - 3 {
        return Err("ERR Number of keys can't be greater than number of args".into());
    }

    action(Action::Eval(Eval {
        script: request.get(1),
        is_digest: source == Source::Digest,
        is_read_only: spec.flags.has(Flags::READ),
        words: request.from(3).collect(),
        keys,
    }))
}

fn load<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::ScriptLoad(request.get(2)))
}

fn exists<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::ScriptExists(request.from(2).collect()))
}

fn flush<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    if request.len() > 3 || !request.from(2).all(|word| is(word, "sync") || is(word, "async")) {
        return Err("ERR SCRIPT FLUSH only support SYNC|ASYNC option".into());
    }
    action(Action::ScriptFlush)
}

fn kill<'r>(_: &'static CommandSpec, _: &Request<'r>) -> Built<'r> {
    action(Action::ScriptKill)
}
