//! Reads CSV files as spreadsheets and databases write them. Detects the delimiter, the header and the column order,
//! and rejects ambiguous files with a hint.

use std::io::BufRead;

use csv_core::{ReadFieldResult, ReaderBuilder};
use kvd_client::{ContentType, Set};
use kvd_rest::ttl;

use super::item::{FileOptions, Item, Items, bad, format_by_name, heading, is_comment, line_text, too_long};
use super::key;
use super::reader::Input;
use crate::exit::Failure;
use crate::flags::FileFormat;
use crate::spreadsheet::{find_heading, is_header, is_one_of, unquote};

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

const DELIMITERS: [u8; 3] = *b",;\t";

const COLUMNS: &str = "the supported columns are key, value, ttl and content_type; remove any others";
const QUOTE_CELLS: &str = "put \"quotes\" around a cell that contains the separator";

/// The bound on a row. It allows for the largest value of a default server.
const ROW_BYTES_MAX: usize = 128 << 20;

/// The number of rows from which the layout is detected.
const SAMPLE_ROWS: usize = 1_000;

struct Layout {
    delimiter: u8,
    columns: Vec<Field>,
    /// The number of non-empty rows before the first pair.
    rows_before: usize,
}

/// A row, whose cells still have their quotes.
#[derive(Default)]
struct Row {
    location: String,
    cells: Vec<String>,
}

impl Row {
    /// Counts the cells. Trailing empty cells beyond the expected number of columns come from trailing separators.
    fn width(&self, columns: usize) -> usize {
        let last = (columns..self.cells.len()).rfind(|column| !is_empty(&self.cells[*column]));
        last.map_or(self.cells.len().min(columns), |last| last + 1)
    }
}

fn is_empty(cell: &str) -> bool {
    matches!(cell.trim(), "" | "\"\"")
}

/// Returns the rows that are not blank. `csv_core` finds where each cell ends. Its own text of a cell is not used, because that
/// does not show whether the cell was quoted, or whether the quotes were closed.
fn rows(
    file: String,
    mut text: impl BufRead,
    delimiter: u8,
    bytes_max: usize,
) -> impl Iterator<Item = Result<Row, Failure>> {
    let mut parser = ReaderBuilder::new().delimiter(delimiter).build();
    let mut unused = vec![0; 8 << 10];
    let mut line = 1;

    let mut next_row = move || {
        // The blank lines before a row are not part of it.
        let mut row = Row::default();
        while let Some(&byte @ (b'\r' | b'\n')) = text.fill_buf().map_err(|error| bad(&file, error))?.first() {
            line += usize::from(byte == b'\n');
            text.consume(1);
        }
        row.location = format!("{file}:{line}");

        let mut cell = Vec::new();
        let mut row_bytes = 0;
        loop {
            let input = text.fill_buf().map_err(|error| bad(&file, error))?;
            let (result, read, _) = parser.read_field(input, &mut unused);
            row_bytes += read + size_of::<String>();
            if row_bytes > bytes_max {
                return Err(too_long(&row.location, "row", bytes_max).hint("check it for an unclosed quote"));
            }
            cell.extend_from_slice(&input[..read]);
            text.consume(read);

            match result {
                ReadFieldResult::InputEmpty | ReadFieldResult::OutputFull => {}
                ReadFieldResult::End => return Ok(None),
                ReadFieldResult::Field { record_end } => {
                    line += cell.split(|byte| *byte == b'\n').count() - 1;
                    // The last byte is the separator or the line ending, except at the end of the file.
                    cell.pop_if(|_| read > 0);
                    row.cells.push(line_text(&row.location, std::mem::take(&mut cell))?);
                    if record_end {
                        return Ok(Some(row));
                    }
                }
            }
        }
    };
    let is_blank = |row: &Row| row.cells.iter().all(|cell| is_empty(cell));
    std::iter::from_fn(move || next_row().transpose()).filter(move |row| !row.as_ref().is_ok_and(is_blank))
}

