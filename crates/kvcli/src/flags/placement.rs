//! Finds options that lose their effect because of their place on the command line.

use std::ffi::OsString;
use std::iter::successors;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, CommandFactory as _, ValueEnum as _};

use super::{Cli, Format, Redis};

/// The global options that select the data that a command changes.
const SELECTING: [&str; 4] = ["url", "profile", "db", "tx"];

/// A warning about an option that does not have its usual effect.
#[derive(Clone, Debug)]
pub(crate) struct Doubt {
    pub(crate) warning: String,
    /// Whether the command may write something else than the user has intended. Only such a doubt leads to a question.
    pub(crate) affects_writes: bool,
}

impl Doubt {
    pub(crate) fn harmless(warning: impl Into<String>) -> Doubt {
        Doubt { warning: warning.into(), affects_writes: false }
    }

    pub(crate) fn about_writes(warning: impl Into<String>) -> Doubt {
        Doubt { warning: warning.into(), affects_writes: true }
    }
}

/// Options that the warnings about misplaced options omit. Scripts for earlier releases pass these words as data, and a warning
/// can lead to a question.
const UNREPORTED_OPTIONS: [&str; 4] = ["all-members", "key-format", "mark-end", "stdin-as"];

/// Lets keys and prefixes start with a dash if the line has `--key-format`. On other lines, such a word more likely follows an
/// empty variable, as in `--prefix $EMPTY --yes`.
pub(super) fn allow_dashes_in_keys(parser: Command, words: &[OsString]) -> Command {
    let mut options = words.iter().take_while(|word| *word != "--").filter_map(|word| word.to_str()?.split('=').next());
    if options.any(|name| name == "--key-format") { with_dashes_in_keys(parser) } else { parser }
}

fn with_dashes_in_keys(command: Command) -> Command {
    // Other commands take a positional prefix after `--`, where `watch` expects a program.
    let is_watch = command.get_name() == "watch";
    let allow_dashes = |argument: Arg| {
        let is_key = matches!(argument.get_id().as_str(), "after" | "prefix") && argument.get_action().takes_values();
        if is_key && (is_watch || !argument.is_positional()) { argument.allow_hyphen_values(true) } else { argument }
    };
    command.mut_args(allow_dashes).mut_subcommands(with_dashes_in_keys)
}

/// Returns the names of the subcommand and its nested subcommands.
pub(super) fn subcommands(matches: &ArgMatches) -> Vec<&str> {
    successors(matches.subcommand(), |(_, matches)| matches.subcommand()).map(|(name, _)| name).collect()
}

/// Checks the global options on both sides of a subcommand, because clap checks each side separately and keeps the last value.
/// Returns a warning for each overridden option. `words` excludes the program's name.
pub(super) fn overridden_options(names: &[&str], words: &[OsString]) -> Result<Vec<Doubt>, clap::Error> {
    // Parsing again takes a fifth of a short command's time, so it is skipped unless both sides can have an option.
    let is_option = |word: &&OsString| word.as_encoded_bytes().starts_with(b"-");
    let has_one_side = !words.iter().take(names.len()).any(|word| is_option(&word));
    let has_one_option = words.iter().filter(is_option).count() == 1;
    if has_one_side || has_one_option {
        return Ok(Vec::new());
    }

    let program = Cli::command().no_binary_name(true).mut_args(|option| option.global(false));
    let program = allow_dashes_in_keys(program, words);
    let options: Vec<Arg> = program.get_arguments().cloned().collect();
    let matches = with_own_copies(program, &options).try_get_matches_from(words)?;
    let values = |id: &str| -> Vec<String> {
        let sides = successors(Some(&matches), |side| side.subcommand().map(|(_, next)| next));
        let sides = sides.filter(|side| side.value_source(id) == Some(ValueSource::CommandLine));
        sides.filter_map(|side| side.get_raw(id)).flatten().map(|value| value.to_string_lossy().into_owned()).collect()
    };

    let has_two_values = |option: &&Arg| values(option.get_id().as_str()).windows(2).any(|pair| pair[0] != pair[1]);
    let repeated = options.iter().filter(has_two_values).filter_map(Arg::get_long);
    let mut warnings: Vec<Doubt> = repeated
        .map(|name| Doubt {
            warning: format!("--{name} has different values, and only the last applies; omit the others"),
            affects_writes: SELECTING.contains(&name),
        })
        .collect();
    if !values("json").is_empty() && values("output").iter().any(|format| format != "json") {
        warnings.push(Doubt::harmless("--output is ignored, because --json takes precedence; omit one of them"));
    }
    Ok(warnings)
}

