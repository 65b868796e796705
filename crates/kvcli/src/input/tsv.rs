//! Reads the TSV that `kvcli get` prints, in which a backslash starts an escape and quotes are data. Spreadsheets do the
//! opposite, so a cell that `get` would not have written is rejected unless the user chose the format.

use kvd_client::Set;
use kvd_types::text::check_lines;

use super::item::{FileOptions, Item, Items, bad, heading, is_comment};
use super::key;
use super::reader::Input;
use crate::escape::{EscapeStyle, unescape};
use crate::exit::Failure;
use crate::spreadsheet::{find_heading, is_header, is_heading, is_spreadsheet_cell};

const BOTH_READINGS: &str = "use --format csv to read it as a spreadsheet does (quotes are removed, backslashes are kept), \
                             or --format tsv to read it as `kvcli get` prints it (quotes are kept, \\t and \\n are escapes)";

/// Reads the pairs in file order.
pub(super) fn items(input: Input, options: FileOptions) -> Result<Items, Failure> {
    check_lines(&input.head).map_err(|error| bad(&input.file, error))?;
    let is_explicit = options.format.is_some();
    if !options.no_header {
        reject_headings(&input)?;
    }

    let of_line = move |(location, line): (String, String)| {
        // A single tab is an empty spreadsheet row, but also how `get` prints an empty key with an empty value.
        if is_blank(&line) && !(is_explicit && line == "\t") {
            return Ok(None);
        }
        item(location, &line, is_explicit).map(Some)
    };
    Ok(Box::new(input.into_lines().filter_map(move |line| line.and_then(of_line).transpose())))
}

/// Returns whether a line has no pair. `get` can print a key or a value that consists of spaces, but never writes CRLF.
fn is_blank(line: &str) -> bool {
    line.trim_ascii().is_empty() && (line.ends_with('\r') || !line.contains(' ') || !line.contains('\t'))
}

/// Rejects a title or a header above the data. `get` never writes CRLF, and escapes such rows.
fn reject_headings(input: &Input) -> Result<(), Failure> {
    let head = String::from_utf8_lossy(&input.head);
    let rows: Vec<(usize, &str)> = (1..).zip(head.split('\n')).filter(|(_, line)| !is_blank(line)).collect();

    let cells: Vec<Vec<&str>> =
        rows.iter().map(|(_, line)| line.trim_end_matches('\r').split('\t').collect()).collect();
    let pairs: Vec<[&str; 2]> = cells.iter().map_while(|cells| cells.first_chunk().copied()).collect();

    let title = match pairs[..] {
        _ if rows.first().is_some_and(|(_, line)| line.ends_with('\r')) => find_heading(&pairs),
        [[key, value], _, ..] => is_heading(key, value).then_some(0),
        _ => None,
    };
    let found = title.or_else(|| cells.iter().position(|cells| is_header(cells)));
    found.map_or(Ok(()), |index| Err(heading(&format!("{}:{}", input.file, rows[index].0))))
}

fn item(location: String, line: &str, is_explicit: bool) -> Result<Item, Failure> {
    let has_crlf = line.ends_with('\r');
    let mut cells = line.strip_suffix('\r').unwrap_or(line).split('\t');
    let pair = cells.next().zip(cells.next());
    let Some((name, value)) = pair.filter(|_| cells.all(str::is_empty)) else { return Err(tab_error(&location, line)) };

    if name.is_empty() && has_crlf && !is_explicit {
        return Err(bad(&location, "the key is empty").hint("add a key, or use --format tsv to set the empty key"));
    }

    let decode = |cell: &str, is_key: bool| {
        let has_two_readings = cell.contains('\\') || cell.starts_with('"') || cell.trim_ascii() != cell;
        if !is_explicit && has_two_readings && (has_crlf || is_spreadsheet_cell(cell, is_key)) {
            return Err(bad(&location, "the quotes, backslashes or outer spaces in this line have two readings")
                .hint(BOTH_READINGS));
        }
        unescape(cell.as_bytes(), EscapeStyle::Tsv)
            .map_err(|error| bad(&location, error).hint("use --format csv to keep backslashes"))
    };
    let name = key(decode(name, true)?).map_err(|failure| failure.at(&location))?;
    Ok(Item { set: Set::new(name, decode(value, false)?), location: Some(location) })
}

/// Returns the error for a line that does not have exactly one tab between its key and its value.
fn tab_error(location: &str, line: &str) -> Failure {
    let found = line.matches('\t').count();
    let hint = match found {
        0 if is_comment(line.as_bytes()) => "TSV has no comments: remove this line",
        _ => "write \\t for a tab and \\n for a newline, or use --format csv for a file from a spreadsheet",
    };
    bad(location, format!("expected one tab between the key and the value, found {found}")).hint(hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_line() {
        for (text, expected) in [
            ("a\t1\n\nb 2\n", "f:3: expected one tab between the key and the value, found 0"),
            ("a\t1\tx\n", "f:1: expected one tab between the key and the value, found 2"),
            ("a\t1\nb\t\\,\n", "f:2: unknown escape \\,"),
            ("a\tcd C:\\temp\n", "f:1: the quotes, backslashes"),
        ] {
            let input = Input::new("f", text.as_bytes()).unwrap();
            let failure = items(input, FileOptions::default()).unwrap().find_map(Result::err).unwrap();
            let message = failure.error.unwrap().to_string();
            assert!(message.starts_with(expected), "{message}");
        }
    }
}