fn field(cell: &str) -> Option<Field> {
    FIELDS.iter().find(|(name, _)| is_one_of(&[name], cell)).map(|(_, field)| *field)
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

/// Detects the layout from the start of a file.
fn layout(input: &Input, options: FileOptions) -> Result<Layout, Failure> {
    let Input { file, head, .. } = input;
    let declared = head.split(|byte| matches!(byte, b'\r' | b'\n')).next().and_then(declared_delimiter);
    let rows_before = usize::from(declared.is_some());
    let is_tsv = format_by_name(file.as_bytes()) == Some(FileFormat::Tsv) && head.contains(&b'\t');
    let declared = declared.or(is_tsv.then_some(b'\t'));

    let mut samples = Vec::new();
    for delimiter in declared.map_or(DELIMITERS.to_vec(), |delimiter| vec![delimiter]) {
        let sample = rows(file.clone(), &head[..], delimiter, ROW_BYTES_MAX).skip(rows_before).take(SAMPLE_ROWS);
        let mut sample: Vec<Row> = sample.collect::<Result<_, _>>()?;
        // The head may end inside a quoted cell.
        if !input.is_whole() && sample.len() > 1 {
            sample.pop();
        }
        // With another delimiter, an empty row such as `;;` would look like data.
        sample.retain(|row| row.cells.iter().any(|cell| cell.contains(|c| !",;\t \"".contains(c))));
        samples.push((delimiter, sample));
    }

    let first_width = |sample: &[Row]| sample.first().map_or(0, |row| row.cells.len());
    let widest = samples.iter().max_by_key(|(_, sample)| first_width(sample)).expect("there is a delimiter");
    let pairs = |delimiter| Layout { delimiter, columns: vec![Field::Key, Field::Value], rows_before };
    let Some(first) = widest.1.first() else { return Ok(pairs(widest.0)) };

    if !options.no_header {
        let names = &first.cells[..first.width(2)];
        if is_header(names) || names.len() > 1 && names.iter().all(|name| field(name).is_some()) {
            return Ok(Layout {
                delimiter: widest.0,
                columns: columns(&first.location, names)?,
                rows_before: rows_before + 1,
            });
        }
        if let Some(header) = samples.iter().flat_map(|(_, sample)| sample).find(|row| is_header(&row.cells)) {
            return Err(bad(&header.location, "found a header with `key` and `value` below the first line")
                .hint("remove the lines above the header, or use --no-header to store every line as a pair"));
        }
    }

    let is_pairs = |(_, sample): &&(u8, Vec<Row>)| sample.iter().all(|row| row.width(2) == 2);
    match samples.iter().filter(is_pairs).collect::<Vec<_>>()[..] {
        [(delimiter, sample)] => reject_title(sample, options).map(|()| pairs(*delimiter)),
        [] => {
            let wrong = widest.1.iter().find(|row| row.width(2) != 2).unwrap_or(first);
            let count = wrong.cells.len();
            let hint = match count {
                3 | 4 => format!("{COLUMNS} and add a header line: {}", header(widest.0, count)),
                _ => format!("remove any title, separate cells with , ; or TAB, and {QUOTE_CELLS}"),
            };
            Err(bad(&wrong.location, format!("expected 2 cells (key and value), found {count}")).hint(hint))
        }
        // Suggest the second delimiter, because a comma next to semicolons is usually a decimal comma.
        [(first, _), (second, _), ..] => {
            let choices = format!("{} or {}", first.escape_ascii(), second.escape_ascii());
            Err(bad(file, format!("cannot determine whether the separator is {choices}"))
                .hint(format!("add a header line, such as {}", header(*second, 2))))
        }
    }
}

/// Rejects a title or a header that would be stored as a pair.
fn reject_title(sample: &[Row], options: FileOptions) -> Result<(), Failure> {
    let is_commented = |row: &Row| is_comment(row.cells[0].as_bytes());
    // Keys such as `#ff0000` are not comments if all rows have them.
    let has_comment = sample.first().is_some_and(is_commented) && !sample.iter().all(is_commented);

    let pairs: Vec<_> = sample.iter().map(|row| [0, 1].map(|column| row.cells[column].trim_matches('"'))).collect();
    let title = has_comment.then_some(0).or_else(|| find_heading(&pairs)).filter(|_| !options.no_header);
    title.map_or(Ok(()), |index| Err(heading(&sample[index].location)))
}

/// Maps the names in a header to columns.
fn columns(location: &str, names: &[String]) -> Result<Vec<Field>, Failure> {
    let mut columns = Vec::new();
    for (number, name) in (1..).zip(names) {
        match field(name) {
            None if is_empty(name) => return Err(bad(location, format!("column {number} has no name")).hint(COLUMNS)),
            None => return Err(bad(location, format!("unknown column `{name}`")).hint(COLUMNS)),
            Some(_) if name.trim() != name => {
                return Err(bad(location, "the header has spaces around its cells")
                    .hint("remove the spaces around the separators in all lines"));
            }
            Some(field) => columns.push(field),
        }
    }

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
pub(super) fn items(input: Input, options: FileOptions) -> Result<Items, Failure> {
    let Layout { delimiter, columns, rows_before } = layout(&input, options)?;
    let rows = rows(input.file.clone(), input.into_text(), delimiter, ROW_BYTES_MAX).skip(rows_before);
    Ok(Box::new(rows.map(move |row| item(row?, &columns, options))))
}

fn item(row: Row, columns: &[Field], options: FileOptions) -> Result<Item, Failure> {
    let width = row.width(columns.len());
    let Row { location, cells } = row;
    if width != columns.len() {
        return Err(bad(&location, format!("this line has {} cells, expected {}", cells.len(), columns.len()))
            .hint(QUOTE_CELLS));
    }
    if !options.no_header && is_header(&cells) {
        return Err(heading(&location));
    }

    let cell = |wanted| match columns.iter().position(|field| *field == wanted) {
        Some(column) => cell_text(&location, &cells[column], options),
        None => Ok(String::new()),
    };
    let name = cell(Field::Key)?;
    if name.is_empty() {
        return Err(bad(&location, "the key is empty"));
    }
    let name = key(name.into_bytes()).map_err(|failure| failure.at(&location))?;
    let mut set = Set::new(name, cell(Field::Value)?.into_bytes());

    if let Some(text) = Some(cell(Field::Ttl)?.trim()).filter(|text| !text.is_empty()) {
        set.ttl = ttl::parse(text).map_err(|error| bad(&location, error))?;
    }
    if let Some(text) = Some(cell(Field::ContentType)?.trim()).filter(|text| !text.is_empty()) {
        set.content_type = Some(ContentType::new(text.as_bytes()).map_err(|error| bad(&location, error))?);
    }
    Ok(Item { set, location: Some(location) })
}

fn cell_text(location: &str, cell: &str, options: FileOptions) -> Result<String, Failure> {
    if cell.starts_with('"') {
        return unquote(cell).ok_or_else(|| {
            bad(location, "found an unclosed quote, or text after a closing quote")
                .hint("put \"quotes\" around the whole cell, and double each quote inside it")
        });
    }

    // Joined files can have a byte order mark before a key.
    if options.format.is_none() && cell.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}') != cell {
        return Err(bad(location, "a cell starts or ends with a space, which may or may not be part of the data")
            .hint("remove the spaces, or keep them with \"quotes\" around the cell or with --format csv"));
    }
    Ok(cell.to_owned())
}

