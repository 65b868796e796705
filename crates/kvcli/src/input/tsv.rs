//! Reads the TSV that `kvcli get` prints, in which a backslash starts an escape and quotes are data. Spreadsheets do the
//! opposite, so a file that appears to come from a spreadsheet is rejected unless the user chose the format, or the
//! whole file is exactly as `kvcli get` writes it.

use std::io::BufRead;

use kvd_client::Set;
use kvd_types::text::lines;

use super::item::{Item, NOT_UTF8, bad, is_comment};
use super::key;
use crate::escape::{EscapeStyle, escape, escape_key, unescape};
use crate::exit::Failure;
use crate::header::is_tsv_header;
use crate::syntax::is_windows_path;

const BOTH_READINGS: &str = "use --format csv to read it as a spreadsheet does (quotes are removed, backslashes are kept), \
                             or --format tsv to read it as `kvcli get` prints it (quotes are kept, \\t and \\n are escapes)";

fn cells(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    line.split(|byte| *byte == b'\t')
}

fn is_quoted(cell: &[u8]) -> bool {
    cell.len() > 1 && cell.starts_with(b"\"") && cell.ends_with(b"\"")
}

/// Whether any cell is in quotes.
pub(super) fn has_quoted_cell(head: &[u8]) -> bool {
    lines(head).flat_map(cells).any(is_quoted)
}

/// Rejects a file in which every key is quoted. That includes files from programs that quote text but not numbers. The
/// first row may be a header without quotes.
pub(super) fn reject_quoted(file: &str, head: &[u8]) -> Result<(), Failure> {
    let keys = lines(head).filter_map(|line| Some(&line[..line.iter().position(|byte| *byte == b'\t')?]));
    let mut keys = keys.filter(|key| !key.is_empty());
    if keys.by_ref().take(2).any(is_quoted) && keys.all(is_quoted) {
        return Err(bad(file, "every key is in quotes, which may or may not be part of the data").hint(BOTH_READINGS));
    }
    Ok(())
}

/// Returns whether `kvcli get` could have written a whole file.
pub(super) fn is_written_by_get(text: &[u8]) -> bool {
    let is_printed = |cell: &[u8], print: fn(&[u8]) -> String| {
        unescape(cell, EscapeStyle::Tsv).is_ok_and(|bytes| print(&bytes).as_bytes() == cell)
    };
    let is_pair = |line: &[u8]| match cells(line).collect::<Vec<_>>()[..] {
        [b"", b""] => false,
        // `get` escapes the first letter of a key whose line would be read as a header.
        [[b'\\', b'x', _, _, key @ ..], value] | [key, value] if is_printed(key, escape_key) => {
            is_printed(value, escape)
        }
        _ => false,
    };

    text.strip_suffix(b"\n")
        .is_some_and(|text| text.split(|byte| *byte == b'\n').all(|line| is_pair(line) && !is_tsv_header(line)))
}

/// Returns whether a spreadsheet could have written a file too, and would read it differently.
pub(super) fn is_ambiguous(text: &[u8]) -> bool {
    reject_quoted("", text).is_err() || lines(text).flat_map(cells).any(|cell| spreadsheet_syntax(cell).is_some())
}

/// Reads the pairs in file order. `is_explicit` is true if the user passed `--format tsv`.
pub(super) fn items(
    file: String,
    text: impl BufRead,
    is_explicit: bool,
) -> impl Iterator<Item = Result<Item, Failure>> {
    (1_u64..).zip(text.split(b'\n')).filter_map(move |(number, line)| {
        let line = match line {
            Ok(line) => line,
            Err(error) => return Some(Err(bad(&file, error))),
        };
        let line = line.strip_suffix(b"\r").unwrap_or(&line);
        // A single tab is an empty spreadsheet row, but also how `get` prints an empty key with an empty value.
        let is_empty_row = line.iter().all(|byte| *byte == b'\t') && !(is_explicit && line == b"\t");
        let is_blank = is_empty_row || line.iter().all(|byte| *byte == b' ');
        (!is_blank).then(|| item(format!("{file}:{number}"), line, is_explicit))
    })
}

