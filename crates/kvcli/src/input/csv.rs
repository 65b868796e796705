//! Reads CSV files as spreadsheets and databases write them. Detects the delimiter, the header and the column order,
//! and rejects ambiguous files with a hint. The `csv` crate parses the cells.

use std::io::Read;

use csv::{ByteRecord, Reader, ReaderBuilder};
use kvd_client::{ContentType, Set};
use kvd_rest::ttl;
use kvd_types::text::lines;

use super::item::{Item, NOT_UTF8, bad, format_by_name, is_comment};
use super::key;
use crate::exit::Failure;
use crate::flags::FileFormat;

/// The meaning of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Field {
    Key,
    Value,
    Ttl,
    ContentType,
}

const FIELDS: [(&str, Field); 4] =
    [("key", Field::Key), ("value", Field::Value), ("ttl", Field::Ttl), ("content_type", Field::ContentType)];

/// The supported delimiters and their names in messages.
const DELIMITERS: [(u8, &str); 3] = [(b',', ","), (b';', ";"), (b'\t', "TAB")];

/// A sentinel appended to the input. If a quote is left open, the sentinel ends up inside a cell. Its line is not UTF-8, so
/// no valid file has it.
const END: &[u8] = b"\n\xff\0\xfe\n";

const NUL_HINT: &str =
    "remove the NUL bytes with `tr -d '\\000' < FILE > NEW_FILE`, or write binary values as NDJSON with value_b64";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Layout {
    pub(super) delimiter: u8,
    columns: Vec<Field>,
    /// The number of non-empty lines before the first pair.
    lines_before: usize,
    pub(super) has_header: bool,
}

fn reader<R: Read>(text: R, delimiter: u8) -> Reader<R> {
    ReaderBuilder::new().delimiter(delimiter).has_headers(false).flexible(true).from_reader(text)
}

fn field(cell: &[u8]) -> Option<Field> {
    let is_named = |(name, _): &&(&str, Field)| cell.trim_ascii().eq_ignore_ascii_case(name.as_bytes());
    FIELDS.iter().find(is_named).map(|(_, field)| *field)
}

/// Returns the delimiter if `line` is an Excel directive such as `sep=;`.
fn declared_delimiter(line: &[u8]) -> Option<u8> {
    match line.trim_ascii_end() {
        // The delimiter is a tab, which trimming removed.
        b"sep=" if line.starts_with(b"sep=\t") => Some(b'\t'),
        [b's', b'e', b'p', b'=', delimiter] if !delimiter.is_ascii_alphanumeric() && *delimiter != b'"' => {
            Some(*delimiter)
        }
        _ => None,
    }
}

/// Returns whether this first line identifies CSV: a `sep=` directive, or a tab-separated header.
pub(super) fn is_csv_start(line: &[u8]) -> bool {
    let names = line.trim_ascii_end();
    declared_delimiter(line).is_some()
        || (names.contains(&b'\t') && names.split(|byte| *byte == b'\t').all(|cell| field(cell).is_some()))
}

impl Layout {
    /// Whether every row has a space after its first separator, as in `name, Ada`.
    pub(super) fn has_padding(&self, head: &[u8]) -> bool {
        let rows = reader(head, self.delimiter).into_byte_records().map_while(Result::ok);
        let mut rows = rows.filter(|row| !is_blank(row)).skip(self.lines_before).peekable();
        rows.peek().is_some() && rows.all(|row| row.get(1).is_none_or(|cell| cell.starts_with(b" ")))
    }
}

/// Whether a row is a blank line or an empty spreadsheet row.
fn is_blank(row: &ByteRecord) -> bool {
    row.as_slice().is_empty() || (row.len() == 1 && row[0].trim_ascii().is_empty())
}

/// Counts the cells of a row. Trailing empty cells beyond the expected number of columns are not counted, because they
/// come from trailing commas.
fn width(row: &ByteRecord, columns: usize) -> usize {
    (columns..row.len()).rfind(|column| !row[*column].is_empty()).map_or(row.len().min(columns), |last| last + 1)
}

/// Rejects a file whose first line looks like a comment, which would otherwise be stored as a key-value pair. Keys such
/// as `#ff0000` are accepted if every line starts with a comment marker and the first line contains no space.
pub(super) fn reject_comment(file: &str, head: &[u8]) -> Result<(), Failure> {
    let mut rows = lines(head).map(<[u8]>::trim_ascii).filter(|line| !line.is_empty());
    if rows.next().is_some_and(|first| is_comment(first) && (first.contains(&b' ') || !rows.all(is_comment))) {
        return Err(bad(file, "the first line looks like a comment, but CSV has no comments")
            .hint("remove the line, or use --format csv to store it as a pair"));
    }
    Ok(())
}

