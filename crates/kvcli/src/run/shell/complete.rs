//! Tab completion for `kvcli shell`. Commands and flags come from clap, and keys from the server. A completed key is
//! escaped for the argument syntax and then for shell quoting.

use std::time::{Duration, Instant};

use clap::{Arg, Command};
use kvd_client::blocking::Client;
use kvd_client::{ListOptions, ListValues};
use kvd_rest::database::Selection;
use rustyline::completion::{Completer, Pair};
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::Validator;
use rustyline::{Context, Helper};

use crate::endpoint::Endpoint;
use crate::escape::{EscapeStyle, escape, escape_as};
use crate::exit::Failure;
use crate::flags::{all_commands, commands_to_complete};
use crate::run::select;
use crate::syntax;

/// The page size for key completion, and the number of candidates at which fetching stops.
const KEYS_MAX: usize = 50;

/// The time limit for fetching key candidates.
const COMPLETION_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) struct Completion {
    commands: Command,
    /// A client with short timeouts.
    client: Client,
}

/// The words of a line up to the cursor.
struct PartialLine<'l> {
    /// The words before the one that is being completed.
    words: Vec<String>,
    /// The byte offset of the current word.
    start: usize,
    /// The current word as typed, with quotes and escapes.
    written: &'l str,
    /// The current word after removing quotes and escapes.
    word: String,
    /// The quote that is still open in the current word, or an empty string.
    quote: &'static str,
}

impl Completion {
    pub(super) fn new(endpoint: &Endpoint, selection: Option<Selection>) -> Result<Self, Failure> {
        let client = endpoint.client_with_timeout(&endpoint.urls, COMPLETION_TIMEOUT)?;
        Ok(Completion { commands: commands(), client: select(&client, selection) })
    }

    /// Returns the keys that start with `prefix`. They are escaped as arguments unless `is_exact` is set.
    fn keys(&self, typed: &PartialLine<'_>, prefix: &[u8], is_exact: bool) -> Vec<Pair> {
        let options = ListOptions { limit: Some(KEYS_MAX), values: ListValues::None, ..ListOptions::of_prefix(prefix) };
        let deadline = Instant::now() + COMPLETION_TIMEOUT;
        let mut offers = Vec::new();
        let mut pages = self.client.pages(options);

        let is_all = loop {
            match pages.next() {
                None => break true,
                // Ignore the error. The next command reports it.
                Some(Err(_)) => break false,
                Some(Ok(page)) => {
                    let keys = page.items.iter().map(|item| item.key.as_bytes());
                    offers.extend(keys.filter_map(|key| typed.key(key, prefix.len(), is_exact)));
                }
            }
            if offers.len() >= KEYS_MAX || Instant::now() >= deadline {
                break false;
            }
        };

        offers.sort_by(|left, right| left.display.cmp(&right.display));
        if !is_all && !offers.is_empty() {
            // The line editor inserts the common prefix of all candidates. Add a placeholder candidate to prevent that,
            // because the keys that were not fetched may not share the prefix.
            offers.push(Pair { display: "...".to_owned(), replacement: typed.written.to_owned() });
        }
        offers
    }

    fn offers(&self, typed: &PartialLine<'_>) -> Vec<Pair> {
        let mut command = &self.commands;
        for word in &typed.words {
            command = command.find_subcommand(word).unwrap_or(command);
        }

        if let Some(option) = typed.words.last().and_then(|word| option(command, word)) {
            return match option.get_id().as_str() {
                "key" => self.keys(typed, typed.word.as_bytes(), true),
                _ => typed.texts(option.get_possible_values().iter().map(|value| value.get_name())),
            };
        }
        if typed.word.starts_with('-') {
            let flags: Vec<_> =
                command.get_arguments().filter_map(Arg::get_long).map(|flag| format!("--{flag}")).collect();
            return typed.texts(flags.iter().map(String::as_str));
        }
        if command.has_subcommands() {
            return typed.texts(command.get_subcommands().flat_map(Command::get_name_and_visible_aliases));
        }

        let piece = syntax::last_piece(typed.word.as_bytes());
        let prefix = if piece.is_empty() { Ok(Vec::new()) } else { syntax::key(piece) };
        match prefix {
            Ok(prefix) if takes_keys(command) && syntax::is_key_alone(piece) => self.keys(typed, &prefix, false),
            _ => Vec::new(),
        }
    }
}

/// Returns the command tree, including the shell-only commands.
fn commands() -> Command {
    let built = all_commands();
    let tx = built.find_subcommand("tx").expect("the `tx` command exists");
    let short: Vec<_> = tx.get_subcommands().filter(|command| command.get_name() != "rollback").cloned().collect();
    let mut commands = commands_to_complete().subcommands(short).subcommand(Command::new("exit"));
    commands.build();
    commands
}

/// Returns the option that `word` names, if that option takes a value.
fn option<'c>(command: &'c Command, word: &str) -> Option<&'c Arg> {
    command.get_arguments().filter(|arg| arg.get_action().takes_values()).find(|arg| {
        let long = arg.get_long();
        let short = arg.get_short();
        long.is_some_and(|long| word.strip_prefix("--") == Some(long))
            || short.is_some_and(|short| word.strip_prefix('-') == Some(short.encode_utf8(&mut [0; 4])))
    })
}

fn takes_keys(command: &Command) -> bool {
    let mut names = command.get_positionals().filter_map(|arg| arg.get_value_names()?.first());
    names.any(|name| name.starts_with("KEY") || name == "PREFIX")
}

