//! Finds options that lose their effect because of their place on the command line.

use std::ffi::OsString;
use std::iter::successors;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, ValueEnum as _};

use super::{Format, Redis};

/// The global options that select the data that a command uses.
const SELECTING: [&str; 5] = ["url", "profile", "db", "tx", "key-format"];

/// An option that does not have its usual effect.
#[derive(Clone, Debug)]
pub(crate) struct Doubt {
    pub(crate) message: String,
    /// Whether the command does what was meant anyway, so that a warning is enough.
    pub(crate) is_harmless: bool,
}

impl Doubt {
    pub(crate) fn new(message: impl Into<String>) -> Doubt {
        Doubt { message: message.into(), is_harmless: false }
    }
}

/// Lets keys and prefixes start with a dash if the line has `--key-format`. On other lines, such a word more likely follows an
/// empty variable, as in `--prefix $EMPTY --yes`.
pub(super) fn allow_dashes_in_keys(mut parser: Command, words: &[OsString]) -> Command {
    if !has_key_format(words) {
        return parser;
    }

    // A command has no arguments until it is built.
    parser.build();
    with_dashes_in_keys(parser)
}

fn has_key_format(words: &[OsString]) -> bool {
    let mut options = words.iter().take_while(|word| *word != "--").filter_map(|word| word.to_str()?.split('=').next());
    options.any(|name| name == "--key-format")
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
/// Returns a doubt for each overridden option. `parser` must have parsed `words`, which exclude the program's name.
pub(super) fn overridden_options(
    parser: &Command,
    names: &[&str],
    words: &[OsString],
) -> Result<Vec<Doubt>, clap::Error> {
    // The line is parsed again only if both sides can have an option.
    let is_option = |word: &&OsString| word.as_encoded_bytes().starts_with(b"-");
    let has_one_side = !words.iter().take(names.len()).any(|word| is_option(&word));
    let has_one_option = words.iter().filter(is_option).count() == 1;
    if has_one_side || has_one_option {
        return Ok(Vec::new());
    }

    let options: Vec<Arg> = parser.get_arguments().filter(|option| option.is_global_set()).cloned().collect();
    let matches = with_separate_options(parser.clone()).no_binary_name(true).try_get_matches_from(words)?;
    let values = |id: &str| -> Vec<String> {
        let sides = successors(Some(&matches), |side| side.subcommand().map(|(_, next)| next));
        let sides = sides.filter(|side| side.value_source(id) == Some(ValueSource::CommandLine));
        sides.filter_map(|side| side.get_raw(id)).flatten().map(|value| value.to_string_lossy().into_owned()).collect()
    };

    let has_two_values = |option: &&Arg| values(option.get_id().as_str()).windows(2).any(|pair| pair[0] != pair[1]);
    let repeated = options.iter().filter(has_two_values).filter_map(Arg::get_long);
    let mut doubts: Vec<Doubt> = repeated
        .map(|name| Doubt {
            message: format!("--{name} has different values, and only the last applies; omit the others"),
            is_harmless: !SELECTING.contains(&name),
        })
        .collect();
    if !values("json").is_empty() && values("output").iter().any(|format| format != "json") {
        doubts.push(Doubt::new("--output is ignored, because --json takes precedence; omit one of them"));
    }
    Ok(doubts)
}

/// Makes each command's copies of the global options its own, so that clap does not merge their values.
fn with_separate_options(command: Command) -> Command {
    command.mut_args(|option| option.global(false)).mut_subcommands(with_separate_options)
}

/// Returns a doubt for each argument of the Redis command that looks like an option. `words` is the whole line.
pub(super) fn options_in_redis_command(redis: &Redis, words: &[OsString]) -> Vec<String> {
    if words[..words.len() - redis.words.len()].last().is_some_and(|word| word == "--") {
        return Vec::new();
    }

    let arguments = redis.words.iter().filter_map(|word| word.to_str());
    let doubt = |word: &str| {
        format!(
            "`{}` looks like an option, but follows the Redis command, which takes it as data; for data, write `kvcli redis -- \
             COMMAND ...`; for an option, put it before the command, if `kvcli redis --help` lists it",
            word.escape_debug()
        )
    };
    arguments.filter(|word| looks_like_an_option(word)).map(doubt).collect()
}

/// Accepts `--`, `--name`, `--name=VALUE`, `-n` and `-ojson`, but not `-inf` or a Lua comment with spaces.
fn looks_like_an_option(word: &str) -> bool {
    let name = word.split_once('=').map_or(word, |(name, _)| name);
    match name.as_bytes() {
        [b'-', b'-', rest @ ..] => {
            !rest.starts_with(b"-") && rest.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'-')
        }
        [b'-', letter] => letter.is_ascii_alphabetic(),
        _ => word.strip_prefix("-o").is_some_and(|format| Format::from_str(format, false).is_ok()),
    }
}

/// Returns a doubt for each option that the preceding option takes as its value, as in `--value $EMPTY --dry-run`.
/// `parser` must have parsed `words`.
pub(crate) fn options_in_values(parser: &Command, names: &[&str], words: &[OsString]) -> Vec<String> {
    let command = names.iter().fold(parser, |command, name| command.find_subcommand(name).unwrap_or(command));
    let find = |word: &OsString| command.get_arguments().find(|option| is_named(option, &word.to_string_lossy()));

    // `--key-format` says that the line passes on an arbitrary key.
    let takes_any_key = has_key_format(words);

    let mut doubts = Vec::new();
    let mut words = words.iter();
    while let Some(word) = words.next().filter(|word| *word != "--") {
        let Some(option) = find(word).filter(|option| option.is_allow_hyphen_values_set()) else { continue };
        if word.as_encoded_bytes().contains(&b'=') {
            continue;
        }

        if let Some(value) = words.next().filter(|value| find(value).is_some())
            && let Some(name) = option.get_long()
            && !(takes_any_key && matches!(name, "after" | "key" | "prefix" | "to"))
        {
            let value = value.to_string_lossy().escape_debug().to_string();
            doubts.push(format!(
                "`{value}` looks like an option, but is the value of --{name}; for that value, write --{name}={value}; for \
                 an empty value, write --{name}="
            ));
        }
    }
    doubts
}

/// Returns whether `word` is the option, optionally with `=VALUE`.
fn is_named(option: &Arg, word: &str) -> bool {
    let name = word.split_once('=').map_or(word, |(name, _)| name);
    let is_long = option.get_long().is_some_and(|long| name.strip_prefix("--") == Some(long));
    is_long || option.get_short().is_some_and(|short| name == format!("-{short}"))
}
