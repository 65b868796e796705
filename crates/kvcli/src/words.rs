//! Collects key and value arguments in command-line order. `-k a --value 1 -k b --value 2` depends on that order, which
//! clap's derive API does not preserve. The `input` module interprets the arguments.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use clap::{Arg, ArgAction, ArgMatches, value_parser};

/// The flag or position through which an argument was passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ArgKind {
    /// A positional argument with comma-separated keys.
    Keys,
    /// The positional argument of a command that takes one key.
    OneKey,
    /// A positional argument with comma-separated `KEY=VALUE` pairs.
    Pairs,
    /// `-k KEY`
    Key,
    /// `--key-b64 KEY`
    KeyB64,
    /// `--value VALUE`
    Value,
    /// `--value-file PATH`
    ValueFile,
    /// `--value-b64 VALUE`
    ValueB64,
    /// The positional arguments of `incr`: `KEY [BY]`
    KeyBy,
    /// The positional arguments of `append`: `KEY VALUE`
    KeyValue,
    /// The positional arguments of `expire`: `KEY DURATION`
    KeyDuration,
    /// The positional arguments of `copy` and `rename`: `KEY NEW_KEY`
    TwoKeys,
    /// The positional arguments of `add` and `remove`: `KEY VALUE...`
    KeyMembers,
    /// `-f KEY=VALUE`
    Pair,
    /// `-F KEY=PATH`
    PairFile,
}

/// A key or value argument, before unescaping.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Word {
    pub(crate) form: ArgKind,
    pub(crate) text: Vec<u8>,
}

impl ArgKind {
    fn id(self) -> &'static str {
        match self {
            ArgKind::Keys => "KEYS",
            ArgKind::OneKey => "KEY",
            ArgKind::Pairs => "PAIRS",
            ArgKind::KeyBy => "KEY BY",
            ArgKind::KeyValue => "KEY VALUE",
            ArgKind::KeyDuration => "KEY DURATION",
            ArgKind::TwoKeys => "KEY NEW_KEY",
            ArgKind::KeyMembers => "KEY MEMBERS",
            ArgKind::Key => "key",
            ArgKind::KeyB64 => "key-b64",
            ArgKind::Value => "value",
            ArgKind::ValueFile => "value-file",
            ArgKind::ValueB64 => "value-b64",
            ArgKind::Pair => "pair",
            ArgKind::PairFile => "pair-file",
        }
    }

    fn arg(self) -> Arg {
        let arg = Arg::new(self.id()).value_parser(value_parser!(OsString)).action(ArgAction::Append);
        // These options take the next argument literally, even if it starts with a dash.
        let option = |value| arg.clone().long(self.id()).value_name(value).allow_hyphen_values(true);

        match self {
            ArgKind::Keys => arg
                .value_name("KEY[,KEY...]")
                .num_args(0..)
                .help(r"The keys, separated by commas; write \, for a comma in a key"),
            ArgKind::OneKey => arg.value_name("KEY").action(ArgAction::Set).help("The key"),
            ArgKind::Pairs => {
                arg.value_name("KEY=VALUE[,KEY=VALUE...]").num_args(0..).allow_negative_numbers(true).help(concat!(
                    r"Key-value pairs, separated by commas; write \, and \= for those characters. ",
                    "KEY - reads the value from standard input",
                ))
            }
            ArgKind::KeyBy => arg
                .value_names(["KEY", "BY"])
                .num_args(0..=2)
                .allow_negative_numbers(true)
                .help("The key and the amount to add, which defaults to 1 and may be negative"),
            ArgKind::KeyValue => arg
                .value_names(["KEY", "VALUE"])
                .num_args(0..=2)
                .allow_negative_numbers(true)
                .help("The key and the text to append, or - to read standard input"),
            ArgKind::KeyDuration => arg
                .value_names(["KEY", "DURATION"])
                .num_args(0..=2)
                .help("The key and its time to live, such as 500ms, 30s, 5m, 12h or 7d"),
            ArgKind::TwoKeys => {
                arg.value_names(["KEY", "NEW_KEY"]).num_args(0..=2).help("The source key and the destination key")
            }
            ArgKind::KeyMembers => arg
                .value_name("KEY VALUE")
                .num_args(0..)
                .allow_negative_numbers(true)
                .help("The key and the values, of which - reads standard input"),
            ArgKind::Key => option("KEY").short('k').help("A literal key, without escapes; '' is the empty key"),
            ArgKind::KeyB64 => option("BASE64").help("A key in base64"),
            ArgKind::Value => option("VALUE").help("A literal value for the preceding key, without escapes"),
            ArgKind::ValueFile => {
                option("PATH").help("Read the value for the preceding key from a file; - is standard input")
            }
            ArgKind::ValueB64 => option("BASE64").help("A value in base64 for the preceding key"),
            ArgKind::Pair => {
                option("KEY=VALUE").short('f').help("A literal pair, split at the first =, without escapes")
            }
            ArgKind::PairFile => {
                option("KEY=PATH").short('F').help("Set KEY to the contents of a file; - is standard input")
            }
        }
    }
}

