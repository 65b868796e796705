//! Collects and validates the key-value pairs of `set`, from its arguments and from `--from`.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use kvd_client::{Condition, ContentType, InfoLimits, Key, Revision, Set};
use kvd_types::{Limits, Ttl};

use super::file::{self, Kind};
use super::item::{FileOptions, Item, Items, bad};
use super::omitted::Partial;
use super::reader::Input;
use super::tally::{Destination, Tally, has_expired};
use super::{Files, base64, commas, detect, key, name, rdb, shell_quote};
use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::flags;
use crate::syntax;
use crate::words::{ArgKind, Word};

/// Asks the server for its limits.
type AskLimits<'a> = &'a dyn Fn() -> Result<InfoLimits, Failure>;

/// Returns all pairs of a `set`, with its flags applied to each pair.
pub(crate) fn pairs(
    arguments: &flags::Set,
    files: &mut Files,
    ask_limits: AskLimits<'_>,
) -> Result<Vec<Set<'static>>, Failure> {
    let Some(path) = &arguments.from else { return pairs_of(&arguments.pairs, files) };
    let mut items = of_words(&arguments.pairs.words.0, files)?;
    let form = FileOptions { format: arguments.format, no_header: arguments.no_header };
    let argument_count = items.len();

    let path = path.as_os_str().as_bytes();
    let input = Input::new(&name(path), files.open(path)?)?;
    if detect::export_fields(&input.head, form).is_some() || form.format.is_none() && rdb::is_rdb(&input.head) {
        return Err(bad(&input.file, "this is a kvd export or a Redis snapshot")
            .hint(format!("use `kvcli import {}` instead", shell_quote(path))));
    }
    files.tally = Tally::new(&input.file);
    let (kind, file_items) = file::items(input, form, &Partial::default(), files)?;
    items.extend(one_batch(file_items, path, ask_limits)?);

    if kind == Kind::Dump {
        for item in items[argument_count..].iter_mut().filter(|item| item.set.ttl == Ttl::None) {
            item.set.ttl = arguments.pairs.ttl.unwrap_or(Ttl::None);
        }
        if arguments.pairs.ttl.is_none() {
            files.tally.ignore_default_ttl();
        }
    }

    let sets = complete(&arguments.pairs, items)?;
    for set in &sets[argument_count..] {
        files.tally.add(&set.key, set.ttl);
    }
    files.warnings.extend(files.tally.warnings(Destination::Set));
    Ok(sets)
}

/// Collects the items of a file, and stops as soon as they exceed a batch. The server is asked only beyond the default limits.
fn one_batch(items: Items, path: &[u8], ask_limits: AskLimits<'_>) -> Result<Vec<Item>, Failure> {
    let import = format!("use `kvcli import {}`", shell_quote(path));
    let mut limits = None;
    let mut batch = Vec::new();
    let mut bytes = 0;

    for item in items {
        let item = item?;
        if has_expired(item.set.ttl) {
            let reason = format!(
                "the key `{}` has already expired, so setting it would delete it",
                escape(item.set.key.as_bytes())
            );
            return Err(bad(&item.location.unwrap_or_default(), reason)
                .hint(format!("correct its expiry, or {import} to skip it")));
        }
        bytes += item.set.key.as_bytes().len() + item.set.value.len();
        batch.push(item);
        if batch.len() <= Limits::DEFAULT.batch_items_max && bytes <= Limits::DEFAULT.batch_bytes_max {
            continue;
        }

        let InfoLimits { batch_items_max, batch_bytes_max, .. } = match &limits {
            Some(limits) => limits,
            None => &*limits.insert(ask_limits()?),
        };
        for (limit, found, max) in [("items", batch.len(), batch_items_max), ("bytes", bytes, batch_bytes_max)] {
            if found as u64 > *max {
                let error = anyhow::anyhow!(
                    "{}: too many {limit} for one batch: limits.batch_{limit}_max is {max}",
                    name(path)
                );
                return Err(Failure::new(Exit::Limit, error).hint(format!("{import}, which writes in batches")));
            }
        }
    }
    Ok(batch)
}

/// Returns the pairs given as arguments, with the flags applied.
pub(super) fn pairs_of(arguments: &flags::Pairs, files: &mut Files) -> Result<Vec<Set<'static>>, Failure> {
    let items = of_words(&arguments.words.0, files)?;
    if items.is_empty() {
        return Err(Failure::usage("no key-value pair given").hint("use KEY=VALUE, or -k KEY --value VALUE"));
    }
    complete(arguments, items)
}

