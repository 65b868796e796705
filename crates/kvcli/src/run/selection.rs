//! The shared code of the commands that select keys by name or by prefix: dry runs, and the messages for a selection that
//! matches nothing. [`crate::input`] parses the names, key files and prefixes.
//!
//! Names and prefixes can contain any byte, so one that looks like a glob pattern is used as it is. It gets
//! advice if it matches nothing.

use std::collections::HashSet;
use std::io::{self, Write as _};

use kvd_client::blocking::Client;
use kvd_client::{Key, ListOptions, ListValues};
use serde_json::{Map, Value};

use super::count_of_keys;
use crate::escape::{EscapeStyle, escape, escape_as, escape_key};
use crate::exit::{Exit, Failure};
use crate::input::shell_quote;
use crate::render::{self, Output, json_field};
use crate::syntax::{self, Backslashes};

/// The kind of glob pattern that a name or a prefix resembles.
enum Pattern<'p> {
    /// This prefix, followed by `*`.
    Prefix(&'p [u8]),
    /// A pattern that no prefix can replace.
    Other,
}

impl Pattern<'_> {
    fn of(text: &[u8]) -> Option<Pattern<'_>> {
        let wildcard = text.iter().position(|byte| b"*?[".contains(byte))?;
        let (prefix, rest) = text.split_at(wildcard);
        Some(if rest == b"*" { Pattern::Prefix(prefix) } else { Pattern::Other })
    }
}

/// Returns the message for a prefix that matches no key, with advice if the prefix looks like a pattern.
pub(super) fn no_match(prefix: &[u8]) -> String {
    if prefix.is_empty() {
        return "there are no keys".to_owned();
    }

    let advice = pattern_advice(prefix).map(|advice| format!(": {advice}")).unwrap_or_default();
    format!("no key begins with `{}`{advice}", escape(prefix))
}

/// Returns advice if a prefix looks like a pattern.
pub(super) fn pattern_advice(prefix: &[u8]) -> Option<&'static str> {
    Some(match Pattern::of(prefix)? {
        Pattern::Prefix(_) => "a prefix is not a pattern, so omit the *",
        Pattern::Other => "a prefix is not a pattern, so *, ? and [ match only themselves",
    })
}

/// Returns the exit code for a prefix without keys, which is an error only if it looks like a pattern. The other wildcards are
/// common in keys that contain URLs.
pub(super) fn report_pattern(output: &mut Output, prefix: &[u8]) -> Result<Exit, Failure> {
    if prefix.contains(&b'*') { report_matches(output, prefix, 0) } else { Ok(Exit::Ok) }
}

/// Returns the exit code for a prefix that has matched `count` keys, and explains an empty result.
pub(super) fn report_matches(output: &mut Output, prefix: &[u8], count: usize) -> Result<Exit, Failure> {
    if count > 0 {
        return Ok(Exit::Ok);
    }
    output.note(no_match(prefix))?;
    Ok(Exit::Missing)
}

/// Returns the command that lists the matching keys, if `text` looks like a pattern.
pub(super) fn listing_command(text: &[u8]) -> Option<String> {
    Some(match Pattern::of(text)? {
        Pattern::Prefix([]) => "kvcli list".to_owned(),
        Pattern::Prefix(prefix) => format!("kvcli list {}", prefix_argument(prefix)),
        Pattern::Other => format!("kvcli redis keys {}", shell_quote(text)),
    })
}

/// Returns a key or a prefix as it must be typed in a shell, followed by `--escapes` if it needs that option.
pub(super) fn prefix_argument(prefix: &[u8]) -> String {
    let argument = match escape_as(prefix, EscapeStyle::Argument) {
        text if text.starts_with('-') => format!(r"\x2d{}", &text[1..]),
        text => text,
    };
    let needs_option = syntax::unexpected_backslash(argument.as_bytes(), Backslashes::BeforeSeparators).is_some();
    shell_quote(argument.as_bytes()) + if needs_option { " --escapes" } else { "" }
}