fn item(location: String, line: &[u8], is_explicit: bool) -> Result<Item, Failure> {
    if std::str::from_utf8(line).is_err() {
        return Err(bad(&location, NOT_UTF8).hint("write binary data as \\xHH"));
    }

    let mut row = cells(line);
    let pair = row.next().zip(row.next());
    let (name, value) = match pair {
        Some(pair) if row.all(<[u8]>::is_empty) => pair,
        _ => return Err(tab_error(&location, line)),
    };

    let decode = |cell: &[u8]| {
        if !is_explicit && let Some(reason) = spreadsheet_syntax(cell) {
            return Err(bad(&location, reason).hint(BOTH_READINGS));
        }
        unescape(cell, EscapeStyle::Tsv)
            .map_err(|error| bad(&location, error).hint("use --format csv to keep backslashes"))
    };
    let set = Set::new(key(decode(name)?).map_err(|failure| failure.at(&location))?, decode(value)?);
    Ok(Item { set, location: Some(location) })
}

/// Returns the error for a line that does not have exactly one tab between its key and its value.
fn tab_error(location: &str, line: &[u8]) -> Failure {
    let found = cells(line).count() - 1;
    let hint = match found {
        0 if is_comment(line) => "TSV has no comments: remove this line",
        _ => "write \\t for a tab and \\n for a newline, or use --format csv for a file from a spreadsheet",
    };
    bad(location, format!("expected one tab between the key and the value, found {found}")).hint(hint)
}

/// Describes why a cell appears to come from a spreadsheet, if it does.
fn spreadsheet_syntax(cell: &[u8]) -> Option<&'static str> {
    // In the middle of a cell, only an uppercase drive letter is taken as the start of a Windows path, because text
    // such as `a:\n` is more likely to be YAML with an escaped newline.
    let starts_path = |at: usize| {
        !cell[at - 1].is_ascii_alphanumeric() && cell[at].is_ascii_uppercase() && is_windows_path(&cell[at..])
    };
    if is_windows_path(cell) || is_relative_windows_path(cell) || (1..cell.len()).any(starts_path) {
        Some("found a Windows path, whose backslashes would be read as escapes")
    } else if is_quoted(cell) && cell[1..cell.len() - 1].windows(2).any(|pair| pair == b"\"\"") {
        Some("found a cell with spreadsheet-style quoting")
    } else {
        None
    }
}

/// Returns whether a cell starts like a relative Windows path: `.\`, `..\` or `%NAME%\`. A doubled backslash does not
/// match, because that is how `kvcli get` escapes a backslash.
fn is_relative_windows_path(cell: &[u8]) -> bool {
    let Some(at) = cell.iter().position(|byte| *byte == b'\\') else { return false };
    let is_directory = match &cell[..at] {
        b"." | b".." => true,
        [b'%', name @ .., b'%'] => {
            !name.is_empty() && name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"_()".contains(byte))
        }
        _ => false,
    };
    is_directory && cell.get(at + 1) != Some(&b'\\')
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn errors_name_the_line() {
        for (text, expected) in [
            ("a\t1\n\nb 2\n", "f:3: expected one tab between the key and the value, found 0"),
            ("a\t1\tx\n", "f:1: expected one tab between the key and the value, found 2"),
            ("a\t1\nb\t\\,\n", "f:2: unknown escape \\,"),
            ("a\tcd C:\\temp\n", "f:1: found a Windows path"),
        ] {
            let failure = items("f".into(), text.as_bytes(), false).find_map(Result::err).unwrap();
            let message = failure.error.unwrap().to_string();
            assert!(message.starts_with(expected), "{message}");
        }
    }

    proptest! {
        #[test]
        fn the_output_of_get_is_read_back_exactly(pairs in vec((vec(any::<u8>(), 0..9), vec(any::<u8>(), 0..9)), 0..5)) {
            let text: String = pairs.iter().map(|(key, value)| format!("{}\t{}\n", escape(key), escape(value))).collect();
            let pair = |item: Item| (item.set.key.as_bytes().to_vec(), item.set.value.to_vec());
            let read: Vec<_> = items("f".into(), text.as_bytes(), true).map(|item| pair(item.unwrap())).collect();
            prop_assert_eq!(read, pairs);
        }
    }
}