/// Checks the uniqueness of the keys, and applies the flags as defaults for each pair.
fn complete(arguments: &flags::Pairs, items: Vec<Item>) -> Result<Vec<Set<'static>>, Failure> {
    check_unique(&items)?;

    let content_type = arguments.content_type.as_ref().map(|text| ContentType::new(text.as_bytes()));
    let content_type = content_type.transpose().map_err(|error| Failure::usage(format!("--content-type: {error}")))?;
    let ttl = arguments.ttl.unwrap_or_default();
    let condition = condition(&arguments.condition);
    let complete = |set: Set<'static>| Set {
        content_type: set.content_type.or_else(|| content_type.clone()),
        ttl: if set.ttl == Ttl::Default { ttl } else { set.ttl },
        condition: if set.condition == Condition::Always { condition.clone() } else { set.condition },
        ..set
    };
    Ok(items.into_iter().map(|item| complete(item.set)).collect())
}

fn condition(flags: &flags::Condition) -> Condition {
    match flags {
        flags::Condition { if_absent: true, .. } => Condition::Absent,
        flags::Condition { if_exists: true, .. } => Condition::Exists,
        flags::Condition { if_revision: Some(revision), .. } => Condition::Revision(Revision(*revision)),
        flags::Condition { if_value: Some(value), .. } => Condition::Value(value.as_bytes().to_vec().into()),
        _ => Condition::Always,
    }
}

fn of_words(words: &[Word], files: &mut Files) -> Result<Vec<Item>, Failure> {
    if let [Word { form: ArgKind::Pairs, text: named }, Word { form: ArgKind::Pairs, text: dash }] = words
        && dash == b"-"
    {
        if !syntax::is_key_alone(named) {
            return Err(Failure::usage("expected exactly one key before -")
                .hint("use `KEY -` to read one value from standard input, or `-F KEY=-` if you also set other pairs"));
        }
        return Ok(vec![item(syntax::key(named)?, files.read(b"-")?)?]);
    }

    if let Some(failure) = value_from_file(words, files) {
        return Err(failure);
    }

    if let [Word { form: ArgKind::Pairs, text: first }, Word { form: ArgKind::Pairs, text: second }] = words
        && syntax::is_key_alone(first)
        && syntax::is_key_alone(second)
    {
        // The user typed `set KEY VALUE`, as in redis-cli.
        let pair = [&**first, second].join(&b'=');
        // Suggest -f if the pair syntax would alter the key or the value.
        let is_plain = syntax::pairs(&pair).is_ok_and(|pairs| pairs == [(first.clone(), second.clone())]);
        let flag = if is_plain { "" } else { "-f " };
        return Err(Failure::usage(format!("expected KEY=VALUE, found `{}`", name(first)))
            .hint(format!("join the key and the value with =: kvcli set {flag}{}", shell_quote(&pair))));
    }

    let mut items = Vec::new();
    let mut pending_key: Option<Vec<u8>> = None;
    let is_value = |word: &Word| matches!(word.form, ArgKind::Value | ArgKind::ValueB64 | ArgKind::ValueFile);
    for (index, word) in words.iter().enumerate() {
        if let Some(key) = &pending_key
            && matches!(word.form, ArgKind::Key | ArgKind::KeyB64 | ArgKind::Pairs)
        {
            return Err(no_value(key));
        }
        match word.form {
            ArgKind::Key => pending_key = Some(word.text.clone()),
            ArgKind::KeyB64 => pending_key = Some(base64(&word.text)?),
            ArgKind::Value => items.push(item(key_before(&mut pending_key)?, word.text.clone())?),
            ArgKind::ValueB64 => items.push(item(key_before(&mut pending_key)?, base64(&word.text)?)?),
            ArgKind::ValueFile => items.push(item(key_before(&mut pending_key)?, files.read(&word.text)?)?),
            ArgKind::Pair => {
                let (key, value) = split(&word.text, "-f KEY=VALUE")?;
                items.push(item(key.to_vec(), value.to_vec())?);
            }
            ArgKind::PairFile => {
                let (key, path) = split(&word.text, "-F KEY=PATH")?;
                items.push(item(key.to_vec(), files.read(path)?)?);
            }
            _ if syntax::is_key_alone(&word.text) && words.get(index + 1).is_some_and(is_value) => {
                pending_key = Some(syntax::key(&word.text)?);
            }
            _ => items.extend(of_list(&word.text, files)?),
        }
    }
    pending_key.map_or(Ok(items), |key| Err(no_value(&key)))
}