/// Returns whether `--url` is given, and precedes any `--profile`.
pub(super) fn is_url_first(words: &[OsString]) -> bool {
    let mut names = words.iter().filter_map(|word| word.to_str()?.split('=').next());
    names.find(|name| matches!(*name, "--url" | "--profile")) == Some("--url")
}

/// Gives each subcommand its own copy of the options, so that clap does not merge their values.
fn with_own_copies(command: Command, options: &[Arg]) -> Command {
    command.mut_subcommands(|subcommand| with_own_copies(subcommand.args(options), options))
}

/// Returns a warning for each of kvcli's options that becomes an argument of the Redis command. `words` is the whole line.
pub(super) fn options_in_redis_command(redis: &Redis, words: &[OsString]) -> Vec<Doubt> {
    let is_literal = words[..words.len() - redis.words.len()].last().is_some_and(|word| word == "--");
    let arguments = redis.words.iter().filter_map(|word| word.to_str());
    let candidates: Vec<&str> =
        arguments.filter(|word| word.starts_with('-') && word.parse::<f64>().is_err()).collect();
    if is_literal || candidates.is_empty() {
        return Vec::new();
    }

    let mut program = Cli::command();
    program.build();
    let options = candidates.into_iter().filter(|word| *word == "--" || is_format(word) || has_option(&program, word));
    let warning = |word| {
        format!(
            "`{word}` follows the Redis command, so it is sent as data; put kvcli's options before the command, or write \
             `kvcli redis -- COMMAND` to send it without this warning"
        )
    };
    options.map(warning).map(Doubt::about_writes).collect()
}

/// Returns a warning for each option that the preceding option takes as its value, as in `--value $EMPTY --dry-run`.
/// `parser` must have parsed `words`.
pub(super) fn options_in_values(parser: &Command, names: &[&str], words: &[OsString]) -> Vec<Doubt> {
    let command = names.iter().fold(parser, |command, name| command.find_subcommand(name).unwrap_or(command));
    let find = |word: &OsString| command.get_arguments().find(|option| is_named(option, &word.to_string_lossy()));

    let mut warnings = Vec::new();
    let mut words = words.iter();
    while let Some(word) = words.next().filter(|word| *word != "--") {
        let Some(option) = find(word).filter(|option| option.is_allow_hyphen_values_set()) else { continue };
        if word.as_encoded_bytes().contains(&b'=') {
            continue;
        }

        let value = words.next().filter(|value| value.as_encoded_bytes().starts_with(b"--"));
        let value = value.filter(|value| find(value).is_some_and(is_reported));
        if let (Some(value), Some(name)) = (value, option.get_long()) {
            let value = value.to_string_lossy().escape_debug().to_string();
            let warning = format!(
                "`{value}` is the value of --{name}, and not an option; if you mean that, write --{name}={value}"
            );
            // A user who has meant `--yes` as an option wants no question either.
            warnings.push(Doubt { warning, affects_writes: value != "--yes" });
        }
    }
    warnings
}

/// Returns whether `word` names an option of the command or of any of its subcommands.
fn has_option(command: &Command, word: &str) -> bool {
    command.get_arguments().any(|option| is_named(option, word) && is_reported(option))
        || command.get_subcommands().any(|subcommand| has_option(subcommand, word))
}

fn is_reported(option: &Arg) -> bool {
    option.get_long().is_none_or(|name| !UNREPORTED_OPTIONS.contains(&name))
}

/// Returns whether `word` is the option, optionally with `=VALUE`.
fn is_named(option: &Arg, word: &str) -> bool {
    let name = word.split_once('=').map_or(word, |(name, _)| name);
    let is_long = option.get_long().is_some_and(|long| name.strip_prefix("--") == Some(long));
    is_long || option.get_short().is_some_and(|short| name == format!("-{short}"))
}

/// Returns whether `word` is `-o` with an attached format, such as `-ojson`.
fn is_format(word: &str) -> bool {
    word.strip_prefix("-o").is_some_and(|format| Format::from_str(format, false).is_ok())
}
