//! What is said where somebody types the word of another program, or of the server: what does the same here. Advice can be
//! followed as it stands. clap guesses by likeness; a guess that would change or lose data is not shown.

use std::ffi::OsString;

use clap::CommandFactory as _;
use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue};

use super::Cli;

/// By command (none for a word in its place) and by word; `*` is any that is no flag.
const ADVICE: &[(&str, &[&str], &str)] = &[
    ("", &["decr", "decrby"], "`kvcli incr KEY -1` subtracts"),
    ("", &["incrby"], "`kvcli incr KEY 5` adds"),
    ("", &["count"], "`kvcli list PREFIX | wc -l` counts keys, `kvcli stats | grep ^keys` all of them"),
    ("", &["backup"], "`kvcli export -f FILE` writes one"),
    ("", &["restore"], "`kvcli import FILE` sets what `kvcli export` has written"),
    ("", &["version"], "`kvcli --version` tells it, `kvcli info` that of the server"),
    (
        "",
        &["cas"],
        "`kvcli head KEY` tells the revision, `kvcli set KEY=VALUE --if-revision N` sets if it still is the same",
    ),
    ("", &["log", "logs"], "`kvd status` tells where the log of the server is"),
    (
        "",
        &["start", "stop", "serve", "restart", "reload", "status", "check", "dump", "salvage", "config"],
        "this is a command of the server: write `kvd` instead of `kvcli`",
    ),
    ("", &["move"], "`kvcli rename KEY NEW_KEY` renames a key"),
    ("get", &["--format"], "-o chooses the output format, as in `kvcli get KEY -o tsv`"),
    ("incr", &["--by"], "the number stands behind the key: `kvcli incr KEY 5`"),
    ("list", &["--values"], "`kvcli get --prefix PREFIX` prints keys with their values"),
    ("list", &["--count"], "`kvcli list PREFIX | wc -l` counts them"),
    ("list", &["--prefix"], "the prefix stands alone: `kvcli list PREFIX`"),
    ("watch", &["--prefix"], "the prefix stands alone: `kvcli watch PREFIX`"),
    ("export", &["--prefix"], "the prefix stands alone: `kvcli export PREFIX`"),
    (
        "set",
        &["--ex", "--px", "--exp", "--expire", "--expires", "--expiry"],
        "write `--ttl 60s`; other units are ms, m, h and d",
    ),
    ("set", &["--nx", "--if-not-exists", "--if-missing", "--if-new"], "write `--if-absent`"),
    ("set", &["--xx", "--if-present"], "write `--if-exists`"),
    ("set", &["--file"], "`-F KEY=FILE` sets a key to what a file holds, `--from FILE` sets the pairs in it"),
    ("expire", &["--ttl", "--ex", "--px", "--seconds"], "the time stands behind the key: `kvcli expire KEY 60s`"),
    ("ttl", &["*"], "`kvcli expire KEY 5m` sets it"),
    ("rollback", &["*"], "the revision stands behind --to: `kvcli rollback KEY --to 3`"),
];

/// In every command.
const EVERYWHERE: &[(&[&str], &str)] = &[
    (&["--port", "--host", "-p"], "write `--url http://127.0.0.1:7480`, with the host and port that are meant"),
    (&["--cacert", "--cert"], "`kvcli login URL --cacert FILE` keeps it for later commands"),
    (
        &["--token", "--password"],
        "`kvcli login URL` asks for the token and keeps it; KVD_TOKEN_FILE names a file with one",
    ),
];

/// Commands that a guess may name: they only read.
const HARMLESS: [&str; 12] =
    ["get", "exists", "ttl", "list", "ls", "head", "history", "watch", "stats", "info", "ping", "help"];

/// What clap guesses.
const GUESSES: [ContextKind; 3] = [ContextKind::SuggestedSubcommand, ContextKind::SuggestedArg, ContextKind::Suggested];