/// Parses a list such as `a=1,b=2`, and adds a doubt for each value that is probably not what the user means.
fn of_list(argument: &[u8], files: &mut Files) -> Result<Vec<Item>, Failure> {
    let pairs = syntax::pairs(argument)?;
    files.doubts.extend(commas::doubt_about_pairs(argument)?);

    let mut items = Vec::new();
    for (key, value) in pairs {
        if let Some(path) = value.strip_prefix(b"@").filter(|path| is_file(path)) {
            files.doubts.push(format!(
                "the value `{}` is text, but looks like the name of a file; for the text, use -f KEY=VALUE; for the file's \
                 contents, use -k KEY --value-file {}",
                name(&value),
                shell_quote(path)
            ));
        }
        items.push(item(key, value)?);
    }
    Ok(items)
}

/// Recognises `set KEY < FILE`, `set KEY @FILE` and `set KEY FILE`, and returns an error that suggests the working form.
fn value_from_file(words: &[Word], files: &Files) -> Option<Failure> {
    let [Word { form: ArgKind::Pairs, text: key }, rest @ ..] = words else { return None };
    if !syntax::is_key_alone(key) {
        return None;
    }

    let hint = match rest {
        [] if files.has_redirected_stdin() => {
            format!("to read the value from standard input, write: kvcli set {} -", shell_quote(key))
        }
        [Word { form: ArgKind::Pairs, text }] => {
            let path = text.strip_prefix(b"@").filter(|path| !path.is_empty()).or(is_file(text).then_some(&text[..]))?;
            format!(
                "to store the contents of a file, write: kvcli set {} --value-file {}",
                shell_quote(key),
                shell_quote(path)
            )
        }
        _ => return None,
    };
    Some(Failure::usage(format!("expected KEY=VALUE, found `{}`", name(key))).hint(hint))
}

fn is_file(path: &[u8]) -> bool {
    kvd_files::expand(Path::new(OsStr::from_bytes(path))).is_ok_and(|path| path.is_file())
}

fn item(bytes: Vec<u8>, value: Vec<u8>) -> Result<Item, Failure> {
    Ok(Item { set: Set::new(key(bytes)?, value), location: None })
}

fn split<'w>(text: &'w [u8], usage: &str) -> Result<(&'w [u8], &'w [u8]), Failure> {
    let equals = text.iter().position(|byte| *byte == b'=');
    let equals = equals.ok_or_else(|| Failure::usage(format!("`{}` has no =: expected {usage}", name(text))))?;
    Ok((&text[..equals], &text[equals + 1..]))
}

fn key_before(pending_key: &mut Option<Vec<u8>>) -> Result<Vec<u8>, Failure> {
    pending_key
        .take()
        .ok_or_else(|| Failure::usage("found a value without a preceding key").hint("use -k KEY --value VALUE"))
}

fn no_value(key: &[u8]) -> Failure {
    Failure::usage(format!("the key `{}` has no value", escape(key)))
        .hint("use -k KEY --value VALUE, or -k KEY --value-file PATH")
}

