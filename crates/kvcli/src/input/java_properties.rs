//! Reads `.properties` files by the rules of Java's `Properties.load`.
//!
//! The `java-properties` crate is not used, because it rejects escaped surrogate pairs, which Java writes for every emoji.

use std::collections::HashMap;

use kvd_client::Set;

use super::item::{FileOptions, Item, bad};
use super::{Files, key};
use crate::dotenv;
use crate::escape::escape;
use crate::exit::Failure;

const BLANKS: [char; 3] = [' ', '\t', '\x0c'];
const SEPARATORS: [char; 2] = ['=', ':'];

/// Returns the pairs of a file. If a key is repeated, only its last value is kept.
pub(super) fn items(file: &str, bytes: &[u8], options: FileOptions, files: &mut Files) -> Result<Vec<Item>, Failure> {
    // Java's resource bundles have the same fallback.
    let text = String::from_utf8(bytes.to_vec()).unwrap_or_else(|_| {
        files.notes.push(format!("{file}: the file is not UTF-8, so it is read as ISO-8859-1"));
        bytes.iter().copied().map(char::from).collect()
    });

    let mut items = Vec::new();
    let mut positions = HashMap::new();
    let mut merges_env_keys = false;
    for (number, line) in logical_lines(&text) {
        let location = format!("{file}:{number}");
        let (name, value) = split(&line);
        let has_other_env_key = dotenv::split_name(&line).is_some_and(|(env_name, _)| env_name != name);
        let name = unescape(name).map_err(|reason| bad(&location, reason))?;
        let value = unescape(value).map_err(|reason| bad(&location, reason))?;

        let set = Set::new(key(name.clone()).map_err(|failure| failure.at(&location))?, value);
        let position = *positions.entry(name).or_insert(items.len());
        if position == items.len() {
            items.push(Item { set, location: Some(location) });
        } else {
            files.tally.add_merged(1);
            merges_env_keys |= has_other_env_key;
            files.notes.push(format!("{location}: this replaces an earlier value of `{}`", escape(set.key.as_bytes())));
            items[position] = Item { set, location: Some(location) };
        }
    }

    if merges_env_keys && options.format.is_none() {
        files.doubts.push(format!(
            "{file} is read as in Java, where a colon or a space ends a key, so some lines replace others; \
             add --format env or --format properties"
        ));
    }
    Ok(items)
}

/// Returns whether a line has the form `export NAME=VALUE`, which Java would read as the key `export`.
pub(super) fn has_export_line(text: &str) -> bool {
    logical_lines(text).iter().any(|(_, line)| {
        let (name, value) = split(line);
        let has_env_name = dotenv::split_name(line).is_some_and(|(env_name, _)| value.starts_with(env_name));
        name == "export" && has_env_name && !line[name.len()..].trim_start_matches(BLANKS).starts_with(SEPARATORS)
    })
}

/// Joins continued lines, and drops comments and blank lines. Each result has the number of its first line.
fn logical_lines(text: &str) -> Vec<(usize, String)> {
    let text = text.replace("\r\n", "\n");
    let mut lines = (1..).zip(text.split(['\n', '\r']).map(|line| line.trim_start_matches(BLANKS)));

    let mut logical = Vec::new();
    while let Some((number, first)) = lines.next() {
        if first.is_empty() || first == "\\" || first.starts_with(['#', '!']) {
            continue;
        }

        let mut line = first.to_owned();
        while line.bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1 {
            line.pop();
            line.extend(lines.next().map(|(_, continuation)| continuation));
        }
        logical.push((number, line));
    }
    logical
}

/// Splits a logical line at the first unescaped separator or blank.
fn split(line: &str) -> (&str, &str) {
    let mut is_escaped = false;
    let end = line.find(|c: char| {
        let is_end = !is_escaped && (SEPARATORS.contains(&c) || BLANKS.contains(&c));
        is_escaped = c == '\\' && !is_escaped;
        is_end
    });

    let (name, rest) = line.split_at(end.unwrap_or(line.len()));
    let rest = rest.trim_start_matches(BLANKS);
    (name, rest.strip_prefix(SEPARATORS).unwrap_or(rest).trim_start_matches(BLANKS))
}

/// Decodes the escapes of a key or a value. The error never includes the text, which may be a secret.
fn unescape(text: &str) -> Result<Vec<u8>, &'static str> {
    let mut units = Vec::new();
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        let escaped = if c == '\\' { chars.next() } else { None };
        let decoded = match escaped {
            None => c,
            Some('t') => '\t',
            Some('n') => '\n',
            Some('r') => '\r',
            Some('f') => '\x0c',
            Some('u') => {
                let unit = (0..4).try_fold(0, |unit: u16, _| Some(unit * 16 + chars.next()?.to_digit(16)? as u16));
                units.push(unit.ok_or(r"expected four hexadecimal digits after \u; write \\ for a backslash")?);
                continue;
            }
            Some(literal) => literal,
        };
        units.extend_from_slice(decoded.encode_utf16(&mut [0; 2]));
    }

    let decoded = String::from_utf16(&units);
    decoded
        .map(String::into_bytes)
        .map_err(|_| r"found half of a surrogate pair, such as \ud83d; complete or remove it")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn escaped(text: &str) -> String {
        text.encode_utf16().map(|unit| format!(r"\u{unit:04x}")).collect::<Vec<_>>().concat()
    }

    proptest! {
        #[test]
        fn any_escaped_pair_is_read(name in ".{1,8}", value: String, separator in r"( ?[=:]| ) ?(\\\n +)?") {
            let text = format!("! comment\r\n{}{separator}{}\n", escaped(&name), escaped(&value));
            let items = items("f", text.as_bytes(), FileOptions::default(), &mut Files::default()).unwrap();

            let pairs: Vec<_> = items.iter().map(|item| (item.set.key.as_bytes(), &item.set.value[..])).collect();
            prop_assert_eq!(pairs, [(name.as_bytes(), value.as_bytes())]);
        }

        #[test]
        fn any_text_is_read_or_is_a_bad_file(text in r"[ad8fué=:#! \t\r\n\\]{0,24}", tail: Option<u8>) {
            let bytes = [text.as_bytes(), tail.as_slice()].concat();
            let error = items("f", &bytes, FileOptions::default(), &mut Files::default()).err().and_then(|failure| failure.error);
            prop_assert!(error.is_none_or(|error| error.to_string().starts_with("f:")));
        }
    }
}
