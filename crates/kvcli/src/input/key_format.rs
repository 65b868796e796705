//! Applies `--key-format`. Each key and prefix on a command line is decoded, and then replaced with an equivalent argument in
//! the default syntax, so the commands need not know the option.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;

use super::{base64, name};
use crate::escape::{EscapeStyle, unescape};
use crate::exit::Failure;
use crate::flags::{Backup, BackupCommand, Cli, Command, Expire, KeyFormat, Persist};
use crate::words::{ArgKind, Word};

pub(super) const PAIRS_WARNING: &str = "--key-format does not apply to KEY=VALUE; use -k KEY --value VALUE";

/// The arguments through which a command takes keys and prefixes.
#[derive(Default)]
struct KeyArguments<'c> {
    words: Option<&'c mut Vec<Word>>,
    /// The arguments that hold one key or prefix each.
    single: Vec<&'c mut OsString>,
}

/// Rewrites the keys and prefixes of a command, and returns a warning if the format misses any. `inherited` is the format of the
/// enclosing shell.
pub(crate) fn apply_key_format(cli: &mut Cli, inherited: Option<KeyFormat>) -> Result<Option<String>, Failure> {
    let Some(format) = cli.global.key_format.or(inherited) else { return Ok(None) };
    let Some(KeyArguments { words, single }) = key_arguments(&mut cli.command) else {
        let warning = format!("--key-format is ignored, because `{}` decodes no keys; omit --key-format", cli.name);
        return Ok(cli.global.key_format.is_some().then_some(warning));
    };

    for argument in single {
        *argument = escape_fully(&decode(format, argument.as_bytes())?);
    }

    let Some(words) = words else { return Ok(None) };
    decode_words(format, words)?;
    Ok(has_pairs(words).then(|| PAIRS_WARNING.to_owned()))
}

/// Returns `None` for a command that decodes no keys.
fn key_arguments(command: &mut Command) -> Option<KeyArguments<'_>> {
    let (words, first, second) = match command {
        Command::Get(get) => (Some(&mut get.keys.words.0), get.prefix.as_mut(), None),
        Command::Delete(delete) => (Some(&mut delete.keys.words.0), delete.prefix.as_mut(), None),
        Command::Exists(keys) => (Some(&mut keys.words.0), None, None),
        Command::Set(set) => (Some(&mut set.pairs.words.0), None, None),
        Command::Copy(copy) => (Some(&mut copy.arguments.words.0), None, None),
        Command::Rename(rename) => (Some(&mut rename.arguments.words.0), None, None),
        Command::Edit(edit) => (Some(&mut edit.words.0), None, None),
        Command::Members(members) => (Some(&mut members.words.0), None, None),
        Command::Add(add) => (Some(&mut add.words.0), None, None),
        Command::Remove(remove) => (Some(&mut remove.words.0), None, None),
        Command::Pop(pop) => (Some(&mut pop.words.0), pop.to.as_mut(), None),
        Command::Incr(incr) => (Some(&mut incr.words.0), None, None),
        Command::Append(append) => (Some(&mut append.words.0), None, None),
        Command::Ttl(key) | Command::Head(key) | Command::History(key) => (Some(&mut key.words.0), None, None),
        Command::Rollback(rollback) => (Some(&mut rollback.words.0), None, None),
        Command::Lock(lock) => (Some(&mut lock.words.0), None, None),

        // With --prefix, the first word of `expire` is the duration.
        Command::Expire(Expire { words, many }) => {
            (many.prefix.is_none().then_some(&mut words.0), many.prefix.as_mut(), None)
        }
        Command::Persist(Persist { words, many }) => (Some(&mut words.0), many.prefix.as_mut(), None),

        Command::List(list) => (None, list.prefix.as_mut(), list.after.as_mut()),
        Command::Diff(diff) => (None, Some(&mut diff.prefix), diff.other_prefix.as_mut()),
        Command::Watch(watch) => (None, watch.prefix_mut(), None),
        Command::Export(export) => (None, export.prefix.as_mut(), None),
        Command::Import(import) => (None, import.prefix.as_mut(), None),
        Command::Top(top) => (None, top.prefix.as_mut(), None),
        Command::Backup(Backup { command: BackupCommand::Restore(restore), .. }) => {
            (None, restore.prefix.as_mut(), None)
        }

        // These commands apply the format to each of their lines.
        Command::Txn(_) | Command::Shell => return Some(KeyArguments::default()),
        _ => return None,
    };
    Some(KeyArguments { words, single: first.into_iter().chain(second).collect() })
}

/// Returns the bytes of a key that is written in `format`.
pub(super) fn decode(format: KeyFormat, text: &[u8]) -> Result<Vec<u8>, Failure> {
    match format {
        KeyFormat::Literal => Ok(text.to_vec()),
        KeyFormat::Base64 => base64(text),
        KeyFormat::Escaped => unescape(text, EscapeStyle::Tsv).map_err(|reason| {
            Failure::usage(format!("`{}`: {reason}", name(text))).hint("use --key-format literal to keep backslashes")
        }),
    }
}

/// Replaces each word that names a key with the equivalent `-k KEY`.
pub(super) fn decode_words(format: KeyFormat, words: &mut [Word]) -> Result<(), Failure> {
    if let [Word { form: key @ ArgKind::Pairs, .. }, Word { form: value @ ArgKind::Pairs, text }] = words
        && text == b"-"
    {
        *key = ArgKind::Key;
        *value = ArgKind::ValueFile;
    }

    let is_value = |word: &Word| matches!(word.form, ArgKind::Value | ArgKind::ValueB64 | ArgKind::ValueFile);
    let mut has_key = words.iter().any(|word| matches!(word.form, ArgKind::Key | ArgKind::KeyB64));
    for index in 0..words.len() {
        let is_key = match words[index].form {
            ArgKind::Key | ArgKind::Keys | ArgKind::OneKey | ArgKind::TwoKeys => true,
            ArgKind::KeyBy | ArgKind::KeyValue | ArgKind::KeyDuration | ArgKind::KeyMembers => !has_key,
            ArgKind::Pairs => words.get(index + 1).is_some_and(is_value),
            ArgKind::KeyB64 | ArgKind::Pair | ArgKind::PairFile => false,
            ArgKind::Value | ArgKind::ValueB64 | ArgKind::ValueFile => false,
        };
        if is_key {
            words[index] = Word { form: ArgKind::Key, text: decode(format, &words[index].text)? };
            has_key = true;
        }
    }
    Ok(())
}

/// Returns whether any word joins a key and a value with `=`.
pub(super) fn has_pairs(words: &[Word]) -> bool {
    words.iter().any(|word| matches!(word.form, ArgKind::Pairs | ArgKind::Pair | ArgKind::PairFile))
}

/// Writes bytes as `\xHH`, so that no command takes them for a list, a pattern or a file name. Dashes remain, because `watch`
/// recognizes a prefix by a leading dash.
fn escape_fully(bytes: &[u8]) -> OsString {
    let escape = |byte: &u8| if *byte == b'-' { "-".to_owned() } else { format!(r"\x{byte:02x}") };
    bytes.iter().map(escape).collect::<String>().into()
}