fn check_unique(items: &[Item]) -> Result<(), Failure> {
    let mut seen: HashMap<&Key<'static>, ()> = HashMap::with_capacity(items.len());
    for item in items {
        if seen.insert(&item.set.key, ()).is_some() {
            let message = format!("duplicate key `{}`", escape(item.set.key.as_bytes()));
            return Err(match &item.location {
                Some(location) => Failure::new(Exit::BadFile, anyhow::anyhow!("{location}: {message}")),
                None => Failure::usage(message).hint("specify each key only once; nothing was set"),
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(words: &[(ArgKind, &str)]) -> Vec<Word> {
        words.iter().map(|(form, text)| Word { form: *form, text: text.as_bytes().to_vec() }).collect()
    }

    fn read(arguments: &[(ArgKind, &str)]) -> Result<Vec<(String, String)>, String> {
        let items = of_words(&words(arguments), &mut Files::default());
        let items = items.and_then(|items| check_unique(&items).map(|()| items));
        let items = items.map_err(|failure| failure.error.unwrap().to_string())?;
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        Ok(items.iter().map(|item| (text(item.set.key.as_bytes()), text(&item.set.value))).collect())
    }

    fn pairs(expected: &[(&str, &str)]) -> Result<Vec<(String, String)>, String> {
        Ok(expected.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect())
    }

    #[test]
    fn parses_every_argument_form() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "from a file\n").unwrap();
        let path = file.path().to_str().unwrap();

        for (arguments, expected) in [
            (vec![(ArgKind::Pairs, "a=1,b=2"), (ArgKind::Pairs, "c=")], pairs(&[("a", "1"), ("b", "2"), ("c", "")])),
            (vec![(ArgKind::Key, "a,b=c"), (ArgKind::Value, "-5,\\n")], pairs(&[("a,b=c", "-5,\\n")])),
            (vec![(ArgKind::Key, ""), (ArgKind::Value, "")], pairs(&[("", "")])),
            (vec![(ArgKind::KeyB64, "YQ"), (ArgKind::ValueB64, "Yg==")], pairs(&[("a", "b")])),
            (vec![(ArgKind::Key, "a"), (ArgKind::ValueFile, path)], pairs(&[("a", "from a file\n")])),
            (vec![(ArgKind::Pair, "a=b=c, d\\")], pairs(&[("a", "b=c, d\\")])),
            (vec![(ArgKind::Pair, "=v")], pairs(&[("", "v")])),
            (vec![(ArgKind::PairFile, &format!("a={path}"))], pairs(&[("a", "from a file\n")])),
            (
                vec![
                    (ArgKind::Key, "a"),
                    (ArgKind::Value, "1"),
                    (ArgKind::Pairs, "b=2"),
                    (ArgKind::Key, "c"),
                    (ArgKind::Value, "3"),
                ],
                pairs(&[("a", "1"), ("b", "2"), ("c", "3")]),
            ),
        ] {
            assert_eq!(read(&arguments), expected, "{arguments:?}");
        }
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        for (arguments, message) in [
            (&[(ArgKind::Pairs, "a=1,a=2")][..], "duplicate key `a`"),
            (&[(ArgKind::Pairs, "a=1"), (ArgKind::Pair, "a=2")], "duplicate key `a`"),
            (&[(ArgKind::Key, "a")], "the key `a` has no value"),
            (&[(ArgKind::Key, "a"), (ArgKind::Key, "b"), (ArgKind::Value, "1")], "the key `a` has no value"),
            (&[(ArgKind::Value, "1")], "found a value without a preceding key"),
            (
                &[(ArgKind::Key, "a"), (ArgKind::Value, "1"), (ArgKind::Value, "2")],
                "found a value without a preceding key",
            ),
            (&[(ArgKind::Pair, "a")], "`a` has no =: expected -f KEY=VALUE"),
            (&[(ArgKind::PairFile, "a")], "`a` has no =: expected -F KEY=PATH"),
            (&[(ArgKind::Pairs, "a=1"), (ArgKind::Pairs, "-")], "expected exactly one key before -"),
            (&[(ArgKind::Pairs, "a,b"), (ArgKind::Pairs, "-")], "expected exactly one key before -"),
            (&[(ArgKind::Pairs, "a"), (ArgKind::Pairs, "b"), (ArgKind::Pairs, "-")], "expected KEY=VALUE, found `a`"),
            (&[(ArgKind::PairFile, "a=/no/such/file")], "cannot read /no/such/file"),
        ] {
            assert_eq!(read(arguments), Err(message.to_owned()), "{arguments:?}");
        }
    }

    #[test]
    fn flags_are_defaults_for_each_pair() {
        let flags = flags::Pairs {
            words: crate::words::PairWords(Vec::new()),
            ttl: Some(Ttl::Ms(5)),
            condition: flags::Condition { if_absent: true, if_exists: false, if_revision: None, if_value: None },
            content_type: Some("text/plain".into()),
        };
        let item = |key, condition, ttl, content_type| Item {
            set: Set { condition, ttl, content_type, ..Set::new(Key::new(key).unwrap(), "v") },
            location: None,
        };
        let text = ContentType::new(b"text/plain").unwrap();
        let html = ContentType::new(b"text/html").unwrap();
        let plain = item(&b"a"[..], Condition::Always, Ttl::Default, None);
        let explicit = item(&b"b"[..], Condition::Exists, Ttl::Keep, Some(html.clone()));

        let sets = complete(&flags, vec![plain, explicit]).unwrap();
        let attributes: Vec<_> = sets.into_iter().map(|set| (set.condition, set.ttl, set.content_type)).collect();
        assert_eq!(
            attributes,
            [(Condition::Absent, Ttl::Ms(5), Some(text)), (Condition::Exists, Ttl::Keep, Some(html))]
        );
    }
}
