//! Reads and writes `.env` files. The format has no specification, so the reader accepts the syntax that dotenv libraries
//! share, and the writer produces only text that this reader and a POSIX shell interpret identically. Variables and
//! commands are never expanded.

use crate::escape::escape;
use crate::spreadsheet::is_windows_path;

const BLANKS: [char; 2] = [' ', '\t'];

/// A `NAME=VALUE` entry.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Assignment {
    /// The line on which the entry starts, counted from 1.
    pub(crate) line: usize,
    pub(crate) name: String,
    pub(crate) value: String,
    /// Whether a shell would have expanded a variable or a command in the value.
    pub(crate) has_expansion: bool,
}

/// A syntax error in the entry that starts on `line`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ParseError {
    pub(crate) line: usize,
    /// The error message. It never includes the entry's value, because `.env` files often hold secrets.
    pub(crate) reason: &'static str,
}

/// A pair that a `.env` file cannot represent. Each variant holds the escaped key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WriteError {
    #[error(
        "cannot write the key `{0}` as .env: expected ASCII letters, digits and _, and the first character must \
         not be a digit"
    )]
    Key(String),
    #[error(
        "cannot write the value of `{0}` as .env: expected UTF-8 with no control characters except newline and tab"
    )]
    Value(String),
}

/// Formats a pair as one entry, including the final newline.
pub(crate) fn format(key: &[u8], value: &[u8]) -> Result<String, WriteError> {
    let is_identifier = key.first().is_some_and(|first| !first.is_ascii_digit())
        && key.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_');
    let name = match std::str::from_utf8(key) {
        Ok(name) if is_identifier => name,
        _ => return Err(WriteError::Key(escape(key))),
    };
    let is_printable = |text: &&str| text.chars().all(|c| !c.is_control() || matches!(c, '\n' | '\t'));
    let value = std::str::from_utf8(value).ok().filter(is_printable).ok_or_else(|| WriteError::Value(escape(key)))?;

    Ok(if value.chars().all(|c| c.is_ascii_alphanumeric() || "_-./:@%+".contains(c)) {
        format!("{name}={value}\n")
    } else if !value.contains('\'') {
        format!("{name}='{value}'\n")
    } else {
        let escaped = value.replace('\\', r"\\").replace('"', "\\\"").replace('$', r"\$").replace('`', r"\`");
        format!("{name}=\"{escaped}\"\n")
    })
}

/// Parses a whole file, up to its first error. CRLF is read as LF, including inside quotes.
pub(crate) fn parse(text: &str) -> impl Iterator<Item = Result<Assignment, ParseError>> + use<> {
    let text = text.replace("\r\n", "\n");
    let mut position = 0;
    let mut line = 1;

    std::iter::from_fn(move || {
        while position < text.len() {
            let rest = &text[position..];
            let (entry, after) = match skip_comment(rest) {
                Some(after) => (None, after),
                None => match read_entry(rest, line) {
                    Ok((assignment, after)) => (Some(Ok(assignment)), after),
                    Err(reason) => (Some(Err(ParseError { line, reason })), ""),
                },
            };

            line += rest[..rest.len() - after.len()].matches('\n').count();
            position = text.len() - after.len();
            if entry.is_some() {
                return entry;
            }
        }
        None
    })
}

/// Reads the entry at the start of `text`, and also returns the lines that follow it.
fn read_entry(text: &str, line: usize) -> Result<(Assignment, &str), &'static str> {
    let (name, value) = split_name(text).ok_or("expected NAME=VALUE or a # comment")?;
    let mut assignment = Assignment { line, name: name.into(), ..Assignment::default() };
    let after = read_value(value, &mut assignment)?;
    Ok((assignment, after))
}

/// Returns whether a shell would expand the start of `text`.
fn starts_expansion(text: &str) -> bool {
    let starts_name = |c: char| c.is_ascii_alphabetic() || "_{(".contains(c);
    text.starts_with('`') || text.strip_prefix('$').is_some_and(|rest| rest.starts_with(starts_name))
}

/// Splits `[export] NAME=` from the start of `text`, and returns the name and the text after `=`.
pub(crate) fn split_name(text: &str) -> Option<(&str, &str)> {
    let (name, value) = text.split_once('=')?;
    let name = name.trim_matches(BLANKS);
    let exported = name.strip_prefix("export").filter(|name| name.starts_with(BLANKS));
    let name = exported.map_or(name, |name| name.trim_start_matches(BLANKS));
    let is_name = !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || "_-./:".contains(c));
    is_name.then_some((name, value))
}

/// Returns the following lines if the rest of the current line is blank or a comment.
fn skip_comment(text: &str) -> Option<&str> {
    let (line, after) = text.split_once('\n').unwrap_or((text, ""));
    let line = line.trim_start();
    (line.is_empty() || line.starts_with('#')).then_some(after)
}

