//! Collects the keys of a command from its arguments and from `--keys-from`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use kvd_client::{Key, ListOptions};
use kvd_types::text::lines;

use super::arguments::empty_prefix;
use super::{Files, base64, commas, key, key_format, name};
use crate::escape::{EscapeStyle, escape_key, unescape};
use crate::exit::{Exit, Failure};
use crate::flags::{KeyFormat, Keys, List};
use crate::syntax;
use crate::words::{ArgKind, Word};

const EXACT_KEYS: &str =
    "to pass on a listing, use -0 on both sides, as in `kvcli list -0 | kvcli get --keys-from - -0`";

/// Returns the keys from the arguments, followed by the keys from the file.
pub(crate) fn keys(arguments: &Keys, files: &mut Files) -> Result<Vec<Key<'static>>, Failure> {
    let mut keys = of_words(&arguments.words.0)?;
    for word in arguments.words.0.iter().filter(|word| word.form == ArgKind::Keys) {
        files.doubts.extend(commas::doubt_about_keys(&word.text)?);
    }

    if let Some(path) = &arguments.keys_from {
        keys.extend(of_file(path.as_os_str().as_bytes(), arguments.null, files)?);
    } else if keys.is_empty() {
        return Err(Failure::usage("no key given").hint("pass a key as an argument; for the empty key, use -k ''"));
    }

    Ok(keys)
}

/// Like [`keys`], but also doubts an argument that looks like a pattern, because deleting a missing key is not an error.
pub(crate) fn keys_to_delete(arguments: &Keys, files: &mut Files) -> Result<Vec<Key<'static>>, Failure> {
    if let Some(word) = arguments.words.0.iter().find(|word| word.form == ArgKind::Keys && word.text.contains(&b'*')) {
        files.doubts.push(format!(
            "the * in `{}` is a part of a key, but looks like a pattern; for that key, use -k KEY; for all keys with a prefix, \
             use --prefix without the *, or --all",
            name(&word.text)
        ));
    }
    keys(arguments, files)
}

/// Reads the keys of `--keys-from`, and adds a doubt if they are probably a listing in another form.
fn of_file(path: &[u8], null: bool, files: &mut Files) -> Result<Vec<Key<'static>>, Failure> {
    let format = files.notation.key_format;
    if let Some(format @ (KeyFormat::Escaped | KeyFormat::Base64)) = format {
        return encoded(path, format, null, files);
    }

    let (keys, is_doubtful) = if null {
        let bytes = files.read_keys(path)?;
        (ended_by_nul(&bytes)?, bytes.ends_with(b"\n") && !bytes.contains(&0))
    } else {
        let text = files
            .text(path)
            .map_err(|failure| Failure { hint: failure.hint.or(Some(EXACT_KEYS.to_owned())), ..failure })?;
        (of_lines(path, text.as_bytes())?, lines(text.as_bytes()).any(is_escaped))
    };
    if is_doubtful && format.is_none() {
        files.doubts.push(format!(
            "{} looks like the plain output of `list`; for these exact keys, add --key-format literal; {EXACT_KEYS}",
            name(path)
        ));
    }
    Ok(keys)
}

/// Returns whether `line` is how `list` prints another key.
fn is_escaped(line: &[u8]) -> bool {
    line.contains(&b'\\') && unescape(line, EscapeStyle::Tsv).is_ok_and(|key| escape_key(&key).as_bytes() == line)
}

/// Returns the key of a single-key command.
pub(crate) fn one_key(words: &[Word]) -> Result<Key<'static>, Failure> {
    let mut keys = of_words(words)?;
    match (keys.pop(), keys.len()) {
        (Some(key), 0) => Ok(key),
        (_, others) => {
            Err(Failure::usage(format!("expected one key, found {}", if others == 0 { 0 } else { others + 1 }))
                .hint("write \\, for a comma inside a key, and -k '' for the empty key"))
        }
    }
}

/// Returns the source and the destination of `copy` and `rename`.
pub(crate) fn two_keys(words: &[Word]) -> Result<[Key<'static>; 2], Failure> {
    match <[Key<'static>; 2]>::try_from(of_words(words)?) {
        Ok([from, to]) if from == to => {
            Err(Failure::usage("the source and the destination are the same key").hint("name two different keys"))
        }
        Ok(keys) => Ok(keys),
        Err(keys) => Err(Failure::usage(format!("expected two keys, found {}", keys.len()))
            .hint("name the source first, then the destination")),
    }
}