/// Detects the layout from the start of a file. `is_whole` is true if `head` is the entire file.
pub(super) fn layout(file: &str, head: &[u8], is_whole: bool, no_header: bool) -> Result<Layout, Failure> {
    let start = head.trim_ascii_start();
    let is_object = |line: &[u8]| matches!(line, [b'{', b'"', first, ..] if first.is_ascii_alphabetic());
    if start.starts_with(b"{\"") || start.starts_with(b"[{") || lines(head).any(is_object) {
        return Err(bad(file, "this is JSON").hint("use --format ndjson, or --format json for a single document"));
    }

    let declared = head.split(|byte| matches!(byte, b'\r' | b'\n')).next().and_then(declared_delimiter);
    let skipped = usize::from(declared.is_some());
    let is_tsv = format_by_name(file.as_bytes()) == Some(FileFormat::Tsv) && head.contains(&b'\t');
    let declared = declared.or(is_tsv.then_some(b'\t'));

    let rows = |delimiter| {
        let mut rows: Vec<ByteRecord> = reader(head, delimiter).into_byte_records().map_while(Result::ok).collect();
        // The last line of `head` may be truncated.
        rows.truncate(if is_whole { rows.len() } else { rows.len().saturating_sub(1).max(1) });
        rows.into_iter().filter(|row| !is_blank(row)).skip(skipped)
    };
    let pairs = |delimiter| Layout {
        delimiter,
        columns: vec![Field::Key, Field::Value],
        lines_before: skipped,
        has_header: false,
    };
    if rows(b',').next().is_none() {
        return Ok(pairs(b','));
    }

    // Skip rows that contain only delimiters, such as `;;`, when finding the first row. Parsed with another delimiter,
    // such a row would look like data.
    let has_text = |row: &ByteRecord| row.as_slice().iter().any(|byte| !b",;\t ".contains(byte));
    let first = |delimiter| rows(delimiter).find(has_text).unwrap_or_default();
    // Use the delimiter that splits the first line into the most cells.
    let widest = DELIMITERS
        .iter()
        .max_by_key(|(delimiter, _)| first(*delimiter).len())
        .expect(
            "the list of delimiters is \
         not empty",
        )
        .0;
    let widest = declared.unwrap_or(widest);

    let mut names = first(widest);
    names.truncate(width(&names, 2));
    let fields: Vec<Option<Field>> = names.iter().map(field).collect();
    let has = |wanted| fields.contains(&Some(wanted));
    let is_header = fields.iter().all(Option::is_some) || (has(Field::Key) && has(Field::Value));
    if !no_header && names.len() > 1 && is_header {
        let columns = columns(&format!("{file}:{}", skipped + 1), &names, &fields)?;
        return Ok(Layout { delimiter: widest, columns, lines_before: skipped + 1, has_header: true });
    }

    if !no_header {
        for (delimiter, _) in &DELIMITERS {
            let is_header = |row: &ByteRecord| {
                [Field::Key, Field::Value].iter().all(|name| row.iter().any(|cell| field(cell) == Some(*name)))
            };
            if rows(*delimiter).any(|row| is_header(&row)) {
                return Err(bad(file, "found a header with `key` and `value` below the first line")
                    .hint("remove the lines above the header, or use --no-header to store every line as a pair"));
            }
        }
    }

    if declared.is_some() {
        return Ok(pairs(widest));
    }

    let is_pairs = |(delimiter, _): &&(u8, &str)| rows(*delimiter).all(|row| width(&row, 2) == 2);
    let possible: Vec<_> = DELIMITERS.iter().filter(is_pairs).collect();
    match possible[..] {
        [(delimiter, _)] => Ok(pairs(*delimiter)),
        [] => {
            let wrong = rows(widest).find(|row| width(row, 2) != 2).unwrap_or_default();
            let line = wrong.position().map_or(1, csv::Position::line);
            let cells = if wrong.len() == 1 { "1 cell".to_owned() } else { format!("{} cells", wrong.len()) };
            let hint = match wrong.len() {
                3 | 4 => format!(
                    "the supported columns are key, value, ttl and content_type; remove any others and add a header \
                     line: {}",
                    header(widest, wrong.len())
                ),
                _ => "separate cells with , ; or TAB, and put \"quotes\" around a cell that contains the separator"
                    .to_owned(),
            };
            Err(bad(&format!("{file}:{line}"), format!("expected 2 cells (key and value), found {cells}")).hint(hint))
        }
        // Suggest the second delimiter, because a comma next to semicolons is usually a decimal comma.
        [(_, first), (delimiter, second), ..] => Err(bad(
            file,
            format!(
                "cannot determine whether the separator is {first} \
             or {second}"
            ),
        )
        .hint(format!("add a header line, such as {}", header(*delimiter, 2)))),
    }
}

