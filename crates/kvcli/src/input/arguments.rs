//! Checks the keys, prefixes and values of a command as they were typed, and applies `--key-format` to them.
//!
//! The commands decode every escape, and take an empty prefix as all keys. This module rejects both beforehand, unless an option
//! asks for them.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

use super::key_format::{decode, decode_words, doubt_about_pairs, escape_fully};
use crate::exit::Failure;
use crate::flags::{Backup, BackupCommand, Cli, Command, Doubt, Expire, Global, KeyFormat, Persist};
use crate::syntax::{self, Backslashes};
use crate::words::{ArgKind, Word};

/// The options that say how arguments are written.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Notation {
    pub(crate) key_format: Option<KeyFormat>,
    pub(crate) has_escapes: bool,
}

/// The arguments of a command that can have escapes.
#[derive(Default)]
struct Arguments<'c> {
    words: Option<&'c mut Vec<Word>>,
    prefixes: [Option<&'c mut OsString>; 2],
    key: Option<&'c mut OsString>,
    delimiter: Option<&'c OsStr>,
    member: Option<&'c OsStr>,
}

/// Prepares the arguments of a command, and returns a doubt if `--key-format` misses any. `global` includes the options of the
/// enclosing shell.
pub(crate) fn prepare_arguments(cli: &mut Cli, global: &Global) -> Result<Option<Doubt>, Failure> {
    let notation = Notation::of(global);
    let for_all_keys = match cli.command {
        Command::List(_) | Command::Export(_) | Command::Top(_) => "to select every key, omit the prefix",
        Command::Diff(_) => "to compare every key with a file, use `kvcli diff -f FILE`",
        Command::Import(_) | Command::Backup(_) => "to use no prefix, omit --prefix",
        _ => "to select every key, use --all instead",
    };
    let Some(Arguments { words, prefixes, key, delimiter, member }) = arguments(&mut cli.command) else {
        return Ok(ignored_notation(cli));
    };

    if prefixes.iter().flatten().any(|prefix| prefix.is_empty()) {
        return Err(empty_prefix().hint(for_all_keys));
    }
    for argument in prefixes.into_iter().chain([key]).flatten() {
        match notation.key_format {
            Some(format) => *argument = escape_fully(&decode(format, argument.as_bytes())?),
            None => notation.check(argument.as_bytes(), Backslashes::BeforeSeparators, "--key-format literal")?,
        }
    }
    if let Some(delimiter) = delimiter {
        notation.check(delimiter.as_bytes(), Backslashes::BeforeSeparators, DOUBLED)?;
    }
    notation.check_literal(member)?;

    let Some(words) = words else { return Ok(None) };
    Ok(notation.apply(words)?.map(Doubt::new))
}

/// The way to keep backslashes in an argument that has no literal form.
const DOUBLED: &str = r"--escapes and write each as \\";

/// The error for a prefix that probably comes from an unset variable.
pub(super) fn empty_prefix() -> Failure {
    Failure::usage("expected a prefix, found an empty argument")
}

impl Notation {
    pub(crate) fn of(global: &Global) -> Notation {
        Notation { key_format: global.key_format, has_escapes: global.escapes }
    }

    /// Decodes the keys among `words`, and checks the backslashes of the other words. Returns a doubt if the format misses a key.
    pub(super) fn apply(self, words: &mut [Word]) -> Result<Option<String>, Failure> {
        if let Some(format) = self.key_format {
            decode_words(format, words)?;
        }

        let mut has_key = words.iter().any(|word| matches!(word.form, ArgKind::Key | ArgKind::KeyB64));
        for Word { form, text } in words.iter() {
            match form {
                ArgKind::Pairs => self.check(text, Backslashes::BeforeSeparators, "-f KEY=VALUE or -k KEY")?,
                ArgKind::KeyValue | ArgKind::KeyMembers if has_key => {
                    self.check(text, Backslashes::None, "--value VALUE")?
                }
                ArgKind::Keys | ArgKind::OneKey | ArgKind::TwoKeys => self.check_key(text)?,
                ArgKind::KeyBy | ArgKind::KeyValue | ArgKind::KeyDuration | ArgKind::KeyMembers => {
                    self.check_key(text)?;
                    has_key = true;
                }
                ArgKind::Key | ArgKind::KeyB64 | ArgKind::Pair | ArgKind::PairFile => {}
                ArgKind::Value | ArgKind::ValueB64 | ArgKind::ValueFile => {}
            }
        }
        Ok(self.key_format.and_then(|format| doubt_about_pairs(format, words)))
    }

    pub(super) fn check_key(self, text: &[u8]) -> Result<(), Failure> {
        self.check(text, Backslashes::BeforeSeparators, "-k KEY")
    }