/// Returns the source and the destination of `copy --prefix` or `copy --all`.
pub(crate) fn two_prefixes(words: &[Word], is_all: bool) -> Result<[Key<'static>; 2], Failure> {
    if !is_all && words.first().is_some_and(|word| word.text.is_empty()) {
        return Err(empty_prefix().hint("to copy every key, use `kvcli copy --all NEW_PREFIX`"));
    }
    if words.iter().any(|word| word.text.is_empty() && word.form == ArgKind::TwoKeys) {
        return Err(empty_prefix().hint("to remove the prefix from the copies, write -k '' as the destination"));
    }

    let mut prefixes = of_words(words)?;
    if is_all {
        prefixes.insert(0, Key::empty());
    }

    match <[Key<'static>; 2]>::try_from(prefixes) {
        Ok([from, to]) if from != to => Ok([from, to]),
        _ => Err(Failure::usage("expected two different prefixes")
            .hint("use `kvcli copy --prefix PREFIX NEW_PREFIX`, or `kvcli copy --all NEW_PREFIX`")),
    }
}

/// Parses a prefix argument. A missing argument yields the empty prefix, which matches every key.
pub(crate) fn prefix(argument: Option<&OsStr>) -> Result<Vec<u8>, Failure> {
    Ok(argument.map_or(Ok(Vec::new()), |argument| syntax::key(argument.as_bytes()))?)
}

/// Parses the value of `--delimiter`.
pub(crate) fn delimiter(argument: Option<&OsStr>) -> Result<Option<Vec<u8>>, Failure> {
    let Some(text) = argument else { return Ok(None) };
    if text.is_empty() {
        return Err(Failure::usage("the delimiter must not be empty").hint("use a delimiter such as --delimiter /"));
    }
    Ok(Some(syntax::key(text.as_bytes())?))
}

/// The keys that `list` prints.
pub(crate) struct ListRange {
    pub(crate) options: ListOptions,
    pub(crate) after: Option<Key<'static>>,
    /// The maximum number of keys and groups on all pages together.
    pub(crate) limit: Option<u64>,
    pub(crate) has_key_format: bool,
}

/// Parses the arguments of `list`.
pub(crate) fn list(arguments: &List, key_format: Option<KeyFormat>) -> Result<ListRange, Failure> {
    let after = arguments.after.as_deref().map(listed_key).transpose()?;
    let options = ListOptions {
        prefix: prefix(arguments.prefix.as_deref())?,
        // Continuing an unsorted listing after its last key would skip some keys and repeat others.
        sorted: arguments.sort || after.is_some() || arguments.limit.is_some(),
        delimiter: delimiter(arguments.delimiter.as_deref())?,
        ..ListOptions::default()
    };
    Ok(ListRange { options, after, limit: arguments.limit, has_key_format: key_format.is_some() })
}

/// Parses the value of `--after`, in which a comma needs no escape.
fn listed_key(argument: &OsStr) -> Result<Key<'static>, Failure> {
    let bytes = unescape(argument.as_bytes(), EscapeStyle::Argument);
    key(bytes.map_err(|error| Failure::usage(format!("--after: {error}")))?)
}

fn of_words(words: &[Word]) -> Result<Vec<Key<'static>>, Failure> {
    let mut keys = Vec::new();
    for word in words {
        match word.form {
            ArgKind::Keys | ArgKind::OneKey => {
                for bytes in syntax::keys(&word.text)? {
                    keys.push(key(bytes)?);
                }
            }
            ArgKind::TwoKeys => keys.push(key(syntax::key(&word.text)?)?),
            ArgKind::KeyB64 => keys.push(key(base64(&word.text)?)?),
            _ => keys.push(key(word.text.clone())?),
        }
    }
    Ok(keys)
}

/// Reads a file of keys that are written in `format`. An empty line is the empty key, as in the output of `list`.
fn encoded(path: &[u8], format: KeyFormat, null: bool, files: &mut Files) -> Result<Vec<Key<'static>>, Failure> {
    let text = if null { files.read_keys(path)? } else { files.text(path)?.into_bytes() };
    let terminator = if null { b'\0' } else { b'\n' };

    let mut keys = Vec::new();
    for (index, entry) in text.split_inclusive(|byte| *byte == terminator).enumerate() {
        let entry = entry.strip_suffix(&[terminator]).unwrap_or(entry);
        let entry = entry.strip_suffix(b"\r").unwrap_or(entry);
        let decoded = key_format::decode(format, entry).and_then(key);
        keys.push(decoded.map_err(|failure| failure.at(&format!("{}:{}", name(path), index + 1)))?);
    }
    Ok(keys)
}