/// Maps the names in a header to columns.
fn columns(location: &str, names: &ByteRecord, fields: &[Option<Field>]) -> Result<Vec<Field>, Failure> {
    if let Some(unknown) = fields.iter().position(Option::is_none) {
        let reason = match names[unknown].trim_ascii() {
            [] => format!("column {} has no name", unknown + 1),
            name => format!("unknown column `{}`", String::from_utf8_lossy(name)),
        };
        return Err(bad(location, reason).hint(
            "the supported columns are key, value, ttl and content_type; remove any \
             others",
        ));
    }

    let columns: Vec<Field> = fields.iter().copied().flatten().collect();
    for (name, field) in FIELDS {
        match columns.iter().filter(|column| **column == field).count() {
            0 if matches!(field, Field::Key | Field::Value) => {
                return Err(bad(location, format!("the header has no column `{name}`"))
                    .hint("use --no-header to read the first line as data"));
            }
            0 | 1 => {}
            _ => return Err(bad(location, format!("duplicate column `{name}`"))),
        }
    }
    Ok(columns)
}

/// Formats an example header for a hint.
fn header(delimiter: u8, columns: usize) -> String {
    let names: Vec<&str> = FIELDS[..columns].iter().map(|(name, _)| *name).collect();
    if delimiter == b'\t' {
        return format!("{}, separated by tabs", names.join(" "));
    }
    format!("`{}`", names.join(&char::from(delimiter).to_string()))
}

/// Returns the pairs in file order.
pub(super) fn items<R: Read>(file: String, text: R, layout: Layout) -> impl Iterator<Item = Result<Item, Failure>> {
    let mut reader = reader(text.chain(END), layout.delimiter);
    let mut lines_before = layout.lines_before;
    let mut has_ended = false;
    std::iter::from_fn(move || {
        let mut row = ByteRecord::new();
        while !has_ended {
            match reader.read_byte_record(&mut row) {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => {
                    has_ended = true;
                    return Some(Err(bad(&file, error.to_string())));
                }
            }

            let location = format!("{file}:{}", row.position().map_or(0, csv::Position::line));
            let last_cell = row.iter().next_back().unwrap_or_default();
            let is_end = row.len() == 1 && last_cell == END.trim_ascii();
            if is_end || last_cell.ends_with(END) {
                has_ended = true;
                return (!is_end).then(|| Err(bad(&location, "unclosed quote")));
            }

            if is_blank(&row) || row.as_slice() == b"\0" {
                continue;
            }
            if last_cell.ends_with(b"\0") {
                has_ended = true;
                return Some(Err(
                    bad(&location, "this line ends with a NUL byte, so the file may be damaged").hint(NUL_HINT)
                ));
            }
            if lines_before > 0 {
                lines_before -= 1;
                continue;
            }
            return Some(item(location, &row, &layout.columns));
        }
        None
    })
}

fn item(location: String, row: &ByteRecord, columns: &[Field]) -> Result<Item, Failure> {
    if width(row, columns.len()) != columns.len() {
        return Err(bad(&location, format!("this line has {} cells, expected {}", row.len(), columns.len()))
            .hint("put \"quotes\" around a cell that contains the separator"));
    }
    if row.iter().any(|cell| std::str::from_utf8(cell).is_err()) {
        return Err(bad(&location, NOT_UTF8));
    }

    let cell =
        |wanted| columns.iter().position(|field| *field == wanted).map(|column| &row[column]).unwrap_or_default();
    let name = cell(Field::Key);
    if name.is_empty() {
        return Err(bad(&location, "the key is empty"));
    }
    let mut set = Set::new(key(name.to_vec()).map_err(|failure| failure.at(&location))?, cell(Field::Value).to_vec());

    if let Some(text) = Some(cell(Field::Ttl).trim_ascii()).filter(|text| !text.is_empty()) {
        set.ttl = ttl::parse(&String::from_utf8_lossy(text)).map_err(|error| bad(&location, error.to_string()))?;
    }
    if let Some(text) = Some(cell(Field::ContentType).trim_ascii()).filter(|text| !text.is_empty()) {
        set.content_type = Some(ContentType::new(text).map_err(|error| bad(&location, error.to_string()))?);
    }
    Ok(Item { set, location: Some(location) })
}

#[cfg(test)]
mod tests {
    use kvd_types::Ttl;

    use super::*;