    /// Checks an argument in which commas and `=` have no meaning.
    pub(super) fn check_literal(self, argument: Option<&OsStr>) -> Result<(), Failure> {
        argument.map_or(Ok(()), |text| self.check(text.as_bytes(), Backslashes::None, DOUBLED))
    }

    /// Rejects a backslash that could be data or an escape. `literal_form` names the way to keep it.
    fn check(self, text: &[u8], allowed: Backslashes, literal_form: &str) -> Result<(), Failure> {
        let Some(sequence) = syntax::unexpected_backslash(text, allowed).filter(|_| !self.has_escapes) else {
            return Ok(());
        };
        // The rest of the argument may be a secret.
        Err(Failure::usage(format!("`{sequence}` in an argument is ambiguous: it could be literal text, or an escape"))
            .hint(format!("to keep backslashes, use {literal_form}; to decode escapes, add --escapes")))
    }
}

/// Reports the options of the notation for a command that takes all arguments literally.
fn ignored_notation(cli: &Cli) -> Option<Doubt> {
    let flag = match cli.global {
        Global { key_format: Some(_), .. } => "--key-format",
        Global { escapes: true, .. } => "--escapes",
        _ => return None,
    };
    Some(Doubt {
        message: format!("{flag} is ignored, because `{}` decodes no arguments; omit {flag}", cli.name),
        is_harmless: !matches!(cli.command, Command::Redis(_) | Command::Publish(_) | Command::Subscribe(_)),
    })
}

/// Returns `None` for a command that decodes no arguments.
fn arguments(command: &mut Command) -> Option<Arguments<'_>> {
    let of_words = |words| Arguments { words: Some(words), ..Arguments::default() };
    let of_prefix = |prefix| Arguments { prefixes: [prefix, None], ..Arguments::default() };
    let of_both = |words, prefix| Arguments { words: Some(words), ..of_prefix(prefix) };

    Some(match command {
        Command::Get(get) => of_both(&mut get.keys.words.0, get.prefix.as_mut()),
        Command::Delete(delete) => of_both(&mut delete.keys.words.0, delete.prefix.as_mut()),
        Command::Exists(keys) => of_words(&mut keys.words.0),
        Command::Set(set) => of_words(&mut set.pairs.words.0),
        Command::Copy(copy) => of_words(&mut copy.arguments.words.0),
        Command::Rename(rename) => of_words(&mut rename.arguments.words.0),
        Command::Edit(edit) => of_words(&mut edit.words.0),
        Command::Members(members) => Arguments { member: members.name.as_deref(), ..of_words(&mut members.words.0) },
        Command::Add(add) => of_words(&mut add.words.0),
        Command::Remove(remove) => of_words(&mut remove.words.0),
        Command::Pop(pop) => Arguments { key: pop.to.as_mut(), ..of_words(&mut pop.words.0) },
        Command::Incr(incr) => {
            Arguments { member: incr.field.as_deref().or(incr.member.as_deref()), ..of_words(&mut incr.words.0) }
        }
        Command::Append(append) => of_words(&mut append.words.0),
        Command::Ttl(key) | Command::Head(key) | Command::History(key) => of_words(&mut key.words.0),
        Command::Rollback(rollback) => of_words(&mut rollback.words.0),
        Command::Lock(lock) => of_words(&mut lock.words.0),

        // With --prefix or --all, the only word is the duration.
        Command::Expire(Expire { words, many }) => {
            if many.has_many() {
                of_prefix(many.prefix.as_mut())
            } else {
                of_words(&mut words.0)
            }
        }
        Command::Persist(Persist { words, many }) => of_both(&mut words.0, many.prefix.as_mut()),

        Command::List(list) => Arguments {
            key: list.after.as_mut(),
            delimiter: list.delimiter.as_deref(),
            ..of_prefix(list.prefix.as_mut())
        },
        Command::Diff(diff) => {
            Arguments { prefixes: [diff.prefix.as_mut(), diff.other_prefix.as_mut()], ..Arguments::default() }
        }
        Command::Watch(watch) => of_prefix(watch.prefix_mut()),
        Command::Export(export) => of_prefix(export.prefix.as_mut()),
        Command::Import(import) => of_prefix(import.prefix.as_mut()),
        Command::Top(top) => Arguments { delimiter: top.delimiter.as_deref(), ..of_prefix(top.prefix.as_mut()) },
        Command::Backup(Backup { command: BackupCommand::Restore(restore), .. }) => of_prefix(restore.prefix.as_mut()),

        // These commands prepare each of their lines.
        Command::Txn(_) | Command::Shell => Arguments::default(),
        _ => return None,
    })
}