impl<'l> PartialLine<'l> {
    /// Splits a partial line. Returns `None` if it ends inside an escape or a comment.
    fn read(line: &'l str) -> Option<Self> {
        let split = |text: &str, more: &str| shlex::split(&[text, more].concat());
        // A word starts at an offset if appending a letter there adds a word. This leaves quote handling to `shlex`.
        let begins = |start: &usize| {
            let words = |more| split(&line[..*start], more).map(|words| words.len());
            words("").is_some_and(|before| words("x") == Some(before + 1))
        };
        let behind_spaces =
            line.char_indices().filter(|(_, letter)| letter.is_ascii_whitespace()).map(|(at, _)| at + 1);
        let start = behind_spaces.rev().chain([0]).find(begins)?;
        let written = &line[start..];
        let words = shlex::split(&line[..start])?;

        if written.is_empty() {
            return Some(PartialLine { words, start, written, word: String::new(), quote: "" });
        }
        // Find which quote character, if any, is still open. With that quote appended, the text must parse as one word,
        // and a letter inserted before the quote must extend that word.
        ["", "'", "\""].into_iter().find_map(|quote| {
            let mut closed = split(written, quote)?;
            let mut longer = split(written, &["x", quote].concat())?;
            let word = closed.pop()?;
            let is_open = closed.is_empty() && longer.pop()? == format!("{word}x");
            is_open.then_some(PartialLine { words: words.clone(), start, written, word, quote })
        })
    }

    /// Returns the candidates that start with the current word.
    fn texts<'t>(&self, texts: impl Iterator<Item = &'t str>) -> Vec<Pair> {
        let offer = |text: &str| Some(self.offer(text.to_owned(), text.strip_prefix(&self.word)?));
        texts.filter_map(offer).collect()
    }

    /// Returns the candidate for a key whose first `typed_bytes` bytes are already typed, or `None` if the key cannot
    /// be typed in this form.
    fn key(&self, key: &[u8], typed_bytes: usize, is_exact: bool) -> Option<Pair> {
        let rest = &key[typed_bytes..];
        let mut text = if is_exact {
            std::str::from_utf8(rest).ok().filter(|text| !text.contains(char::is_control))?.to_owned()
        } else {
            escape_as(rest, EscapeStyle::Argument)
        };
        if !is_exact && self.word.is_empty() && text.starts_with('-') {
            // Escape a leading dash, so that the key is not parsed as a flag.
            text.replace_range(..1, r"\x2d");
        }
        Some(self.offer(escape(key), &text))
    }

    fn offer(&self, display: String, rest: &str) -> Pair {
        let mut replacement = self.written.to_owned();
        for letter in rest.chars() {
            match (self.quote, letter) {
                ("'", '\'') => replacement.push_str(r"'\''"),
                ("'", _) => replacement.push(letter),
                ("\"", '\\' | '"' | '$' | '`') => replacement.extend(['\\', letter]),
                ("\"", _) => replacement.push(letter),
                _ if letter.is_alphanumeric() || "_-+./:@,=%".contains(letter) => replacement.push(letter),
                _ => replacement.extend(['\\', letter]),
            }
        }
        Pair { display, replacement }
    }
}

impl Completer for Completion {
    type Candidate = Pair;

    fn complete(&self, line: &str, cursor: usize, _: &Context<'_>) -> rustyline::Result<(usize, Vec<Pair>)> {
        Ok(PartialLine::read(&line[..cursor]).map_or((cursor, Vec::new()), |typed| (typed.start, self.offers(&typed))))
    }
}

impl Hinter for Completion {
    type Hint = String;
}

impl Highlighter for Completion {}

impl Validator for Completion {}

impl Helper for Completion {}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn current_word_is_found_with_shell_quoting() {
        for (line, words, word, quote) in [
            ("", &[][..], "", ""),
            ("ge", &[], "ge", ""),
            ("get ", &["get"], "", ""),
            ("get a\\ b", &["get"], "a b", ""),
            ("get 'a b", &["get"], "a b", "'"),
            ("get 'a b' \"c 'd", &["get", "a b"], "c 'd", "\""),
            ("get 'a'b", &["get"], "ab", ""),
        ] {
            let typed = PartialLine::read(line).unwrap();
            assert_eq!(
                (&typed.words[..], &*typed.word, typed.quote),
                (&words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>()[..], word, quote),
                "{line}"
            );
        }
        for line in ["get a\\", "get # a"] {
            assert!(PartialLine::read(line).is_none(), "{line}");
        }
    }

    proptest! {
        #[test]
        fn completed_key_parses_back_to_the_same_key(
            key in proptest::collection::vec(any::<u8>(), 1..20),
            begin in prop::sample::select(vec!["get ", "get '", "get \"", "get a,", "get 'b c',"]),
        ) {
            let typed = PartialLine::read(begin).unwrap();
            let line = format!("{}{}{}", &begin[..typed.start], typed.key(&key, 0, false).unwrap().replacement, typed.quote);
            let words = shlex::split(&line).unwrap();
            prop_assert_eq!(words.len(), 2);
            prop_assert!(!words[1].starts_with('-'));
            prop_assert_eq!(syntax::keys(words[1].as_bytes()).unwrap().pop().unwrap(), key);
        }

        #[test]
        fn completion_never_panics(line: String) {
            let _ = PartialLine::read(&line);
        }
    }
}
