//! Adds hints to usage errors when the user types a `kvcli` command or a command from another server. Each hint gives
//! an equivalent that can be used as written.

use std::ffi::OsString;

use clap::Parser as _;
use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue};

use crate::flags::Flags;
use crate::redis_flags;

/// `kvcli` commands that users may pass to `kvd` by accident.
const CLIENT_COMMANDS: [&str; 32] = [
    "get",
    "set",
    "put",
    "delete",
    "del",
    "rm",
    "exists",
    "incr",
    "append",
    "ttl",
    "expire",
    "persist",
    "list",
    "ls",
    "keys",
    "head",
    "history",
    "rollback",
    "txn",
    "tx",
    "shell",
    "watch",
    "export",
    "import",
    "stats",
    "ping",
    "info",
    "lock",
    "subscribe",
    "publish",
    "diff",
    "clients",
];

/// Commands that are never suggested for a typo, because they can stop a server or discard data.
const HARMFUL: [&str; 4] = ["stop", "restart", "salvage", "serve"];

const LOG: &str =
    "a background server logs to kvd.log in its data directory, and `kvd status --data-dir DIR` shows the path";
const BACKUP: &str = "back up with `kvcli export --db all -f FILE`, and restore with `kvcli import FILE`";
const RESTART: &str = "\
    `kvd restart` reuses the previous flags; to change them, run `kvd stop` with the server's --data-dir if it has \
    one, then `kvd start` with the full set of flags";

const PREFIX: &str = "attach the prefix with `=`: --read=PREFIX, --write=PREFIX";

/// Parses the command line. On a usage error, prints the error with a hint and exits.
pub(crate) fn flags() -> Flags {
    let words: Vec<OsString> = std::env::args_os().collect();
    Flags::try_parse_from(&words).unwrap_or_else(|error| advise(error, &words).exit())
}

fn advise(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    let text = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text.clone()),
        _ => None,
    };

    let of_redis = text(ContextKind::InvalidArg)
        .and_then(|flag| redis_flags::advice(flag.strip_prefix("--")?, value_of(words, &flag).as_deref()));
    let is_starting = words.get(1).is_some_and(|word| word == "serve" || word == "start");
    let is_without_command = words.get(1).is_some_and(|word| word.as_encoded_bytes().starts_with(b"--"));

    let advice = match (text(ContextKind::InvalidSubcommand).as_deref(), text(ContextKind::InvalidArg)) {
        (Some("log" | "logs"), _) => LOG,
        (Some("backup" | "restore" | "snapshot" | "save"), _) => BACKUP,
        (Some(word), _) if CLIENT_COMMANDS.contains(&word) && words.get(1).is_some_and(|first| first == word) => {
            "this is a client command: use `kvcli` instead of `kvd`"
        }
        (None, Some(word)) if follows(words, &word, &["--read", "--write"]) => PREFIX,
        (None, Some(flag)) if flag.starts_with("--") && words.get(1).is_some_and(|word| word == "restart") => RESTART,
        _ if let Some(advice) = of_redis.as_deref().filter(|_| is_starting || is_without_command) => advice,
        _ => {
            let guesses = match error.get(ContextKind::SuggestedSubcommand) {
                Some(ContextValue::Strings(guesses)) => &guesses[..],
                Some(ContextValue::String(guess)) => std::slice::from_ref(guess),
                _ => &[],
            };
            if guesses.iter().any(|guess| HARMFUL.contains(&&**guess)) {
                error.remove(ContextKind::SuggestedSubcommand);
            }
            // After `--`, an unknown option would become a token's name or a path.
            if error.get(ContextKind::Suggested).is_some_and(|tip| tip.to_string().contains("as a value")) {
                error.remove(ContextKind::Suggested);
            }
            return error;
        }
    };

    for guess in [ContextKind::SuggestedSubcommand, ContextKind::SuggestedArg] {
        error.remove(guess);
    }
    // The usage line would repeat a guessed flag.
    if of_redis.is_some() {
        error.remove(ContextKind::Usage);
    }
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![StyledStr::from(advice.to_owned())]));
    error
}

/// Returns the value that follows `flag`, as the next word or after `=`.
fn value_of(words: &[OsString], flag: &str) -> Option<String> {
    let words: Vec<_> = words.iter().map(|word| word.to_string_lossy()).collect();
    let attached = words.iter().find_map(|word| word.strip_prefix(flag)?.strip_prefix('='));
    attached.or_else(|| words.iter().skip_while(|word| *word != flag).nth(1).map(AsRef::as_ref)).map(str::to_owned)
}

/// Returns whether `word` directly follows one of `flags`.
fn follows(words: &[OsString], word: &str, flags: &[&str]) -> bool {
    words.windows(2).any(|pair| pair[1] == word && flags.iter().any(|flag| pair[0] == *flag))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_of_other_programs_get_a_hint() {
        for (line, advice) in [
            ("get a", "this is a client command: use `kvcli` instead of `kvd`"),
            ("logs", LOG),
            ("restart --history 5", RESTART),
            ("restore", BACKUP),
            ("token create me --read config/", PREFIX),
            ("statu", "some similar subcommands exist: 'start', 'status'"),
        ] {
            let words: Vec<OsString> = std::iter::once("kvd").chain(line.split(' ')).map(OsString::from).collect();
            let Err(error) = Flags::try_parse_from(&words) else { panic!("{line} is a command") };

            let message = advise(error, &words).to_string();
            let tips: Vec<_> = message.lines().filter_map(|line| line.trim().strip_prefix("tip: ")).collect();
            assert_eq!(tips, [advice], "{line}");
        }
    }

    #[test]
    fn flags_of_other_servers_are_accepted() {
        for line in ["kvd start --memory 100MB --port 8000", "kvd stop --port 8000"] {
            assert!(Flags::try_parse_from(line.split(' ')).is_ok(), "{line}");
        }
    }
}
