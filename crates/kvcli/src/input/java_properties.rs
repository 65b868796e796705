//! Reads `.properties` files by the rules of Java's `Properties.load`.
//!
//! The `java-properties` crate is not used, because it rejects escaped surrogate pairs, which Java writes for every emoji.

use std::collections::BTreeMap;

use kvd_client::Set;

use super::item::{Item, Items, bad};
use super::key;
use super::tally::Tally;
use crate::dotenv;
use crate::exit::Failure;
use crate::spreadsheet::is_windows_path;

const BLANKS: [char; 3] = [' ', '\t', '\x0c'];
const SEPARATORS: [char; 2] = ['=', ':'];

/// Returns the pairs of a file. If a key is repeated, only its last value is kept. Unless the user has chosen the format, each
/// line must be typical of Java.
pub(super) fn items(file: String, text: &str, is_explicit: bool, tally: &Tally) -> Result<Items, Failure> {
    let mut pairs = BTreeMap::new();
    for (number, line) in logical_lines(text) {
        let error = |reason| bad(&format!("{file}:{number}"), reason);
        if !is_explicit && has_env_syntax(&line) {
            return Err(error("this line means one thing in Java, and another in a .env file").hint(
                "use --format env to remove `export`, quotes and comments, or --format properties to keep them and to read \
                 backslashes as escapes",
            ));
        }

        if !is_explicit && !line.contains(SEPARATORS) {
            return Err(error("expected NAME=VALUE, found a line without = or :")
                .hint("remove a title or a section name, or use --format properties to store the line as Java does"));
        }

        let (name, value) = split(&line);
        let replaced = pairs.insert(unescape(name).map_err(error)?, (number, unescape(value).map_err(error)?));
        tally.add_merged(usize::from(replaced.is_some()));
    }

    Ok(Box::new(pairs.into_iter().map(move |(name, (number, value))| {
        let location = format!("{file}:{number}");
        let name = key(name).map_err(|failure| failure.at(&location))?;
        Ok(Item { set: Set::new(name, value), location: Some(location) })
    })))
}

/// Returns whether a line has `export`, a colon in its name, quotes, a comment or a backslash that Java would not have written.
fn has_env_syntax(line: &str) -> bool {
    let Some((name, value)) = dotenv::split_name(line) else { return false };
    let has_comment = value.contains(" #") || value.contains("\t#") || value.starts_with("# ");
    let is_escape = |after: &str| after.starts_with(['t', 'n', 'r', 'f', 'u', ' ', ':', '=', '#', '!']);
    let has_other_backslash = value.split(r"\\").any(|part| !part.split('\\').skip(1).all(is_escape));

    let value = value.trim_start_matches(BLANKS);
    let is_quoted = value.starts_with(['"', '\'']);
    name != split(line).0 || is_quoted || has_comment || has_other_backslash || is_windows_path(value.as_bytes())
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
            let items: Vec<Item> = items("f".into(), &text, true, &Tally::default()).unwrap().map(Result::unwrap).collect();

            let pairs: Vec<_> = items.iter().map(|item| (item.set.key.as_bytes(), &item.set.value[..])).collect();
            prop_assert_eq!(pairs, [(name.as_bytes(), value.as_bytes())]);
        }

        #[test]
        fn any_text_is_read_or_is_a_bad_file(text in r"[ad8fué=:#! \t\r\n\\]{0,24}", is_explicit: bool) {
            let error = items("f".into(), &text, is_explicit, &Tally::default()).err().and_then(|failure| failure.error);
            prop_assert!(error.is_none_or(|error| error.to_string().starts_with("f:")));
        }
    }
}
