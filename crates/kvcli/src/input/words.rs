//! Splits script lines into words with shell quoting rules (`shlex`). A command continues on the next line after an
//! open quote or a trailing backslash.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use super::item::NOT_UTF8;
use super::reader::RECORD_BYTES_MAX;
use crate::exit::{Exit, Failure};

/// Typographic quotes and their ASCII equivalents.
const CURLY: [(char, &str); 8] = [
    ('\u{201c}', "\""),
    ('\u{201d}', "\""),
    ('\u{201e}', "\""),
    ('\u{201f}', "\""),
    ('\u{2018}', "'"),
    ('\u{2019}', "'"),
    ('\u{201a}', "'"),
    ('\u{201b}', "'"),
];

/// An incremental splitter that turns lines into the words of each command.
#[derive(Debug, Default)]
pub(crate) struct LineSplitter {
    /// The text so far of an incomplete command.
    open: Option<Vec<u8>>,
}

impl LineSplitter {
    /// Adds a line and returns the words of the command that it completes. Returns no words for a comment or an
    /// incomplete command.
    pub(crate) fn line(&mut self, line: &[u8]) -> Result<Vec<OsString>, Failure> {
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        check_line(line)?;

        let text = match self.open.take() {
            None => line.to_vec(),
            Some(before) if before.len() >= RECORD_BYTES_MAX => {
                return Err(
                    Failure::new(Exit::BadFile, anyhow::anyhow!("this command is too long")).hint("close its quote")
                );
            }
            Some(mut before) => {
                let can_close = before.ends_with(b"\\") || line.iter().any(|byte| b"'\"".contains(byte));
                // Outside quotes, a trailing backslash joins the lines without a newline.
                if before.strip_suffix(b"\\").is_some_and(|whole| shlex::bytes::split(whole).is_some()) {
                    before.pop();
                } else {
                    before.push(b'\n');
                }
                let mut text = before;
                text.extend_from_slice(line);
                if !can_close {
                    self.open = Some(text);
                    return Ok(Vec::new());
                }
                text
            }
        };

        check_quotes(&text)?;
        match shlex::bytes::split(&text) {
            Some(mut words) => {
                check_backslashes(&text)?;
                if words.len() > 1 && words[0] == b"kvcli" {
                    // Accept a leading `kvcli`, so that examples can be pasted.
                    words.remove(0);
                }
                Ok(words.into_iter().map(OsString::from_vec).collect())
            }
            None => {
                self.open = Some(text);
                Ok(Vec::new())
            }
        }
    }

    /// Returns whether the current command continues on the next line.
    pub(crate) fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Checks at the end of the input that no command is incomplete.
    pub(crate) fn end(&self) -> Result<(), Failure> {
        match self.open {
            None => Ok(()),
            Some(_) => {
                let error = anyhow::anyhow!("a quote is not closed, or the line ends in a backslash");
                Err(Failure::new(Exit::BadFile, error))
            }
        }
    }
}

/// Rejects invalid UTF-8 and lone carriage returns, which would not be parsed as they are displayed.
fn check_line(line: &[u8]) -> Result<(), Failure> {
    let (reason, hint) = if std::str::from_utf8(line).is_err() {
        (NOT_UTF8, r"write binary data as \xHH, in quotes")
    } else if line.contains(&0) {
        ("expected text, found a NUL byte", "save the file as UTF-8")
    } else if line.contains(&b'\r') {
        (
            "a line ends with CR alone: save the file with LF or CRLF",
            r"for a carriage return inside a value, write \x0d, in quotes",
        )
    } else {
        return Ok(());
    };
    Err(Failure::new(Exit::BadFile, anyhow::anyhow!("{reason}")).hint(hint))
}

/// Rejects an unquoted backslash before a character that needs no quoting. The splitter would remove it, although it is meant as
/// data or as one of kvcli's escapes.
fn check_backslashes(line: &[u8]) -> Result<(), Failure> {
    // A line is UTF-8, so it cannot contain this byte.
    const MARK: u8 = 0xff;

    // Replace each such character with a mark. A mark that lacks its backslash after splitting was outside quotes.
    let mut marked = line.to_vec();
    let mut is_escaped = false;
    for byte in &mut marked {
        if is_escaped && (byte.is_ascii_alphanumeric() || b",=".contains(byte)) {
            *byte = MARK;
        }
        is_escaped = *byte == b'\\' && !is_escaped;
    }
    let has_bare_mark = |word: Vec<u8>| {
        word.split_inclusive(|byte| *byte == MARK)
            .any(|part| part.ends_with(&[MARK]) && !part.ends_with(&[b'\\', MARK]))
    };
    if !shlex::bytes::Shlex::new(&marked).any(has_bare_mark) {
        return Ok(());
    }

    let error = anyhow::anyhow!("a backslash outside quotes would be removed");
    Err(Failure::new(Exit::BadFile, error).hint("put the word in single quotes"))
}