/// Reads the value at the start of `text`, and returns the lines that follow it.
fn read_value<'t>(text: &'t str, into: &mut Assignment) -> Result<&'t str, &'static str> {
    // Shells read the # as data, and most dotenv libraries as the start of a comment.
    if text.starts_with('#') {
        return Err("found # directly after =; put a space before a comment, or put the value in 'single quotes'");
    }

    let mut rest = text.trim_start_matches(BLANKS);
    if !rest.starts_with(['\'', '"']) {
        let (line, after) = text.split_once('\n').unwrap_or((text, ""));
        let comment = line.match_indices('#').map(|(at, _)| at).find(|at| line[..*at].ends_with(BLANKS));
        into.value = line[..comment.unwrap_or(line.len())].trim_matches(BLANKS).to_owned();
        into.has_expansion = into.value.match_indices(['$', '`']).any(|(at, _)| starts_expansion(&into.value[at..]));
        return Ok(after);
    }

    // Shells write an apostrophe by joining quoted parts: 'it'\''s' or 'it'"'"'s'.
    loop {
        rest = if let Some(inside) = rest.strip_prefix('\'') {
            let (part, after) = inside.split_once('\'').ok_or("expected a closing ', found the end of the file")?;
            into.value.push_str(part);
            after
        } else if let Some(inside) = rest.strip_prefix('"') {
            read_double_quoted(inside, into)?
        } else if let Some(after) = rest.strip_prefix(r"\'") {
            into.value.push('\'');
            after
        } else {
            return skip_comment(rest).ok_or(
                "expected the end of the line after the closing quote; close each quote, and write \\\" for a quote \
                 inside \"double quotes\"",
            );
        };
    }
}

/// Reads up to the closing `"`, and returns the text after it.
fn read_double_quoted<'t>(text: &'t str, into: &mut Assignment) -> Result<&'t str, &'static str> {
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match c {
            '"' => return Ok(chars.as_str()),
            '\\' => match chars.next() {
                Some('n' | 'r' | 't') if is_windows_path(text.as_bytes()) => {
                    return Err(
                        "found a Windows path in double quotes, where \\n, \\r and \\t are escapes; put it in \
                                'single quotes'",
                    );
                }
                Some('n') => into.value.push('\n'),
                Some('r') => into.value.push('\r'),
                Some('t') => into.value.push('\t'),
                Some(literal @ ('"' | '\\' | '$' | '`')) => into.value.push(literal),
                Some('\n') | None => {}
                Some(other) => into.value.extend(['\\', other]),
            },
            _ => {
                into.has_expansion |= starts_expansion(&text[text.len() - chars.as_str().len() - c.len_utf8()..]);
                into.value.push(c);
            }
        }
    }
    Err("expected a closing \", found the end of the file")
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn parse(text: &str) -> Result<Vec<Assignment>, ParseError> {
        super::parse(text).collect()
    }

    #[test]
    fn parses_comments_quotes_and_export() {
        for (text, value) in [
            ("A=a,b", "a,b"),
            ("# comment\n\n  export A = two words # comment\n", "two words"),
            ("A='#fff'", "#fff"),
            ("A= # comment", ""),
            (r"A=C:\temp\new", r"C:\temp\new"),
            ("A='x # \\n\r\ny' # comment\r\n", "x # \\n\ny"),
            (r#"A="x\n\"y\" \$z \d""#, "x\n\"y\" $z \\d"),
            (r#"A='it'\''s '"'"'x'"#, "it's 'x"),
            ("A=a=b", "a=b"),
        ] {
            let parsed = parse(text).unwrap();
            assert_eq!((parsed.len(), &*parsed[0].name, &*parsed[0].value), (1, "A", value), "{text:?}");
        }
    }

    #[test]
    fn errors_name_the_first_line_of_the_entry() {
        for (entry, reason) in [
            ("B\nC=1", "NAME=VALUE"),
            ("=1", "NAME=VALUE"),
            ("B=# fill in", "directly after ="),
            ("B='x\nC=1", "closing '"),
            ("B=\"x\nC=\"1\"", "after the closing quote"),
            (r#"B="C:\temp""#, "Windows path"),
        ] {
            let error = parse(&format!("A='1\n2'\n{entry}\n")).unwrap_err();
            assert!(error.line == 3 && error.reason.contains(reason), "{entry}: {error:?}");
        }
    }

    #[test]
    fn refuses_to_write_what_a_shell_cannot_read() {
        for key in ["", "1A", "a/b", "a b", "$(x)", "é"] {
            assert!(matches!(format(key.as_bytes(), b""), Err(WriteError::Key(_))), "{key}");
        }
        for value in [&b"\0"[..], b"\xff", b"a\r\n", b"\x1b[2J"] {
            assert_eq!(format(b"A", value), Err(WriteError::Value("A".into())));
        }
    }

    proptest! {
        #[test]
        fn written_pairs_are_read_back(pairs in vec(("[A-Z_][a-z0-9]{0,3}|export", "(C:)?[nt'\"\\\\$`#=,é \t\n]{0,9}"), 0..4)) {
            let text: String = pairs.iter().map(|(key, value)| format(key.as_bytes(), value.as_bytes()).unwrap()).collect();
            let parsed = parse(&text).unwrap();
            prop_assert!(parsed.iter().all(|entry| !entry.has_expansion));
            prop_assert_eq!(parsed.into_iter().map(|entry| (entry.name, entry.value)).collect::<Vec<_>>(), pairs);
        }

        #[test]
        fn any_text_is_parsed_or_rejected_at_one_of_its_lines(text in "(A=|export |[é'\"\\\\# \r\n]){0,16}") {
            prop_assert!(parse(&text).err().is_none_or(|error| error.line <= text.lines().count()));
        }
    }
}
