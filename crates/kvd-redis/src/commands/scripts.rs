//! Parses EVAL, FCALL, SCRIPT and FUNCTION into an [`Action`].

use super::{Built, CommandSpec, action, container, help, integer, is};
use crate::action::{Action, Eval, Function, Policy, Source};
use crate::flags::Flags;
use crate::spec::commands;
use kvd_resp::error::{RespError, shown};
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
    "script|show" 3 [NOSCRIPT STALE] NONE Scripting "8.0.0" "O(N) with N being the length of the script"
        "sha1" "Returns the source of a cached script." Plan(|_, request| action(Action::ScriptShow(request.get(2))));
    "fcall" -3 [NOSCRIPT STALE SKIP_MONITOR NO_MANDATORY_KEYS MOVABLE_KEYS] SCRIPT Scripting "7.0.0" "Depends on the function."
        "function numkeys [key...] [arg...]" "Runs a function as one transaction."
        Plan(|spec, request| eval(spec, request, Source::Function));
    "fcall_ro" -3 [READ NOSCRIPT STALE SKIP_MONITOR NO_MANDATORY_KEYS MOVABLE_KEYS] SCRIPT Scripting "7.0.0"
        "Depends on the function."
        "function numkeys [key...] [arg...]" "Runs a read-only function."
        Plan(|spec, request| eval(spec, request, Source::Function));
    "function" -2 [CONTAINER] NONE Scripting "7.0.0" "Depends on subcommand."
        "" "A container for commands on function libraries." Plan(container);
    "function|delete" 3 [WRITE NOSCRIPT NOT_QUEUED] NONE Scripting "7.0.0" "O(N) with N being the size of all libraries"
        "library-name" "Removes a library and its functions." Plan(|_, request| function(Function::Delete(request.get(2))));
    "function|dump" 2 [NOSCRIPT] NONE Scripting "7.0.0" "O(N) with N being the size of all libraries"
        "" "Serializes all libraries." Plan(|_, _| function(Function::Dump));
    "function|flush" -2 [WRITE NOSCRIPT NOT_QUEUED] NONE Scripting "7.0.0" "O(N) with N being the size of all libraries"
        "[ASYNC|SYNC]" "Removes all libraries." Plan(flush_libraries);
    "function|help" 2 [LOADING STALE] NONE Scripting "7.0.0" "O(1)"
        "" "Lists the subcommands of FUNCTION and their arguments." Plan(help);
    "function|kill" 2 [NOSCRIPT ALLOW_BUSY] NONE Scripting "7.0.0" "O(1)"
        "" "Stops all long-running functions and scripts, and discards their writes." Plan(kill);
    "function|list" -2 [NOSCRIPT] NONE Scripting "7.0.0" "O(N) where N is the number of functions"
        "[LIBRARYNAME library-name-pattern] [WITHCODE]" "Lists the libraries and their functions." Plan(list_libraries);
    "function|load" -3 [WRITE DENYOOM NOSCRIPT NOT_QUEUED] NONE Scripting "7.0.0" "O(N) with N being the size of all libraries"
        "[REPLACE] function-code" "Stores a library and returns its name." Plan(load_library);
    "function|restore" -3 [WRITE DENYOOM NOSCRIPT NOT_QUEUED] NONE Scripting "7.0.0"
        "O(N) with N being the size of all libraries"
        "serialized-value [FLUSH|APPEND|REPLACE]" "Stores the libraries from FUNCTION DUMP." Plan(restore_libraries);
    "function|stats" 2 [NOSCRIPT ALLOW_BUSY] NONE Scripting "7.0.0" "O(1)"
        "" "Returns the longest-running function, and the numbers of libraries and functions."
        Plan(|_, _| function(Function::Stats));
};

/// Parses EVAL, EVALSHA, FCALL and their read-only variants.
fn eval<'r>(spec: &CommandSpec, request: &Request<'r>, source: Source) -> Built<'r> {
    let not_a_number =
        |error| if source == Source::Function { "ERR Bad number of keys provided".into() } else { error };
    let keys = integer(request, 2).map_err(not_a_number)?;
    let keys = usize::try_from(keys).map_err(|_| "ERR Number of keys can't be negative")?;
    if keys > request.len() - 3 {
        return Err("ERR Number of keys can't be greater than number of args".into());
    }

    action(Action::Eval(Eval {
        script: request.get(1),
        source,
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

fn function(command: Function<'_>) -> Built<'_> {
    action(Action::Function(command))
}

fn load_library<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let last = request.len() - 1;
    if let Some(option) = (2..last).map(|index| request.get(index)).find(|option| !is(option, "replace")) {
        return Err(format!("ERR Unknown option given: {}", shown(option)).into());
    }

    let policy = if last > 2 { Policy::Replace } else { Policy::Append };
    function(Function::Load { source: request.get(last), policy })
}

fn restore_libraries<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let policy = match last_option(request, 3)? {
        None => Policy::Append,
        Some(word) if is(word, "append") => Policy::Append,
        Some(word) if is(word, "replace") => Policy::Replace,
        Some(word) if is(word, "flush") => Policy::Flush,
        Some(_) => {
            return Err("ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.".into());
        }
    };
    function(Function::Restore { payload: request.get(2), policy })
}

fn flush_libraries<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    if last_option(request, 2)?.is_some_and(|word| !is(word, "sync") && !is(word, "async")) {
        return Err("ERR FUNCTION FLUSH only supports SYNC|ASYNC option".into());
    }
    function(Function::Flush)
}

/// Returns the optional argument at `index` of a FUNCTION command. Fails if others follow it.
fn last_option<'r>(request: &Request<'r>, index: usize) -> Result<Option<&'r [u8]>, RespError> {
    if request.len() > index + 1 {
        let subcommand = shown(request.get(1));
        return Err(format!(
            "ERR unknown subcommand or wrong number of arguments for '{subcommand}'. Try FUNCTION HELP."
        )
        .into());
    }
    Ok(request.from(index).next())
}

fn list_libraries<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let mut pattern = None;
    let mut with_code = false;
    let mut words = request.from(2);
    while let Some(word) = words.next() {
        if is(word, "withcode") && !with_code {
            with_code = true;
        } else if is(word, "libraryname") && pattern.is_none() {
            pattern = Some(words.next().ok_or("ERR library name argument was not given")?);
        } else {
            return Err(format!("ERR Unknown argument {}", shown(word)).into());
        }
    }
    function(Function::List { pattern, with_code })
}