/// Reports missing keys on standard error and returns the exit code. JSON output already marks missing keys, so it gets
/// only the hint.
pub(super) fn report_missing(output: &mut Output, keys: &[&Key<'_>]) -> Result<Exit, Failure> {
    if !output.view.is_json() {
        for key in keys {
            let name = if key.is_empty() { "the empty key".to_owned() } else { escape(key.as_bytes()) };
            output.note(format_args!("missing: {name}"))?;
        }
    }

    explain_missing(output, keys.iter().copied())?;
    Ok(if keys.is_empty() { Exit::Ok } else { Exit::Missing })
}

/// Prints the first hint that applies to one of these missing keys.
pub(super) fn explain_missing<'k>(output: &mut Output, keys: impl IntoIterator<Item = &'k Key<'k>>) -> io::Result<()> {
    let hint = keys.into_iter().find_map(missing_hint);
    hint.map_or(Ok(()), |hint| output.note(format_args!("hint: {hint}")))
}

/// Returns a hint if the name of a missing key suggests that the user meant other keys.
fn missing_hint(key: &Key<'_>) -> Option<String> {
    let name = key.as_bytes();
    // The other wildcards are common in keys that contain URLs.
    if !name.contains(&b'*') {
        return None;
    }

    let hint = format!("a key is not a pattern; `{}` lists the matching keys", listing_command(name)?);
    Some(match Pattern::of(name)? {
        Pattern::Prefix(prefix) if !prefix.is_empty() => {
            format!("{hint}, and get, delete, copy, expire and persist take --prefix {}", prefix_argument(prefix))
        }
        _ => hint,
    })
}

/// Lists the keys with a prefix, page by page.
pub(super) fn pages(
    client: &Client,
    prefix: &[u8],
    sorted: bool,
) -> impl Iterator<Item = Result<Vec<Key<'static>>, Failure>> {
    let options = ListOptions { values: ListValues::None, sorted, ..ListOptions::of_prefix(prefix) };
    client.pages(options).map(|page| Ok(page?.items.into_iter().map(|item| item.key).collect()))
}

/// Prints the keys with a prefix, each with its new name if there is a `new_prefix`.
pub(super) fn dry_run_prefix(
    client: &Client,
    output: &mut Output,
    prefix: &[u8],
    new_prefix: Option<&[u8]>,
) -> Result<Exit, Failure> {
    let mut count = 0;
    for keys in pages(client, prefix, true) {
        for key in keys? {
            let rest = key.as_bytes().strip_prefix(prefix).unwrap_or_default();
            let new_key = new_prefix.map(|new_prefix| [new_prefix, rest].concat());
            print_key(output, key.as_bytes(), new_key.as_deref())?;
            count += 1;
        }
    }

    if count > 0 {
        let skipping =
            if new_prefix.is_some() { ". Without --force, a copy skips the new names that exist" } else { "" };
        output.note(format_args!("{}{skipping}", dry_run_summary(count)))?;
    }
    report_matches(output, prefix, count)
}

/// Prints the named keys that exist, and reports the others as missing.
pub(super) fn dry_run_keys(client: &Client, output: &mut Output, keys: &[Key<'_>]) -> Result<Exit, Failure> {
    let mut distinct = HashSet::new();
    let mut missing = Vec::new();
    for key in keys.iter().filter(|key| distinct.insert(key.as_bytes())) {
        match client.head(key)? {
            Some(_) => print_key(output, key.as_bytes(), None)?,
            None => missing.push(key),
        }
    }

    output.note(dry_run_summary(distinct.len() - missing.len()))?;
    report_missing(output, &missing)
}

fn dry_run_summary(count: usize) -> String {
    format!("selected {}, and changed nothing", count_of_keys(count))
}

/// Prints one line of a dry run.
pub(super) fn print_key(output: &mut Output, key: &[u8], new_key: Option<&[u8]>) -> io::Result<()> {
    if output.view.is_json() {
        let fields = [("key", key)].into_iter().chain(new_key.map(|key| ("to", key)));
        return render::serialized(&mut output.out, &fields.map(json_field).collect::<Map<String, Value>>());
    }
    match new_key {
        Some(new_key) => writeln!(output.out, "{}\t{}", escape_key(key), escape_key(new_key)),
        None => writeln!(output.out, "{}", escape_key(key)),
    }
}
