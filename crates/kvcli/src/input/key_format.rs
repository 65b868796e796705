//! Applies `--key-format`. Each key and prefix on a command line is decoded, and then replaced with an equivalent argument in
//! the default syntax, so the commands need not know the option.

use std::ffi::OsString;

use super::{base64, name};
use crate::escape::{EscapeStyle, unescape};
use crate::exit::Failure;
use crate::flags::KeyFormat;
use crate::words::{ArgKind, Word};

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

/// Returns a doubt if a word joins a key and a value with `=`, and `format` would decode that key.
pub(super) fn doubt_about_pairs(format: KeyFormat, words: &[Word]) -> Option<String> {
    let is_pair = |word: &&Word| matches!(word.form, ArgKind::Pairs | ArgKind::Pair | ArgKind::PairFile);
    let is_encoded = |word: &Word| match format {
        KeyFormat::Literal => false,
        KeyFormat::Escaped => word.text.contains(&b'\\'),
        KeyFormat::Base64 => true,
    };
    let doubt = "--key-format does not apply to KEY=VALUE; use -k KEY --value VALUE";
    words.iter().filter(is_pair).any(is_encoded).then(|| doubt.to_owned())
}

/// Writes bytes as `\xHH`, so that no command takes them for a list, a pattern or a file name. Dashes remain, because `watch`
/// recognizes a prefix by a leading dash.
pub(super) fn escape_fully(bytes: &[u8]) -> OsString {
    let escape = |byte: &u8| if *byte == b'-' { "-".to_owned() } else { format!(r"\x{byte:02x}") };
    bytes.iter().map(escape).collect::<String>().into()
}
