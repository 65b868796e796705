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

/// Returns a warning if the first row, which is read as data, looks like a header or a title.
pub(crate) fn warning(file: &str, head: &[u8], delimiter: u8) -> Option<String> {
    let mut rows = lines(head).filter(|line| !line.trim_ascii().is_empty());
    let mut cells = rows.next()?.split(|byte| *byte == delimiter);
    let (first, second) = (cells.next()?, cells.next()?);

    let is_capitalized = first.first().is_some_and(u8::is_ascii_uppercase);
    let is_header = is_one_of(&VALUE_NAMES, second) && (is_capitalized || is_one_of(&KEY_NAMES, first));
    let is_title = second.trim_ascii().is_empty() && is_capitalized && first.contains(&b' ');

    let (kind, advice) = match rows.next() {
        Some(_) if is_header => ("header", "name its columns `key` and `value`"),
        Some(_) if is_title => ("title", "remove it"),
        _ => return None,
    };
    Some(format!("{file}: the first line looks like a {kind}, but is stored as a key; if it is a {kind}, {advice}"))
}