    fn read(text: &str, no_header: bool) -> Result<Vec<(String, String)>, String> {
        let all = layout("f", text.as_bytes(), true, no_header)
            .and_then(|layout| items("f".into(), text.as_bytes(), layout).collect::<Result<Vec<_>, _>>());
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        let pair = |item: Item| (text(item.set.key.as_bytes()), text(&item.set.value));
        all.map(|items| items.into_iter().map(pair).collect()).map_err(|failure| failure.error.unwrap().to_string())
    }

    #[test]
    fn cells_are_parsed_like_a_spreadsheet() {
        for (text, expected) in [
            ("a,1\nb,2\n", &[("a", "1"), ("b", "2")][..]),
            ("a;1,5\r\nb;2\r\n", &[("a", "1,5"), ("b", "2")]),
            ("a\t1\rb\t2", &[("a", "1"), ("b", "2")]),
            ("\"a,b\",\"say \"\"hi\"\"\r\nthere\"\r\nc,\r\n\r\n", &[("a,b", "say \"hi\"\r\nthere"), ("c", "")]),
            ("Key;VALUE\r\na;1,5\r\n;\r\n", &[("a", "1,5")]),
            ("ttl,value,key\n,1,a\n5m,2,b\n", &[("a", "1"), ("b", "2")]),
            ("\r\n", &[]),
            ("a,1,\n \n\n,,\nb,,\n", &[("a", "1"), ("b", "")]),
            (";;\nkey;value;\na;1;\nb;2\n", &[("a", "1"), ("b", "2")]),
            ("name,city\na,1\n", &[("name", "city"), ("a", "1")]),
            (r"a,x\ny", &[("a", r"x\ny")]),
            ("sep=;\r\nkey;value\r\na;1,5\r\n", &[("a", "1,5")]),
            ("sep=|\na|1\n", &[("a", "1")]),
            ("sep=\t\na\t1,5\n", &[("a", "1,5")]),
        ] {
            let expected: Vec<_> =
                expected.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
            assert_eq!(read(text, false), Ok(expected), "{text:?}");
        }

        assert_eq!(read("key,value\na,1", true).unwrap()[0], ("key".to_owned(), "value".to_owned()));
    }

    #[test]
    fn header_selects_ttl_and_content_type_columns() {
        let text = "key,ttl,content_type,value\na,5m,text/plain,1\n".as_bytes();
        let layout = layout("f", text, true, false).unwrap();
        let item = items("f".into(), text, layout).next().unwrap().unwrap();
        assert_eq!((item.set.ttl, item.location.as_deref()), (Ttl::Ms(300_000), Some("f:2")));
        assert_eq!(item.set.content_type, Some(ContentType::new(b"text/plain").unwrap()));
    }

    #[test]
    fn suggested_header_is_accepted() {
        for (text, advised) in [("a;1;x\n", "key;value;ttl"), ("a;1,5\nb;2,5\n", "key;value")] {
            let failure = layout("f", text.as_bytes(), true, false).unwrap_err();
            assert_eq!(failure.hint.unwrap().split('`').nth(1), Some(advised), "{text:?}");
            let whole = format!("{advised}\n{text}");
            assert!(layout("f", whole.as_bytes(), true, false).unwrap().has_header);
        }
    }

    #[test]
    fn ambiguous_and_malformed_files_are_rejected() {
        for (text, message) in [
            ("key,value,note\na,1,x\n", "f:1: unknown column `note`"),
            ("key,value,key\na,1,x\n", "f:1: duplicate column `key`"),
            ("key,,value\na,,1\n", "f:1: column 2 has no name"),
            ("key,value,\na,1,x\n", "f:2: this line has 3 cells"),
            ("Report,\n,\nkey,value\na,1\n", "f: found a header"),
            ("exported, by hand\n{\"key\":\"a\",\"value\":\"1\"}\n", "f: this is JSON"),
            ("sep=,\nvalue,ttl\na,1\n", "f:2: the header has no column `key`"),
            ("{\"key\":\"a\",\"value\":\"1\"}\n", "f: this is JSON"),
            ("a,1,x\n", "f:1: expected 2 cells (key and value), found 3 cells"),
            ("a,1\nb\n", "f:2: expected 2 cells (key and value), found 1 cell"),
            ("a;1,5\nb;2,5\n", "f: cannot determine whether the separator is , or ;"),
            ("key,value\na,1\nb,2,3\n", "f:3: this line has 3 cells, expected 2"),
            ("key,value\na,1\nb,\"2\nc,3\n", "f:3: unclosed quote"),
            ("key,value\n,1\n", "f:2: the key is empty"),
            ("key,value,ttl\na,1,5 minutes\n", "f:2: "),
        ] {
            let error = read(text, false).unwrap_err();
            assert!(error.starts_with(message), "{text:?}: {error}");
        }
    }
}