/// Rejects a word that starts with a curly quote, which would become part of a key. Curly quotes elsewhere are ordinary
/// text.
fn check_quotes(line: &[u8]) -> Result<(), Failure> {
    let Ok(line) = std::str::from_utf8(line) else { return Ok(()) };
    let is_curly = |letter: char| CURLY.iter().any(|(curly, _)| *curly == letter);
    if !line.contains(is_curly) {
        return Ok(());
    }

    // Mark each curly quote that follows whitespace. If a mark starts a word after splitting, it was outside ASCII
    // quotes.
    let mut marked = String::with_capacity(line.len() + 8);
    for letter in line.chars() {
        if is_curly(letter) && marked.chars().next_back().is_none_or(char::is_whitespace) {
            marked.push('\0');
        }
        marked.push(letter);
    }
    let begins_curly = |word: String| word.strip_prefix('\0').is_some_and(|word| word.starts_with(is_curly));
    if !shlex::Shlex::new(&marked).any(begins_curly) {
        return Ok(());
    }

    let plain = CURLY.iter().fold(line.trim().to_owned(), |line, (curly, plain)| line.replace(*curly, plain));
    let error = anyhow::anyhow!("a word starts with a curly quote, but only straight quotes are recognized");
    Err(Failure::new(Exit::BadFile, error).hint(format!("write: {plain}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the words of each command in a script.
    fn commands(script: &str) -> Result<Vec<Vec<String>>, String> {
        let mut words = LineSplitter::default();
        let mut commands = Vec::new();
        let text = |failure: Failure| format!("{}; {}", failure.error.unwrap(), failure.hint.unwrap_or_default());
        for line in script.split_inclusive('\n') {
            commands.push(words.line(line.as_bytes()).map_err(text)?);
        }
        words.end().map_err(text)?;

        commands.retain(|words| !words.is_empty());
        Ok(commands
            .into_iter()
            .map(|words| words.into_iter().map(|word| word.into_string().unwrap()).collect())
            .collect())
    }

    #[test]
    fn commands_continue_across_lines_as_in_a_shell() {
        for (script, expected) in [
            ("set \"a=one\ntwo\"\nget a\n", &[&["set", "a=one\ntwo"][..], &["get", "a"]][..]),
            ("set 'a=one\r\n\r\nthree'\r\nget a\r\n", &[&["set", "a=one\n\nthree"], &["get", "a"]]),
            ("set a=1 \\\n b=2\n", &[&["set", "a=1", "b=2"]]),
            ("# don't\nget a # \"\n", &[&["get", "a"]]),
        ] {
            assert_eq!(commands(script).unwrap(), expected, "{script}");
        }
        for script in ["set 'a=1", "set 'a=1\nget a\n", "get a\\"] {
            assert_eq!(commands(script).unwrap_err(), "a quote is not closed, or the line ends in a backslash; ");
        }
    }

    #[test]
    fn misleading_text_is_rejected() {
        let error_of = |script: &str| commands(script).unwrap_err();
        assert!(error_of("set a=1\rset b=2\r").starts_with("a line ends with CR alone"));
        assert!(LineSplitter::default().line(b"set a=caf\xe9").is_err());

        for script in [r"set path=C:\temp\new", r"append log \\host\share", r"set a=b\,c=d", r"get 'a' \x"] {
            assert!(error_of(script).starts_with("a backslash outside quotes"), "{script}");
        }
        for script in [r"set 'path=C:\temp'", r"set path=C:\\\\temp", r#"set "a=b\,c""#, r"get a\ b # \x"] {
            assert_eq!(commands(script).unwrap().len(), 1, "{script}");
        }
    }

    #[test]
    fn leading_kvcli_is_ignored() {
        assert_eq!(commands("kvcli get a\nkvcli\n").unwrap(), [&["get", "a"][..], &["kvcli"]]);
    }

    #[test]
    fn curly_quotes_are_rejected_only_at_the_start_of_a_word() {
        for (script, plain) in
            [("set “a=x”", "set \"a=x\""), ("“set” a=x", "\"set\" a=x"), ("get ‘a b’ c", "get 'a b' c")]
        {
            let expected = format!(
                "a word starts with a curly quote, but only straight quotes are recognized; \
                 write: {plain}"
            );
            assert_eq!(commands(script).unwrap_err(), expected);
        }
        assert_eq!(commands("set a=“x” 'b=say “y”' '“c=z'").unwrap(), [["set", "a=“x”", "b=say “y”", "“c=z"]]);
    }
}
