//! Recognizes the rows of a table that are not data.

use kvd_types::text::lines;

/// Typical names of the first and the second column, other than those that kvcli reads as a header.
const KEY_NAMES: [&str; 10] =
    ["key", "keys", "name", "id", "setting", "parameter", "property", "variable", "option", "field"];
const VALUE_NAMES: [&str; 7] = ["value", "values", "val", "data", "content", "default", "text"];

fn is_one_of(names: &[&str], cell: &[u8]) -> bool {
    let cell = cell.trim_ascii();
    let cell = cell.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\"")).unwrap_or(cell);
    names.iter().any(|name| cell.eq_ignore_ascii_case(name.as_bytes()))
}

/// Returns whether a line of a TSV file names the columns `key` and `value`, or is Excel's `sep=` directive.
pub(crate) fn is_tsv_header(line: &[u8]) -> bool {
    let has_column = |name| line.split(|byte| *byte == b'\t').any(|cell| is_one_of(&[name], cell));
    line == b"sep=\t" || has_column("key") && has_column("value")
}

fn is_capitalized(cell: &[u8]) -> bool {
    cell.first().is_some_and(u8::is_ascii_uppercase)
}

fn looks_like_header(row: &[u8], delimiter: u8) -> bool {
    let mut cells = row.split(|byte| *byte == delimiter);
    let has_key_name = cells.next().is_some_and(|cell| is_capitalized(cell) || is_one_of(&KEY_NAMES, cell));
    has_key_name && cells.next().is_some_and(|cell| is_one_of(&VALUE_NAMES, cell))
}

/// A title has an empty second cell. It consists of several words, or precedes a header.
fn looks_like_title(row: &[u8], next_row: &[u8], delimiter: u8) -> bool {
    let mut cells = row.split(|byte| *byte == delimiter);
    let Some(text) = cells.next() else { return false };
    let Some(b"") = cells.next().map(<[u8]>::trim_ascii) else { return false };
    is_capitalized(text) && text.contains(&b' ') || looks_like_header(next_row, delimiter)
}

/// Returns a warning if the first row, which is read as data, looks like a header or a title.
pub(crate) fn warning(file: &str, head: &[u8], delimiter: u8) -> Option<String> {
    let mut rows = lines(head).filter(|line| !line.trim_ascii().is_empty() && !line.starts_with(b"sep="));
    let first_row = rows.next()?;
    let second_row = rows.next()?;

    let (kind, advice) = if looks_like_header(first_row, delimiter) {
        ("header", "name its columns `key` and `value`")
    } else if looks_like_title(first_row, second_row, delimiter) {
        ("title", "remove it")
    } else {
        return None;
    };
    Some(format!("{file}: the first line looks like a {kind}, but is stored as a key; if it is a {kind}, {advice}"))
}