/// The same error, with advice that works when it is followed.
pub(super) fn advise(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    let text = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text.clone()),
        _ => None,
    };
    let (command, word) = match (text(ContextKind::InvalidSubcommand), text(ContextKind::InvalidArg)) {
        (Some(word), _) => (String::new(), word),
        (None, Some(word)) => (command_in(words), word),
        (None, None) => return error,
    };
    let small = word.to_lowercase();
    let is_word = |known: &&str| **known == small || (*known == "*" && !word.starts_with('-'));
    let advice = ADVICE.iter().find(|(of, known, _)| *of == command && known.iter().any(is_word));
    let everywhere = || EVERYWHERE.iter().find(|(known, _)| known.contains(&&*word)).map(|(_, advice)| *advice);
    let in_capitals = || {
        let is_command = command.is_empty() && small != word && Cli::command().find_subcommand(&small).is_some();
        is_command.then(|| format!("commands are written in small letters: {small}"))
    };
    let advice = advice.map(|(_, _, advice)| *advice).or_else(everywhere).map(str::to_owned).or_else(in_capitals);
    let is_harmless = |guess: &str| match command.as_str() {
        "" => HARMLESS.contains(&guess),
        // Another condition may be the opposite.
        _ => HARMLESS.contains(&&*command) || !guess.starts_with("--if-"),
    };
    let is_guess_harmless = GUESSES.into_iter().all(|kind| match error.get(kind) {
        Some(ContextValue::String(guess)) => is_harmless(guess),
        Some(ContextValue::Strings(guesses)) => guesses.iter().all(|guess| is_harmless(guess)),
        // To write the flag as a value: as a key, that is.
        Some(_) => HARMLESS.contains(&&*command) || word.contains('='),
        None => true,
    });
    if advice.is_some() || !is_guess_harmless {
        GUESSES.into_iter().for_each(|kind| drop(error.remove(kind)));
        // It showed the guess, too.
        error.insert(ContextKind::Usage, ContextValue::StyledStr(usage(&command)));
    }
    if let Some(advice) = advice {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![StyledStr::from(advice)]));
    }
    error
}

fn usage(command: &str) -> StyledStr {
    let mut cli = Cli::command();
    cli.build();
    match cli.find_subcommand_mut(command) {
        Some(command) => command.render_usage(),
        None => cli.render_usage(),
    }
}

/// The command that a line is of, by its own name.
fn command_in(words: &[OsString]) -> String {
    let cli = Cli::command();
    let commands = words.iter().filter_map(|word| cli.find_subcommand(word));
    commands.map(|command| command.get_name().to_owned()).next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    fn said(line: &str) -> String {
        let words: Vec<OsString> = std::iter::once("kvcli").chain(line.split(' ')).map(OsString::from).collect();
        let error = advise(Cli::try_parse_from(&words).unwrap_err(), &words).to_string();
        error.lines().filter_map(|line| line.trim().strip_prefix("tip: ")).collect::<Vec<_>>().join("; ")
    }

    #[test]
    fn a_word_of_another_program_is_answered_with_what_does_the_same() {
        for (line, advice) in [
            ("decr n", "`kvcli incr KEY -1` subtracts"),
            ("restore f", "`kvcli import FILE` sets what `kvcli export` has written"),
            ("start", "this is a command of the server: write `kvd` instead of `kvcli`"),
            ("DECR n", "`kvcli incr KEY -1` subtracts"),
            ("set a=1 --ex 60", "write `--ttl 60s`; other units are ms, m, h and d"),
            ("set a=1 --if-not-exists", "write `--if-absent`"),
            ("set a=1 --if-abs", ""),
            ("set a=1 --ttll 5m", "a similar argument exists: '--ttl'"),
            ("delete a --dry-run", ""),
            ("get a --weird", "to pass '--weird' as a value, use '-- --weird'"),
            ("put a=1 --ex=60", "write `--ttl 60s`; other units are ms, m, h and d"),
            ("list --prefix a", "the prefix stands alone: `kvcli list PREFIX`"),
            ("incr n --by 5", "the number stands behind the key: `kvcli incr KEY 5`"),
            ("ttl k 5m", "`kvcli expire KEY 5m` sets it"),
            ("rollback k 3", "the revision stands behind --to: `kvcli rollback KEY --to 3`"),
            ("get a --port 8000", "write `--url http://127.0.0.1:7480`, with the host and port that are meant"),
            ("get a --cacert ca.pem", "`kvcli login URL --cacert FILE` keeps it for later commands"),
            ("SET a=1", "commands are written in small letters: set"),
            ("set a --weird", ""),
            ("delet a", ""),
            ("get a --jsno", "a similar argument exists: '--json'"),
        ] {
            assert_eq!(said(line), advice, "{line}");
        }
    }

    #[test]
    fn the_usage_shows_no_guess() {
        let words = ["kvcli", "set", "a=1", "--ex", "60"].map(OsString::from);
        let error = advise(Cli::try_parse_from(&words).unwrap_err(), &words).to_string();
        assert!(error.contains("Usage: kvcli set [") && !error.contains("--if-exists"), "{error}");
    }

    #[test]
    fn advice_names_commands_and_flags_that_there_are() {
        for (_, _, advice) in ADVICE {
            for line in advice.split('`').skip(1).step_by(2).filter_map(|line| line.strip_prefix("kvcli ")) {
                let line = line.split(" | ").next().unwrap().replace("KEY=VALUE", "a=1").replace(" N ", " 1 ");
                let line = line.strip_suffix(" N").map_or(line.clone(), |line| format!("{line} 1"));
                let parsed = Cli::try_parse_from(std::iter::once("kvcli").chain(line.split(' ')));
                assert!(parsed.as_ref().err().is_none_or(|error| !error.use_stderr()), "{line}");
            }
        }
    }
}