/// The key arguments of `get`, `delete` and `exists`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyWords(pub(crate) Vec<Word>);

/// The arguments of commands that take only one key, such as `head`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OneKeyWords(pub(crate) Vec<Word>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IncrWords(pub(crate) Vec<Word>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AppendWords(pub(crate) Vec<Word>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ExpireWords(pub(crate) Vec<Word>);

/// The arguments of `copy` and `rename`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TwoKeyWords(pub(crate) Vec<Word>);

/// The arguments of `add` and `remove`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MemberWords(pub(crate) Vec<Word>);

/// The key and value arguments of `set`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PairWords(pub(crate) Vec<Word>);

const KEY_FORMS: &[ArgKind] = &[ArgKind::Keys, ArgKind::Key, ArgKind::KeyB64];

const ONE_KEY_FORMS: &[ArgKind] = &[ArgKind::OneKey, ArgKind::Key, ArgKind::KeyB64];

const TWO_KEY_FORMS: &[ArgKind] = &[ArgKind::TwoKeys, ArgKind::Key, ArgKind::KeyB64];

const INCR_FORMS: &[ArgKind] = &[ArgKind::KeyBy, ArgKind::Key, ArgKind::KeyB64];

const APPEND_FORMS: &[ArgKind] =
    &[ArgKind::KeyValue, ArgKind::Key, ArgKind::KeyB64, ArgKind::Value, ArgKind::ValueFile, ArgKind::ValueB64];

const MEMBER_FORMS: &[ArgKind] =
    &[ArgKind::KeyMembers, ArgKind::Key, ArgKind::KeyB64, ArgKind::Value, ArgKind::ValueFile, ArgKind::ValueB64];

const EXPIRE_FORMS: &[ArgKind] = &[ArgKind::KeyDuration, ArgKind::Key, ArgKind::KeyB64];

const PAIR_FORMS: &[ArgKind] = &[
    ArgKind::Pairs,
    ArgKind::Pair,
    ArgKind::PairFile,
    ArgKind::Key,
    ArgKind::KeyB64,
    ArgKind::Value,
    ArgKind::ValueFile,
    ArgKind::ValueB64,
];

fn collect(matches: &ArgMatches, forms: &[ArgKind]) -> Vec<Word> {
    let mut words: Vec<(usize, Word)> = Vec::new();
    for form in forms {
        let texts = matches.get_many::<OsString>(form.id()).into_iter().flatten().cloned().map(OsStringExt::into_vec);
        let indices = matches.indices_of(form.id()).into_iter().flatten();
        words.extend(indices.zip(texts).map(|(index, text)| (index, Word { form: *form, text })));
    }
    words.sort_by_key(|(index, _)| *index);
    words.into_iter().map(|(_, word)| word).collect()
}

macro_rules! arguments {
    ($words:ident, $forms:ident) => {
        impl clap::FromArgMatches for $words {
            fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
                Ok($words(collect(matches, $forms)))
            }

            fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
                self.0.extend(collect(matches, $forms));
                Ok(())
            }
        }

        impl clap::Args for $words {
            fn augment_args(command: clap::Command) -> clap::Command {
                command.args($forms.iter().map(|form| form.arg()))
            }

            fn augment_args_for_update(command: clap::Command) -> clap::Command {
                Self::augment_args(command)
            }
        }
    };
}

arguments!(KeyWords, KEY_FORMS);
arguments!(OneKeyWords, ONE_KEY_FORMS);
arguments!(TwoKeyWords, TWO_KEY_FORMS);
arguments!(IncrWords, INCR_FORMS);
arguments!(AppendWords, APPEND_FORMS);
arguments!(ExpireWords, EXPIRE_FORMS);
arguments!(MemberWords, MEMBER_FORMS);
arguments!(PairWords, PAIR_FORMS);
