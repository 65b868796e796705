//! What is said where somebody types a command of the client, or a word that other servers have: what does the same here. Advice
//! can be followed as it stands.

use std::ffi::OsString;

use clap::Parser as _;
use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue};

use crate::flags::Flags;

/// Commands of `kvcli` that people expect here.
const OF_CLIENT: [&str; 27] = [
    "get", "set", "put", "delete", "del", "rm", "exists", "incr", "append", "ttl", "expire", "persist", "list", "ls",
    "keys", "head", "history", "rollback", "txn", "tx", "shell", "watch", "export", "import", "stats", "ping", "info",
];

/// Commands that a guess may not name: they end a server, or leave out data.
const HARMFUL: [&str; 4] = ["stop", "restart", "salvage", "serve"];

const LOG: &str =
    "the log of `kvd start` is kvd.log in the data directory, which `kvd config show | grep storage.dir` tells";
const BACKUP: &str = "`kvcli export --db all -f FILE` writes a backup, `kvcli import FILE` sets what is in it";
const RESTART: &str =
    "a restart takes the flags of before: for others `kvd stop`, then `kvd start` with all that are wanted";

const PREFIX: &str = "the prefix stands behind `=`: --read=PREFIX, --write=PREFIX";

/// What the command line says. Where that is nothing, says so and ends the program.
pub(crate) fn flags() -> Flags {
    let words: Vec<OsString> = std::env::args_os().collect();
    Flags::try_parse_from(&words).unwrap_or_else(|error| advise(error, &words).exit())
}

fn advise(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    let text = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text.clone()),
        _ => None,
    };
    let advice = match (text(ContextKind::InvalidSubcommand).as_deref(), text(ContextKind::InvalidArg)) {
        (Some("log" | "logs"), _) => LOG,
        (Some("backup" | "restore" | "snapshot" | "save"), _) => BACKUP,
        (Some(word), _) if OF_CLIENT.contains(&word) && words.get(1).is_some_and(|first| first == word) => {
            "this is a command of the client: write `kvcli` instead of `kvd`"
        }
        (None, Some(word)) if follows(words, &word, &["--read", "--write"]) => PREFIX,
        (None, Some(flag)) if flag.starts_with("--") && words.get(1).is_some_and(|word| word == "restart") => RESTART,
        _ => {
            let guesses = match error.get(ContextKind::SuggestedSubcommand) {
                Some(ContextValue::Strings(guesses)) => &guesses[..],
                Some(ContextValue::String(guess)) => std::slice::from_ref(guess),
                _ => &[],
            };
            if guesses.iter().any(|guess| HARMFUL.contains(&&**guess)) {
                error.remove(ContextKind::SuggestedSubcommand);
            }
            return error;
        }
    };
    for guess in [ContextKind::SuggestedSubcommand, ContextKind::SuggestedArg] {
        error.remove(guess);
    }
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![StyledStr::from(advice)]));
    error
}

/// Whether the word stands behind one of these flags.
fn follows(words: &[OsString], word: &str, flags: &[&str]) -> bool {
    words.windows(2).any(|pair| pair[1] == word && flags.iter().any(|flag| pair[0] == *flag))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_of_another_program_is_answered_with_what_does_the_same() {
        for (line, advice) in [
            ("get a", "this is a command of the client: write `kvcli` instead of `kvd`"),
            ("logs", LOG),
            ("restart --history 5", RESTART),
            ("restore", BACKUP),
            ("token create me --read config/", PREFIX),
            ("statu", "some similar subcommands exist: 'start', 'status'"),
        ] {
            let words: Vec<OsString> = std::iter::once("kvd").chain(line.split(' ')).map(OsString::from).collect();
            let Err(error) = Flags::try_parse_from(&words) else { panic!("{line} is a command") };
            let said = advise(error, &words).to_string();
            let tips: Vec<_> = said.lines().filter_map(|line| line.trim().strip_prefix("tip: ")).collect();
            assert_eq!(tips, [advice], "{line}");
        }
    }

    #[test]
    fn flags_of_other_servers_are_known() {
        for line in ["kvd start --memory 100MB --port 8000", "kvd stop --port 8000"] {
            assert!(Flags::try_parse_from(line.split(' ')).is_ok(), "{line}");
        }
    }
}