#[cfg(test)]
mod tests {
    use kvd_types::Ttl;

    use super::*;

    fn open(text: &str, no_header: bool) -> Result<Items, Failure> {
        items(Input::new("f", std::io::Cursor::new(text.to_owned()))?, FileOptions { format: None, no_header })
    }

    fn read(text: &str, no_header: bool) -> Result<Vec<(String, String)>, String> {
        let all = open(text, no_header).and_then(Iterator::collect::<Result<Vec<_>, _>>);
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
        let item = open("key,ttl,content_type,value\na,5m,text/plain,1\n", false).unwrap().next().unwrap().unwrap();
        assert_eq!((item.set.ttl, item.location.as_deref()), (Ttl::Ms(300_000), Some("f:2")));
        assert_eq!(item.set.content_type, Some(ContentType::new(b"text/plain").unwrap()));
    }

    #[test]
    fn a_row_has_a_bound() {
        let second_row = |length: usize| {
            let text = format!("a,1\nb,\"{}", "x".repeat(length));
            rows("f".into(), text.as_bytes(), b',', 1 << 20).nth(1).unwrap().map(|row| row.cells.len())
        };
        assert_eq!(second_row((1 << 20) - (8 << 10)).unwrap(), 2);
        let error = second_row(1 << 20).unwrap_err().error.unwrap();
        assert_eq!(error.to_string(), "f:2: this row has reached the limit of 1 MiB");
    }

    #[test]
    fn suggested_header_is_accepted() {
        for (text, advised) in [("a;1;x\n", "key;value;ttl"), ("a;1,5\nb;2,5\n", "key;value")] {
            let failure = open(text, false).err().unwrap();
            assert_eq!(failure.hint.unwrap().split('`').nth(1), Some(advised), "{text:?}");
            let whole = format!("{advised}\n{text}");
            assert!(open(&whole, false).is_ok());
        }
    }

    #[test]
    fn ambiguous_and_malformed_files_are_rejected() {
        for (text, message) in [
            ("key,value,note\na,1,x\n", "f:1: unknown column `note`"),
            ("key,value,key\na,1,x\n", "f:1: duplicate column `key`"),
            ("key,,value\na,,1\n", "f:1: column 2 has no name"),
            ("key,value,\na,1,x\n", "f:2: this line has 3 cells"),
            ("Report,\n,\nkey,value\na,1\n", "f:3: found a header"),
            ("sep=,\nvalue,ttl\na,1\n", "f:2: the header has no column `key`"),
            ("{\"key\":\"a\",\"value\":\"1\"}\n", "f:1: found an unclosed quote, or text after"),
            ("a,1,x\n", "f:1: expected 2 cells (key and value), found 3"),
            ("a,1\nb\n", "f:2: expected 2 cells (key and value), found 1"),
            ("a;1,5\nb;2,5\n", "f: cannot determine whether the separator is , or ;"),
            ("key,value\na,1\nb,2,3\n", "f:3: this line has 3 cells, expected 2"),
            ("key,value\na,1\nb,\"2\nc,3\n", "f:3: found an unclosed quote"),
            ("key,value\r\na,\"1\r\n2\"\r\nb,\"2\r\nc,\"3\"\r\n", "f:4: found an unclosed quote"),
            ("key,value\n,1\n", "f:2: the key is empty"),
            ("key,value,ttl\na,1,5 minutes\n", "f:2: "),
        ] {
            let error = read(text, false).unwrap_err();
            assert!(error.starts_with(message), "{text:?}: {error}");
        }
    }
}