/// Splits NUL-terminated keys without unescaping them. The last terminator is optional.
fn ended_by_nul(bytes: &[u8]) -> Result<Vec<Key<'static>>, Failure> {
    let keys = bytes.split_inclusive(|byte| *byte == b'\0');
    keys.map(|bytes| key(bytes.strip_suffix(b"\0").unwrap_or(bytes).to_vec())).collect()
}

/// Reads one key per line, without unescaping.
fn of_lines(path: &[u8], text: &[u8]) -> Result<Vec<Key<'static>>, Failure> {
    let of_line = |(index, line): (usize, &[u8])| {
        // Reject an empty line, because it is more likely to be accidental than to mean the empty key.
        if line.is_empty() {
            let error = anyhow::anyhow!("{}:{}: expected a key, found an empty line", name(path), index + 1);
            return Err(Failure::new(Exit::BadFile, error).hint(
                "for the empty key, use -k '' or an empty entry with \
                 -0",
            ));
        }
        key(line.to_vec())
    };
    lines(text).enumerate().map(of_line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn word(form: ArgKind, text: &str) -> Word {
        Word { form, text: text.as_bytes().to_vec() }
    }

    fn texts(keys: Vec<Key<'static>>) -> Vec<String> {
        keys.iter().map(|key| key.as_text().unwrap().to_owned()).collect()
    }

    #[test]
    fn keys_keep_their_order_and_literal_forms_are_not_unescaped() {
        let words = [
            word(ArgKind::Keys, r"a,b\,c"),
            word(ArgKind::Key, r"x,y\,z"),
            word(ArgKind::KeyB64, "YWI="),
            word(ArgKind::Key, ""),
            word(ArgKind::Keys, "a"),
        ];
        assert_eq!(texts(of_words(&words).unwrap()), ["a", "b,c", r"x,y\,z", "ab", "", "a"]);
    }

    #[test]
    fn a_file_of_keys_has_no_escapes() {
        for (text, expected) in
            [("a\nb", &["a", "b"][..]), ("a\r\nb\r\n\r\n", &["a", "b"]), ("a\\nb,c\n \n", &["a\\nb,c", " "]), ("", &[])]
        {
            assert_eq!(texts(of_lines(b"f", text.as_bytes()).unwrap()), expected, "{text:?}");
        }

        for (bytes, expected) in [
            ("a\nb\0c\0", &["a\nb", "c"][..]),
            ("\0a\r\n\0\0", &["", "a\r\n", ""]),
            ("\u{feff}a\0", &["\u{feff}a"]),
            ("", &[]),
        ] {
            assert_eq!(texts(ended_by_nul(bytes.as_bytes()).unwrap()), expected, "{bytes:?}");
        }

        let failure = of_lines(b"f", b"a\n\nb\n").unwrap_err();
        assert_eq!(failure.exit, Exit::BadFile);
        assert_eq!(failure.error.unwrap().to_string(), "f:2: expected a key, found an empty line");
    }

    #[test]
    fn single_key_commands_require_exactly_one_key() {
        assert_eq!(one_key(&[word(ArgKind::Keys, "a")]).unwrap().as_bytes(), b"a");
        let message = |words: &[Word]| one_key(words).unwrap_err().error.unwrap().to_string();
        assert_eq!(message(&[]), "expected one key, found 0");
        assert_eq!(message(&[word(ArgKind::Keys, "a,b")]), "expected one key, found 2");
    }

    #[test]
    fn oversized_key_is_a_limit_error() {
        let failure = of_words(&[word(ArgKind::Key, &"k".repeat(65_537))]).unwrap_err();
        assert_eq!(failure.exit, Exit::Limit);
        assert!(of_words(&[word(ArgKind::Key, &"k".repeat(65_536))]).is_ok());
    }

    #[test]
    fn prefix_accepts_escapes_but_not_commas() {
        let prefix = |text: &str| prefix(Some(OsStr::new(text)));
        assert_eq!(prefix(r"user\,").unwrap(), b"user,");
        assert_eq!(prefix("a,b").unwrap_err().exit, Exit::Usage);
    }
}
