//! Recognizes the headers, titles and quoted cells of spreadsheets. The readers of tables reject what is ambiguous, and `get`
//! escapes the same patterns in its output.

/// Typical names of the first and the second column.
const KEY_NAMES: [&str; 10] =
    ["key", "keys", "name", "id", "setting", "parameter", "property", "variable", "option", "field"];
const VALUE_NAMES: [&str; 7] = ["value", "values", "val", "data", "content", "default", "text"];

pub(crate) fn is_one_of(names: &[&str], cell: &str) -> bool {
    names.iter().any(|name| cell.trim().trim_matches('"').eq_ignore_ascii_case(name))
}

/// Returns whether a row names the columns `key` and `value`.
pub(crate) fn is_header(cells: &[impl AsRef<str>]) -> bool {
    ["key", "value"].iter().all(|name| cells.iter().any(|cell| is_one_of(&[name], cell.as_ref())))
}

/// Returns whether a pair looks like a header or a title, which has no value.
pub(crate) fn is_heading(key: &str, value: &str) -> bool {
    let is_capitalized = key.starts_with(char::is_uppercase);
    if key.starts_with(r"\x") {
        return false;
    }
    if value.is_empty() {
        return key.contains(' ') || key == "sep=" || is_capitalized && key.contains(char::is_lowercase);
    }
    let is_key_name = is_one_of(&KEY_NAMES, key) || is_capitalized && value.starts_with(char::is_uppercase);
    is_header(&[key, value]) || is_key_name && is_one_of(&VALUE_NAMES, value)
}

/// Returns the index of a title or a header among the first rows of a file that `get` cannot have written.
pub(crate) fn find_heading(rows: &[[&str; 2]]) -> Option<usize> {
    let [first @ [key, value], rest @ ..] = rows else { return None };
    let is_capitalized = |row: &[&str; 2]| row.iter().all(|cell| cell.starts_with(char::is_uppercase));
    let stands_out = is_capitalized(first) && key.contains(char::is_lowercase) && !rest.iter().any(is_capitalized);
    if !rest.is_empty() && (stands_out || value.trim().is_empty() || is_heading(key, value)) {
        return Some(0);
    }

    let is_below_title = rest.first().is_some_and(|[key, value]| !value.is_empty() && is_heading(key, value));
    is_below_title.then_some(1)
}

/// Returns the text of a cell that is in quotes, with each quote inside it doubled.
pub(crate) fn unquote(cell: &str) -> Option<String> {
    let inside = cell.strip_prefix('"')?.strip_suffix('"')?;
    inside.split("\"\"").all(|part| !part.contains('"')).then(|| inside.replace("\"\"", "\""))
}

/// Returns whether a TSV cell has the quotes or the backslashes that are typical of a spreadsheet. A cell that starts with a
/// hexadecimal escape never has.
pub(crate) fn is_spreadsheet_cell(cell: &str, is_key: bool) -> bool {
    // A value such as `"text"` is more likely to be JSON, because a spreadsheet that quotes plain text also quotes the keys.
    let is_quoted = unquote(cell).is_some_and(|text| is_key || text.contains([',', ';', '"']));
    !cell.starts_with(r"\x") && (is_quoted || has_windows_path(cell.as_bytes()))
}

fn has_windows_path(cell: &[u8]) -> bool {
    let Some(backslash) = cell.iter().position(|byte| *byte == b'\\') else { return false };
    let is_relative = matches!(&cell[..backslash], b"." | b".." | [b'%', _, .., b'%']);

    // In the middle of a cell, only an uppercase drive letter counts, because text such as `a:\n` is more likely to be YAML.
    let starts_path = |at: usize| {
        !cell[at - 1].is_ascii_alphanumeric() && cell[at].is_ascii_uppercase() && is_windows_path(&cell[at..])
    };
    is_relative && cell.get(backslash + 1) != Some(&b'\\') || is_windows_path(cell) || (1..cell.len()).any(starts_path)
}

/// Returns whether a value looks like a Windows path with unescaped backslashes, such as `C:\temp` or `\\host\share`.
pub(crate) fn is_windows_path(value: &[u8]) -> bool {
    let is_single = |rest: &[u8]| rest.first() == Some(&b'\\') && !matches!(rest.get(1), Some(b'\\' | b',' | b'='));
    match value {
        [drive, b':', rest @ ..] if drive.is_ascii_alphabetic() => is_single(rest),
        [b'\\', b'\\', rest @ ..] => {
            let name_bytes = rest.iter().position(|byte| *byte == b'\\').unwrap_or(0);
            name_bytes > 0 && is_single(&rest[name_bytes..])
        }
        _ => false,
    }
}
